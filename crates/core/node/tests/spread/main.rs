//! Leases with keys in several partitions, on whole nodes: no key outlives its lease, and none is deleted early.

#![expect(clippy::unwrap_used, reason = "a test host has nobody to report to")]

mod absent;
mod chaos;
mod costs;
mod finishes;
#[path = "../harness/mod.rs"]
mod harness;
mod lease_steps;
mod legacy;
mod links;
mod moves;
mod oracle;
mod queue;
mod replicas;
mod splits;
mod stalls;
mod transactions;
mod views;
mod world;

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use base::planted::{Defect, plant};
use base::{GroupId, LeaseId, NodeId};
use kernel::Protocol;
use mvcc::{LeaseStep, OutcomeResult, Reject};
use node::{LeaseRequestKind, LeaseTimes, Response};
use world::{Cluster, Completion};

const LEASE: LeaseId = LeaseId(7);
const NOT_FOUND: OutcomeResult = OutcomeResult::Rejected(Reject::LeaseNotFound);

fn partition(number: u64) -> GroupId {
    GroupId(number)
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A cluster in which the leases and the partitions are led by different nodes, with a granted lease.
fn granted(partitions: u64) -> Cluster {
    let mut cluster = Cluster::settled(Protocol::Raft, partitions);
    cluster.leads_at(GroupId::META, NodeId(1));
    for number in 1..=partitions {
        cluster.leads_at(partition(number), NodeId(2 + number % 2));
    }
    assert_matches!(cluster.grant(NodeId(2), LEASE, 600), OutcomeResult::LeaseGrant(_));
    cluster
}

#[test]
fn a_revocation_completes_when_the_keys_are_deleted_in_all_partitions() {
    for protocol in Protocol::ALL {
        let mut cluster = Cluster::settled(*protocol, 4);
        for round in 0..3 {
            cluster.grant(NodeId(1), LEASE, 60);
            for number in 1..=4 {
                for key in ["a", "b"] {
                    let on = NodeId(1 + (number + round) % 3);
                    assert_eq!(cluster.put(on, partition(number), &format!("{key}{number}"), LEASE), Ok(()));
                }
            }
            assert_eq!(cluster.all_keys().len(), 8, "{protocol}");
            assert_eq!(cluster.revoke(NodeId(1 + round), LEASE), OutcomeResult::LeaseRevoke);
            assert_eq!(cluster.all_keys(), [] as [&str; 0], "{protocol}");
            assert_eq!(cluster.leases(GroupId::META), [], "{protocol}");
            assert_eq!(cluster.put(NodeId(1), partition(1), "late", LEASE), Err(Reject::LeaseNotFound));
        }
        assert_eq!(cluster.deleted_at(partition(1)).len(), 3, "{protocol}: the keys of a lease go at one revision");
        cluster.agree();
    }
}

#[test]
fn a_lease_that_nobody_renews_ends_in_all_partitions_and_its_id_is_free() {
    let mut cluster = granted(3);
    let short = LeaseId(8);
    cluster.grant(NodeId(3), short, 5);
    for number in 1..=3 {
        cluster.put(NodeId(number), partition(number), "k", short).unwrap();
        cluster.put(NodeId(number), partition(number), "stays", LEASE).unwrap();
    }
    for _ in 0..4 {
        cluster.run_for(seconds(3));
        let renewed = cluster.request_lease(NodeId(2), short, LeaseRequestKind::KeepAlive);
        let times = LeaseTimes { ttl_s: 5, remaining_s: 5 };
        assert_eq!(cluster.wait_for(renewed), Completion::Node(Response::Lease(Some(times))));
    }
    assert_eq!(cluster.all_keys().len(), 6);
    let before = cluster.now;
    cluster.run_until("the end of the lease", |c| c.all_keys().len() == 3);
    let took = cluster.now.since(before);
    assert!((seconds(4)..seconds(6)).contains(&took), "{took:?}");
    let revisions: BTreeSet<_> = (1..=3).flat_map(|number| cluster.deleted_at(partition(number))).collect();
    assert_eq!(revisions.len(), 1, "its keys go at one revision, wherever they are");
    cluster.run_until("its id to be free", |c| c.leases(GroupId::META).len() == 1);
    assert_matches!(cluster.grant(NodeId(1), short, 5), OutcomeResult::LeaseGrant(_));
    cluster.agree();
}

#[test]
fn the_keys_of_a_lease_are_deleted_at_one_revision_however_slow_the_partitions_are() {
    let mut cluster = granted(3);
    for number in 1..=3 {
        cluster.put(NodeId(1), partition(number), "k", LEASE).unwrap();
    }
    cluster.holds = |step| matches!(step, LeaseStep::End(_));
    cluster.propose(NodeId(1), GroupId::META, &mvcc::Command::LeaseRevoke(mvcc::LeaseRevoke { id: LEASE }));
    cluster.run_for(seconds(10));
    cluster.release();
    cluster.run_until("the end of the lease", |c| c.leases(GroupId::META).is_empty());
    let revisions: BTreeSet<_> = (1..=3).flat_map(|number| cluster.deleted_at(partition(number))).collect();
    assert_eq!((cluster.all_keys().len(), revisions.len()), (0, 1));
}

#[test]
fn an_unknown_lease_is_rejected_in_every_partition() {
    let mut cluster = granted(2);
    assert_eq!(cluster.put(NodeId(3), partition(1), "k", LeaseId(99)), Err(Reject::LeaseNotFound));
    assert_eq!(cluster.revoke(NodeId(3), LeaseId(99)), NOT_FOUND);
    for unknown in [GroupId::META, partition(3)] {
        let ticket =
            cluster.request_lease(NodeId(1), LEASE, LeaseRequestKind::EnsureCopy { partition: unknown, newer_than: 0 });
        assert_matches!(cluster.wait_for(ticket), Completion::Node(Response::Refused(_)), "{unknown} holds no keys");
    }
}

/// One partition hears nothing while a lease is revoked. Whether the client is told that it is over.
fn is_acknowledged_while_a_partition_stalls() -> bool {
    let mut cluster = granted(3);
    for number in 1..=3 {
        cluster.put(NodeId(1), partition(number), "k", LEASE).unwrap();
    }
    cluster.deaf = Some(partition(2));
    let revoke = mvcc::Command::LeaseRevoke(mvcc::LeaseRevoke { id: LEASE });
    let revoked = cluster.propose(NodeId(3), GroupId::META, &revoke);
    assert_matches!(cluster.wait_for(revoked), Completion::Applied(_));
    let ended = cluster.request_lease(NodeId(3), LEASE, LeaseRequestKind::WaitUntilEnded);
    let times = cluster.request_lease(NodeId(3), LEASE, LeaseRequestKind::TimeToLive);
    assert_eq!(cluster.wait_for(times), Completion::Node(Response::Lease(None)), "its time is over");
    let completion = cluster.wait_for(ended);
    if completion != Completion::Node(Response::Unknown(node::Uncertainty::Timeout)) {
        return true;
    }
    assert_eq!(cluster.all_keys(), ["k"], "the other partitions do not wait");
    assert_eq!(cluster.grant(NodeId(1), LEASE, 60), OutcomeResult::Rejected(Reject::LeaseExists));
    cluster.deaf = None;
    assert_eq!(cluster.revoke(NodeId(1), LEASE), NOT_FOUND);
    assert_eq!(cluster.all_keys(), [] as [&str; 0], "who revokes it again waits, too");
    cluster.agree();
    false
}

#[test]
fn a_lease_ends_only_when_the_last_partition_has_applied_its_end() {
    assert!(!is_acknowledged_while_a_partition_stalls());
    plant(Some(Defect::RemovedTooSoon));
    let completion = is_acknowledged_while_a_partition_stalls();
    plant(None);
    assert!(completion, "{} was not noticed", Defect::RemovedTooSoon.id());
}

/// A copy is held up on its way until its lease is over. The copies after it has come.
fn late_copies() -> usize {
    let mut cluster = granted(1);
    cluster.holds = |step| matches!(step, LeaseStep::Copy(_));
    let ticket = cluster.request_lease(
        NodeId(1),
        LEASE,
        LeaseRequestKind::EnsureCopy { partition: partition(1), newer_than: 0 },
    );
    cluster.run_until("the note", |c| !c.leases(GroupId::META)[0].noted.is_empty());
    assert_eq!(cluster.revoke(NodeId(2), LEASE), OutcomeResult::LeaseRevoke);
    cluster.release();
    assert_eq!(cluster.wait_for(ticket), Completion::Node(Response::Lease(None)), "it ended before it was used");
    cluster.run_for(seconds(1));
    cluster.leases(partition(1)).len()
}

#[test]
fn a_copy_that_arrives_after_the_end_is_not_created() {
    assert_eq!(late_copies(), 0);
    plant(Some(Defect::EndForgotten));
    let noticed = std::panic::catch_unwind(late_copies);
    plant(None);
    assert!(
        noticed.is_err() || noticed.is_ok_and(|copies| copies > 0),
        "{} was not noticed",
        Defect::EndForgotten.id()
    );
}

/// A lease is revoked and granted anew, and everything that was sent for the old one comes again. The keys left.
fn keys_after_old_messages() -> usize {
    let mut cluster = granted(1);
    cluster.put(NodeId(1), partition(1), "old", LEASE).unwrap();
    cluster.revoke(NodeId(1), LEASE);
    cluster.grant(NodeId(1), LEASE, 600);
    cluster.put(NodeId(1), partition(1), "new", LEASE).unwrap();
    (0..100).for_each(|choice| cluster.replay(choice));
    cluster.run_for(seconds(2));
    cluster.agree();
    cluster.all_keys().len()
}

#[test]
fn the_end_of_a_lease_does_not_affect_a_later_one_with_the_same_id() {
    assert_eq!(keys_after_old_messages(), 1);
    plant(Some(Defect::EndById));
    let keys = keys_after_old_messages();
    plant(None);
    assert_eq!(keys, 0, "{} was not noticed", Defect::EndById.id());
}

/// The keys of a lease after it is revoked.
fn keys_after_revocation() -> usize {
    let mut cluster = granted(2);
    cluster.put(NodeId(1), partition(1), "k", LEASE).unwrap();
    cluster.revoke(NodeId(1), LEASE);
    cluster.run_for(seconds(5));
    cluster.all_keys().len()
}

#[test]
fn a_partition_is_noted_before_it_knows_a_lease() {
    assert_eq!(keys_after_revocation(), 0);
    plant(Some(Defect::CopyWithoutNote));
    let keys = keys_after_revocation();
    plant(None);
    assert_eq!(keys, 1, "{} was not noticed", Defect::CopyWithoutNote.id());
}

#[test]
fn a_new_leader_completes_the_lease_ends_of_its_predecessor() {
    let mut cluster = granted(3);
    for number in 1..=3 {
        cluster.put(NodeId(2), partition(number), "k", LEASE).unwrap();
    }
    cluster.holds = |step| matches!(step, LeaseStep::End(_));
    let revoke = mvcc::Command::LeaseRevoke(mvcc::LeaseRevoke { id: LEASE });
    let revoked = cluster.propose(NodeId(2), GroupId::META, &revoke);
    cluster.wait_for(revoked);
    let ended = cluster.request_lease(NodeId(2), LEASE, LeaseRequestKind::WaitUntilEnded);
    cluster.run_for(seconds(1));
    assert_eq!(cluster.all_keys().len(), 3);
    // What the old leader has sent is lost with it.
    cluster.holds = |_| false;
    cluster.isolate(NodeId(1));
    cluster.run_until("the end by the new leader", |c| c.completion(ended).is_some());
    assert_eq!(cluster.wait_for(ended), Completion::Node(Response::Lease(None)));
    assert_eq!(cluster.all_keys(), [] as [&str; 0]);
    cluster.heal();
    cluster.agree();
}

#[test]
fn a_restarted_node_recovers_noted_partitions_and_closing_leases() {
    let mut cluster = granted(2);
    cluster.put(NodeId(1), partition(1), "k", LEASE).unwrap();
    cluster.reload(NodeId(1));
    cluster.holds = |step| matches!(step, LeaseStep::End(_));
    let revoke = mvcc::Command::LeaseRevoke(mvcc::LeaseRevoke { id: LEASE });
    let revoked = cluster.propose(NodeId(2), GroupId::META, &revoke);
    cluster.wait_for(revoked);
    cluster.run_for(seconds(1));
    cluster.holds = |_| false;
    cluster.reload(NodeId(1));
    cluster.run_until("the end", |c| c.leases(GroupId::META).is_empty());
    assert_eq!(cluster.all_keys(), [] as [&str; 0]);
}

#[test]
fn thousands_of_leases_end_together_and_soon() {
    let mut cluster = granted(3);
    let count = 2_000;
    let ids = || (100..100 + count).map(LeaseId);
    let grants = ids().map(|id| mvcc::Command::LeaseGrant(mvcc::LeaseGrant { id, ttl_s: 20 }));
    let grants: Vec<_> = grants.map(|grant| cluster.propose(NodeId(1), GroupId::META, &grant)).collect();
    cluster.run_until("all grants", |c| grants.iter().all(|ticket| c.completion(*ticket).is_some()));
    let uses = |id: LeaseId| {
        [1, 2].map(|number| (id, LeaseRequestKind::EnsureCopy { partition: partition(number), newer_than: 0 }))
    };
    let uses: Vec<_> = ids().flat_map(uses).map(|(id, kind)| cluster.request_lease(NodeId(3), id, kind)).collect();
    cluster.run_until("all copies", |c| uses.iter().all(|ticket| c.completion(*ticket).is_some()));
    assert!(uses.iter().all(|ticket| cluster.completion(*ticket) == Some(&Completion::Node(Response::Done))));
    assert_eq!(cluster.leases(partition(1)).len(), count as usize);
    let before = cluster.now;
    cluster.run_until("all to end", |c| c.leases(GroupId::META).len() == 1);
    let took = cluster.now.since(before);
    assert!(took < seconds(23), "{took:?}");
    assert_eq!(cluster.leases(partition(1)), []);
}

#[test]
fn a_bogus_copy_number_costs_one_note() {
    let mut cluster = granted(1);
    let above = u64::MAX;
    let ticket = cluster.request_lease(
        NodeId(3),
        LEASE,
        LeaseRequestKind::EnsureCopy { partition: partition(1), newer_than: above },
    );
    assert_eq!(cluster.wait_for(ticket), Completion::Node(Response::Done));
    assert_eq!(cluster.leases(GroupId::META)[0].noted, [(partition(1), 2)]);
}

#[test]
fn ends_that_exceed_one_entry_continue_in_the_next_without_delay() {
    let mut cluster = granted(1);
    let (large, small) = (LeaseId(8), LeaseId(9));
    for id in [large, small] {
        cluster.grant(NodeId(1), id, 20);
        cluster.put(NodeId(1), partition(1), &format!("first of {}", id.0), id).unwrap();
    }
    let count = base::limits::LEASE_EXPIRE_KEYS_MAX;
    let puts = (0..count).map(|key| world::put(&format!("{key}"), large));
    let puts: Vec<_> = puts.map(|put| cluster.propose(NodeId(1), partition(1), &put)).collect();
    cluster.run_until("all puts", |c| puts.iter().all(|ticket| c.completion(*ticket).is_some()));
    assert_eq!(cluster.all_keys().len(), count + 2);
    cluster.run_until("the first lease to go", |c| c.leases(partition(1)).len() < 2);
    let before = cluster.now;
    cluster.run_until("the last one to go", |c| c.leases(partition(1)).is_empty());
    assert!(cluster.now.since(before) < Duration::from_millis(100), "it waited to be sent again");
    assert_eq!((cluster.all_keys().len(), cluster.deleted_at(partition(1)).len()), (0, 2));
}

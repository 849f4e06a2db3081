//! The ends of leases while partitions are lost. All nodes hold all five partitions, and node 1 leads group 0.

use std::assert_matches;

use base::limits::LEASE_BATCH_MAX;
use base::planted::{Defect, plant};
use base::{GroupId, LeaseId, NodeId};
use kernel::Protocol;
use mvcc::cross_partition::split;
use mvcc::{Command, DeleteRange, LeaseRevoke, OutcomeResult, Reject};
use node::{Event, PeerMessage, Request, Transact, TxnPart};
use txn::CommitProtocol;

use crate::world::{Cluster, Completion, put};
use crate::{LEASE, partition, seconds};

const ON: NodeId = NodeId(1);
const OTHER: LeaseId = LeaseId(8);

fn cluster() -> Cluster {
    let mut cluster = Cluster::new(Protocol::Raft, 3, 5);
    cluster.leads_at(GroupId::META, ON);
    (1..=5).for_each(|number| cluster.leads_at(partition(number), NodeId(1 + number % 3)));
    cluster.run_for(seconds(7));
    cluster
}

fn attach(cluster: &mut Cluster, lease: LeaseId, key: &str, partitions: &[u64]) {
    assert_matches!(cluster.grant(ON, lease, 600), OutcomeResult::LeaseGrant(_));
    partitions.iter().for_each(|number| cluster.put(ON, partition(*number), key, lease).unwrap());
}

fn start_revocation(cluster: &mut Cluster, id: LeaseId) {
    cluster.propose(ON, GroupId::META, &Command::LeaseRevoke(LeaseRevoke { id }));
}

/// Loses partition 1, and leaves this put prepared in partition 2.
fn stall(cluster: &mut Cluster, key: &str, lease: LeaseId) {
    stall_with(cluster, &put(key, lease));
}

fn stall_with(cluster: &mut Cluster, command: &Command) {
    cluster.deaf = Some(partition(1));
    let parts = split(command, &|_, _| vec![partition(1), partition(2)]);
    let parts = parts.iter().map(|(group, part)| (*group, TxnPart::from(part))).collect();
    cluster.request(
        ON,
        Request::Transact(Box::new(Transact { protocol: CommitProtocol::Parallel, fails_early: false, parts })),
    );
    cluster.run_for(seconds(1) / 10);
}

#[track_caller]
fn check_writable(cluster: &mut Cluster, number: u64) {
    let start = cluster.now;
    assert_eq!(cluster.put(ON, partition(number), "free", LeaseId(0)), Ok(()));
    assert!(cluster.now.since(start) < seconds(1) / 10, "partition {number}");
}

fn recover(cluster: &mut Cluster) {
    cluster.deaf = None;
    cluster.run_until("the end of all leases", |cluster| cluster.leases(GroupId::META).is_empty());
    cluster.agree();
}

#[test]
fn a_stalled_transaction_holds_up_neither_other_keys_nor_other_partitions() {
    let cluster = &mut cluster();
    attach(cluster, LEASE, "leased", &[2, 3]);
    attach(cluster, OTHER, "other", &[3, 4]);
    stall(cluster, "locked", LeaseId(0));
    start_revocation(cluster, LEASE);
    cluster.run_for(seconds(1));
    start_revocation(cluster, OTHER);
    cluster.run_for(seconds(7) / 2);
    [2, 3].into_iter().for_each(|number| check_writable(cluster, number));
    assert_eq!(cluster.keys(partition(2)), ["free"]);
    assert_eq!(cluster.keys(partition(3)), ["free"]);
    let deleted = cluster.deleted_at(partition(4));
    assert!(deleted.len() == 1 && deleted.is_subset(&cluster.deleted_at(partition(3))), "{deleted:?}");
    recover(cluster);
    assert!(!cluster.all_keys().contains(&"leased".to_owned()));
}

#[test]
fn an_open_joint_end_delays_only_writes_to_the_keys_of_its_leases() {
    let cluster = &mut cluster();
    attach(cluster, LEASE, "leased", &[1, 2]);
    attach(cluster, OTHER, "other", &[2]);
    cluster.deaf = Some(partition(1));
    [LEASE, OTHER].into_iter().for_each(|lease| start_revocation(cluster, lease));
    cluster.run_for(seconds(1) / 10);
    let puts = ["free", "leased"].map(|key| cluster.propose(ON, partition(2), &put(key, LeaseId(0))));
    cluster.run_for(seconds(1) / 10);
    // The end rejects the put, which its member then repeats in the queue.
    let is_written = |ticket| match cluster.completion(ticket) {
        Some(Completion::Applied(outcome)) => outcome.result != OutcomeResult::Rejected(Reject::Conflict),
        _ => false,
    };
    assert_eq!(puts.map(is_written), [true, false]);
    recover(cluster);
}

#[test]
fn many_leases_expire_in_few_transactions_and_no_unrelated_put_waits() {
    let cluster = &mut cluster();
    for number in 0..600 {
        // Every tenth has its keys in one partition, and ends without a transaction.
        let (lease, partitions) = (LeaseId(100 + number), if number % 10 == 0 { &[2][..] } else { &[2, 3] });
        assert_matches!(cluster.grant(ON, lease, 5), OutcomeResult::LeaseGrant(_));
        partitions.iter().for_each(|it| cluster.put(ON, partition(*it), &format!("leased/{number}"), lease).unwrap());
    }
    cluster.leads_at(GroupId::META, NodeId(2));
    cluster.run_for(seconds(9) / 2);
    for _ in 0..100 {
        cluster.now = cluster.now + seconds(1) / 100;
        cluster.ids().into_iter().for_each(|id| cluster.event(id, Event::Tick));
        for delivered in 0.. {
            if !cluster.deliver_one() {
                break;
            }
            if delivered % 40 == 39 && cluster.leases(partition(2)).iter().any(|copy| copy.is_sealed) {
                cluster.propose(ON, partition(2), &put("free", LeaseId(0)));
            }
        }
    }
    assert_eq!(cluster.leases(GroupId::META), []);
    assert!(cluster.deleted_at(partition(3)).len() <= 2, "{:?}", cluster.deleted_at(partition(3)));
    assert_eq!(cluster.keys(partition(2)), ["free"]);
    assert_eq!(
        cluster.ids().into_iter().map(|id| cluster.node(id).transaction_counts().unwrap().waits).sum::<u64>(),
        0
    );
}

/// Whether partition 2 keeps a lease that is revoked while this put is stalled there.
fn keeps_lease(key: &str, lease: LeaseId) -> bool {
    let cluster = &mut cluster();
    attach(cluster, LEASE, "leased", &[1, 2]);
    attach(cluster, OTHER, "other", &[2]);
    stall(cluster, key, lease);
    start_revocation(cluster, LEASE);
    cluster.run_for(seconds(7));
    assert_eq!(cluster.revoke(ON, OTHER), OutcomeResult::LeaseRevoke);
    check_writable(cluster, 2);
    if cluster.leases(partition(2)).is_empty() {
        return false;
    }
    recover(cluster);
    true
}

#[test]
fn a_lease_outlasts_a_stalled_transaction_that_uses_one_of_its_keys_or_attaches_one() {
    assert!(!keeps_lease("locked", LeaseId(0)));
    for (key, lease) in [("leased", LeaseId(0)), ("locked", LEASE)] {
        assert!(keeps_lease(key, lease), "{key}");
        plant(Some(Defect::EndIgnoresLocks));
        let is_kept = keeps_lease(key, lease);
        plant(None);
        assert!(!is_kept, "{} was not noticed", Defect::EndIgnoresLocks.id());
    }
}

#[test]
fn skipped_leases_delay_no_other_even_if_they_fill_an_entry() {
    for count in [1, LEASE_BATCH_MAX] {
        let cluster = &mut cluster();
        let skipped = || (100..).map(LeaseId).take(count);
        skipped().for_each(|lease| attach(cluster, lease, &format!("locked/{}", lease.0), &[2]));
        attach(cluster, OTHER, "other", &[2]);
        let delete = DeleteRange { key: "locked/".into(), range_end: "locked0".into(), prev_kv: false };
        stall_with(cluster, &Command::DeleteRange(delete));
        skipped().for_each(|lease| start_revocation(cluster, lease));
        cluster.run_for(seconds(9));
        start_revocation(cluster, OTHER);
        cluster.run_for(seconds(1) / 2);
        assert_eq!(cluster.leases(partition(2)).len(), count);
        assert_eq!(cluster.leases(GroupId::META).len(), count);
        recover(cluster);
    }
}

#[test]
fn a_joint_end_that_loses_two_of_its_acceptors_releases_its_keys_and_delays_no_other() {
    let cluster = &mut cluster();
    attach(cluster, LEASE, "leased", &[2, 3]);
    attach(cluster, OTHER, "other", &[4, 5, 3]);
    let lost = [1, 2].map(partition);
    cluster.loses = Box::new(move |message| matches!(message, PeerMessage::Group(it) if lost.contains(&it.group)));
    start_revocation(cluster, LEASE);
    cluster.run_for(seconds(1) / 10);
    assert_eq!(cluster.open_transactions(), 1);
    start_revocation(cluster, OTHER);
    cluster.run_for(seconds(7) / 2);
    check_writable(cluster, 3);
    assert_eq!(cluster.keys(partition(3)), ["free", "leased"]);
    cluster.run_for(seconds(4));
    assert_eq!(cluster.keys(partition(3)), ["free"]);
    cluster.loses = Box::new(|_| false);
    recover(cluster);
}

//! Several partitions with one revision oracle, on whole nodes: writes and reads look like those of one store.
//!
//! Each write has a key of its own, so that every response can be checked at the end: see `world`.

#![expect(clippy::unwrap_used, reason = "a test host has nobody to report to")]

mod failover;
#[path = "../harness/mod.rs"]
mod harness;
mod log_retention;
mod promotion;
mod quiescence;
mod reads;
mod removal;
mod snapshots;
mod spread_leaders;
mod stalls;
mod watches;
mod world;

use std::assert_matches;
use std::time::Duration;

use base::planted::{Defect, plant};
use base::{NodeId, Prng, Revision};
use kernel::Protocol;
use node::{PeerMessage, Request, Response, Ticket, Transact, TxnPart};
use world::{CLOCK, Cluster, Completion, partition};

#[test]
fn revisions_ascend_over_all_partitions_and_nodes() {
    for protocol in Protocol::ALL {
        let mut cluster = Cluster::new(*protocol, 3, 4);
        // A request for revisions is repeated when a group gets its leader, which leaves a gap.
        cluster.run_for(Duration::from_secs(3));
        let mut last = Revision(1);
        for round in 0..24 {
            let revision = cluster.written(NodeId(1 + round % 3), partition(1 + round / 3 % 4));
            if round == 0 {
                assert_eq!(revision, Revision(2), "{protocol}: like a new store");
            }
            assert!(revision > last, "{protocol}: {revision} after {last}");
            last = revision;
        }
        cluster.judge();
    }
}

#[test]
fn a_read_over_partitions_sees_everything_written_before_at_one_revision() {
    for protocol in Protocol::ALL {
        let mut cluster = Cluster::new(*protocol, 3, 4);
        for round in 0..12 {
            let written = cluster.written(NodeId(1 + round % 3), partition(1 + round % 4));
            let read = cluster.read_done(NodeId(1 + (round + 1) % 3));
            assert!(read >= written, "{protocol}: read at {read} after {written}");
        }
        cluster.judge();
    }
}

#[test]
fn the_current_revision_can_be_requested_alone() {
    let mut cluster = Cluster::new(Protocol::Raft, 3, 2);
    let written = cluster.written(NodeId(1), partition(1));
    let ticket = cluster.request(NodeId(2), Request::ReadPartitions { groups: Vec::new() });
    cluster.run_until("the revision", |cluster| cluster.completion(ticket).is_some());
    assert_eq!(cluster.completion(ticket), Some(&Completion::Node(Response::ReadReadyAt(written))));
}

#[test]
fn a_write_that_arrives_during_a_request_for_revisions_does_not_cancel_the_pause() {
    let (mut cluster, leader) = (Cluster::new(Protocol::Raft, 3, 2), NodeId(1));
    cluster.leads_at(CLOCK, leader);
    cluster.leads_at(partition(1), leader);
    cluster.written(leader, partition(1));
    // The first write has a round of its own, and the others request their revisions when that ends.
    let writes: Vec<_> = (0..20).map(|_| cluster.write(leader, partition(1))).collect();
    while cluster.completion(writes[0]).is_none() {
        assert!(cluster.deliver_one());
    }
    let late = cluster.write(leader, partition(1));
    cluster.now = cluster.now + Duration::from_micros(500);
    while cluster.deliver_one() {}
    assert!(writes.iter().all(|write| cluster.completion(*write).is_some()));
    assert_eq!(cluster.completion(late), None, "it must wait for the next writes of the other clients");
    cluster.wait_for(late);
    assert_eq!(cluster.judge(), (22, 0));
}

#[test]
fn a_single_node_supports_partitions() {
    let mut cluster = Cluster::new(Protocol::Raft, 1, 2);
    assert_eq!(cluster.written(NodeId(1), partition(1)), Revision(2));
    assert_eq!(cluster.written(NodeId(1), partition(2)), Revision(3));
    assert_eq!(cluster.read_done(NodeId(1)), Revision(3));
    cluster.judge();
}

#[test]
fn waiting_requests_share_one_request_to_the_oracle() {
    let mut cluster = Cluster::new(Protocol::Raft, 3, 4);
    let node = cluster.elected(CLOCK);
    let requester = cluster.ids().into_iter().find(|id| *id != node).unwrap();
    for group in 1..=4 {
        cluster.leads_at(partition(group), requester);
    }
    cluster.written(requester, partition(1));
    cluster.sent.clear();
    let tickets: Vec<Ticket> = (0..40).map(|n| cluster.write(requester, partition(1 + n % 4))).collect();
    cluster.run_until("all writes", |c| tickets.iter().all(|ticket| c.completion(*ticket).is_some()));
    assert!((1..=4).contains(&cluster.revision_requests()), "{} requests for 40 writes", cluster.revision_requests());
    cluster.judge();
}

#[test]
fn without_the_oracle_writes_time_out_and_are_not_applied() {
    let mut cluster = Cluster::new(Protocol::Raft, 3, 2);
    let node = cluster.elected(CLOCK);
    let others: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != node).collect();
    cluster.leads_at(partition(1), others[0]);
    // The clock's group has no majority; the partitions go on.
    cluster.deaf = Some(CLOCK);
    cluster.run_for(Duration::from_secs(5));
    let part = TxnPart::from(&mvcc::cross_partition::Part::ending(Vec::new()));
    let parts = [(partition(1), part.clone()), (partition(2), part)].into();
    let transact =
        Request::Transact(Box::new(Transact { protocol: txn::CommitProtocol::Parallel, fails_early: false, parts }));
    let tickets = [
        cluster.request(node, transact),
        cluster.write(others[0], partition(1)),
        cluster.write(others[1], partition(1)),
        cluster.read(node),
    ];
    cluster.run_for(Duration::from_secs(8));
    for ticket in tickets {
        assert_eq!(cluster.completion(ticket), Some(&Completion::Node(Response::TimedOut)), "{ticket:?}");
    }
    cluster.deaf = None;
    cluster.written(others[1], partition(1));
    cluster.judge();
    assert_eq!(cluster.rows(partition(1)), 1, "what was refused is not there");
}

/// Clients write and read everywhere while nodes are cut off and leaders change.
fn chaos(protocol: Protocol, seed: u64) {
    let mut cluster = Cluster::new(protocol, 3, 3);
    let mut random = Prng::new(seed);
    for round in 0..400 {
        let at = NodeId(1 + random.below(3));
        match random.below(40) {
            0 => cluster.isolate(at),
            1..=3 => cluster.heal(),
            4 => {
                let group = base::GroupId(random.below(4));
                cluster.request(at, Request::TransferLeadership { group, to: None });
            }
            5..=22 => {
                cluster.write(at, partition(1 + random.below(3)));
            }
            23..=32 => {
                cluster.read(at);
            }
            _ => cluster.run_for(Duration::from_millis(random.below(400))),
        }
        if round % 100 == 99 {
            cluster.heal();
            cluster.run_for(Duration::from_secs(3));
        }
    }
    cluster.heal();
    cluster.run_for(Duration::from_secs(9));
    let (written, read) = cluster.judge();
    assert!(written > 30 && read > 20, "{protocol} {seed}: {written} writes and {read} reads are too few to judge");
}

#[test]
fn revisions_stay_ordered_across_leader_changes() {
    for protocol in Protocol::ALL {
        for seed in 0..6 {
            chaos(*protocol, seed);
        }
    }
}

/// What `chaos` finds with a defect, within a few seeds.
fn complaint(defect: Defect) -> Option<String> {
    (0..40).find_map(|seed| {
        plant(Some(defect));
        let run = std::panic::catch_unwind(|| chaos(Protocol::Raft, seed));
        plant(None);
        let complaint = run.err()?;
        complaint.downcast_ref::<String>().cloned().or_else(|| Some("a panic without words".into()))
    })
}

#[test]
fn planted_defects_of_the_oracle_are_noticed() {
    for defect in [Defect::SettleAtCommit, Defect::ReadInParallel] {
        let complaint = complaint(defect).unwrap_or_else(|| panic!("{} is not noticed", defect.id()));
        println!("{}: {complaint}", defect.id());
    }
}

#[test]
fn a_cluster_with_one_partition_sends_no_oracle_messages() {
    let mut cluster = Cluster::new(Protocol::Raft, 3, 0);
    cluster.run_for(Duration::from_secs(3));
    let ticket = cluster.write(NodeId(1), CLOCK);
    cluster.run_until("a write", |c| c.completion(ticket).is_some());
    let refused = cluster.request(NodeId(2), Request::ReadPartitions { groups: vec![CLOCK] });
    assert_matches!(cluster.completion(refused), Some(Completion::Node(Response::Refused(_))));
    assert_eq!(cluster.revision_requests(), 0);
    assert!(!cluster.sent.iter().any(|message| matches!(message, PeerMessage::Oracle { .. })));
    let commands: Vec<_> = cluster.hosts[&NodeId(1)].applied.iter().map(mvcc::Command::encode).collect();
    assert_eq!(commands[1..], [world::put(ticket)], "after the raise, the command travels as it was given");
}

#[test]
fn all_partitions_together_hold_as_many_writes_as_one() {
    // Nobody is elected yet, so every write is parked.
    let mut cluster = Cluster::new(Protocol::Raft, 3, 4);
    let payload = bytes::Bytes::from(vec![1; base::limits::UNCOMMITTED_BYTES_MAX / 32]);
    let refused = (0..40).position(|nth| {
        let ticket =
            cluster.request(NodeId(1), Request::Propose { group: partition(1 + nth % 4), payload: payload.clone() });
        cluster.completion(ticket) == Some(&Completion::Node(Response::Refused(kernel::Refusal::Overloaded)))
    });
    assert_eq!(refused, Some(33));
}

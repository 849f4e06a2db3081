//! The locking transactions and batches that earlier releases have left open, and the messages of a member that still
//! begins them. Node 1 leads group 0, and node 2 the four partitions.

use std::assert_matches;
use std::collections::BTreeSet;

use base::{GroupId, LeaseId, NodeId, Revision};
use kernel::Protocol;
use mvcc::cross_partition::{Part, decide, split};
use mvcc::legacy::batch::BatchPart;
use mvcc::{Command, Engine as _, LeaseRevoke, TxnRecords};
use node::{Event, PeerMessage, Request, Response, TxnProgress, TxnQuery};
use txn::{Attempt, CommitProtocol, Entry, Footprint, Isolation, Message, Outcome, Prepare, Txn, TxnId};

use crate::world::{Cluster, Completion, put};
use crate::{partition, seconds};

const ORACLE: NodeId = NodeId(1);
const LEADER: NodeId = NodeId(2);
/// Stands for a member of release 0.6. It is alive, but receives no votes.
const OLD: NodeId = NodeId(3);
const PARTICIPANTS: [GroupId; 2] = [GroupId(1), GroupId(2)];

fn cluster() -> Cluster {
    let mut cluster = Cluster::settled(Protocol::Raft, 4);
    cluster.leads_at(GroupId::META, ORACLE);
    for group in cluster.partitions() {
        cluster.leads_at(group, LEADER);
    }
    cluster.loses = Box::new(|message| {
        let PeerMessage::Transaction(Message::Response(_, id, response)) = message else { return false };
        id.node == OLD && matches!(response, txn::Response::Prepared(_))
    });
    cluster
}

fn old_txn(protocol: CommitProtocol) -> Txn {
    Txn::new(TxnId { node: OLD, number: 1 }, Revision(1), PARTICIPANTS, protocol, &[1, 2, 3].map(GroupId)).unwrap()
}

fn part(key: &str) -> Part {
    split(&put(key, LeaseId(0)), &|_, _| vec![partition(1)]).into_values().next().unwrap()
}

fn locking(txn: &Txn, key: &str) -> Entry {
    let part = part(key);
    let isolation = Isolation::Locking;
    Entry::Prepare(Prepare { txn: txn.clone(), footprint: part.footprint(), operations: part.encode(), isolation })
}

/// Puts an entry into a log as a plain command, which no participant admits.
fn append(cluster: &mut Cluster, group: GroupId, entry: Entry) {
    let ticket = cluster.propose(LEADER, group, &Command::Transaction(entry));
    assert_matches!(cluster.wait_for(ticket), Completion::Applied(_));
}

fn send_prepare(cluster: &mut Cluster, group: GroupId, prepare: Entry) {
    cluster.event(LEADER, Event::Peer(OLD, PeerMessage::Transaction(Message::Propose(group, prepare))));
}

fn records(cluster: &Cluster, group: GroupId) -> TxnRecords {
    mvcc::txn_records(&*cluster.hosts[&LEADER].stores[&group].engine.view()).unwrap()
}

/// The revisions at which a key was written in a partition.
fn written(cluster: &Cluster, group: GroupId, key: &str) -> Vec<Revision> {
    let changes = cluster.hosts[&LEADER].changes.iter().filter(|(of, _)| *of == group);
    let events = changes.flat_map(|(_, change)| &change.events);
    events.filter(|event| event.kv.key == key).map(|event| event.kv.mod_revision).collect()
}

/// Checks that only conflicting work waits for the open records of the key `old`, and that they end within a second
/// and are then forgotten. Returns the revisions at which they have written it in each participant.
fn check_recovery(cluster: &mut Cluster) -> [Vec<Revision>; 2] {
    let began = cluster.now;
    let conflicting = cluster.propose(ORACLE, partition(1), &put("old", LeaseId(0)));
    let ordered = cluster.transact(ORACLE, CommitProtocol::Parallel, "new", &[1, 2]);
    assert_eq!(cluster.put(ORACLE, partition(1), "free", LeaseId(0)), Ok(()));
    assert_eq!([conflicting, ordered].map(|ticket| cluster.completion(ticket)), [None; 2]);

    let Completion::Applied(put) = cluster.wait_for(conflicting) else { panic!("the put has failed") };
    assert!(cluster.now.since(began) < seconds(1), "{:?}", cluster.now.since(began));
    assert_matches!(cluster.wait_for(ordered), Completion::Node(Response::Committed { .. }));
    let read = cluster.request(ORACLE, Request::ReadPartitions { groups: PARTICIPANTS.into() });
    assert_matches!(cluster.wait_for(read), Completion::Node(Response::ReadReadyAt(_)));

    cluster.run_for(seconds(35));
    for group in cluster.groups() {
        let kept = records(cluster, group);
        assert_eq!((kept.records.len(), kept.decisions.len()), (0, 0), "{group}");
    }
    cluster.agree();
    let mut revisions = PARTICIPANTS.map(|group| written(cluster, group, "old"));
    assert_eq!(revisions[0].pop(), Some(put.revision));
    revisions
}

#[test]
fn open_locking_records_end_atomically_beside_new_work() {
    for protocol in CommitProtocol::ALL {
        for prepared in [&PARTICIPANTS[..1], &PARTICIPANTS] {
            let cluster = &mut cluster();
            for group in prepared {
                append(cluster, *group, locking(&old_txn(protocol), "old"));
            }
            let highest = records(cluster, partition(2)).records.first().and_then(txn::Record::open_at);
            // Only under parallel commit are the votes the decision.
            let expected = if protocol == CommitProtocol::Parallel { Vec::from_iter(highest) } else { Vec::new() };
            assert_eq!(check_recovery(cluster), [expected.clone(), expected], "{protocol} in {prepared:?}");
        }
    }
}

#[test]
fn recovery_does_not_wait_for_a_coordinator_that_repeats_its_locking_prepares() {
    let cluster = &mut cluster();
    let prepare = locking(&old_txn(CommitProtocol::Parallel), "old");
    append(cluster, partition(1), prepare.clone());
    for _ in 0..8 {
        send_prepare(cluster, partition(1), prepare.clone());
        cluster.run_for(seconds(1) / 10);
    }
    assert_eq!(cluster.open_transactions(), 0);
}

#[test]
fn an_open_batch_ends_as_group_0_has_decided() {
    for is_decided in [false, true] {
        let cluster = &mut cluster();
        let txn = old_txn(CommitProtocol::Parallel).decided_in(GroupId::META);
        let parts = [part("other"), part("old")];
        for group in PARTICIPANTS {
            let requests = (0..).zip(parts.iter().map(Part::encode)).collect();
            let operations = BatchPart { size: 2, is_padded: group == partition(2), requests }.encode();
            let footprint = Footprint::writing(parts.iter().flat_map(|part| part.footprint().exclusive.to_vec()));
            let prepare = Prepare { txn: txn.clone(), footprint, operations, isolation: Isolation::Locking };
            append(cluster, group, Entry::Prepare(prepare));
        }
        let padding = cluster.request(LEADER, Request::SkipRevisions);
        assert_matches!(cluster.wait_for(padding), Completion::Node(Response::ReadReadyAt(_)));
        let votes = PARTICIPANTS.map(|group| records(cluster, group).records.remove(0).vote.unwrap());
        let first = votes[1].revision;
        if is_decided {
            let outcome = Outcome::Committed { revision: first, branch: decide(votes.iter()).unwrap() };
            append(cluster, GroupId::META, Entry::Accept(txn, Attempt::FIRST, outcome, false));
        }
        let expected = |slot| Vec::from_iter(is_decided.then_some(Revision(first.0 + slot)));
        assert_eq!(check_recovery(cluster), [expected(1), expected(1)]);
        assert_eq!(PARTICIPANTS.map(|group| written(cluster, group, "other")), [expected(0), expected(0)]);
    }
}

#[test]
fn a_locking_prepare_is_refused_and_leaves_no_open_record() {
    let cluster = &mut cluster();
    cluster.sent.clear();
    send_prepare(cluster, partition(1), locking(&old_txn(CommitProtocol::Parallel), "old"));
    cluster.run_for(seconds(1) / 10);
    let responses = Vec::from_iter(cluster.sent.iter().filter(|it| matches!(it, PeerMessage::Transaction(_))));
    let refusal = txn::Response::Refused { is_late: false };
    assert_matches!(&responses[..], [PeerMessage::Transaction(Message::Response(_, _, it))] if *it == refusal);
    assert_eq!((cluster.open_transactions(), cluster.all_keys().len()), (0, 0));
}

#[test]
fn a_request_for_a_batch_is_returned_and_a_response_is_ignored() {
    let decode = |bytes: &'static [u8]| PeerMessage::decode(bytes.into()).unwrap();
    let cluster = &mut cluster();
    cluster.sent.clear();
    for message in [&[13, 7, 1, 1, 1, 1, 1, b'p'][..], &[13, 8, 2, 6, 1, 1, b'e'], &[13, 9, 4]] {
        cluster.event(ORACLE, Event::Peer(OLD, decode(message)));
    }
    cluster.run_for(seconds(1));
    let responses = Vec::from_iter(cluster.sent.iter().filter(|it| matches!(it, PeerMessage::Batch(_))));
    assert_eq!(responses, [&decode(&[13, 7, 3])]);
    assert_eq!(cluster.remembered(partition(1)), 0);
}

/// Loses partition 1, and leaves a locking record of the key `old` open in partition 2.
fn stall(cluster: &mut Cluster) {
    cluster.deaf = Some(partition(1));
    append(cluster, partition(2), locking(&old_txn(CommitProtocol::Parallel), "old"));
}

#[test]
fn a_stalled_locking_record_holds_up_neither_other_keys_nor_the_ends_of_leases() {
    let cluster = &mut cluster();
    let leases = [(LeaseId(7), &[2, 3][..]), (LeaseId(8), &[3, 4]), (LeaseId(9), &[2])];
    for (lease, partitions) in leases {
        cluster.grant(ORACLE, lease, 600);
        for number in partitions {
            cluster.put(ORACLE, partition(*number), &format!("leased/{}", lease.0), lease).unwrap();
        }
    }
    stall(cluster);
    for (id, _) in leases {
        cluster.propose(ORACLE, GroupId::META, &Command::LeaseRevoke(LeaseRevoke { id }));
    }
    cluster.run_for(seconds(8));
    assert_eq!((cluster.all_keys(), cluster.leases(GroupId::META)), (vec![], vec![]));
    let joint: BTreeSet<_> = cluster.deleted_at(partition(4));
    assert!(joint.len() == 1 && joint.is_subset(&cluster.deleted_at(partition(3))), "{joint:?}");
    assert_eq!(cluster.put(ORACLE, partition(2), "free", LeaseId(0)), Ok(()));
    assert_eq!(cluster.open_transactions(), 1);
    cluster.deaf = None;
    cluster.run_until("the recovery", |cluster| cluster.open_transactions() == 0);
    cluster.agree();
}

#[test]
fn a_locking_record_and_the_long_wait_of_a_put_for_it_are_reported() {
    let cluster = &mut cluster();
    stall(cluster);
    cluster.propose(LEADER, partition(2), &put("old", LeaseId(0)));
    cluster.run_for(seconds(2));
    let wait = cluster.node(LEADER).long_wait(cluster.now).unwrap();
    assert_eq!((wait.group, wait.key, wait.duration.as_secs()), (partition(2), Some("old".into()), 2));
    let query = cluster.request(LEADER, Request::Transactions(TxnQuery::Open));
    let Completion::Node(Response::Transactions(views)) = cluster.wait_for(query) else { panic!("no list") };
    assert_matches!(views[0].parts[1].progress, TxnProgress::Prepared(_));
    assert_eq!(views[0].parts[1].at_leader.as_ref().unwrap().waiting_writes, 1);
}

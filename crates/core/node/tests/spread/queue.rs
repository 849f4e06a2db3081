//! Ordered transactions and their queues. Unless a test says otherwise, three nodes hold all partitions, and node 1
//! leads only group 0.

use base::planted::{Defect, plant};
use base::{GroupId, LeaseId, NodeId, Revision, Threshold};
use kernel::Body;
use mvcc::cross_partition::{Evaluation, split};
use mvcc::{Command, DeleteRange, LeaseRevoke, Put, Reject};
use node::protocol::OracleMessage;
use node::revision_oracle::Authorization;
use node::{PeerMessage, Request, Response, Ticket, Transact, TxnCounts, TxnPart};
use txn::{CommitProtocol, Entry};

use crate::absent::{EMPTY, settled};
use crate::finishes::is_finish;
use crate::transactions::ALWAYS;
use crate::world::{Cluster, Completion, put};
use crate::{LEASE, granted, partition, seconds};

const ON: NodeId = NodeId(1);

/// Starts a put of the key in all these partitions, and lets it get as far as it can without a timeout.
fn start(cluster: &mut Cluster, key: &str, partitions: &[u64]) -> Ticket {
    let ticket = cluster.transact(ON, CommitProtocol::Parallel, key, partitions);
    cluster.run_for(seconds(1) / 50);
    ticket
}

#[track_caller]
fn committed(cluster: &mut Cluster, ticket: Ticket) -> Revision {
    match cluster.wait_for(ticket) {
        Completion::Node(Response::Committed { revision, .. }) => revision,
        other => panic!("not committed: {other:?}"),
    }
}

/// The revisions at which a partition has changed its keys, once the replicas agree.
fn written(cluster: &mut Cluster, number: u64) -> Vec<Revision> {
    cluster.run_until("the outcomes", |cluster| cluster.open_transactions() == 0);
    cluster.agree();
    let changes = cluster.hosts[&ON].changes.iter().filter(|(group, _)| *group == partition(number));
    changes.map(|(_, change)| change.revision).collect()
}

fn counts(cluster: &Cluster) -> TxnCounts {
    cluster.node(ON).transaction_counts().unwrap()
}

#[test]
fn a_conflicting_put_is_rejected_and_then_writes_behind_the_open_record() {
    let cluster = &mut granted(2);
    cluster.loses = Box::new(is_finish);
    let first = start(cluster, "k", &[1, 2]);
    assert_eq!(cluster.put(ON, partition(1), "k", LeaseId(0)), Err(Reject::Conflict));
    let repeated = start(cluster, "k", &[1]);
    let revisions = [first, repeated].map(|ticket| committed(cluster, ticket));
    assert_eq!(cluster.all_keys(), [""; 0]);
    cluster.loses = Box::new(|_| false);
    assert_eq!(written(cluster, 1), revisions);
    assert_eq!(counts(cluster).committed, 1, "the put is no cross-partition transaction");
}

#[test]
fn the_leader_resumes_the_records_that_one_outcome_releases_and_cannot_execute() {
    let cluster = &mut granted(2);
    cluster.loses = Box::new(is_finish);
    let mut tickets = vec![start(cluster, "k", &[1, 2])];
    let value = vec![7; Threshold::CascadeBytes.get() / 3].into();
    let parts = split(&Command::Put(Put { key: "k".into(), value, ..Put::default() }), &|_, _| vec![partition(1)]);
    for _ in 0..5 {
        let parts = parts.iter().map(|(group, part)| (*group, TxnPart::from(part))).collect();
        let transact = Transact { protocol: CommitProtocol::Parallel, fails_early: false, parts };
        tickets.push(cluster.request(ON, Request::Transact(Box::new(transact))));
        cluster.run_for(seconds(1) / 50);
    }
    let revisions: Vec<_> = tickets.into_iter().map(|ticket| committed(cluster, ticket)).collect();
    cluster.sent.clear();
    cluster.loses = Box::new(|_| false);
    cluster.run_until("the outcome", |cluster| !cluster.all_keys().is_empty());
    assert_eq!(cluster.open_transactions(), 0, "a record waits for a timer");
    assert_eq!(written(cluster, 1), revisions);
    let resume = Command::Transaction(Entry::Resume).encode();
    let has_resume = |message: &&PeerMessage| match message {
        PeerMessage::Group(kernel::Message { body: Body::Append { entries, .. }, .. }) => {
            entries.iter().any(|entry| entry.payload == resume)
        }
        _ => false,
    };
    assert_eq!(cluster.sent.iter().filter(has_resume).count(), 2 * 2, "two pauses, and two followers");
}

#[test]
fn a_stalled_record_keeps_conflicting_transactions_out_of_the_queue_and_blocks_no_other_key() {
    let cluster = &mut granted(3);
    cluster.deaf = Some(partition(1));
    start(cluster, "k", &[1, 2]);
    cluster.run_for(seconds(3) / 2);
    let conflicting = start(cluster, "k", &[2, 3]);
    assert_eq!((cluster.open_transactions(), cluster.completion(conflicting)), (1, None));
    let began = cluster.now;
    assert_eq!(cluster.put(ON, partition(3), "k", LeaseId(0)), Ok(()));
    let free = start(cluster, "free", &[2, 3]);
    committed(cluster, free);
    assert!(cluster.now.since(began) < seconds(1) / 10);
    cluster.deaf = None;
    let revision = committed(cluster, conflicting);
    assert!([2, 3].into_iter().all(|number| written(cluster, number).contains(&revision)));
}

#[test]
fn unrelated_leases_end_although_their_end_has_queued_behind_a_record_that_stalls() {
    let cluster = &mut granted(2);
    // Both expire together, and so share an end.
    let leases = [(LeaseId(8), "blocked"), (LeaseId(9), "unrelated")];
    for (lease, key) in leases {
        cluster.grant(ON, lease, 5);
        cluster.put(ON, partition(2), key, lease).unwrap();
    }
    cluster.put(ON, partition(2), "later", LEASE).unwrap();
    cluster.run_for(seconds(9) / 2);
    cluster.deaf = Some(partition(1));
    start(cluster, "blocked", &[1, 2]);
    cluster.run_for(seconds(3) / 2);
    assert_eq!(cluster.put(ON, partition(2), "unrelated", LeaseId(9)), Err(Reject::Conflict));
    cluster.propose(ON, GroupId::META, &Command::LeaseRevoke(LeaseRevoke { id: LEASE }));
    cluster.run_for(seconds(5));
    assert_eq!(cluster.keys(partition(2)), ["blocked"]);
    assert_eq!((cluster.open_transactions(), cluster.leases(GroupId::META).len()), (1, 1));
    cluster.deaf = None;
    cluster.run_until("the end of all leases", |cluster| cluster.leases(GroupId::META).is_empty());
    cluster.agree();
}

#[test]
fn a_lost_revision_leads_to_one_restart() {
    for protocol in CommitProtocol::ALL {
        let cluster = &mut granted(2);
        let mut is_first = true;
        cluster.loses = Box::new(move |message| {
            matches!(message, PeerMessage::Oracle { message: OracleMessage::Ordered { .. }, .. })
                && std::mem::take(&mut is_first)
        });
        assert!(cluster.commit(ON, protocol, "k") < seconds(1) / 2, "{protocol}");
        assert_eq!(counts(cluster).restarted, 1, "{protocol}");
        let revisions = written(cluster, 1);
        assert_eq!((revisions.len(), written(cluster, 2)), (1, revisions), "{protocol}");
    }
}

#[test]
fn hundreds_of_transactions_on_one_key_commit_once_each_without_a_restart() {
    for protocol in CommitProtocol::ALL {
        let cluster = &mut granted(2);
        let tickets: Vec<_> = (0..300).map(|_| cluster.transact(ON, protocol, "hot", &[1, 2])).collect();
        let mut revisions: Vec<_> = tickets.into_iter().map(|ticket| committed(cluster, ticket)).collect();
        revisions.sort_unstable();
        assert_eq!([1, 2].map(|number| written(cluster, number)), [revisions.clone(), revisions], "{protocol}");
        assert_eq!((counts(cluster).committed, counts(cluster).restarted), (300, 0), "{protocol}");
    }
}

/// Runs a command in partitions 1 and 2 of [`settled`], whose leaders are to check its size. Returns whether they have
/// admitted it.
fn is_admitted(cluster: &mut Cluster, protocol: CommitProtocol, command: &Command) -> bool {
    let mark = Authorization::at(ALWAYS).with_unchecked_bytes(command.space_bytes());
    let parts = split(command, &|_, _| vec![partition(1), partition(2)]).into_iter();
    let parts = parts.map(|(group, part)| (group, TxnPart { operations: mark.mark(&part.encode()), ..(&part).into() }));
    let transact = Transact { protocol, fails_early: false, parts: parts.collect() };
    let ticket = cluster.request(EMPTY, Request::Transact(Box::new(transact)));
    cluster.run_for(seconds(1) / 10);
    assert_eq!(cluster.open_transactions(), 0);
    match cluster.completion(ticket) {
        Some(Completion::Node(Response::Committed { .. })) => true,
        Some(Completion::Node(Response::Aborted { evaluations }))
            if evaluations[0] == Evaluation::no_space().encode() =>
        {
            false
        }
        other => panic!("{protocol}: {other:?}"),
    }
}

#[test]
fn a_leader_declines_the_puts_that_exceed_its_spare_space_and_no_delete() {
    let cluster = &mut settled(3);
    let leader = cluster.elected(partition(2));
    let [first, second] = ["a", "b"].map(|key| put(key, LeaseId(0)));
    let delete = Command::DeleteRange(DeleteRange { key: "a".into(), ..DeleteRange::default() });
    cluster.hosts.get_mut(&leader).unwrap().node.set_spare_bytes(first.space_bytes());
    for protocol in CommitProtocol::ALL {
        let admitted = [&first, &second, &delete].map(|command| is_admitted(cluster, protocol, command));
        assert_eq!(admitted, [true, false, true], "{protocol}");
        assert_eq!(cluster.all_keys(), [""; 0], "{protocol}");
        assert_eq!(cluster.hosts.get_mut(&leader).unwrap().node.take_admitted_bytes(), first.space_bytes());
    }
    cluster.leads_at(partition(1), leader);
    assert!(is_admitted(cluster, CommitProtocol::Parallel, &first), "two parts on one node count once");
    assert!(!is_admitted(cluster, CommitProtocol::Parallel, &second));
    plant(Some(Defect::PrepareIgnoresQuota));
    let is_noticed = is_admitted(cluster, CommitProtocol::Parallel, &second);
    plant(None);
    assert!(is_noticed, "{} was not noticed", Defect::PrepareIgnoresQuota.id());
}

//! What operators see of transactions behind one that needs a lost partition. One node leads all groups.

use std::assert_matches;

use base::{GroupId, LeaseId, NodeId};
use kernel::Protocol;
use mvcc::cross_partition::split;
use mvcc::{Command, Put};
use node::{Request, Response, Transact, TxnPart, TxnPartView, TxnProgress, TxnQuery};
use txn::CommitProtocol;

use crate::world::{Cluster, Completion, put};
use crate::{partition, seconds};

const ON: NodeId = NodeId(1);

/// Loses partition 1, and leaves a put of the key `hot` open in partition 2.
fn stalled() -> Cluster {
    let mut cluster = Cluster::new(Protocol::Raft, 3, 3);
    for group in 0..=3 {
        cluster.leads_at(GroupId(group), ON);
    }
    cluster.run_for(seconds(7));
    cluster.deaf = Some(partition(1));
    start(&mut cluster, &put("hot", LeaseId(0)), 1);
    cluster
}

/// Starts a command in partition 2 and another one.
fn start(cluster: &mut Cluster, command: &Command, other: u64) {
    let parts = split(command, &|_, _| vec![partition(2), partition(other)]);
    let parts = parts.iter().map(|(group, part)| (*group, TxnPart::from(part))).collect();
    let transact = Transact { protocol: CommitProtocol::Parallel, fails_early: false, parts };
    cluster.request(ON, Request::Transact(Box::new(transact)));
    cluster.run_for(seconds(1) / 50);
}

/// The parts of the open transactions in one partition, oldest first.
fn parts(cluster: &mut Cluster, number: u64) -> Vec<TxnPartView> {
    let ticket = cluster.request(ON, Request::Transactions(TxnQuery::Open));
    let Completion::Node(Response::Transactions(views)) = cluster.wait_for(ticket) else { panic!("no list") };
    views.into_iter().flat_map(|view| view.parts).filter(|part| part.group == partition(number)).collect()
}

#[track_caller]
fn check_long_wait(cluster: &mut Cluster) {
    assert_eq!(cluster.node(ON).long_wait(cluster.now), None);
    cluster.run_for(seconds(2));
    let wait = cluster.node(ON).long_wait(cluster.now).unwrap();
    assert_eq!((wait.group, wait.key), (partition(2), Some("hot".into())));
    assert_eq!(wait.duration.as_secs(), 2);
    cluster.deaf = None;
    cluster.run_until("the end of the wait", |cluster| cluster.node(ON).long_wait(cluster.now).is_none());
}

#[test]
fn every_step_of_an_ordered_transaction_is_reported() {
    use TxnProgress::{Decided, Named, Queued, Voted, Waiting};
    let cluster = &mut stalled();
    cluster.put(ON, partition(3), "hot", LeaseId(0)).unwrap();
    start(cluster, &put("hot", LeaseId(0)), 3);
    start(cluster, &Command::Put(Put { key: "hot".into(), ignore_value: true, ..Put::default() }), 3);
    cluster.run_for(seconds(2));
    start(cluster, &put("hot", LeaseId(0)), 3);
    let steps: Vec<_> = parts(cluster, 2).iter().map(|part| part.progress).collect();
    assert_matches!(steps[..], [Voted(_), Decided(_), Queued(_), Waiting], "{steps:?}");
    start(cluster, &put("other", LeaseId(0)), 1);
    assert_eq!(parts(cluster, 2).last().unwrap().progress, Named);
}

#[test]
fn a_long_queue_lists_only_a_few_neighbours_of_each_transaction() {
    let cluster = &mut stalled();
    for _ in 0..12 {
        start(cluster, &put("hot", LeaseId(0)), 3);
    }
    let queue: Vec<_> = parts(cluster, 2).into_iter().map(|part| part.at_leader.unwrap()).collect();
    assert_eq!((queue[0].waiting.len(), queue[0].waiting_omitted), (8, 4));
    assert_eq!((queue[12].waits_for.len(), queue[12].waits_for[0]), (8, queue[1].waits_for[0]));
}

#[test]
fn a_long_wait_in_the_queue_or_at_the_leader_is_reported_with_its_key() {
    for stalled_for in [0, 2] {
        let cluster = &mut stalled();
        cluster.run_for(seconds(stalled_for));
        start(cluster, &put("hot", LeaseId(0)), 3);
        check_long_wait(cluster);
    }
}

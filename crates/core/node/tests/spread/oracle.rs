//! Requests to the revision oracle when its responses, or those of the voters of group 0, are slow or lost.

use std::time::Duration;

use base::planted::{Defect, plant};
use base::{LeaseId, NodeId};
use kernel::Protocol;
use node::revision_oracle::Message;
use node::{Event, PeerMessage, Response};

use crate::partition;
use crate::replicas::with_learners;
use crate::transactions::{ALWAYS, both};
use crate::world::{Cluster, Completion};

/// Leads group 0.
const ORACLE: NodeId = NodeId(1);

fn is_response(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Oracle { message: Message::Time { .. } | Message::Confirmed { .. }, .. })
}

/// Whether it is a response, or the revision of a transaction, which follows that on the same connection.
fn is_from_oracle(message: &PeerMessage) -> bool {
    is_response(message) || matches!(message, PeerMessage::Oracle { message: Message::Ordered { .. }, .. })
}

/// Runs a put at a learner of group 0. Returns its duration, and whether the oracle's leader has confirmed itself.
fn put_at_learner(cluster: &mut Cluster) -> (Duration, bool) {
    let began = cluster.now;
    cluster.sent.clear();
    cluster.put(NodeId(4), partition(4), "k", LeaseId(0)).unwrap();
    (cluster.now.since(began), cluster.sent.iter().any(is_response))
}

#[test]
fn one_silent_voter_delays_no_write() {
    let mut cluster = with_learners();
    cluster.cut(NodeId(2), NodeId(4));
    assert_eq!(put_at_learner(&mut cluster), (Duration::ZERO, false));
}

#[test]
fn the_leader_confirms_itself_while_the_voters_are_silent_to_a_requester() {
    let mut cluster = with_learners();
    cluster.loses = Box::new(|message| matches!(message, PeerMessage::Oracle { message: Message::Promise { .. }, .. }));
    let (took, _) = put_at_learner(&mut cluster);
    assert!(took <= Duration::from_millis(300), "{took:?}");
    assert_eq!(put_at_learner(&mut cluster), (Duration::ZERO, true));
    cluster.loses = Box::new(|_| false);
    put_at_learner(&mut cluster);
    assert_eq!(put_at_learner(&mut cluster), (Duration::ZERO, false));
}

/// Starts a transaction, and holds back all responses of the oracle for `delay`. The coordinator's prepares are never
/// repeated. Returns whether it commits when only the responses to the first copies arrive, or else only the last.
fn commits_after(delay: Duration, only_first: bool) -> bool {
    let leader = NodeId(2);
    let mut cluster = Cluster::new(Protocol::Raft, 3, 2);
    cluster.leads_at(base::GroupId::META, ORACLE);
    for group in cluster.partitions() {
        cluster.leads_at(group, leader);
    }
    cluster.sent.clear();
    cluster.loses = Box::new(is_from_oracle);
    let ticket = cluster.request(NodeId(3), both("k", ALWAYS));
    cluster.run_for(Duration::from_millis(20));
    let early = cluster.sent.iter().filter(|message| is_from_oracle(message)).count();
    cluster.loses = Box::new(|message| {
        is_from_oracle(message) || matches!(message, PeerMessage::Transaction(txn::Message::Propose(..)))
    });
    cluster.run_for(delay);
    let mut responses = std::mem::take(&mut cluster.sent);
    responses.retain(is_from_oracle);
    if only_first {
        responses.truncate(early);
    } else {
        responses.drain(..responses.iter().rposition(is_response).unwrap());
    }
    for response in responses {
        cluster.event(leader, Event::Peer(ORACLE, response));
    }
    cluster.run_for(Duration::from_millis(20));
    matches!(cluster.completion(ticket), Some(Completion::Node(Response::Committed { .. })))
}

#[test]
fn a_late_response_is_used() {
    assert!(commits_after(Duration::from_millis(700), true));
    plant(Some(Defect::OverdueRequestAbandoned));
    let commits = commits_after(Duration::from_millis(700), true);
    plant(None);
    assert!(!commits);
}

#[test]
fn a_prepare_outlasts_an_abandoned_request() {
    assert!(commits_after(Duration::from_millis(2500), false));
}

//! A follower that is a quorum with its leader commits first, and nothing relies on the leader's commit index.

use base::Synced;
use base::planted::{Defect, plant};
use kernel::{Body, Message};
use mvcc::{AuthChange, LeaseGrant};
use node::LeaseRequestKind;

use super::*;

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const OTHER: NodeId = NodeId(3);
const LEASE: LeaseId = LeaseId(7);
const RENEWAL: Request = Request::Lease { group: GROUP, lease: LEASE, kind: LeaseRequestKind::KeepAlive };

/// An idle cluster that [`LEADER`] leads.
fn start(version: ClusterVersion, size: u64) -> Cluster {
    let mut cluster = Cluster::start(Setup { version, ..SETUP }, size);
    cluster.leads_at(GROUP, LEADER);
    cluster.run_for(Duration::from_secs(1));
    cluster
}

/// The same at the latest version. No acknowledgement reaches the leader, so it commits nothing more.
fn without_acknowledgements(size: u64) -> Cluster {
    let mut cluster = start(ClusterVersion::LATEST, size);
    lose_acknowledgements(&mut cluster);
    cluster
}

fn lose_acknowledgements(cluster: &mut Cluster) {
    cluster.loses =
        Box::new(|message| matches!(message, PeerMessage::Group(Message { body: Body::AppendReply { .. }, .. })));
}

/// Whether a request gets its response from the messages alone, while no time passes.
fn ends_at_once(cluster: &mut Cluster, ticket: Ticket) -> bool {
    while cluster.deliver_one() {}
    cluster.completion(ticket).is_some()
}

fn propose(cluster: &mut Cluster, command: &Command) -> Ticket {
    cluster.request(FOLLOWER, Request::Propose { group: GROUP, payload: command.encode() })
}

fn grant(cluster: &mut Cluster) {
    let ticket = propose(cluster, &Command::LeaseGrant(LeaseGrant { id: LEASE, ttl_s: 60 }));
    assert!(ends_at_once(cluster, ticket));
}

#[test]
fn a_write_at_a_follower_needs_no_acknowledgement_only_with_three_voters_at_version_7() {
    for (version, size, is_early) in
        [(ClusterVersion::LATEST, 3, true), (ClusterVersion::LATEST, 5, false), (ClusterVersion::PREVIOUS, 3, false)]
    {
        let mut cluster = start(version, size);
        lose_acknowledgements(&mut cluster);
        let ticket = cluster.put(FOLLOWER, "key", "value");
        assert_eq!(ends_at_once(&mut cluster, ticket), is_early, "{size} voters at version {version}");
        assert_eq!(cluster.get(LEADER, "key"), None);
    }
}

#[test]
fn a_write_takes_as_many_messages_as_at_version_6() {
    let messages = |version, on| {
        let mut cluster = start(version, 3);
        cluster.sent.clear();
        let ticket = cluster.put(on, "key", "value");
        assert!(ends_at_once(&mut cluster, ticket));
        assert!(cluster.ids().iter().all(|id| cluster.get(*id, "key").is_some()));
        cluster.sent.len()
    };
    for on in [LEADER, FOLLOWER] {
        assert_eq!(messages(ClusterVersion::LATEST, on), messages(ClusterVersion::PREVIOUS, on));
    }
}

#[test]
fn a_conditional_commit_travels_with_the_next_round_if_writes_wait_for_it() {
    let mut cluster = start(ClusterVersion::LATEST, 3);
    cluster.hosts.get_mut(&LEADER).unwrap().stalled = true;
    cluster.put(LEADER, "first", "value");
    cluster.put(LEADER, "second", "value");
    let leader = cluster.hosts.get_mut(&LEADER).unwrap();
    leader.stalled = false;
    let flushed = Event::Persisted(Synced::attest(leader.unacknowledged.take().unwrap()));
    cluster.sent.clear();
    cluster.event(LEADER, flushed);
    assert_eq!(cluster.sent, []);
    while cluster.deliver_one() {}
    assert!(cluster.ids().iter().all(|id| cluster.get(*id, "second").is_some()));
}

#[test]
fn a_read_at_the_leader_waits_for_a_write_that_only_a_follower_has_committed() {
    let mut cluster = without_acknowledgements(3);
    let write = cluster.put(FOLLOWER, "key", "value");
    assert!(ends_at_once(&mut cluster, write));
    let read = cluster.request(LEADER, Request::Read { group: GROUP });
    assert!(!ends_at_once(&mut cluster, read));
    cluster.loses = Box::new(|_| false);
    assert_eq!(cluster.wait_for(read), Completion::Node(Response::ReadReady));
    assert_eq!(cluster.get(LEADER, "key").as_deref(), Some("value"));
}

#[test]
fn a_read_whose_index_is_lost_with_the_leader_gets_another() {
    let mut cluster = start(ClusterVersion::LATEST, 3);
    cluster.loses =
        Box::new(|message| matches!(message, PeerMessage::Group(Message { body: Body::Append { .. }, .. })));
    for key in ["a", "b", "c", "d"] {
        cluster.put(LEADER, key, "lost");
    }
    cluster.run_for(Duration::from_millis(20));
    let read = cluster.request(FOLLOWER, Request::Read { group: GROUP });
    assert!(!ends_at_once(&mut cluster, read));
    cluster.isolate(LEADER);
    cluster.loses = Box::new(|_| false);
    assert_eq!(cluster.wait_for(read), Completion::Node(Response::ReadReady));
    assert_eq!(cluster.get(FOLLOWER, "a"), None);
}

#[test]
fn a_stalled_disk_of_a_follower_delays_only_its_first_write() {
    let mut cluster = start(ClusterVersion::LATEST, 3);
    cluster.hosts.get_mut(&FOLLOWER).unwrap().stalled = true;
    let began = cluster.now;
    let first = cluster.put(FOLLOWER, "first", "value");
    revision(cluster.finished(FOLLOWER, first));
    assert!(cluster.now.since(began) <= Duration::from_millis(100));
    let second = cluster.put(FOLLOWER, "second", "value");
    assert!(ends_at_once(&mut cluster, second));
}

#[test]
fn the_leader_commits_a_change_of_permissions_first_and_a4_is_found() {
    let is_early = || {
        let mut cluster = without_acknowledgements(3);
        let ticket = propose(&mut cluster, &Command::Auth(AuthChange::RoleAdd("role".into())));
        ends_at_once(&mut cluster, ticket)
    };
    assert!(!is_early());
    plant(Some(Defect::PermissionsCommittedEarly));
    assert!(is_early());
    plant(None);
}

#[test]
fn a_renewal_at_a_follower_takes_two_messages_and_waits_for_no_put() {
    let mut cluster = start(ClusterVersion::LATEST, 3);
    grant(&mut cluster);
    lose_acknowledgements(&mut cluster);
    let write = cluster.put(FOLLOWER, "key", "value");
    assert!(ends_at_once(&mut cluster, write));
    cluster.sent.clear();
    let renewal = cluster.request(OTHER, RENEWAL);
    assert!(ends_at_once(&mut cluster, renewal));
    assert_matches!(cluster.completion(renewal), Some(Completion::Node(Response::Lease(Some(_)))));
    assert_eq!(cluster.sent.len(), 2, "{:?}", cluster.sent);
}

#[test]
fn a_renewal_at_the_leader_waits_for_no_put() {
    let mut cluster = start(ClusterVersion::LATEST, 3);
    grant(&mut cluster);
    cluster.freeze(FOLLOWER);
    cluster.hosts.get_mut(&OTHER).unwrap().stalled = true;
    let write = cluster.put(LEADER, "key", "value");
    let renewal = cluster.request(LEADER, RENEWAL);
    cluster.run_for(Duration::from_millis(200));
    assert_eq!(cluster.completion(write), None);
    assert_matches!(cluster.completion(renewal), Some(Completion::Node(Response::Lease(Some(_)))));
}

#[test]
fn a_renewal_finds_a_lease_that_only_a_follower_has_committed_and_k21_is_found() {
    let is_found = || {
        let mut cluster = without_acknowledgements(3);
        grant(&mut cluster);
        let renewal = cluster.request(OTHER, RENEWAL);
        while cluster.deliver_one() {}
        cluster.loses = Box::new(|_| false);
        matches!(cluster.wait_for(renewal), Completion::Node(Response::Lease(Some(_))))
    };
    assert!(is_found());
    plant(Some(Defect::RenewalAtLeaderCommit));
    assert!(!is_found());
    plant(None);
}

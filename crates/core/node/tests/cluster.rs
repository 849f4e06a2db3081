//! Whole nodes with one group: replication, forwarding, snapshots.

#![expect(clippy::unwrap_used, reason = "a test host has nobody to report to")]

#[path = "cluster/conditional_commits.rs"]
mod conditional_commits;
mod harness;
#[path = "cluster/leases.rs"]
mod leases;
#[path = "cluster/members.rs"]
mod members;
#[path = "cluster/versions.rs"]
mod versions;

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use base::{ClusterVersion, GroupId, Index, Instant, LeaseId, NodeId};
use bytes::Bytes;
use harness::{Cluster, Completion, Host, Setup, membership};
use kernel::{Mark, Protocol};
use mvcc::{Command, Engine, Outcome, OutcomeResult, Put, RangeRequest};
use node::{Effect, Event, PeerMessage, Request, Response, SnapshotId, Ticket, Uncertainty};

const GROUP: GroupId = GroupId(0);
const SETUP: Setup = Setup { log_retained_bytes: 0, ..Setup::new(Protocol::Raft, 0) };

impl Host {
    fn new(id: u64, size: u64, now: Instant) -> Self {
        Self::of_release(ClusterVersion::LATEST, id, size, now)
    }

    /// A node of a release that understands this much.
    fn of_release(version: ClusterVersion, id: u64, size: u64, now: Instant) -> Self {
        Self::start(Setup { version, ..SETUP }, id, |_| membership(1..=size), now)
    }
}

impl Cluster {
    fn new(size: u64) -> Self {
        Self::start(SETUP, size)
    }

    /// The distinct small messages sent so far, encoded.
    fn small_messages(&self) -> BTreeSet<Vec<u8>> {
        let encode = |message: &PeerMessage| {
            let mut wire = Vec::new();
            message.encode(&mut wire);
            wire
        };
        self.sent.iter().map(encode).filter(|wire| wire.len() < 4096).collect()
    }

    fn leader(&self) -> Option<NodeId> {
        let leaders: Vec<_> = self
            .hosts
            .iter()
            .filter(|(id, host)| {
                let status = host.node.status(GROUP).unwrap();
                status.role == kernel::Role::Leader && status.leader == Some(**id)
            })
            .map(|(id, host)| (host.node.status(GROUP).unwrap().ballot, *id))
            .collect();
        leaders.into_iter().max().map(|(_, id)| id)
    }

    fn elect(&mut self) -> NodeId {
        self.run_until("an election", |cluster| {
            let leader = cluster.leader();
            leader.is_some()
                && cluster.hosts.values().filter(|h| h.node.status(GROUP).unwrap().leader == leader).count() * 2
                    > cluster.hosts.len()
        });
        self.leader().unwrap()
    }

    fn follower(&mut self) -> NodeId {
        let leader = self.elect();
        self.ids().into_iter().find(|id| *id != leader).unwrap()
    }

    fn put(&mut self, on: NodeId, key: &str, value: &str) -> Ticket {
        let put = Put {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            lease: LeaseId(0),
            ..Default::default()
        };
        let payload = Command::Put(put).encode();
        self.request(on, Request::Propose { group: GROUP, payload })
    }

    fn finished(&mut self, on: NodeId, ticket: Ticket) -> &Completion {
        self.run_until("an answer", |cluster| cluster.hosts[&on].completions.contains_key(&ticket));
        &self.hosts[&on].completions[&ticket]
    }

    fn get(&self, on: NodeId, key: &str) -> Option<String> {
        let request = RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
        let response = mvcc::range(&*self.hosts[&on].engine.view(), &request).unwrap();
        response.result.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
    }
}

fn revision(completion: &Completion) -> i64 {
    let outcome = match completion {
        Completion::Applied(outcome) => outcome.clone(),
        Completion::Node(other) => panic!("no outcome: {other:?}"),
    };
    assert_matches!(outcome.result, OutcomeResult::Put(_), "{outcome:?}");
    outcome.revision.0
}

#[test]
fn a_write_on_any_node_is_applied_on_all() {
    let mut cluster = Cluster::new(3);
    cluster.elect();
    for (count, id) in cluster.ids().into_iter().enumerate() {
        let ticket = cluster.put(id, &format!("k{id}"), "v");
        assert_eq!(revision(cluster.finished(id, ticket)), 2 + count as i64);
    }
    cluster.run_until("apply everywhere", |c| c.ids().iter().all(|id| c.get(*id, "kn3") == Some("v".into())));
    let rows: Vec<_> = cluster.hosts.values().map(|host| host.engine.rows()).collect();
    assert!(rows.windows(2).all(|pair| pair[0] == pair[1]), "replicas differ");
}

#[test]
fn a_read_point_on_a_follower_covers_every_acknowledged_write() {
    let mut cluster = Cluster::new(3);
    let follower = cluster.follower();
    let leader = cluster.leader().unwrap();
    for round in 0..20 {
        let value = round.to_string();
        let put = cluster.put(leader, "k", &value);
        revision(cluster.finished(leader, put));
        let read = cluster.request(follower, Request::Read { group: GROUP });
        assert_eq!(*cluster.finished(follower, read), Completion::Node(Response::ReadReady));
        assert_eq!(cluster.get(follower, "k"), Some(value));
    }
}

#[test]
fn a_write_waits_for_the_first_leader() {
    let mut cluster = Cluster::new(3);
    let ticket = cluster.put(NodeId(2), "k", "v");
    assert_eq!(revision(cluster.finished(NodeId(2), ticket)), 2);
}

#[test]
fn without_a_quorum_proposed_writes_are_unknown_and_other_requests_time_out() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.isolate(leader);
    let proposed = cluster.put(leader, "k", "lost");
    let read = cluster.request(leader, Request::Read { group: GROUP });
    // Proposed and then deposed: nobody knows. The read was promised nothing.
    assert_eq!(*cluster.finished(leader, proposed), Completion::Node(Response::Unknown(Uncertainty::Timeout)));
    assert_eq!(*cluster.finished(leader, read), Completion::Node(Response::TimedOut));
    // Asked after the old leader stepped down: surely not done.
    let parked = cluster.put(leader, "k", "never");
    assert_eq!(*cluster.finished(leader, parked), Completion::Node(Response::TimedOut));
}

#[test]
fn a_deposed_leader_learns_that_its_proposal_lost_its_slot() {
    let mut cluster = Cluster::new(3);
    let old = cluster.elect();
    cluster.isolate(old);
    let lost = cluster.put(old, "k", "old");
    cluster.run_until("a new leader", |c| c.leader().is_some_and(|leader| leader != old));
    let new = cluster.leader().unwrap();
    let won = cluster.put(new, "k", "new");
    revision(cluster.finished(new, won));
    cluster.heal();
    assert_eq!(*cluster.finished(old, lost), Completion::Node(Response::Superseded));
    cluster.run_until("the old leader catches up", |c| c.get(old, "k") == Some("new".into()));
}

#[test]
fn a_forwarded_write_whose_connection_breaks_is_unknown() {
    let mut cluster = Cluster::new(3);
    let follower = cluster.follower();
    let leader = cluster.leader().unwrap();
    cluster.cut.insert((leader, follower));
    let ticket = cluster.put(follower, "k", "v");
    cluster.event(follower, Event::PeerLost(leader));
    let completion = cluster.finished(follower, ticket);
    assert_eq!(*completion, Completion::Node(Response::Unknown(Uncertainty::ConnectionLost)));
}

#[test]
fn applied_notifications_may_be_deferred_until_a_request_waits_for_them() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    let heeds = |cluster: &Cluster| cluster.hosts[&leader].node.waits_for_apply();
    cluster.run_until("the epoch start is applied", |c| !heeds(c));
    cluster.hosts.get_mut(&leader).unwrap().keeps_word = true;
    let put = cluster.put(leader, "k", "v");
    revision(cluster.finished(leader, put));
    cluster.run_for(Duration::from_secs(1));
    assert!(!heeds(&cluster), "the client has its answer, and nobody else waits");
    let read = cluster.request(leader, Request::Read { group: GROUP });
    cluster.run_for(Duration::from_secs(1));
    assert!(heeds(&cluster) && !cluster.hosts[&leader].completions.contains_key(&read));
    for event in std::mem::take(&mut cluster.hosts.get_mut(&leader).unwrap().word) {
        cluster.event(leader, event);
    }
    assert_eq!(*cluster.finished(leader, read), Completion::Node(Response::ReadReady));
    assert!(!heeds(&cluster));
    // Much that is applied and not told of fills the room for more.
    let large = "v".repeat(100_000);
    let puts: Vec<_> = (0..3).map(|_| cluster.put(leader, "k", &large)).collect();
    for put in puts {
        revision(cluster.finished(leader, put));
    }
    assert!(heeds(&cluster));
}

#[test]
fn a_follower_that_applies_slowly_is_sent_a_bounded_backlog_and_no_entry_twice() {
    let mut cluster = Cluster::new(3);
    let (slow, leader) = (cluster.follower(), cluster.elect());
    cluster.catch_up();
    cluster.sent.clear();
    let last = |cluster: &Cluster, id| cluster.node(id).status(GROUP).unwrap().last.0;
    let before = last(&cluster, leader);
    cluster.hosts.get_mut(&slow).unwrap().keeps_word = true;
    for _ in 0..2_600 {
        let ticket = cluster.put(leader, "k", "v");
        cluster.finished(leader, ticket);
    }
    cluster.run_for(Duration::from_secs(1));
    assert!(last(&cluster, slow) < last(&cluster, leader), "the leader was not stopped");
    let host = cluster.hosts.get_mut(&slow).unwrap();
    host.keeps_word = false;
    for event in std::mem::take(&mut host.word) {
        cluster.event(slow, event);
    }
    cluster.catch_up();
    let entries = |message: &PeerMessage| match message {
        PeerMessage::Group(kernel::Message { body: kernel::Body::Append { entries, .. }, .. }) => entries.len(),
        _ => 0,
    };
    assert_eq!(cluster.sent.iter().map(entries).sum::<usize>() as u64, 2 * (last(&cluster, leader) - before));
}

#[test]
fn a_leader_with_a_stalled_disk_acknowledges_nothing_and_steps_down() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.elect();
    cluster.hosts.get_mut(&leader).unwrap().stalled = true;
    let ticket = cluster.put(leader, "k", "v");
    // The other two hold it durably, so it is decided; the stalled leader notices its own disk and makes way.
    cluster.run_until("another leader", |c| c.leader().is_some_and(|l| l != leader));
    let new = cluster.leader().unwrap();
    let after = cluster.put(new, "k2", "v");
    revision(cluster.finished(new, after));
    if let Some(completion) = cluster.hosts[&leader].completions.get(&ticket) {
        assert_eq!(revision(completion), 2);
        assert_eq!(cluster.get(new, "k"), Some("v".into()), "acknowledged and lost");
    }
}

#[test]
fn leadership_is_handed_over_on_request() {
    let mut cluster = Cluster::new(3);
    let old = cluster.elect();
    cluster.run_until("followers to catch up", |c| {
        let status = c.hosts[&old].node.status(GROUP).unwrap();
        status.peers.iter().filter(|(_, matched, _)| *matched == status.last).count() >= 2
    });
    let before = cluster.now;
    let ticket = cluster.request(old, Request::TransferLeadership { group: GROUP, to: None });
    assert_eq!(*cluster.finished(old, ticket), Completion::Node(Response::Done));
    assert_ne!(cluster.elect(), old);
    assert!(cluster.now.since(before) < Duration::from_millis(500), "that was an election timeout, not a handover");
}

/// A follower that needs a snapshot, cut off from the others, and the leader.
fn behind_the_log(cluster: &mut Cluster) -> (NodeId, NodeId) {
    let behind = cluster.follower();
    let leader = cluster.leader().unwrap();
    cluster.isolate(behind);
    let value = "x".repeat(300 * 1024);
    for round in 0..40 {
        let ticket = cluster.put(leader, &format!("k{round:02}"), &value);
        cluster.finished(leader, ticket);
    }
    let index = cluster.hosts[&leader].node.status(GROUP).unwrap().applied;
    cluster.event(leader, Event::Checkpointed { group: GROUP, index });
    let first = cluster.hosts[&leader].node.status(GROUP).unwrap().first;
    assert!(first > Index(10), "the log was not compacted: it starts at {first}");
    (behind, leader)
}

/// Installing takes as long as the disk likes; an election cannot wait for it.
#[test]
fn a_node_that_installs_a_snapshot_votes() {
    let mut cluster = Cluster::new(3);
    let (behind, leader) = behind_the_log(&mut cluster);
    cluster.hosts.get_mut(&behind).unwrap().slow_install = true;
    cluster.heal();
    cluster.run_until("the installation to begin", |c| c.hosts[&behind].install.is_some());
    cluster.isolate(leader);
    cluster.run_until("an election", |c| c.leader().is_some_and(|new| new != leader));
    let new = cluster.leader().unwrap();
    assert_ne!(new, behind, "it cannot know the log's end");
    let host = cluster.hosts.get_mut(&behind).unwrap();
    host.slow_install = false;
    let id = host.install.take().unwrap();
    let events = host
        .carry_out(Effect::SnapshotInstall { group: GROUP, id, mark: Mark::default(), replay: None }, &mut Vec::new());
    for event in events {
        cluster.event(behind, event);
    }
    let ticket = cluster.put(new, "after", "v");
    cluster.finished(new, ticket);
    cluster.run_until("replication after the snapshot", |c| c.get(behind, "after").is_some());
    assert_eq!(cluster.hosts[&behind].engine.rows(), cluster.hosts[&new].engine.rows());
}

/// etcd #18055: a member got two snapshots in a short time. Receiving the second one deleted the file of the first,
/// which waited to be opened: the member fell over.
#[test]
fn a_second_snapshot_leaves_the_one_that_is_being_installed_alone() {
    let mut cluster = Cluster::new(3);
    let (behind, leader) = behind_the_log(&mut cluster);
    let other = cluster.ids().into_iter().find(|id| ![behind, leader].contains(id)).unwrap();
    cluster.hosts.get_mut(&behind).unwrap().slow_install = true;
    cluster.heal();
    cluster.run_until("the installation to begin", |c| c.hosts[&behind].install.is_some());
    let first = cluster.hosts[&behind].install.unwrap();
    // Whoever leads next would wait until it is told that the first one is over. Should it not:
    let sent = cluster.small_messages().into_iter().filter_map(|sent| PeerMessage::decode(sent.into()).ok());
    let chunks = sent.filter(|message| matches!(message, PeerMessage::SnapshotChunk { .. }));
    let mut offered = 0;
    for mut offer in chunks {
        let PeerMessage::SnapshotChunk { id, ballot, sequence, mark, .. } = &mut offer else { continue };
        *id = SnapshotId(id.0 + 1000);
        *ballot = base::Ballot::new(ballot.round + 1, other);
        *sequence = offered;
        mark.position.index = mark.position.index.next();
        cluster.event(behind, Event::Peer(other, offer));
        offered += 1;
    }
    assert!(offered > 1, "a snapshot of one chunk shows little");
    let host = cluster.hosts.get_mut(&behind).unwrap();
    assert_eq!(host.install, Some(first));
    assert_eq!(
        host.snapshots_in.keys().collect::<Vec<_>>(),
        [&first],
        "the first is there and the second is not taken"
    );
    host.slow_install = false;
    for event in host.carry_out(
        Effect::SnapshotInstall { group: GROUP, id: first, mark: Mark::default(), replay: None },
        &mut vec![],
    ) {
        cluster.event(behind, event);
    }
    let ticket = cluster.put(leader, "after", "v");
    cluster.finished(leader, ticket);
    cluster.run_until("replication after the snapshot", |c| c.get(behind, "after").is_some());
    assert_eq!(cluster.hosts[&behind].engine.rows(), cluster.hosts[&leader].engine.rows());
}

/// Found by the simulator: under steady writes the log went past every snapshot before it was installed, and followers
/// got one after the other without ever catching up.
#[test]
fn the_log_behind_a_snapshot_waits_for_its_installation() {
    let mut cluster = Cluster::new(3);
    let (behind, leader) = behind_the_log(&mut cluster);
    let first = |cluster: &Cluster| cluster.hosts[&leader].node.status(GROUP).unwrap().first;
    cluster.hosts.get_mut(&behind).unwrap().slow_install = true;
    cluster.heal();
    cluster.run_until("the installation to begin", |c| c.hosts[&behind].install.is_some());
    let before = first(&cluster);
    let value = "x".repeat(300 * 1024);
    for round in 0..20 {
        let ticket = cluster.put(leader, &format!("m{round:02}"), &value);
        cluster.finished(leader, ticket);
    }
    let index = cluster.hosts[&leader].node.status(GROUP).unwrap().applied;
    cluster.event(leader, Event::Checkpointed { group: GROUP, index });
    assert!(first(&cluster) <= before.next(), "the log starts at {} now", first(&cluster));
    let host = cluster.hosts.get_mut(&behind).unwrap();
    host.slow_install = false;
    let id = host.install.take().unwrap();
    for event in host
        .carry_out(Effect::SnapshotInstall { group: GROUP, id, mark: Mark::default(), replay: None }, &mut Vec::new())
    {
        cluster.event(behind, event);
    }
    cluster.run_until("the rest from the log", |c| c.get(behind, "m19").is_some());
    assert!(cluster.hosts[&leader].snapshots_out.is_empty(), "one snapshot was enough");
    // The sender forgets the snapshot after a while, and the log may go on.
    let until = cluster.now + Duration::from_secs(35);
    cluster.run_until("the time to pass", |c| c.now >= until);
    cluster.event(leader, Event::Checkpointed { group: GROUP, index });
    assert!(first(&cluster) > before.next(), "the log is kept for ever");
}

#[test]
fn a_follower_far_behind_gets_a_snapshot() {
    let mut cluster = Cluster::new(3);
    let (behind, leader) = behind_the_log(&mut cluster);
    cluster.heal();
    cluster.run_until("the snapshot", |c| c.get(behind, "k39").is_some());
    let ticket = cluster.put(leader, "after", "v");
    cluster.finished(leader, ticket);
    cluster.run_until("replication after the snapshot", |c| c.get(behind, "after").is_some());
    assert_eq!(cluster.hosts[&behind].engine.rows(), cluster.hosts[&leader].engine.rows());
}

#[test]
fn a_single_node_is_a_cluster() {
    let mut cluster = Cluster::new(1);
    let ticket = cluster.put(NodeId(1), "k", "v");
    assert_eq!(revision(cluster.finished(NodeId(1), ticket)), 2);
    let read = cluster.request(NodeId(1), Request::Read { group: GROUP });
    assert_eq!(*cluster.finished(NodeId(1), read), Completion::Node(Response::ReadReady));
}

/// Peers are known, but a broken one must not take the others with it.
#[test]
fn a_damaged_message_is_refused_or_survived() {
    let mut cluster = Cluster::new(3);
    let (behind, leader) = behind_the_log(&mut cluster);
    cluster.heal();
    cluster.run_until("the snapshot", |c| c.get(behind, "k39").is_some());
    let ticket = cluster.put(behind, "forwarded", "v");
    cluster.finished(behind, ticket);
    let read = cluster.request(behind, Request::Read { group: GROUP });
    cluster.finished(behind, read);
    let mut fuzz = fuzz::Fuzz::new("peer-message", env!("CARGO_MANIFEST_DIR")).allocating(16 << 20);
    for message in cluster.small_messages().into_iter().step_by(7) {
        fuzz = fuzz.seed(message);
    }
    let mut number = 0;
    fuzz.run(|input| {
        let Ok(message) = PeerMessage::decode(Bytes::copy_from_slice(input)) else { return };
        let mut again = Vec::new();
        message.encode(&mut again);
        assert_eq!(PeerMessage::decode(again.into()).as_ref(), Ok(&message), "the wire keeps every message");
        // Each node in turn meets it, from each of the others.
        number += 1;
        let to = NodeId(1 + number % 3);
        let from = NodeId(1 + (number + 1 + number / 3 % 2) % 3);
        let host = cluster.hosts.get_mut(&to).unwrap();
        host.node.handle(cluster.now, Event::Peer(from, message));
        drop(host.node.finish_turn(cluster.now));
        host.node.check();
    });
    assert!(cluster.hosts.contains_key(&leader));
}

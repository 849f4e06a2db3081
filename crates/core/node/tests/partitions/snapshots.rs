//! The limits and the order of snapshot transfers. In every test the hosts also assert the two bounds on their number.

use std::time::Duration;

use base::{GroupId, LeaseId, NodeId, Synced, limits};
use kernel::Protocol;
use mvcc::{Command, LeaseGrant};
use node::{Event, LeaderPolicy, PeerMessage, Request, SnapshotCounts};

use crate::harness::{Host, STEP, Setup};
use crate::world::Cluster;

const LEADER: NodeId = NodeId(1);
const META: GroupId = GroupId::META;
const SECOND: Duration = Duration::from_secs(1);

impl Cluster {
    /// A cluster that retains no log, and in which [`LEADER`] leads all groups.
    fn without_retention(size: u64, partitions: u64, leaders: LeaderPolicy) -> Self {
        let setup = Setup { log_retained_bytes: 0, leaders, ..Setup::new(Protocol::Raft, partitions) };
        let mut cluster = Self::start(setup, size);
        cluster.groups().for_each(|group| cluster.leads_at(group, LEADER));
        cluster.catch_up();
        cluster
    }

    fn host(&mut self, id: u64) -> &mut Host {
        self.hosts.get_mut(&NodeId(id)).unwrap()
    }

    /// Isolates nodes, writes to groups, and compacts their logs, so that the nodes need snapshots of those groups.
    fn leave_behind(&mut self, nodes: &[u64], groups: impl IntoIterator<Item = GroupId>, writes: usize) {
        nodes.iter().for_each(|node| self.isolate(NodeId(*node)));
        for group in groups {
            let leader = self.elected(group);
            if group == META {
                let payload = Command::LeaseGrant(LeaseGrant { id: LeaseId(1), ttl_s: 600 }).encode();
                let ticket = self.request(leader, Request::Propose { group, payload });
                self.wait_for(ticket);
            } else {
                (0..writes).for_each(|_| _ = self.written(leader, group));
            }
            let index = self.node(leader).status(group).unwrap().applied;
            self.event(leader, Event::Checkpointed { group, index });
        }
    }

    fn installed(&self, node: u64) -> usize {
        self.hosts[&NodeId(node)].snapshots_installed.len()
    }

    /// Waits until a node has installed `count` snapshots, and returns how long that took.
    fn time_to_install(&mut self, node: u64, count: usize) -> Duration {
        let start = self.now;
        self.run_until("the snapshots", |cluster| cluster.installed(node) >= count);
        self.now.since(start)
    }

    /// Heals the cluster, and checks that the snapshots that follow go at the rate of a single node.
    fn check_rate(&mut self, receivers: &[u64], snapshots: usize) {
        // Until the earlier writes no longer count as the work of clients.
        self.run_for(2 * SECOND);
        self.hosts.values_mut().for_each(|host| host.chunk_padding = limits::SNAPSHOT_CHUNK_BYTES);
        self.heal();
        self.run_until("a transfer", |cluster| cluster.hosts.values().any(|host| !host.snapshots_opened.is_empty()));
        let took: Duration = receivers.iter().map(|node| self.time_to_install(*node, snapshots)).sum();
        let chunks = self.sent.iter().filter(|message| matches!(message, PeerMessage::SnapshotChunk { .. })).count();
        let at_rate =
            SECOND.mul_f64((chunks * limits::SNAPSHOT_CHUNK_BYTES) as f64 / limits::SNAPSHOT_BYTES_PER_SECOND as f64);
        assert!(at_rate > SECOND * 3 / 4, "{chunks} chunks are too few to exceed the burst");
        // The burst is worth 200 ms, and the overdraft at most 64 ms.
        assert!((at_rate - SECOND * 3 / 10..at_rate).contains(&took), "{chunks} chunks took {took:?}");
    }
}

#[test]
fn small_snapshots_follow_each_other_without_waiting_for_a_timer() {
    let mut cluster = Cluster::without_retention(3, 32, LeaderPolicy::Colocated);
    cluster.leave_behind(&[3], cluster.groups(), 1);
    cluster.heal();
    let took = cluster.time_to_install(3, 33);
    assert!(took <= SECOND / 4, "{took:?} is more than two heartbeats");
    assert_eq!(cluster.host(1).snapshots_opened.len(), 33, "no offer was refused");
    cluster.catch_up();
    cluster.groups().for_each(|group| assert_eq!(cluster.host(3).rows(group), cluster.host(1).rows(group)));
    assert_eq!(cluster.node(LEADER).snapshot_counts(), SnapshotCounts::default());
}

#[test]
fn group_0_goes_first_and_receivers_take_turns() {
    let mut cluster = Cluster::without_retention(7, 6, LeaderPolicy::Colocated);
    cluster.leave_behind(&[5, 6, 7], cluster.partitions(), 1);
    cluster.leave_behind(&[5, 6, 7], [META], 1);
    // The leader learns what the nodes need, and keeps its queue while they are unreachable.
    (5..=7).for_each(|node| cluster.host(node).stuck_io = true);
    cluster.heal();
    cluster.run_for(SECOND);
    assert_eq!(cluster.node(LEADER).snapshot_counts(), SnapshotCounts { sending: 2, receiving: 0, waiting: 19 });
    (5..=7).for_each(|node| cluster.isolate(NodeId(node)));
    cluster.run_for(SECOND * 32);
    assert_eq!(cluster.node(LEADER).snapshot_counts().sending, 0, "a dead node gets no slot");
    (5..=7).for_each(|node| cluster.host(node).stuck_io = false);
    cluster.hosts.values_mut().for_each(|host| host.chunk_padding = limits::SNAPSHOT_CHUNK_BYTES);
    // Only a replica that has responded gets a snapshot, so the nodes return just before a heartbeat of group 0.
    cluster.sent.clear();
    let is_of_group_0 = |message: &PeerMessage| matches!(message, PeerMessage::Group(it) if it.group == META);
    cluster.run_until("a heartbeat", |cluster| cluster.sent.iter().any(is_of_group_0));
    cluster.run_for(SECOND / 10 - STEP);
    cluster.heal();
    cluster.run_until("one node to catch up", |cluster| (5..=7).any(|node| cluster.installed(node) == 7));
    for node in 5..=7 {
        assert!(cluster.installed(node) >= 4, "n{node} has only {} snapshots", cluster.installed(node));
        assert!(cluster.host(node).snapshots_installed[..2].contains(&META));
    }
}

#[test]
fn the_snapshots_that_a_node_sends_share_one_rate() {
    let mut cluster = Cluster::without_retention(5, 1, LeaderPolicy::Colocated);
    cluster.leave_behind(&[4, 5], cluster.partitions(), 90);
    cluster.check_rate(&[4, 5], 1);
}

#[test]
fn a_repair_slows_down_to_its_minimum_while_the_flushes_of_clients_are_delayed() {
    let mut cluster = Cluster::without_retention(3, 3, LeaderPolicy::Colocated);
    cluster.leave_behind(&[3], [GroupId(1), GroupId(2)], 60);
    let write = |cluster: &mut Cluster| {
        cluster.write(LEADER, GroupId(3));
        cluster.run_for(SECOND / 100);
        if let Some(lsn) = cluster.host(1).unacknowledged.take() {
            cluster.event(LEADER, Event::Persisted(Synced::attest(lsn)));
        }
    };
    (0..100).for_each(|_| write(&mut cluster));
    cluster.hosts.values_mut().for_each(|host| host.chunk_padding = limits::SNAPSHOT_CHUNK_BYTES);
    cluster.heal();
    while cluster.host(1).snapshots_opened.is_empty() {
        write(&mut cluster);
    }
    cluster.host(1).stalled = true;
    let start = cluster.now;
    while cluster.installed(3) < 2 && cluster.now < start + 30 * SECOND {
        write(&mut cluster);
    }
    let chunks = cluster.sent.iter().filter(|message| matches!(message, PeerMessage::SnapshotChunk { .. })).count();
    let rate = (chunks * limits::SNAPSHOT_CHUNK_BYTES) as f64 / cluster.now.since(start).as_secs_f64();
    let ratio = rate / limits::REPAIR_BYTES_PER_SECOND_MIN as f64;
    assert!((0.9..1.3).contains(&ratio), "{chunks} chunks at {ratio} times the minimum");
    assert_eq!(cluster.host(1).snapshots_opened.len(), 2, "no transfer has timed out");
}

#[test]
fn the_snapshots_that_a_node_receives_share_one_rate() {
    let mut cluster = Cluster::without_retention(3, 2, LeaderPolicy::Manual);
    cluster.leads_at(GroupId(2), NodeId(2));
    cluster.leave_behind(&[3], cluster.partitions(), 90);
    cluster.check_rate(&[3], 2);
}

#[test]
fn stuck_receivers_delay_a_healthy_one_only_once() {
    let mut cluster = Cluster::without_retention(7, 8, LeaderPolicy::Colocated);
    cluster.leave_behind(&[5, 6, 7], cluster.partitions(), 1);
    (5..=6).for_each(|node| cluster.host(node).stuck_io = true);
    cluster.cut.retain(|(from, to)| [from, to].contains(&&NodeId(7)));
    cluster.run_for(SECOND / 2);
    assert_eq!(cluster.node(LEADER).snapshot_counts().sending, 2);
    cluster.heal();
    let took = cluster.time_to_install(7, 8);
    assert!(took < SECOND * 6, "{took:?} is more than one stall timeout");
}

#[test]
fn a_dead_receiver_loses_its_slots_at_once() {
    let mut cluster = Cluster::without_retention(5, 4, LeaderPolicy::Colocated);
    cluster.leave_behind(&[4, 5], cluster.partitions(), 1);
    cluster.host(4).stuck_io = true;
    cluster.cut.retain(|(from, to)| [from, to].contains(&&NodeId(5)));
    cluster.run_for(SECOND / 2);
    assert_eq!(cluster.node(LEADER).snapshot_counts().sending, 2);
    cluster.heal();
    cluster.isolate(NodeId(4));
    cluster.event(LEADER, Event::PeerLost(NodeId(4)));
    assert!(cluster.time_to_install(5, 4) < SECOND / 2);
}

/// Node 3 is stuck with two snapshots from [`LEADER`], and node 2 has those of `waiting` for it.
fn with_a_busy_receiver(waiting: &[GroupId]) -> Cluster {
    let mut cluster = Cluster::without_retention(3, 6, LeaderPolicy::Manual);
    waiting.iter().for_each(|group| cluster.leads_at(*group, NodeId(2)));
    cluster.leave_behind(&[3], cluster.groups(), 1);
    cluster.host(3).slow_install = true;
    cluster.cut.retain(|(from, to)| ![from, to].contains(&&LEADER));
    cluster.run_until("two snapshots", |cluster| cluster.node(NodeId(3)).snapshot_counts().receiving == 2);
    cluster.heal();
    cluster
}

#[test]
fn a_refused_sender_backs_off() {
    let mut cluster = with_a_busy_receiver(&[3, 4, 5, 6].map(GroupId));
    cluster.run_for(SECOND * 10);
    assert_eq!(cluster.host(1).snapshots_opened.len(), 2, "this sender knows that the receiver is busy");
    let opened = cluster.host(2).snapshots_opened.len();
    assert!((10..=30).contains(&opened), "{opened} offers in ten seconds");
}

#[test]
fn a_receiver_reserves_its_next_slot_for_group_0() {
    let mut cluster = with_a_busy_receiver(&[META]);
    cluster.run_for(SECOND * 4);
    let id = cluster.host(3).install.take().unwrap();
    cluster.event(NodeId(3), Event::SnapshotFailed { id });
    cluster.host(3).slow_install = false;
    cluster.time_to_install(3, 1);
    assert_eq!(cluster.host(3).snapshots_installed[0], META);
}

#[test]
fn a_sender_notices_that_delivered_snapshots_are_lost() {
    let mut cluster = with_a_busy_receiver(&[]);
    cluster.run_for(SECOND / 2);
    // As after a restart, the receiver has no snapshots and does not report that.
    cluster.isolate(NodeId(3));
    for id in cluster.host(3).snapshots_in.clone().into_keys() {
        cluster.event(NodeId(3), Event::SnapshotFailed { id });
    }
    cluster.run_for(SECOND / 10);
    cluster.host(3).slow_install = false;
    cluster.heal();
    assert!(cluster.time_to_install(3, 7) < SECOND * 3);
}

#[test]
fn the_snapshots_of_a_silent_sender_yield_their_slots() {
    let mut cluster = Cluster::without_retention(5, 3, LeaderPolicy::Manual);
    cluster.leads_at(GroupId(3), NodeId(2));
    cluster.leave_behind(&[5], cluster.partitions(), 1);
    cluster.host(5).stuck_io = true;
    cluster.cut.retain(|(from, to)| ![from, to].contains(&&LEADER));
    cluster.run_until("two snapshots", |cluster| cluster.node(NodeId(5)).snapshot_counts().receiving == 2);
    cluster.host(5).stuck_io = false;
    cluster.heal();
    cluster.cut(LEADER, NodeId(5));
    assert!(cluster.time_to_install(5, 1) < SECOND * 5);
}

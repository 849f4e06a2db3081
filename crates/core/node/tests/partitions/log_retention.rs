//! How much log the nodes retain for a member that lags, and when they release it.

use std::time::Duration;

use base::{GroupId, NodeId};
use bytes::Bytes;
use kernel::Protocol;
use mvcc::{Command, Put};
use node::{Effect, Event, LeaderPolicy, Request, Usage};

use crate::harness::{Host, Setup};
use crate::world::Cluster;

const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const ABSENT: NodeId = NodeId(3);
const GROUP: GroupId = GroupId(1);
/// The unit of all sizes here: about the size of one entry.
const ENTRY_BYTES: u64 = 10_000;
/// The entries that a node retains even if no member lags.
const USUAL: u64 = 10;
const SECOND: Duration = Duration::from_secs(1);

impl Cluster {
    /// Three nodes that report this stored size, have been connected for a while, and have compacted their logs.
    fn storing(entries: u64, partitions: u64) -> Self {
        let (log_retained_bytes, leaders) = (USUAL * ENTRY_BYTES, LeaderPolicy::Manual);
        let setup = Setup { log_retained_bytes, leaders, ..Setup::new(Protocol::Raft, partitions) };
        let mut cluster = Self::start(setup, 3);
        cluster.groups().for_each(|group| cluster.leads_at(group, LEADER));
        cluster.measure(entries, None);
        cluster.run_for(61 * SECOND);
        cluster.append(GROUP, 3 * USUAL);
        cluster.check_released();
        cluster
    }

    fn measure(&mut self, stored: u64, free: Option<u64>) {
        let (stored_bytes, log_free_bytes) = (stored * ENTRY_BYTES, free.map(|free| free * ENTRY_BYTES));
        for id in self.ids() {
            self.event(id, Event::UsageMeasured(Usage { stored_bytes, log_free_bytes, ..Usage::default() }));
        }
    }

    /// Writes entries, with a checkpoint on every node after each.
    fn append(&mut self, group: GroupId, entries: u64) {
        let value = Bytes::from(vec![0; ENTRY_BYTES as usize - 100]);
        let payload = Command::Put(Put { key: "k".into(), value, ..Put::default() }).encode();
        for _ in 0..entries {
            let ticket = self.request(LEADER, Request::Propose { group, payload: payload.clone() });
            self.wait_for(ticket);
            for id in self.ids() {
                let index = self.node(id).status(group).unwrap().applied;
                self.event(id, Event::Checkpointed { group, index });
            }
        }
    }

    fn take_down(&mut self) {
        self.isolate(ABSENT);
        [LEADER, FOLLOWER].into_iter().for_each(|id| self.event(id, Event::PeerLost(ABSENT)));
    }

    fn bring_back(&mut self) {
        self.heal();
        [LEADER, FOLLOWER].into_iter().for_each(|id| self.event(id, Event::PeerConnected(ABSENT)));
    }

    fn absent(&mut self) -> &mut Host {
        self.hosts.get_mut(&ABSENT).unwrap()
    }

    /// The groups of the snapshots that the absent member has needed to catch up.
    fn snapshots_to_catch_up(&mut self) -> Vec<GroupId> {
        self.bring_back();
        self.catch_up();
        self.absent().snapshots_installed.clone()
    }

    /// The entries in the logs of all partitions on a node.
    fn retained(&self, id: NodeId) -> u64 {
        let statuses = self.partitions().map(|group| self.node(id).status(group).unwrap());
        statuses.map(|status| status.last.0 + 1 - status.first.0).sum()
    }

    #[track_caller]
    fn check_released(&self) {
        let retained = [LEADER, FOLLOWER].map(|id| self.retained(id));
        assert!(retained.iter().all(|entries| *entries <= 2 * USUAL), "{retained:?} entries are retained");
    }

    /// The absent member has received a snapshot, and installs it until the test ends that.
    fn installing(stored: u64) -> Self {
        let mut cluster = Self::storing(stored, 1);
        cluster.take_down();
        cluster.append(GROUP, stored / 3);
        cluster.absent().slow_install = true;
        cluster.bring_back();
        cluster.run_until("the installation", |cluster| cluster.hosts[&ABSENT].install.is_some());
        cluster
    }
}

#[test]
fn a_member_catches_up_from_the_log_if_it_missed_less_than_a_quarter_of_the_store() {
    for (stored, snapshots) in [(400, 0), (40, 1)] {
        let mut cluster = Cluster::storing(stored, 1);
        cluster.take_down();
        cluster.append(GROUP, 80);
        assert_eq!(cluster.snapshots_to_catch_up().len(), snapshots, "{stored} entries are stored");
        cluster.run_for(63 * SECOND);
        cluster.check_released();
    }
}

#[test]
fn a_new_leader_has_the_log_that_an_absent_member_needs() {
    let mut cluster = Cluster::storing(400, 1);
    cluster.take_down();
    cluster.append(GROUP, 40);
    cluster.leads_at(GROUP, FOLLOWER);
    cluster.append(GROUP, 40);
    assert_eq!(cluster.snapshots_to_catch_up(), []);
}

#[test]
fn nothing_is_retained_for_a_member_that_has_missed_too_much() {
    let mut cluster = Cluster::storing(400, 1);
    cluster.take_down();
    for missed in (5..=200).step_by(5) {
        cluster.append(GROUP, 5);
        assert!(cluster.retained(LEADER).max(cluster.retained(FOLLOWER)) <= 102, "after {missed} entries");
        if missed > 105 {
            cluster.check_released();
        }
    }
}

#[test]
fn the_partitions_of_a_node_share_the_limit() {
    let mut cluster = Cluster::storing(400, 3);
    cluster.take_down();
    for (group, entries) in [(1, 20), (2, 60), (3, 40)] {
        cluster.append(GroupId(group), entries);
    }
    assert!(cluster.retained(LEADER) <= 100);
    assert_eq!(cluster.snapshots_to_catch_up(), [GroupId(2)]);
}

#[test]
fn the_log_is_released_before_the_disk_is_full_even_without_writes() {
    let mut cluster = Cluster::storing(400, 1);
    cluster.take_down();
    cluster.append(GROUP, 60);
    cluster.measure(400, Some(80));
    cluster.run_for(3 * SECOND);
    assert!(cluster.retained(LEADER).min(cluster.retained(FOLLOWER)) >= 60);
    cluster.measure(400, Some(50));
    cluster.run_for(3 * SECOND);
    cluster.check_released();
}

#[test]
fn the_log_waits_for_a_long_installation() {
    let mut cluster = Cluster::installing(200);
    for _ in 0..10 {
        cluster.append(GROUP, 10);
        cluster.run_for(10 * SECOND);
    }
    let host = cluster.absent();
    host.slow_install = false;
    let install =
        Effect::SnapshotInstall { group: GROUP, id: host.install.unwrap(), mark: Default::default(), replay: None };
    for event in host.carry_out(install, &mut Vec::new()) {
        cluster.event(ABSENT, event);
    }
    assert_eq!(cluster.snapshots_to_catch_up(), [GROUP]);
}

#[test]
fn the_log_does_not_outgrow_the_store_for_an_installation_that_never_ends() {
    let mut cluster = Cluster::installing(100);
    cluster.append(GROUP, 110);
    cluster.run_for(33 * SECOND);
    cluster.check_released();
}

//! The planner moves partitions while clients write, run transactions and use leases. No client may see an error.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

use base::{ClusterVersion, GroupId, Index, LeaseId, NodeId, Prng};
use kernel::Protocol;
use mvcc::{Command, OutcomeResult, TopologyChange};
use node::moves::{ReplicaChange, replicas};
use node::{Event, LeaderPolicy, Request, Response, Ticket};
use placement::admin;
use placement::{Factor, Topology};
use txn::CommitProtocol;

use crate::harness::{Host, START, Setup, membership};
use crate::world::{Cluster, Completion, put};
use crate::{LEASE, partition, seconds};

const PARTITIONS: u64 = 4;

/// A cluster and its clients.
struct Workload {
    cluster: Cluster,
    random: Prng,
    /// Whether logs are compacted, so that new replicas need snapshots.
    compacts: bool,
    steps: u64,
    tickets: Vec<Ticket>,
    /// The keys without a lease that each partition must have.
    keys: BTreeMap<GroupId, BTreeSet<String>>,
}

impl Workload {
    fn new(mut cluster: Cluster, compacts: bool) -> Self {
        cluster.run_for(seconds(5));
        Self { cluster, random: Prng::new(1), compacts, steps: 0, tickets: Vec::new(), keys: BTreeMap::new() }
    }

    fn topology(&self) -> &Topology {
        self.cluster.node(NodeId(1)).topology()
    }

    /// Proposes the topology that an administrative function returns.
    fn administer(&mut self, change: impl Fn(&admin::Cluster) -> Result<Topology, admin::Refusal>) {
        let leader = self.cluster.elected(GroupId::META);
        let next = change(&admin::Cluster {
            topology: self.topology().clone(),
            members: replicas(&self.cluster.node(leader).status(GroupId::META).unwrap().membership),
            reports: self.cluster.hosts.iter().map(|(id, host)| (*id, host.node.report())).collect(),
            ..admin::Cluster::default()
        });
        let next = next.unwrap();
        let change =
            TopologyChange { version: next.version, topology: next.encode(), founders: Vec::new(), step: None };
        let ticket = self.cluster.propose(leader, GroupId::META, &Command::Topology(Box::new(change)));
        let completion = self.cluster.wait_for(ticket);
        assert_matches!(&completion, Completion::Applied(it) if it.result == OutcomeResult::Topology(true));
    }

    fn any_node(&mut self) -> NodeId {
        NodeId(1 + self.random.below(self.cluster.hosts.len() as u64))
    }

    fn holder(&mut self, group: GroupId) -> NodeId {
        let holders = self.topology().rows.get(&group).map_or_else(|| self.cluster.ids(), |row| row.holders());
        holders[self.random.below(holders.len() as u64) as usize]
    }

    /// Starts a write, a read and a transaction. Now and then, attaches keys to a lease and revokes it.
    fn step(&mut self) {
        self.steps += 1;
        let first = 1 + self.random.below(PARTITIONS);
        let (numbers, group) = ([first, 1 + first % PARTITIONS], partition(first));
        let (holder, on) = (self.holder(group), self.any_node());
        let (written, transacted) = (format!("w{}", self.steps), format!("t{}", self.steps));
        let protocol = CommitProtocol::ALL[self.steps as usize % 3];
        self.tickets.push(self.cluster.propose(holder, group, &put(&written, LeaseId(0))));
        self.tickets.push(self.cluster.request(holder, Request::ReadPartitions { groups: vec![group] }));
        self.tickets.push(self.cluster.transact(on, protocol, &transacted, &numbers));
        self.keys.entry(group).or_default().insert(written);
        for number in numbers {
            self.keys.entry(partition(number)).or_default().insert(transacted.clone());
        }
        if self.steps.is_multiple_of(4) {
            assert_matches!(self.cluster.grant(on, LEASE, 600), OutcomeResult::LeaseGrant(_));
            for group in numbers.map(partition).into_iter().take(1 + self.random.below(2) as usize) {
                let holder = self.holder(group);
                self.cluster.put(holder, group, "leased", LEASE).unwrap();
            }
            assert_eq!(self.cluster.revoke(on, LEASE), OutcomeResult::LeaseRevoke);
        }
        self.cluster.run_for(seconds(1) / 5);
        for group in self.cluster.partitions().filter(|_| self.compacts) {
            for id in self.cluster.ids() {
                self.cluster.event(id, Event::Checkpointed { group, index: Index(u64::MAX) });
            }
        }
    }

    /// Runs the clients until the topology is as expected and no replica is moving, and checks all their responses.
    fn run_until(&mut self, what: &str, is_expected: impl Fn(&Topology) -> bool) {
        let is_settled = |topology: &Topology| {
            let is_at_rest = |row: &placement::Row| row.order().is_none() && row.members().iter().all(|it| it.is_voter);
            topology.rows.values().all(is_at_rest) && is_expected(topology)
        };
        let limit = self.steps + 600;
        while !is_settled(self.topology()) {
            assert!(self.steps < limit, "{what} did not happen: {:#?}", self.topology());
            self.step();
        }
        for ticket in std::mem::take(&mut self.tickets) {
            match self.cluster.wait_for(ticket) {
                Completion::Applied(outcome) if matches!(outcome.result, OutcomeResult::Put(_)) => {}
                Completion::Node(Response::ReadReadyAt(_) | Response::Committed { .. }) => {}
                other => panic!("{ticket:?} during {what}: {other:?}"),
            }
        }
        self.cluster.run_for(seconds(1) / 2);
        self.check_replicas();
    }

    /// Each node has exactly its listed replicas, and those of a partition have the same rows.
    fn check_replicas(&self) {
        for (id, host) in &self.cluster.hosts {
            let held =
                host.stores.keys().skip(1).map(|group| (*group, host.node.replica(*group).unwrap().replica_id()));
            assert!(held.eq(host.node.topology().replicas_on(*id)), "the replicas of {id} differ from its topology");
        }
        for (group, row) in &self.topology().rows {
            let rows: BTreeSet<_> = row.voters().map(|node| self.cluster.hosts[&node].rows(*group)).collect();
            assert_eq!(rows.len(), 1, "the replicas of {group} differ");
            assert!(self.cluster.keys(*group).iter().eq(&self.keys[group]), "{group} has other keys than were written");
        }
        assert_eq!(self.cluster.open_transactions(), 0);
    }
}

/// Drains a node that leads group 0 and a partition, and lets the partitions return to it.
fn check_drain_and_return(protocol: Protocol, factor: usize, compacts: bool) {
    let (leaders, version, placed) = (LeaderPolicy::Colocated, ClusterVersion::LATEST, Some((4, factor)));
    let setup =
        Setup { leaders, version, placed, is_paused: false, log_retained_bytes: 0, ..Setup::new(protocol, PARTITIONS) };
    let mut workload = Workload::new(Cluster::start(setup, 4), compacts);
    let node = workload.cluster.elected(GroupId::META);
    let founding: Vec<_> = workload.topology().replicas_on(node).map(|(group, _)| group).collect();

    workload.administer(|cluster| cluster.drain(node));
    workload.run_until("the drain", |topology| topology.replicas_on(node).next().is_none());
    assert_ne!(workload.cluster.elected(GroupId::META), node);
    workload.administer(|cluster| cluster.cancel_drain(node));
    workload.run_until("the return", |topology| topology.replicas_on(node).count() == factor);

    let host = &workload.cluster.hosts[&node];
    let created = host.replica_changes.iter().filter(|(_, change)| matches!(change, ReplicaChange::Create(_)));
    let returned = created.filter(|(group, _)| founding.contains(group)).count();
    assert!(returned > 0 || factor == 1, "no partition has returned");
    assert_eq!(!host.snapshots_installed.is_empty(), compacts);
}

#[test]
fn partitions_leave_a_node_and_return_from_the_log() {
    check_drain_and_return(Protocol::Raft, 3, false);
    check_drain_and_return(Protocol::Zab, 1, false);
}

#[test]
fn partitions_leave_a_node_and_return_by_snapshots() {
    check_drain_and_return(Protocol::MultiPaxos, 3, true);
    check_drain_and_return(Protocol::PaxosRaft, 1, true);
}

#[test]
fn a_running_cluster_gets_its_first_table_and_leader_priorities_stop_to_apply_to_partitions() {
    let (leaders, version) = (LeaderPolicy::Colocated, ClusterVersion::LATEST);
    let setup =
        |id| Setup { leaders, version, leader_priority: u8::from(id == 1), ..Setup::new(Protocol::Raft, PARTITIONS) };
    let hosts = (1..=4).map(|id| (NodeId(id), Host::start(setup(id), id, |_| membership(1..=4), START)));
    let mut workload = Workload::new(Cluster::of(hosts.collect()), false);
    (0..8).for_each(|_| workload.step());
    workload.administer(|cluster| cluster.set(Some(Factor::Three), None));
    let is_spread = |topology: &Topology| {
        let leaders: BTreeSet<_> = topology.rows.values().map(|row| row.leader).collect();
        leaders.len() > 2 && topology.rows.values().all(|row| row.members().len() == 3)
    };
    workload.run_until("the lower factor", is_spread);

    let cluster = &mut workload.cluster;
    cluster.run_for(seconds(35));
    let ballots = |cluster: &mut Cluster| -> Vec<_> {
        let ballot = |group| {
            let leader = cluster.elected(group);
            cluster.node(leader).status(group).unwrap().ballot
        };
        (1..=PARTITIONS).map(partition).map(ballot).collect()
    };
    let before = ballots(cluster);
    cluster.run_for(seconds(7));
    assert_eq!(ballots(cluster), before);
    assert!(before.iter().filter(|ballot| ballot.node == NodeId(1)).count() <= 1);
    assert!(cluster.partitions().all(|group| cluster.remembered(group) == 0));
    cluster.ids().into_iter().for_each(|on| _ = cluster.commit(on, CommitProtocol::Parallel, "above the floor"));
}

//! A cluster without logs or messages around the real planner. It checks every order that it carries out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{GroupId, Index, Instant, NodeId, Prng, ReplicaId};
use placement::admin::{Cluster, Refusal};
use placement::{
    Factor, LeaderReport, Measures, PartitionCount, Planner, Replica, ReplicaReport, Report, Row, Timing, Topology,
    WEIGHT,
};

pub(crate) const MIB: u64 = 1024 * 1024;
pub(crate) const TIMING: Timing =
    Timing { election_timeout: Duration::from_secs(1), request_timeout: Duration::from_secs(7) };
const COPY_TIME: Duration = Duration::from_millis(400);
const HANDOVER_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct Node {
    pub(crate) zone: &'static str,
    pub(crate) weight: u32,
    pub(crate) quota_bytes: u64,
    pub(crate) free_bytes: Option<u64>,
    /// If present, the free space is what the replicas leave of this.
    pub(crate) disk_bytes: Option<u64>,
    pub(crate) is_up: bool,
    pub(crate) is_healthy: bool,
    /// Whether its reports reach the planner.
    pub(crate) is_reporting: bool,
    /// The groups whose replicas are damaged.
    pub(crate) damaged: BTreeSet<GroupId>,
}

pub(crate) struct Group {
    index: Index,
    members: Vec<Replica>,
    leader: Option<NodeId>,
    /// When each replica has caught up.
    filled: BTreeMap<ReplicaId, Instant>,
    requests: u64,
    pub(crate) bytes: u64,
    /// Requests per second, on average.
    pub(crate) rate: u64,
}

pub(crate) struct Fake {
    pub(crate) now: Instant,
    pub(crate) tick: Duration,
    pub(crate) topology: Topology,
    pub(crate) members: Vec<Replica>,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) groups: BTreeMap<GroupId, Group>,
    /// The replicas that were created.
    pub(crate) copies: usize,
    /// The changes of preferred leaders.
    pub(crate) transfers: usize,
    /// The percentage of the planner's proposals that are lost.
    pub(crate) loss_percent: u64,
    /// What every node reports about the partitions.
    pub(crate) measures: Option<Measures>,
    pub(crate) leader: NodeId,
    pub(crate) random: Prng,
    is_founded_single: bool,
    planner: Planner,
}

impl Node {
    const fn new(zone: &'static str, weight: u32) -> Self {
        Self {
            zone,
            weight,
            quota_bytes: 0,
            free_bytes: None,
            disk_bytes: None,
            is_up: true,
            is_healthy: true,
            is_reporting: true,
            damaged: BTreeSet::new(),
        }
    }
}

impl Group {
    fn found(row: &Row) -> Self {
        Self {
            index: row.index(),
            members: row.members().to_vec(),
            leader: Some(row.leader),
            filled: row.members().iter().map(|member| (member.id, Instant(0))).collect(),
            requests: 0,
            bytes: 0,
            rate: 0,
        }
    }
}

impl Fake {
    /// A new cluster with one founder in each of `zones`.
    pub(crate) fn found(zones: &[&'static str], partitions: u16, factor: Factor) -> Self {
        let nodes: BTreeMap<_, _> = (1..).map(NodeId).zip(zones.iter().map(|zone| Node::new(zone, WEIGHT))).collect();
        let topology = Topology::founding(nodes.keys().copied(), PartitionCount::new(partitions).unwrap(), factor);
        Self {
            now: Instant(0),
            tick: Duration::from_millis(100),
            members: nodes.keys().map(|node| Replica { id: ReplicaId(node.0), node: *node, is_voter: true }).collect(),
            groups: topology.rows.iter().map(|(partition, row)| (*partition, Group::found(row))).collect(),
            topology,
            nodes,
            copies: 0,
            transfers: 0,
            loss_percent: 0,
            measures: None,
            leader: NodeId(1),
            random: Prng::new(1),
            is_founded_single: partitions == 1,
            planner: Planner::new(NodeId(1), TIMING, Instant(0)),
        }
    }

    /// Like [`Fake::found`], once the planner has nothing left to do.
    pub(crate) fn settled(zones: &[&'static str], partitions: u16, factor: Factor) -> Self {
        let mut fake = Self::found(zones, partitions, factor);
        fake.settle();
        (fake.copies, fake.transfers) = (0, 0);
        fake
    }

    pub(crate) fn node(&mut self, node: u64) -> &mut Node {
        self.nodes.get_mut(&NodeId(node)).unwrap()
    }

    pub(crate) fn set_bytes(&mut self, bytes: u64) {
        self.groups.values_mut().for_each(|group| group.bytes = bytes);
    }

    pub(crate) fn cluster(&self) -> Cluster {
        let (topology, members) = (self.topology.clone(), self.members.clone());
        Cluster { topology, members, promoting: Vec::new(), reports: self.reports() }
    }

    /// Stores an operator's change.
    #[track_caller]
    pub(crate) fn change(&mut self, change: impl FnOnce(&Cluster) -> Result<Topology, Refusal>) {
        self.store(change(&self.cluster()).unwrap());
    }

    pub(crate) fn join(&mut self, zone: &'static str, weight: u32) -> NodeId {
        let node = NodeId(self.nodes.len() as u64 + 1);
        self.change(|cluster| cluster.admit(node, node.0, zone, weight));
        self.nodes.insert(node, Node::new(zone, weight));
        node
    }

    /// Lets another voter lead group 0, with a new planner.
    pub(crate) fn elect(&mut self) {
        let live: Vec<NodeId> = self.voters().into_iter().filter(|node| self.is_up(*node)).collect();
        self.leader = live.iter().copied().find(|node| *node > self.leader).unwrap_or(live[0]);
        self.planner = Planner::new(self.leader, TIMING, self.now);
    }

    pub(crate) fn nominate(&mut self, node: NodeId) {
        self.planner.nominate(self.now, node);
    }

    /// The voters of group 0.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        self.members.iter().filter(|member| member.is_voter).map(|member| member.node).collect()
    }

    /// The number of replicas on each node that has ever been a member.
    pub(crate) fn counts(&self) -> Vec<usize> {
        self.nodes.keys().map(|node| self.topology.replicas_on(*node).count()).collect()
    }

    pub(crate) fn leader_counts(&self) -> Vec<usize> {
        self.nodes.keys().map(|node| self.groups.values().filter(|group| group.leader == Some(*node)).count()).collect()
    }

    pub(crate) fn used_bytes(&self, node: NodeId) -> u64 {
        self.topology.replicas_on(node).map(|(partition, _)| self.groups[&partition].bytes).sum()
    }

    /// The most voters of one partition in one named zone.
    pub(crate) fn crowding(&self) -> usize {
        let zones: BTreeSet<&str> = self.nodes.values().map(|node| node.zone).filter(|zone| !zone.is_empty()).collect();
        let count = |row: &Row, zone: &str| row.voters().filter(|node| self.nodes[node].zone == zone).count();
        self.topology.rows.values().flat_map(|row| zones.iter().map(|zone| count(row, zone))).max().unwrap_or(0)
    }

    pub(crate) fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.step();
        }
    }

    /// Runs until nothing has changed for longer than any of the planner's short timers. Returns the time to the last
    /// change.
    #[track_caller]
    pub(crate) fn settle(&mut self) -> Duration {
        let state = |fake: &Self| (fake.topology.version, fake.members.clone(), fake.leader_counts());
        let (start, mut changed) = (self.now, self.now);
        while self.now.since(changed) < Duration::from_secs(12) {
            assert!(self.now.since(start) < Duration::from_secs(400), "the planner never rests: {:?}", self.topology);
            let before = state(self);
            self.step();
            if state(self) != before {
                changed = self.now;
            }
        }
        changed.since(start)
    }

    pub(crate) fn step(&mut self) {
        self.now = self.now + self.tick;
        if !self.is_up(self.leader) || !self.voters().contains(&self.leader) {
            self.elect();
        }
        for partition in self.topology.rows.keys().copied().collect::<Vec<_>>() {
            self.step_group(partition);
        }
        for (node, report) in self.reports() {
            if self.nodes[&node].is_reporting {
                self.planner.on_report(self.now, node, report);
            }
        }
        if let Some(next) = self.planner.plan(self.now, &self.topology, &self.members)
            && self.random.below(100) >= self.loss_percent
        {
            assert!(self.topology.nodes.keys().filter(|node| !next.nodes.contains_key(node)).count() <= 1);
            self.store(next);
        }
        if let Some(next) = self.planner.next_members(self.now, &self.topology, &self.members) {
            assert!(next.iter().all(|member| member.id.0 == member.node.0), "{next:?}");
            self.members = next;
        }
    }

    pub(crate) fn store(&mut self, next: Topology) {
        assert_eq!(next.version, self.topology.version + 1);
        assert_eq!(Topology::decode(next.encode()).as_ref(), Ok(&next));
        let is_transferred = |id, row: &Row| self.topology.rows.get(id).is_some_and(|old| old.leader != row.leader);
        self.transfers += next.rows.iter().filter(|(id, row)| is_transferred(*id, row)).count();
        self.groups.retain(|id, _| next.rows.contains_key(id));
        for (id, row) in &next.rows {
            self.groups.entry(*id).or_insert_with(|| Group::found(row));
        }
        self.topology = next;
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.topology.nodes.contains_key(&node) && self.nodes.get(&node).is_some_and(|node| node.is_up)
    }

    fn has_majority(&self, members: &[Replica]) -> bool {
        let voters = || members.iter().filter(|member| member.is_voter);
        2 * voters().filter(|member| self.is_up(member.node)).count() > voters().count()
    }

    fn step_group(&mut self, partition: GroupId) {
        let mut group = self.groups.remove(&partition).unwrap();
        let row = &self.topology.rows[&partition];
        if row.recovery().is_some() && row.index() > group.index {
            (group.index, group.members) = (row.index(), row.members().to_vec());
            group.filled.insert(row.members()[0].id, self.now);
        }
        let is_ready = |it: &Replica| !it.is_voter || group.filled.get(&it.id).is_some_and(|at| *at <= self.now);
        if let Some(order) = row.order().filter(|_| row.index() == group.index && self.has_majority(&group.members)) {
            assert!(order.iter().all(is_ready), "{order:?} promotes a learner that lags");
            if self.has_majority(order) {
                self.copies += order.iter().filter(|replica| !group.filled.contains_key(&replica.id)).count();
                (group.index, group.members) = (group.index.next(), order.to_vec());
            }
        }
        for member in &group.members {
            assert_eq!(row.replica_on(member.node), Some(member.id), "a member of {partition} is not listed");
            group.filled.entry(member.id).or_insert(self.now + COPY_TIME);
        }
        let voters = group.members.iter().filter(|member| member.is_voter).map(|member| member.node);
        let candidates: Vec<NodeId> = voters.filter(|node| self.is_up(*node)).collect();
        let has_majority = self.has_majority(&group.members);
        let has_kept_up = |it: &Replica| it.node == row.leader && group.filled[&it.id] + HANDOVER_DELAY <= self.now;
        let preferred = group.members.iter().any(has_kept_up).then_some(row.leader);
        let choices = [preferred, group.leader, candidates.first().copied()];
        group.leader = choices.into_iter().flatten().find(|node| has_majority && candidates.contains(node));
        // The load varies by up to half in either direction.
        group.requests += group.rate * self.tick.as_millis() as u64 * (50 + self.random.below(101)) / 100_000;
        self.groups.insert(partition, group);
    }

    fn reports(&self) -> BTreeMap<NodeId, Report> {
        let running = self.members.iter().map(|member| member.node).filter(|node| self.is_up(*node));
        running.map(|node| (node, self.report(node))).collect()
    }

    fn report(&self, node: NodeId) -> Report {
        let replica = |(partition, id): (GroupId, ReplicaId)| {
            let group = &self.groups[&partition];
            let is_filled = |id: &ReplicaId| group.filled.get(id).is_some_and(|at| *at <= self.now);
            let missing = group.members.iter().filter(|member| !self.is_up(member.node) || !is_filled(&member.id));
            let leadership = (group.leader == Some(node) && self.has_majority(&group.members)).then(|| LeaderReport {
                membership: Some((group.index, group.members.clone())),
                missing: missing.map(|member| member.node).collect(),
                requests: group.requests,
            });
            // Nodes with higher IDs are further ahead.
            let (bytes, last) = if is_filled(&id) { (group.bytes, (1, Index(node.0))) } else { (0, (0, Index(0))) };
            ReplicaReport { partition, id, bytes, last, leadership }
        };
        let mut replicas: Vec<ReplicaReport> = self.topology.replicas_on(node).map(replica).collect();
        if self.is_founded_single && self.topology.splits.is_empty() {
            let (id, leadership) = (ReplicaId(node.0), (node == self.leader).then(LeaderReport::default));
            let only = ReplicaReport { partition: GroupId::META, id, bytes: 0, last: (1, Index(1)), leadership };
            replicas.insert(0, only);
        }
        let Node { zone, weight, quota_bytes, free_bytes, disk_bytes, is_healthy, .. } = self.nodes[&node];
        let used_bytes = replicas.iter().map(|replica| replica.bytes).sum();
        let mut measures = self.measures.clone().unwrap_or_default();
        measures.damaged.clone_from(&self.nodes[&node].damaged);
        // The clients use the leader of group 0.
        if node != self.leader {
            measures.load.clear();
        }
        Report {
            zone: zone.to_owned(),
            weight,
            is_healthy,
            topology_version: self.topology.version,
            quota_bytes,
            free_bytes: disk_bytes.map(|bytes| bytes.saturating_sub(used_bytes)).or(free_bytes),
            used_bytes,
            replicas,
            measures: Some(measures),
            is_condition_unknown: false,
        }
    }
}

/// The difference between the highest and the lowest count.
pub(crate) fn spread(counts: &[usize]) -> usize {
    counts.iter().max().unwrap() - counts.iter().min().unwrap()
}

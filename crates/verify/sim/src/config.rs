//! The configuration of a run. Together with the code, it determines every event.

use std::fmt;
use std::time::Duration;

use base::{Defect, GroupId, NodeId};
use kernel::Protocol;
use node::LeaderPolicy;
use placement::{Factor, PartitionCount, PartitionMap, Rule, Split, Topology};
use txn::CommitProtocol;

use crate::elastic::{GROWN_NODES, ZONES, zone_of};
use crate::fault::FaultKind;
use crate::plan::Plan;
use crate::random::{pick, stream};
use crate::workload::FORKS;

/// The number of nodes in a placed run.
const PLACED_NODES: u64 = 6;

/// The set of faults that a run may inject.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Profile {
    /// No faults.
    Calm,
    /// Network partitions, and held, lost, duplicated and delayed messages.
    Network,
    /// Disk errors, stalls, corruption and full disks, with power losses that expose them.
    Disk,
    /// Crashes of processes and machines at any point. Some are permanent, and some lose the data.
    Crash,
    /// Clock drift and paused processes.
    Clock,
    /// Clocks that drift by up to 50 % and are stepped at any time. This exceeds what leases are guaranteed to
    /// tolerate; nothing else depends on time.
    WildClock,
    /// Members that are added, removed and replaced while nodes crash and links are cut.
    Members,
    /// A random subset of all faults that the cluster must tolerate.
    Swarm,
    /// Damage to more replicas than can be tolerated. The only correct outcome is to refuse service.
    OverTheLimit,
}

impl Profile {
    /// All profiles.
    pub const ALL: &[Self] = &[
        Self::Calm,
        Self::Network,
        Self::Disk,
        Self::Crash,
        Self::Clock,
        Self::WildClock,
        Self::Members,
        Self::Swarm,
        Self::OverTheLimit,
    ];

    /// The name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Calm => "calm",
            Self::Network => "network",
            Self::Disk => "disk",
            Self::Crash => "crash",
            Self::Clock => "clock",
            Self::WildClock => "wild-clock",
            Self::Members => "members",
            Self::Swarm => "swarm",
            Self::OverTheLimit => "over-the-limit",
        }
    }

    /// The maximum clock drift, in percent.
    pub(crate) const fn clock_error_percent(self) -> u64 {
        match self {
            Self::WildClock => 50,
            _ => 5,
        }
    }

    /// The profile of this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|profile| profile.name() == name)
    }

    /// The kinds of faults a run of this profile chooses from.
    #[must_use]
    pub const fn kinds(self) -> &'static [FaultKind] {
        use FaultKind as K;
        match self {
            Self::Calm => &[],
            Self::Network => &[K::Cut, K::Clog, K::Weather, K::Replay, K::Deafen, K::Transfer],
            Self::Disk => &[
                K::SyncError,
                K::WriteError,
                K::LostWrite,
                K::MisdirectedWrite,
                K::Rot,
                K::Full,
                K::Stall,
                K::CrashOnDisk,
                K::Crash,
                K::Cut,
                K::Transfer,
            ],
            Self::Crash => &[
                K::Crash,
                K::CrashInTurn,
                K::CrashOnDisk,
                K::CrashInApply,
                K::CrashAll,
                K::Storm,
                K::Lose,
                K::Wipe,
                K::Transfer,
                K::CrashInMove,
            ],
            Self::Clock => &[K::ClockRate, K::ClockJump, K::Pause, K::Weather, K::Transfer],
            Self::WildClock => &[K::ClockRate, K::ClockJump, K::Transfer, K::Crash],
            Self::Members => &[
                K::Join,
                K::Leave,
                K::Replace,
                K::Crash,
                K::CrashInTurn,
                K::CrashOnDisk,
                K::CrashAll,
                K::Pause,
                K::Cut,
                K::Weather,
                K::Stall,
                K::Transfer,
                K::CrashInMove,
            ],
            Self::Swarm => FaultKind::ALL,
            Self::OverTheLimit => &[K::Rot, K::Lose, K::Crash],
        }
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The releases that the members run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Releases {
    /// [`Self::Current`] in three quarters of the seeds. The others begin like [`Self::Upgraded`], but only faults
    /// restart the members.
    Drawn,
    /// All members run the current release.
    Current,
    /// All members begin with the previous release, and are restarted one by one with the current one under load.
    Upgraded,
}

/// A job whose workers are among the clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JobWork {
    /// How many tasks it has. A queue gets at least this many additions, and more while the faults last.
    pub tasks: u32,
    /// Whether it is a queue. Set by [`Config::with_queue`].
    pub is_queue: bool,
    /// A planted defect: results are written without checking which worker holds the task.
    pub ignores_tokens: bool,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Config {
    /// The seed of all random choices.
    pub seed: u64,
    /// Nodes of the cluster.
    pub nodes: u64,
    /// Partitions of the clients' keys.
    pub partitions: PartitionCount,
    /// Whether all keys are distributed over the partitions individually, or only those of the long-fork workload.
    pub distributes_keys: bool,
    /// Whether most of the load is transactions over several keys. It has no effect with one partition.
    pub mostly_transactions: bool,
    /// Whether such a load includes bursts of wide transactions on the same keys, which form long queues.
    pub wide_transactions: bool,
    /// Whether a further client follows each write with a request to another node, and the links have unequal delays.
    /// That request can overtake the acknowledgement with which the leader commits the write.
    pub overtakes: bool,
    /// Whether most serializable reads use a consistency level: session or bounded staleness.
    pub read_levels: bool,
    /// How the members and the leaders of partitions are chosen. With [`LeaderPolicy::Manual`] the operator
    /// reconfigures each partition.
    pub leaders: LeaderPolicy,
    /// Whether nodes have a feed and can make remote calls from the start, as they must if they may lack a partition.
    pub remote_calls: bool,
    /// The replication factor that the cluster is founded with, which makes it managed.
    pub factor: Option<Factor>,
    /// Whether the cluster grows, loses a zone and shrinks. Set by [`Self::with_elasticity`].
    pub is_elastic: bool,
    /// Whether the nodes are in three zones, even if the cluster is not elastic.
    pub has_zones: bool,
    /// Whether a partition loses its majority and is recovered. Set by [`Self::with_lost_partition`].
    pub loses_partition: bool,
    /// Whether the cluster is a standby, with importers instead of the other clients. Set by [`Self::with_import`].
    pub imports: bool,
    /// Whether the cluster gets more partitions during the run. Set by [`Self::with_growth`].
    pub grows: bool,
    /// Whether an operator revokes permissions and sets the fence during the run. Set by [`Self::with_users`].
    pub has_users: bool,
    /// Whether latencies are measured. Threads then never stall, pages and buffers have the server's usual sizes, and
    /// the slow checks of disks and hashes are omitted.
    pub is_timed: bool,
    /// The commit protocol of cross-partition transactions. `None` rotates through all protocols.
    pub commit: Option<CommitProtocol>,
    /// The releases of the members.
    pub releases: Releases,
    /// Whether the members start from the logs of release 0.5. Set by [`Self::with_stored_logs`].
    pub has_stored_logs: bool,
    /// The consensus protocol.
    pub protocol: Protocol,
    /// Which faults to choose from.
    pub profile: Profile,
    /// Simulated time until all faults are healed.
    pub duration: Duration,
    /// Concurrent clients.
    pub clients: u64,
    /// Operations per second that all clients together attempt.
    pub operations_per_second: u64,
    /// A job whose workers run as additional clients.
    pub job: Option<JobWork>,
    /// A defect to plant in the code under test; needs a build with debug assertions.
    pub defect: Option<Defect>,
    /// Whether to keep a line for each event.
    pub trace: bool,
    /// The node with the highest leader priority.
    pub preferred: Option<NodeId>,
    /// An explicit plan, instead of the one derived from the seed.
    pub plan: Option<Plan>,
}

impl Config {
    /// The default run for this seed: three or five nodes, and all faults that must be tolerated.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            nodes: if seed % 4 == 3 { 5 } else { 3 },
            partitions: PartitionCount::ONE,
            distributes_keys: stream(seed, 10).below(2) == 0,
            mostly_transactions: false,
            wide_transactions: false,
            overtakes: false,
            read_levels: false,
            leaders: if stream(seed, 14).below(4) > 0 { LeaderPolicy::Colocated } else { LeaderPolicy::Manual },
            remote_calls: false,
            factor: None,
            is_elastic: false,
            has_zones: false,
            loses_partition: false,
            imports: false,
            grows: false,
            has_users: false,
            is_timed: false,
            commit: None,
            releases: Releases::Drawn,
            has_stored_logs: false,
            protocol: Protocol::Raft,
            profile: Profile::Swarm,
            duration: Duration::from_secs(30),
            clients: 6,
            operations_per_second: 60,
            job: None,
            defect: None,
            trace: false,
            preferred: None,
            plan: None,
        }
    }

    /// Sets the fault profile.
    #[must_use]
    pub fn with_profile(self, profile: Profile) -> Self {
        Self { profile, ..self }
    }

    /// Sets the number of partitions. A single partition is on all nodes, and is never remote.
    ///
    /// # Panics
    /// If `count` is not a valid number of partitions.
    #[must_use]
    pub fn with_partitions(self, count: u16) -> Self {
        let partitions = PartitionCount::new(count).expect("the number of partitions is valid");
        let lacks_replicas = self.factor.is_some() || self.is_elastic;
        Self { partitions, remote_calls: (self.remote_calls || lacks_replicas) && count > 1, ..self }
    }

    /// Switches to six nodes that are founded with three replicas of each partition. A node uses remote calls for the
    /// others. A single partition becomes two.
    #[must_use]
    pub fn with_placement(self) -> Self {
        let config = if self.is_partitioned() { self } else { self.with_partitions(2) };
        let (leaders, factor) = (LeaderPolicy::Colocated, Some(Factor::Three));
        Self { nodes: PLACED_NODES, leaders, remote_calls: true, factor, is_elastic: false, ..config }
    }

    /// Like [`Self::with_placement`]. After a third of the run a partition loses its majority, and is then recovered.
    /// No other damage is permanent.
    #[must_use]
    pub fn with_lost_partition(self) -> Self {
        Self { loses_partition: true, ..self.with_placement() }
    }

    /// Switches to three nodes that grow to six in three zones, lose a zone unless the profile is calm, and shrink to
    /// three again. The seed decides whether they are founded with a replication factor. The script needs about 30
    /// seconds to complete each phase before the next.
    #[must_use]
    pub fn with_elasticity(self) -> Self {
        let factors = [None, None, None, Some(Factor::Three), Some(Factor::Three), Some(Factor::All)];
        let factor = *pick(&mut stream(self.seed, 71), &factors);
        // The partitions must have the members of group 0 when the cluster becomes managed.
        let leaders = LeaderPolicy::Colocated;
        Self {
            nodes: ZONES,
            leaders,
            remote_calls: self.is_partitioned(),
            factor,
            is_elastic: true,
            loses_partition: false,
            ..self
        }
    }

    /// Switches to a standby that imports a store and is then finished. A standby cannot recover a lost partition.
    #[must_use]
    pub fn with_import(self) -> Self {
        let standby = Self { imports: true, loses_partition: false, grows: false, has_users: false, ..self };
        Self { distributes_keys: true, clients: 0, job: None, ..standby }
    }

    /// Switches to a cluster that grows to more partitions, or splits a directory, under load. That makes it managed.
    #[must_use]
    pub fn with_growth(self) -> Self {
        Self { grows: true, leaders: LeaderPolicy::Colocated, ..self }
    }

    /// Switches to clients that write as a user, while an operator revokes and grants its permissions, and sets and
    /// lifts the fence of a switch. It has no effect on an import or a run with a job.
    #[must_use]
    pub fn with_users(self) -> Self {
        Self { has_users: !self.imports && self.job.is_none(), ..self }
    }

    /// Switches to members of the current release that start from logs at cluster version 5, in which transactions hold
    /// locks. It has no effect with one partition, or on an import.
    #[must_use]
    pub fn with_stored_logs(self) -> Self {
        Self { has_stored_logs: true, distributes_keys: true, releases: Releases::Current, ..self }
    }

    /// Adds the producers and workers of a queue.
    #[must_use]
    pub fn with_queue(self) -> Self {
        let job = Some(JobWork { tasks: 20, is_queue: true, ignores_tokens: false });
        Self { job, has_users: false, ..self }
    }

    /// Switches to a workload of mostly transactions, with keys distributed over the partitions. Halves the operation
    /// rate, because each transaction is more work.
    #[must_use]
    pub fn with_mostly_transactions(self) -> Self {
        Self {
            mostly_transactions: true,
            distributes_keys: true,
            operations_per_second: self.operations_per_second / 2,
            ..self
        }
    }

    /// Switches to a workload of mostly transactions, with bursts of wide ones.
    #[must_use]
    pub fn with_wide_transactions(self) -> Self {
        Self { wide_transactions: true, ..self.with_mostly_transactions() }
    }

    /// Whether the cluster is founded with several partitions, and therefore with a revision oracle.
    pub(crate) fn is_partitioned(&self) -> bool {
        self.partitions != PartitionCount::ONE
    }

    /// Whether many clients send wide transactions at the same time.
    pub(crate) fn has_wide_bursts(&self) -> bool {
        self.wide_transactions && self.mostly_transactions && self.is_ever_partitioned()
    }

    /// Whether the founders have logs before their first start.
    pub(crate) fn starts_from_logs(&self) -> bool {
        self.has_stored_logs && self.is_partitioned() && !self.imports
    }

    /// Whether the cluster has several partitions at some time.
    pub(crate) fn is_ever_partitioned(&self) -> bool {
        self.is_partitioned() || self.grows
    }

    /// The groups that the cluster is founded with, in the order of their numbers, which have no gaps.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        let last = self.partitions.partitions().last().map_or(GroupId(0), |partition| partition.group());
        (0..=last.0).map(GroupId)
    }

    /// Whether the planner chooses the members of the groups, from the start or from the first join or growth on.
    pub(crate) const fn is_managed(&self) -> bool {
        self.factor.is_some() || self.is_elastic || self.grows
    }

    /// The nodes that faults are drawn for.
    pub(crate) const fn nodes_max(&self) -> u64 {
        if self.is_elastic { GROWN_NODES } else { self.nodes }
    }

    /// The zone that a node is started with.
    pub(crate) fn zone(&self, node: NodeId) -> String {
        if self.is_elastic || self.has_zones { format!("zone-{}", zone_of(node)) } else { String::new() }
    }

    /// The topology that the founders start with.
    pub(crate) fn founding(&self) -> Topology {
        let founding = |factor| Topology::founding((1..=self.nodes).map(NodeId), self.partitions, factor);
        self.factor.map_or_default(founding)
    }

    /// The initial voters of a group.
    pub(crate) fn founders(&self, group: GroupId) -> Vec<NodeId> {
        match self.founding().rows.get(&group) {
            Some(row) => row.voters().collect(),
            None => (1..=self.nodes).map(NodeId).collect(),
        }
    }

    /// The partition map that the cluster is created with.
    pub fn map(&self) -> PartitionMap {
        let rules = if self.is_partitioned() { vec![self.rule()] } else { Vec::new() };
        PartitionMap::new(self.partitions, rules).expect("one rule")
    }

    /// The rule of a cluster that is founded with several partitions, or grows to them.
    pub(crate) fn rule(&self) -> Rule {
        let prefix = if self.distributes_keys { "" } else { FORKS };
        Rule::new(prefix.as_bytes(), Split::Keys).expect("the prefix is a directory")
    }
}

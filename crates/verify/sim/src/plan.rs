//! The plan of a run: its faults and operations as plain data. A failing run is shrunk by removing parts of its plan.
//!
//! Invariant: permanent damage (lost data, lost or misdirected writes, bit rot) hits only the *victims*, which are
//! chosen once per run and are a minority of each group, because the cluster cannot tolerate more. Only the profile
//! `over-the-limit` ignores this bound.

use std::collections::BTreeSet;
use std::time::Duration;

use base::threshold::Thresholds;
use base::{GroupId, NodeId, Prng, Threshold};
use node::revision_oracle::WINDOW;

use crate::config::{Config, Profile, Releases};
use crate::elastic::{self, MoveStep, Task};
use crate::fault::{CommitStep, Damage, Fault, FaultKind, Link, Weather, links_between};
use crate::growth;
use crate::random::{between, log_uniform, percent, pick, shuffle, stream};
use crate::workload::{self, PlannedOperation};

/// A fault and when it happens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedFault {
    /// World time in microseconds after the start.
    pub at: u64,
    /// The fault.
    pub fault: Fault,
}

/// The parameters of the machines and the cluster in a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shape {
    /// Heartbeat interval.
    pub heartbeat: Duration,
    /// Election timeout.
    pub election_timeout: Duration,
    /// The delay and reliability of links without faults.
    pub fair: Weather,
    /// Time of a sync of the disk, in microseconds: shortest and longest.
    pub sync_us: (u64, u64),
    /// Time to apply a batch.
    pub apply_us: (u64, u64),
    /// Time between two checkpoints of the engine.
    pub checkpoint_us: (u64, u64),
    /// Size of a log segment.
    pub segment_bytes: u64,
    /// Log kept behind the applied index.
    pub log_retained_bytes: u64,
    /// Whether every second node retains more log, so that it can serve a follower that would otherwise need a
    /// snapshot.
    pub uneven_retention: bool,
    /// The factor by which nodes overstate their stored size, which bounds the log that they retain for a member that
    /// lags. The workloads store so little that it would otherwise have no effect.
    pub stored_scale: u64,
    /// Bytes in a chunk of a snapshot.
    pub chunk_bytes: usize,
    /// Decided and unapplied entries above which proposals are refused.
    pub apply_backlog_max: u64,
    /// The number of events that one batch of the sweep examines.
    pub sweep_events: usize,
    /// Lost responses to clients, per thousand.
    pub replies_lost: u64,
    /// Whether the cluster is founded with the previous release, and its members are upgraded when they restart.
    pub is_upgrade: bool,
    /// The number of revisions that the revision oracle reserves with each log entry.
    pub window: u64,
    /// Size thresholds of the store and the node.
    pub thresholds: Thresholds,
}

/// The parameters, faults and operations of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The parameters of the machines and the cluster.
    pub shape: Shape,
    /// The faults, in order of time.
    pub faults: Vec<PlannedFault>,
    /// The client operations, in order of time.
    pub operations: Vec<PlannedOperation>,
}

/// The initial period without faults, in which clients write data that could be lost.
pub(crate) const WARM_UP_US: u64 = 3_000_000;

/// The maximum number of members added in a run.
const NEWCOMERS_MAX: u64 = 4;

/// Derives the plan from the seed.
#[must_use]
pub fn plan(config: &Config) -> Plan {
    let is_upgrade = match config.releases {
        Releases::Drawn => percent(&mut stream(config.seed, 7), 25),
        Releases::Current => false,
        Releases::Upgraded => true,
    };
    let window = *pick(&mut stream(config.seed, 9), &[8, 100, WINDOW]);
    let thresholds = draw_thresholds(config);
    let stored_scale = *pick(&mut stream(config.seed, 65), &[0, 0, 8, 64]);
    let drawn = draw_shape(&mut stream(config.seed, 1));
    let shape = Shape { is_upgrade, window, thresholds, stored_scale, ..drawn };
    let faults = Draw::new(config).faults();
    let operations = workload::operations(config);
    Plan { shape, faults, operations }
}

/// Half of all runs have thresholds that their few keys, leases and transactions exceed.
fn draw_thresholds(config: &Config) -> Thresholds {
    let prng = &mut stream(config.seed, 31);
    // A vote without its reads leaves an unknown outcome unresolved, and the checkers cannot order a burst of those.
    if config.has_wide_bursts() && config.profile != Profile::Calm {
        return Thresholds::production();
    }
    let drawn = if percent(prng, 50) { Thresholds::small(prng).without_refusals() } else { Thresholds::production() };
    // Divided among so many partitions, a small value would leave every vote without its reads.
    if config.partitions.get() > 64 { drawn.with_production(Threshold::VoteBytes) } else { drawn }
}

fn draw_shape(prng: &mut Prng) -> Shape {
    let (heartbeat, election_timeout) = *pick(prng, &[(50, 500), (100, 1000), (100, 500)]);
    let delay_us = log_uniform(prng, 50, 5_000);
    let fast = log_uniform(prng, 100, 3_000);
    Shape {
        heartbeat: Duration::from_millis(heartbeat),
        election_timeout: Duration::from_millis(election_timeout),
        fair: Weather { delay_us, jitter_us: delay_us, drop: 0, duplicate: 0, reorder: 0 },
        sync_us: (fast, fast * between(prng, 1, 6)),
        apply_us: (20, log_uniform(prng, 50, 4_000)),
        checkpoint_us: (50_000, log_uniform(prng, 200_000, 4_000_000)),
        segment_bytes: *pick(prng, &[16 * 1024, 32 * 1024, 64 * 1024, 128 * 1024]),
        log_retained_bytes: *pick(prng, &[0, 2 * 1024, 16 * 1024, 64 * 1024]),
        uneven_retention: percent(prng, 50),
        stored_scale: 0,
        chunk_bytes: *pick(prng, &[512, 2048, 8192]),
        apply_backlog_max: *pick(prng, &[50, 1000, 20_000]),
        sweep_events: *pick(prng, &[1, 10, 1000]),
        replies_lost: *pick(prng, &[0, 0, 5, 30]),
        is_upgrade: false,
        window: WINDOW,
        thresholds: Thresholds::production(),
    }
}

/// The state of drawing faults.
struct Draw<'a> {
    config: &'a Config,
    prng: Prng,
    nodes: Vec<NodeId>,
    /// The nodes that may suffer permanent damage.
    victims: Vec<NodeId>,
    /// New members so far.
    joined: u64,
    end: u64,
}

impl Plan {
    /// The number of machines: these nodes, and those added later.
    pub(crate) fn machines(&self, nodes: u64) -> u64 {
        let joins = self.faults.iter().filter_map(|planned| match &planned.fault {
            Fault::Join { node }
            | Fault::Replace { by: node, .. }
            | Fault::Administer(Task::Join(node) | Task::AddLearner(node)) => Some(node.0),
            _ => None,
        });
        joins.max().unwrap_or(0).max(nodes)
    }

    /// The nodes that suffer permanent damage.
    pub(crate) fn victims(&self) -> BTreeSet<NodeId> {
        self.faults.iter().filter_map(|planned| planned.fault.victim()).collect()
    }
}

impl Shape {
    /// As in the server.
    pub(crate) fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// About the longest time that a commit takes without faults.
    pub(crate) const fn commit_us(&self) -> u64 {
        2 * (self.sync_us.1 + self.fair.delay_us + self.fair.jitter_us)
    }

    /// Log that this node keeps behind the applied index.
    pub(crate) fn retained_bytes(&self, node: NodeId) -> u64 {
        let more = if self.uneven_retention && node.0.is_multiple_of(2) { 64 * 1024 } else { 0 };
        self.log_retained_bytes.max(more)
    }
}

impl<'a> Draw<'a> {
    fn new(config: &'a Config) -> Self {
        let mut prng = stream(config.seed, 2);
        let nodes: Vec<NodeId> = (1..=config.nodes_max()).map(NodeId).collect();
        let mut victims = nodes.clone();
        shuffle(&mut prng, &mut victims);
        if config.profile != Profile::OverTheLimit {
            // The planner may choose any three voters.
            let managed = usize::from(!config.loses_partition);
            victims.truncate(if config.is_managed() { managed } else { (nodes.len() - 1) / 2 });
        }
        let end = config.duration.as_micros() as u64;
        Self { config, prng, nodes, victims, joined: 0, end }
    }

    fn faults(mut self) -> Vec<PlannedFault> {
        let kinds = self.choose_kinds();
        let mut faults = Vec::new();
        if self.end <= WARM_UP_US {
            return faults;
        }
        if self.config.is_elastic {
            let victim = self.victims.first().copied().filter(|_| self.config.profile != Profile::Calm);
            let prng = &mut stream(self.config.seed, 73);
            let script = elastic::script(prng, self.config.factor, victim, (WARM_UP_US, self.end));
            faults.extend(script.into_iter().map(|(at, task)| PlannedFault { at, fault: Fault::Administer(task) }));
        }
        if self.config.grows {
            let script = growth::script(&mut stream(self.config.seed, 91), self.config, (WARM_UP_US, self.end));
            faults.extend(script.into_iter().map(|(at, fault)| PlannedFault { at, fault }));
        }
        if self.config.loses_partition {
            let task = Task::LoseMajority(GroupId(1 + self.prng.below(self.config.partitions.get().into())));
            faults.push(PlannedFault { at: WARM_UP_US.max(self.end / 3), fault: Fault::Administer(task) });
        }
        for kind in kinds {
            // Permanent faults occur once or twice, the others repeatedly.
            let pause = match kind {
                FaultKind::Lose | FaultKind::Wipe | FaultKind::OldCopy | FaultKind::CrashAll | FaultKind::Storm => {
                    (self.end / 2, self.end)
                }
                FaultKind::LostWrite | FaultKind::MisdirectedWrite | FaultKind::Rot => (self.end / 4, self.end),
                FaultKind::Join | FaultKind::Leave | FaultKind::Replace => (self.end / 8, self.end / 2),
                FaultKind::CrashInMove => (self.end / 100, self.end / 6),
                _ => {
                    let mean = log_uniform(&mut self.prng, 1_500_000, 12_000_000);
                    (mean / 4, mean * 2)
                }
            };
            let mut at = WARM_UP_US + self.prng.below(pause.1 / 2 + 1);
            while at < self.end {
                self.add(kind, at, &mut faults);
                at += between(&mut self.prng, pause.0.max(1), pause.1.max(1));
            }
        }
        faults.extend(self.held_cut());
        faults.extend(self.damaged_states(&faults));
        if self.config.releases == Releases::Upgraded {
            faults.extend(self.upgrade());
        }
        faults.sort_by_key(|planned| planned.at);
        faults
    }

    /// Restarts the members one by one. The first is also restarted before and after the last, so that it may be rolled
    /// back and then be the only member with the previous release.
    fn upgrade(&self) -> Vec<PlannedFault> {
        let prng = &mut stream(self.config.seed, 110);
        let mut order: Vec<NodeId> = (1..=self.config.nodes).map(NodeId).collect();
        shuffle(prng, &mut order);
        order.insert(order.len() - 1, order[0]);
        order.push(order[0]);
        let step_us = ((self.end - WARM_UP_US) / (order.len() as u64 + 1)).max(2_000);
        let mut faults = Vec::new();
        for (node, step) in order.into_iter().zip(0..) {
            let at = WARM_UP_US + step * step_us + prng.below(step_us / 2);
            let down_us = log_uniform(prng, 1_000, (step_us / 2).min(200_000));
            faults.push(PlannedFault { at, fault: Fault::Crash { node, power: percent(prng, 30), down_us } });
        }
        faults
    }

    /// In a fifth of the runs with cuts, some links stay broken until the healing.
    fn held_cut(&mut self) -> Option<PlannedFault> {
        self.prng = stream(self.config.seed, 67);
        (matches!(self.config.profile, Profile::Network | Profile::Swarm) && percent(&mut self.prng, 20)).then(|| {
            let mut links = self.all_links();
            shuffle(&mut self.prng, &mut links);
            links.truncate(between(&mut self.prng, 1, 3) as usize);
            let at = between(&mut self.prng, WARM_UP_US, WARM_UP_US.max(self.end / 3));
            PlannedFault { at, fault: Fault::Cut { links, for_us: self.end } }
        })
    }

    /// In a third of the runs with faults of disks or with losses, any nodes may find their states damaged. Half of
    /// that damage shortly precedes a loss or a removal among the `planned` faults.
    fn damaged_states(&mut self, planned: &[PlannedFault]) -> Vec<PlannedFault> {
        self.prng = stream(self.config.seed, 68);
        let losses: Vec<u64> = planned.iter().filter(|it| it.fault.takes_replicas()).map(|it| it.at).collect();
        let is_possible = match self.config.profile {
            Profile::Disk | Profile::Swarm => true,
            Profile::Calm | Profile::OverTheLimit => false,
            _ => !losses.is_empty(),
        };
        let count = if is_possible && percent(&mut self.prng, 33) { 1 + self.end / 5_000_000 } else { 0 };
        let mut faults = Vec::new();
        for _ in 0..count {
            let mut at = between(&mut self.prng, WARM_UP_US, self.end - 1);
            if !losses.is_empty() && percent(&mut self.prng, 50) {
                let lead_us = log_uniform(&mut self.prng, 1_000, 5_000_000);
                at = pick(&mut self.prng, &losses).saturating_sub(lead_us).clamp(WARM_UP_US, self.end - 1);
            }
            // Further damage comes at the same time, or during the repair.
            for _ in 0..*pick(&mut self.prng, &[1, 1, 2, 5]) {
                let node = self.node();
                let damage = *pick(&mut self.prng, &[Damage::Rows, Damage::Rows, Damage::Replicas, Damage::Engine]);
                let down_us = log_uniform(&mut self.prng, 10_000, 500_000);
                faults.push(PlannedFault { at, fault: Fault::DamageState { node, damage, down_us } });
                at = (at + log_uniform(&mut self.prng, 1_000, 600_000)).min(self.end - 1);
            }
        }
        faults
    }

    fn choose_kinds(&mut self) -> Vec<FaultKind> {
        let all = self.config.profile.kinds();
        let chance = match self.config.profile {
            Profile::Swarm => *pick(&mut self.prng, &[10, 25, 40]),
            Profile::OverTheLimit => 100,
            Profile::Calm
            | Profile::Network
            | Profile::Disk
            | Profile::Crash
            | Profile::Clock
            | Profile::WildClock
            | Profile::Members => 65,
        };
        // Old copies appear only in explicit plans, because all peers must reconnect to the victim in between. A single
        // partition has no cross-partition commits, and the members of a managed cluster change only by its script.
        let is_possible = |kind: &FaultKind| match kind {
            FaultKind::OldCopy | FaultKind::Administer | FaultKind::Grow | FaultKind::DisruptSplit => false,
            FaultKind::DamageState => false,
            FaultKind::CrashInMove => self.config.is_elastic,
            FaultKind::CrashInCommit => self.config.is_ever_partitioned(),
            FaultKind::Join | FaultKind::Leave | FaultKind::Replace => !self.config.is_managed(),
            _ => true,
        };
        let all: Vec<_> = all.iter().copied().filter(is_possible).collect();
        let mut kinds: Vec<_> = all.iter().copied().filter(|_| percent(&mut self.prng, chance)).collect();
        if kinds.is_empty() && !all.is_empty() {
            kinds.push(*pick(&mut self.prng, &all));
        }
        if all.contains(&FaultKind::CrashInMove) && !kinds.contains(&FaultKind::CrashInMove) {
            // Few runs are elastic, and each reaches only some of the steps.
            kinds.push(FaultKind::CrashInMove);
        }
        kinds
    }

    fn node(&mut self) -> NodeId {
        *pick(&mut self.prng, &self.nodes)
    }

    fn victim(&mut self) -> Option<NodeId> {
        (!self.victims.is_empty()).then(|| *pick(&mut self.prng, &self.victims))
    }

    /// The next machine that can become a member.
    fn newcomer(&mut self) -> Option<NodeId> {
        self.joined += 1;
        (self.joined <= NEWCOMERS_MAX).then(|| NodeId(self.nodes.len() as u64 + self.joined))
    }

    fn down(&mut self) -> u64 {
        log_uniform(&mut self.prng, 20_000, 10_000_000)
    }

    fn add(&mut self, kind: FaultKind, at: u64, faults: &mut Vec<PlannedFault>) {
        let mut push = |fault| faults.push(PlannedFault { at, fault });
        let node = self.node();
        let down_us = self.down();
        let prng = &mut self.prng;
        match kind {
            FaultKind::Crash => push(Fault::Crash { node, power: percent(prng, 60), down_us }),
            FaultKind::CrashInTurn => push(Fault::CrashInTurn { node, effects: prng.below(12), down_us }),
            FaultKind::CrashOnDisk => push(Fault::CrashOnDisk { node, operations: prng.below(40), down_us }),
            FaultKind::CrashInApply => push(Fault::CrashInApply { node, down_us }),
            FaultKind::CrashAll => push(Fault::CrashAll { power: percent(prng, 70), down_us: down_us.min(4_000_000) }),
            FaultKind::Storm => {
                let mut when = at;
                for _ in 0..between(prng, 3, 8) {
                    let down_us = log_uniform(prng, 1_000, 500_000);
                    let fault = Fault::Crash { node, power: percent(prng, 50), down_us };
                    faults.push(PlannedFault { at: when, fault });
                    when += down_us + log_uniform(prng, 1_000, 700_000);
                }
            }
            FaultKind::Pause => push(Fault::Pause { node, for_us: log_uniform(prng, 10_000, 60_000_000) }),
            FaultKind::ClockRate => {
                let most = self.config.profile.clock_error_percent() * 10_000;
                let ppm = between(prng, 0, 2 * most) as i64 - most as i64;
                push(Fault::ClockRate { node, ppm, for_us: log_uniform(prng, 1_000_000, 60_000_000) });
            }
            FaultKind::ClockJump => {
                let by_us = log_uniform(prng, 1_000, 3_600_000_000) as i64;
                push(Fault::ClockJump { node, by_us: if percent(prng, 50) { by_us } else { -by_us } });
            }
            FaultKind::Cut => {
                let (links, for_us) = (self.links(), log_uniform(&mut self.prng, 50_000, 20_000_000));
                push(Fault::Cut { links, for_us });
            }
            FaultKind::Clog => {
                let (links, for_us) = (self.links(), log_uniform(&mut self.prng, 50_000, 10_000_000));
                push(Fault::Clog { links, for_us });
            }
            FaultKind::Weather => {
                let links = if percent(&mut self.prng, 50) { self.all_links() } else { self.links() };
                let prng = &mut self.prng;
                let weather = Weather {
                    delay_us: log_uniform(prng, 100, 200_000),
                    jitter_us: log_uniform(prng, 100, 500_000),
                    drop: *pick(prng, &[0, 10, 100, 300]),
                    duplicate: *pick(prng, &[0, 10, 100, 500]),
                    reorder: *pick(prng, &[0, 50, 300]),
                };
                push(Fault::Weather { links, weather, for_us: log_uniform(prng, 500_000, 20_000_000) });
            }
            FaultKind::Replay => {
                let links = self.all_links();
                let link = *pick(&mut self.prng, &links);
                push(Fault::Replay { link, count: between(&mut self.prng, 1, 64) });
            }
            FaultKind::SyncError => push(Fault::SyncError { node, nth: prng.below(20) }),
            FaultKind::WriteError => push(Fault::WriteError { node, nth: prng.below(20) }),
            FaultKind::Full => {
                let spare_bytes = prng.below(8) * 4096;
                push(Fault::Full { node, spare_bytes, for_us: log_uniform(prng, 500_000, 20_000_000) });
            }
            FaultKind::Stall => push(Fault::Stall { node, for_us: log_uniform(prng, 50_000, 30_000_000) }),
            FaultKind::Deafen => push(Fault::Deafen { for_us: log_uniform(prng, 50_000, 2_000_000) }),
            FaultKind::Silence => {
                let groups = self.config.groups().count() as u64;
                push(Fault::Silence {
                    group: GroupId(prng.below(groups)),
                    for_us: log_uniform(prng, 50_000, 5_000_000),
                });
            }
            FaultKind::CrashInCommit => {
                let is_pause = percent(prng, 30);
                let after = match prng.below(100) {
                    0..50 => CommitStep::Outcome,
                    50..75 => CommitStep::FirstPrepare,
                    _ => CommitStep::LastPrepare,
                };
                push(Fault::CrashInCommit { node, is_pause, after, down_us });
            }
            FaultKind::CrashInMove => push(Fault::CrashInMove { step: *pick(prng, MoveStep::ALL), down_us }),
            FaultKind::Administer | FaultKind::Grow | FaultKind::DisruptSplit | FaultKind::DamageState => {
                unreachable!("{kind:?} has its own schedule")
            }
            FaultKind::Transfer => push(Fault::Transfer { to: percent(prng, 70).then_some(node) }),
            FaultKind::Join => {
                if let Some(node) = self.newcomer() {
                    push(Fault::Join { node });
                }
            }
            FaultKind::Leave => {
                // Usually a new member is added first.
                let newcomer = if percent(&mut self.prng, 70) { self.newcomer() } else { None };
                faults.extend(newcomer.map(|node| PlannedFault { at, fault: Fault::Join { node } }));
                faults.push(PlannedFault { at: at + 2_000_000, fault: Fault::Leave { node } });
            }
            FaultKind::Replace => {
                if let Some((node, by)) = self.victim().and_then(|node| Some((node, self.newcomer()?))) {
                    push(Fault::Replace { node, by, down_us });
                }
            }
            FaultKind::Lose
            | FaultKind::Wipe
            | FaultKind::OldCopy
            | FaultKind::LostWrite
            | FaultKind::MisdirectedWrite
            | FaultKind::Rot => {
                if let Some(node) = self.victim() {
                    push(lasting(&mut self.prng, kind, node, down_us));
                }
            }
        }
    }

    fn all_links(&self) -> Vec<Link> {
        links_between(self.nodes.iter().copied()).collect()
    }

    /// A set of links that break together: one, an island, a ring, a chain, one direction only.
    fn links(&mut self) -> Vec<Link> {
        let all = self.all_links();
        let mut order = self.nodes.clone();
        shuffle(&mut self.prng, &mut order);
        let index = |node: &NodeId| order.iter().position(|other| other == node).unwrap_or(0);
        let len = order.len();
        let lone = order[0];
        let split = between(&mut self.prng, 1, len as u64 - 1) as usize;
        let side = |node: &NodeId| index(node) < split;
        let kept = |link: &Link, ring: bool| {
            let (a, b) = (index(&link.0), index(&link.1));
            a.abs_diff(b) == 1 || (ring && a.abs_diff(b) == len - 1)
        };
        let touches = |link: &Link| link.0 == lone || link.1 == lone;
        match self.prng.below(7) {
            0 => vec![*pick(&mut self.prng, &all)],
            1 => all.into_iter().filter(touches).collect(),
            2 => all.into_iter().filter(|link| link.0 == lone).collect(),
            3 => all.into_iter().filter(|link| link.1 == lone).collect(),
            4 => all.into_iter().filter(|link| side(&link.0) != side(&link.1)).collect(),
            5 => {
                let broken: Vec<Link> = all.iter().copied().filter(|link| !kept(link, len > 3)).collect();
                if broken.is_empty() { vec![*pick(&mut self.prng, &all)] } else { broken }
            }
            _ => {
                // A chain: each node reaches only its neighbors.
                all.into_iter().filter(|link| !kept(link, false)).collect()
            }
        }
    }
}

fn lasting(prng: &mut Prng, kind: FaultKind, node: NodeId, down_us: u64) -> Fault {
    match kind {
        FaultKind::Lose => Fault::Lose { node },
        FaultKind::Wipe => Fault::Wipe { node, down_us },
        FaultKind::OldCopy => Fault::OldCopy { node, after_us: 500_000 + down_us.min(2_000_000) },
        FaultKind::LostWrite => Fault::LostWrite { node, nth: prng.below(20) },
        FaultKind::MisdirectedWrite => Fault::MisdirectedWrite { node, nth: prng.below(20), block: prng.below(12) },
        _ => Fault::Rot { node, seed: prng.next_u64() },
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn permanent_damage_affects_only_a_minority() {
        for seed in 0..200 {
            let config = Config { nodes: 5, ..Config::new(seed) };
            let damaged: BTreeSet<NodeId> =
                plan(&config).faults.iter().filter_map(|planned| planned.fault.victim()).collect();
            assert!(damaged.len() <= 2, "seed {seed} damages {damaged:?}");
        }
    }

    /// Classifies the topology that a cut leaves in a cluster of five nodes.
    fn shape(cut: &[Link]) -> &'static str {
        let nodes = || (1..=5).map(NodeId);
        let is_open = |a: NodeId, b: NodeId| a != b && !cut.contains(&(a, b));
        let reached = |a: NodeId| nodes().filter(|b| is_open(a, *b) && is_open(*b, a)).count();
        let ends: Vec<NodeId> = nodes().filter(|a| reached(*a) == 1).collect();
        let is_one_way = cut.iter().any(|(a, b)| is_open(*b, *a));
        let mut degrees: Vec<usize> = nodes().map(reached).collect();
        degrees.sort_unstable();
        match degrees[..] {
            _ if is_one_way => "one way",
            [0, ..] => "alone",
            [2, 2, 2, 2, 2] => "ring",
            // A pair plus a triangle has the same degrees as a chain.
            [1, 1, 2, 2, 2] if !is_open(ends[0], ends[1]) => "chain",
            _ => "halves",
        }
    }

    #[test]
    fn plans_include_every_shape_of_network_cut() {
        let mut seen = BTreeSet::new();
        for seed in 0..40 {
            let config = Config { nodes: 5, ..Config::new(seed).with_profile(Profile::Network) };
            seen.extend(plan(&config).faults.iter().filter_map(|planned| match &planned.fault {
                Fault::Cut { links, .. } => Some(shape(links)),
                _ => None,
            }));
        }
        assert_eq!(seen, BTreeSet::from(["alone", "chain", "halves", "one way", "ring"]));
    }

    #[test]
    fn every_kind_of_fault_is_drawn_and_no_run_has_all() {
        let mut seen = BTreeSet::new();
        for seed in 0..200 {
            let kinds: BTreeSet<_> =
                plan(&Config::new(seed).with_partitions(2)).faults.iter().map(|f| f.fault.kind()).collect();
            assert!(kinds.len() < FaultKind::ALL.len(), "seed {seed} has every kind of fault instead of a subset");
            seen.extend(kinds);
        }
        for scripted in (0..4).map(|seed| Config::new(seed).with_elasticity().with_growth()) {
            seen.extend(plan(&scripted).faults.iter().map(|planned| planned.fault.kind()));
        }
        // A storm is made of crashes, and old copies are not drawn.
        assert_eq!(seen.len(), FaultKind::ALL.len() - 2);
    }

    #[test]
    fn a_plan_is_a_function_of_its_configuration() {
        assert_eq!(plan(&Config::new(7)), plan(&Config::new(7)));
        assert_ne!(plan(&Config::new(7)).faults, plan(&Config::new(8)).faults);
    }
}

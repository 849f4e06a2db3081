//! Measures how long requests at the healthy members wait while one member is faulty.
//!
//! Invariant: a run is identical to the fault-free run until the fault starts, so the fault-free run shows which node
//! is the leader at that time.

mod links;
mod rate;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use base::time::micros;
use base::{GroupId, NodeId};
use node::LeaderPolicy;

use crate::compare::leader_at;
use crate::config::{Config, Profile};
use crate::fault::{Damage, Fault, Link, Weather, links_between};
use crate::history::Operation;
use crate::plan::{Plan, PlannedFault, Shape, plan};
use crate::report::{Failure, FailureKind, Report};
use crate::run::run;
use crate::timeline::SpanKind;
use crate::workload::{Intent, PlannedOperation, key_bytes};
use crate::world::START_US;
pub use links::BrokenLinks;
pub use rate::Saturated;
pub use services::{Services, Victim};

/// When the fault begins, which is after the first election.
const FAULT_US: u64 = 4_000_000;
/// The duration of the fault.
const LASTS_US: u64 = 3_000_000;
/// When it begins in a managed cluster, whose spread leaders take longer to settle.
const SPREAD_FAULT_US: u64 = 8_000_000;
/// In a managed cluster, the fault must outlast the timeout of remote calls.
const PLACED_LASTS_US: u64 = 7_000_000;
/// Clients start this long before the fault. They continue as long after it, because a returning member may also
/// disturb the others.
const MARGIN_US: u64 = 1_000_000;
/// The time between two requests of a client.
const INTERVAL_US: u64 = 200_000;
const CLIENTS_PER_NODE: u64 = 4;
/// Few, so that transactions wait for each other's locks.
const KEYS: u64 = 4;

/// What is wrong with the faulty member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outage {
    /// It receives nothing.
    ReceivesNothing,
    /// Nothing that it sends arrives.
    SendsNothing,
    /// It receives nothing from the leader.
    CutFromLeader,
    /// The leader receives nothing from it.
    CutToLeader,
    /// It receives nothing from the other followers.
    CutFromFollowers,
    /// The other followers receive nothing from it.
    CutToFollowers,
    /// It neither sends nor receives.
    Isolated,
    /// Its process is paused.
    Paused,
    /// Its process is killed.
    Killed,
    /// Its machine loses power, so its connections are not closed.
    PowerLoss,
    /// Its disk completes no write.
    StalledDisk,
    /// Its state is damaged, so it restarts and gets snapshots.
    Damaged,
}

impl Outage {
    /// All outages.
    pub const ALL: &[Self] = &[
        Self::ReceivesNothing,
        Self::SendsNothing,
        Self::CutFromLeader,
        Self::CutToLeader,
        Self::CutFromFollowers,
        Self::CutToFollowers,
        Self::Isolated,
        Self::Paused,
        Self::Killed,
        Self::PowerLoss,
        Self::StalledDisk,
        Self::Damaged,
    ];

    fn fault(self, node: NodeId, leader: NodeId, nodes: u64, for_us: u64) -> Fault {
        let cut = |is_cut: &dyn Fn(Link) -> bool| Fault::Cut { links: links_where(nodes, is_cut), for_us };
        match self {
            Self::ReceivesNothing => cut(&|(_, to)| to == node),
            Self::SendsNothing => cut(&|(from, _)| from == node),
            Self::CutFromLeader => cut(&|link| link == (leader, node)),
            Self::CutToLeader => cut(&|link| link == (node, leader)),
            Self::CutFromFollowers => cut(&|(from, to)| to == node && from != leader),
            Self::CutToFollowers => cut(&|(from, to)| from == node && to != leader),
            Self::Isolated => cut(&|(from, to)| from == node || to == node),
            Self::Paused => Fault::Pause { node, for_us },
            Self::Killed => Fault::Crash { node, power: false, down_us: for_us },
            Self::PowerLoss => Fault::Crash { node, power: true, down_us: for_us },
            Self::StalledDisk => Fault::Stall { node, for_us },
            Self::Damaged => Fault::DamageState { node, damage: Damage::Rows, down_us: for_us / 10 },
        }
    }
}

/// A cluster with the server's default timing on a fast network. Every member gets reads, writes and transactions.
#[derive(Clone, Debug)]
pub struct Scenario {
    config: Config,
    plan: Plan,
    leader: NodeId,
    /// The leaders of all groups when the fault begins.
    leaders: BTreeMap<GroupId, NodeId>,
    /// The voters of group 0.
    voters: Vec<NodeId>,
    /// The time of the fault, from the start of the run.
    fault: Range<u64>,
}

impl Scenario {
    /// The election timeout of the cluster.
    pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

    /// Takes the seed, the size, the protocols, the defect and the placement from `config`.
    ///
    /// # Errors
    /// The run without a fault fails, or has no leader.
    pub fn new(config: Config) -> Result<Self, Failure> {
        let fault = match config.is_managed() {
            true => SPREAD_FAULT_US..SPREAD_FAULT_US + PLACED_LASTS_US,
            false => FAULT_US..FAULT_US + LASTS_US,
        };
        let (leaders, operations) = (LeaderPolicy::Colocated, operations(config.nodes, &fault));
        Self::with(Config { leaders, distributes_keys: true, ..config }, fault, operations)
    }

    fn with(config: Config, fault: Range<u64>, operations: Vec<PlannedOperation>) -> Result<Self, Failure> {
        let duration = Duration::from_micros(fault.end + MARGIN_US);
        let config = Config { duration, ..config.with_profile(Profile::Calm) };
        let drawn = plan(&config).shape;
        let shape = Shape {
            heartbeat: Self::ELECTION_TIMEOUT / 10,
            election_timeout: Self::ELECTION_TIMEOUT,
            fair: Weather { delay_us: 200, jitter_us: 200, drop: 0, duplicate: 0, reorder: 0 },
            sync_us: (500, 2_000),
            apply_us: (20, 200),
            apply_backlog_max: 20_000,
            replies_lost: 0,
            ..drawn
        };
        let plan = Plan { shape, faults: Vec::new(), operations };
        let report = passed(&config, plan.clone())?;
        let leader = leader_at(&report, START_US + fault.start).ok_or_else(|| unavailable("no leader".to_owned()))?;
        let leaders = report.timeline.leaders_at(START_US + fault.start);
        Ok(Self { config, plan, leader, leaders, voters: report.timeline.final_voters, fault })
    }

    /// Whether the faulty follower leads a partition that clients write to, when the fault begins.
    #[must_use]
    pub fn follower_leads_partition(&self) -> bool {
        self.leaders_of_keys().any(|node| node == self.follower())
    }

    /// Checks that every request at the other members succeeds within an election timeout while a follower is faulty.
    ///
    /// # Errors
    /// A request fails or is late, or another check of the simulator fails.
    pub fn check_faulty_follower(&self, outage: Outage) -> Result<(), Failure> {
        let follower = self.follower();
        let report = self.play(follower, outage)?;
        let late = report.history.iter().filter(|operation| operation.node != follower).find(is_late);
        late.map_or(Ok(()), |late| Err(unavailable(format!("no timely response while {follower} is faulty: {late:?}"))))
    }

    /// After an outage of a follower in group 0 that leads partitions: the time from which every new request at the
    /// other members succeeds within an election timeout, while the outage continues.
    ///
    /// # Errors
    /// A check of the simulator fails.
    pub fn recovery(&self, outage: Outage) -> Result<Duration, Failure> {
        let follower = self.follower();
        self.pause(self.outage(follower, outage), Some(follower))
    }

    /// How long after a link breaks a request at any node can still be late. The link stays broken to the end of the
    /// run. It leads to a node that leads keys, from the leader of group 0 or else from a learner there.
    ///
    /// # Errors
    /// A check fails, or there is no such learner.
    pub fn recovery_from_broken_link(&self, is_from_leader: bool) -> Result<Duration, Failure> {
        let is_learner = |node: &NodeId| !self.voters.contains(node);
        let to = self.leaders_of_keys().find(is_learner).unwrap_or_else(|| self.follower());
        let learner = (1..=self.config.nodes).map(NodeId).find(|node| *node != to && is_learner(node));
        let from = if is_from_leader { Some(self.leader) } else { learner };
        let from = from.ok_or_else(|| unavailable("no learner".to_owned()))?;
        self.pause(
            Fault::Cut { links: [(from, to)].into(), for_us: self.fault.end - self.fault.start + MARGIN_US },
            None,
        )
    }

    /// The time from the start of a fault to the last late request at any node but `faulty`.
    fn pause(&self, fault: Fault, faulty: Option<NodeId>) -> Result<Duration, Failure> {
        let mut scenario = self.clone();
        // A request that was forwarded to the faulty member gets no response; its client must not wait for longer.
        let timeout_us = micros(Self::ELECTION_TIMEOUT);
        scenario.plan.operations.iter_mut().for_each(|operation| operation.timeout_us = timeout_us);
        let report = scenario.play_fault(fault)?;
        let late = report.history.iter().filter(|operation| Some(operation.node) != faulty).filter(is_late);
        // When the outage ends, the transactions that piled up on the faulty member compete for the few keys.
        let calls = late.map(|operation| operation.called_at).filter(|at| at + timeout_us <= START_US + self.fault.end);
        let last = calls.max().unwrap_or_default();
        Ok(Duration::from_micros(last.saturating_sub(START_US + self.fault.start)))
    }

    /// After an outage of the leader: the time from the election of its successor until the other members have served
    /// a new write and a new read of all keys. The time until that election does not depend on partitions.
    ///
    /// # Errors
    /// No leader is elected, a client never succeeds, or another check of the simulator fails.
    pub fn failover(&self, outage: Outage) -> Result<Duration, Failure> {
        let mut scenario = self.clone();
        // A request that was forwarded to the old leader gets no response; its client must not wait for the timeout.
        scenario.plan.operations.iter_mut().for_each(|operation| operation.timeout_us = INTERVAL_US);
        // Transactions hold locks when the fault begins. Later ones would pile up, and then queue for the few keys.
        let is_transaction = |operation: &PlannedOperation| matches!(operation.intent, Intent::PutBoth { .. });
        scenario.plan.operations.retain(|operation| operation.at < self.fault.start || !is_transaction(operation));
        let report = scenario.play(self.leader, outage)?;
        let began = START_US + self.fault.start;
        let terms = report.timeline.spans.iter().filter(|span| span.kind == SpanKind::Leads);
        let elected = terms.map(|span| span.from).filter(|from| *from > began).min();
        let elected = elected.ok_or_else(|| unavailable("no new leader".to_owned()))?;
        let mut last = elected;
        let later = scenario.plan.operations.iter().filter(|operation| operation.at >= self.fault.start);
        let clients = later.filter(|operation| operation.node != self.leader).map(|operation| operation.client);
        for client in clients.collect::<BTreeSet<_>>() {
            let mut later = report.history.iter().filter(|call| call.client == client && call.called_at >= began);
            let first = later.find(|call| call.is_done()).and_then(|call| call.returned_at);
            last = last.max(first.ok_or_else(|| unavailable(format!("client {client} never succeeds again")))?);
        }
        Ok(Duration::from_micros(last - elected))
    }

    /// A member that does not lead group 0. If possible, it leads a partition that clients write to, because reads do
    /// not need the leader of an idle partition.
    fn follower(&self) -> NodeId {
        let preferred = self.leaders_of_keys().find(|node| *node != self.leader);
        preferred.unwrap_or(NodeId(self.leader.0 % self.config.nodes + 1))
    }

    fn leaders_of_keys(&self) -> impl Iterator<Item = NodeId> {
        (0..KEYS).filter_map(|key| self.leaders.get(&self.partition_of(&key_bytes(key))).copied())
    }

    fn partition_of(&self, key: &str) -> GroupId {
        self.config.map().partition_of(key.as_bytes()).group()
    }

    fn play(&self, node: NodeId, outage: Outage) -> Result<Report, Failure> {
        self.play_fault(self.outage(node, outage))
    }

    fn outage(&self, node: NodeId, outage: Outage) -> Fault {
        outage.fault(node, self.leader, self.config.nodes, self.fault.end - self.fault.start)
    }

    fn play_fault(&self, fault: Fault) -> Result<Report, Failure> {
        passed(&self.config, Plan { faults: vec![PlannedFault { at: self.fault.start, fault }], ..self.plan.clone() })
    }
}

fn links_where(nodes: u64, is_wanted: impl Fn(Link) -> bool) -> Vec<Link> {
    links_between((1..=nodes).map(NodeId)).filter(|link| is_wanted(*link)).collect()
}

fn is_late(operation: &&Operation) -> bool {
    let deadline = operation.called_at + micros(Scenario::ELECTION_TIMEOUT);
    !operation.is_done() || operation.returned_at.is_none_or(|at| at >= deadline)
}

fn passed(config: &Config, plan: Plan) -> Result<Report, Failure> {
    let report = run(&Config { plan: Some(plan), ..config.clone() });
    report.verdict.failure().cloned().map_or(Ok(report), Err)
}

const fn unavailable(detail: String) -> Failure {
    Failure { at: None, kind: FailureKind::Availability, detail }
}

/// The member that a client sends its requests to.
const fn home(client: u64) -> NodeId {
    NodeId(client / CLIENTS_PER_NODE + 1)
}

/// Each member has a client that writes, one that reads all keys, and two that run transactions. All send a request
/// two milliseconds before the fault, which therefore interrupts transactions that hold locks.
fn operations(nodes: u64, fault: &Range<u64>) -> Vec<PlannedOperation> {
    let times = (fault.start - MARGIN_US - 2_000..fault.end + MARGIN_US).step_by(INTERVAL_US as usize);
    let requests = times.zip(0..).flat_map(|(at, round)| {
        (0..nodes * CLIENTS_PER_NODE).map(move |client| {
            let key = (client + round) % KEYS;
            let intent = match client % CLIENTS_PER_NODE {
                0 => Intent::Put { key, padding: 0 },
                1 => Intent::Range { from: 0, until: KEYS, serializable: false },
                _ => Intent::PutBoth { first: key, second: (key + 1) % KEYS },
            };
            PlannedOperation { at, client, node: home(client), timeout_us: LASTS_US, intent }
        })
    });
    requests.collect()
}

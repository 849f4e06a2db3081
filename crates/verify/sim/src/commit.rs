//! Compares the commit protocols under the same faults: the latency of transactions without a fault, and how long they
//! block their keys when the coordinator or a partition fails.
//!
//! Invariant: until the fault, the runs of a seed differ only in the commit protocol.

use std::time::Duration;

use base::{GroupId, NodeId};
use txn::CommitProtocol;

use crate::compare::median;
use crate::config::{Config, Profile, Releases};
use crate::fault::{CommitStep, Fault};
use crate::history::{ClientReply, ClientRequest};
use crate::plan::{PlannedFault, plan};
use crate::report::{Report, Verdict};
use crate::routes::Routes;
use crate::run::run;
use crate::timeline::{Locked, SpanKind};
use crate::workload::{Intent, KEYS_MAX, PlannedOperation, key_bytes};
use crate::world::START_US;

/// The number of partitions: enough that most transactions span several.
const PARTITIONS: u16 = 4;
/// When the fault begins, after the start.
const FAULT_US: u64 = 8_000_000;
const DURATION: Duration = Duration::from_secs(20);
/// The coordinator that fails.
const VICTIM: NodeId = NodeId(2);

/// The fault under which commit protocols are compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CommitFault {
    /// The coordinator crashes after all partitions have received the transaction.
    CoordinatorBefore,
    /// The coordinator crashes after the first partition has received the outcome.
    CoordinatorAfter,
    /// The coordinator is paused after all partitions have received the transaction. Its connections stay open.
    CoordinatorFrozen,
    /// The partition that stores the decision, if the protocol has one, loses its majority.
    DecisionSilent,
    /// A partition that stores the decision only in three-phase commit loses its majority.
    ParticipantSilent,
}

impl CommitFault {
    /// The duration of the fault, which exceeds every client timeout.
    pub const DURATION_US: u64 = 12_000_000;

    /// All variants.
    pub const ALL: [Self; 5] = [
        Self::CoordinatorBefore,
        Self::CoordinatorAfter,
        Self::CoordinatorFrozen,
        Self::DecisionSilent,
        Self::ParticipantSilent,
    ];

    /// Its name in tables.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::CoordinatorBefore => "coordinator-before",
            Self::CoordinatorAfter => "coordinator-after",
            Self::CoordinatorFrozen => "coordinator-frozen",
            Self::DecisionSilent => "decision-silent",
            Self::ParticipantSilent => "participant-silent",
        }
    }

    /// A one-sentence description.
    #[must_use]
    pub const fn story(self) -> &'static str {
        match self {
            Self::CoordinatorBefore => "the coordinator crashes before the decision",
            Self::CoordinatorAfter => "the coordinator crashes after one partition has received the decision",
            Self::CoordinatorFrozen => "the coordinator is paused before the decision",
            Self::DecisionSilent => "the partition that stores the two-phase decision has no majority",
            Self::ParticipantSilent => "another partition has no majority",
        }
    }

    fn fault(self) -> Fault {
        let crash =
            |is_pause, after| Fault::CrashInCommit { node: VICTIM, is_pause, after, down_us: Self::DURATION_US };
        match self {
            Self::CoordinatorBefore => crash(false, CommitStep::LastPrepare),
            Self::CoordinatorAfter => crash(false, CommitStep::Outcome),
            Self::CoordinatorFrozen => crash(true, CommitStep::LastPrepare),
            Self::DecisionSilent | Self::ParticipantSilent => {
                Fault::Silence { group: self.silent().expect("a partition"), for_us: Self::DURATION_US }
            }
        }
    }

    /// The partition whose messages are dropped. The first participant of a transaction stores its decision.
    const fn silent(self) -> Option<GroupId> {
        match self {
            Self::DecisionSilent => Some(GroupId(1)),
            Self::ParticipantSilent => Some(GroupId(PARTITIONS as u64)),
            Self::CoordinatorBefore | Self::CoordinatorAfter | Self::CoordinatorFrozen => None,
        }
    }

    /// The time at which the fault took effect.
    fn moment(self, report: &Report) -> Option<u64> {
        let from = START_US + FAULT_US;
        let is_end = |span: &&crate::timeline::Span| {
            matches!(span.kind, SpanKind::Down | SpanKind::Paused) && span.node == VICTIM
        };
        match self.silent() {
            Some(_) => Some(from),
            None => report.timeline.spans.iter().filter(is_end).map(|span| span.from).find(|at| *at >= from),
        }
    }

    /// How long the fault kept a transaction open in a healthy partition. `None` if the fault did not affect it.
    fn kept(self, lock: &Locked, moment: u64) -> Option<u64> {
        let until = lock.until.unwrap_or(u64::MAX).min(moment + Self::DURATION_US);
        let is_hit = match self.silent() {
            Some(silent) => lock.participants.contains(&silent) && lock.group != silent,
            // A transaction that it started may be applied after the crash.
            None => lock.coordinator == VICTIM,
        };
        let is_hit = is_hit && lock.from < moment + Self::DURATION_US;
        (is_hit && until > moment).then(|| until - lock.from.max(moment))
    }
}

/// The results for one fault and one protocol, over several seeds.
#[derive(Clone, PartialEq, Debug)]
pub struct CommitRow {
    /// The fault.
    pub fault: CommitFault,
    /// The protocol.
    pub protocol: CommitProtocol,
    /// The number of runs in which the fault hit a transaction.
    pub runs: u64,
    /// The median latency of cross-partition transactions before the fault.
    pub latency_us: Option<u64>,
    /// The longest time for which the fault kept a record open in a healthy partition, as the median over the runs.
    pub locked_us: Option<u64>,
    /// Cross-partition transactions that completed during the fault, as the mean over the runs.
    pub done: f64,
    /// Cross-partition transactions with an unknown outcome during the fault, as the mean over the runs.
    pub unknown: f64,
    /// Runs in which a check failed, by seed.
    pub failures: Vec<(u64, String)>,
}

impl CommitRow {
    /// Plays `fault` under `protocol` with each seed.
    pub fn play(fault: CommitFault, protocol: CommitProtocol, seeds: &[u64], mut see: impl FnMut()) -> Self {
        let (mut latencies, mut locked, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        let (mut done, mut unknown) = (0, 0);
        for seed in seeds {
            let config = config(fault, protocol, *seed);
            let report = run(&config);
            see();
            if let Verdict::Failed(failure) = &report.verdict {
                failures.push((*seed, failure.to_string()));
            }
            let begin = START_US + FAULT_US;
            for (called, returned, reply) in completed(&config, &report) {
                match (reply, returned) {
                    (ClientReply::Outcome(_), Some(returned)) if returned < begin => latencies.push(returned - called),
                    (ClientReply::Outcome(_), _) => {
                        done += u64::from((begin..begin + CommitFault::DURATION_US).contains(&called))
                    }
                    (ClientReply::Unknown, _) => {
                        unknown += u64::from((begin..begin + CommitFault::DURATION_US).contains(&called))
                    }
                    _ => {}
                }
            }
            let moment = fault.moment(&report);
            let kept = moment.and_then(|at| report.timeline.locks.iter().filter_map(|lock| fault.kept(lock, at)).max());
            locked.extend(kept);
        }
        let mean = |count: u64| count as f64 / seeds.len().max(1) as f64;
        Self {
            fault,
            protocol,
            runs: locked.len() as u64,
            latency_us: median(latencies),
            locked_us: median(locked),
            done: mean(done),
            unknown: mean(unknown),
            failures,
        }
    }
}

fn config(fault: CommitFault, protocol: CommitProtocol, seed: u64) -> Config {
    let usual = Config { releases: Releases::Current, ..Config::new(seed) }
        .with_profile(Profile::Calm)
        .with_partitions(PARTITIONS);
    let config = Config { nodes: 3, duration: DURATION, distributes_keys: true, commit: Some(protocol), ..usual };
    let mut plan = plan(&config);
    plan.shape.replies_lost = 0;
    plan.faults.push(PlannedFault { at: FAULT_US, fault: fault.fault() });
    if fault.silent().is_some() {
        let client = plan.operations.iter().map(|operation| operation.client + 1).max().unwrap_or(0);
        plan.operations.push(in_flight(&config, client));
        plan.operations.sort_by_key(|operation| operation.at);
    }
    Config { plan: Some(plan), ..config }
}

/// A transaction over the first and the last partition that begins with the fault. One that begins after the lost
/// partition's leader has stepped down gets no revision, and blocks nothing under any protocol.
fn in_flight(config: &Config, client: u64) -> PlannedOperation {
    let map = config.map();
    let [first, second] = [1, PARTITIONS.into()].map(|group| {
        let key = (0..KEYS_MAX).find(|key| map.partition_of(key_bytes(*key).as_bytes()).group() == GroupId(group));
        key.expect("the keys are spread over all partitions")
    });
    let intent = Intent::PutBoth { first, second };
    PlannedOperation { at: FAULT_US, client, node: VICTIM, timeout_us: CommitFault::DURATION_US, intent }
}

/// The cross-partition writes, each with its invocation time, return time and reply.
fn completed<'a>(config: &Config, report: &'a Report) -> impl Iterator<Item = (u64, Option<u64>, &'a ClientReply)> {
    let routes = Routes::new(config);
    let is_cross_partition =
        move |request: &ClientRequest| matches!(request, ClientRequest::Write(_)) && routes.group_of(request).is_none();
    let operations = report.history.iter().filter(move |operation| is_cross_partition(&operation.request));
    operations.map(|operation| (operation.called_at, operation.returned_at, &operation.reply))
}

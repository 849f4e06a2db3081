//! The script of a run that gets other partitions, as plain data: the commands of the operator, and faults that strike
//! at the steps of a split.
//!
//! Invariant: every subset of a script is a valid script, so a failing run can be shrunk. A goal is relative to the
//! partitions that the cluster has when its turn comes.

use base::Prng;

use crate::config::{Config, Profile};
use crate::counters::Counter;
use crate::elastic::MoveStep;
use crate::fault::Fault;
use crate::random::{between, log_uniform, percent, pick};
use crate::workload::{BANK, LISTS_PREFIX};

/// Directories that hold keys of the workloads: accounts, lists, leased keys, and the queue of a lock.
const DIRECTORIES: &[&str] = &[BANK, LISTS_PREFIX, "leased0/", "lock/0/"];
/// Keys that divide ranges and directories of the workloads.
const BOUNDS: &[&str] = &["bank/2", "k02", "k04", "leased0/1", "list/1", "lock/0/", "lock/0/8", "pair/"];
/// The steps at which a node founds the replica of a target, or deletes it after an abort.
const REPLICA_STEPS: &[MoveStep] = &[
    MoveStep::BeforeListing,
    MoveStep::AfterListing,
    MoveStep::BeforeUnlisting,
    MoveStep::AfterUnlisting,
    MoveStep::AfterLogDeletion,
];
/// A target that is silent for this long outlasts the seal.
const ABORTING_US: u64 = 7_000_000;

/// A command for other partitions. The operator repeats it until the cluster has them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Goal {
    /// `sinew partition grow`, to this many times the current partitions.
    Grow(u16),
    /// `sinew partition split --rule PREFIX=keys`.
    Split {
        /// The prefix whose keys are spread.
        prefix: &'static str,
        /// The number of partitions for those keys.
        into: u16,
    },
    /// `sinew partition split --at KEY`.
    SplitAt(&'static str),
    /// `sinew partition merge` of the pair of neighbours at this position, modulo their number.
    Merge(usize),
    /// `sinew partition auto` with thresholds that split, then with thresholds that merge, and then `--off`.
    Auto,
}

/// A step of a split, after which [`Fault::DisruptSplit`] strikes. It may also strike during the next step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SplitStep {
    /// Group 0 has recorded the attempt and its targets.
    Planned,
    /// The source holds its history.
    Begun,
    /// The targets have reported their cursors.
    Receiving,
    /// The targets have applied some pages.
    Copied,
    /// The source is sealed.
    Sealed,
    /// The targets are open.
    Opened,
    /// Group 0 has applied the switch.
    Switched,
    /// Group 0 has applied the abort.
    Aborted,
}

impl SplitStep {
    /// All steps.
    pub const ALL: &[Self] = &[
        Self::Planned,
        Self::Begun,
        Self::Receiving,
        Self::Copied,
        Self::Sealed,
        Self::Opened,
        Self::Switched,
        Self::Aborted,
    ];

    /// The counter of the copiers that have crashed after this step.
    #[must_use]
    pub const fn counter(self) -> Counter {
        match self {
            Self::Planned => Counter::CopierCrashesPlanned,
            Self::Begun => Counter::CopierCrashesBegun,
            Self::Receiving => Counter::CopierCrashesReceiving,
            Self::Copied => Counter::CopierCrashesCopied,
            Self::Sealed => Counter::CopierCrashesSealed,
            Self::Opened => Counter::CopierCrashesOpened,
            Self::Switched => Counter::CopierCrashesSwitched,
            Self::Aborted => Counter::CopierCrashesAborted,
        }
    }
}

/// What happens at a step of a split.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disruption {
    /// The copier's node crashes.
    Crash,
    /// The copier's node is paused, and later continues from its old state.
    Pause,
    /// The links of the copier's node hold all messages, so its steps arrive after those of its successor.
    Isolate,
    /// The replicas of one target receive nothing from each other.
    SilenceTarget,
    /// Not a fault: the operator runs `sinew partition grow --cancel`, and later repeats the command.
    Cancel,
}

/// The commands and faults of a run with their times in microseconds, from `start` until before `end`.
pub(crate) fn script(prng: &mut Prng, config: &Config, (start, end): (u64, u64)) -> Vec<(u64, Fault)> {
    let mut script = Vec::new();
    let at = between(prng, start, start + (end - start) / 2);
    let goals = goals(prng, config);
    // A long script starts each goal as soon as the last one is done.
    let (mut at, end) = if goals.len() > 2 || goals == [Goal::Auto] { (start, start + 1) } else { (at, end) };
    for goal in goals {
        script.extend(disruptions(prng, config.profile).into_iter().map(|fault| (at, fault)));
        script.push((at, Fault::Grow(goal)));
        at = between(prng, at, end - 1);
    }
    script
}

/// A few goals, which lead to at most eight partitions.
fn goals(prng: &mut Prng, config: &Config) -> Vec<Goal> {
    if percent(prng, 60) {
        let mut bounds = BOUNDS.to_vec();
        let mut split_at = |prng: &mut Prng| Goal::SplitAt(bounds.remove(prng.below(bounds.len() as u64) as usize));
        let merge = |prng: &mut Prng| Goal::Merge(prng.below(6) as usize);
        return match prng.below(3) {
            0 => vec![Goal::Auto],
            1 => vec![split_at(prng), split_at(prng), merge(prng), split_at(prng), merge(prng)],
            _ => vec![split_at(prng), split_at(prng), split_at(prng), merge(prng), merge(prng)],
        };
    }
    let split = Goal::Split { prefix: pick::<&str>(prng, DIRECTORIES), into: between(prng, 2, 3) as u16 };
    let double = Goal::Grow(2);
    match (config.partitions.get(), config.distributes_keys) {
        (1, true) => pick(prng, &[&[double][..], &[Goal::Grow(3)], &[Goal::Grow(4)], &[double, double]]).to_vec(),
        (1, false) => pick(prng, &[&[Goal::Grow(4)][..], &[split], &[double, split], &[split, double]]).to_vec(),
        (_, true) => vec![double],
        (2, false) => pick(prng, &[&[double][..], &[split], &[double, split]]).to_vec(),
        (_, false) => vec![split],
    }
}

fn disruptions(prng: &mut Prng, profile: Profile) -> Vec<Fault> {
    use Disruption::{Cancel, Crash, Isolate, Pause, SilenceTarget};
    let is_calm = profile == Profile::Calm;
    let mut faults = Vec::new();
    for _ in 0..prng.below(if is_calm { 3 } else { 5 }) {
        let step = *pick(prng, SplitStep::ALL);
        let disruption = if is_calm {
            Cancel
        } else {
            *pick(prng, &[Crash, Crash, Crash, Crash, Pause, Isolate, SilenceTarget, Cancel])
        };
        if step == SplitStep::Aborted {
            let times_out = !is_calm && percent(prng, 30);
            let (disruption, for_us) = if times_out { (SilenceTarget, ABORTING_US) } else { (Cancel, 100_000) };
            faults.push(Fault::DisruptSplit { step: SplitStep::Sealed, disruption, for_us });
        }
        faults.push(Fault::DisruptSplit { step, disruption, for_us: log_uniform(prng, 20_000, ABORTING_US) });
    }
    if !is_calm && percent(prng, 30) {
        let down_us = log_uniform(prng, 20_000, ABORTING_US);
        faults.push(Fault::CrashInMove { step: *pick(prng, REPLICA_STEPS), down_us });
    }
    faults
}

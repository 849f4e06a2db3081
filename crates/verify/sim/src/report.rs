//! The report of a run: its verdict, trace hash, history and counters.

use std::collections::BTreeMap;
use std::fmt;

use base::threshold::Coverage;

use crate::counters::Counters;
use crate::fault::FaultKind;
use crate::history::Operation;
use crate::timeline::Timeline;
use crate::trace::Line;

/// Which check failed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum FailureKind {
    /// A node sent a promise before the underlying records were synced.
    Durability,
    /// Replicas disagree: two leaders of a ballot, two values of a slot, two states at an index.
    Agreement,
    /// A node restarted without what it had promised, or read back something other than what it wrote.
    Recovery,
    /// A request received two responses, or one from the wrong node.
    Answers,
    /// A message cannot be decoded.
    Wire,
    /// A node sends or receives more snapshots at a time than it may, or reads its log again and again for a follower.
    Transfers,
    /// A replica was created twice, or deleted while its group relied on it.
    Placement,
    /// The cluster gave up the last intact copy of some rows, or a replica that it could still load.
    Copies,
    /// A node stopped without an injected fault that explains it.
    Stopped,
    /// There was no progress although a quorum was healthy.
    Availability,
    /// Work remained unfinished long after the healing.
    Liveness,
    /// No correct store could have produced the clients' history.
    History,
    /// A count differs from the number of pairs in the same range.
    Count,
    /// A cluster that is restored from a snapshot does not start, or differs from the one that was saved.
    Backup,
    /// A task of a job did not take effect exactly once.
    Jobs,
    /// An import differs from its source, or breaks the rules of leases.
    Import,
    /// The targets of a split differ from its source, or a source is used after its seal.
    Split,
    /// A write committed although its permission had been revoked, or the cluster had been fenced.
    Forbidden,
    /// A login missed a change of users or roles that had been acknowledged.
    Login,
    /// The work of applying an entry grows with the length of a queue of transactions.
    Work,
    /// An assertion failed in the code under test.
    Panic,
    /// Too few operations succeeded for the run to test anything.
    Vacuous,
}

/// A check that failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// World time in microseconds, if it belongs to a moment.
    pub at: Option<u64>,
    /// Which check.
    pub kind: FailureKind,
    /// A description of the violation.
    pub detail: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.kind)?;
        if let Some(at) = self.at {
            write!(f, " at {}.{:06}", at / 1_000_000, at % 1_000_000)?;
        }
        write!(f, ": {}", self.detail)
    }
}

/// The result of a run's checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// All checks passed.
    Passed,
    /// The first check that failed.
    Failed(Failure),
}

impl Verdict {
    /// The failure, if there is one.
    #[must_use]
    pub const fn failure(&self) -> Option<&Failure> {
        match self {
            Self::Passed => None,
            Self::Failed(failure) => Some(failure),
        }
    }
}

/// Everything known about a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The result of the checks.
    pub verdict: Verdict,
    /// Equal if two runs did the same.
    pub trace_hash: u64,
    /// Simulated time in microseconds.
    pub simulated_us: u64,
    /// The coverage counters.
    pub counters: Counters,
    /// Which sides of the size thresholds were reached.
    pub coverage: Coverage,
    /// Faults planned and their effects, by kind.
    pub effects: BTreeMap<FaultKind, (u64, u64)>,
    /// The clients' requests and replies.
    pub history: Vec<Operation>,
    /// The history in the format of the crate `check`, with unknown outcomes resolved from the log.
    pub recorded: check::History,
    /// When each node was the leader, down or paused.
    pub timeline: Timeline,
    /// One line per event, if tracing is enabled.
    pub lines: Vec<Line>,
}

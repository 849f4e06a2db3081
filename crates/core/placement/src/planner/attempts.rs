//! Starts the attempts of a growth, one at a time. The copier ends them, unless their targets are damaged.
//!
//! Invariant: an attempt starts only while its targets fit. Otherwise the growth waits, which is not a failure.

use std::time::Duration;

use base::{GroupId, Instant};

use crate::layout::{Observed, place_targets};
use crate::topology::{Row, Topology};

/// The pause after a failed attempt, for each consecutive failure. Nodes delete its targets meanwhile.
const RETRY_BACKOFF: Duration = Duration::from_secs(2);

/// Times the attempts.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// The last attempt that had ended when the planner looked, and when it first saw that.
    ended: Option<(u64, Instant)>,
}

impl Attempts {
    /// Starts the next attempt if one is due.
    pub(super) fn maybe_start(&mut self, now: Instant, topology: &mut Topology, observed: &Observed) {
        let Some(growth) = topology.growth.as_ref().filter(|growth| growth.attempt.is_none()) else { return };
        self.ended.take_if(|(attempt, _)| *attempt != topology.attempts);
        let (_, since) = *self.ended.get_or_insert((topology.attempts, now));
        if growth.is_stopped() || topology.is_paused || now.since(since) < RETRY_BACKOFF * growth.failures {
            return;
        }
        // An election is brief. `admin` finds any other obstacle too, and shows it to the operator.
        if growth.sources().iter().all(|source| observed.leader(source.group()).is_some())
            && let Ok(holders) = place_targets(topology, observed, growth.sources(), growth.targets_per_split)
        {
            topology.start_attempt(&holders);
        }
    }
}

/// Aborts the attempt in progress if damage has left a target without a copy, because its source is about to be
/// deleted.
pub(super) fn abort_if_damaged(topology: &mut Topology, observed: &Observed) {
    let lacks_copy = |group: GroupId| {
        let voters = || topology.rows.get(&group).into_iter().flat_map(Row::voters);
        voters().any(|node| observed.report(node).is_some_and(|report| report.is_damaged(group)))
            && observed.lacks_copy(group, voters())
    };
    if topology.attempt().is_some_and(|attempt| attempt.split.targets.iter().any(|it| lacks_copy(it.group()))) {
        topology.abort_attempt("the replicas of a new partition are damaged");
    }
}

//! Detects a replica that stays behind its leader, and a state machine that is stuck.
//!
//! The measure is time, because no number of entries tells a busy replica from one that is stuck.

use std::time::Duration;

use base::{Index, Instant};

/// A replica lags if it has not applied an entry this long after it learned of the commit. Reads time out sooner.
const LAG_MAX: Duration = Duration::from_secs(10);
/// A state machine is stuck if it has had entries for this long, and has applied none. The engine delays a write for
/// at most half as long.
const STALL_MAX: Duration = Duration::from_secs(4);

/// What the leaders of a group have announced to this replica.
#[derive(Debug, Default)]
pub(crate) struct Lag {
    /// The highest commit index of any leader.
    announced: Index,
    /// A commit index that was not applied at the last check, and the time of the first check that saw it.
    awaited: Option<(Index, Instant)>,
    /// Whether the last awaited index was reached too late, so that the replica has yet to keep up.
    was_late: bool,
}

impl Lag {
    pub(crate) fn on_commit(&mut self, commit: Index) {
        self.announced = self.announced.max(commit);
    }

    /// Whether the replica lags. This must be called every few seconds.
    pub(crate) fn check(&mut self, now: Instant, applied: Index) -> bool {
        let is_late = self.awaited.is_some_and(|(_, since)| now.since(since) >= LAG_MAX);
        if self.awaited.is_none_or(|(index, _)| index <= applied) {
            self.awaited = (applied < self.announced).then_some((self.announced, now));
            self.was_late = is_late && self.awaited.is_some();
            return self.was_late;
        }
        is_late || self.was_late
    }
}

/// The progress of a state machine that has entries to apply.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    /// The applied index, and the first check that saw it while entries were waiting.
    since: Option<(Index, Instant)>,
}

impl Stall {
    /// Whether the state machine is stuck. This must be called about every second.
    pub(crate) fn check(&mut self, now: Instant, applied: Index, handed: Index) -> bool {
        if self.since.is_none_or(|(index, _)| index != applied) {
            self.since = (applied < handed).then_some((applied, now));
        }
        self.is_stuck(now, applied)
    }

    pub(crate) fn is_stuck(&self, now: Instant, applied: Index) -> bool {
        self.since.is_some_and(|(index, since)| index == applied && now.since(since) >= STALL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks every two seconds, with these announced and applied indices. Returns when the replica lags.
    fn check(steps: impl IntoIterator<Item = (u64, u64)>) -> Vec<u64> {
        let mut lag = Lag::default();
        let mut lags = |second, (announced, applied)| {
            lag.on_commit(Index(announced));
            lag.check(Instant(0) + Duration::from_secs(second), Index(applied))
        };
        (0..).step_by(2).zip(steps).filter(|(second, step)| lags(*second, *step)).map(|(second, _)| second).collect()
    }

    #[test]
    fn a_state_machine_is_stuck_only_while_it_has_entries_and_applies_none() {
        let mut stall = Stall::default();
        let steps = [(0, 1, 1), (10, 1, 2), (13, 1, 9), (14, 1, 9), (15, 2, 9), (18, 3, 9), (21, 9, 9), (30, 9, 9)];
        let stuck = steps.into_iter().filter(|(second, applied, handed)| {
            stall.check(Instant(0) + Duration::from_secs(*second), Index(*applied), Index(*handed))
        });
        assert_eq!(stuck.map(|(second, ..)| second).collect::<Vec<_>>(), [14]);
    }

    #[test]
    fn a_busy_replica_does_not_lag() {
        assert_eq!(check((1..20).map(|step| (step * 100_000, (step - 1) * 100_000))), [0; 0]);
    }

    #[test]
    fn a_replica_lags_until_it_keeps_up_again() {
        let stuck = (1..=7).map(|announced| (announced, 0));
        assert_eq!(check(stuck.chain([(8, 1), (9, 2), (10, 9), (11, 10)])), [10, 12, 14, 16]);
    }
}

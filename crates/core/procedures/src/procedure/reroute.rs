//! The wait of a write that a partition has rejected with [`Reject::Moved`].
//!
//! The reject does not tell its two causes apart: the partition is sealed by a split, or it knows a rule that the
//! member's routing lacks. Both end with a new routing, or with a decision to keep the old one.
//!
//! Invariant: the wait is bounded, and ends at once if the member's routing is newer than the one that was used.

use std::time::Duration;

use mvcc::Reject;

use super::host::WriteHost;
use super::rules::{added_rules, decide_proposed_rule};
use crate::host::{Failure, HostError};
use crate::routing::{MoveWait, Routing};

/// A write that has waited this long decides an undecided rule itself, because its proposer may have crashed.
const RULE_DECISION_TIMEOUT: Duration = Duration::from_secs(1);

/// The waits of one write.
#[derive(Default)]
pub(super) struct Reroute {
    wait: MoveWait,
    has_decided: bool,
}

impl Reroute {
    /// Waits until another attempt at a write that was routed by `used` is worthwhile.
    pub(super) async fn wait<H: WriteHost>(&mut self, host: &H, used: &Routing) -> Result<(), H::Error> {
        let is_outdated = || {
            let current = host.routing();
            (current.epoch(), current.known()) != (used.epoch(), used.known())
        };
        if is_outdated() {
            return Ok(());
        }
        host.catch_up().await?;
        if is_outdated() {
            return Ok(());
        }
        if self.wait.waited() >= RULE_DECISION_TIMEOUT && !std::mem::replace(&mut self.has_decided, true) {
            match decide_proposed_rule(host).await {
                // The split is aborted because of the rule, so a later attempt can decide it.
                Err(error) if error.is_moved() => self.has_decided = false,
                decided => return decided,
            }
        }
        match self.wait.next_pause() {
            Some(pause) => host.wait_for_routing(used.epoch(), pause).await,
            None if added_rules(host)?.proposed().is_some() => return Err(Failure::Rejected(Reject::Moved).into()),
            None => return Err(Failure::Sealed.into()),
        }
        Ok(())
    }
}

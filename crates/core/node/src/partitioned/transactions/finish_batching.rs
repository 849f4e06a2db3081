//! Lets the outcomes of transactions share a round of replication with the next prepares.
//!
//! A round costs a flush on every replica, and messages and an engine batch for every partition, however few entries it
//! carries. Clients have their responses before the outcomes are appended, so a busy leader can save that round.
//!
//! Invariant: to the commit protocol a delayed outcome is a slow message, so nothing here affects safety.

use std::collections::BTreeSet;
use std::time::Duration;

use base::Instant;

use super::Transactions;

/// With more open transactions than this, further prepares are expected soon.
const MANY: usize = 8;
/// How long outcomes wait for prepares: the longest pause between rounds of writes, and as long again for revisions.
const DELAY_MAX: Duration = Duration::from_millis(4);

/// The state of the outcomes that the leaders on this node have received and not appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Finishes {
    None,
    /// They wait for the next prepares, until this time at most.
    Delayed(Instant),
    /// They are appended without waiting for prepares.
    Due,
}

impl Transactions {
    /// Decides whether outcomes wait, in the partitions where no request waits for another.
    pub(super) fn maybe_delay_finishes(&mut self, now: Instant) -> bool {
        self.finishes = match self.finishes {
            Finishes::Delayed(until) if now < until => return true,
            _ if !self.led_sites().any(|site| site.participant.has_ends()) => Finishes::None,
            Finishes::None if self.is_busy() => Finishes::Delayed(now + DELAY_MAX),
            Finishes::None | Finishes::Delayed(_) | Finishes::Due => Finishes::Due,
        };
        self.finishes_deadline().is_some()
    }

    /// When the delayed outcomes are due.
    pub(crate) const fn finishes_deadline(&self) -> Option<Instant> {
        if let Finishes::Delayed(until) = self.finishes { Some(until) } else { None }
    }

    fn is_busy(&self) -> bool {
        let mut distinct = BTreeSet::new();
        self.led_sites().flat_map(|site| site.known.open.keys()).filter(|id| distinct.insert(**id)).nth(MANY).is_some()
    }
}

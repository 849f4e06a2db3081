//! Leases with keys in several partitions. The leases themselves are those of group 0; see `mvcc::lease` for the rows.
//!
//! Invariant: everything sent from here is about something that group 0 has decided and never takes back: a note, or
//! the end of a lease. So it may be lost, late or repeated, and every node may send it. Whether it has come is read off
//! the state machine of this node's own replica.
//!
//! ```text
//!  node of the client ──use──► leader of group 0 ── note ──► number ──► node of the client ── copy ──► partition
//!  leader of group 0: the lease is closing ── end ──► each noted partition ── all have seen it ── remove
//! ```
//!
//! - `home`: what is asked of group 0's leader, and the partitions that it has noted.
//! - `carrier`: the ends that group 0's leader brings to partitions.
//! - `together`: the transactions by which several partitions end a lease at one revision.
//! - `copies`: the leases that a partition knows, and who waits to be able to use one.
//! - `handlers`: how the node drives all this.

mod copies;
mod handlers;
mod joint_end;
mod propagation;
mod registry;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Ballot, GroupId, Instant};
use copies::Copies;
use propagation::Carrier;
use registry::Home;

/// For how long what was sent may have no effect before it is sent again. Doubled each time.
const PATIENCE: Duration = Duration::from_millis(250);
const PATIENCE_MAX: Duration = Duration::from_secs(4);

/// When something is sent again.
#[derive(Clone, Copy, Debug)]
struct Repeat {
    /// At once, if never sent.
    at: Option<Instant>,
    patience: Duration,
}

impl Default for Repeat {
    fn default() -> Self {
        Self { at: None, patience: PATIENCE }
    }
}

impl Repeat {
    fn is_due(&self, now: Instant) -> bool {
        self.at.is_none_or(|at| at <= now)
    }

    fn sent(&mut self, now: Instant) {
        self.at = Some(now + self.patience);
        self.patience = (2 * self.patience).min(PATIENCE_MAX);
    }
}

/// A node's part in leases with keys in several partitions. Empty where there is one.
#[derive(Debug, Default)]
pub(crate) struct Spread {
    home: Home,
    carrier: Carrier,
    /// The leadership of group 0 that the two run for.
    ballot: Option<Ballot>,
    partitions: BTreeMap<GroupId, Copies>,
    /// Partitions in which somebody waits for a copy.
    wanted: BTreeSet<GroupId>,
}

impl Spread {
    /// For a node with these partitions.
    pub(crate) fn new(partitions: impl IntoIterator<Item = GroupId>) -> Self {
        let partitions = partitions.into_iter().map(|partition| (partition, Copies::default()));
        Self { partitions: partitions.collect(), ..Self::default() }
    }

    /// Whether something here goes on by itself, or when more is applied.
    pub(crate) fn is_busy(&self) -> bool {
        !(self.wanted.is_empty() && self.home.is_idle() && self.carrier.is_idle())
    }

    /// A leader or a connection changed: what is under way may be lost, and is sent again.
    pub(crate) fn repeat(&mut self) {
        self.carrier.repeat();
        for partition in &self.wanted {
            self.partitions.get_mut(partition).expect("a partition of this node").repeat();
        }
    }
}

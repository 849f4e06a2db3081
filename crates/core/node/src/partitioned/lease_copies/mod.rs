//! Leases with keys in several partitions. The leases themselves belong to group 0; `mvcc::metadata::lease` describes
//! the rows.
//!
//! Invariant: every message from here reports an irrevocable decision of group 0: a note, or the end of a lease. So it
//! may be lost, delayed or repeated, and any node may send it. The state of a replica shows whether it was applied.
//!
//! ```text
//!  client's node ──SubmitCopy──► leader of group 0 ── note ──► number ──► client's node ── copy ──► partition
//!  leader of group 0: the lease is closing ── end ──► each noted partition ── all have applied it ── remove
//! ```
//!
//! - `registry`: the partitions noted for each lease in group 0, and the requests that wait on its leader.
//! - `notes`: the notes that its leader has yet to apply.
//! - `propagation`: delivers the end of a lease to its partitions.
//! - `joint_end`: the transactions that end a lease in several partitions at one revision.
//! - `remote_ends`: learns of applied ends from the holders of partitions that the leader of group 0 lacks.
//! - `copies`: the copies in one partition, and the requests that wait for one.
//! - `handlers`: drives all of these.

mod copies;
mod handlers;
mod joint_end;
mod notes;
mod propagation;
mod registry;
mod remote_ends;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{Ballot, GroupId, Instant};
use copies::Copies;
use notes::Notes;
use propagation::Propagation;
use registry::Registry;
use remote_ends::{Queries, RemoteEnds};

/// How long a step may stay unapplied before it is resent. It doubles each time.
const RESEND_TIMEOUT: Duration = Duration::from_millis(250);
const RESEND_TIMEOUT_MAX: Duration = Duration::from_secs(4);

/// When a step is resent.
#[derive(Clone, Copy, Debug)]
struct ResendTimer {
    /// `None` if it is due at once.
    at: Option<Instant>,
    timeout: Duration,
}

impl Default for ResendTimer {
    fn default() -> Self {
        Self { at: None, timeout: RESEND_TIMEOUT }
    }
}

impl ResendTimer {
    fn is_due(&self, now: Instant) -> bool {
        self.at.is_none_or(|at| at <= now)
    }

    fn sent(&mut self, now: Instant) {
        self.at = Some(now + self.timeout);
        self.timeout = (2 * self.timeout).min(RESEND_TIMEOUT_MAX);
    }
}

/// A node's state for leases with keys in several partitions.
#[derive(Debug, Default)]
pub(crate) struct LeaseCopies {
    registry: Registry,
    notes: Notes,
    propagation: Propagation,
    /// The ballot in which this node leads group 0. The requests, the notes and the propagation belong to it.
    ballot: Option<Ballot>,
    remote_ends: RemoteEnds,
    queries: Queries,
    /// The partitions of which this node has a replica, even one that counts as absent.
    partitions: BTreeMap<GroupId, Copies>,
    /// The partitions in which a request waits for a copy.
    awaited: BTreeSet<GroupId>,
}

impl LeaseCopies {
    pub(super) fn new(partitions: impl IntoIterator<Item = GroupId>) -> Self {
        let partitions = partitions.into_iter().map(|partition| (partition, Copies::default()));
        Self { partitions: partitions.collect(), ..Self::default() }
    }

    /// Whether anything here waits for a timer or for more entries to be applied.
    pub(super) fn is_busy(&self) -> bool {
        let is_leader_idle = self.registry.is_idle() && self.notes.is_empty() && self.propagation.is_idle();
        !(is_leader_idle && self.awaited.is_empty() && self.queries.is_empty())
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.notes.next_deadline()
    }

    /// A leader or a connection changed, so steps in flight may be lost. Makes them all due.
    pub(crate) fn resend(&mut self) {
        self.propagation.resend();
        self.remote_ends.resend();
        for partition in &self.awaited {
            self.partitions.get_mut(partition).into_iter().for_each(Copies::resend);
        }
    }
}

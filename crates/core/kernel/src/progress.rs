//! How far one follower's log matches the leader's, and how much the leader may send to it now (flow control).
//!
//! ```text
//!   Probe ──ok──▶ Replicate ──rejected──▶ Probe        at most one append in flight / a window of them
//!     └──log too short──▶ Snapshot ──installed──▶ Replicate      nothing but heartbeats meanwhile
//! ```
//! Invariant: `matched < next`. Everything up to `matched` is durable at the follower; `next` goes back only when
//! entries have to be sent again.

use std::collections::VecDeque;

use base::limits::{INFLIGHT_BYTES_MAX, INFLIGHT_MESSAGES_MAX};
use base::{Index, Instant};

use crate::entry::Entry;

/// How the leader replicates to a follower.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Mode {
    /// The match point is unknown. One append is in flight at a time, and is repeated with each heartbeat.
    Probe {
        /// An append is in flight.
        waiting: bool,
    },
    /// The logs match, and appends are pipelined.
    Replicate,
    /// The host streams a snapshot.
    Snapshot,
}

/// The state of reading entries for a follower from the node's log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Load {
    Idle,
    /// The host has yet to respond to a request for entries from this index. However long that takes, another request
    /// would only wait behind it.
    Pending(Index),
    /// The host found no entries. The next heartbeat retries.
    Failed,
}

/// The leader's replication state for one follower.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Progress {
    /// Everything up to here is durable there and equal to the leader's log.
    pub(crate) matched: Index,
    /// The next entry to send.
    pub(crate) next: Index,
    /// The replication mode.
    pub(crate) mode: Mode,
    /// When it last responded in this ballot; initially the time of the election.
    pub(crate) last_contact: Instant,
    /// It accepted an offer to quiesce, and has sent nothing since.
    pub(crate) is_quiesced: bool,
    /// It has requested a snapshot that it has not installed yet, see `repair`.
    pub(crate) needs_repair: bool,
    /// Its leader priority.
    pub(crate) priority: u8,
    /// Highest confirmation number it echoed.
    pub(crate) confirmed: u64,
    /// The highest commit index sent to it.
    pub(crate) commit_sent: Index,
    /// The last entry that it was sent together with a conditional commit.
    pub(crate) conditional_sent: Index,
    /// A learner waits for the entries up to here, even if they are deferred.
    pub(crate) awaited: Index,
    /// A heartbeat is due: an append must be sent this turn, even an empty one.
    pub(crate) heartbeat_due: bool,
    /// An empty append must go out this turn for a read confirmation.
    pub(crate) confirm_due: bool,
    /// The number of the first append that probed at `next`; zero before that. Repetitions keep it, because a follower
    /// that takes longer than a heartbeat to respond never rejects the latest one.
    probe_seq: u64,
    pub(crate) load: Load,
    /// Entries the load brought, starting at `next`.
    pub(crate) loaded: VecDeque<Entry>,
    inflight: VecDeque<(Index, usize)>,
    inflight_bytes: usize,
}

impl Progress {
    /// The progress of a replica whose log is unknown.
    pub(crate) fn new(next: Index, now: Instant) -> Self {
        Self {
            matched: Index(0),
            next,
            mode: Mode::Probe { waiting: false },
            last_contact: now,
            is_quiesced: false,
            needs_repair: false,
            priority: 0,
            confirmed: 0,
            commit_sent: Index(0),
            conditional_sent: Index(0),
            awaited: Index(0),
            heartbeat_due: false,
            confirm_due: false,
            probe_seq: 0,
            load: Load::Idle,
            loaded: VecDeque::new(),
            inflight: VecDeque::new(),
            inflight_bytes: 0,
        }
    }

    /// Payload bytes that may be sent now; nothing while the window is full.
    pub(crate) fn window(&self) -> usize {
        if self.inflight.len() >= INFLIGHT_MESSAGES_MAX {
            return 0;
        }
        INFLIGHT_BYTES_MAX.saturating_sub(self.inflight_bytes)
    }

    /// Whether entries may be sent at all.
    pub(crate) fn is_open(&self) -> bool {
        match self.mode {
            Mode::Probe { waiting } => !waiting,
            Mode::Replicate => self.window() > 0,
            Mode::Snapshot => false,
        }
    }

    /// Append `confirm_seq` with entries up to `last` and `bytes` of payload was sent.
    pub(crate) fn sent(&mut self, last: Index, bytes: usize, confirm_seq: u64) {
        match self.mode {
            Mode::Probe { .. } => {
                self.mode = Mode::Probe { waiting: true };
                if self.probe_seq == 0 {
                    self.probe_seq = confirm_seq;
                }
            }
            Mode::Replicate => {
                self.inflight.push_back((last, bytes));
                self.inflight_bytes += bytes;
                // Optimistic: the follower's answer corrects it.
                self.next = last.next();
            }
            Mode::Snapshot => {}
        }
    }

    /// Records that the follower holds everything up to `matched`, and returns whether that is new. Replication
    /// continues from there if `log_base` allows it. Entries up to `received` are staged there: they do not count, but
    /// need not be resent.
    pub(crate) fn acknowledged(&mut self, matched: Index, received: Index, log_base: Index) -> bool {
        let news = matched > self.matched;
        self.matched = self.matched.max(matched);
        let received = self.matched.max(received);
        while let Some((_, bytes)) = self.inflight.pop_front_if(|(last, _)| *last <= received) {
            self.inflight_bytes -= bytes;
        }
        if self.mode != Mode::Replicate && (self.mode != Mode::Snapshot || self.matched >= log_base) {
            self.restart(Mode::Replicate, received.next());
        }
        self.seek(self.next.max(received.next()));
        news
    }

    /// Handles the rejection of append `confirm_seq`. `hint` is the last index at which the logs may match. A rejection
    /// from before the current probe is ignored. If committed entries can have several stamps (`forgets`), a follower
    /// that restarted with a lower commit index may not recognize all that it acknowledged.
    pub(crate) fn rejected(&mut self, hint: Index, confirm_seq: u64, forgets: bool) {
        let outdated = self.mode == (Mode::Probe { waiting: true }) && confirm_seq < self.probe_seq;
        if self.mode == Mode::Snapshot || outdated {
            return;
        }
        if forgets {
            self.matched = self.matched.min(hint);
        }
        let next = self.next.min(hint.next()).max(self.matched.next());
        self.restart(Mode::Probe { waiting: false }, next);
    }

    /// Switches to a snapshot, because `next` has been compacted.
    pub(crate) fn become_snapshot(&mut self) {
        self.restart(Mode::Snapshot, self.next);
    }

    /// Starts over in `mode` at `next`, with nothing in flight.
    pub(crate) fn restart(&mut self, mode: Mode, next: Index) {
        self.mode = mode;
        self.probe_seq = 0;
        self.inflight.clear();
        self.inflight_bytes = 0;
        self.seek(next);
    }

    /// Moves `next`; entries loaded for another place are dropped.
    fn seek(&mut self, next: Index) {
        self.next = next;
        if self.loaded.front().is_some_and(|entry| entry.index != next) {
            self.loaded.clear();
        }
    }

    /// Bounds and order.
    pub(crate) fn check(&self) {
        assert!(self.matched < self.next, "matched {} not below next {}", self.matched, self.next);
        assert!(self.inflight.len() <= INFLIGHT_MESSAGES_MAX, "{} appends in flight", self.inflight.len());
        assert!(self.inflight_bytes == self.inflight.iter().map(|(_, bytes)| bytes).sum(), "window miscounted");
    }
}

//! The two ends of a snapshot transfer: chunk by chunk, each acknowledged, resumed after a lost connection.
//!
//! The sender pins a view, keeps at most `WINDOW` chunks unacknowledged, and resends them if no acknowledgement
//! arrives. The receiver stores chunks strictly in order and acknowledges with the next one that it needs. Chunks are
//! opaque here. The limits that transfers share are in `snapshot`.

use std::collections::VecDeque;
use std::time::Duration;

use base::{Ballot, Index, Instant, NodeId, ReplicaId};
use bytes::Bytes;
use kernel::{Mark, Replica};

use crate::protocol::SnapshotId;

/// Chunks sent and not acknowledged. The first chunk is sent alone, because the receiver may refuse it.
const WINDOW: usize = 4;
/// Silence after which unacknowledged chunks are sent again.
const RESEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Silence after which an incoming transfer yields its slot to another one. A live sender has resent by then.
const RECEIVE_STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time without progress after which an outgoing transfer yields its slot to another one. It allows for two resends.
const SEND_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without progress after which any transfer ends. The leader starts a new one if it is still needed.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// A snapshot this node sends.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) id: SnapshotId,
    pub(crate) to: ReplicaId,
    pub(crate) node: NodeId,
    /// Known once the view is pinned.
    pub(crate) mark: Option<Mark>,
    phase: SendPhase,
    unacked: VecDeque<(u64, Bytes, bool)>,
    next_sequence: u64,
    reading: bool,
    read_all: bool,
    /// When the receiver last acknowledged a new chunk, or had none left to acknowledge.
    progressed: Instant,
    /// When the receiver last acknowledged anything, including a probe.
    responded: Instant,
    /// The fewest entries that the receiver has lacked since its installation.
    lag_min: u64,
    sent: Instant,
}

/// How far an outgoing transfer is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SendPhase {
    /// The view is open, and the receiver lacks chunks.
    Streaming,
    /// The receiver has stored all chunks.
    Installing,
    /// The receiver continues from the log, which is retained for it until the transfer ends.
    Installed,
}

/// What the sender should do next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SendAction {
    /// Read one more chunk.
    Read,
    /// Send these chunks again.
    Send(Vec<(u64, Bytes, bool)>),
    /// End the transfer.
    Abort,
}

/// The effect of an acknowledgement.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Acked {
    /// The phase is unchanged.
    Partly,
    /// The receiver now has all chunks, so the view may be released.
    Completely,
    /// It names a chunk that was never sent.
    Invalid,
}

impl Outgoing {
    pub(crate) fn new(id: SnapshotId, to: ReplicaId, node: NodeId, now: Instant) -> Self {
        Self {
            id,
            to,
            node,
            mark: None,
            phase: SendPhase::Streaming,
            unacked: VecDeque::new(),
            next_sequence: 0,
            reading: false,
            read_all: false,
            progressed: now,
            responded: now,
            lag_min: u64::MAX,
            sent: now,
        }
    }

    pub(crate) const fn phase(&self) -> SendPhase {
        self.phase
    }

    /// The index after which the receiver needs the log of its `leader`. `None` until the view is pinned.
    pub(crate) fn needed_after(&self, leader: &Replica) -> Option<Index> {
        self.mark.as_ref().map(|mark| mark.position.index.max(leader.matched(self.to).unwrap_or_default()))
    }

    /// Records a chunk that was read and is sent now. Returns its sequence number.
    pub(crate) fn chunk(&mut self, chunk: Bytes, last: bool, now: Instant) -> u64 {
        assert!(self.reading, "the host read a chunk that was not requested");
        assert!(!self.read_all, "the host read a chunk after the last one");
        assert!(self.unacked.len() < WINDOW, "{} chunks are unacknowledged already", self.unacked.len());
        self.reading = false;
        self.read_all = last;
        if self.unacked.is_empty() {
            self.progressed = now;
        }
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.unacked.push_back((sequence, chunk, last));
        self.sent = now;
        sequence
    }

    /// The receiver has everything below `next`. A repeated acknowledgement is no progress: a receiver whose disk is
    /// stuck still responds to resent chunks.
    pub(crate) fn acked(&mut self, next: u64, now: Instant) -> Acked {
        if next > self.next_sequence {
            return Acked::Invalid;
        }
        self.responded = now;
        while self.unacked.pop_front_if(|(sequence, ..)| *sequence < next).is_some() {
            self.progressed = now;
        }
        if self.phase == SendPhase::Streaming && self.read_all && self.unacked.is_empty() {
            self.phase = SendPhase::Installing;
            return Acked::Completely;
        }
        Acked::Partly
    }

    /// The receiver no longer needs the snapshot.
    pub(crate) fn installed(&mut self, now: Instant) {
        (self.phase, self.progressed) = (SendPhase::Installed, now);
        self.unacked.clear();
    }

    /// Counts it as progress if the receiver is still installing, or lacks fewer entries than before. The log grows
    /// meanwhile, and an installation may never end, so the caller must limit it.
    pub(crate) fn extend(&mut self, lag: u64, now: Instant) {
        match self.phase {
            SendPhase::Installing => self.progressed = self.progressed.max(self.responded),
            SendPhase::Installed if lag < self.lag_min => (self.lag_min, self.progressed) = (lag, now),
            SendPhase::Streaming | SendPhase::Installed => {}
        }
    }

    /// The action that is due, if any. `may_continue` is whether the rate limit allows more chunks.
    pub(crate) fn step(&mut self, now: Instant, may_continue: bool) -> Option<SendAction> {
        if now.since(self.progressed) >= PROGRESS_TIMEOUT {
            return Some(SendAction::Abort);
        }
        let is_resend_due = now.since(self.sent) >= RESEND_TIMEOUT;
        let chunks = match self.phase {
            SendPhase::Streaming if !may_continue => return None,
            SendPhase::Streaming if is_resend_due && !self.unacked.is_empty() => self.unacked.iter().cloned().collect(),
            SendPhase::Streaming => return self.maybe_read(),
            // A probe: a receiver ignores a chunk after the last one, but refuses it if it has lost the snapshot.
            SendPhase::Installing if is_resend_due => vec![(self.next_sequence, Bytes::new(), true)],
            SendPhase::Installing | SendPhase::Installed => return None,
        };
        self.sent = now;
        Some(SendAction::Send(chunks))
    }

    fn maybe_read(&mut self) -> Option<SendAction> {
        let is_accepted = self.unacked.front().is_none_or(|(sequence, ..)| *sequence > 0);
        if self.mark.is_none() || self.reading || self.read_all || !is_accepted || self.unacked.len() >= WINDOW {
            return None;
        }
        self.reading = true;
        Some(SendAction::Read)
    }

    /// Whether the receiver has stopped storing chunks.
    pub(crate) fn is_stalled(&self, now: Instant) -> bool {
        !self.unacked.is_empty() && now.since(self.progressed) >= SEND_STALL_TIMEOUT
    }
}

/// A snapshot this node receives.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) id: SnapshotId,
    pub(crate) from: NodeId,
    /// The replica that the sender means.
    pub(crate) to: ReplicaId,
    pub(crate) ballot: Ballot,
    pub(crate) mark: Mark,
    /// Chunks below this are handed to the host.
    handed: u64,
    /// Chunks below this are stored; `stored <= handed`.
    stored: u64,
    /// Chunks below this are acknowledged; `acknowledged <= stored`.
    acknowledged: u64,
    has_last: bool,
    pub(crate) installing: bool,
    last_received: Instant,
}

impl Incoming {
    pub(crate) fn new(id: SnapshotId, from: NodeId, to: ReplicaId, ballot: Ballot, mark: Mark, now: Instant) -> Self {
        Self {
            id,
            from,
            to,
            ballot,
            mark,
            handed: 0,
            stored: 0,
            acknowledged: 0,
            has_last: false,
            installing: false,
            last_received: now,
        }
    }

    /// Whether the chunk is the one to store now; a repeated or early one is not.
    pub(crate) fn accept(&mut self, sequence: u64, last: bool, now: Instant) -> bool {
        self.last_received = now;
        if sequence != self.handed || self.has_last {
            return false;
        }
        self.handed += 1;
        self.has_last = last;
        true
    }

    /// Records that a chunk is stored. A report from an earlier attempt at the same snapshot may be out of order.
    pub(crate) fn stored(&mut self, sequence: u64) {
        if sequence == self.stored && sequence < self.handed {
            self.stored += 1;
        }
    }

    /// Moves [`Self::next`] past the stored chunks. Returns whether it moved.
    pub(crate) fn acknowledge_stored(&mut self) -> bool {
        std::mem::replace(&mut self.acknowledged, self.stored) < self.stored
    }

    /// The chunk wanted next, for the acknowledgement.
    pub(crate) fn next(&self) -> u64 {
        self.acknowledged
    }

    /// Whether all chunks are stored.
    pub(crate) fn is_complete(&self) -> bool {
        self.has_last && self.stored == self.handed
    }

    /// Whether the sender has stopped sending.
    pub(crate) fn is_stalled(&self, now: Instant) -> bool {
        now.since(self.last_received) >= RECEIVE_STALL_TIMEOUT
    }

    /// The sender went silent before the end.
    pub(crate) fn is_abandoned(&self, now: Instant) -> bool {
        !self.installing && now.since(self.last_received) >= PROGRESS_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: Bytes = Bytes::from_static(b"rows");
    const START: Instant = Instant(0);

    /// A transfer that has sent its first chunk.
    fn outgoing(last: bool) -> Outgoing {
        let mut outgoing = Outgoing::new(SnapshotId(1), ReplicaId(2), NodeId(2), START);
        assert_eq!(outgoing.step(START, true), None, "the view is not open yet");
        outgoing.mark = Some(Mark::default());
        assert_eq!(outgoing.step(START, false), None, "the rate limit is reached");
        assert_eq!(outgoing.step(START, true), Some(SendAction::Read));
        assert_eq!(outgoing.chunk(CHUNK, last, START), 0);
        outgoing
    }

    #[test]
    fn the_window_holds_the_sender_until_the_receiver_acknowledges() {
        let mut outgoing = outgoing(false);
        assert_eq!(outgoing.step(START, true), None, "the first chunk may be refused");
        assert_eq!(outgoing.acked(1, START), Acked::Partly);
        for sequence in 1..=WINDOW as u64 {
            assert_eq!(outgoing.step(START, true), Some(SendAction::Read));
            assert_eq!(outgoing.chunk(CHUNK, false, START), sequence);
        }
        assert_eq!(outgoing.step(START, true), None);
        assert_eq!(outgoing.acked(2, START), Acked::Partly);
        assert_eq!(outgoing.step(START, true), Some(SendAction::Read));
        assert_eq!(outgoing.acked(99, START), Acked::Invalid);
    }

    #[test]
    fn a_delivered_snapshot_is_probed_until_it_is_installed() {
        let mut outgoing = outgoing(true);
        assert_eq!(outgoing.acked(1, START), Acked::Completely);
        assert_eq!(outgoing.acked(1, START), Acked::Partly);
        let probe = SendAction::Send(vec![(1, Bytes::new(), true)]);
        assert_eq!(outgoing.step(START + RESEND_TIMEOUT, false), Some(probe));
        outgoing.installed(START + RESEND_TIMEOUT);
        assert_eq!(outgoing.step(START + PROGRESS_TIMEOUT, true), None);
        assert_eq!(outgoing.step(START + RESEND_TIMEOUT + PROGRESS_TIMEOUT, true), Some(SendAction::Abort));
    }

    #[test]
    fn installing_and_catching_up_are_progress() {
        let (mut outgoing, mut now) = (outgoing(true), START);
        let mut lasts = |outgoing: &mut Outgoing, responds: bool, lag| {
            now = now + PROGRESS_TIMEOUT * 2 / 3;
            if responds {
                outgoing.acked(1, now);
            }
            outgoing.extend(lag, now);
            outgoing.step(now, true) != Some(SendAction::Abort)
        };
        let installing = [true, true, true, false, false].map(|responds| lasts(&mut outgoing, responds, 0));
        assert_eq!(installing, [true, true, true, true, false]);
        outgoing.installed(START);
        assert_eq!([90, 80, 70, 75, 70].map(|lag| lasts(&mut outgoing, true, lag)), [true, true, true, true, false]);
    }

    #[test]
    fn a_transfer_without_progress_resends_then_stalls_then_ends() {
        let mut outgoing = outgoing(true);
        let resent = START + RESEND_TIMEOUT;
        assert_eq!(outgoing.step(resent, true), Some(SendAction::Send(vec![(0, CHUNK, true)])));
        assert_eq!(outgoing.step(resent, true), None);
        assert_eq!(outgoing.acked(0, resent), Acked::Partly);
        assert!(!outgoing.is_stalled(resent));
        assert!(outgoing.is_stalled(START + SEND_STALL_TIMEOUT));
        assert_eq!(outgoing.step(START + PROGRESS_TIMEOUT, true), Some(SendAction::Abort));
    }

    #[test]
    fn the_receiver_stores_each_chunk_once_and_in_order() {
        let mut incoming = Incoming::new(SnapshotId(1), NodeId(1), ReplicaId(2), Ballot::ZERO, Mark::default(), START);
        assert!(!incoming.accept(1, false, START), "early");
        assert!(incoming.accept(0, false, START));
        assert!(!incoming.accept(0, false, START), "repeated");
        incoming.stored(0);
        incoming.stored(1);
        assert_eq!(incoming.next(), 0, "the acknowledgement waits for the rate limit");
        assert!(incoming.acknowledge_stored());
        assert_eq!(incoming.next(), 1, "chunk 1 was stored by an earlier attempt");
        assert!(incoming.accept(1, true, START));
        assert!(!incoming.accept(2, true, START), "after the end");
        assert!(!incoming.is_complete());
        incoming.stored(1);
        assert!(incoming.is_complete());
    }
}

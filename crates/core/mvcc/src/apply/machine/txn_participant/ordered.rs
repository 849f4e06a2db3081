//! Lets the queued records of ordered transactions vote and write.
//!
//! ```text
//!  prepare ─► unvoted ──its compares are certain──► voted ──finish──► committed ──no earlier conflict──► written
//!                └──────── veto, or a vote to abort ──┴── abort ─► aborted
//! ```
//!
//! Invariant: conflicting records write in the order of their revisions. A record waits only for lower revisions, and
//! advances at the first change of a conflicting one after which it can, so the queue cannot deadlock. It is examined
//! again only after a change that it [`Wait`]s for.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, Revision, Threshold};
use bytes::Bytes;
use txn::{
    CommitProtocol, Entry, Footprint, Outcome, Position, Prepare, Progress, Record, Store as _, Txn, TxnId, Vote,
    VoteKind,
};

use super::super::txn_queue::{QUEUED, Queued};
use super::super::txn_rows::decoded;
use super::super::{commits, lease_copies, split};
use super::{Advanced, Participant};
use crate::apply::cross_partition::{
    Chosen, EarlyVote, Evaluation, Part, Reads, Triggers, Wait, choose_branches, early_vote, needed_reads,
};
use crate::apply::legacy::{rules, stored_pairs};
use crate::metadata::lease::SealedCopies;
use crate::model::command::RangeRequest;
use crate::model::reject::Reject;
use crate::model::response_budget::Budget;
use crate::model::span::Span;
use crate::model::split::SplitState;
use crate::read::scan;
use crate::store::rows::deleted_bytes;
use crate::store::scan_limit;
use crate::store::state::State;

/// The records that one entry releases. A batch of the engine ends only between entries, so their size is bounded.
#[derive(Default)]
pub(super) struct Cascade {
    /// See [`TxnStep`](super::TxnStep) for these four.
    pub(super) advanced: Advanced,
    pub(super) with_reads: BTreeMap<TxnId, Bytes>,
    pub(super) is_paused: bool,
    pub(super) examined: usize,
    due: BTreeSet<Revision>,
    /// The revision of the record that the entry has prepared.
    prepared: Option<Revision>,
    /// The records that have changed, as they were before. Only [`rules::refuses_waiting_records`] needs them.
    changed: Vec<Arc<Record>>,
    /// What they have stored, written and replaced. Unlike the size of the batch, this is the same on all replicas.
    bytes: usize,
}

impl Cascade {
    fn is_full(&self) -> bool {
        self.bytes > Threshold::CascadeBytes.get()
    }
}

/// The result of examining a record.
struct Examined {
    /// The record, if it has changed.
    next: Option<Queued>,
    /// What it waits for, if it is still blocked.
    wait: Wait,
}

impl Participant<'_> {
    /// If the entry queues an end of leases, seals their copies, and returns it with the keys that it may delete. Its
    /// coordinator does not know them, and sends an empty footprint.
    pub(super) fn list_ending_keys(&mut self, entry: &Entry) -> Result<Option<Entry>, Fault> {
        let Entry::Prepare(prepare) = entry else { return Ok(None) };
        let is_new = || self.locate(prepare.txn.id).is_none() && prepare.txn.begin > self.floor();
        let is_unlisted = prepare.is_ordered() && prepare.footprint == Footprint::default() && is_new();
        if !is_unlisted || split::refuses_prepares(self.store) {
            return Ok(None);
        }
        let copies = decoded(QUEUED, prepare.operations.clone(), Part::decode)?.ends().to_vec();
        let mut keys = lease_copies::seal_and_list(&mut self.store.rows, self.leases, &copies)?;
        if keys.is_none() {
            // The listing has stopped early. A later put would vote for a lease that is gone when it writes.
            for copy in &copies {
                lease_copies::seal(&mut self.store.rows, self.leases, copy)?;
            }
        }
        if let Some(keys) = &mut keys
            && !copies.is_empty()
            && !planted(Defect::EndMissesQueuedKeys)
        {
            let ending: BTreeSet<_> = copies.iter().map(|copy| copy.id).collect();
            let attaching = self.queue.parts().flat_map(Part::puts).filter(|put| ending.contains(&put.lease));
            keys.extend(attaching.map(|put| put.key.clone()));
        }
        let footprint = SealedCopies { copies, keys }.footprint();
        Ok(Some(Entry::Prepare(Prepare { footprint, ..prepare.clone() })))
    }

    /// Follows an entry about `record`, which was open at `before`.
    pub(super) fn advance(&mut self, record: &Arc<Record>, before: Option<Revision>) -> Result<Cascade, Fault> {
        let first = match before.and_then(|revision| Some((revision, self.queue.get(revision)?))) {
            Some((_, known)) if known.record == *record => None,
            Some((revision, known)) => Some((revision, Queued { record: Arc::clone(record), ..known.clone() })),
            None => Queued::decode(record)?,
        };
        let Some((revision, queued)) = first else { return Ok(Cascade::default()) };
        let mut cascade = Cascade { prepared: before.is_none().then_some(revision), ..Cascade::default() };
        let Examined { next, wait } = self.examine(revision, &queued, &mut cascade)?;
        self.replace(revision, next.unwrap_or(queued), wait, &mut cascade);
        self.examine_due(revision, cascade)
    }

    pub(super) fn resume(&mut self) -> Result<Cascade, Fault> {
        self.examine_due(Revision(0), Cascade { due: self.queue.blocked().clone(), ..Cascade::default() })
    }

    /// Changes a record of the queue, and makes those due that wait for that.
    fn replace(&mut self, revision: Revision, next: Queued, wait: Wait, cascade: &mut Cascade) {
        cascade.due.extend(self.queue.waiting_for(revision, &next.record));
        if rules::refuses_waiting_records(self.store.version) {
            cascade.changed.extend(self.queue.get(revision).map(|before| Arc::clone(&before.record)));
        }
        self.queue.set(revision, next, wait);
    }

    /// Examines the due records after `last`, in order.
    fn examine_due(&mut self, mut last: Revision, mut cascade: Cascade) -> Result<Cascade, Fault> {
        while let Some(revision) = self.next_due(last, &cascade)? {
            if Threshold::CascadeBytes.record(cascade.is_full()) {
                // What they have waited for may be gone.
                for revision in std::mem::take(&mut cascade.due) {
                    self.queue.set_wait(revision, Wait::Any);
                }
                return Ok(Cascade { is_paused: true, ..cascade });
            }
            cascade.due.remove(&revision);
            last = revision;
            let queued = self.queue.get(revision).expect("a blocked record is queued").clone();
            match self.examine(revision, &queued, &mut cascade)? {
                Examined { next: Some(next), wait } => self.replace(revision, next, wait, &mut cascade),
                Examined { next: None, wait } => self.queue.set_wait(revision, wait),
            }
        }
        Ok(cascade)
    }

    /// The first record after `last` that may advance. A refusal depends on no earlier record, so nothing announces it.
    fn next_due(&self, last: Revision, cascade: &Cascade) -> Result<Option<Revision>, Fault> {
        let due = cascade.due.first().copied();
        if cascade.changed.is_empty() {
            return Ok(due);
        }
        let before_due = self.queue.unvoted_after(last).take_while(|(it, _)| due.is_none_or(|due| *it < due));
        for (revision, Queued { record, part }) in before_due {
            let conflicts = |changed: &Arc<Record>| {
                changed.footprint().zip(record.footprint()).is_some_and(|(one, other)| one.conflicts(other))
            };
            let is_refused = self.has_moved(part)
                || commits::refusal(self.store, self.settings, part.record(), Revision(revision.0 - 1))?.is_some();
            if is_refused && cascade.changed.iter().any(conflicts) {
                return Ok(Some(revision));
            }
        }
        Ok(due)
    }

    /// Lets a record vote and write as far as it can. If that changes it, stores it.
    fn examine(&mut self, revision: Revision, queued: &Queued, cascade: &mut Cascade) -> Result<Examined, Fault> {
        cascade.examined += 1;
        let voted = match self.maybe_vote(queued, cascade)? {
            Ok(voted) => voted,
            Err(wait) => return Ok(Examined { next: None, wait }),
        };
        let written = self.maybe_write(voted.as_ref().unwrap_or(queued), cascade)?;
        let next = written.or(voted);
        let record = &next.as_ref().unwrap_or(queued).record;
        let blocker = match record.footprint() {
            Some(footprint) if record.is_blocked() => self.queue.last_blocker(revision, footprint),
            Some(_) | None => None,
        };
        let wait = blocker.map_or(Wait::Any, Wait::Record);
        let Some(next) = next else { return Ok(Examined { next, wait }) };
        self.store_record(Arc::clone(&next.record));
        cascade.advanced.push(Arc::clone(&next.record));
        cascade.bytes += next.part.puts().map(|put| put.key.len() + put.value.len()).sum::<usize>();
        cascade.bytes += next.record.vote.as_ref().map_or(0, |vote| vote.evaluation.len());
        Ok(Examined { next: Some(next), wait })
    }

    /// Counts the pairs that a write of these keys may move to history.
    fn count_replaced(&self, footprint: &Footprint, cascade: &mut Cascade) -> Result<(), Fault> {
        for span in &*footprint.exclusive {
            let span = match span.clone() {
                txn::Span::Key(key) => Span::Key(key),
                txn::Span::Range(from, Some(end)) => Span::Range(from, end),
                txn::Span::Range(from, None) => Span::From(from),
            };
            scan::visit_headers(&self.store.rows, &span, None, &mut |key, row| {
                cascade.bytes += deleted_bytes(&key, &row);
                Ok(if cascade.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
        }
        Ok(())
    }

    /// Returns the record with its vote, unless it had one before.
    fn maybe_vote(
        &mut self,
        Queued { record, part }: &Queued,
        cascade: &mut Cascade,
    ) -> Result<Result<Option<Queued>, Wait>, Fault> {
        let Record { txn, vote: None, progress: Progress::Open { footprint, operations, position: Some(position) } } =
            &**record
        else {
            return Ok(Ok(None));
        };
        let is_new = cascade.prepared == Some(position.revision);
        let EarlyVote { evaluation, mut kind, narrowed, unread } =
            match self.certain_vote(part, footprint, position, is_new)? {
                Ok(vote) => vote,
                Err(wait) => return Ok(Err(wait)),
            };
        let mut position = position.clone();
        // The only vote is the decision, so the record needs no further entry.
        if txn.participants().len() == 1 && txn.protocol() == CommitProtocol::Parallel {
            match choose_branches([&evaluation]) {
                Ok(chosen) => position.branch = Some(chosen.encode()),
                Err(_) => kind = VoteKind::Abort,
            }
        }
        let vote = Some(Vote { revision: position.revision, evaluation: evaluation.encode(), kind });
        if kind == VoteKind::Complete && evaluation.reads.is_none() {
            self.report_reads(txn, position.revision, evaluation, &unread, cascade)?;
        }
        let position = Some(position);
        let progress = match &narrowed {
            _ if kind == VoteKind::Abort => Progress::Closed(Outcome::Aborted),
            Some(part) => Progress::Open { footprint: part.footprint(), operations: part.encode(), position },
            None => Progress::Open { footprint: footprint.clone(), operations: operations.clone(), position },
        };
        let record = Arc::new(Record { txn: txn.clone(), vote, progress });
        Ok(Ok(Some(Queued { record, part: narrowed.map_or_else(|| Arc::clone(part), Arc::new) })))
    }

    /// A refusal depends on no earlier record, so nothing wakes a record for it. It takes effect on a new record, and
    /// on one that would vote otherwise.
    fn certain_vote(
        &self,
        part: &Part,
        footprint: &Footprint,
        at: &Position,
        is_new: bool,
    ) -> Result<Result<EarlyVote, Wait>, Fault> {
        // An earlier attempt or copy of the same request must finish first.
        let repeated = part.record().filter(|record| self.queue.may_write(at.revision, record));
        let refusal = match repeated {
            _ if self.has_moved(part) => Some(Reject::Moved),
            Some(_) => None,
            None => commits::refusal(self.store, self.settings, part.record(), Revision(at.revision.0 - 1))?,
        };
        let refusing = refusal.map(|reject| EarlyVote::refusing(part, reject));
        if (is_new || rules::refuses_waiting_records(self.store.version))
            && let Some(refusing) = refusing
        {
            return Ok(Ok(refusing));
        }
        if let Some(record) = repeated {
            let changed = vec![txn::Span::Key(record.key.clone())];
            return Ok(Err(Wait::Triggers(Triggers { changed, ..Triggers::default() })));
        }
        // Until it votes, an end can be vetoed, so that one stalled transaction does not keep all its leases alive.
        if !part.ends().is_empty()
            && let Some(blocker) = self.queue.last_blocker(at.revision, footprint)
        {
            return Ok(Err(Wait::Record(blocker)));
        }
        let earlier =
            self.queue.earlier_writes(if planted(Defect::VoteIgnoresQueue) { Revision(0) } else { at.revision });
        let state = self.state_before(at.revision);
        let vote = early_vote(&self.store.rows, &state, self.store.version, part, &earlier, at.fails_early)?;
        Ok(vote.map(|vote| refusing.unwrap_or(vote)))
    }

    /// Reports a vote with the reads that it lacks, unless they are large or slow. No earlier record may change them.
    fn report_reads(
        &mut self,
        txn: &Txn,
        revision: Revision,
        evaluation: Evaluation,
        unread: &[RangeRequest],
        cascade: &mut Cascade,
    ) -> Result<(), Fault> {
        if self.store.state().is_retired() {
            return Ok(());
        }
        let granted = (Threshold::VoteBytes.get() / txn.participants().len()).min(*self.read_bytes_left);
        let mut budget = Budget::new(granted);
        // A sealed store refuses reads, but it is complete for the records that voted before the seal.
        let state = State { split: SplitState::Unused, ..self.state_before(revision) };
        let read = || Reads::of_partition(&self.store.rows, &state, unread, &mut budget);
        let (reads, scanned) = scan_limit::metered(scan_limit::BRIEF_BYTES.min(*self.read_bytes_left), read);
        let reads = reads.transpose()?.flatten();
        *self.read_bytes_left -= scanned.max(granted - budget.left());
        if !Threshold::VoteBytes.record(reads.is_none()) {
            cascade.with_reads.insert(txn.id, Evaluation { reads, ..evaluation }.encode());
        }
        Ok(())
    }

    fn maybe_write(
        &mut self,
        Queued { record, part }: &Queued,
        cascade: &mut Cascade,
    ) -> Result<Option<Queued>, Fault> {
        let Some(footprint) = record.footprint() else { return Ok(None) };
        let Some(Outcome::Committed { revision, branch }) = record.decided() else { return Ok(None) };
        let is_blocked = match planted(Defect::WritePassesReader) {
            true => self.queue.blocks(revision, &super::super::planted::as_reader(footprint)),
            false => self.queue.blocks(revision, footprint),
        };
        if is_blocked && !planted(Defect::FinishOutOfOrder) {
            return Ok(None);
        }
        let chosen = decoded(QUEUED, branch.clone(), Chosen::decode)?;
        let mut closed = record.closed(Outcome::Committed { revision, branch });
        if let Some(vote) = closed.vote.as_mut().filter(|vote| vote.kind == VoteKind::Incomplete) {
            let early = decoded(QUEUED, vote.evaluation.clone(), Evaluation::decode)?;
            if early.reads.is_none() {
                self.report_reads(&record.txn, revision, early, &needed_reads(part.chosen(&chosen)), cascade)?;
            } else {
                let (view, state) = (&self.store.rows, self.state_before(revision));
                let complete = stored_pairs::complete(view, &state, self.store.version, part, &chosen, early)?;
                vote.evaluation = complete.encode();
            }
            vote.kind = VoteKind::Complete;
        }
        // The count only decides whether later records advance.
        if self.queue.blocked().last().is_some_and(|last| *last > revision) {
            self.count_replaced(footprint, cascade)?;
        }
        self.commit(part, &chosen, revision)?;
        Ok(Some(Queued { record: Arc::new(closed), part: Arc::clone(part) }))
    }

    /// The state as a record sees it. No later command has written its keys.
    const fn state_before(&self, revision: Revision) -> State {
        State { revision: Revision(revision.0 - 1), ahead: 0, ..*self.store.state() }
    }
}

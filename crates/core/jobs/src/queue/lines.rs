//! Finds the first task of each key that has no run. The due tasks of a key wait in its *line*, so that a pool reads
//! one of them at a time, and passes over the others.
//!
//! Invariant: every line is known, is ahead of the sweep in progress, is left to a further sweep, or has a change that
//! the host has yet to report. A line takes one turn at a time, in the order in which the lines were found free.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use mvcc::{KeyValue, RangeRequest, RangeResult};

use crate::keys::{self, LaneKeys};
use crate::task::IdleTask;
use crate::txn;

/// The most lines that are known. Beyond half of this, a line is forgotten after its turn, to make space for others.
const KNOWN_MAX: usize = 4096;
/// The keys that one step of a sweep reads.
const SWEEP_KEYS: usize = 128;
/// The most tasks that one scan returns, and as many whose last run was lost.
const HEADS_MAX: usize = 128;

/// What one worker pool knows about the lines of its queue.
#[derive(Debug, Default)]
pub(super) struct Lines {
    /// By their keys.
    known: BTreeMap<String, Line>,
    /// The keys of those that are [`Head::Unknown`], in the order in which they are read.
    unknown: VecDeque<String>,
    /// Where the sweep over all lines continues.
    sweep_from: Option<Bytes>,
    needs_sweep: bool,
    turns: u64,
}

#[derive(Debug)]
struct Line {
    /// No task of the line is before this. A read from its start would step over the tombstones of all claimed tasks.
    from: Bytes,
    head: Head,
}

#[derive(Debug)]
enum Head {
    Unknown,
    /// The scan in flight reads it.
    Reading,
    /// A task with this key is running.
    Busy,
    /// This task may be claimed, in the turn with this number.
    Free(u64, Box<IdleTask>),
}

/// The part of a scan that concerns lines.
#[derive(Debug)]
pub(super) struct LineScan {
    /// The key and the cursor of each line to read.
    lines: Vec<(String, Bytes)>,
    sweep_from: Option<Bytes>,
}

impl Lines {
    /// Reads everything again, in case a change was missed.
    pub(super) fn rewind(&mut self) {
        self.needs_sweep = true;
        let waiting = self.known.iter().filter(|(_, line)| matches!(line.head, Head::Reading | Head::Busy));
        for key in waiting.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.invalidate(&key);
        }
    }

    /// Takes a change below [`LaneKeys::key_slots`]. Returns the number of the task, unless it is that of a slot.
    pub(super) fn on_change(&mut self, lane: &LaneKeys, changed: &Bytes) -> Option<u32> {
        let (key, queued) = lane.read_in_line(changed)?;
        let Some(queued) = queued else {
            self.invalidate(&key);
            return None;
        };
        match self.known.get_mut(&key) {
            Some(line) => {
                let is_first = *changed <= line.from;
                if is_first {
                    line.from.clone_from(changed);
                }
                if is_first || matches!(line.head, Head::Reading) {
                    self.invalidate(&key);
                }
            }
            None => {
                let are_all_known = self.sweep_from.is_none() && !self.needs_sweep;
                let from = if are_all_known { changed.clone() } else { lane.in_line(&key, 0, "") };
                self.insert_unknown(&key, from);
            }
        }
        Some(keys::number_of(&queued.id))
    }

    /// Makes a later scan read a known line again.
    pub(super) fn invalidate(&mut self, key: &str) {
        let is_crowded = self.known.len() > KNOWN_MAX / 2;
        let Some(line) = self.known.get_mut(key).filter(|line| !matches!(line.head, Head::Unknown)) else { return };
        if is_crowded {
            self.known.remove(key);
            self.needs_sweep = true;
        } else {
            line.head = Head::Unknown;
            self.unknown.push_back(key.to_owned());
        }
    }

    /// Begins a scan with at most this many reads.
    pub(super) fn scan(&mut self, lane: &LaneKeys, reads_max: usize) -> LineScan {
        let mut lines = Vec::new();
        for key in self.unknown.drain(..self.unknown.len().min(reads_max.saturating_sub(1) / 2)) {
            let Some(line) = self.known.get_mut(&key) else { continue };
            line.head = Head::Reading;
            lines.push((key, line.from.clone()));
        }
        if self.sweep_from.is_none() && std::mem::take(&mut self.needs_sweep) {
            self.sweep_from = Some(lane.key_slots());
        }
        let sweep_from = if self.has_space() { self.sweep_from.clone() } else { None };
        LineScan { lines, sweep_from }
    }

    /// Takes the responses to [`LineScan::reads`].
    pub(super) fn read(&mut self, lane: &LaneKeys, scan: &LineScan, next: &mut dyn FnMut() -> RangeResult) {
        for (key, _) in &scan.lines {
            let is_busy = !next().kvs.is_empty();
            let first = next().kvs.pop();
            if !self.known.get(key).is_some_and(|line| matches!(line.head, Head::Reading)) {
                continue;
            }
            self.known.remove(key);
            if let Some(first) = first {
                self.insert(lane, key, &first, is_busy);
            }
        }
        if scan.sweep_from.is_some() {
            self.sweep(lane, &next());
        }
    }

    /// The tasks that may be claimed, in the order of their turns.
    pub(super) fn heads(&self) -> Vec<IdleTask> {
        let mut free: Vec<_> = self.free().collect();
        free.sort_unstable_by_key(|(turn, _)| *turn);
        // Those start one at a time, and would otherwise hide the others.
        let (lost, others): (Vec<_>, Vec<_>) = free.into_iter().partition(|(_, idle)| idle.past.was_lost);
        let first = [others, lost].into_iter().flat_map(|heads| heads.into_iter().take(HEADS_MAX));
        first.map(|(_, idle)| idle.clone()).collect()
    }

    /// Whether a further scan may find further tasks, even without a change.
    pub(super) fn has_more(&self) -> bool {
        let may_sweep = (self.sweep_from.is_some() || self.needs_sweep) && self.has_space();
        may_sweep || !self.unknown.is_empty() || self.free().nth(HEADS_MAX).is_some()
    }

    fn free(&self) -> impl Iterator<Item = (u64, &IdleTask)> {
        self.known.values().filter_map(|line| match &line.head {
            Head::Free(turn, idle) => Some((*turn, &**idle)),
            Head::Unknown | Head::Reading | Head::Busy => None,
        })
    }

    fn has_space(&self) -> bool {
        self.known.len() + SWEEP_KEYS <= KNOWN_MAX
    }

    fn sweep(&mut self, lane: &LaneKeys, found: &RangeResult) {
        // The key of the last slot, and that of the last task.
        let mut busy = None;
        let mut visited = None;
        self.sweep_from = None;
        for kv in &found.kvs {
            let mut next = Bytes::from([&kv.key[..], &[0]].concat());
            match lane.read_in_line(&kv.key) {
                None => {}
                Some((key, None)) => {
                    // The line must not be seen without its slot.
                    next = kv.key.clone();
                    busy = Some(key);
                }
                Some((key, Some(_))) => {
                    next = txn::end_of(&lane.blocked_by(&key));
                    if visited.as_ref() != Some(&key) {
                        self.on_swept(lane, &key, kv, busy.as_ref() == Some(&key));
                    }
                    visited = Some(key);
                }
            }
            self.sweep_from = found.more.then_some(next);
        }
    }

    fn on_swept(&mut self, lane: &LaneKeys, key: &str, first: &KeyValue, is_busy: bool) {
        match self.known.get(key) {
            Some(line) if first.key < line.from => drop(self.on_change(lane, &first.key)),
            Some(_) => {}
            // The release of the slot may have been reported before the line was known.
            None if is_busy => self.insert_unknown(key, first.key.clone()),
            None => self.insert(lane, key, first, false),
        }
    }

    fn insert(&mut self, lane: &LaneKeys, key: &str, first: &KeyValue, is_busy: bool) {
        // The next sweep finds the tasks behind a malformed key.
        let Some(idle) = IdleTask::read_in_line(lane, first) else { return };
        self.turns += 1;
        let head = if is_busy { Head::Busy } else { Head::Free(self.turns, Box::new(idle)) };
        self.known.insert(key.to_owned(), Line { from: first.key.clone(), head });
    }

    fn insert_unknown(&mut self, key: &str, from: Bytes) {
        self.known.insert(key.to_owned(), Line { from, head: Head::Busy });
        self.invalidate(key);
    }
}

impl LineScan {
    pub(super) fn reads(&self, lane: &LaneKeys) -> Vec<RangeRequest> {
        let mut reads = Vec::new();
        for (key, from) in &self.lines {
            reads.push(RangeRequest { key: lane.key_slot(key, 0), keys_only: true, ..RangeRequest::default() });
            reads.push(txn::uncounted(from.clone(), txn::end_of(&lane.blocked_by(key)), 1));
        }
        let sweep = |from| txn::uncounted(from, txn::end_of(&lane.key_slots()), SWEEP_KEYS);
        reads.extend(self.sweep_from.clone().map(sweep));
        reads
    }
}

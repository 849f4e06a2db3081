//! Verifies that every task is accounted for exactly once, by reading all keys of a job at one revision.
//!
//! Invariant: the check does not trust the steps that wrote the keys. It compares counts, slots and states with each
//! other.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mvcc::{KeyValue, RangeRequest};

use crate::count::Counts;
use crate::keys::{Entry, LaneKeys, State};
use crate::record::{Damaged, Holder, JobRecord, JobState, decode};
use crate::txn;

/// Problems that are listed; more are only counted.
const SHOWN_MAX: usize = 20;
/// Keys of one page.
pub const PAGE: usize = 10_000;

/// A check in progress.
#[derive(Debug)]
pub struct Check {
    record: JobRecord,
    lanes: Vec<LaneKeys>,
    /// States of each task that were found, by index.
    states: Vec<u8>,
    /// Whether the task itself was found.
    tasks: Vec<bool>,
    counts: Counts,
    /// The slots that running tasks claim to hold, by key.
    held: BTreeMap<Bytes, u32>,
    /// The slots that exist, with the task named in their value.
    slots: BTreeMap<Bytes, Bytes>,
    /// Runs by the key of their session.
    sessions: BTreeMap<Bytes, Vec<KeyValue>>,
    /// How many tasks run with each key.
    keys: BTreeMap<String, u32>,
    alive: BTreeSet<Bytes>,
    problems: Vec<String>,
    more: usize,
}

/// What a check found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// Tasks by state.
    pub counts: Counts,
    /// What is wrong; empty if nothing is.
    pub problems: Vec<String>,
    /// Problems that are not listed.
    pub more: usize,
    /// Runs whose session has expired, and which a reaper has yet to reclaim.
    pub lost_runs: Vec<KeyValue>,
}

impl Check {
    /// A check of this job, as it was read.
    #[must_use]
    pub fn new(record: JobRecord) -> Self {
        let count = record.job.tasks as usize;
        Self {
            lanes: record.lane_keys(),
            record,
            states: vec![0; count],
            tasks: vec![false; count],
            counts: Counts::default(),
            held: BTreeMap::new(),
            slots: BTreeMap::new(),
            sessions: BTreeMap::new(),
            keys: BTreeMap::new(),
            alive: BTreeSet::new(),
            problems: Vec::new(),
            more: 0,
        }
    }

    /// What to read, page by page, at one revision: all keys of the job, then slots and sessions of its lanes. Values
    /// matter only where `true`.
    #[must_use]
    pub fn ranges(&self) -> Vec<(RangeRequest, bool)> {
        let of = |lane: &LaneKeys| {
            let running = lane.group(crate::keys::Group::Running);
            let all = lane.all();
            let (before, after) = (running.clone(), txn::end_of(&running));
            [
                (txn::first(all.clone(), before, PAGE), false),
                (txn::first_of(running, PAGE), true),
                (txn::first(after, txn::end_of(&all), PAGE), false),
                (txn::first_of(lane.key_slots(), PAGE), true),
                (txn::first_of(lane.sessions(), PAGE), false),
            ]
        };
        self.lanes.iter().flat_map(of).collect()
    }

    fn report_problem(&mut self, problem: String) {
        if self.problems.len() < SHOWN_MAX { self.problems.push(problem) } else { self.more += 1 }
    }

    /// Takes one key into account.
    pub fn see(&mut self, kv: &KeyValue) {
        if self.lanes.iter().any(|lane| lane.read_session(&kv.key).is_some()) {
            self.alive.insert(kv.key.clone());
        } else if let Some(lane) = self.lanes.iter().find(|lane| lane.read_key_slot(&kv.key).is_some()) {
            let name = format!("{}/", lane.job());
            if kv.value.starts_with(name.as_bytes()) {
                self.slots.insert(kv.key.clone(), kv.value.clone());
            }
        } else {
            let found = self.lanes.iter().find_map(|lane| Some((lane.clone(), lane.read(&kv.key)?)));
            match found {
                Some((lane, entry)) => self.visit_entry(&lane, entry, kv),
                None => self.report_problem(format!("{} is not a valid job key", kv.key.escape_ascii())),
            }
        }
    }

    fn visit_entry(&mut self, lane: &LaneKeys, entry: Entry, kv: &KeyValue) {
        match entry {
            Entry::Load | Entry::Open => {}
            Entry::Slot(_) => drop(self.slots.insert(kv.key.clone(), Bytes::new())),
            Entry::Repeated(reason, ..) => *self.counts.of_repeated(reason) += 1,
            Entry::Task(index) => match self.tasks.get_mut(index as usize) {
                Some(found) => *found = true,
                None => self.report_problem(format!("task {index:08x} is beyond the job's task count")),
            },
            Entry::State(state, index) => {
                *self.counts.of(state.group()) += 1;
                match self.states.get_mut(index as usize) {
                    Some(found) => *found = found.saturating_add(1),
                    None => {
                        self.report_problem(format!("task {index:08x} has a state and is beyond the job's task count"))
                    }
                }
                if self.lanes.len() > 1 && self.record.lane_of(index) != *lane {
                    self.report_problem(format!("task {index:08x} is in the wrong lane"));
                }
                if state == State::Running {
                    self.visit_run(lane, index, kv);
                }
            }
        }
    }

    fn visit_run(&mut self, lane: &LaneKeys, index: u32, kv: &KeyValue) {
        let holder: Result<Holder, Damaged> = decode(kv);
        let holder = match holder {
            Ok(holder) => holder,
            Err(damaged) => return self.report_problem(damaged.to_string()),
        };
        let job_slot = holder.slots.job.map(|number| lane.job_slot(number));
        let key_slot = holder.past.key.as_ref().zip(holder.slots.key);
        let key_slot = key_slot.map(|(key, number)| lane.key_slot(key, number));
        for slot in job_slot.into_iter().chain(key_slot) {
            if let Some(other) = self.held.insert(slot.clone(), index) {
                let slot = slot.escape_ascii();
                self.report_problem(format!("tasks {other:08x} and {index:08x} both hold the slot {slot}"));
            }
        }
        self.sessions.entry(lane.session(&holder.session)).or_default().push(kv.clone());
        if let Some(key) = holder.past.key {
            *self.keys.entry(key).or_default() += 1;
        }
    }

    /// The verdict, after all keys have been read.
    #[must_use]
    pub fn finish(mut self) -> Verdict {
        let states = std::mem::take(&mut self.states);
        for (index, found) in states.iter().enumerate().filter(|(_, found)| **found != 1) {
            self.report_problem(format!("task {index:08x} is in {found} states, not in one"));
        }
        let tasks = std::mem::take(&mut self.tasks);
        for (index, _) in tasks.iter().enumerate().filter(|(_, found)| !**found) {
            self.report_problem(format!("task {index:08x} is missing"));
        }
        let (held, slots) = (std::mem::take(&mut self.held), std::mem::take(&mut self.slots));
        for (slot, index) in held.iter().filter(|(slot, _)| !slots.contains_key(*slot)) {
            self.report_problem(format!("task {index:08x} runs without its slot {}", slot.escape_ascii()));
        }
        for slot in slots.keys().filter(|slot| !held.contains_key(*slot)) {
            self.report_problem(format!("the slot {} is held by no running task", slot.escape_ascii()));
        }
        if self.record.job.rules.limit.is_some_and(|limit| self.counts.running > u64::from(limit)) {
            self.report_problem(format!("{} tasks run, which is above the limit", self.counts.running));
        }
        let key_limit = self.record.job.rules.key_limit;
        for (key, count) in std::mem::take(&mut self.keys).into_iter().filter(|(_, count)| *count > key_limit) {
            self.report_problem(format!("{count} tasks with the key {key:?} run, which is above its limit"));
        }
        if self.record.job.state == JobState::Ended {
            if self.counts.left() > 0 {
                self.report_problem(format!("the job has ended, and {} tasks are not final", self.counts.left()));
            }
            if self.record.job.report != Some(self.counts) {
                self.report_problem("the job's report does not match the states of its tasks".to_owned());
            }
        }
        let lost = self.sessions.iter().filter(|(session, _)| !self.alive.contains(*session));
        let lost_runs = lost.flat_map(|(_, runs)| runs).cloned().collect();
        Verdict { counts: self.counts, problems: self.problems, more: self.more, lost_runs }
    }
}

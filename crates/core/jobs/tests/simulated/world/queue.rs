//! Simulates a queue whose pools never poll: they find tasks only through late and reordered notifications.
//!
//! A run has many short bursts, after each of which the queue must drain. A later change would hide a lost wake-up.

use std::collections::BTreeSet;

use base::Revision;
use jobs::Layout;
use jobs::keys::{self, Group};
use jobs::queue::addition::Addition;
use jobs::queue::definition::{self, Settings};
use jobs::queue::status::{self, TaskStatus};
use jobs::queue::{backlog, expiry};
use jobs::{JobState, LaneKeys, Query, job, txn};

use super::{Event, NAME, World};
use crate::store::{Planted, Store, effect, effects};

const BURSTS: usize = 25;
const ACTIONS: usize = 6;
const DRAIN_TIMEOUT_MS: u64 = 600_000;

impl World {
    /// Runs a queue with one or two lanes and up to three processes, and returns how many tasks were committed.
    pub(crate) fn run_queue(seed: u64) -> Result<usize, String> {
        let mut world = Self::empty(seed, Store::new(vec![LaneKeys::new("none", "0000")], Planted::Nothing));
        let settings = Settings {
            tries: 2,
            pause_ms: 50,
            timeout_ms: 60_000,
            lanes: 1 + (seed % 2) as u32,
            ..Settings::default()
        };
        world.store.apply(
            definition::open(NAME, None, &settings, Layout::Version7, world.now).expect("valid").expect("a new queue"),
        );
        for _ in 0..=seed % 3 {
            world.start();
        }
        world.at(500, Event::Keep);
        for _ in 0..BURSTS {
            for _ in 0..ACTIONS {
                world.act();
                let pause_ms = 1 << world.prng.below(7);
                world.advance(pause_ms);
            }
            world.drain()?;
        }
        let committed = world.check_tasks()?;
        world.check_expiry()?;
        Ok(committed)
    }

    fn act(&mut self) {
        let record = self.record();
        if record.job.state == JobState::Paused {
            self.store.apply(job::open(&record, self.now));
            return;
        }
        let recent = self.tasks.saturating_sub(1 + self.prng.below(3) as u32);
        let task = self.task_status(recent);
        let step = match self.prng.below(16) {
            0 => return self.hurt(),
            1 => Some(job::pause(&record, self.now)),
            2 => Some(job::retry(&record, false, self.now)),
            3 | 4 => task.and_then(|task| task.cancel()),
            5 | 6 => task.and_then(|task| task.retry(self.now)),
            kind => {
                for _ in 0..if kind == 7 { 5 } else { 1 } {
                    self.add_task();
                }
                None
            }
        };
        if let Some(step) = step {
            self.send((0, 0, Some(0)), step);
        }
    }

    /// The clock of the producer's member is off by up to a second, so the task may be behind the pools' cursors.
    fn add_task(&mut self) {
        let delay_ms = self.prng.below(2) * self.prng.below(2000);
        let now_ms = self.now - 1000 + self.prng.below(2000);
        let layout = if self.prng.below(4) == 0 { Layout::Version6 } else { Layout::Version7 };
        let step =
            Addition { id: id(self.tasks), delay_ms, ..Addition::default() }.step(&self.record(), layout, now_ms);
        self.store.apply(step.expect("valid"));
        self.tasks += 1;
    }

    pub(super) fn task_status(&mut self, number: u32) -> Option<TaskStatus> {
        status::Lookup::new(&self.record(), &id(number)).run(|read| self.store.apply(read)).expect("readable")
    }

    /// Runs the events of a period, except for further faults of processes.
    pub(super) fn advance(&mut self, period_ms: u64) {
        let end = self.now + period_ms;
        self.notify();
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((now, _), event) = entry.remove_entry();
            self.now = now;
            if !matches!(event, Event::Hurt) {
                self.step(event);
                self.notify();
            }
        }
        self.now = end;
    }

    fn notify(&mut self) {
        let changed = std::mem::take(&mut self.store.changed);
        if changed.is_empty() {
            return;
        }
        let processes: Vec<_> = self.processes.keys().copied().collect();
        for (pool, lane) in self.record().lane_keys().iter().enumerate() {
            let keys: BTreeSet<_> = changed.range(lane.all()..txn::end_of(&lane.all())).cloned().collect();
            if keys.is_empty() {
                continue;
            }
            for &process in &processes {
                let delay = self.prng.below(10);
                self.at(delay, Event::Changes(process, pool, keys.clone()));
            }
        }
    }

    pub(super) fn drain(&mut self) -> Result<(), String> {
        let deadline = self.now + DRAIN_TIMEOUT_MS;
        loop {
            let record = self.record();
            if record.job.state == JobState::Paused {
                self.store.apply(job::open(&record, self.now));
            }
            let left = backlog::Count::new(&record, self.now).run(|read| self.store.apply(read));
            if left.ready + left.delayed + left.running == 0 {
                return Ok(());
            }
            if self.now > deadline {
                let pools: Vec<_> = self.processes.values().map(|process| &process.pools).collect();
                return Err(format!("the queue is {} and does not drain: {left:?}, {pools:?}", record.job.state));
            }
            self.advance(500);
        }
    }

    fn check_tasks(&mut self) -> Result<usize, String> {
        let found = effects(&self.store);
        for number in 0..self.tasks {
            let name = id(number);
            let task = self.task_status(number).filter(TaskStatus::is_finished);
            let task = task.ok_or_else(|| format!("{name} is lost"))?;
            let index = keys::number_of(&name);
            let state = task.state(self.now);
            let written = found.get(&effect(index)).copied().unwrap_or(0);
            if written != i64::from(state == Group::Committed) {
                return Err(format!("{name} is {state:?}, but its effect was written {written} times"));
            }
            let token = Revision(task.past.queued.expect("a task of a queue").position.cast_signed());
            if state == Group::Committed && self.refused.contains(&(index, token)) {
                return Err(format!("the result of {name} was refused, but it is committed"));
            }
        }
        Ok(found.len())
    }

    /// Cancels the failed tasks and expires all, which must leave only the two keys of each lane.
    pub(super) fn check_expiry(&mut self) -> Result<(), String> {
        let record = self.record();
        // The last shared claims are closed by their pools, or by the reaper.
        self.advance(2 * record.job.rules.timeout_ms);
        // A delayed request may have paused the queue meanwhile.
        self.drain()?;
        for number in 0..self.tasks {
            let step = self.task_status(number).and_then(|task| task.cancel());
            self.store.apply(step.unwrap_or_default());
        }
        let mut sweep = expiry::Sweep::new(&record, Revision(i64::MAX));
        while let Some(read) = sweep.request() {
            if let Some(step) = sweep.step(self.store.apply(read).1) {
                self.store.apply(step);
            }
        }
        for lane in record.lane_keys() {
            let left: Vec<_> = self.store.range(&txn::first_of(lane.all(), 0)).into_iter().map(|kv| kv.key).collect();
            if left != [lane.lane_count(), lane.open()] {
                return Err(format!("the expiry has left {left:?}"));
            }
        }
        Ok(())
    }
}

pub(super) fn id(number: u32) -> String {
    format!("task-{number}")
}

//! Simulates a queue with a limit, whose producers add, replace and cancel a few tasks with a few keys.
//!
//! After each burst the queue must drain, and each task must have ended as its last request says.

use std::collections::BTreeMap;

use bytes::Bytes;
use jobs::keys::Group;
use jobs::queue::addition::{Action, Addition, Known, Step};
use jobs::queue::definition::{self, Settings};
use jobs::queue::listing::{Listing, Selection};
use jobs::queue::replacements::Search;
use jobs::queue::status::Lookup;
use jobs::{JobRecord, LaneKeys, Layout, Query, txn};
use mvcc::Op;

use super::queue::id;
use super::{Event, NAME, World};
use crate::store::{Planted, Store};

const BURSTS: usize = 12;
const REQUESTS: usize = 25;
const TASKS: u32 = 12;

impl World {
    pub(crate) fn run_steered_queue(seed: u64, planted: Planted) -> Result<(), String> {
        let mut world = Self::empty(seed, Store::new(vec![LaneKeys::new(NAME, &format!("{NAME}:0"))], planted));
        world.tasks = TASKS;
        let limit = Some(3 * (seed % 2) as u32);
        let settings = Settings { tries: 100, pause_ms: 50, timeout_ms: 60_000, limit, ..Settings::default() };
        world.store.apply(definition::open(NAME, None, &settings, Layout::Version7, 0).expect("valid").expect("new"));
        for _ in 0..3 {
            world.start();
        }
        world.at(500, Event::Keep);
        // The last payload of each task, or `None` after its cancellation.
        let mut wanted = BTreeMap::new();
        for _ in 0..BURSTS {
            for _ in 0..REQUESTS {
                world.steer(&mut wanted);
            }
            world.hurt();
            world.drain()?;
            if let Some(violation) = world.store.violations.pop() {
                return Err(violation);
            }
            world.check_wanted(&wanted)?;
        }
        world.check_expiry()
    }

    /// The reaper's part. Its steps may be late, or get lost.
    pub(super) fn replace_tasks(&mut self, record: &JobRecord) {
        for id in Search::new(record).run(|read| self.store.apply(read)) {
            let task = Lookup::new(record, &id).run(|read| self.store.apply(read)).expect("readable");
            if let Some(step) = task.and_then(|task| task.replace()) {
                self.send((0, 0, Some(0)), step);
            }
        }
    }

    /// Sends one request, as a member does. Time passes between its read and its write.
    fn steer(&mut self, wanted: &mut BTreeMap<u32, Option<Bytes>>) {
        let record = self.record();
        let number = self.prng.below(TASKS.into()) as u32;
        let addition = Addition {
            id: id(number),
            payload: self.next.to_string().into(),
            delay_ms: self.prng.below(2) * self.prng.below(200),
            key: [None, None, Some("a/b"), Some("c")][self.prng.below(4) as usize].map(str::to_owned),
            action: if self.prng.below(6) == 0 { Action::Cancel } else { Action::Replace },
        };
        let task = self.task_status(number);
        let step =
            addition.step_for(task.as_ref().map_or(Known::Nothing, Known::Task), &record, Layout::Version7, self.now);
        let mut request = txn::always(vec![Op::Txn(step.expect("valid"))]);
        let pause_ms = self.prng.below(20);
        self.advance(pause_ms);
        if self.store.try_apply(request.clone()).is_none() {
            let task = self.task_status(number).expect("only a task can be in the way");
            let known = if self.prng.below(2) == 0 { Known::Task(&task) } else { Known::Contended(&task) };
            let step = Step::all(&mut request.success).remove(0);
            assert_eq!(step.correct(known, &record, Layout::Version7), Ok(true));
            self.store.apply(request);
        }
        let is_committed = self.task_status(number).is_none_or(|task| task.state(0) == Group::Committed);
        match addition.action {
            Action::Cancel if is_committed => {}
            Action::Cancel => drop(wanted.insert(number, None)),
            Action::Add | Action::Replace => drop(wanted.insert(number, Some(addition.payload))),
        }
    }

    fn check_wanted(&mut self, wanted: &BTreeMap<u32, Option<Bytes>>) -> Result<(), String> {
        let listing = Listing::new(&self.record(), Selection::All, b"", false, self.now).expect("the first page");
        let (_, result) = self.store.apply(listing.request());
        let listed = listing.read(result).tasks;
        for (number, payload) in wanted {
            let task = self.task_status(*number).ok_or_else(|| format!("task {number} is lost"))?;
            let ended = (task.state(self.now), &task.result[..]);
            let expected = payload.as_ref().map_or((Group::Cancelled, &b""[..]), |payload| (Group::Committed, payload));
            if ended != expected {
                return Err(format!(
                    "task {number} has not ended as its last request says: {ended:?}, not {expected:?}"
                ));
            }
            let count = listed.iter().filter(|it| it.id == task.id && task.is_listed_at(&it.key)).count();
            if count != 1 {
                return Err(format!("task {number} is listed {count} times"));
            }
        }
        Ok(())
    }
}

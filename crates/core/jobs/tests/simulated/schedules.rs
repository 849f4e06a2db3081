//! A schedule under changing leaders, failing members and arbitrarily skewed clocks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Instant, Prng, Revision};
use jobs::schedule::{self, Missed, Overlap, Schedule};
use jobs::{Clock, LaneKeys, Rules, cron, keys, reaper, txn};
use mvcc::Txn;

use crate::store::{Planted, Store};

const HOUR_MS: u64 = 3_600_000;
const START_MS: u64 = 500_000 * HOUR_MS + 1;
const HOURS: u64 = 200;
const MEMBERS: usize = 3;
/// The maximum skew of correct clocks.
const ERROR_MS: u64 = 200;

/// A defect in the member that evaluates the schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Nothing,
    /// The leader goes by its own clock.
    OwnClock,
    /// The next time follows from now, not from the last one.
    FromNow,
}

pub(crate) struct Planner {
    store: Store,
    prng: Prng,
    now_ms: u64,
    /// How much each member's clock is ahead.
    ahead_ms: [i64; MEMBERS],
    /// Steps that are still in flight.
    late: VecDeque<Txn>,
    /// Each job with the revisions at which it was made.
    made: BTreeMap<String, BTreeSet<Revision>>,
    fault: Fault,
}

impl Planner {
    pub(crate) fn new(seed: u64, fault: Fault) -> Self {
        let mut store = Store::new(vec![LaneKeys::new("none", "0000")], Planted::Nothing);
        let schedule = Schedule {
            every_ms: None,
            cron: "@hourly".to_owned(),
            zone: "UTC".to_owned(),
            missed: Missed::All,
            overlap: Overlap::Allow,
            rules: Rules::default(),
            from_keys: None,
        };
        store.apply(schedule::save("s", &schedule, b"7"));
        let prng = Prng::new(seed);
        let (late, made) = (VecDeque::new(), BTreeMap::new());
        Self { store, prng, now_ms: START_MS, ahead_ms: [0; MEMBERS], late, made, fault }
    }

    /// Runs the simulation, and checks the jobs that were created.
    pub(crate) fn run(mut self) -> Result<(), String> {
        // The schedule begins when the first step arrives.
        for _ in 0..20 {
            self.fire(0)?;
        }
        let end_ms = START_MS + HOURS * HOUR_MS;
        while self.now_ms < end_ms {
            // The next check usually comes soon, and occasionally after hours.
            let pause = if self.prng.below(30) == 0 { 9 * HOUR_MS } else { HOUR_MS / 3 };
            self.now_ms += self.prng.below(pause);
            self.set_a_clock();
            // Two may lead for a moment.
            for _ in 0..=self.prng.below(2) {
                let leader = self.prng.below(MEMBERS as u64) as usize;
                self.fire(leader)?;
            }
            self.forget();
        }
        self.ahead_ms = [0; MEMBERS];
        // Each step makes up for one hour, and some get lost.
        for _ in 0..3 * HOURS {
            self.fire(0)?;
        }
        self.judge(end_ms)
    }

    /// One clock at a time is arbitrary, and the others are nearly right.
    fn set_a_clock(&mut self) {
        let wrong = self.prng.below(2 * MEMBERS as u64) as usize;
        for member in 0..MEMBERS {
            let most = if member == wrong { 100_000 * HOUR_MS } else { ERROR_MS };
            self.ahead_ms[member] = self.prng.below(2 * most) as i64 - most as i64;
        }
    }

    fn time_of(&mut self, leader: usize) -> Option<u64> {
        let own = self.now_ms.saturating_add_signed(self.ahead_ms[leader]);
        if self.fault == Fault::OwnClock {
            return Some(own);
        }
        let others = (0..MEMBERS).filter(|member| *member != leader);
        let ahead: Vec<i64> = others.map(|other| self.ahead_ms[other] - self.ahead_ms[leader]).collect();
        // One member may not respond. That leaves two clocks, of which the later one may be wrong.
        let received = MEMBERS - 1 - self.prng.below(2) as usize;
        Clock::agree(own, Instant(0), &ahead[..received], MEMBERS).map(|clock| clock.now_ms(Instant(0)))
    }

    fn fire(&mut self, leader: usize) -> Result<(), String> {
        let Some(now_ms) = self.time_of(leader) else { return Ok(()) };
        let (mut planned, damaged) = schedule::read(&self.store.range(&txn::first_of(keys::schedules(), 0)));
        assert!(damaged.is_empty(), "{damaged:?}");
        let planned = &mut planned[0];
        if self.fault == Fault::FromNow && planned.last.time_ms > 0 {
            planned.last.time_ms = now_ms.saturating_sub(HOUR_MS / 3);
        }
        let Some(step) = planned.tick(None, now_ms)? else { return Ok(()) };
        self.late.push_back(step.clone());
        // It may be carried out now, later, or twice.
        if self.prng.below(4) > 0 {
            self.apply(step)?;
        }
        if self.late.len() > 3
            && let Some(step) = self.late.pop_front()
        {
            self.apply(step)?;
        }
        Ok(())
    }

    fn apply(&mut self, step: Txn) -> Result<(), String> {
        self.store.apply(step);
        for kv in self.store.range(&reaper::list()) {
            let name = keys::job_name(&kv.key).expect("the name of a job");
            self.made.entry(name.clone()).or_default().insert(kv.create_revision);
            if name > format!("s-{}", cron::stamp(self.now_ms + ERROR_MS)) {
                return Err(format!("{name} was made early, at {}", cron::stamp(self.now_ms)));
            }
        }
        Ok(())
    }

    /// Jobs are deleted after a while, so their names alone would not keep a time from being fired again.
    fn forget(&mut self) {
        if self.prng.below(5) == 0 {
            let jobs = self.store.range(&reaper::list());
            self.store.apply(txn::always(jobs.into_iter().map(|kv| txn::delete(kv.key)).collect()));
        }
    }

    fn judge(&self, end_ms: u64) -> Result<(), String> {
        if let Some((name, times)) = self.made.iter().find(|(_, times)| times.len() > 1) {
            return Err(format!("{name} was made {} times", times.len()));
        }
        let mut hours =
            (START_MS / HOUR_MS + 1..=end_ms / HOUR_MS).map(|hour| format!("s-{}", cron::stamp(hour * HOUR_MS)));
        match hours.find(|name| !self.made.contains_key(name)) {
            Some(name) => Err(format!("{name} was never made")),
            None => Ok(()),
        }
    }
}

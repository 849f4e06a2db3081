//! Jobs under faults, in virtual time: whatever happens to workers and messages, each task counts once.

mod meter;
mod queue_cost;
mod queue_order;
mod rule;
mod scenarios;
mod schedules;
mod scripted_queue;
mod store;
mod world;

use base::planted::{Defect, plant};
use schedules::{Fault, Planner};
use store::Planted;
use world::World;

/// Runs a number of seeds; `SINEW_TEST_SEED` starts elsewhere.
#[expect(clippy::disallowed_methods, reason = "a test has no edge but its own environment")]
fn seeds(count: u64) -> std::ops::Range<u64> {
    let start = std::env::var("SINEW_TEST_SEED").map_or(0, |seed| seed.parse().expect("SINEW_TEST_SEED"));
    start..start + count
}

#[test]
fn every_task_counts_once_whatever_happens_to_workers_and_messages() {
    let mut repeated = 0;
    for seed in seeds(20) {
        let summary = World::new(seed, 250, 1, Planted::Nothing, false).run();
        let summary = summary.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(summary.committed, 250);
        repeated += summary.losses;
    }
    assert!(repeated > 100, "only {repeated} runs were repeated: the faults do nothing");
}

#[test]
fn every_task_counts_once_in_any_number_of_lanes() {
    for seed in seeds(10) {
        let lanes = 2 + (seed % 5) as usize;
        let summary = World::new(seed, 250, lanes, Planted::Nothing, false).run();
        let summary = summary.unwrap_or_else(|error| panic!("seed {seed}, {lanes} lanes: {error}"));
        assert_eq!(summary.committed, 250);
    }
}

#[test]
fn an_operator_who_cancels_and_retries_loses_no_task() {
    let mut cancelled = 0;
    for seed in seeds(20) {
        let lanes = 1 + (seed % 2) as usize * 3;
        let summary = World::new(seed, 250, lanes, Planted::Nothing, true).run();
        cancelled += summary.unwrap_or_else(|error| panic!("seed {seed}: {error}")).cancelled;
    }
    assert!(cancelled > 100, "only {cancelled} tasks were cancelled: the operator does nothing");
}

/// Whether one of a few runs notices a planted fault, and how.
fn found(planted: Planted) -> Option<String> {
    seeds(20).find_map(|seed| World::new(seed, 250, 1, planted, false).run().err())
}

#[test]
fn planted_faults_are_found() {
    assert_eq!(found(Planted::SessionsUnseen), None, "a stale scan is harmless");
    for (planted, words) in [
        // The run that really holds the task loses its slot too, which another task then takes.
        (Planted::CommitWithoutToken, "slot"),
        (Planted::TakeBackWithoutSession, "from a worker that is there"),
        (Planted::SlotsStay, "held by no running task"),
    ] {
        let error = found(planted).unwrap_or_else(|| panic!("{planted:?} was not noticed"));
        let is_about_it = [words, "states, not in one", "times, not"].iter().any(|words| error.contains(words));
        assert!(is_about_it, "{planted:?}: {error}");
    }
}

#[test]
fn a_refusal_that_another_member_overtakes_is_found() {
    plant(Some(Defect::RefusalBeforeRelease));
    assert!(found(Planted::Nothing).expect("a violation").contains("was refused, but it is committed"));
}

#[test]
fn a_queue_drains_without_polling_and_each_task_counts_once() {
    let run = |seed| World::run_queue(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    let committed: usize = seeds(12).map(run).sum();
    assert!(committed > 400, "only {committed} tasks were committed");
}

#[test]
fn planted_defects_of_queues_are_found() {
    for (defect, expected) in [(Defect::RetryNotQueued, "is lost"), (Defect::CommitWithoutToken, "its effect was")] {
        plant(Some(defect));
        let is_found = |seed| World::run_queue(seed).is_err_and(|error| error.contains(expected));
        assert!(seeds(20).any(is_found), "{defect:?} was not found");
    }
}

#[test]
fn keys_limits_replacements_and_cancellations_hold_under_faults() {
    for seed in seeds(16) {
        World::run_steered_queue(seed, Planted::Nothing).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    for (planted, expected) in [
        (Planted::SlotsUncompared, "above the limit"),
        (Planted::KeySlotUnwritten, "two tasks with the key"),
        (Planted::ReplacementDropped, "as its last request says"),
    ] {
        let is_found = |seed| World::run_steered_queue(seed, planted).is_err_and(|error| error.contains(expected));
        assert!(seeds(20).any(is_found), "{planted:?} was not found as {expected:?}");
    }
}

#[test]
fn each_planned_time_creates_one_job_despite_clock_skew() {
    for seed in seeds(40) {
        Planner::new(seed, Fault::Nothing).run().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    // A clock that is far ahead makes jobs early, or leaves their times out as too old.
    for (fault, word) in [(Fault::OwnClock, "made"), (Fault::FromNow, "was")] {
        let error = seeds(20).find_map(|seed| Planner::new(seed, fault).run().err());
        let error = error.unwrap_or_else(|| panic!("{fault:?} was not noticed"));
        assert!(error.contains(word), "{fault:?}: {error}");
    }
}

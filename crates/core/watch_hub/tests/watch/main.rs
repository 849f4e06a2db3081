//! Watches under random changes, compactions, lost and late batches, slow and vanishing clients. Predicates check what
//! each watch was sent; they know only the real events and the responses.

#![expect(clippy::unwrap_used, reason = "a test host has nobody to report to")]

mod clients;
mod one_store;
mod partition_rules;
mod partitions;
mod predicates;
mod record;
mod rules;
mod splits;
mod world;

use base::Defect;
use clients::Seen;
use predicates::PREDICATES;
use record::{Record, Truth};
use world::World;

const SEEDS: u64 = 1500;

/// A world with this seed, run to its end.
type Run = fn(u64, &mut Seen) -> (Truth, Vec<Record>);

fn one_store(seed: u64, seen: &mut Seen) -> (Truth, Vec<Record>) {
    World::one_store(seed).run(seen)
}

fn partitions(seed: u64, seen: &mut Seen) -> (Truth, Vec<Record>) {
    World::partitions(seed).run(seen)
}

fn splits(seed: u64, seen: &mut Seen) -> (Truth, Vec<Record>) {
    World::splits(seed).run(seen)
}

/// Runs one world; the predicates that do not hold, with the reasons.
fn violations(run: Run, seed: u64, seen: &mut Seen) -> Vec<(&'static str, String)> {
    let (truth, records) = run(seed, seen);
    let mut violations = Vec::new();
    for record in &records {
        for (name, predicate) in PREDICATES {
            if let Err(reason) = predicate(record, &truth) {
                violations.push((*name, format!("seed {seed}: {reason}\n{record:?}")));
            }
        }
    }
    violations
}

#[test]
fn every_watch_sees_what_happened_once_and_in_order() {
    all_hold(one_store);
}

#[test]
fn every_watch_over_partitions_sees_what_happened_once_and_in_order() {
    all_hold(partitions);
}

#[test]
fn every_watch_sees_what_happened_once_and_in_order_across_splits() {
    all_hold(splits);
}

fn all_hold(run: Run) {
    let mut seen = Seen::default();
    for seed in 0..SEEDS {
        if let Some((name, reason)) = violations(run, seed, &mut seen).into_iter().next() {
            panic!("{name}: {reason}");
        }
    }
    // A run that never came to the hard parts has shown nothing.
    let Seen { responses, pages, compacted, progress, lost, resumed, fell_behind, future } = seen;
    for (what, count) in [
        ("responses with events", responses),
        ("pages of history", pages),
        ("watches that lost their history", compacted),
        ("progress responses", progress),
        ("lost batches", lost),
        ("watches resumed elsewhere", resumed),
        ("watches that fell behind", fell_behind),
        ("watches of the future", future),
    ] {
        assert!(count > SEEDS / 4, "only {count} {what} in {SEEDS} seeds");
    }
}

/// A defect in the hub must be noticed, and by the predicate that is there for it.
fn must_be_caught(defect: Defect, by: &[&str]) {
    must_be_caught_in(one_store, defect, by);
}

fn must_be_caught_in(run: Run, defect: Defect, by: &[&str]) {
    base::planted::plant(Some(defect));
    let caught = (0..SEEDS).find_map(|seed| {
        let found = violations(run, seed, &mut Seen::default());
        found.into_iter().find(|(name, _)| by.contains(name))
    });
    base::planted::plant(None);
    assert!(caught.is_some(), "{} was not noticed in {SEEDS} seeds", defect.id());
}

#[test]
fn an_event_lost_at_the_compaction_floor_is_noticed() {
    must_be_caught(Defect::WatchFloorLost, &["reliable", "resumable"]);
}

#[test]
fn events_of_history_repeated_by_a_lagging_node_are_noticed() {
    must_be_caught(Defect::WatchHistoryTwice, &["unique"]);
}

#[test]
fn progress_ahead_of_its_events_is_noticed() {
    must_be_caught(Defect::WatchEarlyProgress, &["bookmarkable"]);
}

#[test]
fn events_lost_by_a_starved_watch_are_noticed() {
    must_be_caught(Defect::WatchStarved, &["reliable"]);
}

#[test]
fn events_before_the_start_of_a_future_watch_are_noticed() {
    must_be_caught(Defect::WatchStartIgnored, &["start"]);
}

#[test]
fn changes_that_are_not_settled_are_noticed() {
    must_be_caught_in(partitions, Defect::WatchUnsettled, &["reliable"]);
}

#[test]
fn a_revision_without_those_of_its_events_that_lie_elsewhere_is_noticed() {
    must_be_caught_in(partitions, Defect::WatchRevisionSplit, &["reliable"]);
}

#[test]
fn progress_that_does_not_query_all_partitions_is_noticed() {
    must_be_caught_in(partitions, Defect::WatchProgressUnsettled, &["bookmarkable"]);
}

//! The rows that a claim or a listing reads do not grow with the other tasks of its queue.
//!
//! The first claim of a pool is measured apart, because its scan begins at the start and passes all tombstones.

use jobs::queue::listing::{Listing, Selection};
use jobs::queue::{backlog, expiry};
use jobs::{Query, WorkerPool, txn};

use crate::scripted_queue::Queue;

/// More than one scan returns.
const CLAIMS: usize = 300;
const BATCH: usize = 100;
const DAY_MS: u64 = 24 * 3_600_000;

/// The state of the tasks that fill the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Filling {
    Waiting,
    Delayed,
    Finished,
    /// Cancelled long before they were due. An earlier task is still delayed.
    Cancelled,
}

/// Rows read.
#[derive(Debug)]
struct Cost {
    first_claim: usize,
    further_claims: usize,
    backlog: usize,
}

fn cost(filling: Filling, tasks: usize) -> Cost {
    let mut queue = Queue::new();
    let mut earlier_pool = queue.pool();
    if filling == Filling::Cancelled {
        queue.add(1, DAY_MS / 2);
    }
    for _ in 0..tasks / BATCH {
        let ids = queue.add(BATCH, if matches!(filling, Filling::Delayed | Filling::Cancelled) { DAY_MS } else { 0 });
        match filling {
            Filling::Waiting | Filling::Delayed => {}
            Filling::Finished => {
                queue.work(&mut earlier_pool, BATCH);
            }
            Filling::Cancelled => queue.cancel(&ids),
        }
        queue.store.changed.clear();
    }
    let mut pool = queue.pool();
    let mut claim = || {
        queue.add(1, 0);
        queue.work(&mut pool, 1)
    };
    let first_claim = claim();
    let further_claims = std::iter::repeat_with(claim).take(CLAIMS).sum();
    let before = queue.rows();
    backlog::Count::new(&queue.record, queue.now_ms).run(|read| queue.store.apply(read));
    Cost { first_claim, further_claims, backlog: queue.rows() - before }
}

/// Compares a queue of this many tasks with one of 1,000, and returns the figures.
fn check(tasks: usize) -> String {
    let fillings = [Filling::Waiting, Filling::Delayed, Filling::Finished, Filling::Cancelled];
    let costs = fillings.map(|it| (it, cost(it, 1000), cost(it, tasks)));
    let figures = format!("rows with 1000 and {tasks} tasks, for {CLAIMS} further claims: {costs:?}");
    for (filling, few, many) in costs {
        assert!(many.further_claims <= 2 * few.further_claims, "{figures}");
        if filling != Filling::Finished {
            assert!(many.first_claim <= 2 * few.first_claim, "{figures}");
        }
        if matches!(filling, Filling::Waiting | Filling::Delayed) {
            assert!(many.backlog < 20_000, "a count visits more than a few buckets: {figures}");
        }
    }
    figures
}

#[test]
fn a_claim_reads_no_more_rows_in_a_longer_queue() {
    check(5000);
}

#[test]
fn the_life_of_a_task_takes_fewer_than_six_key_changes() {
    const TASKS: usize = 640;
    let mut queue = Queue::new();
    let mut pool = queue.pool();
    let before = queue.store.key_changes;
    for _ in 0..TASKS / 64 {
        queue.add(64, 0);
        queue.work(&mut pool, 64);
    }
    queue.run_until(&mut pool, WorkerPool::is_done);
    let mut sweep = expiry::Sweep::new(&queue.record, base::Revision(i64::MAX));
    while let Some(read) = sweep.request() {
        let step = sweep.step(queue.store.apply(read).1);
        queue.store.apply(step.unwrap_or_default());
    }
    assert_eq!(queue.store.range(&txn::first_of(pool.lane().all(), 0)).len(), 2, "only the keys of the lane are left");
    let changes = queue.store.key_changes - before;
    assert!((5 * TASKS..11 * TASKS / 2).contains(&changes), "{changes} changes for {TASKS} tasks");
}

#[test]
fn a_page_of_tasks_reads_no_more_rows_in_a_longer_queue() {
    let rows = |tasks: usize| {
        let mut queue = Queue::new();
        for _ in 0..tasks / BATCH {
            queue.add(BATCH, 0);
            queue.add(BATCH, DAY_MS);
        }
        [Selection::All, Selection::Ready, Selection::Delayed, Selection::Retrying, Selection::Failed].map(|state| {
            let before = queue.rows();
            let listing = Listing::new(&queue.record, state, &[], false, queue.now_ms).expect("valid");
            let (_, result) = queue.store.apply(listing.request());
            (listing.read(result).tasks.len(), queue.rows() - before)
        })
    };
    let short = rows(1000);
    assert!(short[0].0 > 0, "{short:?}");
    assert_eq!(rows(4000), short);
}

#[test]
fn a_long_line_for_one_key_adds_no_rows_to_the_claims_of_other_tasks() {
    let rows = |waiting: usize| {
        let mut queue = Queue::new();
        let mut pool = queue.pool();
        for _ in 0..waiting / BATCH {
            queue.add_with_key(BATCH, 0, Some("busy"));
        }
        pool.add_workers(1);
        queue.run_until(&mut pool, |pool| pool.idle_workers() == 0 && pool.busy() == 1);
        queue.add(BATCH, 0);
        queue.add_with_key(1, 0, Some("other"));
        queue.work(&mut pool, BATCH + 1)
    };
    let (short, long) = (rows(1000), rows(4000));
    assert!(long <= short + short / 10, "{short} and {long} rows");
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_claim_reads_no_more_rows_with_100_000_tasks() {
        eprintln!("{}", check(100_000));
    }
}

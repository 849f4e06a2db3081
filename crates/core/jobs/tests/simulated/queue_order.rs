//! Scenarios about when the tasks of a queue start, which random runs rarely reach.

use jobs::keys::Group;
use jobs::queue::addition::{Action, Addition, Known};
use jobs::queue::definition::Settings;
use jobs::{Changes, End, Layout, WorkerPool};

use crate::scripted_queue::{POLL_INTERVAL_MS, Queue};
use crate::store::Planted;

#[test]
fn an_idle_pool_starts_a_task_on_time_that_is_due_after_many_poll_intervals() {
    let mut queue = Queue::new();
    let mut pool = queue.pool();
    let due_ms = queue.now_ms + 7 * POLL_INTERVAL_MS / 2;
    queue.add(1, due_ms - queue.now_ms);
    pool.add_workers(1);
    let mut runs = Vec::new();
    while runs.is_empty() {
        assert!(queue.now_ms <= due_ms + 10, "the task is late: {pool:?}");
        runs = queue.run_until(&mut pool, |_| true);
        if runs.is_empty() && pool.busy() == 0 && pool.waiting() == 0 {
            queue.now_ms = queue.now_ms.max(pool.wake_ms().saturating_sub(1));
        }
    }
    assert!((due_ms..=due_ms + 10).contains(&queue.now_ms), "due at {due_ms}, started at {}", queue.now_ms);
}

#[test]
fn a_lost_task_gets_the_next_free_slot_of_a_limit() {
    let mut queue = Queue::with(&Settings { limit: Some(1), pause_ms: 1, ..Settings::default() }, Planted::Nothing);
    let mut pool = queue.pool();
    let lost = queue.add(1, 0).remove(0);
    pool.add_workers(1);
    let run = queue.run_until(&mut pool, |pool| pool.idle_workers() == 0 && pool.busy() == 1).remove(0);
    queue.add(100, 0);
    pool.finished(run.index, run.token, End::Lost);
    pool.add_workers(2);
    for _ in 0..5 {
        let mut runs = Vec::new();
        for _ in 0..20 {
            queue.add(1, 0);
            queue.now_ms += 50;
            runs.extend(queue.run_until(&mut pool, |_| true));
        }
        let [run] = &runs[..] else { panic!("{runs:?}") };
        if run.holder.past.id() == Some(&lost) {
            return;
        }
        pool.finished(run.index, run.token, End::Done("".into(), Changes::default()));
        pool.add_workers(1);
    }
    panic!("the lost task is passed over: {pool:?}");
}

/// The runs of one key, after a pool has read the head of its line, and another has claimed an earlier task.
fn runs_after_a_stale_head(planted: Planted) -> usize {
    let mut queue = Queue::with(&Settings::default(), planted);
    let mut stale = queue.pool();
    queue.add_with_key(1, 0, Some("first"));
    queue.now_ms += 10;
    queue.add_with_key(1, 0, Some("shared"));
    stale.add_workers(1);
    let first = queue.run_until(&mut stale, |pool| pool.idle_workers() == 0 && pool.busy() == 1);
    assert_eq!(first[0].holder.past.key.as_deref(), Some("first"));

    // The clock of this producer's member is behind.
    let now_ms = std::mem::replace(&mut queue.now_ms, 1000);
    queue.add_with_key(1, 0, Some("shared"));
    queue.now_ms = now_ms;
    let mut other = queue.pool();
    other.add_workers(1);
    let mut runs = queue.run_until(&mut other, |pool| pool.idle_workers() == 0 && pool.busy() == 1);

    // The other pool has consumed the changes, as if their report were late.
    stale.add_workers(1);
    for _ in 0..20 {
        runs.extend(queue.run_until(&mut stale, |_| true));
    }
    runs.len()
}

#[test]
fn pools_that_see_different_heads_of_a_line_start_only_one() {
    assert_eq!(runs_after_a_stale_head(Planted::Nothing), 1);
    assert_eq!(runs_after_a_stale_head(Planted::SlotsUncompared), 2);
}

fn replace(queue: &mut Queue, id: &str) {
    let addition = Addition { id: id.into(), payload: "new".into(), action: Action::Replace, ..Addition::default() };
    let task = queue.task(id);
    let step = addition.step_for(Known::Task(&task), &queue.record, Layout::Version7, queue.now_ms);
    queue.store.apply(step.expect("valid"));
}

#[test]
fn a_replacement_does_not_end_a_deferral_but_a_retry_does() {
    for is_replaced_while_running in [false, true] {
        let mut queue = Queue::new();
        let mut pool = queue.pool();
        let id = queue.add(1, 0).remove(0);
        pool.add_workers(1);
        let run = queue.run_until(&mut pool, |pool| pool.idle_workers() == 0 && pool.busy() == 1).remove(0);
        if is_replaced_while_running {
            replace(&mut queue, &id);
        }
        let until_ms = queue.now_ms + 60_000;
        pool.finished(run.index, run.token, End::Deferred(60_000));
        queue.run_until(&mut pool, WorkerPool::is_done);

        let check = |queue: &mut Queue| {
            let task = queue.task(&id);
            assert_eq!(task.state(queue.now_ms), Group::Delayed, "{task:?}");
            assert!(task.due_ms() >= until_ms, "{task:?}");
        };
        check(&mut queue);
        if let Some(step) = queue.task(&id).replace() {
            queue.store.apply(step);
            check(&mut queue);
        }
        for _ in 0..2 {
            replace(&mut queue, &id);
            check(&mut queue);
        }

        let retry = queue.task(&id).retry(queue.now_ms);
        queue.store.apply(retry.expect("a delayed task"));
        replace(&mut queue, &id);
        assert_eq!(queue.task(&id).state(queue.now_ms), Group::Ready);
        assert_eq!(queue.task(&id).payload, "new");
    }
}

//! Step-by-step scenarios on a store without faults.

use base::Prng;
use base::planted::{Defect, plant};
use jobs::keys::State;
use jobs::retention::{Now, Retention};
use jobs::{
    Changes, Control, Counts, Effect, End, Job, JobRecord, JobState, Outcome, Rules, Run, StopReason, StoreResponse,
    Task, WorkerPool,
};
use jobs::{count, job, keys, lanes, reaper, task, txn};

use crate::store::{Planted, Store};

struct Stage {
    store: Store,
    now_ms: u64,
}

impl Stage {
    fn new() -> Self {
        Self { store: Store::new(vec![jobs::LaneKeys::new("none", "0000")], Planted::Nothing), now_ms: 1000 }
    }

    fn record(&self, name: &str) -> JobRecord {
        JobRecord::read(&self.store.get(keys::job(name)).expect("the job is there")).expect("readable")
    }

    fn counts(&mut self, name: &str) -> Counts {
        count::read(&self.store.apply(count::request(&self.record(name).lane_keys())).1)
    }

    /// A job with a task for each of these priorities.
    fn submit(&mut self, name: &str, rules: Rules, priorities: &[u8]) {
        self.submit_with_key(name, rules, priorities, None);
    }

    fn submit_with_key(&mut self, name: &str, rules: Rules, priorities: &[u8], key: Option<&str>) {
        let task = |&priority| Task { priority, key: key.map(str::to_owned), ..Task::default() };
        let tasks: Vec<_> = priorities.iter().map(task).collect();
        let job = Job::new(lanes::spread(name, 1, 1), rules, self.now_ms).with(&job::List::of(&tasks));
        self.store.apply(job::create(name, &job));
        let (record, nothing) = (self.record(name), job::Loaded::read(None, 0).expect("nothing is there"));
        self.store.apply(job::load(&record.lane_of(0), &nothing, &tasks, None));
        self.store.apply(job::loaded(&record, self.now_ms));
    }

    fn pool(&self, name: &str) -> WorkerPool {
        WorkerPool::new(self.record(name), self.record(name).lane_of(0), 1, 1000)
    }

    /// Advances time by a second, and returns the pool's effects for its workers.
    fn turn(&mut self, pool: &mut WorkerPool) -> Vec<Effect> {
        self.now_ms += 1000;
        let mut rest = Vec::new();
        for _ in 0..6 {
            for effect in pool.poll(self.now_ms) {
                match effect {
                    Effect::Scan(scan) => pool.on_scan(self.response(scan), self.now_ms),
                    Effect::Write(number, write) => pool.on_response(number, self.response(write), self.now_ms),
                    Effect::OpenSession => {
                        let id = self.now_ms.to_string();
                        self.store.apply(txn::always(vec![txn::put(pool.lane().session(&id), "".into())]));
                        pool.session_opened(&id);
                    }
                    other => rest.push(other),
                }
            }
        }
        rest
    }

    fn response(&mut self, request: mvcc::Txn) -> StoreResponse {
        let (revision, result) = self.store.apply(request);
        StoreResponse::Done(revision, result)
    }

    fn start(&mut self, pool: &mut WorkerPool) -> Run {
        pool.add_workers(1);
        match self.turn(pool).pop() {
            Some(Effect::Start(run)) => *run,
            other => panic!("no task was started: {other:?}"),
        }
    }

    /// The worker of task 0 connects to this pool.
    fn hello(&self, pool: &mut WorkerPool) {
        let stored = self.store.get(pool.lane().state(&State::Running, 0)).expect("it is running");
        assert!(pool.adopt(Run::read(0, &stored).expect("readable")));
    }

    /// Does one task, and returns its priority.
    fn work(&mut self, pool: &mut WorkerPool) -> u8 {
        let run = self.start(pool);
        pool.finished(run.index, run.token, End::Done("".into(), Changes::default()));
        self.turn(pool);
        run.task.priority
    }

    /// Runs a reaper until it has nothing left to do.
    fn keep(&mut self) {
        let mut prng = Prng::new(1);
        for _ in 0..8 {
            self.remove_expired();
            let (jobs, _) = reaper::listed(&self.store.range(&reaper::list()));
            for record in jobs.values() {
                let (_, scanned) = self.store.apply(reaper::scan(record, &mut prng));
                for step in reaper::steps(
                    record,
                    &jobs,
                    scanned,
                    reaper::Space::Ample,
                    jobs::Layout::Version7,
                    self.now_ms,
                    &mut prng,
                )
                .expect("readable")
                {
                    self.store.apply(step);
                }
            }
        }
    }

    /// Acts as a new leader, for which only the jobs without a retention have expired.
    fn remove_expired(&mut self) {
        let now = Now { monotonic_ms: 0, unix_ms: self.now_ms };
        let mut retention = Retention::new(None, now);
        let (mut jobs, _) = reaper::listed(&self.store.range(&reaper::list()));
        for record in jobs.values() {
            retention.insert(record, now);
        }
        jobs.retain(|_, record| record.job.state != JobState::Ended);
        for name in retention.due(&jobs, now, usize::MAX) {
            self.store.apply(job::remove(&self.record(&name), self.now_ms));
        }
    }

    fn control(&mut self, name: &str, control: &Control) -> JobState {
        self.store.apply(control.step(&self.record(name), self.now_ms).expect("allowed"));
        self.keep();
        self.record(name).job.state
    }
}

fn after(names: &[&str]) -> Rules {
    Rules { after: names.iter().map(ToString::to_string).collect(), ..Rules::default() }
}

#[test]
fn only_the_latest_pool_of_a_worker_can_report_it_lost() {
    for comes_back in [false, true] {
        let mut stage = Stage::new();
        stage.submit("a", Rules::default(), &[0]);
        let (mut left, mut last) = (stage.pool("a"), stage.pool("a"));
        let run = stage.start(&mut left);
        assert!(last.adopt(run.clone()));
        stage.turn(&mut last);
        if comes_back {
            std::mem::swap(&mut left, &mut last);
            stage.hello(&mut last);
            stage.turn(&mut last);
        }
        for (mut pool, running) in [(left, 1), (last, 0)] {
            pool.finished(0, run.token, End::Lost);
            stage.turn(&mut pool);
            assert_eq!((stage.counts("a").running, pool.is_done()), (running, true));
        }
    }
}

#[test]
fn a_resumed_pool_leaves_a_moved_run_alone() {
    for (defect, running) in [(Some(Defect::StaleAdoption), 0), (None, 1)] {
        plant(defect);
        let mut stage = Stage::new();
        stage.submit("a", Rules::default(), &[0]);
        let mut paused = stage.pool("a");
        let mut current = stage.pool("a");
        let run = stage.start(&mut paused);
        stage.hello(&mut current);
        stage.turn(&mut current);
        paused.session_lost(stage.now_ms);
        stage.turn(&mut paused);
        paused.finished(0, run.token, End::Released);
        stage.turn(&mut paused);
        assert_eq!(stage.counts("a").running, running, "{defect:?}");
    }
}

#[test]
fn a_delayed_adoption_does_not_take_a_run_that_has_returned() {
    let mut stage = Stage::new();
    stage.submit("a", Rules::default(), &[0]);
    let mut first = stage.pool("a");
    let mut paused = stage.pool("a");
    let run = stage.start(&mut first);
    stage.hello(&mut paused);
    stage.hello(&mut first);
    assert_eq!(stage.turn(&mut first), []);
    assert_eq!(stage.turn(&mut paused), [Effect::Stop(0, run.token, StopReason::Moved)]);
}

#[test]
fn a_pool_keeps_a_run_whose_adoption_got_no_response() {
    let mut stage = Stage::new();
    stage.submit("a", Rules::default(), &[0]);
    let mut pool = stage.pool("a");
    let run = stage.start(&mut pool);
    stage.hello(&mut pool);
    let Some(Effect::Write(number, adoption)) = pool.poll(stage.now_ms).pop() else { panic!("no adoption") };
    stage.store.apply(adoption);
    pool.on_response(number, StoreResponse::Unknown, stage.now_ms);
    pool.session_lost(stage.now_ms);
    assert_eq!(stage.turn(&mut pool), []);
    pool.finished(0, run.token, End::Released);
    assert_eq!(stage.turn(&mut pool), [Effect::Reported(0, run.token, Outcome::Done(None))]);
}

#[test]
fn a_dismissed_pool_uses_up_no_attempt_unless_a_task_must_not_run_twice() {
    for end in [End::Done("".into(), Changes::default()), End::Interrupted] {
        for tries in [1, 2] {
            let mut stage = Stage::new();
            stage.submit("a", Rules { tries, ..Rules::default() }, &[0]);
            let mut pool = stage.pool("a");
            let run = stage.start(&mut pool);
            pool.finished(0, run.token, end.clone());
            pool.dismiss();
            stage.turn(&mut pool);
            assert!(pool.is_done());
            if tries == 1 {
                assert_eq!(stage.counts("a").failed, 1);
            } else {
                assert_eq!(stage.start(&mut stage.pool("a")).holder.past.tries(), 0);
            }
        }
    }
}

#[test]
fn a_silent_worker_is_stopped_and_another_gets_its_task() {
    let mut stage = Stage::new();
    stage.submit("a", Rules { timeout_ms: 1000, ..Rules::default() }, &[0]);
    let mut pool = stage.pool("a");
    let run = stage.start(&mut pool);
    let reported: Vec<_> = (0..5).flat_map(|_| stage.turn(&mut pool)).collect();
    assert!(reported.contains(&Effect::Stop(0, run.token, StopReason::Late)), "{reported:?}");
    assert_eq!(stage.start(&mut pool).holder.past.error, "no result within 1s");
}

#[test]
fn a_retry_that_a_fast_clock_has_stored_is_not_delayed_by_the_difference() {
    for (ahead_ms, is_retried) in [(0, false), (3_600_000, true)] {
        let mut stage = Stage::new();
        stage.submit("a", Rules { pause_ms: 600_000, ..Rules::default() }, &[0]);
        let mut first = stage.pool("a");
        first.set_wall_clock(ahead_ms);
        let run = stage.start(&mut first);
        first.finished(run.index, run.token, End::Failed("a test".into(), false));
        stage.turn(&mut first);
        let mut second = stage.pool("a");
        second.add_workers(1);
        stage.turn(&mut second);
        stage.turn(&mut second);
        assert_eq!(stage.counts("a").running, u64::from(is_retried));
    }
}

#[test]
fn a_cancellation_that_began_in_the_future_is_completed() {
    let mut stage = Stage::new();
    stage.submit("a", Rules::default(), &[0]);
    stage.start(&mut stage.pool("a"));
    stage.store.apply(job::cancel(&stage.record("a"), "a test", false, 3_600_000));
    stage.keep();
    assert_eq!(stage.record("a").job.state, JobState::Ended);
}

#[test]
fn the_lowest_priority_gets_every_sixteenth_turn_however_slow_tasks_are() {
    let mut stage = Stage::new();
    stage.submit("a", Rules::default(), &[0, 5, 9].repeat(40));
    let mut pool = stage.pool("a");
    for turn in 1..=33 {
        assert_eq!(stage.work(&mut pool), if turn % 16 == 0 { 9 } else { 0 }, "turn {turn}");
    }
}

#[test]
fn a_retry_keeps_a_pause_and_the_order_of_jobs_and_drops_a_past_deadline() {
    let (mut stage, retry) = (Stage::new(), Control::Retry { cancelled: true });
    stage.submit("a", Rules::default(), &[0]);
    stage.submit("b", after(&["a"]), &[0]);
    stage.submit("late", Rules { deadline_ms: Some(1), ..Rules::default() }, &[0]);
    stage.control("a", &Control::Pause);
    assert_eq!(stage.control("a", &retry), JobState::Paused);
    stage.control("b", &Control::Cancel { reason: "a test".into(), lets_finish: false });
    assert_eq!(stage.control("b", &retry), JobState::Waiting);
    assert_eq!(stage.counts("late").cancelled, 1);
    assert_eq!(stage.control("late", &retry), JobState::Open);
}

#[test]
fn a_job_is_kept_as_long_as_another_waits_for_it() {
    let mut stage = Stage::new();
    stage.submit("brief", Rules { keep_ms: 0, ..Rules::default() }, &[0]);
    stage.submit("slow", Rules::default(), &[0]);
    stage.submit("next", after(&["slow", "brief"]), &[0]);
    for name in ["brief", "slow"] {
        stage.work(&mut stage.pool(name));
        stage.keep();
    }
    assert_eq!(stage.record("next").job.state, JobState::Open);
    assert_eq!(stage.store.get(keys::job("brief")), None);
}

#[test]
fn tasks_that_wait_for_their_key_keep_their_priorities() {
    let mut stage = Stage::new();
    stage.submit_with_key("a", Rules::default(), &[9, 9, 9, 0, 0, 0], Some("rack"));
    let mut pool = stage.pool("a");
    // With spare workers, all tasks but one are set aside.
    pool.add_workers(1);
    let mut run = stage.start(&mut pool);
    assert_eq!(stage.counts("a").blocked, 5);
    for priority in [0, 0, 9, 9, 9] {
        pool.finished(run.index, run.token, End::Done("".into(), Changes::default()));
        run = stage.start(&mut pool);
        assert_eq!(run.task.priority, priority);
    }
}

#[test]
fn a_full_pool_notices_the_end_and_ignores_a_new_job_of_the_same_name() {
    let mut stage = Stage::new();
    stage.submit("a", Rules::default(), &[0]);
    let (mut pool, mut frozen) = (stage.pool("a"), stage.pool("a"));
    stage.work(&mut pool);
    stage.keep();
    pool.wake();
    assert_eq!(stage.turn(&mut pool), [Effect::Ended("all tasks are done".to_owned())]);
    let nothing = Control::Retry { cancelled: true }.step(&stage.record("a"), stage.now_ms);
    assert!(nothing.is_err_and(|reason| reason.contains("nothing to retry")));

    stage.store.apply(Control::Remove.step(&stage.record("a"), stage.now_ms).expect("it has ended"));
    stage.keep();
    stage.submit("a", Rules::default(), &[0]);
    frozen.add_workers(1);
    assert_eq!(stage.turn(&mut frozen), [Effect::Ended("the job was removed".to_owned())]);
}

#[test]
fn a_refused_result_counts_if_an_earlier_attempt_commits_it_before_the_run_ends() {
    for (is_overtaken, outcome) in [(false, Outcome::Conflict), (true, Outcome::Done(None))] {
        let mut stage = Stage::new();
        stage.submit("a", Rules::default(), &[0]);
        let mut pool = stage.pool("a");
        let run = stage.start(&mut pool);
        let changes = Changes { conditions: vec![txn::exists("k".into())], ops: Vec::new() };
        pool.finished(run.index, run.token, End::Done("".into(), changes.clone()));
        let Some(Effect::Write(number, commit)) = pool.poll(stage.now_ms).pop() else { panic!("no commit") };
        pool.on_response(number, stage.response(commit), stage.now_ms);
        if is_overtaken {
            stage.store.apply(txn::always(vec![txn::put("k".into(), "".into())]));
            stage.store.apply(task::commit(pool.lane(), &run, b"", &changes));
        }
        assert_eq!(stage.turn(&mut pool), [Effect::Reported(run.index, run.token, outcome)]);
    }
}

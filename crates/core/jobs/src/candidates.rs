//! Finds claimable tasks with one bounded read of the first keys of each kind, however many the job has.
//!
//! Invariant: a scan may be stale, and only decides what is attempted; the store checks each claim. So lagging members
//! may serve scans, and any number of workers may scan the same window.

use std::collections::{BTreeMap, BTreeSet};

use base::{Prng, Revision};
use bytes::Bytes;
use mvcc::{KeyValue, Op, RangeRequest, Txn, TxnResult};

use crate::attempts::JOB_PAUSE_MS_MAX;
use crate::clock::AHEAD_MS_MAX;
use crate::keys::{self, Group, LaneKeys, State};
use crate::record::{Damaged, JobRecord, Slots};
use crate::task::IdleTask;
use crate::txn;

/// Ready tasks read per scan.
pub const WINDOW: usize = 1024;
/// Tasks of each other kind read per scan.
const WINDOW_OF_OTHERS: usize = 128;
/// Slots read per scan. No lane runs more tasks than this.
pub(crate) const SLOTS_MAX: usize = 10_000;

/// One scan of a job in one lane.
#[derive(Debug, Clone)]
pub struct JobScan {
    record: JobRecord,
    lane: LaneKeys,
    now_ms: u64,
    /// Where to continue among the tasks that wait for a slot.
    blocked_from: Bytes,
    /// See [`ScanResult::has_stranded`].
    reads_stranded: bool,
}

/// The result of a scan.
#[derive(Debug, Clone, Default)]
pub struct ScanResult {
    /// The job, if it is still there.
    pub job: Option<JobRecord>,
    /// Whether tasks may be claimed.
    pub is_open: bool,
    /// Tasks to try, in this order.
    pub tasks: Vec<IdleTask>,
    /// Ready tasks of the lowest priority that has any, unless that is the first one.
    pub lowest: Vec<IdleTask>,
    /// Whether there were more ready tasks than fit.
    pub has_more: bool,
    /// When the next retry is due.
    pub next_due_ms: Option<u64>,
    /// Whether that retry is later than any backoff allows, because a clock was wrong. It is due at once, so the next
    /// scan must read it.
    pub has_stranded: bool,
    /// Slots of the job that are taken.
    pub job_slots: BTreeSet<u32>,
    /// Slots of keys that are taken.
    pub key_slots: BTreeMap<String, BTreeSet<u32>>,
    /// Where the next scan continues among the tasks that wait for a slot.
    pub blocked_from: Bytes,
    /// Runs of a queue whose status has changed since their claim, by number and token, with its revision.
    pub changed_runs: Vec<(u32, Revision, Revision)>,
    /// Tasks that cannot be read.
    pub damaged: Vec<Damaged>,
}

impl JobScan {
    /// Prepares a scan for the job as last read.
    #[must_use]
    pub fn new(record: &JobRecord, lane: &LaneKeys, now_ms: u64, blocked_from: Bytes) -> Self {
        let start = lane.group(Group::Blocked);
        let blocked_from = if blocked_from.is_empty() { start } else { blocked_from };
        Self { record: record.clone(), lane: lane.clone(), now_ms, blocked_from, reads_stranded: false }
    }

    /// Also reads the stranded retries, if the [`ScanResult::next_due_ms`] of the previous scan is one of them.
    #[must_use]
    pub fn after(self, next_due_ms: Option<u64>) -> Self {
        Self { reads_stranded: self.is_stranded(next_due_ms), ..self }
    }

    fn is_stranded(&self, due_ms: Option<u64>) -> bool {
        due_ms.is_some_and(|due_ms| due_ms >= self.stranded_from_ms())
    }

    fn stranded_from_ms(&self) -> u64 {
        self.now_ms.saturating_add(self.record.job.rules.pause_ms.max(JOB_PAUSE_MS_MAX)).saturating_add(AHEAD_MS_MAX)
    }

    /// What to read.
    #[must_use]
    pub fn request(&self) -> Txn {
        let lane = &self.lane;
        let (job, due) = (&self.record.job, lane.delayed_from(self.now_ms + 1));
        let of = |prefix: Bytes, limit| txn::first_of(prefix, limit);
        let end = |group| txn::end_of(&lane.group(group));
        let names = |request| RangeRequest { keys_only: true, ..request };
        let mut reads = vec![
            RangeRequest { key: keys::job(lane.job()), ..RangeRequest::default() },
            RangeRequest { key: lane.open(), ..RangeRequest::default() },
            of(lane.group(Group::Ready), WINDOW),
            txn::first(lane.group(Group::Delayed), due.clone(), WINDOW_OF_OTHERS),
            names(txn::first(due, end(Group::Delayed), 1)),
        ];
        if self.reads_stranded {
            reads.push(txn::first(lane.delayed_from(self.stranded_from_ms()), end(Group::Delayed), WINDOW_OF_OTHERS));
        }
        if job.rules.limit.is_some() {
            reads.push(names(of(lane.job_slots(), SLOTS_MAX)));
        }
        if job.has_keys {
            reads.push(names(of(lane.key_slots(), SLOTS_MAX)));
            reads.push(txn::first(self.blocked_from.clone(), end(Group::Blocked), WINDOW_OF_OTHERS));
        }
        // The first priority is in the window anyway.
        reads.extend(job.priorities.iter().skip(1).map(|&priority| of(lane.ready(priority), WINDOW_OF_OTHERS)));
        // Any member may serve the scan, since stale results are harmless.
        txn::always(reads.into_iter().map(|read| Op::Range(RangeRequest { serializable: true, ..read })).collect())
    }

    /// Parses the response.
    ///
    /// # Errors
    /// A damaged definition.
    pub fn read(&self, result: TxnResult, prng: &mut Prng) -> Result<ScanResult, Damaged> {
        let mut ranges = txn::ranges(result);
        let mut next = || ranges.next().unwrap_or_default();
        let lane = &self.lane;
        let job = next().kvs.first().map(JobRecord::read).transpose()?;
        let mut scanned = ScanResult { job, is_open: !next().kvs.is_empty(), ..ScanResult::default() };
        let ready = next();
        scanned.has_more = ready.more;
        let ready = scanned.idle(lane, &ready.kvs);
        let due = next().kvs;
        let mut due = scanned.idle(lane, &due);
        scanned.next_due_ms = next().kvs.first().and_then(|kv| match lane.read(&kv.key) {
            Some(keys::Entry::State(State::Delayed { until_ms }, _)) => Some(until_ms),
            _ => None,
        });
        if self.reads_stranded {
            due.extend(scanned.idle(lane, &next().kvs));
        } else {
            scanned.has_stranded = self.is_stranded(scanned.next_due_ms);
        }
        if self.record.job.rules.limit.is_some() {
            scanned.read_job_slots(lane, &next().kvs);
        }
        let mut blocked = Vec::new();
        if self.record.job.has_keys {
            for (key, number) in next().kvs.iter().filter_map(|kv| lane.read_key_slot(&kv.key)) {
                scanned.key_slots.entry(key).or_default().insert(number);
            }
            let window = next();
            blocked = scanned.idle(lane, &window.kvs);
            // Skip the rest of the window's last key. Otherwise many tasks with one key would hide all others.
            scanned.blocked_from = match blocked.last().map(|idle| &idle.state) {
                Some(State::Blocked { key, .. }) if window.more => txn::end_of(&lane.blocked_by(key)),
                _ => Bytes::new(),
            };
            let key_limit = self.record.job.rules.key_limit as usize;
            blocked.retain(|idle| {
                let taken = idle.past.key.as_ref().and_then(|key| scanned.key_slots.get(key));
                taken.map_or(0, BTreeSet::len) < key_limit
            });
        }
        let mut lowest = Vec::new();
        for _ in self.record.job.priorities.iter().skip(1) {
            let found = next().kvs;
            if !found.is_empty() {
                lowest = scanned.idle(lane, &found);
            }
        }
        scanned.tasks = ordered(ready, due, blocked, prng);
        scanned.lowest = shuffled(lowest, prng);
        Ok(scanned)
    }
}

impl ScanResult {
    pub(crate) fn idle(&mut self, lane: &LaneKeys, kvs: &[KeyValue]) -> Vec<IdleTask> {
        let mut tasks = Vec::with_capacity(kvs.len());
        for kv in kvs {
            match IdleTask::read(lane, kv) {
                Ok(idle) => tasks.extend(idle),
                Err(damaged) => self.damaged.push(damaged),
            }
        }
        tasks
    }

    pub(crate) fn read_job_slots(&mut self, lane: &LaneKeys, kvs: &[KeyValue]) {
        for kv in kvs {
            if let Some(keys::Entry::Slot(number)) = lane.read(&kv.key) {
                self.job_slots.insert(number);
            }
        }
    }
}

/// Orders the candidates by priority, with blocked tasks first within a priority. The rest of the order is random, so
/// that workers do not all try the same task. Retries alternate with first runs.
fn ordered(ready: Vec<IdleTask>, due: Vec<IdleTask>, blocked: Vec<IdleTask>, prng: &mut Prng) -> Vec<IdleTask> {
    let mut first_runs = shuffled(blocked, prng);
    first_runs.extend(shuffled(ready, prng));
    first_runs.sort_by_key(|idle| idle.past.priority);
    let mut due = shuffled(due, prng).into_iter();
    let mut tasks = Vec::new();
    for idle in first_runs {
        tasks.extend(due.next());
        tasks.push(idle);
    }
    tasks.extend(due);
    tasks
}

fn shuffled(mut tasks: Vec<IdleTask>, prng: &mut Prng) -> Vec<IdleTask> {
    for at in (1..tasks.len()).rev() {
        tasks.swap(at, prng.below(at as u64 + 1) as usize);
    }
    tasks
}

/// The slots in use, as far as one worker process knows.
#[derive(Debug, Clone, Default)]
pub struct SlotUsage {
    /// The number of job slots in this lane.
    limit: Option<u32>,
    job: BTreeSet<u32>,
    keys: BTreeMap<String, BTreeSet<u32>>,
}

/// The result of allocating slots for a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allocation {
    /// The allocated slots.
    Slots(Slots),
    /// The job is at its concurrency limit.
    JobIsFull,
    /// The task's key is at its concurrency limit.
    KeyIsFull,
}

impl SlotUsage {
    /// Resets the slots to the result of a scan.
    pub fn reset(&mut self, scanned: &ScanResult, limit: Option<u32>) {
        self.limit = limit;
        self.job.clone_from(&scanned.job_slots);
        self.keys.clone_from(&scanned.key_slots);
    }

    /// Finds slots for a task and takes them.
    pub fn take(&mut self, record: &JobRecord, idle: &IdleTask, prng: &mut Prng) -> Allocation {
        let mut slots = Slots::default();
        if let Some(limit) = self.limit {
            // After the limit of a queue was lowered, runs may hold slots beyond it.
            if self.job.len() >= limit as usize {
                return Allocation::JobIsFull;
            }
            let Some(free) = free(Some(&self.job), limit, prng) else { return Allocation::JobIsFull };
            slots.job = Some(free);
        }
        if let Some(key) = &idle.past.key {
            let Some(free) = free(self.keys.get(key), record.job.rules.key_limit, prng) else {
                return Allocation::KeyIsFull;
            };
            slots.key = Some(free);
        }
        self.add(idle.past.key.as_ref(), slots);
        Allocation::Slots(slots)
    }

    /// Marks slots as held.
    pub fn add(&mut self, key: Option<&String>, slots: Slots) {
        self.job.extend(slots.job);
        if let Some((key, number)) = key.zip(slots.key) {
            self.keys.entry(key.clone()).or_default().insert(number);
        }
    }

    /// Releases slots.
    pub fn release(&mut self, key: Option<&String>, slots: Slots) {
        if let Some(number) = slots.job {
            self.job.remove(&number);
        }
        if let Some((taken, number)) = key.and_then(|key| self.keys.get_mut(key)).zip(slots.key) {
            taken.remove(&number);
        }
    }
}

/// One of the free numbers below a limit.
fn free(taken: Option<&BTreeSet<u32>>, limit: u32, prng: &mut Prng) -> Option<u32> {
    let is_free = |number: &u32| taken.is_none_or(|taken| !taken.contains(number));
    // A random start keeps workers from all trying the same slot.
    let start = u32::try_from(prng.below(u64::from(limit.max(1)))).unwrap_or(0);
    (start..limit).find(is_free).or_else(|| (0..start).find(is_free))
}

#[cfg(test)]
mod tests {
    use base::Revision;

    use super::*;
    use crate::record::TaskHistory;

    fn idle(index: u32, priority: u8) -> IdleTask {
        let past = TaskHistory { priority, ..TaskHistory::default() };
        IdleTask { index, state: State::Ready { priority }, changed: Revision(1), past, is_as_added: false }
    }

    #[test]
    fn high_priorities_come_first() {
        let ready = (0..64).map(|index| idle(index, u8::from(index >= 60))).collect();
        let tasks = ordered(ready, Vec::new(), Vec::new(), &mut Prng::new(1));
        let plain: Vec<_> = tasks.iter().map(|idle| idle.past.priority).collect();
        assert!(plain.is_sorted(), "{plain:?}");
        assert_ne!(tasks[0].index, 0, "in random order");
    }

    #[test]
    fn retries_take_at_most_every_second_turn() {
        let ready = (0..10).map(|index| idle(index, 0)).collect();
        let due = (100..120).map(|index| idle(index, 0)).collect();
        let tasks = ordered(ready, due, Vec::new(), &mut Prng::new(1));
        assert_eq!(tasks[..20].iter().filter(|idle| idle.index >= 100).count(), 10);
        assert_eq!(tasks.len(), 30);
    }

    #[test]
    fn no_slot_is_assigned_twice() {
        let mut taken = BTreeSet::new();
        let mut prng = Prng::new(3);
        while let Some(number) = free(Some(&taken), 20, &mut prng) {
            assert!(taken.insert(number));
        }
        assert_eq!(taken.len(), 20);
    }
}

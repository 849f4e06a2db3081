//! When a worker pool scans its queue, and what it does with the result.
//!
//! Invariant: at most one scan is in flight, and a result older than the pool's copy of the job is ignored.

use std::collections::BTreeSet;
use std::time::Duration;

use base::Revision;
use bytes::Bytes;

use super::{CHECK_MS, Effect, SCAN_PAUSE_MS, Step, StopReason, StoreResponse, WorkerPool};
use crate::attempts::End;
use crate::candidates::{JobScan, ScanResult};
use crate::queue::window::QueueScan;
use crate::record::JobState;
use crate::task::{Claim, IdleTask};

/// How long a worker that times out a run itself has to report it.
const LATE_GRACE_MS: u64 = 2000;
/// The pause between the scans of an open queue. They are cheap, and a new task must start at once.
const QUEUE_SCAN_PAUSE_MS: u64 = 1;

/// A scan in flight.
#[derive(Debug)]
pub(super) enum Scan {
    Job(Box<JobScan>),
    Queue(QueueScan),
}

impl WorkerPool {
    /// Notifies the pool that any key of the job may have changed.
    pub fn wake(&mut self) {
        self.is_woken = true;
        if let Some(window) = &mut self.window {
            window.rewind();
        }
    }

    /// Like [`Self::wake`], for a host that knows all the keys of the lane that have changed.
    pub fn on_changes(&mut self, keys: &BTreeSet<Bytes>) {
        self.is_woken = true;
        if let Some(window) = &mut self.window {
            // Other pools have probably claimed these. If not, the next scan finds them again.
            let changed = window.on_changes(keys);
            self.queue.retain(|idle| !changed.contains(&idle.index));
            self.suspects.forget(&changed);
        }
    }

    pub(super) fn maybe_scan(&mut self, now_ms: u64) {
        if self.suspects.take_missed() {
            self.wake();
        }
        if self.scan.is_some() || now_ms < self.resume_ms || self.is_closing && self.held.is_empty() {
            return;
        }
        let since = self.scanned_ms.map_or(u64::MAX, |last_scan_ms| now_ms.saturating_sub(last_scan_ms));
        let is_due = self.next_due_ms.is_some_and(|due| due <= self.unix_ms(now_ms));
        let finds = (self.has_more && !self.is_full) || self.is_woken || is_due || since >= self.idle_pause_ms();
        let checks = self.needs_checks() && since >= CHECK_MS;
        if since >= self.scan_pause_ms && (checks || self.wants_tasks() && finds) {
            self.scan = Some(self.start_scan(now_ms));
            self.scanned_ms = Some(now_ms);
            self.is_woken = false;
            self.has_lost_claim = false;
            self.fresh = &self.claiming | &self.setting_aside;
        }
    }

    fn start_scan(&mut self, now_ms: u64) -> Scan {
        let unix_ms = self.unix_ms(now_ms);
        if let Some(window) = &mut self.window {
            let mut runs = self.held.values().map(|held| &held.run);
            let scan = window.scan(&mut runs, self.record.job.rules.limit.is_some(), now_ms, unix_ms);
            self.effects.push(Effect::Scan(scan.request(&self.lane)));
            return Scan::Queue(scan);
        }
        let scan = JobScan::new(&self.record, &self.lane, unix_ms, std::mem::take(&mut self.blocked_from));
        let scan = scan.after(self.next_due_ms);
        self.effects.push(Effect::Scan(scan.request()));
        Scan::Job(Box::new(scan))
    }

    /// Handles the response to a scan.
    pub fn on_scan(&mut self, response: StoreResponse, now_ms: u64) {
        let Some(scan) = self.scan.take() else { return };
        self.stop_late_runs(now_ms);
        let scanned = match response {
            // A lagging member may not have seen the job yet, or its latest state.
            StoreResponse::Done(revision, result) if revision >= self.record.changed => match scan {
                Scan::Job(scan) => scan.read(result, &mut self.prng),
                Scan::Queue(scan) => self.window.as_mut().expect("the window has made the scan").read(&scan, result),
            },
            StoreResponse::Done(..) | StoreResponse::Unknown | StoreResponse::Full(_) => {
                self.wake();
                return self.wait(now_ms);
            }
            StoreResponse::Refused(reason) => return self.effects.push(Effect::Abort(reason)),
        };
        match scanned {
            Ok(scanned) => self.apply_scan(scanned),
            Err(damaged) => self.effects.push(Effect::Abort(damaged.to_string())),
        }
    }

    /// Fails the timed-out runs of unresponsive workers: while a task is held, no other worker of this pool gets it.
    fn stop_late_runs(&mut self, now_ms: u64) {
        let timeout_ms = self.record.job.rules.timeout_ms;
        let mut late = Vec::new();
        for held in self.held.values_mut().filter(|held| held.end.is_none()) {
            if now_ms.saturating_sub(*held.noticed_ms.get_or_insert(now_ms) + LATE_GRACE_MS) >= timeout_ms {
                held.is_stopping = true;
                late.push((held.run.index, held.run.token));
            }
        }
        for (index, token) in late {
            self.effects.push(Effect::Stop(index, token, StopReason::Late));
            self.finished(index, token, End::late(Duration::from_millis(timeout_ms)));
        }
    }

    /// Stops the runs whose tasks are back in the queue, because they were reclaimed.
    fn stop_lost_runs(&mut self, queued: &[IdleTask]) {
        for idle in queued {
            let Some(held) = self.held.get(&idle.index) else { continue };
            let token = held.run.token;
            if idle.changed > token && idle.past.id() == held.run.holder.past.id() {
                self.stop_ended_run(idle.index, token);
            }
        }
    }

    /// Handles a run of a queue whose status was written at this revision, after its claim.
    fn on_changed_run(&mut self, index: u32, token: Revision, changed: Revision) {
        match self.held.get(&index).filter(|held| held.run.token == token).map(|held| held.run.claim) {
            Some(Claim::Own { created }) if changed > created => self.stop_ended_run(index, token),
            // An adoption writes the status too. This one fails, and its response shows what has happened.
            Some(Claim::Shared { .. }) => self.push_adoption(index),
            Some(Claim::Own { .. }) | None => {}
        }
    }

    /// Stops a run that has ended without this pool.
    fn stop_ended_run(&mut self, index: u32, token: Revision) {
        if let Some(held) = self.held.get_mut(&index).filter(|held| held.end.is_none() && !held.is_stopping) {
            held.is_stopping = true;
            self.effects.push(Effect::Stop(index, token, StopReason::Lost));
        }
    }

    fn apply_scan(&mut self, mut scanned: ScanResult) {
        self.effects.extend(scanned.damaged.drain(..).map(|damaged| Effect::Warn(damaged.to_string())));
        // A new job of the same name may have other lanes: it needs a pool of its own.
        let Some(job) = scanned.job.take().filter(|job| job.created == self.record.created) else {
            self.over = Some("the job was removed".to_owned());
            (self.has_more, self.next_due_ms) = (false, None);
            self.queue.clear();
            self.suspects.clear();
            return self.stop_all(StopReason::Lost);
        };
        if job.job.more_lanes != self.record.job.more_lanes {
            return self.effects.push(Effect::Outdated);
        }
        self.record = job;
        match self.record.job.state {
            JobState::Removing if self.window.is_some() => {
                self.over = Some("the queue was removed".to_owned());
                self.stop_all(StopReason::Lost);
            }
            JobState::Ended | JobState::Removing => {
                self.over = Some(self.record.job.shortfall().unwrap_or_else(|| "all tasks are done".to_owned()));
                self.stop_all(StopReason::Lost);
            }
            JobState::Cancelling if !self.record.job.lets_finish => self.stop_all(StopReason::Cancelled),
            _ => self.over = None,
        }
        self.stop_lost_runs(&scanned.tasks);
        for &(index, token, changed) in &scanned.changed_runs {
            self.on_changed_run(index, token, changed);
        }
        self.taken.reset(&scanned, self.record.limit_in(&self.lane));
        for held in self.held.values() {
            self.taken.add(held.run.holder.past.key.as_ref(), held.run.holder.slots);
        }
        for pending in self.steps.iter().chain(&self.stalled).chain(self.sent.values().flatten()) {
            if let Step::Claim(idle, holder, _) = &pending.step {
                self.taken.add(idle.past.key.as_ref(), holder.slots);
            }
        }
        self.is_full = false;
        self.has_more = (scanned.has_more || scanned.has_stranded) && scanned.is_open;
        self.next_due_ms = scanned.next_due_ms.filter(|_| scanned.is_open);
        self.blocked_from = scanned.blocked_from;
        self.lowest = scanned.lowest;
        self.queue.clear();
        // The scan of a job finds them again.
        if self.window.is_none() {
            self.suspects.clear();
        }
        let mut has_suspects = false;
        for idle in scanned.tasks {
            let is_new = !self.fresh.contains(&idle.index) && !self.is_busy_with(idle.index);
            if idle.is_suspect() {
                has_suspects = true;
                self.suspects.insert(idle);
            } else if is_new && scanned.is_open && !self.is_closing {
                self.queue.push_back(idle);
            }
        }
        let longer = (self.scan_pause_ms * 2).min(*SCAN_PAUSE_MS.end());
        self.scan_pause_ms = if self.queue.is_empty() { longer } else { *SCAN_PAUSE_MS.start() };
        let is_stalled = !scanned.is_open || (self.has_more && self.queue.is_empty() && !has_suspects);
        if self.window.is_some() && !is_stalled {
            self.scan_pause_ms = QUEUE_SCAN_PAUSE_MS;
        }
    }
}

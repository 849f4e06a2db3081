//! The scrub thread: verifies the checksums of all stored data, at intervals and on request. It also verifies the
//! replicas on which another member wants to rely for its repair.
//!
//! Invariant: it only reads. The engine and the log remember their own damage, which `background::repair` and
//! `log_care` act on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base::{Fault, GroupId};
use mvcc::Space;
use parking_lot::{Condvar, Mutex};
use storage::WalReader;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::clock::random;
use crate::duties::{Duties, Duty};
use crate::host::maintenance::Maintenance;
use crate::host::throttle::Worker;
use crate::store::Stores;
use crate::timers::{Timers, Times};

/// How long the thread sleeps at a time if periodic scrubs are off.
const WAIT_MAX: Duration = Duration::from_hours(24);
/// The first scrub begins between half of this and this long after the start, unless it is due earlier: the member may
/// have been down for long, and members that start together should not scrub together.
const FIRST_DELAY_MAX: Duration = Duration::from_secs(3600);
/// A failed scrub is repeated after this time, unless the interval is shorter.
const RETRY_BACKOFF: Duration = Duration::from_secs(3600);
/// An interrupted scrub starts over. It counts as failing once restarts have delayed it by this much.
const OVERDUE_MAX: Duration = Duration::from_hours(48);

/// The result of a scrub.
#[derive(Clone, Debug)]
pub struct Scrubbed {
    /// What it has read.
    pub bytes: u64,
    /// Some of the damage that it has found.
    pub damage: Option<Fault>,
}

/// The verification of single replicas.
#[derive(Debug, Default)]
struct Verifications {
    wanted: BTreeSet<GroupId>,
    /// When the last complete one of each group began.
    begun: BTreeMap<GroupId, Instant>,
}

/// Other threads use this to request a scrub, and to wait for it.
#[derive(Debug, Default)]
pub struct Scrubs {
    requested: AtomicU64,
    /// The last request that is served, and its result.
    done: watch::Sender<(u64, Option<Result<Scrubbed, Fault>>)>,
    bytes_left: AtomicU64,
    verifications: Mutex<Verifications>,
    is_suspected: AtomicBool,
    is_woken: Mutex<bool>,
    woken: Condvar,
}

impl Scrubs {
    /// Runs a scrub that begins after this call, at full speed.
    pub async fn run(&self) -> Result<Scrubbed, Fault> {
        let mut done = self.done.subscribe();
        let number = self.requested.fetch_add(1, Ordering::Relaxed) + 1;
        self.wake();
        let result = done.wait_for(|(served, _)| *served >= number).await.ok().and_then(|done| done.1.clone());
        result.expect("the sender lives as long as `self`, and serves a request with a result")
    }

    /// Completes when a scrub ends after this call.
    pub(crate) fn next_end(&self) -> impl Future<Output = ()> + use<> {
        let mut done = self.done.subscribe();
        // The sender lives as long as the member.
        async move { drop(done.changed().await) }
    }

    /// An estimate of the bytes that the running scrub has yet to read.
    pub fn bytes_left(&self) -> u64 {
        self.bytes_left.load(Ordering::Relaxed)
    }

    /// Requests a verification of the files of one replica, at full speed.
    pub(crate) fn verify(&self, group: GroupId) {
        self.verifications.lock().wanted.insert(group);
        self.wake();
    }

    pub(super) fn wake(&self) {
        *self.is_woken.lock() = true;
        self.woken.notify_one();
    }

    fn wait(&self, timeout: Duration) {
        let mut is_woken = self.is_woken.lock();
        self.woken.wait_while_for(&mut is_woken, |is_woken| !*is_woken, timeout);
        *is_woken = false;
    }

    /// How long ago the last complete verification of a replica began.
    pub(crate) fn verified(&self, group: GroupId) -> Option<Duration> {
        self.verifications.lock().begun.get(&group).map(Instant::elapsed)
    }

    /// Records that there is damage which no scrub has found yet.
    pub(super) fn suspect(&self) {
        self.is_suspected.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::suspect`] was called since the last call.
    pub(crate) fn take_suspicion(&self) -> bool {
        self.is_suspected.swap(false, Ordering::Relaxed)
    }
}

pub(crate) struct ScrubThread {
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) stores: Arc<Stores>,
    pub(crate) log: WalReader,
    pub(crate) interval: Option<Duration>,
    pub(crate) timers: Arc<Timers>,
    pub(crate) duties: Arc<Duties>,
}

impl ScrubThread {
    /// Runs until [`Maintenance::stop`].
    pub(crate) fn run(&self) {
        let scrubs = &self.maintenance.scrubs;
        let mut due = self.interval.map(|interval| self.resume(interval));
        let mut served = 0;
        while !self.maintenance.is_stopped() {
            self.verify_wanted();
            let requested = scrubs.requested.load(Ordering::Relaxed);
            if requested == served && due.is_none_or(|due| self.timers.now() < due) {
                scrubs.wait(due.map_or(WAIT_MAX, |due| due.since(self.timers.now())));
                continue;
            }
            let begun = self.timers.now();
            let Some(result) = self.scrub(requested, requested > served).transpose() else { continue };
            match &result {
                Ok(scrubbed) => {
                    info!(bytes = scrubbed.bytes, "scrubbed the stored data");
                    self.timers.with(|times| times.scrubbed = Some(begun));
                    self.duties.on_success(Duty::Scrub);
                    due = self.interval.map(|interval| begun + interval);
                }
                Err(fault) => {
                    self.duties.on_lasting_failure(Duty::Scrub, &format!("{fault}; `sinew scrub` retries at once"));
                    due = self.interval.map(|interval| self.timers.now() + interval.min(RETRY_BACKOFF));
                }
            }
            served = requested;
            scrubs.done.send_replace((served, Some(result)));
        }
    }

    /// Continues the schedule of the previous process. Returns when the next scrub is due.
    fn resume(&self, interval: Duration) -> base::Instant {
        let now = self.timers.now();
        let delay = interval.min(FIRST_DELAY_MAX).mul_f64(random_fraction());
        let due = self.timers.with(|times| first_due(times, now, delay, interval));
        if now.since(due) > OVERDUE_MAX {
            let reason = "no scrub has finished for days; let the member run for longer, or run `sinew scrub`";
            self.duties.on_lasting_failure(Duty::Scrub, &reason);
        }
        due
    }

    /// Verifies the replicas that other members wait for.
    fn verify_wanted(&self) {
        let verifications = &self.maintenance.scrubs.verifications;
        let (groups, begun) = (verifications.lock().wanted.clone(), Instant::now());
        if groups.is_empty() {
            return;
        }
        let spaces: Vec<Space> = groups.iter().filter_map(|group| Space::of(*group).ok()).collect();
        let verified = self.stores.engine().scrub_groups(&spaces, &mut |_| !self.maintenance.is_stopped());
        let mut verifications = verifications.lock();
        verifications.wanted.retain(|group| !groups.contains(group));
        match verified {
            Ok(()) if self.maintenance.is_stopped() => {}
            Ok(()) => verifications.begun.extend(groups.into_iter().map(|group| (group, begun))),
            Err(fault) => warn!(%fault, "cannot verify the replicas that another member needs for its repair"),
        }
    }

    /// Returns `None` if the member stops, or if a periodic scrub gives way to a requested one.
    fn scrub(&self, requested: u64, is_requested: bool) -> Result<Option<Scrubbed>, Fault> {
        let (Maintenance { scrubs, throttle, .. }, engine) = (&*self.maintenance, self.stores.engine());
        let is_interrupted =
            || self.maintenance.is_stopped() || !is_requested && scrubs.requested.load(Ordering::Relaxed) > requested;
        let (total, mut verified) = (engine.stats().disk_bytes.0, 0);
        let mut read = |bytes| {
            verified += bytes;
            scrubs.bytes_left.store(total.saturating_sub(verified), Ordering::Relaxed);
            let is_awaited = || !scrubs.verifications.lock().wanted.is_empty();
            throttle.pace(Worker::Scrub, bytes, || is_requested || is_interrupted() || is_awaited());
            // A periodic scrub may take hours.
            self.verify_wanted();
            !is_interrupted()
        };
        let in_log = damage_of(self.log.scrub(&mut read))?;
        if is_interrupted() {
            return Ok(None);
        }
        let damage = damage_of(engine.scrub(&mut read))?.or(in_log);
        scrubs.bytes_left.store(0, Ordering::Relaxed);
        Ok((!is_interrupted()).then_some(Scrubbed { bytes: verified, damage }))
    }
}

fn first_due(times: &Times, now: base::Instant, delay: Duration, interval: Duration) -> base::Instant {
    times.scrubbed.map_or(times.created + delay, |scrubbed| (scrubbed + interval).min(now + delay))
}

fn damage_of(scrubbed: Result<(), Fault>) -> Result<Option<Fault>, Fault> {
    match scrubbed {
        Ok(()) => Ok(None),
        Err(fault) if fault.is_corruption() => Ok(Some(fault)),
        Err(fault) => Err(fault),
    }
}

/// From 0.5 to 1.
fn random_fraction() -> f64 {
    0.5 + (random() % 1000) as f64 / 2000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timers::RevisionTimes;

    #[test]
    fn a_restart_never_postpones_a_scrub() {
        let at = |hour: u64| base::Instant(0) + Duration::from_hours(hour);
        for (scrubbed, now, due) in [(None, 0, 1), (None, 5, 1), (Some(2), 5, 6), (Some(2), 26, 26), (Some(2), 99, 26)]
        {
            let revisions = RevisionTimes::default();
            let times = Times { created: at(0), scrubbed: scrubbed.map(at), compared: None, revisions };
            assert_eq!(first_due(&times, at(now), FIRST_DELAY_MAX, Duration::from_hours(24)), at(due), "at {now}");
        }
    }
}

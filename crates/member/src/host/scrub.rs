//! The scrub thread: verifies the checksums of all stored data, at intervals and on request.
//!
//! Invariant: it only reads. The engine remembers its own damage, which `background::repair` acts on.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base::{Fault, GroupId};
use storage::WalReader;
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::clock::random;
use crate::host::maintenance::Maintenance;
use crate::host::throttle::Worker;
use crate::shared::damage::Damage;
use crate::store::Stores;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first scrub begins between half of this and this long after the start, so that frequent restarts do not prevent
/// it, and members that start together do not scrub together.
const FIRST_DELAY_MAX: Duration = Duration::from_secs(3600);

/// Other threads use this to request a scrub, and to wait for it.
#[derive(Debug, Default)]
pub struct Scrubs {
    requested: AtomicU64,
    /// The last request that is served, and the bytes that were verified for it or why they could not be read.
    done: watch::Sender<(u64, Option<Result<u64, Fault>>)>,
    bytes_left: AtomicU64,
}

impl Scrubs {
    /// Runs a scrub that begins after this call, at full speed. Returns the bytes that it has read.
    pub async fn run(&self) -> Result<u64, Fault> {
        let (mut done, number) = (self.done.subscribe(), self.requested.fetch_add(1, Ordering::Relaxed) + 1);
        let result = done.wait_for(|(served, _)| *served >= number).await.ok().and_then(|done| done.1.clone());
        result.expect("the sender lives as long as `self`, and serves a request with a result")
    }

    /// An estimate of the bytes that the running scrub has yet to read.
    pub fn bytes_left(&self) -> u64 {
        self.bytes_left.load(Ordering::Relaxed)
    }
}

pub(crate) struct ScrubThread {
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) stores: Arc<Stores>,
    pub(crate) log: WalReader,
    pub(crate) damage: Arc<Damage>,
    pub(crate) interval: Option<Duration>,
}

impl ScrubThread {
    /// Runs until [`Maintenance::stop`].
    pub(crate) fn run(&self) {
        let scrubs = &self.maintenance.scrubs;
        let first = self.interval.map(|interval| interval.min(FIRST_DELAY_MAX).mul_f64(random_fraction()));
        let (mut due, mut served) = (first.map(|first| Instant::now() + first), 0);
        while !self.maintenance.is_stopped() {
            let requested = scrubs.requested.load(Ordering::Relaxed);
            if requested == served && due.is_none_or(|due| Instant::now() < due) {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
            due = self.interval.and_then(|interval| Instant::now().checked_add(interval));
            let Some(result) = self.scrub(requested, requested > served).transpose() else { continue };
            match &result {
                Ok(bytes) => info!(bytes, "scrubbed the stored data"),
                Err(fault) => warn!(%fault, "cannot scrub the stored data"),
            }
            served = requested;
            scrubs.done.send_replace((served, Some(result)));
        }
    }

    /// Returns the bytes that were read, up to the first damage. `None` if the member stops, or if a periodic scrub
    /// gives way to a requested one.
    fn scrub(&self, requested: u64, is_requested: bool) -> Result<Option<u64>, Fault> {
        let (Maintenance { scrubs, throttle, .. }, engine) = (&*self.maintenance, self.stores.engine());
        let is_interrupted =
            || self.maintenance.is_stopped() || !is_requested && scrubs.requested.load(Ordering::Relaxed) > requested;
        let (total, mut verified) = (engine.stats().disk_bytes, 0);
        let mut read = |bytes| {
            verified += bytes;
            scrubs.bytes_left.store(total.saturating_sub(verified), Ordering::Relaxed);
            throttle.pace(Worker::Scrub, bytes, || is_requested || is_interrupted());
            !is_interrupted()
        };
        let groups: Vec<GroupId> = self.stores.each().into_keys().collect();
        let in_log = damage_of(self.log.scrub(&groups, &mut read))?;
        if let Some(fault) = &in_log {
            error!(%fault, "found damage in the log");
        }
        if is_interrupted() {
            return Ok(None);
        }
        self.damage.set_in_log(in_log);
        damage_of(engine.scrub(&mut read))?;
        scrubs.bytes_left.store(0, Ordering::Relaxed);
        Ok(Some(verified).filter(|_| !is_interrupted()))
    }
}

fn damage_of(scrubbed: Result<(), Fault>) -> Result<Option<Fault>, Fault> {
    match scrubbed {
        Ok(()) => Ok(None),
        Err(fault @ Fault::Corrupt { .. }) => Ok(Some(fault)),
        Err(fault) => Err(fault),
    }
}

/// From 0.5 to 1.
fn random_fraction() -> f64 {
    0.5 + (random() % 1000) as f64 / 2000.0
}

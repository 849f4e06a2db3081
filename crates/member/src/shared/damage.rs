//! What a member knows about damage to its stored data, and about the repair (decision 0052).
//!
//! Invariant: a member with a replica that lacks its state serves no data, to clients or to other members. It may not
//! even know the users.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::Fault;
use parking_lot::Mutex;
use storage::LsmEngine;

use crate::errors::Error;

/// The beginning of the error in the status of a damaged member, by which `sinew status` recognizes it.
const STATUS_PREFIX: &str = "stored data is damaged: ";

/// The damage of one member.
pub struct Damage {
    engine: Arc<LsmEngine>,
    /// The damage that is being repaired since the start, until the damaged engine is deleted.
    repaired: Mutex<Option<String>>,
    /// The replicas that lack their state.
    replicas_left: AtomicUsize,
    /// Why the damage of the engine is not repaired.
    obstacle: Mutex<Option<String>>,
    /// What a scrub has found in the log.
    in_log: Mutex<Option<Fault>>,
}

impl Damage {
    /// `repaired` is the damage for which an engine was set aside, if a repair is in progress.
    pub fn new(engine: Arc<LsmEngine>, repaired: Option<String>, replicas_left: usize) -> Self {
        let (repaired, replicas_left) = (Mutex::new(repaired), AtomicUsize::new(replicas_left));
        Self { engine, repaired, replicas_left, obstacle: Mutex::default(), in_log: Mutex::default() }
    }

    /// The first damage that was found in the engine's files.
    pub fn in_engine(&self) -> Option<Fault> {
        self.engine.damage()
    }

    /// Whether a replica waits for its state.
    pub fn lacks_state(&self) -> bool {
        self.replicas_left.load(Ordering::Acquire) > 0
    }

    /// Whether this member can send its replicas to another one, as far as it knows.
    pub fn is_intact(&self) -> bool {
        !self.lacks_state() && self.in_engine().is_none()
    }

    /// Fails while this member serves no data.
    pub fn check_serving(&self) -> Result<(), Error> {
        if self.lacks_state() {
            return Err(Error::unavailable("sinew: this member is repairing its data; use another member"));
        }
        Ok(())
    }

    /// What is damaged and what happens next, for the member's status.
    pub fn problem(&self) -> Option<String> {
        let left = self.replicas_left.load(Ordering::Acquire);
        let problem = match (self.in_engine(), self.repaired().filter(|_| left > 0)) {
            (Some(fault), _) => match &*self.obstacle.lock() {
                Some(obstacle) => format!("{}; it is not repaired, because {obstacle}", fault.finding()),
                None => format!("{}; the repair is about to begin", fault.finding()),
            },
            (None, Some(found)) => format!(
                "{found}; the member serves no clients until it has received {left} of its replicas from the others; \
                 if none of them has a copy, restore a backup with `sinew snapshot restore`"
            ),
            (None, None) => format!(
                "{}; the log cannot be repaired, and the member may fail to restart: replace it with `sinew member \
                 remove` and an empty data directory while the others are running",
                self.in_log.lock().as_ref()?.finding()
            ),
        };
        Some(format!("{STATUS_PREFIX}{problem}"))
    }

    pub(crate) fn repaired(&self) -> Option<String> {
        self.repaired.lock().clone()
    }

    pub(crate) fn end_repair(&self) {
        *self.repaired.lock() = None;
    }

    pub(crate) fn set_replicas_left(&self, count: usize) {
        self.replicas_left.store(count, Ordering::Release);
    }

    /// Returns whether the obstacle is new.
    pub(crate) fn set_obstacle(&self, obstacle: &str) -> bool {
        self.obstacle.lock().replace(obstacle.to_owned()).as_deref() != Some(obstacle)
    }

    pub(crate) fn set_in_log(&self, fault: Option<Fault>) {
        *self.in_log.lock() = fault;
    }
}

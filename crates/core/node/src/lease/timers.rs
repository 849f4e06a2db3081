//! The lease timers, which decide when a lease has expired. The log records which leases exist; their remaining time is
//! known only here. Every node keeps the table, but timers run only on the leader.
//!
//! Invariant: every lease is in exactly one of three sets: `queue` (not expired), `due` (expired, deletion not yet
//! proposed) and `expiring` (deletion proposed). The time in the queue is a *lower bound* of the lease's deadline,
//! which is checked again at that time. So neither a renewal nor a leader change moves anything in the queue, and their
//! cost does not depend on the number of leases. A new leader gives each lease the time of its last checkpoint, or its
//! full TTL if there is none. So does the end of an import, during which the timers are paused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::limits::LEASE_CHECKPOINT_INTERVAL;
use base::planted::{Defect, planted};
use base::{Instant, LeaseId, Threshold};
use mvcc::{Lease, LeaseChange, LeaseInstance};

use crate::protocol::LeaseTimes;

/// How often the queue is checked. Leases that expire within one interval are deleted together.
const TICK: Duration = Duration::from_millis(100);

/// The timer of one lease.
#[derive(Debug, Clone, Copy)]
struct Timer {
    instance: u64,
    ttl_s: i64,
    /// The last checkpoint in the log; 0 if there is none.
    remaining_s: i64,
    /// Valid only during the leadership numbered `term`.
    deadline: Instant,
    /// Its key in `queue`, if it is there.
    queued: Instant,
    /// Its key in `checkpoints`, if it is there.
    checkpoint: Instant,
    term: u32,
}

/// The result of a renewal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Renewal {
    /// The lease has its full TTL again.
    Renewed(LeaseTimes),
    /// There is no such lease.
    NotFound,
    /// An entry about the lease is not applied yet; retry after it is.
    Wait,
}

/// The leases of one group.
#[derive(Debug, Default)]
pub(crate) struct LeaseTimers {
    leases: BTreeMap<LeaseId, Timer>,
    queue: BTreeSet<(Instant, LeaseId)>,
    /// With the deadline that passed.
    due: BTreeSet<(Instant, LeaseId)>,
    expiring: BTreeSet<LeaseId>,
    /// Leases that are long enough for checkpoints, each with the time of its next check.
    checkpoints: BTreeSet<(Instant, LeaseId)>,
    /// Proposed checkpoints that are not applied.
    checkpointing: BTreeSet<LeaseId>,
    /// Renewed leases whose checkpoint must be cleared before the client gets its response.
    clears: BTreeSet<LeaseId>,
    /// Numbers this node's leaderships from 1.
    term: u32,
    /// Since when this node leads, if it does.
    leads_since: Option<Instant>,
    ticked: Instant,
    is_paused: bool,
}

impl Timer {
    /// Seconds a new leader gives it.
    fn known_s(&self) -> i64 {
        if self.remaining_s > 0 { self.remaining_s } else { self.ttl_s }
    }
}

/// Removes the first entry if its time is no later than `until`.
fn pop_until(entries: &mut BTreeSet<(Instant, LeaseId)>, until: Instant) -> Option<LeaseId> {
    entries.first().filter(|(at, _)| *at <= until)?;
    entries.pop_first().map(|(_, id)| id)
}

fn seconds(count: i64) -> Duration {
    Duration::from_secs(count.max(0).unsigned_abs())
}

/// Whole seconds, rounded up: a checkpoint must not shorten a lease.
fn seconds_up(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros().div_ceil(1_000_000)).unwrap_or(i64::MAX)
}

impl LeaseTimers {
    /// Replaces the table with that of the state machine.
    pub(crate) fn load(&mut self, now: Instant, leases: Vec<Lease>) {
        *self = Self { term: self.term, ticked: now, is_paused: self.is_paused, ..Self::default() };
        let open = leases.into_iter().filter(|lease| !lease.is_closing);
        let timer = |lease: Lease| {
            let left = seconds(if lease.remaining_s > 0 { lease.remaining_s } else { lease.ttl_s });
            let Lease { instance, ttl_s, remaining_s, .. } = lease;
            let (queued, checkpoint) = (now + left, now + LEASE_CHECKPOINT_INTERVAL);
            (lease.id, Timer { instance, ttl_s, remaining_s, deadline: queued, queued, checkpoint, term: 0 })
        };
        self.leases = open.map(timer).collect();
        self.queue = self.leases.iter().map(|(id, lease)| (lease.queued, *id)).collect();
        let long = self.leases.iter().filter(|(_, lease)| is_long(lease.ttl_s));
        self.checkpoints = long.map(|(id, lease)| (lease.checkpoint, *id)).collect();
    }

    /// A change to a lease was applied.
    pub(crate) fn change(&mut self, now: Instant, change: LeaseChange) {
        match change {
            LeaseChange::Granted(Lease { id, instance, ttl_s, remaining_s, .. }) => {
                let term = if self.leads_since.is_some() { self.term } else { 0 };
                let (queued, checkpoint) = (now + seconds(ttl_s), now + LEASE_CHECKPOINT_INTERVAL);
                let timer = Timer { instance, ttl_s, remaining_s, deadline: queued, queued, checkpoint, term };
                if let Some(before) = self.leases.insert(id, timer) {
                    self.unschedule(id, before);
                }
                self.queue.insert((queued, id));
                if is_long(ttl_s) {
                    self.checkpoints.insert((checkpoint, id));
                }
            }
            LeaseChange::Checkpointed { id, remaining_s } => {
                self.checkpointing.remove(&id);
                // The leader proposed this checkpoint itself, so its deadline must not move.
                self.pin(id);
                let Some(lease) = self.leases.get_mut(&id) else { return };
                lease.remaining_s = remaining_s;
                let left = now + seconds(remaining_s);
                if remaining_s > 0 && left < lease.queued && self.queue.remove(&(lease.queued, id)) {
                    lease.queued = left;
                    self.queue.insert((left, id));
                }
            }
            LeaseChange::Gone(id) | LeaseChange::Closing(Lease { id, .. }) => self.forget(id),
            LeaseChange::Noted(_) | LeaseChange::Ended(_) | LeaseChange::Sealed(_) => {}
        }
    }

    fn forget(&mut self, id: LeaseId) {
        if let Some(lease) = self.leases.remove(&id) {
            self.unschedule(id, lease);
        }
    }

    /// Removes a lease from every set but the table. `lease` is its last timer.
    fn unschedule(&mut self, id: LeaseId, lease: Timer) {
        let waited = self.queue.remove(&(lease.queued, id)) || self.expiring.remove(&id);
        if !waited {
            self.due.remove(&(lease.deadline, id));
        }
        self.checkpoints.remove(&(lease.checkpoint, id));
        self.checkpointing.remove(&id);
        self.clears.remove(&id);
    }

    /// This node has become leader: each lease has the time of its checkpoint, or its full TTL.
    pub(crate) fn promote(&mut self, now: Instant) {
        assert!(self.leads_since.is_none(), "promoted twice");
        self.term += 1;
        self.leads_since = Some(now);
        self.ticked = now;
    }

    /// This node has lost leadership: no lease is due, and proposed expiries are left to the next leader.
    pub(crate) fn demote(&mut self, now: Instant) {
        self.leads_since = None;
        let due = std::mem::take(&mut self.due).into_iter().map(|(_, id)| id);
        for id in due.chain(std::mem::take(&mut self.expiring)) {
            self.leases.get_mut(&id).expect("due leases exist").queued = now;
            self.queue.insert((now, id));
        }
        self.checkpointing.clear();
        self.clears.clear();
    }

    /// While the timers are paused, every lease has its full TTL. It starts when they are resumed.
    pub(crate) fn set_paused(&mut self, is_paused: bool, now: Instant) {
        if self.is_paused && !is_paused && self.leads_since.is_some() {
            self.demote(now);
            self.promote(now);
        }
        self.is_paused = is_paused && !planted(Defect::TimersWhileImporting);
    }

    /// The instance number of a lease.
    pub(crate) fn instance(&self, id: LeaseId) -> Option<u64> {
        self.leases.get(&id).map(|lease| lease.instance)
    }

    /// When a lease expires, as far as this node knows.
    pub(crate) fn deadline_of(&self, id: LeaseId) -> Option<Instant> {
        self.leases.get(&id).map(|lease| self.deadline(lease))
    }

    fn deadline(&self, lease: &Timer) -> Instant {
        match self.leads_since {
            Some(since) if lease.term != self.term && !planted(Defect::LeaseTimeKept) => {
                since + seconds(lease.known_s())
            }
            _ => lease.deadline,
        }
    }

    /// From now on the lease's deadline depends on nothing but renewals, as long as this node leads.
    fn pin(&mut self, id: LeaseId) {
        let Some(deadline) = self.leases.get(&id).map(|lease| self.deadline(lease)) else { return };
        if self.leads_since.is_some() {
            let lease = self.leases.get_mut(&id).expect("found above");
            (lease.deadline, lease.term) = (deadline, self.term);
        }
    }

    /// When [`Self::tick`] has something to do, if this node leads.
    pub(crate) fn next_tick(&self) -> Option<Instant> {
        self.leads_since.filter(|_| !self.is_paused)?;
        let first = self.queue.first().into_iter().chain(self.checkpoints.first()).map(|(at, _)| *at).min()?;
        Some(first.max(self.ticked + TICK))
    }

    /// Finds expired leases, a bounded number at a time.
    pub(crate) fn tick(&mut self, now: Instant) {
        if self.next_tick().is_none_or(|due| now < due) {
            return;
        }
        self.ticked = now;
        for _ in 0..Threshold::LeasesPerTick.get() {
            let Some(id) = pop_until(&mut self.queue, now) else {
                Threshold::LeasesPerTick.record(false);
                return;
            };
            self.pin(id);
            let deadline = self.leases[&id].deadline;
            if deadline <= now {
                self.due.insert((deadline, id));
            } else {
                self.leases.get_mut(&id).expect("queued leases exist").queued = deadline;
                self.queue.insert((deadline, id));
            }
        }
        // There is more: continue in the next turn.
        Threshold::LeasesPerTick.record(true);
        self.ticked = now - TICK;
    }

    /// Whether any lease has expired whose deletion is not yet proposed.
    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Takes at most `max` leases that had expired by `confirmed`, when the leadership confirmation was requested.
    pub(crate) fn take_due(&mut self, confirmed: Instant, max: usize) -> Vec<LeaseInstance> {
        let mut taken = Vec::new();
        while taken.len() < max
            && let Some(id) = pop_until(&mut self.due, confirmed)
        {
            self.expiring.insert(id);
            taken.push(LeaseInstance { id, instance: self.leases[&id].instance });
        }
        taken
    }

    /// The end of these leases was proposed and the entry is applied: those that are still there are due again.
    pub(crate) fn settle(&mut self, proposed: &[LeaseInstance]) {
        for lease in proposed {
            let left_over = self.leases.get(&lease.id).is_some_and(|found| found.instance == lease.instance);
            if left_over && self.expiring.remove(&lease.id) {
                self.due.insert((self.leases[&lease.id].deadline, lease.id));
            }
        }
    }

    /// Restores a lease's full TTL. Leadership has been confirmed since the request arrived.
    pub(crate) fn renew(&mut self, now: Instant, id: LeaseId) -> Renewal {
        assert!(self.leads_since.is_some(), "lease {id} is renewed without leadership");
        let Some(lease) = self.leases.get(&id) else { return Renewal::NotFound };
        if self.expiring.contains(&id) {
            return Renewal::Wait;
        }
        if self.due.remove(&(lease.deadline, id)) {
            self.queue.insert((now, id));
            self.leases.get_mut(&id).expect("found above").queued = now;
        }
        let term = self.term;
        let lease = self.leases.get_mut(&id).expect("found above");
        lease.deadline = now + seconds(lease.ttl_s);
        lease.term = term;
        // The checkpoint is shorter than the time that the client is about to receive.
        if lease.remaining_s > 0 || self.checkpointing.contains(&id) {
            self.clears.insert(id);
            return Renewal::Wait;
        }
        Renewal::Renewed(LeaseTimes { ttl_s: lease.ttl_s, remaining_s: lease.ttl_s })
    }

    /// The granted and the remaining time of a lease.
    pub(crate) fn times(&self, now: Instant, id: LeaseId) -> Option<LeaseTimes> {
        let lease = self.leases.get(&id)?;
        let left = if self.is_paused { seconds(lease.ttl_s) } else { self.deadline(lease).since(now) }.as_secs();
        Some(LeaseTimes { ttl_s: lease.ttl_s, remaining_s: i64::try_from(left).unwrap_or(i64::MAX) })
    }

    /// Takes at most `max` leases whose checkpoint must be written or cleared now.
    pub(crate) fn take_checkpoints(&mut self, now: Instant, max: usize) -> Vec<(LeaseInstance, i64)> {
        let mut taken = Vec::new();
        if self.leads_since.is_none() {
            return taken;
        }
        while taken.len() < max
            && let Some(id) = self.clears.pop_first()
        {
            taken.push((LeaseInstance { id, instance: self.leases[&id].instance }, 0));
            self.checkpointing.insert(id);
        }
        for _ in 0..Threshold::LeasesPerTick.get() {
            if taken.len() >= max {
                break;
            }
            let Some(id) = pop_until(&mut self.checkpoints, now) else { break };
            let lease = self.leases[&id];
            let left = self.deadline(&lease).since(now);
            let aged = seconds(lease.known_s()).saturating_sub(left);
            let wait = if aged >= LEASE_CHECKPOINT_INTERVAL && left > Duration::ZERO {
                taken.push((LeaseInstance { id, instance: lease.instance }, seconds_up(left)));
                self.checkpointing.insert(id);
                LEASE_CHECKPOINT_INTERVAL
            } else {
                LEASE_CHECKPOINT_INTERVAL.saturating_sub(aged).max(TICK)
            };
            self.leases.get_mut(&id).expect("found above").checkpoint = now + wait;
            self.checkpoints.insert((now + wait, id));
        }
        taken
    }

    /// These checkpoints were not proposed after all.
    pub(crate) fn not_written(&mut self, leases: &[(LeaseInstance, i64)]) {
        for (lease, _) in leases {
            self.checkpointing.remove(&lease.id);
        }
    }

    /// Whether [`Self::take_checkpoints`] would take anything.
    pub(crate) fn wants_checkpoints(&self, now: Instant) -> bool {
        let due = self.checkpoints.first().is_some_and(|(at, _)| *at <= now);
        self.leads_since.is_some() && !self.is_paused && (due || !self.clears.is_empty())
    }

    /// Checks the invariant; panics with what is broken.
    pub(crate) fn check(&self) {
        let entries = self.queue.len() + self.due.len() + self.expiring.len();
        assert_eq!(entries, self.leases.len(), "each lease must be in exactly one set");
        assert!(self.leads_since.is_some() || self.due.is_empty(), "a follower has leases due");
    }
}

/// Whether a lease is long enough to get checkpoints.
fn is_long(ttl_s: i64) -> bool {
    seconds(ttl_s) > LEASE_CHECKPOINT_INTERVAL
}

/// The shortest time to live that a lease can have, as in etcd: a shorter one could run out while the cluster elects a
/// leader.
#[must_use]
pub fn lease_ttl_min_s(election_timeout: Duration) -> i64 {
    i64::try_from((election_timeout * 3 / 2).as_micros().div_ceil(1_000_000)).unwrap_or(i64::MAX)
}

#[cfg(test)]
#[path = "timers_tests.rs"]
mod tests;

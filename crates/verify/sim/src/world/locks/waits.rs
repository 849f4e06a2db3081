//! The contenders that wait for the key ahead of theirs.
//!
//! Invariant: a contender is woken by the deletion of that key. It is checked against the local replica, which may lag,
//! whenever that changes. On a node with a feed it also subscribes to the key, reads it linearizably, and reads it
//! again only when the feed wakes it without reporting the deletion. Without a local replica, a change that the feed
//! loses therefore leaves it waiting, which fails a run without faults.

use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::{Change, EventKind, ReadError, Reject, Span};
use procedures::recipe;

use super::LockStep;
use crate::config::Profile;
use crate::counters::Counter;
use crate::history::{ClientReply, ClientRequest};
use crate::locks::{Check, ContenderState, LockCall, LockService, Wait};
use crate::random::between;
use crate::report::FailureKind;
use crate::world::cluster::cluster;
use crate::world::{SimEvent, World};

/// The backoff after a failed read of the key.
const RETRY_BACKOFF_US: u64 = 500_000;
const AUDIT_INTERVAL_US: u64 = 500_000;
/// Without faults, a contender notices a deletion before this many audits have seen it.
const OVERDUE_MAX: u64 = 4;

impl World<'_> {
    pub(super) fn begin_wait(&mut self, machine: usize, ticket: u64, key: Bytes, created: Revision) {
        self.counters.count(Counter::LockWaits);
        let subscription = self.has_feed(machine).then(|| self.subscribe(machine, Span::Key(key.clone())));
        let Some(contender) = self.locks(machine).and_then(|locks| locks.contender(ticket)) else { return };
        contender.state = ContenderState::Waiting(Wait { key, created, subscription, check: Check::Idle });
        if subscription.is_none() {
            return self.wake_locks(machine);
        }
        if self.config.profile == Profile::Calm {
            self.schedule_lock_step(machine, AUDIT_INTERVAL_US, LockStep::Audit { ticket, created, overdue: 0 });
        }
        self.check_key(machine, ticket);
    }

    /// Subscribes to the keys of the waiting contenders, and has them read again. The feed of their node has just been
    /// enabled, or has followed a split.
    pub(in crate::world) fn subscribe_contenders(&mut self, machine: usize) {
        let Some(locks) = self.locks(machine) else { return };
        let direct = locks.waits().filter(|(_, wait)| wait.subscription.is_none());
        let direct: Vec<_> = direct.map(|(ticket, wait)| (ticket, wait.key.clone())).collect();
        for (ticket, key) in direct {
            let subscription = self.subscribe(machine, Span::Key(key));
            if let Some(wait) = self.locks(machine).and_then(|locks| locks.wait_mut(ticket)) {
                wait.subscription = Some(subscription);
            }
        }
        self.wake_subscribed_locks(machine, None);
    }

    /// Ends the subscription of a contender that has left this state.
    pub(super) fn end_wait(&mut self, machine: usize, state: &ContenderState) {
        if let ContenderState::Waiting(Wait { subscription: Some(subscription), .. }) = state {
            self.unsubscribe(machine, *subscription);
        }
    }

    /// Schedules a check of the waiting contenders, after the engine has changed or a contender has started to wait.
    pub(in crate::world) fn wake_locks(&mut self, machine: usize) {
        if self.locks(machine).is_some_and(LockService::request_wake) {
            let delay = between(&mut self.random.host, 2, 300);
            self.schedule_lock_step(machine, delay, LockStep::Wake);
        }
    }

    /// Checks the waiting contenders against the local replicas.
    pub(super) fn wake_contenders(&mut self, machine: usize) {
        let Some(idle) = self.locks(machine).map(LockService::wake) else { return };
        let is_gone = |(ticket, key, created): (u64, Bytes, Revision)| {
            let state = &self.machines[machine];
            let group = state.routes().groups_in(&Span::Key(key.clone()))[0];
            if !state.is_readable(group) {
                return Ok((ticket, false));
            }
            match recipe::is_gone(&*state.view(group), &key, created) {
                // The end of the split wakes the contender.
                Err(ReadError::Reject(Reject::Moved)) => Ok((ticket, false)),
                is_gone => is_gone.map(|is_gone| (ticket, is_gone)),
            }
        };
        let found: Result<Vec<_>, _> = idle.into_iter().map(is_gone).collect();
        let found = found.map_err(|error| format!("a contender cannot read the engine: {error:?}"));
        for (ticket, _) in self.check(FailureKind::Stopped, found).into_iter().flatten().filter(|(_, gone)| *gone) {
            self.poll_queue(machine, ticket, true);
        }
    }

    /// Wakes the contenders that wait for these changes of a remote partition, or all after a gap in the feed.
    pub(in crate::world) fn wake_subscribed_locks(&mut self, machine: usize, changes: Option<&[Change]>) {
        let Some(locks) = self.locks(machine) else { return };
        let has_changed = |key: &Bytes| {
            let has_key = |change: &Change| change.events.iter().any(|event| event.kv.key == key);
            changes.is_none_or(|changes| changes.iter().any(has_key))
        };
        let woken: Vec<_> =
            locks.waits().filter(|(_, wait)| has_changed(&wait.key)).map(|(ticket, _)| ticket).collect();
        for ticket in woken {
            let Some(wait) = self.locks(machine).and_then(|locks| locks.wait_mut(ticket)) else { continue };
            let events = changes.into_iter().flatten().flat_map(|change| &change.events);
            let mut deletions = events.filter(|event| event.kind == EventKind::Delete && event.kv.key == wait.key);
            let is_deleted = deletions.any(|event| event.kv.mod_revision > wait.created);
            match wait.check {
                Check::Idle if is_deleted => self.poll_queue(machine, ticket, true),
                Check::Idle => self.check_key(machine, ticket),
                Check::Running | Check::Outdated => wait.check = Check::Outdated,
            }
        }
    }

    /// Reads the key for which a contender waits.
    pub(super) fn check_key(&mut self, machine: usize, ticket: u64) {
        let Some(wait) = self.locks(machine).and_then(|locks| locks.wait_mut(ticket)) else { return };
        wait.check = Check::Running;
        let request = ClientRequest::Read(recipe::get(&wait.key));
        self.start_lock_call(machine, LockCall::Check(ticket), request);
    }

    pub(super) fn checked_key(&mut self, machine: usize, ticket: u64, reply: &ClientReply) {
        let Some(wait) = self.locks(machine).and_then(|locks| locks.wait_mut(ticket)) else { return };
        let ClientReply::Range(found) = reply else {
            return self.schedule_lock_step(machine, RETRY_BACKOFF_US, LockStep::Retry { ticket });
        };
        if recipe::shows_gone(found, wait.created) {
            self.poll_queue(machine, ticket, true);
        } else if wait.check == Check::Outdated {
            self.check_key(machine, ticket);
        } else {
            wait.check = Check::Idle;
            // The local replica may have changed during the read.
            self.wake_locks(machine);
        }
    }

    pub(super) fn audit_wait(&mut self, machine: usize, ticket: u64, created: Revision, overdue: u64) {
        let wait = self.locks(machine).and_then(|locks| locks.wait_mut(ticket));
        let Some(key) = wait.filter(|wait| wait.created == created).map(|wait| wait.key.clone()) else { return };
        let group = self.group_of_key(&key);
        let is_gone = cluster!(self)
            .holders(group)
            .any(|holder| recipe::is_gone(&*holder.view(group), &key, created) == Ok(true));
        // Damage is a fault, even in a run that has no other.
        let overdue = if is_gone && self.machines.iter().all(|machine| machine.is_intact()) { overdue + 1 } else { 0 };
        if overdue == OVERDUE_MAX {
            let (node, key) = (self.machines[machine].id, key.escape_ascii());
            return self.fail(FailureKind::Liveness, format!("{node} does not wake #{ticket}, but {key} is deleted"));
        }
        self.schedule_lock_step(machine, AUDIT_INTERVAL_US, LockStep::Audit { ticket, created, overdue });
    }

    /// The partition of a lock's key by the newest routing. No rule that a run adds applies to locks.
    pub(super) fn group_of_key(&self, key: &Bytes) -> GroupId {
        self.routes.groups_in(&Span::Key(key.clone()))[0]
    }

    fn schedule_lock_step(&mut self, machine: usize, delay_us: u64, step: LockStep) {
        let life = self.machines[machine].life;
        self.schedule.after(delay_us, SimEvent::Lock { machine, life, step });
    }
}

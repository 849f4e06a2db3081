//! Delivers the end of a lease to the partitions that have its keys. Runs on the leader of group 0.
//!
//! Invariant: a lease is complete, and may be removed from group 0, only after every noted partition has applied its
//! end. No partition is noted for a closing lease, so only a split changes the list. After that, and under a new
//! leader, the propagation starts over from the rows. Each partition has its own queue, so a stalled one does not block
//! the others. A partition skips a lease that a stalled transaction uses without reporting it, so an end that is not
//! applied must not hold up the rest of its queue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use base::limits::LEASE_BATCH_MAX;
use base::planted::{Defect, planted};
use base::{GroupId, Instant, LeaseId};
use mvcc::{Lease, LeaseInstance};

use super::joint_end::{JointEnd, JointEnds};
use super::{RESEND_TIMEOUT, ResendTimer};

/// The ends on their way to one partition, by the numbers of the copies there.
#[derive(Debug, Default)]
struct EndQueue {
    waiting: VecDeque<LeaseInstance>,
    /// In flight as one entry.
    sent: Vec<LeaseInstance>,
    sent_at: Instant,
    /// Its backoff applies only while no other end waits.
    timer: ResendTimer,
}

/// A closing lease.
#[derive(Debug)]
struct Closing {
    instance: u64,
    /// Partitions that have not applied its end.
    missing: usize,
}

/// The closing leases, and the progress of their ends.
#[derive(Debug, Default)]
pub(super) struct Propagation {
    joint: JointEnds,
    queues: BTreeMap<GroupId, EndQueue>,
    closing: BTreeMap<LeaseId, Closing>,
    complete: BTreeSet<LeaseInstance>,
}

impl Propagation {
    pub(super) fn is_idle(&self) -> bool {
        self.queues.is_empty() && self.complete.is_empty() && self.joint.is_empty()
    }

    /// The partitions to which ends are pending.
    pub(super) fn partitions(&self) -> Vec<GroupId> {
        self.queues.keys().copied().collect()
    }

    /// Whether leases wait for a transaction, or are in one.
    pub(super) fn has_joint_ends(&self) -> bool {
        !self.joint.is_empty()
    }

    /// The copies whose ends were submitted to a partition and are not known to be applied.
    pub(super) fn in_flight(&self, partition: GroupId) -> BTreeSet<LeaseInstance> {
        let separate = self.queues.get(&partition).into_iter().flat_map(|queue| &queue.sent);
        separate.copied().chain(self.joint.in_flight(partition)).collect()
    }

    /// Takes a lease that group 0 has decided to end.
    pub(super) fn begin(&mut self, lease: &Lease) {
        let closing = Closing { instance: lease.instance, missing: lease.noted.len() };
        self.closing.insert(lease.id, closing);
        match lease.noted.len() {
            0 | 1 => self.end_separately(lease),
            _ => self.joint.push(lease.clone()),
        }
    }

    /// The transaction that is to end leases now, if one is due. `leaderless` are the partitions without a leader; one
    /// that stays so for `timeout` is considered lost.
    pub(super) fn due_jointly(
        &mut self,
        now: Instant,
        has_applied_end: impl Fn(GroupId, &LeaseInstance) -> bool,
        leaderless: impl Iterator<Item = GroupId>,
        timeout: Duration,
    ) -> Option<JointEnd> {
        for lease in self.joint.take_ended(has_applied_end) {
            self.closing.remove(&lease.id);
            self.complete.insert(LeaseInstance { id: lease.id, instance: lease.instance });
        }
        for lease in self.joint.take_stranded(now, leaderless, timeout) {
            self.end_separately(&lease);
        }
        self.joint.due(now)
    }

    /// These partitions have refused a joint end, because of a stalled transaction.
    pub(super) fn on_stalled(&mut self, partitions: &[GroupId]) {
        for lease in self.joint.take_refused(partitions) {
            self.end_separately(&lease);
        }
    }

    /// Each partition ends it by itself.
    fn end_separately(&mut self, lease: &Lease) {
        for (partition, number) in &lease.noted {
            let end = LeaseInstance { id: lease.id, instance: *number };
            self.queues.entry(*partition).or_default().waiting.push_back(end);
        }
    }

    /// The ends to submit to a partition now. `has_new_ends` means that it has applied some since the last call.
    pub(super) fn due(
        &mut self,
        now: Instant,
        partition: GroupId,
        has_new_ends: bool,
        has_applied_end: impl Fn(&LeaseInstance) -> bool,
    ) -> Vec<LeaseInstance> {
        let Some(queue) = self.queues.get_mut(&partition) else { return Vec::new() };
        let mut seen = Vec::new();
        if has_new_ends {
            // What is left of the last entry, which may have been too much at once, goes with the next one.
            seen.extend(queue.sent.extract_if(.., |end| has_applied_end(end)));
            queue.timer = ResendTimer::default();
        }
        let is_blocking = !queue.waiting.is_empty() && now >= queue.sent_at + RESEND_TIMEOUT;
        let is_due = queue.sent.is_empty() || queue.timer.is_due(now) || is_blocking;
        if is_due && queue.sent.len() + queue.waiting.len() > LEASE_BATCH_MAX {
            queue.waiting.extend(queue.sent.drain(..));
        }
        while is_due
            && queue.sent.len() < LEASE_BATCH_MAX
            && let Some(next) = queue.waiting.pop_front()
        {
            if has_applied_end(&next) { seen.push(next) } else { queue.sent.push(next) }
        }
        let due = if is_due { queue.sent.clone() } else { Vec::new() };
        if queue.sent.is_empty() {
            self.queues.remove(&partition);
        } else if is_due {
            queue.sent_at = now;
            queue.timer.sent(now);
        }
        seen.into_iter().for_each(|end| self.seen(end.id));
        due
    }

    /// One more partition has applied the end of a lease.
    fn seen(&mut self, id: LeaseId) {
        let Some(closing) = self.closing.get_mut(&id) else { return };
        closing.missing -= 1;
        if closing.missing == 0 || planted(Defect::RemovedTooSoon) {
            self.complete.insert(LeaseInstance { id, instance: closing.instance });
            self.closing.remove(&id);
        }
    }

    /// Whether all partitions of a closing lease have applied its end.
    pub(super) fn is_deleted(&self, id: LeaseId) -> bool {
        !self.closing.contains_key(&id) || planted(Defect::DeletedTooSoon)
    }

    /// The leases of the next entry that removes them in group 0, if there are any.
    pub(super) fn take_complete(&mut self) -> Option<Vec<LeaseInstance>> {
        let leases: Vec<_> = std::iter::from_fn(|| self.complete.pop_first()).take(LEASE_BATCH_MAX).collect();
        (!leases.is_empty()).then_some(leases)
    }

    /// The entry that removes these leases could not be proposed.
    pub(super) fn on_removal_refused(&mut self, leases: Vec<LeaseInstance>) {
        self.complete.extend(leases);
    }

    pub(super) fn resend(&mut self) {
        self.queues.values_mut().for_each(|queue| queue.timer = ResendTimer::default());
    }
}

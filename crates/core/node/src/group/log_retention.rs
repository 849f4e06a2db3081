//! Decides how much of the applied log is kept for followers that lag.
//!
//! | the groups of a node keep | up to |
//! |---|---|
//! | their latest entries, always | [`NodeConfig::log_retained_bytes`](crate::NodeConfig) together |
//! | what a replica that lags or is absent needs | a quarter of the stored size together, including the above |
//! | the entries after a snapshot that is being sent or received | the end of that transfer |
//!
//! Followers retain entries for an absent replica too, because one of them may lead when it returns. Entries that are
//! only part of what a replica needs are useless, so all of them are released once they exceed the limit.
//!
//! Invariant: a log is never compacted past the durable state of its state machine.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Index, Instant, NodeId, ReplicaId};

use super::{Group, Groups};
use crate::peer_liveness::Peers;
use crate::protocol::Usage;

/// For replicas that lag, and on a full disk, the logs keep at most the stored size divided by this.
const STORED_BYTES_PER_RETAINED_BYTE: u64 = 4;
/// The most entries that are kept for replicas that lag. The index of the host's log takes 20 bytes of memory for each.
const LAGGING_ENTRIES_MAX: u64 = 2_000_000;
/// A follower does not see the progress of the others. It assumes that one has caught up this long after it connected.
const CATCH_UP_PERIOD: Duration = Duration::from_secs(60);
/// How often long logs are examined, even without a checkpoint.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Compacts the logs of all groups.
#[derive(Debug)]
pub(crate) struct LogRetention {
    /// What the logs retain even if no replica lags.
    usual_bytes: u64,
    /// What they retain instead while the disk is full, if that is less.
    reduced_bytes: Option<u64>,
    stored_bytes: u64,
    /// The space that the log may take before the disk alarm is raised, if it is known.
    free_bytes: Option<u64>,
    is_due: bool,
    next_review: Instant,
}

/// The part of a group's log that a replica needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Need {
    bytes: u64,
    entries: u64,
    group: GroupId,
    after: Index,
}

impl LogRetention {
    /// Until the host has measured the stored size, the limit allows what the logs have at startup, and a little more.
    pub(crate) fn new(groups: &Groups, usual_bytes: u64) -> Self {
        let kept_bytes: u64 = groups.iter().map(|group| group.log_sizes.kept_bytes()).sum();
        Self {
            usual_bytes,
            reduced_bytes: None,
            stored_bytes: kept_bytes.saturating_add(usual_bytes).saturating_mul(STORED_BYTES_PER_RETAINED_BYTE),
            free_bytes: None,
            is_due: false,
            next_review: Instant(0),
        }
    }

    pub(crate) fn on_usage(&mut self, usage: &Usage) {
        (self.stored_bytes, self.free_bytes) = (usage.stored_bytes, usage.log_free_bytes);
        self.reduced_bytes = reduced_budget(usage, self.usual_bytes);
        self.is_due |= self.reduced_bytes.is_some();
    }

    /// A state machine has become durable up to a later entry.
    pub(crate) const fn on_checkpoint(&mut self) {
        self.is_due = true;
    }

    /// A replica can catch up, and a disk can fill up, while nothing is written here.
    pub(crate) fn on_poll(&mut self, now: Instant, groups: &Groups) {
        if self.next_review <= now {
            self.next_review = now + REVIEW_INTERVAL;
            self.is_due |= groups.iter().any(|group| !group.needed_after.is_empty() || !group.outgoing.is_empty());
        }
    }

    /// Compacts the logs, if that is due.
    pub(crate) fn maybe_compact(&mut self, now: Instant, groups: &mut Groups, peers: &Peers) {
        if !std::mem::take(&mut self.is_due) {
            return;
        }
        let sizes: Vec<u64> = groups.iter().map(|group| group.log_sizes.kept_bytes()).collect();
        // The logs leave as much space free as they take, because the engine needs it for compactions.
        let disk_bytes = self.free_bytes.map_or(u64::MAX, |free| free.midpoint(sizes.iter().sum()));
        let share = fair_share(sizes, self.reduced_bytes.unwrap_or(self.usual_bytes));
        groups.update_all(|group| {
            group.update_needs(now, peers);
            // With more log than data, another snapshot is cheaper.
            group.extend_transfers(now, self.stored_bytes.max(self.usual_bytes).min(disk_bytes));
            false
        });
        let shares = groups.iter().map(|group| (group.id, group.log_sizes.kept_bytes().min(share))).collect();
        let bytes_max = disk_bytes.min(self.stored_bytes / STORED_BYTES_PER_RETAINED_BYTE);
        let granted = grant(groups.iter().flat_map(Group::needs).collect(), shares, bytes_max);
        groups.update_all(|group| group.compact_log(now, share, granted.get(&group.id).copied()));
    }
}

impl Group {
    /// The result outlasts a change of the leader, whose successor has no acknowledgement from an absent replica.
    fn update_needs(&mut self, now: Instant, peers: &Peers) {
        let (replica, before) = (&self.replica, std::mem::take(&mut self.needed_after));
        let needed_after = |id: ReplicaId, node: NodeId| {
            if id == replica.replica_id() || replica.leader() == Some(node) {
                return None;
            }
            if replica.awaits_snapshot(id) {
                // This is below the start of the log, so nothing is retained.
                return Some(Index(0));
            }
            replica.matched(id).or_else(|| {
                let may_lag = peers.connected_for(now, node).is_none_or(|age| age < CATCH_UP_PERIOD);
                // A learner may be new, and then needs a snapshot anyway.
                let assumed = replica.membership().is_voter(id).then(|| replica.base_index());
                before.get(&id).copied().or(assumed).filter(|_| may_lag || replica.is_leader())
            })
        };
        let members = replica.membership().nodes.iter();
        self.needed_after = members.filter_map(|(id, node)| Some((*id, needed_after(*id, *node)?))).collect();
    }

    /// The needs that the log can still meet.
    fn needs(&self) -> impl Iterator<Item = Need> {
        self.needed_after.values().filter(|after| **after >= self.replica.base_index()).map(|&after| Need {
            bytes: self.log_sizes.bytes_after(after),
            entries: self.handed.0.saturating_sub(after.0),
            group: self.id,
            after,
        })
    }

    /// Continues the transfers whose receivers install their snapshot or catch up, and need at most `bytes_max` of log.
    fn extend_transfers(&mut self, now: Instant, bytes_max: u64) {
        for outgoing in self.outgoing.values_mut() {
            let after = outgoing.needed_after(&self.replica);
            if let Some(after) = after.filter(|after| self.log_sizes.bytes_after(*after) <= bytes_max) {
                outgoing.extend(self.handed.0.saturating_sub(after.0), now);
            }
        }
    }

    /// Keeps at least `share` bytes, and the entries after `needed_after`. Returns whether the log was compacted.
    fn compact_log(&mut self, now: Instant, share: u64, needed_after: Option<Index>) -> bool {
        // A follower that has installed a snapshot continues with the log behind it. If that part were compacted
        // already, it would need another snapshot, and under steady writes never catch up.
        let sent = self.outgoing.values().filter_map(|outgoing| outgoing.needed_after(&self.replica));
        let durable = self.checkpointed.min(self.applied);
        // A damaged replica applies the later entries to the snapshot that it receives.
        let received = self.incoming.as_ref().map(|incoming| incoming.mark.position.index);
        let most = sent.chain(received).chain(needed_after).fold(durable, Ord::min);
        let mut to = self.log_sizes.compact_to(most, share);
        if self.unreadable > self.replica.base_index() && self.unreadable <= durable {
            // Whoever needs this entry gets a snapshot instead.
            self.log_sizes.compact_to(self.unreadable, 0);
            to = to.max(Some(self.unreadable));
        }
        let Some(to) = to else { return false };
        assert!(to <= self.checkpointed, "the log is compacted to {to}, past the checkpoint {}", self.checkpointed);
        if self.replica.is_quiesced() {
            // Its timer is stopped, so the new record would look like a disk stall.
            self.replica.tick(now);
        }
        self.replica.compact(to);
        true
    }
}

/// What the logs may keep while the disk is full, if that is less than `budget_bytes`. A node with much data keeps its
/// whole budget: a follower whose disk is full too would have no space for a snapshot.
fn reduced_budget(usage: &Usage, budget_bytes: u64) -> Option<u64> {
    Some(usage.stored_bytes / STORED_BYTES_PER_RETAINED_BYTE)
        .filter(|bytes| usage.free_bytes == Some(0) && *bytes < budget_bytes)
}

/// The most that each may keep of `budget`: what the small ones do not use goes to the others (max-min fairness).
fn fair_share(mut sizes: Vec<u64>, budget: u64) -> u64 {
    sizes.sort_unstable();
    let mut left = budget;
    for (before, size) in sizes.iter().enumerate() {
        let share = left / (sizes.len() - before) as u64;
        if *size > share {
            return share;
        }
        left -= size;
    }
    budget
}

/// Meets the smallest needs that fit into `bytes_max`, together with the bytes that each group keeps anyway. Returns
/// the index after which a group keeps its log. Equal shares would fail the needs of all groups at the same time.
fn grant(mut needs: Vec<Need>, mut kept: BTreeMap<GroupId, u64>, bytes_max: u64) -> BTreeMap<GroupId, Index> {
    needs.sort_unstable();
    let (mut bytes, mut entries) = (kept.values().sum::<u64>(), 0);
    let mut granted = BTreeMap::<GroupId, Need>::new();
    for need in needs {
        let kept = kept.entry(need.group).or_default();
        let more_bytes = need.bytes.saturating_sub(*kept);
        let more_entries = need.entries.saturating_sub(granted.get(&need.group).map_or(0, |other| other.entries));
        if bytes + more_bytes <= bytes_max && entries + more_entries <= LAGGING_ENTRIES_MAX {
            (bytes, entries, *kept) = (bytes + more_bytes, entries + more_entries, *kept + more_bytes);
            granted.insert(need.group, need);
        }
    }
    granted.into_iter().map(|(group, need)| (group, need.after)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_groups_share_the_budget_that_idle_ones_do_not_use() {
        assert_eq!(fair_share(vec![500], 100), 100);
        assert_eq!(fair_share(vec![0, 500, 10], 100), 90);
        assert_eq!(fair_share(vec![70, 500, 10], 100), 45);
        assert_eq!(fair_share(vec![70, 20, 10], 100), 100, "everything fits");
    }

    #[test]
    fn a_full_disk_reduces_the_budget_unless_there_is_much_data() {
        let reduced =
            |free_bytes, stored_bytes| reduced_budget(&Usage { free_bytes, stored_bytes, ..Usage::default() }, 64);
        assert_eq!([20, 256].map(|stored_bytes| reduced(Some(0), stored_bytes)), [Some(5), None]);
        assert_eq!([Some(1), None].map(|free_bytes| reduced(free_bytes, 20)), [None, None]);
    }

    #[test]
    fn the_smallest_needs_are_met_within_one_limit_for_all_groups() {
        // Needs are a group and a number of entries of one byte. Groups 1 and 2 keep ten each anyway.
        let check = |needs: &[(u64, u64)], bytes_max| {
            const LAST: u64 = 10 * LAGGING_ENTRIES_MAX;
            let need = |&(group, entries)| Need {
                bytes: entries,
                entries,
                group: GroupId(group),
                after: Index(LAST - entries),
            };
            let kept = [(GroupId(1), 10), (GroupId(2), 10)].into();
            let granted = grant(needs.iter().map(need).collect(), kept, bytes_max);
            [1, 2].map(|group| granted.get(&GroupId(group)).map_or(0, |after| LAST - after.0))
        };
        assert_eq!([100, 99, 49].map(|bytes_max| check(&[(1, 60), (2, 40)], bytes_max)), [[60, 40], [0, 40], [0, 0]]);
        assert_eq!([70, 69].map(|bytes_max| check(&[(1, 60), (1, 40)], bytes_max)), [[60, 0], [40, 0]]);
        assert_eq!(check(&[(1, LAGGING_ENTRIES_MAX), (2, 40)], u64::MAX), [0, 40]);
    }
}

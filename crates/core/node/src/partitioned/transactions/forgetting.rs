//! Partition leaders delete the records of transactions that have finished everywhere.
//!
//! Invariant: a record is deleted only after a replica of every participant has shown that the transaction is over
//! there. For a participant that this node does not hold, only its response shows that; it is requested in batches.
//! A participant that was removed has shown it for all transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{GroupId, NodeId, Revision, Threshold};
use mvcc::Command;
use txn::{Entry, Outcome, Txn, TxnId};

use super::Transactions;
use super::coordinators::Action;
use super::site::Site;
use crate::protocol::{HolderMessage, PeerMessage};
use crate::turn::Turn;

/// How long an outcome is kept: longer than any message about the transaction can be in flight.
const OUTCOME_RETENTION: Duration = Duration::from_secs(30);
/// The finished records that a node retains in all its partitions, at about 72 bytes of memory each. Beyond that, the
/// oldest ones expire early. That is safe, but a transaction that began before them may get an unknown outcome.
const RETAINED_MAX: usize = 2_000_000;
const FORGET_INTERVAL: Duration = Duration::from_secs(1);

/// A transaction whose retention has ended, and which has finished in all participants that this node holds.
#[derive(Debug)]
pub(super) struct Expired {
    txn: Txn,
    outcome: Option<Outcome>,
    /// The partitions here that are to delete its records.
    keepers: BTreeSet<GroupId>,
    /// The absent participants that have not reported it as finished.
    unconfirmed: BTreeSet<GroupId>,
}

impl Transactions {
    /// Deletes the expired records that all participants have confirmed, and queries the participants of the others.
    pub(super) fn forget(&mut self, turn: &mut Turn) {
        if turn.now < self.forget_at {
            return;
        }
        self.forget_at = turn.now + FORGET_INTERVAL;
        let mut actions = Vec::new();
        self.collect_expired(turn, &mut actions);
        self.run_actions(turn, actions);
        let mut deletions: BTreeMap<GroupId, Vec<TxnId>> = BTreeMap::new();
        let mut queries: BTreeMap<GroupId, Vec<(TxnId, Revision)>> = BTreeMap::new();
        self.expired.retain(|id, Expired { txn, keepers, unconfirmed, .. }| {
            keepers.retain(|group| self.sites.get(group).is_some_and(Site::leads));
            unconfirmed.retain(|group| !turn.is_removed(*group));
            if unconfirmed.is_empty() || keepers.is_empty() {
                keepers.iter().for_each(|group| deletions.entry(*group).or_default().push(*id));
                return false;
            }
            unconfirmed.iter().for_each(|group| queries.entry(*group).or_default().push((*id, txn.begin)));
            true
        });
        for (id, over) in deletions {
            let Some(group) = turn.groups.touch(id) else { continue };
            for over in batches(&over) {
                // If the kernel refuses it, the records expire again.
                group.propose(turn.now, Command::Transaction(Entry::Forget(over)).encode());
            }
        }
        for (group, txns) in queries {
            // This node may have become a holder, and even the leader, since the transactions expired.
            if let Some((finished, unfinished)) = self.split_finished(turn, group, &txns) {
                self.on_finished(turn, group, &finished, &unfinished);
                continue;
            }
            for txns in batches(&txns) {
                turn.send_to_leader(group, PeerMessage::Holder(HolderMessage::QueryFinished { group, txns }));
            }
        }
    }

    /// Finds the expired records in the partitions that this node leads. A transaction that is unfinished in a local
    /// replica is finished first, and expires again later.
    fn collect_expired(&mut self, turn: &Turn, actions: &mut Vec<Action>) {
        let now = turn.now;
        let retained: usize = self.sites.values().map(|site| site.known.retained()).sum();
        for group in self.sites.keys().copied().collect::<Vec<_>>() {
            let site = self.sites.get_mut(&group).expect("listed above");
            if !site.leads() {
                continue;
            }
            // Each partition gives up the same fraction of its records.
            let share = site.known.retained().saturating_mul(RETAINED_MAX).div_ceil(retained.max(RETAINED_MAX));
            for (txn, outcome) in site.known.take_expired(now, OUTCOME_RETENTION, share) {
                let mut held = txn.participants().iter().filter_map(|participant| self.held_site(turn, *participant));
                if !held.all(|site| site.is_finished(txn.id, txn.begin)) {
                    let by = self.new_id();
                    self.coordinators.finish(now, &txn, by, outcome, actions);
                    continue;
                }
                let absent =
                    txn.participants().iter().filter(|participant| self.held_site(turn, **participant).is_none());
                let unconfirmed = absent.copied().collect();
                let id = txn.id;
                let expired = Expired { txn, outcome, keepers: BTreeSet::new(), unconfirmed };
                self.expired.entry(id).or_insert(expired).keepers.insert(group);
            }
        }
    }

    /// Responds with the state of transactions in a local replica, whether or not it leads.
    pub(crate) fn report_finished(&self, turn: &mut Turn, to: NodeId, group: GroupId, txns: &[(TxnId, Revision)]) {
        if let Some((finished, unfinished)) = self.split_finished(turn, group, txns) {
            turn.send(to, PeerMessage::Holder(HolderMessage::Finished { group, finished, unfinished }));
        }
    }

    /// The transactions that have finished in a partition, and the others; `None` if it is absent.
    fn split_finished(
        &self,
        turn: &Turn,
        group: GroupId,
        txns: &[(TxnId, Revision)],
    ) -> Option<(Vec<TxnId>, Vec<TxnId>)> {
        let site = self.held_site(turn, group)?;
        let (mut finished, mut unfinished) = (Vec::new(), Vec::new());
        for (id, begin) in txns {
            if site.is_finished(*id, *begin) { finished.push(*id) } else { unfinished.push(*id) }
        }
        Some((finished, unfinished))
    }

    /// Handles the response of an absent participant.
    pub(crate) fn on_finished(&mut self, turn: &mut Turn, group: GroupId, finished: &[TxnId], unfinished: &[TxnId]) {
        for id in finished {
            if let Some(expired) = self.expired.get_mut(id) {
                expired.unconfirmed.remove(&group);
            }
        }
        let mut actions = Vec::new();
        for id in unfinished {
            let Some(Expired { txn, outcome, .. }) = self.expired.remove(id) else { continue };
            let by = self.new_id();
            self.coordinators.finish(turn.now, &txn, by, outcome, &mut actions);
        }
        self.run_actions(turn, actions);
    }
}

/// Splits a list into the parts that one entry or one message carries.
fn batches<T: Copy>(items: &[T]) -> impl Iterator<Item = Vec<T>> {
    items.chunks(Threshold::ForgottenTransactions.cap(items.len()).max(1)).map(<[T]>::to_vec)
}

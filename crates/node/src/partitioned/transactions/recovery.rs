//! What the leaders of partitions do about transactions without being asked: they end those that nobody looks after or
//! that older requests wait for, and forget what is over everywhere.
//!
//! Invariant: time says when somebody looks, never how a transaction ends.

use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, Threshold};
use mvcc::Command;
use txn::{Entry, Progress, Txn, TxnId};

use super::Transactions;
use super::coordinators::Action;
use crate::protocol::Response;
use crate::turn::Turn;

/// For how long a leader trusts a coordinator that has asked it to prepare: longer than its client waits.
const TRUST_TIMEOUT: Duration = Duration::from_secs(12);
/// For how long a transaction may be open whose coordinator's node is gone or silent, or has not asked this leader on
/// its present connection: it may have restarted and forgotten the transaction. At most half an election timeout.
const ABANDON_TIMEOUT: Duration = Duration::from_millis(500);
/// For how long older requests wait before a transaction has to give way: most are over by then.
const WOUND_DELAY: Duration = Duration::from_millis(40);
/// For how long it is remembered how a transaction ended: longer than anything about it may be on its way.
const OUTCOME_RETENTION: Duration = Duration::from_secs(30);
const FORGET_INTERVAL: Duration = Duration::from_secs(1);

impl Transactions {
    /// Times out clients, resends what got no response, and runs recovery in the partitions that this node leads.
    pub(crate) fn expire(&mut self, turn: &mut Turn) {
        let (now, mut actions) = (turn.now, Vec::new());
        while let Some(client) = self.parked.pop_front_if(|client| client.deadline <= now) {
            actions.push(Action::Reply(client.ticket, Response::TimedOut));
        }
        self.coordinators.expire(now, &mut actions);
        self.coordinators.resend(now, false, &mut actions);
        // Recovery skips the transactions that this node still coordinates, so only peers are checked.
        let is_connected =
            |id: TxnId, since| turn.peers.is_connected_since(id.node, since) && turn.peers.is_alive(now, id.node);
        // A coordinator that receives no votes still sends requests, so only its responses count. The other half of the
        // election timeout is left for the recovery.
        let response_timeout = turn.peers.silence_max / 2;
        let is_unresponsive = |partition: GroupId, id: TxnId| {
            // Under the leader of group 0 a partition may be quiesced, and then gets no responses of its own.
            let last = [GroupId::META, partition]
                .into_iter()
                .find_map(|group| turn.groups.get(group)?.replica.last_response(id.node));
            last.is_some_and(|last| now >= last + response_timeout) && !planted(Defect::DeafCoordinatorTrusted)
        };
        let abandoned_after = ABANDON_TIMEOUT.min(response_timeout);
        let forgotten = self.recover(now, abandoned_after, is_connected, is_unresponsive, &mut actions);
        self.run_actions(turn, actions);
        for (id, entry) in forgotten {
            if let Some(group) = turn.groups.touch(id) {
                group.propose(now, Command::Transaction(Box::new(entry)).encode());
            }
        }
    }

    /// What has to be ended, and what a partition may forget.
    fn recover(
        &mut self,
        now: Instant,
        abandoned_after: Duration,
        is_connected: impl Fn(TxnId, Instant) -> bool,
        is_unresponsive: impl Fn(GroupId, TxnId) -> bool,
        actions: &mut Vec<Action>,
    ) -> Vec<(GroupId, Entry)> {
        let mut to_end = Vec::new();
        for group in &self.active {
            let site = self.sites.get_mut(group).filter(|site| site.leads());
            let Some(site) = site else { continue };
            let wounded = if site.participant.waiting() > 0 { site.participant.wounded() } else { Vec::new() };
            site.blocking.retain(|id, _| wounded.iter().any(|txn| txn.id == *id));
            for txn in wounded {
                if now >= *site.blocking.entry(txn.id).or_insert(now) + WOUND_DELAY {
                    to_end.push(txn);
                }
            }
            site.requested.retain(|_, requested_at| now < *requested_at + TRUST_TIMEOUT);
            // Those in the queue too, or they would hold the locks one after another.
            let queued = site.participant.queued();
            to_end.extend(
                queued.filter(|txn| is_unresponsive(*group, txn.id) && !self.coordinators.has(txn.id)).cloned(),
            );
            for (id, since) in &site.open {
                let is_trusted = || site.requested.get(id).is_some_and(|requested_at| is_connected(*id, *requested_at));
                if (is_unresponsive(*group, *id) || now >= *since + abandoned_after && !is_trusted())
                    && !self.coordinators.has(*id)
                    && let Some(record) = site.known.records.get(id)
                {
                    to_end.push(record.txn.clone());
                }
            }
        }
        to_end.extend(self.take_orphans(now));
        for txn in to_end {
            let by = self.new_id();
            self.coordinators.recover(now, &txn, by, actions);
        }
        self.forget(now, actions)
    }

    /// A transaction that had to wait for its locks for longer than its client and its coordinator did. Its leaders
    /// would wait for the coordinator, since its node is there.
    fn take_orphans(&mut self, now: Instant) -> Vec<Txn> {
        let (sites, mut found) = (&self.sites, Vec::new());
        self.orphans.retain(|id, since| match sites.values().find_map(|site| site.known.records.get(id)) {
            Some(record) => {
                found.extend(matches!(record.progress, Progress::Open { .. }).then(|| record.txn.clone()));
                false
            }
            // This node has not applied it yet.
            None => now < *since + ABANDON_TIMEOUT,
        });
        found
    }

    fn forget(&mut self, now: Instant, actions: &mut Vec<Action>) -> Vec<(GroupId, Entry)> {
        if now < self.forget_at {
            return Vec::new();
        }
        self.forget_at = now + FORGET_INTERVAL;
        let mut forgotten = Vec::new();
        for group in self.sites.keys().copied().collect::<Vec<_>>() {
            let site = self.sites.get_mut(&group).expect("listed above");
            let old = site.take_old(now, OUTCOME_RETENTION);
            if !site.leads() {
                continue;
            }
            let (over, unfinished): (Vec<_>, Vec<_>) = old.into_iter().partition(|(txn, _)| {
                txn.participants()
                    .iter()
                    .all(|participant| self.sites.get(participant).is_some_and(|site| site.is_finished(txn)))
            });
            for (txn, outcome) in unfinished {
                let by = self.new_id();
                self.coordinators.finish(now, &txn, by, outcome, actions);
            }
            for over in over.chunks(Threshold::ForgottenTransactions.cap(over.len()).max(1)) {
                forgotten.push((group, Entry::Forget(over.iter().map(|(txn, _)| txn.id).collect())));
            }
        }
        forgotten
    }
}

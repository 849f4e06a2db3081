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
use super::coordinators::Due;
use crate::node::Node;
use crate::protocol::effect::Response;

/// For how long a leader trusts a coordinator that has asked it to prepare: longer than its client waits.
const OPEN: Duration = Duration::from_secs(12);
/// For how long a transaction may be open whose coordinator's node is gone or silent, or has not asked this leader on
/// its present connection: it may have restarted and forgotten the transaction. At most half an election timeout.
const ABANDONED: Duration = Duration::from_millis(500);
/// For how long older requests wait before a transaction has to give way: most are over by then.
const IN_THE_WAY: Duration = Duration::from_millis(40);
/// For how long it is remembered how a transaction ended: longer than anything about it may be on its way.
const REMEMBERED: Duration = Duration::from_secs(30);
const FORGET_INTERVAL: Duration = Duration::from_secs(1);

impl Transactions {
    /// What has to be ended, and what a partition may forget.
    fn look_after(
        &mut self,
        now: Instant,
        abandoned_after: Duration,
        is_there: impl Fn(TxnId, Instant) -> bool,
        is_unresponsive: impl Fn(GroupId, TxnId) -> bool,
        due: &mut Vec<Due>,
    ) -> Vec<(GroupId, Entry)> {
        let mut to_end = Vec::new();
        for group in &self.lively {
            let site = self.sites.get_mut(group).filter(|site| site.leads());
            let Some(site) = site else { continue };
            let wounded = if site.participant.waiting() > 0 { site.participant.wounded() } else { Vec::new() };
            site.in_the_way.retain(|id, _| wounded.iter().any(|txn| txn.id == *id));
            for txn in wounded {
                if now >= *site.in_the_way.entry(txn.id).or_insert(now) + IN_THE_WAY {
                    to_end.push(txn);
                }
            }
            site.asked.retain(|_, asked_at| now < *asked_at + OPEN);
            // Those in the queue too, or they would hold the locks one after another.
            let queued = site.participant.queued();
            to_end.extend(
                queued.filter(|txn| is_unresponsive(*group, txn.id) && !self.coordinators.has(txn.id)).cloned(),
            );
            for (id, since) in &site.open {
                let is_trusted = || site.asked.get(id).is_some_and(|asked_at| is_there(*id, *asked_at));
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
            self.coordinators.recover(now, &txn, by, due);
        }
        self.forget(now, due)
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
            None => now < *since + ABANDONED,
        });
        found
    }

    fn forget(&mut self, now: Instant, due: &mut Vec<Due>) -> Vec<(GroupId, Entry)> {
        if now < self.forget_at {
            return Vec::new();
        }
        self.forget_at = now + FORGET_INTERVAL;
        let mut forgotten = Vec::new();
        for group in self.sites.keys().copied().collect::<Vec<_>>() {
            let site = self.sites.get_mut(&group).expect("listed above");
            let old = site.take_old(now, REMEMBERED);
            if !site.leads() {
                continue;
            }
            let (over, unfinished): (Vec<_>, Vec<_>) = old.into_iter().partition(|(txn, _)| {
                txn.participants().iter().all(|participant| self.sites[participant].is_over(txn))
            });
            for (txn, outcome) in unfinished {
                let by = self.new_id();
                self.coordinators.finish(now, &txn, by, outcome, due);
            }
            for over in over.chunks(Threshold::ForgottenTransactions.cap(over.len()).max(1)) {
                forgotten.push((group, Entry::Forget(over.iter().map(|(txn, _)| txn.id).collect())));
            }
        }
        forgotten
    }
}

impl Node {
    /// Answers clients whose time is up, says again what nobody answers, and looks after the partitions led here.
    pub(crate) fn expire_transactions(&mut self, now: Instant) {
        let Some(transactions) = &mut self.transactions else { return };
        let mut due = Vec::new();
        while let Some(client) = transactions.parked.pop_front_if(|client| client.deadline <= now) {
            due.push(Due::Reply(client.ticket, Response::TimedOut));
        }
        transactions.coordinators.expire(now, &mut due);
        transactions.coordinators.repeat(now, false, &mut due);
        // What this node still coordinates is not looked at.
        let (connected, silence_max) = (&self.connected, self.silence_max);
        let is_there = |id: TxnId, asked_at| {
            let connection = connected.get(&id.node);
            connection.is_some_and(|connection| connection.since <= asked_at && now < connection.heard + silence_max)
        };
        // A coordinator that receives no votes still sends requests, so only its responses count. The other half of the
        // election timeout is left for the recovery.
        let (groups, response_timeout) = (&self.groups, silence_max / 2);
        let is_unresponsive = |partition: GroupId, id: TxnId| {
            // Under the leader of group 0 a partition may be quiesced, and then gets no responses of its own.
            let last = [GroupId::META, partition].iter().find_map(|group| groups[group].replica.last_response(id.node));
            last.is_some_and(|last| now >= last + response_timeout) && !planted(Defect::DeafCoordinatorTrusted)
        };
        let abandoned_after = ABANDONED.min(response_timeout);
        let forgotten = transactions.look_after(now, abandoned_after, is_there, is_unresponsive, &mut due);
        transactions.take(now, due, &mut self.effects);
        for (group, entry) in forgotten {
            let payload = Command::Transaction(Box::new(entry)).encode();
            self.touch(group).expect("a partition of this node").propose(now, payload);
        }
    }
}

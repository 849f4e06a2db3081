//! Recovery on partition leaders: they end transactions that are abandoned.
//!
//! Invariant: timers decide only when recovery starts, never the outcome of a transaction.

use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant};
use txn::{Lookup, Status, Txn, TxnId};

use super::Transactions;
use super::coordinators::Action;
use crate::protocol::Response;
use crate::turn::Turn;

/// How long a leader trusts a coordinator after its prepare request. It exceeds the client's timeout.
const TRUST_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a transaction may stay open if its coordinator's node is gone or silent, or has sent no prepare on the
/// current connection and so may have restarted. It is capped at half an election timeout.
const ABANDON_TIMEOUT: Duration = Duration::from_millis(500);

impl Transactions {
    /// Times out clients, resends what got no response, and runs recovery in the partitions that this node leads.
    pub(crate) fn expire(&mut self, turn: &mut Turn) {
        let (now, mut actions) = (turn.now, Vec::new());
        while let Some(client) = self.parked.pop_front_if(|client| client.deadline <= now) {
            actions.push(Action::Reply(client.requester, Response::TimedOut));
        }
        for client in self.unlocated.extract_if(.., |client| client.deadline <= now) {
            actions.push(Action::Reply(client.requester, Response::TimedOut));
        }
        self.must_locate = true;
        self.coordinators.expire(now, &mut actions);
        self.coordinators.resend(now, false, &mut actions);
        // Recovery skips the transactions that this node still coordinates, so only peers are checked.
        let is_connected =
            |id: TxnId, since| turn.peers.is_connected_since(id.node, since) && turn.peers.is_alive(now, id.node);
        // A coordinator that receives no votes still sends requests, so only its responses count. The other half of the
        // election timeout is left for the recovery.
        let response_timeout = turn.peers.silence_max / 2;
        let is_unresponsive = |partition: GroupId, id: TxnId| {
            // A quiesced partition gets no responses of its own, so those in other groups and pongs count too.
            let last = [GroupId::META, partition]
                .into_iter()
                .find_map(|group| turn.groups.get(group)?.replica.last_response(id.node))
                .map(|last| last.max(turn.peers.silent_since(id.node).unwrap_or(last)));
            // A coordinator that follows this node in neither group is monitored by pings alone.
            let is_pinged = turn.placement.is_some() && id.node != turn.config.id;
            let misses_pings = || is_pinged && turn.peers.is_unresponsive(now, id.node, response_timeout);
            // This timeout is too short to include the pause between two pings.
            let is_silent = last.map_or_else(misses_pings, |last| now >= last + response_timeout)
                && turn.peers.last_spared(id.node).is_none_or(|at| now >= at + response_timeout);
            (turn.peers.has_stopped(id.node) || is_silent) && !planted(Defect::DeafCoordinatorTrusted)
        };
        let abandoned_after = ABANDON_TIMEOUT.min(response_timeout);
        self.recover(now, abandoned_after, is_connected, is_unresponsive, &mut actions);
        self.run_actions(turn, actions);
        self.forget(turn);
    }

    /// A transaction has voted after its node had stopped coordinating it.
    pub(crate) fn on_abandoned(&mut self, now: Instant, id: TxnId) {
        self.orphans.insert(id, now);
    }

    /// Starts to end the transactions that need it.
    fn recover(
        &mut self,
        now: Instant,
        abandoned_after: Duration,
        is_connected: impl Fn(TxnId, Instant) -> bool,
        is_unresponsive: impl Fn(GroupId, TxnId) -> bool,
        actions: &mut Vec<Action>,
    ) {
        let mut to_end = Vec::new();
        for group in &self.active {
            let site = self.sites.get_mut(group).filter(|site| site.leads());
            let Some(site) = site else { continue };
            for (id, _) in site.requested.extract_if(.., |_, requested_at| now >= *requested_at + TRUST_TIMEOUT) {
                if !site.known.open.contains_key(&id) {
                    site.participant.drop_requesters(id);
                }
            }
            // Those without a record too, or they would block their keys one after another.
            let queued = site.participant.queued();
            to_end.extend(
                queued.filter(|txn| is_unresponsive(*group, txn.id) && !self.coordinators.has(txn.id)).cloned(),
            );
            for (id, (since, record)) in site.known.open.iter().filter(|(_, (_, record))| record.decided().is_none()) {
                let is_trusted = || site.requested.get(id).is_some_and(|requested_at| is_connected(*id, *requested_at));
                if (is_unresponsive(*group, *id) || now >= *since + abandoned_after && !is_trusted())
                    && !self.coordinators.has(*id)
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
    }

    /// Returns the open transactions that voted after their client and coordinator had timed out. Their
    /// leaders would keep waiting for the coordinator, because its node is alive.
    fn take_orphans(&mut self, now: Instant) -> Vec<Txn> {
        let (sites, mut found) = (&self.sites, Vec::new());
        self.orphans.retain(|id, since| {
            let open = sites.values().find_map(|site| site.known.open.get(id));
            found.extend(open.map(|(_, record)| record.txn.clone()));
            // Without a record, this node has not applied it yet.
            sites.values().all(|site| matches!(site.known.status(*id), Status::Absent))
                && now < *since + ABANDON_TIMEOUT
        });
        found
    }
}

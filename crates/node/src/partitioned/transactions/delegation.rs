//! On a client's node: chooses the transactions that run in [batches](super::batches), and waits for their results.
//!
//! A transaction that cannot join a batch runs alone, but on a busy node not behind an older one that needs the same
//! keys. It waits for the next batch instead. Otherwise the requests of one aborted batch would form a queue for locks
//! that outlasts their timeout. Younger ones never defer it, so it cannot starve.
//!
//! Invariant: a delegated transaction runs again only after its batch has returned it as not applied.

use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, NodeId, Threshold};
use bytes::Bytes;

use super::Transactions;
use super::batches::are_obsolete;
use super::coordinators::{ABORT_TIMEOUT, Action, Client, Requester};
use crate::forward::{Forwarded, Forwards};
use crate::protocol::{BatchMessage, BatchResult, PeerMessage, Response, Uncertainty};
use crate::turn::Turn;

/// How long a node keeps delegating after it had many transactions. The clients of a batch get their responses
/// together, so the count often drops to zero under a steady load.
const BUSY_PERIOD: Duration = Duration::from_millis(500);
/// How many of the newest undecided transactions are searched for conflicts.
const COMPARED_MAX: usize = 128;

/// The transactions of local clients that wait for a batch, here or on another node.
#[derive(Debug)]
pub(super) struct Delegation {
    clients: Forwards<Client>,
    /// Those that are delegated again at the next poll. They are not applied.
    deferred: Vec<Client>,
    busy_until: Instant,
}

impl Delegation {
    pub(super) fn new(seed: u64) -> Self {
        Self { clients: Forwards::new(seed), deferred: Vec::new(), busy_until: Instant::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.clients.is_empty() && self.deferred.is_empty()
    }
}

impl Transactions {
    /// Delegates a transaction to the leader of group 0, or returns it if this node is to coordinate it.
    pub(super) fn maybe_delegate(&mut self, turn: &mut Turn, client: Client) -> Option<Client> {
        if !client.transact.may_batch || are_obsolete(turn) {
            return Some(client);
        }
        let threshold = Threshold::ConcurrentTransactions;
        let undecided = self.parked.len() + self.coordinators.undecided().take(threshold.get() + 1).count();
        if threshold.is_exceeded_by(1 + undecided + self.delegation.clients.len()) {
            self.delegation.busy_until = turn.now + BUSY_PERIOD;
        }
        let is_reachable = |node: &NodeId| *node == self.me || turn.peers.is_alive(turn.now, *node);
        let leader = turn.groups.leader(GroupId::META).filter(is_reachable);
        let Some(node) = leader.filter(|_| turn.now < self.delegation.busy_until) else { return Some(client) };
        let parts = operations(&client);
        if self.batches.admit(turn, &parts).is_none() {
            return Some(client);
        }
        let (protocol, deadline) = (client.transact.protocol, client.deadline + ABORT_TIMEOUT);
        let forwarded = Forwarded { group: GroupId::META, node, deadline, bytes: 0, request: client };
        let id = self.delegation.clients.add(forwarded);
        self.send_batch_message(turn, node, BatchMessage::Request { id, protocol, parts });
        None
    }

    /// Keeps a transaction for a later batch, or returns it if it may start alone.
    pub(super) fn maybe_defer(&mut self, turn: &Turn, client: Client) -> Option<Client> {
        let conflicts = |other: &Client| {
            let shared =
                client.transact.parts.iter().filter_map(|(id, own)| Some((own, other.transact.parts.get(id)?)));
            matches!(other.requester, Requester::Client(_))
                && (other.received <= client.received || planted(Defect::BatchTimesOut))
                && shared.into_iter().any(|(own, other)| own.footprint.conflicts(&other.footprint))
        };
        let is_deferred = client.transact.may_batch
            && !are_obsolete(turn)
            && turn.now < self.delegation.busy_until
            && self.coordinators.undecided().take(COMPARED_MAX).any(conflicts)
            && self.batches.decode(turn, &operations(&client)).is_some()
            && !planted(Defect::ReturnedRequestsPileUp);
        if !is_deferred {
            return Some(client);
        }
        self.delegation.deferred.push(client);
        None
    }

    /// Sends a message, or delivers it at once if it is for this node.
    pub(super) fn send_batch_message(&mut self, turn: &mut Turn, to: NodeId, message: BatchMessage) {
        if to == self.me {
            self.on_batch_message(turn, to, message);
        } else {
            turn.send(to, PeerMessage::Batch(message));
        }
    }

    pub(crate) fn on_batch_message(&mut self, turn: &mut Turn, from: NodeId, message: BatchMessage) {
        match message {
            // Only release 0.3 runs a batch with the protocol of its requests.
            BatchMessage::Request { id, protocol: _, parts } => self.enqueue(turn, (from, id), &parts),
            BatchMessage::Response { id, result } => {
                let Some(Forwarded { request: client, .. }) = self.delegation.clients.take(id, from) else { return };
                match result {
                    BatchResult::Committed(revision, evaluations) => {
                        self.coordinators.counts.batched += 1;
                        self.respond(turn, &client, Response::Committed { revision, evaluations });
                    }
                    BatchResult::Returned => self.run_alone(turn, client),
                    BatchResult::Unknown => self.respond(turn, &client, Response::Unknown(Uncertainty::Timeout)),
                }
            }
        }
    }

    /// Responds to the clients whose transactions were delegated to a node that is lost.
    pub(crate) fn on_peer_lost(&mut self, turn: &mut Turn, node: NodeId) {
        for Forwarded { request: client, .. } in self.delegation.clients.lost(node) {
            if planted(Defect::LostDelegationRetried) {
                self.run_alone(turn, client);
            } else {
                self.respond(turn, &client, Response::Unknown(Uncertainty::ConnectionLost));
            }
        }
    }

    /// Runs all timers of batches and delegated transactions, and retries the deferred ones, oldest first.
    pub(super) fn poll_delegated(&mut self, turn: &mut Turn) {
        self.abort_stranded_batches(turn);
        self.refuse_blocked_batches(turn);
        self.delegation.deferred.sort_by_key(|client| client.received);
        for client in std::mem::take(&mut self.delegation.deferred) {
            let kept = if turn.now < client.deadline { self.maybe_delegate(turn, client) } else { Some(client) };
            if let Some(client) = kept {
                self.run_alone(turn, client);
            }
        }
        for Forwarded { request: client, .. } in self.delegation.clients.expire(turn.now) {
            self.respond(turn, &client, Response::Unknown(Uncertainty::Timeout));
        }
    }

    fn run_alone(&mut self, turn: &mut Turn, client: Client) {
        if client.deadline <= turn.now {
            return self.respond(turn, &client, Response::TimedOut);
        }
        // Its clients may all have waited for longer than the period.
        self.delegation.busy_until = turn.now + BUSY_PERIOD;
        self.unlocated.push(client);
        self.must_locate = true;
    }

    fn respond(&mut self, turn: &mut Turn, client: &Client, response: Response) {
        let reply = Action::Reply(client.requester, response);
        self.coordinators.counts.count(&reply);
        self.run_actions(turn, vec![reply]);
    }
}

fn operations(client: &Client) -> Vec<(GroupId, Bytes)> {
    client.transact.parts.iter().map(|(id, part)| (*id, part.operations.clone())).collect()
}

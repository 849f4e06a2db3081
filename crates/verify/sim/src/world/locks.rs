//! Runs a node's lock service: handles its clients' requests and the store's responses.
//!
//! Invariant: requests to the store are linearizable, and appear in the history as operations of the node itself.

mod waits;

use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Command, DeleteRange, OutcomeResult, Reject};
use node::Ticket;
use procedures::recipe::{self, QueueEntry, QueuePosition};

use super::clients::{Call, Caller};
use super::{SimEvent, World};
use crate::counters::Counter;
use crate::history::{ClientReply, ClientRequest, Held, Operation};
use crate::locks::{ContenderState, LOCK_SERVICE_CLIENTS, LockCall, LockService};
use crate::random::between;
use crate::report::FailureKind;

/// The minimum delay of a response.
const REPLY_DELAY_US: u64 = 50;

/// An event of a node's lock service.
#[derive(Clone, Copy)]
pub(crate) enum LockStep {
    /// Waiting contenders check whether the keys ahead of them were deleted.
    Wake,
    /// The client of this request has disconnected.
    HangUp { ticket: u64 },
    /// A contender whose read of the key ahead has failed repeats it.
    Retry { ticket: u64 },
    /// Checks that a contender does not keep waiting for the key with this create revision, which the last `overdue`
    /// audits have found deleted.
    Audit { ticket: u64, created: Revision, overdue: u64 },
}

impl World<'_> {
    pub(super) fn lock_step(&mut self, machine: usize, life: u64, step: LockStep) {
        if !self.is_due(machine, life, 0, || SimEvent::Lock { machine, life, step }) {
            return;
        }
        match step {
            LockStep::Wake => self.wake_contenders(machine),
            LockStep::HangUp { ticket } => {
                if let Some(contender) = self.locks(machine).and_then(|locks| locks.remove(ticket)) {
                    self.clients.calls.remove(&ticket);
                    self.end_wait(machine, &contender.state);
                    self.leave_queue(machine, contender.place);
                }
            }
            LockStep::Retry { ticket } => self.check_key(machine, ticket),
            LockStep::Audit { ticket, created, overdue } => self.audit_wait(machine, ticket, created, overdue),
        }
    }

    fn locks(&mut self, machine: usize) -> Option<&mut LockService> {
        self.machines[machine].process.as_mut().map(|process| &mut process.locks)
    }

    /// A request for a lock arrived.
    pub(super) fn begin_lock(&mut self, machine: usize, ticket: u64, name: Bytes, lease: LeaseId) {
        let join = recipe::join(&name, lease, Bytes::new());
        let Some(locks) = self.locks(machine) else { return };
        locks.add(ticket, name, lease);
        self.start_lock_call(machine, LockCall::Join(ticket), ClientRequest::Write(Command::Txn(join)));
    }

    /// An unlock request arrived.
    pub(super) fn begin_unlock(&mut self, machine: usize, ticket: u64, key: Bytes) {
        let delete = DeleteRange { key: key.clone(), prev_kv: true, ..DeleteRange::default() };
        let Some(locks) = self.locks(machine) else { return };
        locks.begin_unlock(ticket, key);
        self.start_lock_call(machine, LockCall::Unlock(ticket), ClientRequest::Write(Command::DeleteRange(delete)));
    }

    /// Sends a request to the node's own store, and records it in the history.
    fn start_lock_call(&mut self, machine: usize, lock_call: LockCall, request: ClientRequest) {
        let (ticket, now) = (self.ticket(), self.now());
        let state = &self.machines[machine];
        let (node, life) = (state.id, state.life);
        let operation = self.clients.history.len();
        self.trace.note(now, 42, || format!("{node} requests #{ticket} for {lock_call:?}: {request:?}"));
        self.clients.history.push(Operation {
            client: LOCK_SERVICE_CLIENTS + machine as u64,
            node,
            connection: life,
            called_at: now,
            returned_at: None,
            request: request.clone(),
            reply: ClientReply::Unknown,
        });
        let group = self.routes.group_of(&request).unwrap_or(GroupId::META);
        let call = Call { caller: Caller::LockService(lock_call, operation), machine, life, group, read: None };
        self.submit(machine, ticket, call, request);
    }

    /// Handles the store's reply.
    pub(super) fn finish_lock_call(
        &mut self,
        machine: usize,
        lock_call: LockCall,
        operation: usize,
        reply: ClientReply,
    ) {
        let now = self.now();
        let entry = &mut self.clients.history[operation];
        // Adds the delay that a client would have, because the commands of one batch take effect within it.
        entry.returned_at = (reply != ClientReply::Unknown).then_some(now + REPLY_DELAY_US);
        entry.reply = reply.clone();
        match lock_call {
            LockCall::Join(ticket) => self.joined(machine, ticket, reply),
            LockCall::Poll(ticket) => self.polled(machine, ticket, reply),
            LockCall::Check(ticket) => self.checked_key(machine, ticket, &reply),
            LockCall::Unlock(ticket) => self.unlocked(machine, ticket, reply),
            LockCall::Leave(token) => self.left_queue(token, &reply),
        }
    }

    fn joined(&mut self, machine: usize, ticket: u64, reply: ClientReply) {
        let Some(contender) = self.locks(machine).and_then(|locks| locks.contender(ticket)) else { return };
        let (revision, result) = match done(&reply) {
            Some((revision, OutcomeResult::Txn(result))) => (revision, result),
            Some((_, OutcomeResult::Rejected(Reject::LeaseNotFound))) => {
                self.counters.count(Counter::LocksLost);
                return self.end_lock(machine, ticket, ClientReply::Lock(None));
            }
            _ => return self.end_lock(machine, ticket, refusal(&reply)),
        };
        let place = QueueEntry::joined(&contender.name, contender.lease, revision, result);
        contender.place = Some(place.clone());
        match place.first_at {
            Some(revision) => self.grant_lock(machine, ticket, &place, revision),
            None => self.poll_queue(machine, ticket, false),
        }
    }

    fn poll_queue(&mut self, machine: usize, ticket: u64, waited: bool) {
        let Some(contender) = self.locks(machine).and_then(|locks| locks.contender(ticket)) else { return };
        let previous = std::mem::replace(&mut contender.state, ContenderState::Polling { waited });
        let look =
            contender.place.as_ref().map(QueueEntry::position_query).expect("the contender has joined the queue");
        self.end_wait(machine, &previous);
        self.start_lock_call(machine, LockCall::Poll(ticket), ClientRequest::ReadTxn(look));
    }

    fn polled(&mut self, machine: usize, ticket: u64, reply: ClientReply) {
        let Some(contender) = self.locks(machine).and_then(|locks| locks.contender(ticket)) else { return };
        let ContenderState::Polling { waited } = contender.state else { return };
        let (Some(place), Some((revision, OutcomeResult::Txn(result)))) = (contender.place.clone(), done(&reply))
        else {
            return self.end_lock(machine, ticket, refusal(&reply));
        };
        match place.position(waited, revision, result) {
            QueuePosition::First(revision) => self.grant_lock(machine, ticket, &place, revision),
            QueuePosition::Gone => {
                self.counters.count(Counter::LocksLost);
                self.end_lock(machine, ticket, ClientReply::Lock(None));
            }
            QueuePosition::Behind(key, created) => self.begin_wait(machine, ticket, key, created),
        }
    }

    fn grant_lock(&mut self, machine: usize, ticket: u64, place: &QueueEntry, revision: Revision) {
        let Some(locks) = self.locks(machine) else { return };
        locks.remove(ticket);
        self.counters.count(Counter::LocksGranted);
        let is_absent = !self.machines[machine].holds(self.group_of_key(&place.key));
        self.counters.add(Counter::AbsentLocks, u64::from(is_absent));
        let held = Held { revision, key: place.key.clone(), token: place.created };
        self.respond(machine, Ticket(ticket), ClientReply::Lock(Some(held)));
    }

    /// Ends a request without granting the lock.
    fn end_lock(&mut self, machine: usize, ticket: u64, reply: ClientReply) {
        let Some(contender) = self.locks(machine).and_then(|locks| locks.remove(ticket)) else { return };
        self.respond(machine, Ticket(ticket), reply);
        self.leave_queue(machine, contender.place);
    }

    fn leave_queue(&mut self, machine: usize, place: Option<QueueEntry>) {
        if let Some((token, abandon)) = place.and_then(|place| Some((place.created, place.abandon()?))) {
            self.start_lock_call(machine, LockCall::Leave(token), ClientRequest::Write(Command::Txn(abandon)));
        }
    }

    /// Checks that an abandoned call has not deposed a holder. The history's checker permits that, as etcd does it.
    fn left_queue(&mut self, token: Revision, reply: &ClientReply) {
        let is_deleted = matches!(done(reply), Some((_, OutcomeResult::Txn(result))) if result.succeeded);
        let grants = |it: &Operation| matches!(&it.reply, ClientReply::Lock(Some(held)) if held.token == token);
        if is_deleted && self.clients.history.iter().any(grants) {
            self.fail(FailureKind::History, format!("an abandoned call deleted the holder with the token {token}"));
        }
    }

    fn unlocked(&mut self, machine: usize, ticket: u64, reply: ClientReply) {
        let Some(key) = self.locks(machine).and_then(|locks| locks.end_unlock(ticket)) else { return };
        let reply = match done(&reply) {
            Some((revision, OutcomeResult::DeleteRange(deleted))) => {
                let token = deleted.prev_kvs.first().map_or(Revision(0), |pair| pair.create_revision);
                ClientReply::Lock(Some(Held { revision, key, token }))
            }
            _ => refusal(&reply),
        };
        self.respond(machine, Ticket(ticket), reply);
    }

    /// Handles a client's timeout. The node usually notices the disconnect.
    pub(super) fn cancel_lock(&mut self, ticket: u64) {
        let Some(Call { machine, life, .. }) = self.clients.calls.get(&ticket).cloned() else { return };
        let is_lock = self.locks(machine).is_some_and(|locks| locks.contender(ticket).is_some());
        if is_lock && self.random.network.below(100) < 80 {
            let delay = between(&mut self.random.network, 50, 400);
            self.schedule.after(delay, SimEvent::Lock { machine, life, step: LockStep::HangUp { ticket } });
        }
    }
}

/// The revision and result of a request that was applied.
fn done(reply: &ClientReply) -> Option<(Revision, &OutcomeResult)> {
    match reply {
        ClientReply::Outcome(outcome) => Some((outcome.revision, &outcome.result)),
        _ => None,
    }
}

/// The client's reply when the store did not return the expected result.
fn refusal(reply: &ClientReply) -> ClientReply {
    if *reply == ClientReply::Unknown { ClientReply::Unknown } else { ClientReply::NotApplied }
}

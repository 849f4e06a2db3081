//! Delivers the requests of clients to nodes, and the replies to clients.

use base::{GroupId, NodeId};
use mvcc::View;
use mvcc::range::ReadError;
use node::consistency::Consistency;
use node::{Event, LeaseAsk, Request, Response, Ticket};

use super::clients::{Call, Caller, Next, Reading, is_conflict};
use super::procedure_host::Completion;
use super::{Happening, START_US, World};
use crate::counters::Counter;
use crate::history::{Asked, Told};
use crate::random::between;
use crate::report::FailureKind;

/// A transaction reads no more than this.
const READ_BYTES_MAX: usize = 1 << 20;

impl World<'_> {
    /// Lets a client take its next action.
    pub(super) fn client(&mut self, client: u64) {
        let now = self.now();
        let next = self.clients.next(client, START_US, now);
        self.follow(client, next);
    }

    fn follow(&mut self, client: u64, next: Next) {
        match next {
            Next::Nothing => {}
            Next::Wait(at) => self.schedule.at(at, Happening::Client(client)),
            Next::Ask { node, asked, patience_us } => {
                let ticket = self.ticket();
                self.clients.sent(client, ticket);
                let node = self.operator.in_place_of(node, self.config.nodes, ticket);
                let now = self.now();
                self.trace.note(now, 40, || format!("client {client} sends #{ticket} to {node}: {asked:?}"));
                let delay = between(&mut self.chance.network, 50, 400) + self.race_with_rule(&asked);
                self.schedule.after(delay, Happening::Arrive { ticket, node, client, asked: Box::new(asked) });
                self.schedule.after(patience_us, Happening::Patience { client, ticket });
            }
        }
    }

    /// A request arrives at a node.
    pub(super) fn arrive(&mut self, ticket: u64, node: NodeId, client: u64, asked: Asked) {
        let machine = self.place(node);
        let state = &self.machines[machine];
        if state.process.is_none() {
            // The connection is refused, so the request is not applied.
            return self.send_answer(client, ticket, Told::NotDone);
        }
        self.clients.arrived(client, ticket, (node, state.life));
        let life = state.life;
        let place = self.routes.group_of(&asked);
        let group = place.unwrap_or(GroupId::META);
        if matches!(asked, Asked::Write(_)) && place.is_some() {
            self.monitor.attempted((node, group), self.schedule.now());
        }
        let call = Call { caller: Caller::Client(client), machine, life, group, read: None };
        let asked = match asked {
            Asked::Read(request) if request.serializable => Asked::ReadAt(Consistency::Eventual, request),
            asked => asked,
        };
        match asked {
            Asked::ReadAt(level, request) => {
                if let Some(told) = self.read_at_level(ticket, call, level, request) {
                    self.send_answer(client, ticket, told);
                }
            }
            Asked::Lock { name, lease } => {
                self.clients.calls.insert(ticket, call);
                self.begin_lock(machine, ticket, name, lease);
            }
            Asked::Unlock { key } => {
                self.clients.calls.insert(ticket, call);
                self.begin_unlock(machine, ticket, key);
            }
            asked => self.submit(machine, ticket, call, asked),
        }
    }

    /// Submits a request to a node, for any kind of caller.
    pub(super) fn submit(&mut self, machine: usize, ticket: u64, call: Call, asked: Asked) {
        let group = call.group;
        let (read, request) = match asked {
            Asked::Read(request) | Asked::ReadAt(_, request) => {
                (Some(Reading::Range(request)), Request::Read { group })
            }
            Asked::ReadTxn(txn) => (Some(Reading::Txn(txn)), Request::Read { group }),
            Asked::KeepAlive(lease) => (None, Request::Lease { group, lease, ask: LeaseAsk::KeepAlive }),
            Asked::Write(command) => return self.write(machine, ticket, call, command),
            Asked::Lock { .. } | Asked::Unlock { .. } => unreachable!("the lock service handles lock requests"),
        };
        let request = match &read {
            Some(read) if self.config.has_clock() => {
                self.revisions.ask_to_read(ticket);
                self.across(read)
            }
            _ => request,
        };
        self.clients.calls.insert(ticket, Call { read, ..call });
        self.tell(machine, Event::Request(Ticket(ticket), request));
    }

    /// Serves a read from a view of the store.
    pub(super) fn read(&mut self, view: &dyn View, read: &Reading) -> Told {
        match read {
            Reading::Range(request) => self.read_range(view, request),
            Reading::Txn(txn) => self.read_txn(view, txn),
        }
    }

    fn read_range(&mut self, view: &dyn View, request: &mvcc::RangeRequest) -> Told {
        match mvcc::range(view, request) {
            Ok(answer) => {
                self.check_count(view, request, answer.result.count);
                Told::Range(answer)
            }
            Err(ReadError::Reject(reject)) => Told::Rejected(reject),
            Err(ReadError::Fault(fault)) => {
                self.fail(FailureKind::Stopped, format!("a read fails: {fault}"));
                Told::NotDone
            }
        }
    }

    /// Clients read whole ranges, whose keys are counted one by one. A request for the count alone uses buckets and
    /// events, and must agree.
    fn check_count(&mut self, view: &dyn View, request: &mvcc::RangeRequest, expected: i64) {
        let request = mvcc::RangeRequest { count_only: true, ..request.clone() };
        let counted = mvcc::range(view, &request).map(|response| response.result.count);
        if counted != Ok(expected) {
            self.fail(FailureKind::Count, format!("a range of {expected} keys is counted as {counted:?}: {request:?}"));
        }
    }

    fn read_txn(&mut self, view: &dyn View, txn: &mvcc::Txn) -> Told {
        match mvcc::read_txn(view, txn, READ_BYTES_MAX) {
            Ok(outcome) => Told::Outcome(outcome),
            Err(fault) => {
                self.fail(FailureKind::Stopped, format!("a read-only transaction fails: {fault}"));
                Told::NotDone
            }
        }
    }

    /// Handles a response from the node itself, rather than from the state machine.
    pub(super) fn reply(&mut self, machine: usize, ticket: Ticket, response: &Response) {
        match self.clients.calls.get(&ticket.0).map(|call| call.caller) {
            Some(Caller::Hub) => return self.hub_told(machine, ticket, response),
            Some(Caller::Procedure) => {
                return self.complete_step(machine, ticket.0, Completion::Response(response.clone()));
            }
            _ => {}
        }
        let told = match response {
            Response::ReadReady | Response::ReadReadyAt(_) => {
                let read = self.clients.calls.get(&ticket.0).and_then(|call| call.read.clone());
                read.iter().for_each(|read| self.confirmed(machine, ticket.0, read));
                match (read, response) {
                    (Some(read), Response::ReadReadyAt(revision)) => {
                        let Some(told) = self.read_across(machine, ticket, &read, *revision) else { return };
                        told
                    }
                    (Some(read), _) => self.read(&*self.machines[machine].view(GroupId::META), &read),
                    (None, _) => {
                        let detail = format!("request {} passes a read barrier, but is not a read", ticket.0);
                        return self.fail(FailureKind::Answers, detail);
                    }
                }
            }
            Response::Committed { .. } | Response::Aborted { .. } | Response::Transactions(_) => {
                return self.fail(
                    FailureKind::Answers,
                    format!("request {} gets the unexpected response {response:?}", ticket.0),
                );
            }
            Response::Done => {
                let caller = self.clients.calls.get(&ticket.0).map(|call| call.caller);
                self.counters.add(Counter::Transfers, u64::from(caller == Some(Caller::Operator)));
                Told::NotDone
            }
            Response::Lease(times) => Told::Lease(*times),
            Response::Refused(_) | Response::TimedOut | Response::Superseded | Response::UsersChanged => Told::NotDone,
            Response::Unknown(_) => Told::Unknown,
        };
        self.answer(machine, ticket, told);
    }

    /// Sends a reply from a node. Each request must get exactly one.
    pub(super) fn answer(&mut self, machine: usize, ticket: Ticket, told: Told) {
        let now = self.now();
        let life = self.machines[machine].life;
        self.trace.note(now, 41, || format!("n{} replies to #{}: {told:?}", machine + 1, ticket.0));
        let Some(call) = self.clients.calls.remove(&ticket.0) else {
            let detail = format!("n{} replies to request {} twice: {told:?}", machine + 1, ticket.0);
            return self.fail(FailureKind::Answers, detail);
        };
        if (call.machine, call.life) != (machine, life) {
            let detail = format!("n{} replies to request {} of another node: {told:?}", machine + 1, ticket.0);
            return self.fail(FailureKind::Answers, detail);
        }
        if let (Told::Outcome(outcome), None) = (&told, &call.read) {
            if call.caller == Caller::Procedure {
                return self.complete_step(machine, ticket.0, Completion::Applied(outcome.clone()));
            }
            // With several partitions, the steps of the procedure have recorded this for their groups.
            if !self.config.has_clock() {
                self.monitor.wrote(call.group, now);
                self.told_here(machine, &[call.group], outcome.revision);
            }
            let is_late = self.machines[machine].id.0 > self.config.nodes;
            self.counters.add(Counter::DoneByJoined, u64::from(is_late));
        }
        match told {
            Told::Outcome(mvcc::Outcome { revision, .. }) | Told::Range(mvcc::RangeResponse { revision, .. }) => {
                self.revisions.tell(revision);
            }
            _ => {}
        }
        match call.caller {
            Caller::Client(client) => self.send_answer(client, ticket.0, told),
            Caller::Members => self.operator.answered(ticket.0),
            Caller::Operator | Caller::Hub | Caller::Procedure | Caller::Refresh => {}
            Caller::Job => self.answer_job(ticket.0, told),
            Caller::LockService(errand, operation) => self.errand_done(machine, errand, operation, told),
        }
    }

    fn send_answer(&mut self, client: u64, ticket: u64, told: Told) {
        if self.chance.network.below(1000) < self.plan.shape.answers_lost && !self.healed {
            return;
        }
        let delay = between(&mut self.chance.network, 50, 400);
        self.schedule.after(delay, Happening::Answer { client, ticket, told: Box::new(told) });
    }

    /// Delivers a reply to its client.
    pub(super) fn answered(&mut self, client: u64, ticket: u64, told: Told) {
        if !self.clients.waits_for(client, ticket) {
            return;
        }
        self.count(&told);
        if let Some(is_done) = self.clients.guarded(client, &told) {
            self.counters.count(if is_done { Counter::GuardedWrites } else { Counter::GuardsHeld });
        }
        let now = self.now();
        let next = self.clients.told(client, now, told);
        self.follow(client, next);
    }

    /// Handles a client's timeout.
    pub(super) fn impatient(&mut self, client: u64, ticket: u64) {
        if self.clients.waits_for(client, ticket) {
            self.give_up_lock(ticket);
            // The outcome of a write is unknown. A read without a reply has no effect.
            let now = self.now();
            self.count(&Told::Unknown);
            let next = self.clients.told(client, now, Told::Unknown);
            self.follow(client, next);
        }
    }

    /// Fails the requests of a crashed node: their callers see a broken connection.
    pub(super) fn break_calls(&mut self, machine: usize) {
        self.break_watches(machine);
        self.procedures.abort(machine);
        let gone: Vec<_> = self.clients.calls.extract_if(.., |_, call| call.machine == machine).collect();
        for (ticket, call) in gone {
            match call.caller {
                Caller::Client(client) => self.send_answer(client, ticket, Told::Unknown),
                Caller::Members => self.operator.answered(ticket),
                Caller::Job => self.answer_job(ticket, Told::Unknown),
                // There is no caller to notify, so the outcome stays unknown.
                Caller::Operator | Caller::LockService(..) | Caller::Procedure | Caller::Refresh => {}
                Caller::Hub => drop(self.hub_asks.remove(&ticket)),
            }
        }
    }

    fn count(&mut self, told: &Told) {
        match told {
            Told::Outcome(_) => self.counters.count(Counter::Writes),
            Told::Range(_) => self.counters.count(Counter::Reads),
            Told::Lease(Some(_)) => self.counters.count(Counter::LeasesRenewed),
            Told::Lease(None) => self.counters.count(Counter::LeasesNotFound),
            // Counted where they are granted, or lost.
            Told::Lock(_) => {}
            Told::Rejected(_) => self.counters.count(Counter::RevisionRefused),
            Told::NotDone => return self.counters.count(Counter::NotDone),
            Told::Unknown => return self.counters.count(Counter::Unknown),
        }
        self.counters.add(Counter::Conflicts, u64::from(is_conflict(told)));
        if let Told::Outcome(outcome) = told
            && matches!(outcome.result, mvcc::OutcomeResult::Compact(_))
        {
            self.counters.count(Counter::Compactions);
        }
        let phase = self.phase();
        self.counters.count(phase);
    }
}

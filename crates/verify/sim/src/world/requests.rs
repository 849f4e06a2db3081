//! Delivers the requests of clients to nodes, and the replies to clients.

use std::fmt::Debug;

use base::{GroupId, NodeId};
use mvcc::{Command, Put, RangeRequest};
use node::{Event, LeaseRequestKind, Request, Response, Ticket};

use super::clients::{Call, Caller, Next, Reading, is_conflict};
use super::procedure_host::Completion;
use super::{START_US, SimEvent, World};
use crate::config::Profile;
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::history::{ClientReply, ClientRequest};
use crate::plan::WARM_UP_US;
use crate::random::between;
use crate::report::FailureKind;

/// A client's request at a node whose replica of group 0 is below the baseline version.
pub(super) struct HeldRequest {
    machine: usize,
    ticket: u64,
    client: u64,
    request: ClientRequest,
}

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
            Next::Wait(at) => self.schedule.at(at, SimEvent::Client(client)),
            Next::Send { node, request, timeout_us } => {
                let ticket = self.ticket();
                self.clients.sent(client, ticket);
                let node = self.operator.in_place_of(node, self.config.nodes, ticket);
                let now = self.now();
                self.trace.note(now, 40, || format!("client {client} sends #{ticket} to {node}: {request:?}"));
                let delay = between(&mut self.random.network, 50, 400) + self.race_with_rule(&request);
                self.schedule.after(delay, SimEvent::Arrive { ticket, node, client, request: Box::new(request) });
                self.schedule.after(timeout_us, SimEvent::ClientTimeout { client, ticket });
            }
        }
    }

    /// A request arrives at a node.
    pub(super) fn arrive(&mut self, ticket: u64, node: NodeId, client: u64, request: ClientRequest) {
        let machine = self.index_of(node);
        let state = &self.machines[machine];
        if !state.has_data() {
            // The connection or the call is refused, so the request is not applied.
            return self.send_reply(client, ticket, ClientReply::NotApplied);
        }
        self.clients.arrived(client, ticket, (node, state.life));
        let routes = state.routes();
        let holds_none = !routes.partitions().any(|partition| state.holds(partition));
        self.counters.add(Counter::RequestsWithoutReplicas, u64::from(holds_none));
        let route = routes.group_of(&request);
        let group = route.unwrap_or(GroupId::META);
        // With several partitions, a compaction writes to each of them and not to group 0.
        let skips_group = routes.is_partitioned() && matches!(request, ClientRequest::Write(Command::Compact(_)));
        let is_current = route == self.routes.group_of(&request);
        if matches!(request, ClientRequest::Write(_)) && route.is_some() && is_current && !skips_group {
            self.monitor.attempted((node, group), self.schedule.now());
        }
        if state.is_ready() || matches!(request, ClientRequest::Read(RangeRequest { serializable: true, .. })) {
            self.serve(machine, ticket, client, request);
        } else {
            self.counters.count(Counter::RequestsHeld);
            self.held.push(HeldRequest { machine, ticket, client, request });
        }
    }

    /// Serves the requests that have waited for a node, once it is ready. A client that has timed out has cancelled its
    /// request.
    pub(super) fn maybe_serve_held(&mut self, machine: usize) {
        if self.held.is_empty() || !self.machines[machine].is_ready() {
            return;
        }
        for HeldRequest { ticket, client, request, .. } in self.take_held(machine) {
            if self.clients.waits_for(client, ticket) {
                self.serve(machine, ticket, client, request);
            }
        }
    }

    fn take_held(&mut self, machine: usize) -> Vec<HeldRequest> {
        self.held.extract_if(.., |held| held.machine == machine).collect()
    }

    fn serve(&mut self, machine: usize, ticket: u64, client: u64, request: ClientRequest) {
        let life = self.machines[machine].life;
        let group = self.machines[machine].routes().group_of(&request).unwrap_or(GroupId::META);
        if let ClientRequest::Write(Command::Put(Put { key, .. })) | ClientRequest::Read(RangeRequest { key, .. }) =
            &request
            && let Some(process) = &mut self.machines[machine].process
        {
            process.requests.count(key);
        }
        let call = Call { caller: Caller::Client(client), machine, life, group, read: None };
        match request {
            ClientRequest::Lock { name, lease } => {
                self.clients.calls.insert(ticket, call);
                self.begin_lock(machine, ticket, name, lease);
            }
            ClientRequest::Unlock { key } => {
                self.clients.calls.insert(ticket, call);
                self.begin_unlock(machine, ticket, key);
            }
            request => self.submit(machine, ticket, call, request),
        }
    }

    /// Submits a request to a node, for any kind of caller.
    pub(super) fn submit(&mut self, machine: usize, ticket: u64, call: Call, request: ClientRequest) {
        match request {
            ClientRequest::Read(request) => self.start_read(ticket, call, Reading::Range(request), None),
            ClientRequest::ReadAt(level, request) => {
                self.start_read(ticket, call, Reading::Range(request), Some(level))
            }
            ClientRequest::ReadTxn(txn) => self.start_read(ticket, call, Reading::Txn(txn), None),
            ClientRequest::KeepAlive(lease) => {
                let request = Request::Lease { group: call.group, lease, kind: LeaseRequestKind::KeepAlive };
                self.clients.calls.insert(ticket, call);
                self.notify(machine, Event::Request(Ticket(ticket), request));
            }
            ClientRequest::Write(command) => self.write(machine, ticket, call, command),
            ClientRequest::Lock { .. } | ClientRequest::Unlock { .. } => {
                unreachable!("the lock service handles lock requests")
            }
        }
    }

    /// Handles a response from the node itself, rather than from the state machine.
    pub(super) fn reply(&mut self, machine: usize, ticket: Ticket, response: &Response) {
        match self.clients.calls.get(&ticket.0).map(|call| call.caller) {
            Some(Caller::Hub) => return self.on_hub_response(machine, ticket, response),
            Some(Caller::Procedure) => {
                return self.complete_step(machine, ticket.0, Completion::Response(response.clone()));
            }
            _ => {}
        }
        let reply = match response {
            Response::ReadReady | Response::ReadReadyAt(_) | Response::KeysReadyAt(..) | Response::Granted(..) => {
                let detail = format!("request {} passes a read barrier, but is not a read", ticket.0);
                return self.fail(FailureKind::Answers, detail);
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
                ClientReply::NotApplied
            }
            Response::Lease(times) => ClientReply::Lease(*times),
            Response::Refused(_) | Response::TimedOut | Response::Superseded | Response::UsersChanged => {
                ClientReply::NotApplied
            }
            Response::Unknown(_) => ClientReply::Unknown,
        };
        if matches!(reply, ClientReply::NotApplied | ClientReply::Unknown) {
            self.check_failure(machine, ticket.0, response);
        }
        self.respond(machine, ticket, reply);
    }

    /// Sends a reply from a node. Each request must get exactly one.
    pub(super) fn respond(&mut self, machine: usize, ticket: Ticket, reply: ClientReply) {
        let now = self.now();
        let life = self.machines[machine].life;
        self.trace.note(now, 41, || format!("n{} replies to #{}: {reply:?}", machine + 1, ticket.0));
        let Some(call) = self.clients.calls.remove(&ticket.0) else {
            let detail = format!("n{} replies to request {} twice: {reply:?}", machine + 1, ticket.0);
            return self.fail(FailureKind::Answers, detail);
        };
        if (call.machine, call.life) != (machine, life) {
            let detail = format!("n{} replies to request {} of another node: {reply:?}", machine + 1, ticket.0);
            return self.fail(FailureKind::Answers, detail);
        }
        if let (ClientReply::Outcome(outcome), None) = (&reply, &call.read) {
            if call.caller == Caller::Procedure {
                return self.complete_step(machine, ticket.0, Completion::Applied(outcome.clone()));
            }
            // The steps of a procedure have recorded this for their groups.
            if !self.writes_by_procedures() {
                self.monitor.wrote(call.group, now);
                self.record_reported(machine, &[call.group], outcome.revision);
            }
            let is_late = self.machines[machine].id.0 > self.config.nodes;
            self.counters.add(Counter::DoneByJoined, u64::from(is_late));
        }
        match reply {
            ClientReply::Outcome(mvcc::Outcome { revision, .. })
            | ClientReply::Range(mvcc::RangeResponse { revision, .. }) => {
                self.revisions.report(revision);
            }
            _ => {}
        }
        match call.caller {
            Caller::Client(client) => self.send_reply(client, ticket.0, reply),
            Caller::Members => self.on_operator_reply(ticket.0),
            Caller::Operator | Caller::Hub | Caller::Procedure | Caller::Refresh => {}
            Caller::AfterRestriction { called_at } => {
                if let (Some(users), ClientReply::Range(response)) = (&mut self.users, reply) {
                    users.restrictions.on_read(called_at, response.revision);
                }
            }
            Caller::Job => self.reply_to_job(ticket.0, reply),
            Caller::Importer => self.reply_to_importer(ticket.0, &reply),
            Caller::LockService(lock_call, operation) => self.finish_lock_call(machine, lock_call, operation, reply),
        }
    }

    fn on_operator_reply(&mut self, ticket: u64) {
        self.operator.on_reply(ticket);
        self.administrator.on_reply(ticket);
        self.grower.on_reply(ticket);
    }

    /// Checks a request that has failed or has an unknown outcome. Planned changes alone must cause neither, except on
    /// a node that is leaving.
    pub(super) fn check_failure(&mut self, machine: usize, ticket: u64, cause: &dyn Debug) {
        let caller = self.clients.calls.get(&ticket).map(|call| call.caller);
        let is_for_client = matches!(caller, Some(Caller::Client(_) | Caller::LockService(..) | Caller::Job));
        let is_changing = self.config.is_elastic || self.config.grows;
        let is_planned = self.plan.faults.iter().all(|planned| planned.fault.is_planned());
        // The cuts of a testbed are not in the plan.
        let is_calm = is_changing && is_planned && !self.faults.includes(FaultKind::Cut) && !self.allows_failures;
        let state = &self.machines[machine];
        let has_started = self.now() >= START_US + WARM_UP_US;
        if is_for_client && is_calm && self.config.profile == Profile::Calm && has_started && !state.injected.removed {
            let detail = format!("request #{ticket} at {} ends with {cause:?}, but every change is planned", state.id);
            self.fail(FailureKind::Availability, detail);
        }
    }

    fn send_reply(&mut self, client: u64, ticket: u64, reply: ClientReply) {
        if self.random.network.below(1000) < self.plan.shape.replies_lost && !self.healed {
            return;
        }
        let delay = between(&mut self.random.network, 50, 400);
        self.schedule.after(delay, SimEvent::Reply { client, ticket, reply: Box::new(reply) });
    }

    /// Delivers a reply to its client.
    pub(super) fn deliver_reply(&mut self, client: u64, ticket: u64, reply: ClientReply) {
        if !self.clients.waits_for(client, ticket) {
            return;
        }
        self.count(&reply);
        if let Some(is_done) = self.clients.guarded(client, &reply) {
            self.counters.count(if is_done { Counter::GuardedWrites } else { Counter::GuardedWritesRefused });
        }
        if self.config.overtakes
            && client + 1 == self.clients.count()
            && let ClientReply::Outcome(outcome) = &reply
        {
            self.watch_from(outcome.revision);
        }
        let now = self.now();
        let next = self.clients.on_reply(client, now, reply);
        self.follow(client, next);
    }

    /// Handles a client's timeout.
    pub(super) fn time_out(&mut self, client: u64, ticket: u64) {
        if self.clients.waits_for(client, ticket) {
            self.cancel_lock(ticket);
            // The outcome of a write is unknown. A read without a reply has no effect.
            let now = self.now();
            self.count(&ClientReply::Unknown);
            let next = self.clients.on_reply(client, now, ClientReply::Unknown);
            self.follow(client, next);
        }
    }

    /// Fails the requests of a crashed node: their callers see a broken connection.
    pub(super) fn break_calls(&mut self, machine: usize) {
        self.break_watches(machine);
        self.procedures.abort(machine);
        self.break_remote_calls(machine);
        for HeldRequest { ticket, client, .. } in self.take_held(machine) {
            self.send_reply(client, ticket, ClientReply::Unknown);
        }
        let gone: Vec<_> = self.clients.calls.extract_if(.., |_, call| call.machine == machine).collect();
        for (ticket, call) in gone {
            match call.caller {
                Caller::Client(client) => self.send_reply(client, ticket, ClientReply::Unknown),
                Caller::Members => self.on_operator_reply(ticket),
                Caller::Job => self.reply_to_job(ticket, ClientReply::Unknown),
                Caller::Importer => self.reply_to_importer(ticket, &ClientReply::Unknown),
                // There is no caller to notify, so the outcome stays unknown.
                Caller::Operator
                | Caller::AfterRestriction { .. }
                | Caller::LockService(..)
                | Caller::Procedure
                | Caller::Refresh => {}
                Caller::Hub => drop(self.hub_requests.remove(&ticket)),
            }
        }
    }

    fn count(&mut self, reply: &ClientReply) {
        match reply {
            ClientReply::Outcome(_) => self.counters.count(Counter::Writes),
            ClientReply::Range(_) => self.counters.count(Counter::Reads),
            ClientReply::Lease(Some(_)) => self.counters.count(Counter::LeasesRenewed),
            ClientReply::Lease(None) => self.counters.count(Counter::LeasesNotFound),
            // Counted where they are granted, or lost.
            ClientReply::Lock(_) => {}
            ClientReply::Rejected(_) => self.counters.count(Counter::RevisionRefused),
            ClientReply::NotApplied => return self.counters.count(Counter::NotApplied),
            ClientReply::Unknown => return self.counters.count(Counter::Unknown),
        }
        self.counters.add(Counter::Conflicts, u64::from(is_conflict(reply)));
        if let ClientReply::Outcome(outcome) = reply
            && matches!(outcome.result, mvcc::OutcomeResult::Compact(_))
        {
            self.counters.count(Counter::Compactions);
        }
        let phase = self.phase();
        self.counters.count(phase);
    }
}

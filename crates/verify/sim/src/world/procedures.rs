//! Runs `procedures::procedure`, the multi-step requests that the server runs too.
//!
//! A procedure is a future. The world polls it when it starts and whenever one of its steps completes, and executes
//! the steps that it has queued. A crash drops the procedures of that machine.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use base::{GroupId, ReplicaId, Revision};
use mvcc::{Command, Outcome, OutcomeResult, Reject};
use node::revision_oracle::split_authorized;
use node::{Event, LeaseRequestKind, Request, Response, Ticket, Transact};
use procedures::host::{Failure, HostError, Member as _};
use procedures::procedure::{self, WriteHost as _};
use procedures::remote::Reply;
use procedures::routing::Routing;
use txn::CommitProtocol;

use super::clients::{Call, Caller};
use super::feeds::FeedResult;
use super::procedure_host::{Completion, Error, Promise, SimHost, Step};
use super::write_context::{Sender, SimWrite};
use super::{SimEvent, World};
use crate::counters::Counter;
use crate::history::ClientReply;
use crate::report::FailureKind;
use crate::restrictions::is_forbidden;

/// The result of a procedure.
pub(super) enum Finished {
    Write(Box<Command>, Outcome),
    /// A write that lacks a permission or has met the fence.
    Forbidden {
        arrived_at: u64,
    },
    /// The operator has revoked a permission or set the fence.
    Restriction(Counter),
    /// A login, with the auth revision that had been acknowledged before it, and the one that it checked.
    Login {
        acknowledged: u64,
        checked: u64,
    },
    AddRule(Result<(), procedure::RuleRefusal>),
    Call(Reply),
    Read(ClientReply),
    Feed(Box<FeedResult>),
    RecoveryRevision(Revision),
    /// A procedure that nothing waits for.
    Background,
    /// The read barrier of a new replica, with its revision if it has passed.
    Completion(GroupId, ReplicaId, Option<Revision>),
}

struct Running {
    machine: usize,
    host: Rc<SimHost>,
    future: Pin<Box<dyn Future<Output = Result<Finished, Error>>>>,
}

/// A step that is in progress.
struct Pending {
    /// The ticket of its procedure.
    procedure: u64,
    /// `None` for a timer or a remote call.
    request: Option<Request>,
    promise: Promise,
}

/// The procedures and steps in progress on all machines, by ticket.
#[derive(Default)]
pub(super) struct Procedures {
    running: BTreeMap<u64, Running>,
    pending: BTreeMap<u64, Pending>,
}

impl Procedures {
    /// Drops the procedures of a machine that has crashed.
    pub(super) fn abort(&mut self, machine: usize) {
        self.running.retain(|_, running| running.machine != machine);
        self.pending.retain(|_, pending| self.running.contains_key(&pending.procedure));
    }
}

impl World<'_> {
    /// Executes a write as a procedure, unless the cluster has no users and never more than one partition.
    pub(super) fn write(&mut self, machine: usize, ticket: u64, call: Call, command: Command) {
        if self.writes_by_procedures() {
            let (sender, delay) =
                self.users.as_mut().map_or((Sender::Unrestricted, None), |users| users.draw_write(&command));
            let forbidden = Finished::Forbidden { arrived_at: self.now() };
            return self.start_procedure(ticket, call, async move |host| {
                let write = SimWrite { host: &host, sender, delay };
                match write.execute(&command).await {
                    Ok(Outcome { result: OutcomeResult::Rejected(reject), .. })
                    | Err(Error::Procedure(Failure::Rejected(reject)))
                        if is_forbidden(reject) =>
                    {
                        Ok(forbidden)
                    }
                    result => result.map(|outcome| Finished::Write(Box::new(command), outcome)),
                }
            });
        }
        self.clients.calls.insert(ticket, call);
        let request = Request::Propose { group: GroupId::META, payload: command.encode() };
        self.notify(machine, Event::Request(Ticket(ticket), request));
    }

    pub(super) fn writes_by_procedures(&self) -> bool {
        self.config.is_ever_partitioned() || self.config.has_users
    }

    pub(super) fn start_procedure(
        &mut self,
        ticket: u64,
        call: Call,
        procedure: impl AsyncFnOnce(Rc<SimHost>) -> Result<Finished, Error> + 'static,
    ) {
        let machine = call.machine;
        let locator = self.locator(machine);
        let host = Rc::new(SimHost::new(&self.machines[machine], locator));
        let handle = Rc::clone(&host);
        let future = Box::pin(async move { procedure(handle).await });
        self.clients.calls.insert(ticket, call);
        self.procedures.running.insert(ticket, Running { machine, host, future });
        self.poll_procedure(ticket);
    }

    /// Drops a procedure whose client has gone. Its steps in progress continue. Returns whether it was running.
    pub(super) fn cancel_procedure(&mut self, ticket: u64) -> bool {
        self.procedures.running.remove(&ticket).and_then(|_| self.clients.calls.remove(&ticket)).is_some()
    }

    fn poll_procedure(&mut self, ticket: u64) {
        let Some(machine) = self.procedures.running.get(&ticket).map(|running| running.machine) else { return };
        // The host shares the locator, which this brings up to date.
        self.locator(machine);
        let Some(running) = self.procedures.running.get_mut(&ticket) else { return };
        let host = Rc::clone(&running.host);
        let poll = || running.future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        let Some(poll) = host.on_machine(&mut self.machines[machine], self.config, self.schedule.now(), poll) else {
            return;
        };
        let steps = host.steps.take();
        self.after_read_poll(machine, &host.reads);
        self.after_copier_poll(machine);
        let Poll::Ready(result) = poll else {
            for (step, promise) in steps {
                self.start_step(machine, ticket, step, promise);
            }
            return;
        };
        self.procedures.running.remove(&ticket);
        if let Err(
            error @ (Error::NotApplied
            | Error::Unknown
            | Error::Procedure(Failure::Incomplete | Failure::Sealed | Failure::Unread | Failure::NoLeader)),
        ) = &result
        {
            self.check_failure(machine, ticket, error);
        }
        let reply = match result {
            Ok(Finished::Completion(group, replica, revision)) => {
                self.clients.calls.remove(&ticket);
                return self.on_completion(machine, group, replica, revision);
            }
            Ok(Finished::RecoveryRevision(revision)) => {
                self.clients.calls.remove(&ticket);
                return self.administrator.on_revision(ticket, revision);
            }
            Ok(Finished::Background) => return drop(self.clients.calls.remove(&ticket)),
            Ok(Finished::Write(command, outcome)) => {
                self.check_acknowledged(machine, &host.routing(), &command, &outcome);
                ClientReply::Outcome(outcome)
            }
            Ok(Finished::Forbidden { arrived_at }) => {
                self.counters.count(Counter::WritesForbidden);
                self.monitor.withdraw(self.machines[machine].id, arrived_at);
                ClientReply::NotApplied
            }
            Ok(Finished::Restriction(counter)) => {
                self.counters.count(counter);
                self.clients.calls.remove(&ticket);
                return self.follow_restriction(machine, host.auth().revision());
            }
            Ok(Finished::Login { acknowledged, checked }) => {
                self.clients.calls.remove(&ticket);
                return self.check_login(machine, acknowledged, checked);
            }
            Ok(Finished::AddRule(result)) => {
                self.counters.count(if result.is_ok() { Counter::RulesAdded } else { Counter::RulesRefused });
                self.clients.calls.remove(&ticket);
                return;
            }
            Ok(Finished::Read(reply)) => reply,
            Ok(Finished::Feed(result)) => return self.on_feed_result(machine, ticket, *result),
            Ok(Finished::Call(reply)) => return self.send_reply_to_call(ticket, &reply),
            Err(Error::Procedure(Failure::Fault(fault))) => {
                return self.fail(FailureKind::Stopped, format!("request {ticket} fails: {fault}"));
            }
            Err(Error::Procedure(Failure::Rejected(reject @ Reject::ImportDiverged))) => {
                return self.fail(FailureKind::Import, format!("request {ticket} is rejected: {reject}"));
            }
            Err(Error::Unexpected(detail)) => return self.fail(FailureKind::Answers, detail),
            Err(error) if error.is_unknown() => ClientReply::Unknown,
            Err(_) => ClientReply::NotApplied,
        };
        self.respond(machine, Ticket(ticket), reply);
    }

    /// Checks that neither a session nor an eventual read on this machine can miss a write that it acknowledges now.
    /// The reads of clients would rarely meet a replica that lags at the right moment.
    fn check_acknowledged(&mut self, machine: usize, routing: &Routing, command: &Command, outcome: &Outcome) {
        let written = match (command, &outcome.result) {
            (Command::Put(put), OutcomeResult::Put(_)) => vec![(put.key.clone(), outcome.revision)],
            (Command::LeaseRevoke(revoke), OutcomeResult::LeaseRevoke) => self.leases.deleted_with(revoke.id),
            _ => return,
        };
        let state = &self.machines[machine];
        let Some(process) = &state.process else { return };
        for (key, revision) in written {
            let groups = routing.groups(&routing.map().partitions_of(&key, b""));
            let eventual = process.freshness.acknowledged(&groups).max(process.freshness.complete_to(&groups));
            let lowest = eventual.min(outcome.revision);
            if lowest < revision {
                let detail =
                    format!("{} acknowledges {command:?} at {revision}, but may read {key:?} at {lowest}", state.id);
                return self.fail(FailureKind::Agreement, detail);
            }
        }
    }

    /// Records a step in the ledgers, and sends its request to the node.
    fn start_step(&mut self, machine: usize, procedure: u64, step: Step, promise: Promise) {
        let (ticket, life) = (self.ticket(), self.machines[machine].life);
        let request = match step {
            Step::Sleep(duration) => {
                self.procedures.pending.insert(ticket, Pending { procedure, request: None, promise });
                return self.schedule.after(duration.as_micros() as u64, SimEvent::Timer { machine, life, ticket });
            }
            Step::Call(to, call) => {
                self.procedures.pending.insert(ticket, Pending { procedure, request: None, promise });
                return self.send_call(machine, ticket, to, &call);
            }
            Step::Request(request) => request,
            Step::Transact(command, parts) => {
                let sent = parts.iter().map(|(group, part)| (*group, split_authorized(&part.operations).1));
                let sent: BTreeMap<_, _> = sent.collect();
                sent.values().for_each(|operations| self.revisions.on_command(operations));
                self.transactions.on_command(sent, &command);
                let in_turn = CommitProtocol::ALL[procedure as usize % CommitProtocol::ALL.len()];
                let protocol = self.config.commit.unwrap_or(in_turn);
                let fails_early = mvcc::cross_partition::fails_early(&command);
                Request::Transact(Box::new(Transact { protocol, fails_early, parts }))
            }
        };
        match &request {
            Request::Propose { payload, .. } => {
                let command = Command::decode(split_authorized(payload).1).expect("a procedure encoded it");
                self.revisions.on_command(&command.encode());
            }
            Request::ReadPartitions { .. } | Request::ReadKeys { .. } | Request::ReadGrants => {
                self.revisions.on_read(ticket);
            }
            Request::ReadAt { grants, .. } => self.revisions.on_read_at(ticket, grants.revision()),
            _ => {}
        }
        self.procedures.pending.insert(ticket, Pending { procedure, request: Some(request.clone()), promise });
        let call = Call { caller: Caller::Procedure, machine, life, group: GroupId::META, read: None };
        self.clients.calls.insert(ticket, call);
        self.notify(machine, Event::Request(Ticket(ticket), request));
    }

    /// Checks the result of a step against the ledgers, and resumes its procedure.
    pub(super) fn complete_step(&mut self, machine: usize, ticket: u64, completion: Completion) {
        self.clients.calls.remove(&ticket);
        let Some(Pending { procedure, request, promise }) = self.procedures.pending.remove(&ticket) else { return };
        let now = self.now();
        self.trace
            .note(now, 43, || format!("n{} completes step #{ticket} of #{procedure}: {completion:?}", machine + 1));
        match (request, &completion) {
            (Some(Request::Propose { group, .. }), Completion::Applied(outcome)) => match outcome.result {
                // The steps of a copier are not reported to clients.
                OutcomeResult::Split(_) | OutcomeResult::Topology(_) => {}
                // It is repeated as a transaction, and is no progress yet.
                OutcomeResult::Rejected(Reject::Conflict) => self.record_reported(machine, &[group], outcome.revision),
                OutcomeResult::Rejected(Reject::Moved) => {
                    self.record_reported(machine, &[group], outcome.revision);
                    self.counters.count(Counter::WritesRerouted);
                }
                _ => {
                    self.record_reported(machine, &[group], outcome.revision);
                    self.monitor.wrote(group, now);
                }
            },
            (Some(Request::Transact(txn)), Completion::Response(Response::Committed { revision, .. })) => {
                let partitions: Vec<_> = txn.parts.keys().copied().collect();
                if let [group] = partitions[..] {
                    self.counters.count(Counter::QueuedWrites);
                    self.monitor.wrote(group, now);
                } else {
                    self.counters.count(Counter::CrossPartitionWrites);
                    let lacks_participant = !self.machines[machine].holds_all(&partitions);
                    self.counters.add(Counter::AbsentTransactions, u64::from(lacks_participant));
                }
                self.record_reported(machine, &partitions, *revision);
            }
            (Some(Request::ReadGrants), Completion::Response(Response::Granted(revision, _))) => {
                let result = self.revisions.read(ticket, *revision);
                self.check(FailureKind::Agreement, result);
                self.check_read(machine, &[], *revision);
            }
            (
                Some(Request::ReadKeys { groups, .. } | Request::ReadAt { groups, .. }),
                Completion::Response(Response::KeysReadyAt(revision, open)),
            ) => {
                let result = self.revisions.read(ticket, *revision);
                self.check(FailureKind::Agreement, result);
                self.check_keys_read(machine, &groups, *revision, open);
            }
            (
                Some(
                    Request::ReadPartitions { groups }
                    | Request::ReadKeys { groups, .. }
                    | Request::ReadAt { groups, .. },
                ),
                Completion::Response(Response::ReadReadyAt(revision)),
            ) => {
                let result = self.revisions.read(ticket, *revision);
                self.check(FailureKind::Agreement, result);
                self.check_read(machine, &groups, *revision);
            }
            (
                Some(Request::Lease {
                    kind: LeaseRequestKind::EnsureCopy { .. } | LeaseRequestKind::SubmitCopy { .. },
                    ..
                }),
                Completion::Response(Response::Done),
            ) => {
                self.counters.count(Counter::LeasesCopied);
            }
            (_, Completion::Response(Response::UsersChanged)) => self.counters.count(Counter::WritesOutdated),
            (None, Completion::Reply(result)) => self.count_call(result),
            _ => {}
        }
        promise.fulfill(completion);
        self.poll_procedure(procedure);
    }
}

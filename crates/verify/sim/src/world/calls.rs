//! Carries remote calls (`procedures::remote`) between machines, and serves each on its holder.
//!
//! As in the server, calls have a connection of their own. It suffers the faults of the links between the two machines,
//! and it also breaks by itself, before or after a call is delivered. A call is never duplicated. A call from a machine
//! to itself does not use the network.
//!
//! Invariant: a call ends as not sent only if it is never delivered.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base::time::micros;
use base::{GroupId, NodeId, Prng};
use bytes::Bytes;
use procedures::host::Failure;
use procedures::procedure;
use procedures::remote::{Call, CallFailure, Caller as _, HolderError, Holders, Locator, Reply, Service, read};

use super::clients::{self, Caller};
use super::procedure_host::{Completion, Error, SimHost};
use super::procedures::Finished;
use super::{SimEvent, World};
use crate::config::{Config, Profile};
use crate::counters::Counter;
use crate::fault::Link;
use crate::random::{between, percent, stream};
use crate::report::FailureKind;

/// A call without a reply is lost after this time. A timed run waits as long as the server, four request timeouts.
const CALL_TIMEOUT_US: u64 = 4_000_000;
/// How often a call that waits for a clogged link checks it again.
const CLOG_POLL_US: u64 = 50_000;
/// The delay of a call from a machine to itself, and of its reply.
const LOCAL_DELAY_US: u64 = 5;
/// The chance that the connection breaks by itself under a call or a reply, while faults are injected.
const BREAK_PERCENT: u64 = 1;

/// The step of a procedure that waits for the reply to a call.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    machine: usize,
    life: u64,
    ticket: u64,
}

/// An event in the life of a call.
pub(crate) enum CallEvent {
    /// The call reaches this life of its holder.
    Arrives { origin: Origin, holder: usize, life: u64, call: Bytes },
    /// The reply reaches the caller.
    Returns { origin: Origin, holder: usize, reply: Bytes },
    /// The caller notices that there will be no reply.
    Fails(Origin, CallFailure),
}

/// A call that is being served.
struct Serving {
    holder: usize,
    origin: Origin,
    partitions: Vec<GroupId>,
}

/// The state of remote calls on all machines.
pub(super) struct Calls {
    random: Prng,
    /// By machine, for its current life.
    locators: BTreeMap<usize, Rc<RefCell<Locator>>>,
    /// By the ticket that the holder has given to the call.
    serving: BTreeMap<u64, Serving>,
}

impl Calls {
    pub(super) fn new(config: &Config) -> Self {
        let (locators, serving) = Default::default();
        Self { random: stream(config.seed, 52), locators, serving }
    }
}

/// Executes a call on its holder.
async fn serve(host: &SimHost, call: &Call) -> Result<Bytes, Error> {
    match call.service {
        Service::Write => procedure::serve_write(host, &call.partitions, call.body.clone()).await,
        Service::Read => Ok(read::serve(host, &call.partitions, call.body.clone()).await?),
        Service::Procedure => procedure::serve_query(host, &call.partitions, call.body.clone()).await,
        // The world serves feeds and copiers, nodes are not inspected, and `backups` reads the holders' stores itself.
        Service::Feed | Service::Split | Service::Inspect | Service::Snapshot => {
            Err(Error::Unexpected(format!("no procedure serves the {} service", call.service.name())))
        }
    }
}

/// Builds the reply to a call. An error that no fault explains is returned instead, and fails the run.
async fn reply_to(host: &SimHost, call: &Call) -> Result<Reply, Error> {
    let result = match serve(host, call).await {
        Ok(body) => Ok(body),
        Err(Error::NotApplied | Error::Procedure(Failure::Sealed | Failure::Unread | Failure::NoLeader)) => {
            Err(HolderError::Unavailable(String::new()))
        }
        Err(Error::Unknown | Error::Procedure(Failure::Incomplete)) => Err(HolderError::Unknown(String::new())),
        Err(Error::Procedure(Failure::Contention)) => Err(HolderError::Overloaded),
        Err(Error::Procedure(Failure::Rejected(reject))) => Err(HolderError::Rejected(reject)),
        Err(_) if host.locator(|locator| locator.has_lost_any(&call.partitions)) => Err(HolderError::NotHere),
        Err(error @ (Error::Unexpected(_) | Error::Procedure(Failure::Fault(_) | Failure::NoRevision))) => {
            return Err(error);
        }
    };
    Ok(host.locator(|locator| reply(locator, &call.partitions, result)))
}

fn reply(locator: &Locator, partitions: &[GroupId], result: Result<Bytes, HolderError>) -> Reply {
    let result = result.map_err(|error| locator.reply_error(partitions, error));
    Reply { leaders: locator.leaders(partitions), result }
}

impl World<'_> {
    /// The locator of a machine, brought up to date with its members and its node.
    pub(super) fn locator(&mut self, machine: usize) -> Rc<RefCell<Locator>> {
        let state = &self.machines[machine];
        let new = || Rc::new(RefCell::new(Locator::new(state.id)));
        let shared = Rc::clone(self.calls.locators.entry(machine).or_insert_with(new));
        if let Some(process) = state.process.as_ref().filter(|_| self.config.remote_calls || self.config.grows) {
            let mut locator = shared.borrow_mut();
            let all = || Holders::All(state.directory.members.iter().copied().collect());
            let holders = process.topology.table().map_or_else(all, Holders::Table);
            locator.set_readable(process.freshness.readable());
            locator.update(holders);
            locator.follow(&process.node);
        }
        shared
    }

    /// Sends the call of step `ticket`.
    pub(super) fn send_call(&mut self, machine: usize, ticket: u64, to: NodeId, call: &Call) {
        let (from, now) = (self.machines[machine].id, self.now());
        let origin = Origin { machine, life: self.machines[machine].life, ticket };
        self.trace.note(now, 44, || format!("{from} calls {to} in step #{ticket}: {call:?}"));
        if to != from && !self.network.link((from, to)).connected {
            return self.fail_call(origin, CallFailure::NotSent);
        }
        let timeout = CallEvent::Fails(origin, CallFailure::Lost);
        let timeout_us =
            if self.config.is_timed { micros(4 * self.plan.shape.request_timeout()) } else { CALL_TIMEOUT_US };
        self.schedule.after(timeout_us, SimEvent::Call(timeout));
        let (holder, mut encoded) = (self.index_of(to), Vec::new());
        call.encode(&mut encoded);
        let arrives = CallEvent::Arrives { origin, holder, life: self.machines[holder].life, call: encoded.into() };
        self.transmit((from, to), origin, arrives);
    }

    /// Replies to the call `ticket`, unless its holder has crashed since it arrived.
    pub(super) fn finish_call(&mut self, ticket: u64, result: Result<Bytes, HolderError>) {
        let Some(holder) = self.calls.serving.get(&ticket).map(|serving| serving.holder) else { return };
        let reply = reply(&self.locator(holder).borrow(), &self.calls.serving[&ticket].partitions, result);
        self.send_reply_to_call(ticket, &reply);
    }

    /// Sends the reply to the call `ticket`.
    pub(super) fn send_reply_to_call(&mut self, ticket: u64, reply: &Reply) {
        self.clients.calls.remove(&ticket);
        let Serving { holder, origin, .. } = self.calls.serving.remove(&ticket).expect("the call is being served");
        let mut encoded = Vec::new();
        reply.encode(&mut encoded);
        let link = (self.machines[holder].id, self.machines[origin.machine].id);
        self.transmit(link, origin, CallEvent::Returns { origin, holder, reply: encoded.into() });
    }

    /// Fails the calls that a crashed machine was serving, and forgets its hints.
    pub(super) fn break_remote_calls(&mut self, machine: usize) {
        self.calls.locators.remove(&machine);
        let broken: Vec<_> = self.calls.serving.extract_if(.., |_, serving| serving.holder == machine).collect();
        for (_, Serving { origin, .. }) in broken {
            self.fail_call(origin, CallFailure::Lost);
        }
    }

    pub(super) fn on_call_event(&mut self, event: CallEvent) {
        // The sender, if the event comes over a link, and the process that it is for.
        let (from, machine, life) = match &event {
            CallEvent::Arrives { origin, holder, life, .. } => (Some(origin.machine), *holder, *life),
            CallEvent::Returns { origin, holder, .. } => (Some(*holder), origin.machine, origin.life),
            CallEvent::Fails(origin, _) => (None, origin.machine, origin.life),
        };
        if let Some(from) = from.filter(|from| *from != machine) {
            let link = self.network.link((self.machines[from].id, self.machines[machine].id));
            if link.cuts > 0 {
                return;
            }
            if link.clogs > 0 {
                return self.schedule.after(CLOG_POLL_US, SimEvent::Call(event));
            }
        }
        let mut event = Some(event);
        if !self.is_due(machine, life, 0, || SimEvent::Call(event.take().expect("deferred once"))) {
            return;
        }
        match event.expect("an event that is due was not deferred") {
            CallEvent::Arrives { origin, call, .. } => {
                let call = Call::decode(call).map_err(|error| format!("a call cannot be decoded: {error}"));
                if let Some(call) = self.check(FailureKind::Wire, call) {
                    self.serve_call(machine, origin, call);
                }
            }
            CallEvent::Returns { origin, reply, .. } => {
                let reply = Reply::decode(reply).map_err(|error| format!("a reply cannot be decoded: {error}"));
                if let Some(reply) = self.check(FailureKind::Wire, reply) {
                    self.complete_step(machine, origin.ticket, Completion::Reply(Ok(reply)));
                }
            }
            CallEvent::Fails(origin, failure) => {
                self.complete_step(machine, origin.ticket, Completion::Reply(Err(failure)));
            }
        }
    }

    /// Counts how a call has ended.
    pub(super) fn count_call(&mut self, result: &Result<Reply, CallFailure>) {
        self.counters.count(match result {
            Ok(Reply { result: Ok(_), .. }) => Counter::CallsServed,
            Ok(Reply { result: Err(_), .. }) => Counter::CallsFailed,
            Err(CallFailure::NotSent) => Counter::CallsNotSent,
            Err(CallFailure::Lost) => Counter::CallsLost,
        });
    }

    fn serve_call(&mut self, machine: usize, origin: Origin, call: Call) {
        let (ticket, life) = (self.ticket(), self.machines[machine].life);
        self.calls.serving.insert(ticket, Serving { holder: machine, origin, partitions: call.partitions.clone() });
        let holder = &self.machines[machine];
        if !holder.is_ready() || call.partitions.iter().any(|partition| holder.lacks(*partition)) {
            return self.finish_call(ticket, Err(HolderError::NotHere));
        }
        if call.service == Service::Split {
            return self.serve_split(machine, ticket, call);
        }
        // The caller's topology may be older or newer than the holder's.
        if self.locator(machine).borrow().has_lost_any(&call.partitions) {
            return self.finish_call(ticket, Err(HolderError::NotHere));
        }
        if call.service == Service::Feed {
            return self.serve_feed(machine, ticket, self.machines[origin.machine].id, call);
        }
        let request = clients::Call { caller: Caller::Procedure, machine, life, group: GroupId::META, read: None };
        self.start_procedure(ticket, request, async move |host| reply_to(&host, &call).await.map(Finished::Call));
    }

    /// Schedules the arrival of a call or a reply, unless its connection breaks.
    fn transmit(&mut self, link: Link, origin: Origin, arrival: CallEvent) {
        if link.0 == link.1 {
            return self.schedule.after(LOCAL_DELAY_US, SimEvent::Call(arrival));
        }
        let (weather, random) = (self.network.weather(link), &mut self.calls.random);
        let has_faults = !self.healed && self.config.profile != Profile::Calm;
        let breaks = random.below(1000) < weather.drop || (has_faults && percent(random, BREAK_PERCENT));
        let delay = weather.delay_us + random.below(weather.jitter_us + 1);
        if breaks || self.network.link(link).severed {
            self.fail_call(origin, CallFailure::Lost);
            // What was sent before the break may still arrive, even after the caller has noticed it.
            if self.network.link(link).severed || percent(&mut self.calls.random, 50) {
                return;
            }
        }
        self.schedule.after(delay, SimEvent::Call(arrival));
    }

    fn fail_call(&mut self, origin: Origin, failure: CallFailure) {
        let delay = between(&mut self.calls.random, 10, 2_000);
        self.schedule.after(delay, SimEvent::Call(CallEvent::Fails(origin, failure)));
    }
}

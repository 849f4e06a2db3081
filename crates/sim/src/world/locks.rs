//! Runs a node's lock service: handles its clients' requests and the store's responses.
//!
//! Invariant: as in the server, waiting contenders are checked against the node's own engine, which may lag. Requests
//! to the store are linearizable, and appear in the history as operations of the node itself.

use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Command, DeleteRange, OutcomeResult, Reject, Span};
use node::Ticket;
use node::recipe::{self, Look, Place};

use super::clients::{Call, Caller};
use super::{Happening, World};
use crate::counters::Counter;
use crate::history::{Asked, Held, Operation, Told};
use crate::locks::{Contender, Errand, LOCK_SERVICE_CLIENTS, LockService, Standing};
use crate::random::between;
use crate::report::FailureKind;

/// The minimum delay of a response.
const ANSWER_US: u64 = 50;

/// An event of a node's lock service.
#[derive(Clone, Copy)]
pub(crate) enum LockStep {
    /// Waiting contenders check whether the keys ahead of them were deleted.
    Wake,
    /// The client of this request has disconnected.
    HangUp { ticket: u64 },
}

impl World<'_> {
    pub(super) fn lock_step(&mut self, machine: usize, life: u64, step: LockStep) {
        if !self.is_due(machine, life, 0, || Happening::Lock { machine, life, step }) {
            return;
        }
        match step {
            LockStep::Wake => self.wake_contenders(machine),
            LockStep::HangUp { ticket } => {
                if let Some(contender) = self.locks(machine).and_then(|locks| locks.contenders.remove(&ticket)) {
                    self.clients.calls.remove(&ticket);
                    self.leave_queue(machine, contender.place);
                }
            }
        }
    }

    fn locks(&mut self, machine: usize) -> Option<&mut LockService> {
        self.machines[machine].process.as_mut().map(|process| &mut process.locks)
    }

    /// A request for a lock arrived.
    pub(super) fn begin_lock(&mut self, machine: usize, ticket: u64, name: Bytes, lease: LeaseId) {
        let join = recipe::join(&name, lease, Bytes::new());
        let contender = Contender { name, lease, place: None, standing: Standing::Joining };
        let Some(locks) = self.locks(machine) else { return };
        locks.contenders.insert(ticket, contender);
        self.run_errand(machine, Errand::Join(ticket), Asked::Write(Command::Txn(join)));
    }

    /// An unlock request arrived.
    pub(super) fn begin_unlock(&mut self, machine: usize, ticket: u64, key: Bytes) {
        let delete = DeleteRange { key: key.clone(), prev_kv: true, ..DeleteRange::default() };
        let Some(locks) = self.locks(machine) else { return };
        locks.unlocking.insert(ticket, key);
        self.run_errand(machine, Errand::Unlock(ticket), Asked::Write(Command::DeleteRange(delete)));
    }

    /// Sends a request to the node's own store, and records it in the history.
    fn run_errand(&mut self, machine: usize, errand: Errand, asked: Asked) {
        let (ticket, now) = (self.ticket(), self.now());
        let state = &self.machines[machine];
        let (node, life) = (state.id, state.life);
        let operation = self.clients.history.len();
        self.trace.note(now, 42, || format!("{node} requests #{ticket} for {errand:?}: {asked:?}"));
        self.clients.history.push(Operation {
            client: LOCK_SERVICE_CLIENTS + machine as u64,
            node,
            connection: life,
            called_at: now,
            returned_at: None,
            asked: asked.clone(),
            told: Told::Unknown,
        });
        let group = self.routes.group_of(&asked).unwrap_or(GroupId::META);
        let call = Call { caller: Caller::LockService(errand, operation), machine, life, group, read: None };
        self.submit(machine, ticket, call, asked);
    }

    /// Handles the store's reply.
    pub(super) fn errand_done(&mut self, machine: usize, errand: Errand, operation: usize, told: Told) {
        let now = self.now();
        let entry = &mut self.clients.history[operation];
        // Adds the delay that a client would have, because the commands of one batch take effect within it.
        entry.returned_at = (told != Told::Unknown).then_some(now + ANSWER_US);
        entry.told = told.clone();
        match errand {
            Errand::Join(ticket) => self.joined(machine, ticket, told),
            Errand::Look(ticket) => self.looked(machine, ticket, told),
            Errand::Unlock(ticket) => self.unlocked(machine, ticket, told),
            Errand::Leave => {}
        }
    }

    fn joined(&mut self, machine: usize, ticket: u64, told: Told) {
        let Some(contender) = self.locks(machine).and_then(|locks| locks.contenders.get_mut(&ticket)) else { return };
        let (revision, result) = match done(&told) {
            Some((revision, OutcomeResult::Txn(result))) => (revision, result),
            Some((_, OutcomeResult::Rejected(Reject::LeaseNotFound))) => {
                self.counters.count(Counter::LocksLost);
                return self.end_lock(machine, ticket, Told::Lock(None));
            }
            _ => return self.end_lock(machine, ticket, refusal(&told)),
        };
        let place = Place::joined(&contender.name, contender.lease, revision, result);
        contender.place = Some(place.clone());
        match place.first_at {
            Some(revision) => self.grant_lock(machine, ticket, &place, revision),
            None => self.look_at_queue(machine, ticket, false),
        }
    }

    fn look_at_queue(&mut self, machine: usize, ticket: u64, waited: bool) {
        let Some(contender) = self.locks(machine).and_then(|locks| locks.contenders.get_mut(&ticket)) else { return };
        contender.standing = Standing::Looking { waited };
        let look = contender.place.as_ref().map(Place::look).expect("the contender has joined the queue");
        self.run_errand(machine, Errand::Look(ticket), Asked::ReadTxn(look));
    }

    fn looked(&mut self, machine: usize, ticket: u64, told: Told) {
        let Some(contender) = self.locks(machine).and_then(|locks| locks.contenders.get_mut(&ticket)) else { return };
        let Standing::Looking { waited } = contender.standing else { return };
        let (Some(place), Some((revision, OutcomeResult::Txn(result)))) = (contender.place.clone(), done(&told)) else {
            return self.end_lock(machine, ticket, refusal(&told));
        };
        match place.looked(waited, revision, result) {
            Look::First(revision) => self.grant_lock(machine, ticket, &place, revision),
            Look::Gone => {
                self.counters.count(Counter::LocksLost);
                self.end_lock(machine, ticket, Told::Lock(None));
            }
            Look::Behind(key, created) => {
                contender.standing = Standing::Waiting { key, created };
                self.counters.count(Counter::LockWaits);
                self.wake_locks(machine);
            }
        }
    }

    fn grant_lock(&mut self, machine: usize, ticket: u64, place: &Place, revision: Revision) {
        let Some(locks) = self.locks(machine) else { return };
        locks.contenders.remove(&ticket);
        self.counters.count(Counter::LocksGranted);
        let held = Held { revision, key: place.key.clone(), token: place.created };
        self.answer(machine, Ticket(ticket), Told::Lock(Some(held)));
    }

    /// Ends a request without granting the lock.
    fn end_lock(&mut self, machine: usize, ticket: u64, told: Told) {
        let Some(contender) = self.locks(machine).and_then(|locks| locks.contenders.remove(&ticket)) else { return };
        self.answer(machine, Ticket(ticket), told);
        self.leave_queue(machine, contender.place);
    }

    fn leave_queue(&mut self, machine: usize, place: Option<Place>) {
        // A key that already existed belongs to another request with the same lease.
        if let Some(place) = place.filter(|place| place.is_new) {
            let leave = recipe::leave(&place.key, place.created);
            self.run_errand(machine, Errand::Leave, Asked::Write(Command::Txn(leave)));
        }
    }

    fn unlocked(&mut self, machine: usize, ticket: u64, told: Told) {
        let Some(key) = self.locks(machine).and_then(|locks| locks.unlocking.remove(&ticket)) else { return };
        let told = match done(&told) {
            Some((revision, OutcomeResult::DeleteRange(deleted))) => {
                let token = deleted.prev_kvs.first().map_or(Revision(0), |pair| pair.create_revision);
                Told::Lock(Some(Held { revision, key, token }))
            }
            _ => refusal(&told),
        };
        self.answer(machine, Ticket(ticket), told);
    }

    /// Schedules a check of the waiting contenders, after the engine has changed or a contender has started to wait.
    pub(super) fn wake_locks(&mut self, machine: usize) {
        let life = self.machines[machine].life;
        let Some(locks) = self.locks(machine).filter(|locks| locks.is_wanted() && !locks.wakes) else { return };
        locks.wakes = true;
        let delay = between(&mut self.chance.host, 2, 300);
        self.schedule.after(delay, Happening::Lock { machine, life, step: LockStep::Wake });
    }

    fn wake_contenders(&mut self, machine: usize) {
        let Some(locks) = self.locks(machine) else { return };
        locks.wakes = false;
        let waiting = locks.contenders.iter().filter_map(|(ticket, contender)| match &contender.standing {
            Standing::Waiting { key, created } => Some((*ticket, key.clone(), *created)),
            Standing::Joining | Standing::Looking { .. } => None,
        });
        let waiting: Vec<_> = waiting.collect();
        let is_gone = |(ticket, key, created): (u64, Bytes, Revision)| {
            let [group] = self.routes.groups_in(&Span::Key(key.clone()))[..] else { return Ok((ticket, false)) };
            recipe::is_gone(&*self.machines[machine].view(group), &key, created).map(|gone| (ticket, gone))
        };
        let waiting: Result<Vec<_>, _> = waiting.into_iter().map(is_gone).collect();
        let found = waiting.map_err(|error| format!("a contender cannot read the engine: {error:?}"));
        for (ticket, _) in self.judge(FailureKind::Stopped, found).into_iter().flatten().filter(|(_, gone)| *gone) {
            self.look_at_queue(machine, ticket, true);
        }
    }

    /// Handles a client's timeout. The node usually notices the disconnect.
    pub(super) fn give_up_lock(&mut self, ticket: u64) {
        let Some(Call { machine, life, .. }) = self.clients.calls.get(&ticket).cloned() else { return };
        let is_lock = self.locks(machine).is_some_and(|locks| locks.contenders.contains_key(&ticket));
        if is_lock && self.chance.network.below(100) < 80 {
            let delay = between(&mut self.chance.network, 50, 400);
            self.schedule.after(delay, Happening::Lock { machine, life, step: LockStep::HangUp { ticket } });
        }
    }
}

/// The revision and result of a request that was applied.
fn done(told: &Told) -> Option<(Revision, &OutcomeResult)> {
    match told {
        Told::Outcome(outcome) => Some((outcome.revision, &outcome.result)),
        _ => None,
    }
}

/// The client's reply when the store did not return the expected result.
fn refusal(told: &Told) -> Told {
    if *told == Told::Unknown { Told::Unknown } else { Told::NotDone }
}

//! Model checker for a put that does not wait for the copy of its lease, and for notes without a confirmation.
//!
//! Invariant: group 0 and the partition are state machines of `mvcc`, and `node` decides which requests need a
//! confirmation. A lease is granted, revoked, and granted again with the same id. Every step that was ever sent to the
//! partition may be applied at any time and repeatedly, and every earlier state of group 0 may act as a deposed leader.
//!
//! | | invariant |
//! |---|---|
//! | U4 | a key exists only while group 0 has noted its partition, and not once the partition shows the end |
//! | U5 | a put does not fail for a lease that exists throughout it |
//! | U6 | only the end of its own lease deletes a key |
//!
//! Not modelled: replication, transactions, splits, and the node's queues.

use std::collections::BTreeSet;

use base::{GroupId, LeaseId, Revision};
use mvcc::{Command, Lease, LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep, OutcomeResult, Put, Stamped};
use node::LeaseRequestKind;

use crate::breadth::{self, Model, situations};
use crate::shared::Shared;
use crate::split::store::{Store, fault};

const ID: LeaseId = LeaseId(7);
const PARTITION: GroupId = GroupId(1);
const GRANTS_MAX: u8 = 2;
/// The requests for a copy that the put may send.
const ATTEMPTS_MAX: u8 = 3;
/// A search with more states has lost a bound.
const STATES_MAX: usize = 1_000_000;

situations! {
    /// The put is applied at its first attempt.
    FollowedCopy,
    /// The put arrives before its copy.
    OvertookCopy,
    /// The put arrives after the end of its lease.
    ArrivedAfterEnd,
    /// A deposed leader returns the number of an earlier lease.
    OutdatedNumber,
    /// The put is applied at a later attempt.
    Retried,
}

/// Searches until the state space is exhausted or an invariant is violated.
#[must_use]
pub fn run() -> breadth::Report<Situation> {
    breadth::run::<State>(&(), STATES_MAX).report(Situation::ALL, Situation::is_in)
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Grant,
    Revoke,
    Remove,
    /// The current leader serves the request for a copy.
    Serve,
    /// A deposed leader serves it.
    ServeStale(Known),
    Copy(u64),
    End(u64),
    Put,
}

/// What a leader of group 0 knows about the lease.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Known {
    Missing,
    Noted(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Client {
    Requesting,
    /// The copy with this number was submitted.
    Writing(u64),
    Done,
}

#[derive(Clone, Hash)]
struct State {
    meta: Shared<Store>,
    partition: Shared<Store>,
    grants: u8,
    /// The states of group 0 from which a deposed leader could respond. It cannot commit a note.
    earlier: BTreeSet<Known>,
    /// The numbers of the copies and ends that were sent.
    copies: BTreeSet<u64>,
    ends: BTreeSet<u64>,
    /// The partition has shown the end of the closing lease.
    is_deleted: bool,
    client: Client,
    attempts: u8,
    /// The lease has ended since the put began.
    may_fail: bool,
    situations: u32,
}

impl Model for State {
    type Config = ();
    type Step = Step;

    fn initial((): &()) -> Self {
        Self {
            meta: Shared::new(Store::new(GroupId::META)),
            partition: Shared::new(Store::new(PARTITION)),
            grants: 0,
            earlier: BTreeSet::from([Known::Missing]),
            copies: BTreeSet::new(),
            ends: BTreeSet::new(),
            is_deleted: false,
            client: Client::Requesting,
            attempts: 0,
            may_fail: false,
            situations: 0,
        }
    }

    fn steps(&self, (): &()) -> Vec<Step> {
        let mut steps = Vec::from_iter(match self.lease() {
            None => (self.grants < GRANTS_MAX).then_some(Step::Grant),
            Some(lease) if lease.is_closing => self.is_deleted.then_some(Step::Remove),
            Some(_) => Some(Step::Revoke),
        });
        steps.extend(self.copies.iter().copied().map(Step::Copy));
        steps.extend(self.ends.iter().copied().map(Step::End));
        match self.client {
            Client::Requesting if self.grants > 0 && self.attempts < ATTEMPTS_MAX => {
                let kind = LeaseRequestKind::SubmitCopy { partition: PARTITION };
                let served = self.earlier.iter().filter(|known| !kind.needs_confirmation(|| **known != Known::Missing));
                steps.extend(served.copied().map(Step::ServeStale).chain([Step::Serve]));
            }
            Client::Writing(_) => steps.push(Step::Put),
            Client::Requesting | Client::Done => {}
        }
        steps
    }

    fn after(&self, (): &(), step: &Step) -> Result<Self, String> {
        let mut state = self.clone();
        match *step {
            Step::Grant => {
                state.grants += 1;
                state.may_fail = state.attempts > 0;
                state.meta.apply(&Command::LeaseGrant(LeaseGrant { id: ID, ttl_s: 1 }))?;
            }
            Step::Revoke => {
                state.may_fail = true;
                let outcome = state.meta.apply(&Command::LeaseRevoke(LeaseRevoke { id: ID }))?;
                if let OutcomeResult::LeaseClosing(noted) = outcome.result {
                    state.ends.extend(noted.iter().map(|(_, number)| number));
                }
            }
            Step::Remove => {
                state.is_deleted = false;
                let closed = self.lease().map(|lease| numbered(lease.instance));
                state.meta.apply(&Command::LeaseStep(LeaseStep::Remove(Vec::from_iter(closed))))?;
            }
            Step::Serve => state.serve()?,
            Step::ServeStale(known) => state.respond(known)?,
            Step::Copy(number) => drop(state.apply(Command::LeaseStep(LeaseStep::Copy(vec![numbered(number)])))?),
            Step::End(number) => drop(state.apply(Command::LeaseStep(LeaseStep::End(vec![numbered(number)])))?),
            Step::Put => state.put()?,
        }
        state.check(self.partition.state().keys > 0)?;
        Ok(state)
    }

    fn describe(&self, step: &Step) -> String {
        format!("{step:?}")
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.situations)
    }
}

impl State {
    const fn see(&mut self, situation: Situation) {
        self.situations |= 1 << situation as u8;
    }

    fn lease(&self) -> Option<Lease> {
        mvcc::lease(&*self.meta.view(), ID).expect("the engine in memory is intact")
    }

    /// Notes the partition anew. [`Step::ServeStale`] covers a response with an existing number.
    fn serve(&mut self) -> Result<(), String> {
        let Some(lease) = self.lease().filter(|lease| !lease.is_closing) else { return self.respond(Known::Missing) };
        self.meta.apply(&Command::LeaseStep(LeaseStep::Note(vec![(numbered(lease.instance), PARTITION)])))?;
        let known = Known::Noted(self.lease().expect("a note keeps its lease").highest_number());
        self.earlier.insert(known);
        self.respond(known)
    }

    fn respond(&mut self, known: Known) -> Result<(), String> {
        self.attempts += 1;
        let Known::Noted(number) = known else {
            self.client = Client::Done;
            return if self.may_fail { Ok(()) } else { Err("U5: an existing lease is not found".to_owned()) };
        };
        if self.lease().is_some_and(|lease| lease.instance > number) {
            self.see(Situation::OutdatedNumber);
        }
        self.copies.insert(number);
        self.client = Client::Writing(number);
        Ok(())
    }

    fn put(&mut self) -> Result<(), String> {
        let Client::Writing(number) = self.client else { unreachable!("only a writing client puts") };
        let result = self.apply(Command::Put(Put { key: "k".into(), lease: ID, ..Put::default() }))?;
        if matches!(result, OutcomeResult::Put(_)) {
            self.client = Client::Done;
            self.see(if self.attempts == 1 { Situation::FollowedCopy } else { Situation::Retried });
        } else {
            self.client = Client::Requesting;
            self.see(if self.has_ended(number)? { Situation::ArrivedAfterEnd } else { Situation::OvertookCopy });
        }
        Ok(())
    }

    /// Applies a command in the partition. One that only consumes its revision is discarded, which bounds the search.
    fn apply(&mut self, command: Command) -> Result<OutcomeResult, String> {
        let mut next = self.clone();
        let revision = Revision(self.partition.state().revision.0 + 1);
        let outcome = next.partition.apply(&Command::Stamped(Box::new(Stamped { revision, rules: 0, command })))?;
        let mut has_effect = next.lease_hash()? != self.lease_hash()?;
        for &number in &self.ends {
            has_effect |= next.has_ended(number)? != self.has_ended(number)?;
        }
        if has_effect {
            *self = next;
        }
        Ok(outcome.result)
    }

    fn lease_hash(&self) -> Result<u32, String> {
        mvcc::lease_hash(&*self.partition.view()).map_err(fault)
    }

    fn has_ended(&self, number: u64) -> Result<bool, String> {
        mvcc::has_ended(&*self.partition.view(), &numbered(number)).map_err(fault)
    }

    /// Checks U4 and U6.
    fn check(&mut self, had_key: bool) -> Result<(), String> {
        let lease = self.lease().unwrap_or_default();
        self.is_deleted |= lease.is_closing && self.has_ended(lease.highest_number())?;
        let has_key = self.partition.state().keys > 0;
        if has_key && (self.is_deleted || lease.noted.is_empty()) {
            return Err("U4: a key outlives its lease".to_owned());
        }
        if had_key && !has_key && !lease.is_closing {
            return Err("U6: the key of an open lease is deleted".to_owned());
        }
        Ok(())
    }
}

const fn numbered(instance: u64) -> LeaseInstance {
    LeaseInstance { id: ID, instance }
}

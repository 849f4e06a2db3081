//! The lock service of one node: its contenders and the keys that they wait for.
//!
//! Invariant: as in the server, [`procedures::recipe`] builds the requests to the store and interprets the responses. A
//! contender leaves the queue when its client disconnects. If its node crashes, it is removed when its lease ends.

use std::collections::BTreeMap;

use base::{LeaseId, Revision};
use bytes::Bytes;
use procedures::recipe::QueueEntry;
use procedures::remote::feed::SubscriptionId;

/// The first client ID under which lock services appear in the history.
pub(crate) const LOCK_SERVICE_CLIENTS: u64 = 200;

/// A request from the lock service to the store, with the ticket of the client request that it serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockCall {
    Join(u64),
    Poll(u64),
    /// A linearizable read of the key for which a contender waits.
    Check(u64),
    Unlock(u64),
    /// Abandons the entry with this token. No client waits for the response.
    Leave(Revision),
}

/// The state of a contender.
pub(crate) enum ContenderState {
    Joining,
    Polling { waited: bool },
    Waiting(Wait),
}

/// A contender's wait for the deletion of the key ahead of it.
pub(crate) struct Wait {
    pub(crate) key: Bytes,
    pub(crate) created: Revision,
    /// Present if the node has a feed.
    pub(crate) subscription: Option<SubscriptionId>,
    pub(crate) check: Check,
}

/// Whether a [`LockCall::Check`] is in progress.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    Idle,
    Running,
    /// The contender was woken after the read began, and must read again.
    Outdated,
}

/// A request for a lock.
pub(crate) struct Contender {
    pub(crate) name: Bytes,
    pub(crate) lease: LeaseId,
    /// Its position in the queue, once it has joined.
    pub(crate) place: Option<QueueEntry>,
    pub(crate) state: ContenderState,
}

/// The lock requests in progress on one node, by ticket.
#[derive(Default)]
pub(crate) struct LockService {
    contenders: BTreeMap<u64, Contender>,
    /// The keys that are being unlocked, by ticket.
    unlocking: BTreeMap<u64, Bytes>,
    /// Whether a check of the waiting contenders is scheduled.
    is_wake_scheduled: bool,
}

impl LockService {
    /// Adds a contender that has yet to join the queue.
    pub(crate) fn add(&mut self, ticket: u64, name: Bytes, lease: LeaseId) {
        self.contenders.insert(ticket, Contender { name, lease, place: None, state: ContenderState::Joining });
    }

    pub(crate) fn contender(&mut self, ticket: u64) -> Option<&mut Contender> {
        self.contenders.get_mut(&ticket)
    }

    pub(crate) fn remove(&mut self, ticket: u64) -> Option<Contender> {
        self.contenders.remove(&ticket)
    }

    pub(crate) fn begin_unlock(&mut self, ticket: u64, key: Bytes) {
        self.unlocking.insert(ticket, key);
    }

    /// Returns the key.
    pub(crate) fn end_unlock(&mut self, ticket: u64) -> Option<Bytes> {
        self.unlocking.remove(&ticket)
    }

    /// Whether the caller must schedule a check of the waiting contenders: there are some, and none is scheduled.
    pub(crate) fn request_wake(&mut self) -> bool {
        let is_needed = !self.is_wake_scheduled && self.waits().next().is_some();
        self.is_wake_scheduled |= is_needed;
        is_needed
    }

    /// Starts that check. Returns the contenders that are not reading, each with its key and create revision.
    pub(crate) fn wake(&mut self) -> Vec<(u64, Bytes, Revision)> {
        self.is_wake_scheduled = false;
        let idle = self.waits().filter(|(_, wait)| wait.check == Check::Idle);
        idle.map(|(ticket, wait)| (ticket, wait.key.clone(), wait.created)).collect()
    }

    /// The waiting contenders, by ticket.
    pub(crate) fn waits(&self) -> impl Iterator<Item = (u64, &Wait)> {
        self.contenders.iter().filter_map(|(ticket, contender)| match &contender.state {
            ContenderState::Waiting(wait) => Some((*ticket, wait)),
            ContenderState::Joining | ContenderState::Polling { .. } => None,
        })
    }

    pub(crate) fn wait_mut(&mut self, ticket: u64) -> Option<&mut Wait> {
        match &mut self.contenders.get_mut(&ticket)?.state {
            ContenderState::Waiting(wait) => Some(wait),
            ContenderState::Joining | ContenderState::Polling { .. } => None,
        }
    }
}

//! Clients that take locks: each assumes that it holds the lock until a guarded write is refused.
//!
//! Invariant: fenced keys are written only under the token that the client was given; the store decides whether the
//! token is still valid.

use base::Revision;
use bytes::Bytes;
use mvcc::{Command, Op, Outcome, OutcomeResult, Txn};
use procedures::recipe;

use super::{Clients, Then, put, read};
use crate::history::{ClientReply, ClientRequest};
use crate::workload::{fence_bytes, lock_name};

/// A lock that was granted to a client.
#[derive(Clone)]
pub(super) struct Holding {
    lock: u64,
    key: Bytes,
    token: Revision,
}

impl Clients {
    /// Waits for a lock; first for a lease, if there is none.
    pub(super) fn lock(&mut self, client: u64, lock: u64, ttl_s: i64) -> ClientRequest {
        if let Some(write) = self.write_guarded(client) {
            return write;
        }
        let state = &mut self.clients[client as usize];
        match state.lease {
            Some(lease) => {
                state.wants = lock;
                ClientRequest::Lock { name: lock_name(lock).into(), lease }
            }
            None => {
                state.then = Then::Lock(lock);
                self.grant(client, ttl_s)
            }
        }
    }

    /// A write that is done only while the client holds the lock.
    pub(super) fn write_guarded(&mut self, client: u64) -> Option<ClientRequest> {
        let Holding { lock, key, token } = self.clients[client as usize].holds.clone()?;
        let look = || Op::Range(read(fence_bytes(lock), None, false));
        let write = Op::Put(put(fence_bytes(lock), token.0.to_string()));
        let compares = vec![recipe::is_created_at(&key, token)];
        Some(ClientRequest::Write(Command::Txn(Txn { compares, success: vec![look(), write], failure: vec![look()] })))
    }

    pub(super) fn unlock(&mut self, client: u64) -> Option<ClientRequest> {
        let Holding { key, .. } = self.clients[client as usize].holds.take()?;
        Some(ClientRequest::Unlock { key })
    }

    /// Updates the client's lock state from a reply.
    pub(super) fn learn_of_lock(&mut self, client: u64, operation: usize, reply: &ClientReply) {
        let is_refused = self.guarded(client, reply) == Some(false);
        let state = &mut self.clients[client as usize];
        match (&self.history[operation].request, reply) {
            _ if is_refused => state.holds = None,
            (ClientRequest::Lock { .. }, ClientReply::Lock(Some(held))) => {
                state.holds = Some(Holding { lock: state.wants, key: held.key.clone(), token: held.token });
            }
            // The lease is gone.
            (ClientRequest::Lock { .. }, ClientReply::Lock(None)) => state.lease = None,
            _ => {}
        }
    }

    /// Whether a guarded write succeeded. `None` if this is not the reply to one.
    pub(crate) fn guarded(&self, client: u64, reply: &ClientReply) -> Option<bool> {
        let state = &self.clients[client as usize];
        match reply {
            ClientReply::Outcome(Outcome { result: OutcomeResult::Txn(txn), .. }) if state.holds.is_some() => {
                Some(txn.succeeded)
            }
            _ => None,
        }
    }
}

/// Reads the key that the holders of a lock write.
pub(super) fn read_fence(lock: u64) -> ClientRequest {
    ClientRequest::Read(read(fence_bytes(lock), None, false))
}

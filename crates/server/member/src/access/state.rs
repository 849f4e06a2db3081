//! Users, roles and the fence as this member has applied them, for all threads.
//!
//! Invariant: a change is published here before the engine shows it, and before anything that was written after it can
//! be seen. So a reader that checks permissions, reads, and then finds [`AuthState::generation`] unchanged, has seen
//! nothing that was forbidden at the time of the read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base::Index;
use mvcc::{Auth, Reject};
use parking_lot::Mutex;

use crate::errors::{Denial, Error};

/// The current users and roles.
#[derive(Debug, Default)]
pub struct AuthState {
    /// Kept outside the mutex, because every request reads it.
    is_enabled: AtomicBool,
    is_fenced: AtomicBool,
    is_superseded: AtomicBool,
    generation: AtomicU64,
    applied: AtomicU64,
    auth: Mutex<Arc<Auth>>,
}

impl AuthState {
    /// Publishes the applied users and roles, and the fence; returns whether the former changed.
    pub(crate) fn publish(&self, auth: &Arc<Auth>, is_fenced: bool) -> bool {
        self.is_fenced.store(is_fenced, Ordering::SeqCst);
        let mut known = self.auth.lock();
        if Arc::ptr_eq(&known, auth) || *known == *auth {
            return false;
        }
        known.clone_from(auth);
        self.is_enabled.store(auth.is_enabled(), Ordering::SeqCst);
        self.generation.fetch_add(1, Ordering::SeqCst);
        true
    }

    /// Publishes whether the switch is committed; returns whether it has just been. Unlike other changes, this is
    /// published after the engine shows it, but before a read barrier includes it.
    pub(crate) fn publish_switch(&self, is_committed: bool) -> bool {
        let was_committed = self.is_superseded.swap(is_committed, Ordering::SeqCst);
        is_committed && !was_committed
    }

    /// Records that the published state is that of the meta group at `index`.
    pub(crate) fn reached(&self, index: Index) {
        self.applied.store(index.0, Ordering::SeqCst);
    }

    /// An index of the meta group: every authorization after this call uses the state at that index or a later one.
    pub(crate) fn applied(&self) -> Index {
        Index(self.applied.load(Ordering::SeqCst))
    }

    /// Whether authentication is enabled.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::SeqCst)
    }

    /// Whether the cluster is fenced for a switch.
    pub fn is_fenced(&self) -> bool {
        self.is_fenced.load(Ordering::SeqCst)
    }

    /// Whether the switch is committed, so that the standby may have newer data.
    pub fn is_superseded(&self) -> bool {
        self.is_superseded.load(Ordering::SeqCst)
    }

    /// The error for a write that the fence has refused.
    pub fn fence_error(&self) -> Error {
        if self.is_superseded() { Denial::Superseded.into() } else { Reject::Fenced.into() }
    }

    /// Increases with every change, including the enabling of authentication.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Users and roles, with their generation.
    pub fn get(&self) -> (u64, Arc<Auth>) {
        let known = self.auth.lock();
        (self.generation(), Arc::clone(&known))
    }
}

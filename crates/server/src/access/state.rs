//! Users and roles as this member has applied them, for all threads.
//!
//! Invariant: a change is published here before the engine shows it, and before anything that was written after it can
//! be seen. So whoever checks permissions, reads, and then finds [`AuthState::generation`] unchanged, has seen nothing
//! that was forbidden when he read it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use base::Index;
use mvcc::Auth;

use crate::mutex::Locked;

/// The users and roles that count now.
#[derive(Debug, Default)]
pub(crate) struct AuthState {
    /// Kept beside the rest, because every request reads it.
    is_enabled: AtomicBool,
    generation: AtomicU64,
    applied: AtomicU64,
    auth: Mutex<Arc<Auth>>,
}

impl AuthState {
    /// Takes over what was applied; answers whether it is news.
    pub(crate) fn publish(&self, auth: &Arc<Auth>) -> bool {
        let mut known = self.auth.locked();
        if Arc::ptr_eq(&known, auth) || *known == *auth {
            return false;
        }
        known.clone_from(auth);
        self.is_enabled.store(auth.is_enabled(), Ordering::SeqCst);
        self.generation.fetch_add(1, Ordering::SeqCst);
        true
    }

    /// What is published is the state of group 0 at this index.
    pub(crate) fn reached(&self, index: Index) {
        self.applied.store(index.0, Ordering::SeqCst);
    }

    /// Whatever is judged after this call is judged by the state of group 0 at this index, or by a later one.
    pub(crate) fn applied(&self) -> Index {
        Index(self.applied.load(Ordering::SeqCst))
    }

    /// Whether users count.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::SeqCst)
    }

    /// Grows with every change, also when users begin to count.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Users and roles, with their generation.
    pub(crate) fn get(&self) -> (u64, Arc<Auth>) {
        let known = self.auth.locked();
        (self.generation(), Arc::clone(&known))
    }
}

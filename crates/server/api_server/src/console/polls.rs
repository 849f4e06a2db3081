//! Recognizes the requests that an open page repeats, so that the audit log records each once a minute.
//!
//! Invariant: a request counts as repeated only if an equal one was logged and served within [`AUDIT_INTERVAL`].

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const AUDIT_INTERVAL: Duration = Duration::from_secs(60);
/// The number of requests that are remembered. Further ones are logged every time.
const REQUESTS_MAX: usize = 1024;

/// When each recent request was logged.
#[derive(Default)]
pub(super) struct Polls {
    /// Its key is secret, so a client cannot construct a request that passes for another.
    hasher: RandomState,
    logged: Mutex<HashMap<u64, Instant>>,
}

/// One request.
pub(super) struct Poll<'a> {
    polls: &'a Polls,
    hash: u64,
    pub(super) is_repeated: bool,
}

impl Polls {
    pub(super) fn find(&self, request: impl Hash) -> Poll<'_> {
        let hash = self.hasher.hash_one(request);
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < AUDIT_INTERVAL);
        Poll { polls: self, hash, is_repeated: logged.contains_key(&hash) }
    }
}

impl Poll<'_> {
    pub(super) fn on_served(self) {
        let mut logged = self.polls.logged.lock();
        if !self.is_repeated && logged.len() < REQUESTS_MAX {
            logged.insert(self.hash, Instant::now());
        }
    }
}

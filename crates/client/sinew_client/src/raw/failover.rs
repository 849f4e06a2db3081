//! Keeps a connection to one of several endpoints, and moves to the next endpoint when it fails.
//!
//! Invariant: concurrent requests share one connection, and its failure advances the endpoint only once.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// The current connection, which is a `T`.
#[derive(Debug)]
pub struct Failover<T> {
    endpoints: usize,
    /// The index of the next endpoint to try. It is locked while connecting.
    next: tokio::sync::Mutex<usize>,
    current: Mutex<Option<Arc<T>>>,
}

impl<T> Failover<T> {
    /// Rotates over this number of endpoints, starting with the index `first`.
    pub fn new(endpoints: usize, first: usize) -> Self {
        Self { endpoints, next: first.into(), current: Mutex::new(None) }
    }

    /// Returns the current connection, or calls `open` with the index of the next endpoint.
    pub async fn get<E, F: Future<Output = Result<T, E>>>(&self, open: impl FnOnce(usize) -> F) -> Result<Arc<T>, E> {
        if let Some(current) = self.current() {
            return Ok(current);
        }
        let mut next = self.next.lock().await;
        if let Some(current) = self.current() {
            return Ok(current);
        }
        let at = *next;
        *next = (at + 1) % self.endpoints;
        let opened = Arc::new(open(at).await?);
        *self.current.lock() = Some(Arc::clone(&opened));
        Ok(opened)
    }

    /// Makes the next request use another endpoint. Returns false if a concurrent request has discarded `failed`.
    pub fn discard(&self, failed: &Arc<T>) -> bool {
        self.current.lock().take_if(|current| Arc::ptr_eq(current, failed)).is_some()
    }

    /// Replaces a connection with one to the endpoint `at`, unless it is no longer current. Returns whether it was.
    pub(super) async fn replace(&self, old: &Arc<T>, new: T, at: usize) -> bool {
        let mut next = self.next.lock().await;
        let mut current = self.current.lock();
        if !current.as_ref().is_some_and(|current| Arc::ptr_eq(current, old)) {
            return false;
        }
        *next = (at + 1) % self.endpoints;
        *current = Some(Arc::new(new));
        true
    }

    pub(super) fn current(&self) -> Option<Arc<T>> {
        self.current.lock().clone()
    }
}

/// The endpoints at which an operation has found a cluster that a switch has superseded.
#[derive(Debug, Default)]
pub(super) struct Superseded(BTreeSet<String>);

impl Superseded {
    /// Adds an endpoint. Returns whether one of `endpoints` may still belong to the new cluster.
    pub(super) fn leaves_any(&mut self, endpoint: &str, endpoints: &[String]) -> bool {
        self.0.insert(endpoint.to_owned());
        endpoints.iter().any(|other| !self.0.contains(other))
    }
}

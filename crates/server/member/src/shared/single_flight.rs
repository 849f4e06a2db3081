//! Lets concurrent requests that need the same result share one call.
//!
//! Invariant: a request may receive the result of a call that began before it, so the key must determine the result.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// The calls in progress.
pub struct SingleFlight<K, V>(Mutex<BTreeMap<K, Arc<OnceCell<V>>>>);

/// Removes a call once a request has its result, or is cancelled.
struct Participant<'a, K: Ord, V> {
    calls: &'a SingleFlight<K, V>,
    key: K,
}

impl<K, V> Default for SingleFlight<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Clone, V: Clone> SingleFlight<K, V> {
    /// Runs `call`, unless one with this key is in progress. If that is cancelled, a waiting request runs its own.
    pub(crate) async fn run(&self, key: K, call: impl Future<Output = V>) -> V {
        let result = Arc::clone(self.0.lock().entry(key.clone()).or_default());
        let _participant = Participant { calls: self, key };
        result.get_or_init(|| call).await.clone()
    }
}

impl<K: Ord, V> Drop for Participant<'_, K, V> {
    fn drop(&mut self) {
        self.calls.0.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_concurrent_calls_with_the_same_key_share_a_result() {
        let calls = SingleFlight::default();
        let call = |key: u8, result: u8| {
            calls.run(key, async move {
                tokio::task::yield_now().await;
                result
            })
        };
        assert_eq!(tokio::join!(biased; call(1, 10), call(1, 11), call(2, 20)), (10, 10, 20));
        assert_eq!(call(1, 12).await, 12);
        assert!(calls.0.lock().is_empty());
    }
}

//! Runs large conversions on blocking threads, so that they do not delay the other clients of a client thread.
//!
//! Invariant: a conversion holds its permit until it ends, even if its client disconnects.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tonic::Status;

/// A message up to this size is converted on the client thread.
const INLINE_BYTES_MAX: usize = 32 * 1024;
/// Concurrent large conversions per client thread. The other blocking threads remain available for reads.
const CONVERSIONS_MAX: usize = 2;

/// The permits of one client thread.
#[derive(Clone)]
pub(crate) struct Workers(Arc<Semaphore>);

impl Default for Workers {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONVERSIONS_MAX)))
    }
}

impl Workers {
    /// Converts a message of `bytes` bytes.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        bytes: usize,
        convert: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if bytes <= INLINE_BYTES_MAX {
            return convert();
        }
        let permit = Arc::clone(&self.0).acquire_owned().await.expect("the semaphore is never closed");
        let converting = tokio::task::spawn_blocking(move || {
            let converted = convert();
            drop(permit);
            converted
        });
        // Not `Unavailable`: the message may be the response to a write that was applied.
        converting.await.unwrap_or_else(|_| Err(Status::internal("sinew: the member stopped during the request")))
    }
}

//! Repeats a request that a split has interrupted; see [`MoveWait`].
//!
//! Invariant: each attempt gets the layout anew. A write is repeated only after [`Reject::Moved`], which proves that it
//! was not applied; see [`super::Writer`].

use std::time::Duration;

use mvcc::Reject;
use node::routing::MoveWait;

use crate::errors::{self, Error};
use crate::store::Stores;

/// Runs a request that is safe to repeat. It is repeated after [`Reject::Moved`], and after any error during which the
/// partitions have changed. Fails as unavailable if a partition stays sealed for too long.
pub(crate) async fn retry_moved<T, F>(stores: &Stores, attempt: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut wait = MoveWait::default();
    loop {
        let epoch = stores.routing.epoch();
        match attempt().await {
            Err(Error::Rejected(Reject::Moved)) => {}
            Err(_) if stores.routing.epoch() != epoch => {}
            result => return result,
        }
        // Boxed to keep the futures of puts and gets small.
        Box::pin(pause(stores, epoch, &mut wait)).await?;
    }
}

/// Waits before the next attempt at a request that was routed in `epoch`.
pub(super) async fn pause(stores: &Stores, epoch: u32, wait: &mut MoveWait) -> Result<(), Error> {
    wait_for_routing(stores, epoch, wait.next_pause().ok_or_else(errors::split_timed_out)?).await;
    Ok(())
}

/// Returns once the routing has left `epoch`, or after `timeout`.
pub(super) async fn wait_for_routing(stores: &Stores, epoch: u32, timeout: Duration) {
    let mut changes = stores.held_changed();
    let changed = async { while stores.routing.epoch() == epoch && changes.changed().await.is_ok() {} };
    // The timeout is no error: the split may have been aborted.
    drop(tokio::time::timeout(timeout, changed).await);
}

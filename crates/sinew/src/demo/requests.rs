//! The demo's own requests to its cluster.
//!
//! Invariant: no connection outlives its request. A stopping member would wait for it, because nothing polls it.

use connect::client::{Kind, UnaryRequest};
use connect::{Client, Failure};
use ctl::Listing;
use parking_lot::Mutex;
use tokio::runtime::Builder;

use super::members::Members;

/// Lists the nodes and replicas.
pub(super) fn list(members: &Mutex<Members>) -> Result<Listing, Failure> {
    with_client(members, Listing::fetch)
}

/// Requests a change.
pub(super) fn change<M: UnaryRequest>(members: &Mutex<Members>, request: M) -> Result<M::Response, Failure> {
    with_client(members, async |client| client.administer(Kind::Write, request).await)
}

fn with_client<T>(
    members: &Mutex<Members>,
    request: impl AsyncFnOnce(&Client) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let client = members.lock().client()?;
    Builder::new_current_thread().enable_all().build()?.block_on(request(&client))
}

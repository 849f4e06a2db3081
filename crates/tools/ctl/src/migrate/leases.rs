//! Copies leases, which a watch does not carry.
//!
//! Invariant: a lease is removed from the target only if the source lacked it after the target had it. A slow process
//! therefore cannot remove a new lease that a faster one has copied.

use api::sinew::v1::{ImportLeasesRequest, ImportedLease};
use base::limits::IMPORT_LEASES_MAX;

use super::context::Context;
use crate::store::{Error, Store};

/// Adds and removes leases until the target has those of the source.
///
/// The TTL of a lease changes only if a client revokes it and grants the same ID again, and reading it takes a request.
/// So the TTLs of leases that the target has are copied again only if there are at most `refresh_max`.
pub(super) async fn copy(context: &Context<'_>, refresh_max: usize) -> Result<(), Error> {
    let copied = context.target.lease_ids().await?;
    let current = context.source.lease_ids().await?;
    let wanted = current.iter().copied().filter(|id| copied.len() <= refresh_max || !copied.contains(id));
    let ttls = context.source.granted_ttls(wanted).await?;
    let leases: Vec<_> = ttls.into_iter().map(|(id, ttl)| ImportedLease { id, ttl }).collect();
    let removed = Vec::from_iter(copied.difference(&current).copied());
    if !leases.is_empty() || !removed.is_empty() {
        context.check_histories().await?;
    }
    import(context.target, &leases, &removed).await
}

/// Adds or updates `leases` in the target, and then removes others.
pub(super) async fn import(target: &Store, leases: &[ImportedLease], removed: &[i64]) -> Result<(), Error> {
    for leases in leases.chunks(IMPORT_LEASES_MAX) {
        target.call(ImportLeasesRequest { leases: leases.to_vec(), removed: Vec::new() }).await?;
    }
    for removed in removed.chunks(IMPORT_LEASES_MAX) {
        target.call(ImportLeasesRequest { leases: Vec::new(), removed: removed.to_vec() }).await?;
    }
    Ok(())
}

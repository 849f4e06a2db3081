//! Executes a [`Query`] on the local replicas, for this member's own procedure or for another member's.
//!
//! Invariant: what a holder reports includes every write that was acknowledged before the query arrived.

use std::pin::pin;
use std::time::Duration;

use base::limits::{IMPORT_LEASES_MAX, RESPONSE_BYTES_MAX};
use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Identity, ImportCursor, Joined, RangeRequest, ReadError, Reject};

use super::host::WriteHost;
use super::query::{LeaseNeed, Query, Response};
use crate::call::serve_while_led;
use crate::host::{Failure, Store};
use crate::remote::{CallError, HolderError};

/// How often compactions may overtake a view.
const VIEW_ATTEMPTS: usize = 8;
/// How often, and at which interval, a replica is checked for having reached a position of an import.
const IMPORT_POLLS_MAX: usize = 200;
const IMPORT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Serves a call of [`Service::Procedure`](crate::remote::Service::Procedure), and returns the body of the reply.
///
/// # Errors
/// The first error of the host, a [`Failure`], or [`HolderError::Invalid`] for a malformed call.
pub async fn serve_query<H: WriteHost>(host: &H, partitions: &[GroupId], body: Bytes) -> Result<Bytes, H::Error> {
    let malformed = |error| CallError::Holder(HolderError::Invalid(format!("sinew: malformed remote call: {error}")));
    let query = Query::decode(body).map_err(malformed)?;
    let response = serve_while_led(host, partitions, || true, pin!(respond(host, partitions, &query))).await?;
    Ok(response?.encode())
}

/// This member must hold the partitions.
pub(super) async fn respond<H: WriteHost>(
    host: &H,
    partitions: &[GroupId],
    query: &Query,
) -> Result<Response, H::Error> {
    match query {
        Query::Settle => {
            host.read_barrier(partitions.to_vec()).await?;
            Ok(Response::Floor(mvcc::newest_state(&host.views(partitions)?).map_err(Failure::Fault)?.compacted))
        }
        Query::CountKeys(prefix) => count_keys(host, partitions, prefix).await,
        Query::Prepare { space_bytes, copies } => {
            host.admit_bytes(partitions, *space_bytes)?;
            copies.within(partitions).make(host).await.map(|()| Response::Done)
        }
        Query::RenewCopies(copies) => copies.within(partitions).renew(host).await.map(Response::Renewed),
        Query::Authorize { identity, needs } => authorize(host, partitions, identity, needs).await,
        Query::Attached { lease, bytes_max } => attached(host, partitions, *lease, *bytes_max).await,
        Query::CheckImport(changes) => {
            host.admit_bytes(partitions, changes.space_bytes())?;
            let (store, changes) = (imported_to(host, partitions, changes.from).await?, changes.clone());
            host.run(move || mvcc::check_import(store.view(), &changes)).await?.map_err(Failure::from)?;
            Ok(Response::Done)
        }
        &Query::ImportedLeases { revision, first } => {
            let store = imported_to(host, partitions, ImportCursor::after(revision)).await?;
            let leases = host.run(move || mvcc::attached_leases(store.view(), first, IMPORT_LEASES_MAX)).await?;
            Ok(Response::Leases(leases.map_err(Failure::Fault)?))
        }
    }
}

/// The store of one partition, once it has reached `cursor` or the end of its import. A read barrier alone would not
/// do, because it knows only complete revisions.
async fn imported_to<H: WriteHost>(host: &H, partitions: &[GroupId], cursor: ImportCursor) -> Result<Store, H::Error> {
    let &[partition] = partitions else {
        let message = "sinew: a step of an import must name one partition".to_owned();
        return Err(CallError::Holder(HolderError::Invalid(message)).into());
    };
    for poll in 0..IMPORT_POLLS_MAX {
        let store = Store(host.view(partition)?);
        if mvcc::import_state(store.view()).map_err(Failure::Fault)?.is_none_or(|state| state.cursor >= cursor) {
            return Ok(store);
        }
        match poll {
            0 => drop(host.read_barrier(vec![partition]).await?),
            _ => host.pause(IMPORT_POLL_INTERVAL).await,
        }
    }
    Err(Failure::Contention.into())
}

async fn count_keys<H: WriteHost>(host: &H, partitions: &[GroupId], prefix: &Bytes) -> Result<Response, H::Error> {
    // A single zero byte is the smallest key.
    let key = if prefix.is_empty() { Bytes::from_static(b"\0") } else { prefix.clone() };
    let range_end = mvcc::end_of_prefix(prefix);
    let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    let (revision, view) = latest(host, partitions).await?;
    let response = host.run(move || mvcc::range(&view, &request)).await?.map_err(Failure::from)?;
    Ok(Response::KeyCount(revision, response.result.count))
}

async fn authorize<H: WriteHost>(
    host: &H,
    partitions: &[GroupId],
    identity: &Identity,
    needs: &[LeaseNeed],
) -> Result<Response, H::Error> {
    // After the barrier, the users and roles here are at least as recent as those of the calling member.
    let (_, view) = latest(host, partitions).await?;
    let needs: Vec<_> = needs.iter().map(LeaseNeed::need).collect();
    host.auth().check(Some(identity), &needs, &view).map_err(Failure::from)?;
    Ok(Response::Done)
}

async fn attached<H: WriteHost>(
    host: &H,
    partitions: &[GroupId],
    lease: LeaseId,
    bytes_max: usize,
) -> Result<Response, H::Error> {
    let (_, view) = latest(host, partitions).await?;
    let keys = host.run(move || mvcc::attached(&view, lease, bytes_max.min(RESPONSE_BYTES_MAX))).await?;
    Ok(Response::Attached(keys.map_err(Failure::from)?))
}

/// The current revision, and the partitions at that revision.
async fn latest<H: WriteHost>(host: &H, partitions: &[GroupId]) -> Result<(Revision, Joined), H::Error> {
    for _ in 0..VIEW_ATTEMPTS {
        let revision = host.read_barrier(partitions.to_vec()).await?;
        match Joined::new(host.views(partitions)?, revision) {
            Err(ReadError::Reject(Reject::Compacted)) => {}
            view => return Ok((revision, view.map_err(Failure::from)?)),
        }
    }
    Err(Failure::Contention.into())
}

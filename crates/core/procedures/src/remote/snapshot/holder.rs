//! Serves a page of a snapshot from the local replicas of the partitions that a request names.
//!
//! Invariant: a holder opens a view only after a read barrier of its own has shown that those replicas are complete up
//! to the requested revision.

use std::sync::Arc;

use base::GroupId;
use bytes::Bytes;
use mvcc::{Joined, Reject, SavedKeys, State};

use super::host::SnapshotHost;
use super::message::{Page, Request};
use super::pins::PinId;
use crate::remote::read::Error;

/// Serves a call of another member, and returns the body of the reply.
///
/// # Errors
/// [`Reject::Compacted`] if the revision has been compacted and no view of it is pinned.
pub async fn serve<H: SnapshotHost>(host: &H, partitions: &[GroupId], body: Bytes) -> Result<Bytes, Error<H::Error>> {
    let request = Request::decode(body).map_err(Error::Malformed)?;
    Ok(respond(host, partitions, &request).await?.encode())
}

pub(super) async fn respond<H: SnapshotHost>(
    host: &H,
    partitions: &[GroupId],
    request: &Request,
) -> Result<Page, Error<H::Error>> {
    let id = PinId { download: request.download, revision: request.revision, partitions: partitions.to_vec() };
    let view = match host.pins(|pins| pins.get(&id)) {
        Some(view) => view,
        None => Arc::new(open(host, &id).await?),
    };
    let (rows, after, page_bytes) = (Arc::clone(&view), request.after.clone(), request.page_bytes);
    let page = host.run(move || Page::read(&*rows, after, page_bytes)).await;
    let page = page.map_err(Error::Host)?.map_err(Error::Fault)?;
    let now = host.now();
    host.pins(|pins| if page.is_last { pins.release(&id) } else { pins.keep(id, view, now) });
    Ok(page)
}

async fn open<H: SnapshotHost>(host: &H, id: &PinId) -> Result<SavedKeys, Error<H::Error>> {
    // Waiting for a leader here would use up the time in which another holder could serve the page.
    if !host.has_leader() {
        return Err(Error::NoLeader);
    }
    let complete_to = host.read_barrier(id.partitions.clone()).await.map_err(Error::Host)?;
    if complete_to.max(State::FRESH.revision) < id.revision {
        return Err(Error::Rejected(Reject::FutureRevision));
    }
    let partitions = Joined::new(host.views(&id.partitions).map_err(Error::Host)?, id.revision)?;
    host.run(move || SavedKeys::new(partitions)).await.map_err(Error::Host)?.map_err(Error::Fault)
}

//! The path of a read, for the server and the simulator: opens a state that is as recent as the read requires.
//!
//! ```text
//! retry_moved ─► open ─┬─ all partitions are local ─► a view, after a read barrier if the level needs one
//!                      └─ otherwise ────────────────► a snapshot at holders; see `remote::read`
//! ```
//!
//! The host then authorizes the read and runs it on that [`Source`]. [`crate::consistency`] decides what a level needs.
//!
//! Invariant: a linearizable read sees everything that any member acknowledged before it arrived. A read of several
//! partitions sees all of them at the same revision, and a read of the latest state never fails as compacted. A view
//! has the partitions that the read was routed to and has waited for. During a split, opening or reading it may fail
//! with [`mvcc::Reject::Moved`], so the host does both within [`retry_moved`].
//!
//! A linearizable read of local replicas boxes no future, so that a get costs no more than its read barrier.

mod host;
mod local;

use base::{Consistency, Revision};

use crate::consistency::{Recency, Refresh, Scope};
use crate::host::{HostError as _, retry_moved};
pub use crate::remote::read::Subject;
use crate::remote::read::{self as remote, Snapshot, learns_rules};
use crate::routing::Layout;
pub use host::{ReadHost, ReadView};

/// The state that a read sees.
pub enum Source {
    /// All its partitions are local.
    Local(ReadView),
    /// It is read through holders, which may include this member.
    Remote(Box<Snapshot>),
}

/// Opens the state for a read.
pub async fn open<H: ReadHost>(host: &H, subject: Subject<'_>, recency: Recency) -> Result<Source, H::Error>
where
    H::Error: From<remote::Error<H::Error>>,
{
    if let Some(view) = open_if_local(host, Some(subject), recency).await? {
        return Ok(Source::Local(view));
    }
    // Boxed, so that it does not enlarge the future of a local read.
    let snapshot = Box::pin(Snapshot::open(host, subject, recency)).await?;
    Ok(Source::Remote(Box::new(snapshot)))
}

/// A view of all keys, which needs no routing. It fails unless this member holds every partition.
pub async fn open_all<H: ReadHost>(host: &H, recency: Recency) -> Result<ReadView, H::Error> {
    local::open(host, &host.layout(), &Scope::ALL, recency).await
}

/// Like [`open_all`] for a linearizable read, but also while the data is known to be corrupt.
pub async fn open_latest<H: ReadHost>(host: &H) -> Result<ReadView, H::Error> {
    local::latest(host, &host.layout(), &Scope::ALL).await
}

/// Waits until reads at any consistency level on this member include everything up to a revision.
pub async fn make_visible<H: ReadHost>(host: &H, revision: Revision) -> Result<(), H::Error>
where
    H::Error: From<remote::Error<H::Error>>,
{
    let attempt = || async move {
        match open_if_local(host, None, Recency::at(Consistency::Session(revision))).await {
            Err(error) if !error.is_moved() => return Err(error),
            // The replicas have the revision, and whatever serves the keys of a sealed one later has it too.
            Ok(_) | Err(_) => {}
        }
        // This is needed even if all partitions are local now, since one may be remote for a later read.
        if host.has_remote_calls() {
            Box::pin(remote::make_visible(host, revision)).await?;
        }
        Ok(())
    };
    retry_moved(host, attempt).await
}

/// Passes the read barrier that a read with bounded staleness has requested for later ones.
pub async fn refresh<H: ReadHost>(host: &H, refresh: Refresh) -> Result<(), H::Error>
where
    H::Error: From<remote::Error<H::Error>>,
{
    match refresh {
        Refresh::Local(scope) => local::refresh(host, &host.layout(), &scope).await.map(drop),
        Refresh::Holders(partitions) => Ok(remote::confirm(host, &partitions).await.map(drop)?),
    }
}

/// Opens a view for the keys of `subject`, or for all keys, using a routing table that is recent enough for the read.
/// Returns `None` if it must be read through holders.
async fn open_if_local<H: ReadHost>(
    host: &H,
    subject: Option<Subject<'_>>,
    recency: Recency,
) -> Result<Option<ReadView>, H::Error> {
    loop {
        let layout = host.layout();
        let scope = match (&layout, subject) {
            (Layout::Partitioned(routing), Some(subject)) => {
                Scope { reach: subject.reach(routing), keys: Some(subject.keys()) }
            }
            (Layout::Single, _) | (Layout::Partitioned(_), None) => Scope::ALL,
        };
        let groups = if host.has_remote_calls() { layout.groups(&scope.reach) } else { Vec::new() };
        let is_remote =
            !groups.is_empty() && host.locator(|locator| groups.iter().any(|group| locator.is_remote(*group)));
        // Without all partitions there is no frontier, from which a weak read of several takes its revision.
        let is_weak = recency.minimum().0 != Consistency::Strong;
        if is_remote || groups.len() > 1 && is_weak && !host.freshness(|freshness| freshness.has_all()) {
            return local::check(host, recency).map(|()| None);
        }
        let has_lost_any =
            || host.has_remote_calls() && host.locator(|locator| locator.has_lost_any(&layout.groups(&scope.reach)));
        let view = match local::open(host, &layout, &scope, recency).await {
            // A partition has been split, or a replica has left this member in the meantime.
            Err(_) if host.epoch() != layout.epoch() || has_lost_any() => continue,
            view => view?,
        };
        let Layout::Partitioned(routing) = &layout else { return Ok(Some(view)) };
        if host.newest_rule() <= routing.known() || !learns_rules(host, routing, recency).await? {
            return Ok(Some(view));
        }
    }
}

//! Opens a view of the local replicas that is as recent as a read requires.
//!
//! For a read that names a consistency level, [`crate::consistency`] decides whether the local state suffices. If it
//! does not, the read waits for replication or passes a read barrier.
//!
//! Invariant: a view of several partitions is returned only in the epoch of the layout that the read was routed by.

use std::pin::pin;
use std::time::Duration;

use base::{Consistency, GroupId, Revision};
use mvcc::Reject;
use placement::Reach;

use super::host::{ReadHost, ReadView};
use crate::consistency::{Plan, Recency, Refresh, Scope};
use crate::host::{Failure, HostError, if_leader_responds, within};
use crate::routing::Layout;

/// How long a read waits for a revision to be replicated to this member before it contacts the leader.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(50);
/// The maximum number of attempts for a read whose revision is compacted concurrently.
const ATTEMPTS_MAX: usize = 8;

/// The checks that apply wherever the partitions of a read are.
pub(super) fn check<H: ReadHost>(host: &H, recency: Recency) -> Result<(), H::Error> {
    host.check_intact()?;
    if recency.level == Some(Consistency::Snapshot) && recency.revision.0 <= 0 {
        return Err(Failure::NoRevision.into());
    }
    Ok(())
}

pub(super) async fn open<H: ReadHost>(
    host: &H,
    layout: &Layout,
    scope: &Scope,
    recency: Recency,
) -> Result<ReadView, H::Error> {
    check(host, recency)?;
    match (recency.level, layout) {
        (Some(_), _) => {}
        (None, _) if !recency.serializable => return latest(host, layout, scope).await,
        (None, Layout::Single) => {
            // A serializable read waits only for a revision that this member has not reached. The client knows that
            // revision from another member, so rejecting it would be wrong.
            if recency.revision.0 > 0 && recency.revision > revision_of(host, &ReadView::Meta)? {
                // Without a leader, the local state reports that the revision is in the future.
                drop(host.catch_up().await);
            }
            return Ok(ReadView::Meta);
        }
        (None, Layout::Partitioned(_)) => {
            // An idle partition does not know the current revision, and clients must not see revisions decrease. So
            // the local state alone is used only if no leader responds. If that is too old as well, the read waits for
            // the leader, which may only be busy.
            let view = if_leader_responds(host, pin!(latest(host, layout, scope))).await;
            if let Some(view) = view.filter(|view| view.as_ref().err().is_none_or(HostError::is_moved)) {
                return view;
            }
        }
    }
    Box::pin(at_level(host, layout, scope, recency)).await
}

/// A view that includes everything that any member acknowledged before the call.
pub(super) async fn latest<H: ReadHost>(host: &H, layout: &Layout, scope: &Scope) -> Result<ReadView, H::Error> {
    if let Layout::Single = layout {
        return host.catch_up().await.map(|()| ReadView::Meta);
    }
    for _ in 0..ATTEMPTS_MAX {
        let revision = host.barrier(layout.groups(&scope.reach), scope.keys.clone()).await?;
        if let Some(view) = at_revision(host, layout, &scope.reach, revision)? {
            return Ok(view);
        }
    }
    Err(Failure::Contention.into())
}

/// Opens the latest state, and resets the age of the local state to the start of this call.
pub(super) async fn refresh<H: ReadHost>(host: &H, layout: &Layout, scope: &Scope) -> Result<ReadView, H::Error> {
    let requested_at = host.now();
    let view = latest(host, layout, scope).await?;
    let groups = layout.groups(&scope.reach);
    host.freshness(|freshness| freshness.confirmed(&groups, requested_at));
    Ok(view)
}

/// A view that meets [`Recency::minimum`].
async fn at_level<H: ReadHost>(
    host: &H,
    layout: &Layout,
    scope: &Scope,
    recency: Recency,
) -> Result<ReadView, H::Error> {
    let ((level, mut named), groups) = (recency.minimum(), layout.groups(&scope.reach));
    if host.has_remote_calls() {
        // These partitions may have been remote, and their holders ahead of the local replicas.
        named = named.max(host.freshness(|freshness| freshness.acknowledged(&groups)));
    }
    let mut deadline = None;
    loop {
        // Created before the plan, so that no change is missed in between.
        let (advanced, now) = (host.advanced(), host.now());
        match host.freshness(|freshness| freshness.plan(now, &groups, scope.keys.as_deref(), level, named)) {
            Plan::Local { revision, refresh } => {
                if refresh {
                    host.refresh_in_background(Refresh::Local(scope.clone()));
                }
                match at_revision(host, layout, &scope.reach, revision)? {
                    Some(view) => return Ok(view),
                    None => break,
                }
            }
            Plan::Behind => {
                let deadline = *deadline.get_or_insert(now + REPLICATION_TIMEOUT);
                if now >= deadline || within(host, deadline.since(now), pin!(advanced)).await.is_none() {
                    break;
                }
            }
            Plan::Barrier => break,
        }
    }
    if level == Consistency::Eventual && !host.has_leader() {
        return Err(Failure::NoLeader.into());
    }
    let view = refresh(host, layout, scope).await?;
    if let Consistency::Session(_) = level {
        recency.check_session(revision_of(host, &view)?).map_err(Failure::Rejected)?;
    }
    Ok(view)
}

/// The local state at a revision up to which it is complete; `None` if that revision is compacted.
fn at_revision<H: ReadHost>(
    host: &H,
    layout: &Layout,
    reach: &Reach,
    revision: Revision,
) -> Result<Option<ReadView>, H::Error> {
    let Layout::Partitioned(routing) = layout else { return Ok(Some(ReadView::Meta)) };
    let view = host.open_at(reach, revision);
    // The successors of a partition may not be complete up to the revision.
    if host.epoch() != routing.epoch() {
        return Err(Failure::Rejected(Reject::Moved).into());
    }
    Ok(view?.map(|view| ReadView::At(view.into(), reach.clone(), revision)))
}

fn revision_of<H: ReadHost>(host: &H, view: &ReadView) -> Result<Revision, H::Error> {
    let state = match view {
        ReadView::Meta => mvcc::state(&*host.view(GroupId::META)?),
        ReadView::At(view, ..) => mvcc::state(&**view),
    };
    Ok(state.map_err(Failure::Fault)?.revision)
}

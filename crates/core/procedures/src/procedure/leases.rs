//! Requests about the keys of a lease. The lease is stored in group 0, and notes the partitions that may have its keys.
//!
//! Invariant: a result covers every noted partition. One that no holder serves fails the request, and never counts as
//! having no keys.

use std::collections::BTreeSet;

use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use mvcc::{Auth, Command, Identity, Lease, LeaseInstance, LeaseStep, Need, OutcomeResult, Right, Span};

use super::host::WriteHost;
use super::partition_write::propose_step;
use super::query::{LeaseNeed, Query, Response};
use super::scatter::{by_holder, current_revision, execute, scatter};
use crate::host::Failure;

/// The keys of a lease.
#[derive(Debug, PartialEq, Eq)]
pub enum AttachedKeys {
    /// All of them, in order.
    Found(Vec<Bytes>),
    /// They exceed the size limit.
    TooLarge,
    /// The lease does not exist, or has ended.
    NoLease,
}

/// Whether a need depends on the keys that are attached to leases.
#[must_use]
pub const fn is_about_leases(need: &Need) -> bool {
    matches!(need, Need::Attached(..) | Need::AllAttached(_))
}

/// Whether a user has a right for all keys, so that it does not matter which are attached to a lease.
#[must_use]
pub fn may_access_all_keys(auth: &Auth, identity: &Identity, right: Right) -> bool {
    // A single zero byte is the smallest key.
    auth.user(&identity.user).is_some_and(|user| auth.may(user, right, &Span::From(Bytes::from_static(b"\0"))))
}

/// Checks those of `needs` that concern the keys of leases, against every key that was attached before the call. The
/// holders make the check, so no key crosses the network. The caller checks the other needs.
///
/// # Errors
/// [`mvcc::Reject::PermissionDenied`]; [`mvcc::Reject::OldAuthRevision`] if users or roles have changed since
/// `identity` was determined; or the first error of the host.
pub async fn authorize_leases<H: WriteHost>(host: &H, identity: &Identity, needs: &[Need]) -> Result<(), H::Error> {
    let auth = host.auth();
    let mut needs: Vec<_> = needs.iter().filter_map(LeaseNeed::of).collect();
    needs.retain(|need| !may_access_all_keys(&auth, identity, need.right));
    needs.dedup();
    if needs.is_empty() {
        return Ok(());
    }
    host.catch_up().await?;
    let mut partitions = BTreeSet::new();
    for need in &needs {
        partitions.extend(match need.lease {
            Some(id) => with_partitions(host, id)?.1,
            None => host.partitions(),
        });
    }
    let partitions: Vec<_> = partitions.into_iter().collect();
    execute(host, &partitions, &Query::Authorize { identity: identity.clone(), needs }).await
}

/// Seals all copies of a lease, so that they accept no more keys.
///
/// # Errors
/// The first error of the host, or a [`Failure`].
pub(super) async fn seal<H: WriteHost>(host: &H, lease: &Lease) -> Result<(), H::Error> {
    let mut seals = Vec::new();
    for &(partition, instance) in &lease.noted {
        let seal = Command::LeaseStep(LeaseStep::Seal(LeaseInstance { id: lease.id, instance }));
        seals.push(propose_step(host, partition, seal.encode()));
    }
    for outcome in join_all(seals).await {
        if let OutcomeResult::Rejected(reject) = outcome?.result {
            return Err(Failure::Rejected(reject).into());
        }
    }
    Ok(())
}

/// Returns the current revision, and the keys of a lease if they take at most `bytes_max`.
///
/// # Errors
/// The first error of the host, or a [`Failure`].
pub async fn attached_keys<H: WriteHost>(
    host: &H,
    lease: LeaseId,
    mut bytes_max: usize,
) -> Result<(Revision, AttachedKeys), H::Error> {
    let (revision, caught_up) = join(current_revision(host, Vec::new()), host.catch_up()).await;
    let revision = caught_up.and(revision)?;
    let (Some(found), noted) = with_partitions(host, lease)? else { return Ok((revision, AttachedKeys::NoLease)) };
    let expect = |response| if let Response::Attached(keys) = response { Some(keys) } else { None };
    let mut all = Vec::new();
    // One holder after the other, because each may send as much as the limit allows.
    for partitions in by_holder(host, noted).await? {
        for keys in scatter(host, &partitions, &Query::Attached { lease, bytes_max }, expect).await? {
            let rest = keys.as_ref().and_then(|keys| bytes_max.checked_sub(keys.iter().map(Bytes::len).sum()));
            let (Some(keys), Some(rest)) = (keys, rest) else { return Ok((revision, AttachedKeys::TooLarge)) };
            all.extend(keys);
            bytes_max = rest;
        }
    }
    all.sort_unstable();
    let is_open = stored_lease(host, lease)?.is_some_and(|now| now.instance == found.instance && !now.is_closing);
    Ok((revision, if is_open { AttachedKeys::Found(all) } else { AttachedKeys::NoLease }))
}

pub(super) fn stored_lease<H: WriteHost>(host: &H, id: LeaseId) -> Result<Option<Lease>, H::Error> {
    Ok(mvcc::lease(&*host.view(GroupId::META)?, id).map_err(Failure::Fault)?)
}

/// A lease, and the partitions that may have its keys. An import notes them only when it is finished.
fn with_partitions<H: WriteHost>(host: &H, id: LeaseId) -> Result<(Option<Lease>, Vec<GroupId>), H::Error> {
    let (is_importing, lease) = (host.is_importing(), stored_lease(host, id)?);
    let noted = lease.iter().flat_map(|lease| &lease.noted).map(|(partition, _)| *partition);
    let partitions = if is_importing { host.partitions() } else { noted.collect() };
    Ok((lease, partitions))
}

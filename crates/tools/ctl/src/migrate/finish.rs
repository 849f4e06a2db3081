//! `migrate --finish` without a fence: copies the last changes and opens the target for writes.
//!
//! Invariant: the target is opened only after the source had no client writes for [`QUIET_TIME`], and it is checked
//! again afterwards. The expiry of a lease is not a client write: stopped clients do not renew theirs.

use std::collections::BTreeSet;
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::RangeRequest;
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use api::sinew::v1::ImportFinishRequest;
use connect::Failure;
use connect::follow::revision_of;
use connect::server_error::ServerError;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use super::changes::Copier;
use super::context::{self, Context};
use super::users::{self, UsersState};
use super::{leases, origin, readiness, settings};
use crate::quote::quoted;
use crate::store::{ALL_KEYS, Error, Feed, Store};

/// How long the source is observed. Copying happens meanwhile.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// The most leases whose TTLs are copied again. That takes a fraction of the quiet time.
pub(super) const LEASES_REFRESHED_MAX: usize = 1_000;
/// Attempts to finish at the target's cursor, which a following `migrate` moves when leases expire at the source.
pub(super) const ATTEMPTS_MAX: usize = 20;
/// Concurrent reads of the leases of deleted keys.
const LOOKUPS_MAX: usize = 32;

/// The state of the source at one moment.
struct Observation {
    revision: i64,
    leases: BTreeSet<i64>,
    users: UsersState,
}

/// Finishes the import, and returns the last imported revision.
pub(super) async fn run(context: &Context<'_>, assumes_same_passwords: bool) -> Result<i64, Error> {
    match finish_if_quiet(context, assumes_same_passwords).await {
        // An earlier finish was interrupted after it had fixed the last revision.
        Err(error) if error.is(ServerError::Own(ErrorCode::ImportFrozen)) => finish_at_cursor(context.target).await,
        result => result,
    }
}

async fn finish_if_quiet(context: &Context<'_>, assumes_same_passwords: bool) -> Result<i64, Error> {
    readiness::require(context.target).await?;
    let status = context.status().await?;
    let first = observe(context).await?;
    let quiet_at = Instant::now() + QUIET_TIME;
    let mut copier = Copier::open(context, &status).await?;
    if status.cursor < first.revision {
        context.report(&format!("Catching up from revision {} to {}", status.cursor, first.revision))?;
    }
    let users = copy_users(context, &first.users, assumes_same_passwords);
    tokio::try_join!(copier.catch_up(first.revision), leases::copy(context, LEASES_REFRESHED_MAX), users)?;
    // What was just copied may have filled a disk.
    sleep_until(if status.cursor < first.revision {
        quiet_at.max(Instant::now() + readiness::ALARM_DELAY)
    } else {
        quiet_at
    })
    .await;
    tokio::try_join!(settings::copy(context), readiness::require(context.target))?;
    for _ in 0..ATTEMPTS_MAX {
        // Read first, so that the observation covers everything up to the cursor.
        let cursor = context.status().await?.cursor;
        let last = observe(context).await?;
        if let Some(write) = first_write(context, &first, &last).await? {
            return Err(Error::fatal(format!(
                "the source is still being written to: {write}. Stop all its clients and repeat the command; the \
                 target is still a standby"
            )));
        }
        let cursor = cursor.max(copier.catch_up(last.revision).await?);
        // After the changes, so that no lease outlives the deletion of its keys.
        leases::copy(context, 0).await?;
        check_key_counts(context, cursor).await?;
        context.check_histories().await?;
        if let Some(cursor) = finish_at(context.target, cursor).await? {
            return Ok(cursor);
        }
    }
    Err(Error::fatal(
        "the target keeps importing changes; stop the other `sinew migrate` and repeat the command".to_owned(),
    ))
}

/// Fails unless both clusters have the same number of keys at a revision. etcd omits deletes from a watch if it
/// compacts at the revision that the watch has reached, and their keys would otherwise stay in the target.
async fn check_key_counts(context: &Context<'_>, revision: i64) -> Result<(), Error> {
    let all =
        RangeRequest { key: ALL_KEYS, range_end: ALL_KEYS, revision, count_only: true, ..RangeRequest::default() };
    let (original, copy) = tokio::try_join!(context.source.call(all.clone()), context.target.call(all))?;
    if original.count == copy.count {
        return Ok(());
    }
    Err(origin::mismatch(&format!(
        "at revision {revision}, it has {} keys, and the source {}; `sinew verify` lists the differences",
        copy.count, original.count
    )))
}

/// Finishes the import wherever it stands, and returns the last imported revision.
pub(super) async fn finish_at_cursor(target: &Store) -> Result<i64, Error> {
    for _ in 0..ATTEMPTS_MAX {
        if let Some(cursor) = finish_at(target, context::status(target).await?.cursor).await? {
            return Ok(cursor);
        }
    }
    Err(still_importing())
}

/// The error if the cursor moves before every attempt to finish.
pub(super) fn still_importing() -> Error {
    Error::fatal("the target keeps importing changes; stop `sinew migrate` and repeat the command".to_owned())
}

/// Fails if clients have written keys to the source after the revision at which the import was finished.
pub(super) async fn check_afterwards(context: &Context<'_>, cursor: i64) -> Result<(), Failure> {
    let write = async { first_key_write(&context.source, cursor, context.source.revision().await?).await };
    match write.await {
        Ok(None) => Ok(()),
        Ok(Some(write)) => Err(Failure::Request(format!(
            "THE SOURCE CHANGED AFTER THE SWITCH: {write}, and the target has only the changes up to revision \
             {cursor}. Stop the clients that still use the source. This command lists what they wrote: sinew watch \
             \"\" --prefix --rev {} --endpoints SOURCE",
            cursor + 1
        ))),
        Err(error) => Err(Failure::Request(format!(
            "the import is finished, but the source could not be checked for later writes: {}",
            Failure::from(error).reason()
        ))),
    }
}

/// Returns the revision at which the import is finished, or `None` if the cursor has moved.
pub(super) async fn finish_at(target: &Store, cursor: i64) -> Result<Option<i64>, Error> {
    let error = match target.call(ImportFinishRequest { cursor }).await {
        Ok(_) => return Ok(Some(cursor)),
        Err(error) => error,
    };
    if error.code() != Some(Code::FailedPrecondition) {
        let reason = Failure::from(error).reason();
        return Err(Error::fatal(format!("{reason}; the import may or may not be finished: repeat the command")));
    }
    // An attempt with an unknown outcome may have succeeded.
    let status = context::status(target).await?;
    // With several partitions, changes prevent the finish as soon as they are recorded, before the cursor shows them.
    if status.importing && status.cursor == cursor && !error.is(ServerError::Own(ErrorCode::ImportCursorMoved)) {
        return Err(error);
    }
    Ok((!status.importing).then_some(status.cursor))
}

pub(super) async fn copy_users(
    context: &Context<'_>,
    state: &UsersState,
    assumes_same_passwords: bool,
) -> Result<(), Error> {
    let mut is_copied = state.is_copied(context).await?;
    if is_copied && state.may_hide_changes() {
        is_copied = assumes_same_passwords
            && context.source.is_auth_enabled().await? == context.target.is_auth_enabled().await?;
    }
    if is_copied { Ok(()) } else { users::copy(context).await }
}

async fn observe(context: &Context<'_>) -> Result<Observation, Error> {
    let source = &context.source;
    let (revision, leases, users) = tokio::try_join!(source.revision(), source.lease_ids(), UsersState::read(context))?;
    Ok(Observation { revision, leases, users })
}

/// Describes a client write between two observations.
async fn first_write(context: &Context<'_>, first: &Observation, last: &Observation) -> Result<Option<String>, Error> {
    if let Some(id) = last.leases.difference(&first.leases).next() {
        return Ok(Some(format!("lease {id:016x} was granted")));
    }
    if first.users != last.users {
        return Ok(Some("its users or roles were changed".to_owned()));
    }
    first_key_write(&context.source, first.revision, last.revision).await
}

/// Describes the first client write of a key above the revision `after` and up to `through`.
async fn first_key_write(source: &Store, after: i64, through: i64) -> Result<Option<String>, Error> {
    if through <= after {
        return Ok(None);
    }
    let leases = source.lease_ids().await?;
    let mut feed = Feed::open(source, after).await?;
    loop {
        let mut update = feed.next().await?;
        update.events.retain(|event| (after + 1..=through).contains(&revision_of(event)));
        for events in update.events.chunks(LOOKUPS_MAX) {
            let deleted = try_join_all(events.iter().map(|event| deleted_lease(source, event))).await?;
            if let Some((event, _)) = events.iter().zip(deleted).find(|(_, lease)| !is_expiry(*lease, &leases)) {
                let key = quoted(event.kv.as_ref().map_or(&[], |pair| &pair.key));
                let change = if event.r#type() == EventType::Put { "written" } else { "deleted" };
                return Ok(Some(format!("the key {key} was {change} at revision {}", revision_of(event))));
            }
        }
        if update.complete >= through {
            return Ok(None);
        }
    }
}

/// The lease of the key that the event deletes; `None` for a put, or if the deleted version is compacted.
///
/// A watch with `prev_kv` would report it too, but Sinew cancels one at a delete whose values fit into no response.
async fn deleted_lease(source: &Store, event: &Event) -> Result<Option<i64>, Error> {
    let (EventType::Delete, Some(pair)) = (event.r#type(), &event.kv) else { return Ok(None) };
    let request = RangeRequest { key: pair.key.clone(), revision: pair.mod_revision - 1, ..RangeRequest::default() };
    match source.call(request).await {
        Err(error) if error.is(ServerError::Compacted) => Ok(None),
        response => Ok(response?.kvs.first().map(|previous| previous.lease)),
    }
}

/// Whether the lease of a deleted key is not among the `remaining` ones.
fn is_expiry(lease: Option<i64>, remaining: &BTreeSet<i64>) -> bool {
    lease.is_some_and(|id| id != 0 && !remaining.contains(&id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_deletion_of_a_key_whose_lease_is_gone_is_an_expiry() {
        let remaining = BTreeSet::from([7]);
        assert!(is_expiry(Some(8), &remaining));
        assert_eq!([Some(7), Some(0), None].map(|lease| is_expiry(lease, &remaining)), [false; 3]);
    }
}

//! `migrate --finish` with a Sinew source, and `--unfence-source`: a planned switch while the clients keep running.
//!
//! Invariant: the target is opened only with everything up to a revision that was read after the switch was
//! committed, so it has every write that the source ever acknowledged. The source is fenced only after the target has
//! proved to be its copy, and able to serve writes.

use api::sinew::v1::{FenceRequest, FenceResponse, ImportChangesRequest};
use base::HistoryId;
use connect::Failure;
use tokio::time::sleep;
use tonic::Code;

use super::changes::Copier;
use super::context::Context;
use super::finish::{ATTEMPTS_MAX, LEASES_REFRESHED_MAX, copy_users, finish_at, still_importing};
use super::users::UsersState;
use super::{leases, readiness, settings};
use crate::store::Error;

/// What to do if a switch has not completed.
pub(super) const ADVICE: &str =
    "the source may be fenced: repeat the command, or try to give up the switch with `sinew migrate --unfence-source`";

/// How a switch has ended after the source was fenced.
enum Outcome {
    /// The import is finished at this revision.
    Finished(i64),
    /// The fence was lifted because of this obstacle.
    GivenUp(String),
}

/// Fences the source, finishes the import, and returns the revision at which it is finished.
pub(super) async fn finish(context: &Context<'_>) -> Result<i64, Error> {
    if !context.is_fenced().await? {
        prepare(context).await?;
    }
    let switch = match context.source.call(request(context)).await {
        Ok(fence) => switch(context, fence).await,
        Err(error) if error.code() == Some(Code::Unimplemented) => {
            return Err(Error::fatal(
                "the source is etcd or an older release, and cannot be fenced: stop its clients, and omit --fence-source"
                    .to_owned(),
            ));
        }
        Err(error) if error.code() == Some(Code::FailedPrecondition) => return Err(error),
        Err(error) => Err(error),
    };
    match switch {
        Ok(Outcome::Finished(cursor)) => Ok(cursor),
        Ok(Outcome::GivenUp(obstacle)) => Err(Error::fatal(format!(
            "{obstacle}. Then repeat the command; the fence is lifted, and the target is still a standby"
        ))),
        Err(error) => Err(Error::fatal(format!("{}; {ADVICE}", Failure::from(error).reason()))),
    }
}

/// Does everything that is slow or likely to fail, while the source still accepts writes.
async fn prepare(context: &Context<'_>) -> Result<(), Error> {
    readiness::require(context.target).await?;
    copy_data(context, context.source.revision().await?).await?;
    settings::copy(context).await?;
    // What was just copied may have filled a disk.
    sleep(readiness::ALARM_DELAY).await;
    readiness::require(context.target).await?;
    copy_data(context, context.source.revision().await?).await?;
    context.check_histories().await
}

/// The request that fences the source for the target.
fn request(context: &Context<'_>) -> FenceRequest {
    let standby_history_id = context.histories.get().target.map_or(0, HistoryId::get);
    FenceRequest { standby: context.target.id(), standby_history_id, ..FenceRequest::default() }
}

async fn switch(context: &Context<'_>, fence: FenceResponse) -> Result<Outcome, Error> {
    let fenced = context.source.revision().await?;
    context.report(&format!("The source is fenced at revision {fenced}"))?;
    // If copying fails because the target is full, the source must not stay fenced either.
    let copied = catch_up(context, fenced).await;
    if let Some(obstacle) = readiness::obstacle(context.target).await? {
        if maybe_give_up(context).await? {
            return Ok(Outcome::GivenUp(obstacle));
        }
        context.report(&format!("Warning: the switch can no longer be given up, but {obstacle}"))?;
    }
    copied?;
    context.check_histories().await?;
    // The source's log decides between this switch and an operator who gives it up.
    context.source.call(FenceRequest { commit: true, fence_number: fence.fence_number, ..request(context) }).await?;
    let last = context.source.revision().await?;
    // A fence without a number may have been lifted and set again, and leases and users change without a revision.
    if last > fenced || fence.fence_number == 0 {
        catch_up(context, last).await?;
    }
    // A fence does not stop an operator from changing these, so they are copied last.
    settings::copy(context).await?;
    open_target(context, last, fence.has_gaps).await.map(Outcome::Finished)
}

/// Copies the data of the fenced source, unless an interrupted attempt has done so and skipped ahead.
async fn catch_up(context: &Context<'_>, revision: i64) -> Result<(), Error> {
    let has_skipped = context.status().await?.cursor >= revision + mvcc::BUMP_REVISION / 2;
    if has_skipped && context.may_be_committed().await? { Ok(()) } else { copy_data(context, revision).await }
}

/// Lifts the fence and returns true, unless the switch is committed or the target is open.
async fn maybe_give_up(context: &Context<'_>) -> Result<bool, Error> {
    if !context.status().await?.importing {
        return Ok(false);
    }
    match context.source.call(FenceRequest::default()).await {
        Err(error) if error.code() == Some(Code::FailedPrecondition) => Ok(false),
        lifted => lifted.map(|_| true),
    }
}

/// Finishes the import of a committed switch, whose source is at the revision `last`.
async fn open_target(context: &Context<'_>, last: i64, has_gaps: bool) -> Result<i64, Error> {
    // Each election in a source with several partitions raises its revision without a write. A client that has seen
    // such a revision and resumes its watch at the target must not miss the target's first writes.
    let end = if has_gaps { last + mvcc::BUMP_REVISION } else { last };
    for _ in 0..ATTEMPTS_MAX {
        let mut cursor = context.status().await?.cursor;
        if cursor < last + (end - last) / 2 {
            let skip = ImportChangesRequest { after: cursor, offset: 0, through: end, events: Vec::new() };
            cursor = context.target.call(skip).await?.cursor;
            if cursor != end {
                continue;
            }
        }
        if let Some(cursor) = finish_at(context.target, cursor).await? {
            return Ok(cursor);
        }
    }
    Err(still_importing())
}

/// Fails unless the source is still fenced, now that the import is finished.
pub(super) async fn check_afterwards(context: &Context<'_>) -> Result<(), Error> {
    match context.is_fenced().await? {
        true => Ok(()),
        false => Err(Error::fatal(
            "THE SOURCE IS NOT FENCED, so both clusters accept writes: stop its clients, and compare the clusters with \
             `sinew verify`"
                .to_owned(),
        )),
    }
}

/// Copies the changes up to a revision, and the present leases and users.
async fn copy_data(context: &Context<'_>, revision: i64) -> Result<(), Error> {
    let (mut copier, users) =
        (Copier::open(context, &context.status().await?).await?, UsersState::read(context).await?);
    tokio::try_join!(copier.catch_up(revision), copy_users(context, &users, false))?;
    // After the changes, so that no lease outlives the deletion of its keys.
    leases::copy(context, LEASES_REFRESHED_MAX).await
}

/// Lifts the fence, unless the switch is committed. With `is_forced`, the target is not contacted.
pub(super) async fn lift(context: &Context<'_>, is_forced: bool) -> Result<(), Error> {
    let status = context.source.replication_status().await?;
    let standby = status.fenced_for;
    if standby == 0 {
        return Ok(());
    }
    if !is_forced {
        let is_importing = context.status().await?.importing;
        if context.target.id() != standby {
            return Err(Error::fatal(format!(
                "the source is fenced for cluster {standby:x}, but --endpoints names cluster {:x}; if the former no \
                 longer exists, add --force",
                context.target.id()
            )));
        }
        if let Some(history) = HistoryId::new(status.fenced_for_history_id)
            && context.target.history().await? != Some(history)
        {
            return Err(Error::fatal(format!(
                "the source is fenced for the cluster with the history ID {history}, but --endpoints names another \
                 one; if the former no longer exists, add --force"
            )));
        }
        if !is_importing {
            return Err(Error::fatal(
                "the target has taken over, and the source lacks its writes. To switch back, restore the source as a \
                 standby of the target; to discard those writes, stop the target and add --force"
                    .to_owned(),
            ));
        }
    }
    context.source.call(FenceRequest { force: is_forced, ..FenceRequest::default() }).await.map(drop)
}

//! `migrate --finish --fence-source` and `--unfence-source`: a planned switch while the clients keep running.
//!
//! Invariant: the target is opened only with everything up to a revision that was read after the switch was
//! committed, so it has every write that the source ever acknowledged. The source is fenced only after the target has
//! proved to be its copy.

use api::sinew::v1::{FenceRequest, ImportChangesRequest};
use connect::Failure;
use tonic::Code;

use super::changes::Copier;
use super::context::{Context, replication_status};
use super::finish::{ATTEMPTS_MAX, LEASES_REFRESHED_MAX, copy_users, finish_at, still_importing};
use super::leases;
use super::users::UsersState;
use crate::store::Error;

/// What to do if a switch has not completed.
pub(super) const ADVICE: &str =
    "the source may be fenced: repeat the command, or try to give up the switch with `sinew migrate --unfence-source`";

/// Fences the source, finishes the import, and returns the revision at which it is finished.
pub(super) async fn finish(context: &Context<'_>) -> Result<i64, Error> {
    // Everything slow happens before the clients are stopped.
    if replication_status(&context.source).await?.fenced_for != context.target.id() {
        copy_everything(context, context.source.revision().await?).await?;
    }
    let fence = FenceRequest { standby: context.target.id(), ..FenceRequest::default() };
    let switch = match context.source.call(fence).await {
        Ok(fenced) => switch(context, fenced.has_gaps).await,
        Err(error) if error.code() == Some(Code::Unimplemented) => {
            return Err(Error::fatal(
                "the source is etcd or an older release, and cannot be fenced: stop its clients, and omit --fence-source"
                    .to_owned(),
            ));
        }
        Err(error) if error.code() == Some(Code::FailedPrecondition) => return Err(error),
        Err(error) => Err(error),
    };
    switch.map_err(|error| Error::fatal(format!("{}; {ADVICE}", Failure::from(error).reason())))
}

async fn switch(context: &Context<'_>, has_gaps: bool) -> Result<i64, Error> {
    let catch_up = async |revision| match context.status().await?.cursor < revision + mvcc::BUMP_REVISION / 2 {
        true => copy_everything(context, revision).await,
        // An interrupted attempt has copied everything, and skipped ahead.
        false => Ok(()),
    };
    let fenced = context.source.revision().await?;
    context.report(&format!("The source is fenced at revision {fenced}"))?;
    catch_up(fenced).await?;
    // The source's log decides between this switch and an operator who gives it up.
    context.source.call(FenceRequest { standby: context.target.id(), commit: true, force: false }).await?;
    let last = context.source.revision().await?;
    if last > fenced {
        catch_up(last).await?;
    }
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
        if let Some(cursor) = finish_at(&context.target, cursor).await? {
            return Ok(cursor);
        }
    }
    Err(still_importing())
}

/// Fails unless the source is still fenced, now that the import is finished.
pub(super) async fn check_afterwards(context: &Context<'_>) -> Result<(), Error> {
    context.source.revision().await?;
    match replication_status(&context.source).await?.fenced_for == context.target.id() {
        true => Ok(()),
        false => Err(Error::fatal(
            "THE SOURCE IS NOT FENCED, so both clusters accept writes: stop its clients, and compare the clusters with \
             `sinew verify`"
                .to_owned(),
        )),
    }
}

/// Copies the changes up to a revision, and the present leases and users.
async fn copy_everything(context: &Context<'_>, revision: i64) -> Result<(), Error> {
    let (mut copier, users) =
        (Copier::open(context, &context.status().await?).await?, UsersState::read(context).await?);
    tokio::try_join!(copier.catch_up(revision), copy_users(context, &users, false))?;
    // After the changes, so that no lease outlives the deletion of its keys.
    leases::copy(context, LEASES_REFRESHED_MAX).await
}

/// Lifts the fence, unless the switch is committed. With `is_forced`, the target is not contacted.
pub(super) async fn lift(context: &Context<'_>, is_forced: bool) -> Result<(), Error> {
    context.source.revision().await?;
    let standby = replication_status(&context.source).await?.fenced_for;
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
        if !is_importing {
            return Err(Error::fatal(
                "the target has taken over, and the source lacks its writes. To switch back, restore the source as a \
                 standby of the target; to discard those writes, stop the target and add --force"
                    .to_owned(),
            ));
        }
    }
    context.source.call(FenceRequest { standby: 0, commit: false, force: is_forced }).await.map(drop)
}

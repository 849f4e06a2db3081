//! `migrate --finish --force`: opens the target for writes although the source is lost.
//!
//! Invariant: unless the operator declines it, the target is opened only at a revision above those that the source may
//! have issued, with everything below compacted. Fencing tokens then keep rising, and a watch that resumes at one of
//! the source's revisions fails instead of skipping events. The revision also rises with the clock, so a second standby
//! of the same source does not repeat it. Repeating an interrupted command only raises the revision further.

use api::ErrorCode;
use api::etcdserverpb::CompactionRequest;
use api::sinew::v1::ImportChangesRequest;
use base::Revision;
use connect::Failure;
use connect::server_error::ServerError;
use mvcc::snapshot::restore::first_revision;

use super::context::{self, Print};
use super::finish::{ATTEMPTS_MAX, finish_at, finish_at_cursor, still_importing};
use super::readiness;
use crate::print::lag;
use crate::quote::printable;
use crate::store::{Error, Store};

/// The largest `--bump-revision`. An import accepts revisions up to twice as much.
pub(super) const BUMP_MAX: i64 = 1 << 60;

/// Finishes the import at least `bump` revisions above the imported one, and returns the revision at which it does.
pub(super) async fn run(target: &Store, bump: i64, print: Print<'_>) -> Result<i64, Error> {
    let status = context::status(target).await?;
    if !status.importing {
        return Ok(status.cursor);
    }
    print(&format!("Warning: any changes of the source after revision {} are not in the target", status.cursor))?;
    let standby = target.replication_status().await?.standby.unwrap_or_default();
    if standby.revision > 0 {
        print(&format!("The target was last known to have all of them {} ago", lag(standby.lag_ms)))?;
    }
    if !standby.failure.is_empty() {
        print(&format!("Warning: `sinew migrate` last reported: {}", printable(&standby.failure)))?;
    }
    // There is no other cluster left, and only an open one can delete keys to free space.
    let unknown = |error| Some(format!("the target may be unable to serve writes: {}", Failure::from(error).reason()));
    if let Some(obstacle) = readiness::obstacle(target).await.unwrap_or_else(unknown) {
        print(&format!("Warning: {obstacle}"))?;
    }
    if bump > 0 {
        match finish_above(target, bump).await {
            // That finish has copied everything from a source without writers, and has fixed the last revision.
            Err(error) if error.is(ServerError::Own(ErrorCode::ImportFrozen)) => {
                print("Warning: an earlier finish was interrupted; completing it, which keeps the revisions")?;
            }
            result => return result,
        }
    }
    finish_at_cursor(target).await
}

async fn finish_above(target: &Store, bump: i64) -> Result<i64, Error> {
    for _ in 0..ATTEMPTS_MAX {
        let status = context::status(target).await?;
        if !status.importing {
            return Ok(status.cursor);
        }
        // The empty step would complete that revision, and so apply a part of a transaction.
        if status.offset > 0 {
            return Err(incomplete(status.cursor + 1));
        }
        let through = first_revision(Revision(status.cursor.saturating_add(bump)), archive::time::now_ms()).0;
        let skip = ImportChangesRequest { after: status.cursor, offset: 0, through, events: Vec::new() };
        if target.call(skip).await?.cursor != through {
            continue;
        }
        match target.call(CompactionRequest { revision: through, physical: false }).await {
            // An attempt with an unknown outcome may have reached only some partitions. A higher floor reaches all.
            Err(error) if error.is(ServerError::Compacted) => continue,
            result => result?,
        };
        if let Some(cursor) = finish_at(target, through).await? {
            return Ok(cursor);
        }
    }
    Err(still_importing())
}

fn incomplete(revision: i64) -> Error {
    Error::fatal(format!(
        "the target has only a part of revision {revision}, so its revision cannot be increased; it is still a \
         standby. Save a snapshot of it and restore that without --standby, which increases the revision. Or add \
         --bump-revision 0 and restart all clients, because revisions of the source are then used again"
    ))
}

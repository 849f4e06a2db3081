//! Tells the source which history the target still needs, so that a compaction for its quota keeps it (decision 0080).
//!
//! Invariant: the copy never waits for this, and continues if it fails.

use std::time::Duration;

use api::sinew::v1::{CopyProgress, ForgetBackupRequest, TimeRequest};
use base::ClusterVersion;
use connect::Failure;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::context::Context;
use crate::store::Error;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// After a switch, the source may be gone.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps reporting the target's revision, whenever it has changed.
pub(super) async fn keep(context: &Context<'_>) -> Result<!, Error> {
    let mut reported = None;
    let mut last_warning = String::new();
    loop {
        let revision = context.cursor.get();
        if reported != Some(revision) {
            match report(context, revision).await {
                Ok(()) => reported = Some(revision),
                // The copy itself reports that.
                Err(Error::Unavailable(_)) => {}
                Err(error) => {
                    let warning =
                        format!("Warning: the source may compact history early: {}", Failure::from(error).reason());
                    if std::mem::replace(&mut last_warning, warning.clone()) != warning {
                        context.report(&warning)?;
                    }
                }
            }
        }
        sleep(REPORT_INTERVAL).await;
    }
}

/// Lets the source compact all its history again.
pub(super) async fn release(context: &Context<'_>) -> Result<(), Error> {
    let archive = name(context);
    match timeout(RELEASE_TIMEOUT, context.source.call(ForgetBackupRequest { archive: archive.clone() })).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) if matches!(error.code(), Some(Code::NotFound | Code::Unimplemented)) => Ok(()),
        _ => context.report(&format!("If the source is used again, run `sinew backup forget {archive}` there")),
    }
}

async fn report(context: &Context<'_>, revision: i64) -> Result<(), Error> {
    let version = match context.source.call(TimeRequest {}).await {
        Err(error) if error.code() == Some(Code::Unimplemented) => return Ok(()),
        response => ClusterVersion(response?.cluster_version),
    };
    // An older source compacts only as configured, and would show the report as that of a backup.
    if version < ClusterVersion::COMPACT_TASKS {
        return Ok(());
    }
    let progress = CopyProgress { archive: name(context), revision, ..CopyProgress::default() };
    let is_accepted = context.source.report(progress).await?;
    is_accepted.ok_or_else(|| Failure::Request("it has too many backups; see `sinew backup forget`".to_owned()).into())
}

fn name(context: &Context<'_>) -> String {
    format!("{}{:x}", api::STANDBY_COPY_PREFIX, context.target.id())
}

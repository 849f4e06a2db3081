//! Copies users and roles. Password hashes are not part of etcd's API, so they are taken from a snapshot of the source.
//!
//! A snapshot is as large as the database, so one is downloaded only if something has changed. Since etcd 3.5 the auth
//! revision shows every change. On 3.4 all changes are visible except that of a password.

use std::io::Write as _;

use api::etcdserverpb::SnapshotRequest;
use api::etcdserverpb::maintenance_client::MaintenanceClient;
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

use super::context::Context;
use crate::store::{AuthVersion, Error, Link, Users};

/// What the API of the source reveals about the state of its users and roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum UsersState {
    Versioned(AuthVersion),
    /// The source is etcd 3.4.
    Listed(Users),
}

impl UsersState {
    pub(super) async fn read(context: &Context<'_>) -> Result<Self, Error> {
        Ok(match context.source.auth_version().await? {
            Some(version) => Self::Versioned(version),
            None => Self::Listed(context.source.users().await?),
        })
    }

    /// Whether the target has this state, as far as it can be seen.
    pub(super) async fn is_copied(&self, context: &Context<'_>) -> Result<bool, Error> {
        Ok(match self {
            Self::Versioned(version) => {
                let (status, own) = tokio::try_join!(context.status(), context.target.auth_version())?;
                let Some(own) = own else { return Ok(false) };
                // Until users are imported, a standby has the auth revision of the snapshot that it was restored from.
                let copied = if status.auth_revision == 0 { own.revision } else { status.auth_revision };
                // Without users there are no hashes, and the revisions need not be known.
                own.is_enabled == version.is_enabled
                    && (copied == version.revision || has_same_roles_and_no_users(context).await?)
            }
            Self::Listed(users) => *users == context.target.users().await?,
        })
    }

    /// Whether a password may have changed although [`Self::is_copied`] holds.
    pub(super) fn may_hide_changes(&self) -> bool {
        matches!(self, Self::Listed(listed) if !listed.users.is_empty())
    }
}

async fn has_same_roles_and_no_users(context: &Context<'_>) -> Result<bool, Error> {
    let copied = context.target.users().await?;
    Ok(copied.users.is_empty() && copied == context.source.users().await?)
}

/// Replaces the users and roles of the target by those in a new snapshot of the source.
pub(super) async fn copy(context: &Context<'_>) -> Result<(), Error> {
    context.report("Downloading a snapshot of the source, for its users and roles")?;
    let download = context.source.with_link(async |link| {
        // A member's snapshot has only what that member has applied.
        context.source.revision_at(link).await?;
        download(link).await
    });
    let (file, snapshots) = (download.await?, context.snapshots);
    // Verifying a large file on this thread would make the concurrent requests time out.
    let users = spawn_blocking(move || snapshots.users(file.path())).await;
    let users = users.expect("reading a snapshot does not panic").map_err(Error::Fatal)?;
    let counts = format!("users: {}, roles: {}", users.users.len(), users.roles.len());
    context.target.call(users).await?;
    context.report(&format!("Copied the users and roles ({counts})"))
}

/// The file is readable only by its owner, and is removed when it is dropped.
async fn download(link: &Link) -> Result<NamedTempFile, Error> {
    let unwritable = |error| {
        let directory = std::env::temp_dir();
        Error::fatal(format!(
            "cannot save a snapshot of the source in {}: {error}; set TMPDIR to a directory with enough disk space",
            directory.display()
        ))
    };
    let mut file = NamedTempFile::with_prefix("sinew-migrate-").map_err(unwritable)?;
    let (channel, request) = link.session.prepare(SnapshotRequest {});
    // Preparing a snapshot may take longer than the command timeout. Pings detect a member that has failed.
    let response = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX).snapshot(request).await;
    let mut chunks = response.map_err(|status| link.error(status))?.into_inner();
    while let Some(chunk) = chunks.message().await.map_err(|status| link.error(status))? {
        file.write_all(&chunk.blob).map_err(unwritable)?;
    }
    Ok(file)
}

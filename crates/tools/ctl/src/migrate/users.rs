//! Copies users and roles. Password hashes are not part of etcd's API, so they are taken from a snapshot of a source
//! that does not export them.
//!
//! A snapshot is as large as the database, so one is downloaded only if something has changed. Since etcd 3.5 the auth
//! revision shows every change. On 3.4 all changes are visible except that of a password.

use super::context::Context;
use crate::store::{AuthVersion, Error, Users};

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

/// Replaces the users and roles of the target by the present ones of the source.
pub(super) async fn copy(context: &Context<'_>) -> Result<(), Error> {
    let users = match context.source.exported_users().await? {
        Some(users) => users,
        None => {
            context.report("Downloading a snapshot of the source, for its users and roles")?;
            context.source.saved_users(context.snapshots).await?
        }
    };
    let counts = format!("users: {}, roles: {}", users.users.len(), users.roles.len());
    context.check_histories().await?;
    context.target.call(users).await?;
    context.report(&format!("Copied the users and roles ({counts})"))
}

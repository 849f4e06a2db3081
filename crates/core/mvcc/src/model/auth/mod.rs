//! Authentication in commands: identities, permissions, and changes to users and roles.
//!
//! Invariant: passwords appear only as hashes, wrapped in [`Secret`]. `metadata::auth` holds the users and roles.

mod codec;
pub(crate) mod needs;

use std::fmt;

use base::limits::KEY_BYTES_MAX;
use bytes::Bytes;

pub use needs::{Need, Right};

use crate::model::command::Command;
use crate::model::reject::Reject;
use crate::model::span::Span;

/// Bytes that must not show up in a log or an error.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(pub Bytes);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({} bytes)", self.0.len())
    }
}

/// The authenticated sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The user's name.
    pub user: String,
    /// The auth revision at which the user was authenticated.
    pub revision: u64,
}

/// Access rights to a range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    /// First key.
    pub key: Bytes,
    /// See [`Span::new`].
    pub range_end: Bytes,
    /// Reads are allowed.
    pub read: bool,
    /// Writes are allowed.
    pub write: bool,
}

impl Permission {
    /// The keys.
    #[must_use]
    pub fn span(&self) -> Span {
        Span::new(&self.key, &self.range_end)
    }
}

/// A change to users and roles. Does not advance the revision of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthChange {
    /// Enables authentication.
    Enable,
    /// Disables authentication.
    Disable,
    /// Adds a user, with an optional password hash.
    UserAdd(String, Option<Secret>),
    /// Deletes a user.
    UserDelete(String),
    /// Replaces a user's password hash.
    UserPassword(String, Secret),
    /// Grants a role (second) to a user (first).
    UserGrant(String, String),
    /// Revokes a role (second) from a user (first).
    UserRevoke(String, String),
    /// Adds a role.
    RoleAdd(String),
    /// Deletes a role and revokes it from all users.
    RoleDelete(String),
    /// Grants a permission to a role.
    RoleGrant(String, Permission),
    /// Revokes the role's permission for exactly this `key` and `range_end`.
    RoleRevoke(String, Bytes, Bytes),
    /// Sets the secret that members sign tokens with, unless one is already set.
    Secret(Secret),
}

impl AuthChange {
    /// The name of the user or role that is changed; `None` if the change concerns all users.
    #[must_use]
    pub fn subject(&self) -> Option<&str> {
        match self {
            Self::Enable | Self::Disable | Self::Secret(_) => None,
            Self::UserAdd(name, _)
            | Self::UserDelete(name)
            | Self::UserPassword(name, _)
            | Self::UserGrant(name, _)
            | Self::UserRevoke(name, _)
            | Self::RoleAdd(name)
            | Self::RoleDelete(name)
            | Self::RoleGrant(name, _)
            | Self::RoleRevoke(name, ..) => Some(name),
        }
    }
}

/// A command and the user who issued it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ByUser {
    /// The user.
    pub identity: Identity,
    /// The command; never a `ByUser` itself.
    pub command: Command,
}

impl AuthChange {
    /// The checks that need no state.
    pub(crate) fn validate(&self) -> Result<(), Reject> {
        match self {
            Self::UserAdd(name, _) if name.is_empty() => Err(Reject::UserEmpty),
            Self::RoleAdd(name) if name.is_empty() => Err(Reject::RoleEmpty),
            Self::UserAdd(name, _) | Self::RoleAdd(name) if name.len() > KEY_BYTES_MAX => Err(Reject::KeyTooLong),
            Self::RoleGrant(_, permission) => {
                let Permission { key, range_end, .. } = permission;
                let is_empty = matches!(permission.span(), Span::Range(from, end) if from >= end);
                if key.is_empty() || is_empty {
                    return Err(Reject::InvalidAuthManagement);
                }
                if key.len().max(range_end.len()) > KEY_BYTES_MAX { Err(Reject::KeyTooLong) } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }
}

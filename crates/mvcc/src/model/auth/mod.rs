//! Authentication in commands: identities, permissions, and changes to users and roles.
//!
//! Invariant: passwords appear only as hashes, wrapped in [`Secret`]. `metadata::auth` holds the users and roles.

pub(crate) mod codec;
mod needs;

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

/// Who asks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The user's name.
    pub user: String,
    /// The auth revision at which the user was recognized.
    pub revision: u64,
}

/// What may be done with some keys.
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

/// A change of users and roles. Does not move the revision of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthChange {
    /// From now on users count.
    Enable,
    /// From now on they do not.
    Disable,
    /// A new user with the hash of a password, or without one.
    UserAdd(String, Option<Secret>),
    /// A user less.
    UserDelete(String),
    /// Another password, as a hash.
    UserPassword(String, Secret),
    /// The user gets the role.
    UserGrant(String, String),
    /// The user loses the role.
    UserRevoke(String, String),
    /// A new role.
    RoleAdd(String),
    /// A role less; its users lose it.
    RoleDelete(String),
    /// The role may do this.
    RoleGrant(String, Permission),
    /// The role has no permission of its own for these keys any more: `key`, `range_end`.
    RoleRevoke(String, Bytes, Bytes),
    /// What members sign tokens with from now on, unless they have something already.
    Secret(Secret),
}

/// A command, and the user who asks for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ByUser {
    /// The user.
    pub identity: Identity,
    /// What is to be done; itself not by a user.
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

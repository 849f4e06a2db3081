//! Users, roles and permissions, replicated through the log.
//!
//! Invariant: permissions are part of the replicated state, so every member makes the same decision when it applies a
//! command, whatever held when the command was proposed. Each change increments the *auth revision*. A request carries
//! the auth revision at which its user was authenticated; if users or roles have changed since, it is rejected and the
//! client authenticates again. While authentication is disabled, no identity is required.
//!
//! Passwords arrive as hashes, computed by the member that receives the request. `change` applies changes, `replace`
//! those of an import, `access` checks permissions against their `coverage`, and `rows` has the encoding.

mod access;
mod change;
mod coverage;
mod replace;
mod rows;

use std::collections::BTreeSet;

use base::Fault;
use rpds::RedBlackTreeMapSync;

use crate::model::auth::{Permission, Secret};
use crate::store::engine::View;
use coverage::CoverageCache;

/// The user that must exist, and the role that it must have, before authentication can be enabled. The role has all
/// permissions.
pub const ROOT: &str = "root";

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct User {
    /// The password hash. `None` for a user that can authenticate only with a certificate.
    pub password: Option<Secret>,
    /// Names of the roles.
    pub roles: BTreeSet<String>,
    /// The auth revision at which the user was created or the password last changed. Older tokens are invalid.
    pub since: u64,
}

/// Permissions, sorted by their first key.
pub type Role = Vec<Permission>;

/// A map whose clones share their entries, because each change of a user or role is made on a clone.
type ByName<T> = RedBlackTreeMapSync<String, T>;

/// All users and roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    /// Signs the tokens of users. Empty until it is first needed, and while authentication is disabled.
    secret: Secret,
    users: ByName<User>,
    roles: ByName<Role>,
    coverage: CoverageCache,
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: 1,
            secret: Secret::default(),
            users: ByName::new_sync(),
            roles: ByName::new_sync(),
            coverage: CoverageCache::default(),
        }
    }
}

impl Auth {
    /// Loads all users and roles.
    ///
    /// # Errors
    /// The store is corrupt.
    pub fn load(view: &dyn View) -> Result<Self, Fault> {
        rows::load(view)
    }

    /// Whether authentication is enabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision, which increases with each change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The secret that members sign tokens with, once it has been set.
    #[must_use]
    pub fn secret(&self) -> Option<&Secret> {
        Some(&self.secret).filter(|secret| !secret.0.is_empty())
    }

    /// A user.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// The names of all users, sorted.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    /// A role.
    #[must_use]
    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name)
    }

    /// The names of all roles, sorted.
    pub fn roles(&self) -> impl Iterator<Item = &str> {
        self.roles.keys().map(String::as_str)
    }
}

/// Whether the row must never leave the cluster: the token secret allows authenticating as any user, and the topology
/// has the hashes of the tokens that admit nodes.
#[must_use]
pub fn is_secret(row_key: &[u8]) -> bool {
    [crate::store::keys::TOKEN_SECRET, crate::store::keys::TOPOLOGY].contains(&row_key)
}

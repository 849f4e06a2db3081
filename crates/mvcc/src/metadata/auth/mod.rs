//! Users, roles and permissions, replicated through the log.
//!
//! Invariant: who may do what is part of the state, so every member decides the same about a command when it applies
//! it, whatever was true when the command was proposed. Each change raises the *auth revision*. A user's request names
//! the auth revision at which the user was recognized; if anything about users has changed since, it is refused, and
//! the client signs in again. As long as users do not count (`enabled` is false) nobody is asked who he is.
//!
//! Passwords come as hashes: the member that takes the request makes them. See `change` for what can be changed,
//! `access` for what a command needs, `rows` for the bytes.

mod access;
mod change;
mod rows;

use std::collections::{BTreeMap, BTreeSet};

use base::Fault;

use crate::model::auth::{Permission, Secret};
use crate::store::engine::View;

/// The user that must exist, and the role that it must have, before users count. The role may do everything.
pub const ROOT: &str = "root";

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct User {
    /// The hash of the password. `None` for a user that cannot sign in, and is known by a certificate only.
    pub password: Option<Secret>,
    /// Names of the roles.
    pub roles: BTreeSet<String>,
    /// The auth revision at which the user was made, or got the present password. What was signed before is void.
    pub since: u64,
}

/// Permissions, sorted by their first key.
pub type Role = Vec<Permission>;

/// All users and roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    /// Members sign the tokens of users with it. Empty until it is first needed, and when users do not count.
    secret: Secret,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

impl Default for Auth {
    fn default() -> Self {
        let (users, roles) = (BTreeMap::new(), BTreeMap::new());
        Self { enabled: false, revision: 1, secret: Secret::default(), users, roles }
    }
}

impl Auth {
    /// Reads everything about users.
    ///
    /// # Errors
    /// Damage.
    pub fn load(view: &dyn View) -> Result<Self, Fault> {
        rows::load(view)
    }

    /// Whether users count.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Grows with each change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// What members sign tokens with, once it was made.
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

/// Whether the row must stay in the cluster: who has it can sign in as anybody.
#[must_use]
pub fn is_secret(row_key: &[u8]) -> bool {
    row_key == crate::store::keys::TOKEN_SECRET
}

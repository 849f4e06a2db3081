//! What can be changed about users and roles, and when that is refused: etcd's rules, in etcd's words.
//!
//! Invariant: a refused change changes nothing.

use bytes::Bytes;

use super::{Auth, Identity, Permission, ROOT, Secret, User, rows};
use crate::model::command::Command;
use crate::model::reject::Reject;
use crate::model::span::Span;
use base::limits::KEY_BYTES_MAX;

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

/// The rows that a change writes.
pub(crate) type Rows = Vec<(Bytes, Option<Bytes>)>;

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

impl Auth {
    /// Makes a change; answers with the rows to write.
    pub(crate) fn change(&mut self, change: &AuthChange) -> Result<Rows, Reject> {
        match change {
            AuthChange::Enable => return self.enable(),
            AuthChange::Disable => return Ok(self.disable()),
            AuthChange::Secret(secret) => return Ok(self.keep_secret(secret)),
            AuthChange::UserAdd(name, _) if self.users.contains_key(name) => return Err(Reject::UserExists),
            AuthChange::UserAdd(name, password) => {
                let user = User { password: password.clone(), since: self.revision + 1, ..User::default() };
                self.users.insert(name.clone(), user);
                return Ok(self.changed([name], []));
            }
            AuthChange::UserDelete(name) => {
                self.refuse_for_root(name)?;
                self.users.remove(name).ok_or(Reject::UserNotFound)?;
                return Ok(self.changed([name], []));
            }
            AuthChange::UserPassword(name, password) => {
                let since = self.revision + 1;
                let user = self.users.get_mut(name).ok_or(Reject::UserNotFound)?;
                // Who was made without a password never gets one, as in etcd.
                user.password = user.password.as_ref().map(|_| password.clone());
                user.since = since;
                return Ok(self.changed([name], []));
            }
            AuthChange::UserGrant(name, role) => {
                let exists = role == ROOT || self.roles.contains_key(role);
                let user = self.users.get_mut(name).ok_or(Reject::UserNotFound)?;
                if !exists {
                    return Err(Reject::RoleNotFound);
                }
                let is_news = user.roles.insert(role.clone());
                return Ok(if is_news { self.changed([name], []) } else { Rows::new() });
            }
            AuthChange::UserRevoke(name, role) => {
                if role == ROOT {
                    self.refuse_for_root(name)?;
                }
                let user = self.users.get_mut(name).ok_or(Reject::UserNotFound)?;
                if !user.roles.remove(role) {
                    return Err(Reject::RoleNotGranted);
                }
                return Ok(self.changed([name], []));
            }
            AuthChange::RoleAdd(_)
            | AuthChange::RoleDelete(_)
            | AuthChange::RoleGrant(..)
            | AuthChange::RoleRevoke(..) => {}
        }
        self.change_role(change)
    }

    fn change_role(&mut self, change: &AuthChange) -> Result<Rows, Reject> {
        match change {
            AuthChange::RoleAdd(name) if self.roles.contains_key(name) => Err(Reject::RoleExists),
            AuthChange::RoleAdd(name) => {
                self.roles.insert(name.clone(), Vec::new());
                Ok(self.changed([], [name]))
            }
            AuthChange::RoleDelete(name) => {
                self.refuse_for_root(name)?;
                self.roles.remove(name).ok_or(Reject::RoleNotFound)?;
                let losers = self.users.iter_mut().filter_map(|(user, held)| held.roles.remove(name).then_some(user));
                let losers: Vec<String> = losers.cloned().collect();
                Ok(self.changed(&losers, [name]))
            }
            AuthChange::RoleGrant(name, permission) => {
                let role = self.roles.get_mut(name).ok_or(Reject::RoleNotFound)?;
                let same =
                    |held: &&mut Permission| held.key == permission.key && held.range_end == permission.range_end;
                match role.iter_mut().find(same) {
                    Some(held) => held.clone_from(permission),
                    None => {
                        let at = role.partition_point(|held| held.key <= permission.key);
                        role.insert(at, permission.clone());
                    }
                }
                Ok(self.changed([], [name]))
            }
            AuthChange::RoleRevoke(name, key, range_end) => {
                let role = self.roles.get_mut(name).ok_or(Reject::RoleNotFound)?;
                let before = role.len();
                role.retain(|held| held.key != *key || held.range_end != *range_end);
                if role.len() == before {
                    return Err(Reject::PermissionNotGranted);
                }
                Ok(self.changed([], [name]))
            }
            _ => unreachable!("no change of a role: {change:?}"),
        }
    }

    fn enable(&mut self) -> Result<Rows, Reject> {
        if self.enabled {
            return Ok(Rows::new());
        }
        let root = self.users.get(ROOT).ok_or(Reject::RootUserMissing)?;
        if !root.roles.contains(ROOT) {
            return Err(Reject::RootRoleMissing);
        }
        self.enabled = true;
        Ok(vec![rows::state(self)])
    }

    fn disable(&mut self) -> Rows {
        if !self.enabled {
            return Rows::new();
        }
        self.enabled = false;
        // Tokens of before are void when users count again.
        self.secret = Secret::default();
        let mut rows = self.changed([], []);
        rows.push(rows::secret(self));
        rows
    }

    fn keep_secret(&mut self, secret: &Secret) -> Rows {
        if !self.enabled || self.secret().is_some() {
            return Rows::new();
        }
        self.secret = secret.clone();
        vec![rows::secret(self)]
    }

    /// While users count, the root user and the root role stay as they are.
    fn refuse_for_root(&self, name: &str) -> Result<(), Reject> {
        if self.enabled && name == ROOT { Err(Reject::InvalidAuthManagement) } else { Ok(()) }
    }

    /// Notes a change: the rows of these users and roles, and the next auth revision.
    fn changed<'a>(
        &mut self,
        users: impl IntoIterator<Item = &'a String>,
        roles: impl IntoIterator<Item = &'a String>,
    ) -> Rows {
        self.revision += 1;
        let users = users.into_iter().map(|name| rows::user(name, self.users.get(name)));
        let roles = roles.into_iter().map(|name| rows::role(name, self.roles.get(name)));
        users.chain(roles).chain([rows::state(self)]).collect()
    }
}

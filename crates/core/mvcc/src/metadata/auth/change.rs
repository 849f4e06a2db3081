//! Applies changes to users and roles, with etcd's rules and error messages.
//!
//! Invariant: a rejected change has no effect.

use bytes::Bytes;

use super::coverage::CoverageCache;
use super::{Auth, ROOT, User, rows};
use crate::model::auth::{AuthChange, Permission, Secret};
use crate::model::reject::Reject;

/// The rows that a change writes.
pub(crate) type Rows = Vec<(Bytes, Option<Bytes>)>;

impl Auth {
    /// Applies a change and returns the rows to write.
    pub(crate) fn change(&mut self, change: &AuthChange) -> Result<Rows, Reject> {
        match change {
            AuthChange::Enable => return self.enable(),
            AuthChange::Disable => return Ok(self.disable()),
            AuthChange::Secret(secret) => return Ok(self.keep_secret(secret)),
            AuthChange::UserAdd(name, _) if self.users.contains_key(name) => return Err(Reject::UserExists),
            AuthChange::UserAdd(name, password) => {
                let user = User { password: password.clone(), since: self.revision + 1, ..User::default() };
                self.users.insert_mut(name.clone(), user);
                return Ok(self.changed([name], []));
            }
            AuthChange::UserDelete(name) => {
                self.refuse_for_root(name)?;
                if !self.users.remove_mut(name) {
                    return Err(Reject::UserNotFound);
                }
                return Ok(self.changed([name], []));
            }
            AuthChange::UserPassword(name, password) => {
                let since = self.revision + 1;
                let user = self.users.get_mut(name).ok_or(Reject::UserNotFound)?;
                // As in etcd, a user created without a password never gets one.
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
                let is_new = user.roles.insert(role.clone());
                return Ok(if is_new { self.changed([name], []) } else { Rows::new() });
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
                self.roles.insert_mut(name.clone(), Vec::new());
                Ok(self.changed([], [name]))
            }
            AuthChange::RoleDelete(name) => {
                self.refuse_for_root(name)?;
                if !self.roles.remove_mut(name) {
                    return Err(Reject::RoleNotFound);
                }
                let holders = self.users.iter().filter(|(_, user)| user.roles.contains(name));
                let losers: Vec<String> = holders.map(|(loser, _)| loser.clone()).collect();
                for loser in &losers {
                    self.users.get_mut(loser).expect("it was just found").roles.remove(name);
                }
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
        // Existing tokens must be invalid when authentication is enabled again.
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

    /// While authentication is enabled, the root user and the root role are protected.
    fn refuse_for_root(&self, name: &str) -> Result<(), Reject> {
        if self.enabled && name == ROOT { Err(Reject::InvalidAuthManagement) } else { Ok(()) }
    }

    /// Increments the auth revision, and returns its row with the rows of these users and roles.
    fn changed<'a>(
        &mut self,
        users: impl IntoIterator<Item = &'a String>,
        roles: impl IntoIterator<Item = &'a String>,
    ) -> Rows {
        self.revision += 1;
        self.coverage = CoverageCache::default();
        let users = users.into_iter().map(|name| rows::user(name, self.users.get(name)));
        let roles = roles.into_iter().map(|name| rows::role(name, self.roles.get(name)));
        users.chain(roles).chain([rows::state(self)]).collect()
    }
}

//! Replaces all users and roles by those of an import.
//!
//! Invariant: a token stays valid exactly if its user keeps the same password hash and authentication stays enabled.

use super::change::Rows;
use super::{Auth, ByName, ROOT, Role, User, rows};
use crate::model::auth::Secret;
use crate::model::import::{ImportUser, ImportUsers};
use crate::model::reject::Reject;

impl Auth {
    /// The users and roles after the import, and the rows to write; `None` if they are the same.
    pub(crate) fn replaced_by(&self, source: &ImportUsers) -> Result<Option<(Self, Rows)>, Reject> {
        if source.is_enabled && !source.users.get(ROOT).ok_or(Reject::RootUserMissing)?.roles.contains(ROOT) {
            return Err(Reject::RootRoleMissing);
        }
        let revision = source.revision.max(self.revision + 1);
        let user = |(name, ImportUser { password, roles }): (&String, &ImportUser)| {
            let since = self.users.get(name).filter(|old| old.password == *password).map_or(revision, |old| old.since);
            (name.clone(), User { password: password.clone(), roles: roles.clone(), since })
        };
        let role = |(name, permissions): (&String, &Role)| {
            let mut permissions = permissions.clone();
            permissions.sort_by(|a, b| a.key.cmp(&b.key));
            (name.clone(), permissions)
        };
        let secret = if source.is_enabled { self.secret.clone() } else { Secret::default() };
        let users = source.users.iter().map(user).collect();
        let roles = source.roles.iter().map(role).collect();
        let mut next =
            Self { enabled: source.is_enabled, revision: self.revision, secret, users, roles, ..Self::default() };
        if next == *self {
            return Ok(None);
        }
        next.revision = revision;
        let users = differing(&self.users, &next.users).map(|name| rows::user(name, next.users.get(name)));
        let roles = differing(&self.roles, &next.roles).map(|name| rows::role(name, next.roles.get(name)));
        let rows = users.chain(roles).chain([rows::state(&next), rows::secret(&next)]).collect();
        Ok(Some((next, rows)))
    }
}

fn differing<'a, T: PartialEq>(old: &'a ByName<T>, new: &'a ByName<T>) -> impl Iterator<Item = &'a String> {
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    removed.chain(new.iter().filter(|(name, value)| old.get(*name) != Some(value)).map(|(name, _)| name))
}

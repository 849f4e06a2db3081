//! Conversions of users, roles and permissions.

use std::collections::BTreeMap;

use api::authpb;
use api::authpb::permission::Type;
use api::sinew::v1::ImportUsersRequest;
use base::Fault;
use bytes::Bytes;
use mvcc::{Auth, ImportUser, ImportUsers, Permission, Secret, View};

use crate::errors::Error;

/// Converts a permission to its wire type.
pub fn permission(permission: &Permission) -> authpb::Permission {
    let kind = match (permission.read, permission.write) {
        (true, true) => Type::Readwrite,
        (false, true) => Type::Write,
        (_, false) => Type::Read,
    };
    let Permission { key, range_end, .. } = permission.clone();
    authpb::Permission { perm_type: kind as i32, key, range_end }
}

/// Converts a permission from its wire type.
pub fn granted_permission(wire: authpb::Permission) -> Permission {
    let kind = wire.perm_type();
    Permission {
        read: matches!(kind, Type::Read | Type::Readwrite),
        write: matches!(kind, Type::Write | Type::Readwrite),
        key: wire.key,
        range_end: wire.range_end,
    }
}

/// Converts the users and roles of an import from their wire type.
pub fn import_users(request: ImportUsersRequest) -> Result<ImportUsers, Error> {
    let user = |user: authpb::User| {
        let has_password = !user.password.is_empty() && !user.options.is_some_and(|options| options.no_password);
        let password = has_password.then_some(Secret(user.password));
        (user.name, ImportUser { password, roles: user.roles.into_iter().collect() })
    };
    let role = |role: authpb::Role| (role.name, role.key_permission.into_iter().map(granted_permission).collect());
    Ok(ImportUsers {
        is_enabled: request.auth_enabled,
        revision: request.auth_revision,
        users: by_name("user", request.users.into_iter().map(user))?,
        roles: by_name("role", request.roles.into_iter().map(role))?,
    })
}

/// Converts the users and roles of an import to their wire type.
pub fn users_request(ImportUsers { is_enabled, revision, users, roles }: ImportUsers) -> ImportUsersRequest {
    let user = |(name, ImportUser { password, roles }): (String, ImportUser)| authpb::User {
        name: name.into(),
        options: Some(authpb::UserAddOptions { no_password: password.is_none() }),
        password: password.unwrap_or_default().0,
        roles: roles.into_iter().collect(),
    };
    let role = |(name, permissions): (String, Vec<_>)| authpb::Role {
        name: name.into(),
        key_permission: permissions.iter().map(permission).collect(),
    };
    ImportUsersRequest {
        auth_enabled: is_enabled,
        auth_revision: revision,
        users: users.into_iter().map(user).collect(),
        roles: roles.into_iter().map(role).collect(),
    }
}

/// The users and roles of a store, as another store would import them.
pub fn stored_users(store: &dyn View) -> Result<ImportUsers, Fault> {
    let auth = Auth::load(store)?;
    let user = |name: &str| {
        let mvcc::User { password, roles, .. } = auth.user(name)?.clone();
        Some((name.to_owned(), ImportUser { password, roles }))
    };
    Ok(ImportUsers {
        is_enabled: auth.is_enabled(),
        revision: auth.revision(),
        users: auth.users().filter_map(user).collect(),
        roles: auth.roles().filter_map(|name| Some((name.to_owned(), auth.role(name)?.clone()))).collect(),
    })
}

/// Collects users or roles, whose names must be distinct and in UTF-8.
fn by_name<T>(kind: &str, named: impl Iterator<Item = (Bytes, T)>) -> Result<BTreeMap<String, T>, Error> {
    let mut all = BTreeMap::new();
    for (position, (name, value)) in (1..).zip(named) {
        let invalid = |why| Error::invalid(format!("sinew: malformed import: the name of {kind} {position} {why}"));
        let name = String::from_utf8(name.into()).map_err(|_| invalid("is not valid UTF-8"))?;
        if all.insert(name, value).is_some() {
            return Err(invalid("is repeated"));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_distinct_text() {
        let check = |names: [&'static [u8]; 2]| {
            by_name("user", names.into_iter().map(|name| (Bytes::from_static(name), ()))).map_err(|e| e.to_string())
        };
        assert_eq!(check([b"a", b"b"]).map(|all| all.len()), Ok(2));
        assert!(check([b"a", b"a"]).is_err_and(|error| error.ends_with("user 2 is repeated")));
        assert!(check([b"\xff", b"a"]).is_err_and(|error| error.ends_with("user 1 is not valid UTF-8")));
    }
}

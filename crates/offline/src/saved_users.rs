//! The users and roles in a snapshot of Sinew or of etcd, with their password hashes, which no API call reveals.

use std::path::Path;

use api::authpb;
use api::sinew::v1::ImportUsersRequest;
use base::Fault;
use bytes::Bytes;
use etcd_files::{Auth, User};
use member::convert;
use mvcc::{Batch, Engine as _, MemEngine, View};

use crate::input::{open_if_etcd, read};
use crate::progress::Unobserved;

/// Verifies a snapshot, and returns its users and roles as the request that imports them.
///
/// # Errors
/// As for [`Input::open`](crate::Input::open).
pub fn saved_users(file: &Path) -> Result<ImportUsersRequest, Fault> {
    let auth = match open_if_etcd(file)? {
        Some(source) => source.metadata().auth.clone(),
        None => of_sinew_snapshot(file)?,
    };
    let user = |(name, User { password, roles }): (String, User)| authpb::User {
        name: name.into(),
        options: Some(authpb::UserAddOptions { no_password: password.is_none() }),
        password: password.unwrap_or_default().0,
        roles: roles.into_iter().collect(),
    };
    let role = |(name, permissions): (String, Vec<_>)| authpb::Role {
        name: name.into(),
        key_permission: permissions.iter().map(convert::permission).collect(),
    };
    Ok(ImportUsersRequest {
        auth_enabled: auth.is_enabled,
        auth_revision: auth.revision,
        users: auth.users.into_iter().map(user).collect(),
        roles: auth.roles.into_iter().map(role).collect(),
    })
}

fn of_sinew_snapshot(file: &Path) -> Result<Auth, Fault> {
    let mut batch = Batch::default();
    read(file, ("Reading", &Unobserved), |key, row| {
        if mvcc::is_about_users(&key) {
            // Copies, because each row shares the memory of those that were read with it.
            batch.rows.push((Bytes::copy_from_slice(&key), Some(Bytes::copy_from_slice(&row))));
        }
        Ok(())
    })?;
    let rows = MemEngine::new();
    rows.write(batch)?;
    of_store(&*rows.view())
}

/// The users and roles of a store.
pub(crate) fn of_store(store: &dyn View) -> Result<Auth, Fault> {
    let auth = mvcc::Auth::load(store)?;
    let user = |name: &str| {
        let mvcc::User { password, roles, .. } = auth.user(name)?.clone();
        Some((name.to_owned(), User { password, roles }))
    };
    Ok(Auth {
        is_enabled: auth.is_enabled(),
        revision: auth.revision(),
        users: auth.users().filter_map(user).collect(),
        roles: auth.roles().filter_map(|name| Some((name.to_owned(), auth.role(name)?.clone()))).collect(),
    })
}

//! The users and roles in a snapshot of Sinew or of etcd, with their password hashes, which etcd's API does not reveal.

use std::path::Path;

use api::sinew::v1::ImportUsersRequest;
use base::Fault;
use bytes::Bytes;
use member::convert;
use mvcc::{Batch, Engine as _, ImportUsers, MemEngine};

use crate::from_etcd;
use crate::input::{open_if_etcd, read};
use crate::progress::Unobserved;

/// Verifies a snapshot, and returns its users and roles as the request that imports them.
///
/// # Errors
/// As for [`summary`](crate::summary).
pub fn saved_users(file: &Path) -> Result<ImportUsersRequest, Fault> {
    Ok(convert::users_request(match open_if_etcd(file)? {
        Some(source) => from_etcd::users(source.metadata()),
        None => of_sinew_snapshot(file)?,
    }))
}

fn of_sinew_snapshot(file: &Path) -> Result<ImportUsers, Fault> {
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
    convert::stored_users(&*rows.view())
}

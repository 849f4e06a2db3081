//! The operations of maintenance and of access control.

use etcd_client::{CompactionOptions, GetOptions, Permission, UserAddOptions};

use crate::{Fallible, Session, Step, check, key, keys};

pub(crate) const PASSWORD: &str = "benchmark";

pub(crate) async fn run(session: &Session, operation: &str, step: &Step, nth: usize) -> Fallible {
    let mut client = session.client(nth).clone();
    match operation {
        "compact" => {
            let revision = keys::revision(session).await?;
            client.compact(revision, step.has("physical").then(|| CompactionOptions::new().with_physical())).await?;
            let earlier = client.get(key(0), Some(GetOptions::new().with_revision(revision - 1))).await;
            check(earlier.is_err(), "no history")
        }
        "defragment" => {
            for client in &session.clients[..session.endpoints.len()] {
                client.maintenance_client().defragment().await?;
            }
            Ok(())
        }
        "hashkv" => check(client.hash_kv(0).await?.hash() != 0, "a hash"),
        "status" => check(client.status().await?.leader() != 0, "a leader"),
        "leases" => check(client.leases().await?.leases().len() >= session.leases.borrow().len(), "all leases"),
        "authenticate" => {
            let response = client.auth_client().authenticate("user".to_owned(), PASSWORD.to_owned()).await?;
            check(!response.token().is_empty(), "a token")
        }
        "add-user" => {
            client.user_add(step.key(nth), "", Some(UserAddOptions::new().with_no_pwd())).await?;
            check(client.user_get(step.key(nth)).await?.roles().is_empty(), "a user without roles")
        }
        "add-role" => {
            client.role_add(step.key(nth)).await?;
            client.user_grant_role("user", step.key(nth)).await?;
            Ok(client.role_delete(step.key(nth)).await.map(drop)?)
        }
        // The user `user` gets a range for each key. They have gaps, so that they cannot be merged.
        "secure" => {
            for name in ["root", "user"] {
                client.user_add(name, PASSWORD, None).await?;
                client.role_add(name).await?;
                client.user_grant_role(name, name).await?;
            }
            for key in (0..step.keys).map(key) {
                client.role_grant_permission("user", Permission::read_write(&*key).with_range_end(key + "/")).await?;
            }
            Ok(client.auth_enable().await.map(drop)?)
        }
        _ => Err(format!("unknown operation `{operation}`").into()),
    }
}

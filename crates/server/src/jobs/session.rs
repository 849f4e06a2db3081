//! The lease under which a crew holds its tasks. If this member dies, the lease expires and the tasks are reclaimed.

use std::sync::Arc;
use std::time::Duration;

use base::LeaseId;
use jobs::{LaneKeys, txn};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::client::Client;
use crate::errors::Error;

/// How long tasks stay with a member that is gone.
const TTL_S: i64 = 10;

/// Makes a lease with the key of a session.
pub(super) async fn open(client: &Client, place: &LaneKeys) -> Result<String, Error> {
    let id = client.grant(TTL_S).await?;
    let name = format!("{:x}", id.0);
    let member = format!("{:x}", client.member().0);
    let put = txn::put_leased(place.session(&name), member.into(), id);
    client.txn(txn::always(vec![put])).await?;
    Ok(name)
}

/// Renews the session with the newest worker's token, until the lease is gone or renewals fail for a whole TTL.
pub(super) async fn keep(newest: watch::Receiver<Arc<Client>>, session: String) {
    let Some(id) = lease(&session) else { return };
    let life = Duration::from_secs(TTL_S.unsigned_abs());
    let mut renewed = Instant::now();
    while renewed.elapsed() < life {
        sleep(life / 4).await;
        let client = Arc::clone(&newest.borrow());
        let asked = Instant::now();
        match client.renew(id).await {
            Ok(Some(_)) => renewed = asked,
            Ok(None) => return,
            // Tried again: an election takes a moment.
            Err(status) => tracing::debug!(%status, "the session of a crew could not be renewed"),
        }
    }
}

/// Revokes the session's lease.
pub(super) async fn close(client: &Client, session: &str) {
    let Some(id) = lease(session) else { return };
    if let Err(status) = client.revoke(id).await {
        tracing::debug!(%status, "the session of a crew ends by itself");
    }
}

fn lease(session: &str) -> Option<LeaseId> {
    i64::from_str_radix(session, 16).ok().map(LeaseId)
}

//! The lease under which a worker pool holds its tasks. If this member fails, the lease expires and the tasks are
//! reclaimed.

use std::sync::Arc;
use std::time::Duration;

use jobs::keys::lease_of;
use jobs::{LaneKeys, txn};
use member::errors::Error;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::client::Client;

/// How long a failed member keeps its tasks.
const TTL_S: i64 = 10;

/// Grants a lease, and attaches the session key to it. Returns the session id.
pub(crate) async fn open(client: &Client, lane: &LaneKeys) -> Result<String, Error> {
    let id = client.grant(TTL_S).await?;
    let name = format!("{:x}", id.0);
    let member = format!("{:x}", client.member().0);
    let put = txn::put_leased(lane.session(&name), member.into(), id);
    client.txn(txn::always(vec![put])).await?;
    Ok(name)
}

/// Renews the session with the newest worker's token, until the lease is gone or renewals fail for a whole TTL.
pub(crate) async fn keep(newest: watch::Receiver<Arc<Client>>, session: String) {
    let Some(id) = lease_of(&session) else { return };
    let ttl = Duration::from_secs(TTL_S.unsigned_abs());
    let mut renewed = Instant::now();
    while renewed.elapsed() < ttl {
        sleep(ttl / 4).await;
        let client = Arc::clone(&newest.borrow());
        let sent_at = Instant::now();
        match client.renew(id).await {
            Ok(Some(_)) => renewed = sent_at,
            Ok(None) => return,
            // Retried, because the failure may be caused by a leader election.
            Err(status) => tracing::debug!(%status, "cannot renew the session of a worker pool"),
        }
    }
}

/// Revokes the session's lease.
pub(crate) async fn close(client: &Client, session: &str) {
    let Some(id) = lease_of(session) else { return };
    if let Err(status) = client.revoke(id).await {
        tracing::debug!(%status, "cannot revoke the session of a worker pool; it will expire");
    }
}

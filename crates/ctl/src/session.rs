//! A lease that is kept alive while the process needs it. Locks, candidacies and job workers are attached to one.

use std::future::Future;

use connect::{Client, Failure};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::lease::{Renewals, pause};

/// A lease and the task that renews it.
pub(crate) struct Session {
    client: Client,
    pub(crate) lease: i64,
    lost: watch::Receiver<bool>,
    renewer: JoinHandle<()>,
}

impl Session {
    /// Grants a lease and starts renewing it.
    pub(crate) async fn open(client: &Client, ttl_s: i64) -> Result<Self, Failure> {
        let granted = client.lease_grant(ttl_s).await?;
        Ok(Self::of(client, granted.id, granted.ttl))
    }

    /// Starts renewing an existing lease.
    pub(crate) fn of(client: &Client, id: i64, ttl_s: i64) -> Self {
        let (sender, lost) = watch::channel(false);
        let renewer_client = client.clone();
        let renewer = tokio::spawn(async move {
            keep_alive(&renewer_client, id, ttl_s).await;
            sender.send_replace(true);
        });
        Self { client: client.clone(), lease: id, lost, renewer }
    }

    /// Whether the lease may have expired.
    pub(crate) fn is_lost(&self) -> bool {
        *self.lost.borrow()
    }

    /// Waits until the lease may have expired.
    pub(crate) async fn ended(&self) {
        let mut lost = self.lost.clone();
        // The renewal task exits only after it has reported the loss, or when the process exits.
        drop(lost.wait_for(|lost| *lost).await);
    }

    /// Runs `work`, unless the lease expires or `stopped` completes first.
    pub(crate) async fn run<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
        stopped: impl Future<Output = ()>,
    ) -> Result<T, Failure> {
        tokio::select! {
            done = work => done,
            () = self.ended() => Err(Failure::Request("session expired".to_owned())),
            () = stopped => Err(Failure::Request("context canceled".to_owned())),
        }
    }

    /// Revokes the lease, which deletes the keys attached to it.
    pub(crate) async fn close(self) -> Result<(), Failure> {
        self.renewer.abort();
        self.client.lease_revoke(self.lease).await.map(drop)
    }
}

/// Renews a lease until it no longer exists, or until no renewal has succeeded for a whole TTL.
async fn keep_alive(client: &Client, id: i64, ttl_s: i64) {
    let ttl = pause(ttl_s) * 3;
    let mut renewed = Instant::now();
    loop {
        // Reconnect after each failure, so that another endpoint is tried.
        let Some(left) = (renewed + ttl).checked_duration_since(Instant::now()) else { return };
        if let Ok(Ok(mut renewals)) = timeout(left, Renewals::open(client, id)).await {
            let mut sent_at = Instant::now();
            while let Some(left) = (renewed + ttl).checked_duration_since(Instant::now()) {
                match timeout(left.min(ttl / 4), renewals.next()).await {
                    Ok(Ok(response)) if response.ttl > 0 => renewed = sent_at,
                    Ok(Ok(_)) => return,
                    Ok(Err(_)) | Err(_) => {
                        client.skip_endpoint();
                        break;
                    }
                }
                sleep(pause(ttl_s)).await;
                sent_at = Instant::now();
            }
        }
        sleep(pause(ttl_s) / 4).await;
    }
}

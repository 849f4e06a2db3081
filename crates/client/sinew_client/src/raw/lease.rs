//! A lease that is kept alive while the process needs it. Locks, candidacies and job workers are attached to one.
//!
//! Invariant: the TTL counts from when a request was sent, so the lease is reported as lost before the cluster lets it
//! expire. It is also lost in a new history, which may have the lease without its later keys.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
};
use api::methods::UnaryRequest as _;
use bytes::Bytes;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::Status;

use super::history::{Dependency, Epoch};
use super::requests::read_key;
use super::server_error::ServerError;
use super::{Boxed, Call, CallError, Connection, Kind, encoded};

/// Renewals per TTL. Two of them may fail without losing the lease.
const RENEWALS_PER_TTL: u32 = 3;

/// A lease and the task that renews it. Dropping it revokes the lease in the background.
#[derive(Debug)]
pub struct KeptLease {
    /// The ID of the lease.
    pub id: i64,
    /// As granted.
    pub(crate) ttl_s: i64,
    connection: Connection,
    /// When the lease may expire. The channel is closed once it is lost.
    expiry: watch::Receiver<Instant>,
    renewer: JoinHandle<()>,
    /// Set at once when the renewer is aborted.
    is_stopped: AtomicBool,
    /// Whether dropping it leaves it alone.
    is_detached: AtomicBool,
    /// The key of its lock, with the token. They identify the lease in any history.
    key: OnceLock<(Bytes, i64)>,
    /// The epoch of the grant.
    pub(crate) epoch: Epoch,
}

impl KeptLease {
    /// Grants a lease and starts renewing it. The request may be repeated, because an unused lease just expires.
    pub fn grant<'a>(connection: &'a Connection, call: &'a Call, ttl_s: i64) -> Boxed<'a, Result<Self, CallError>> {
        Box::pin(async move {
            let request = LeaseGrantRequest { id: 0, ttl: ttl_s }.encode_to_vec().into();
            let (mut renewed, LeaseGrantResponse { id, ttl, .. }) =
                timed(connection, call, LeaseGrantRequest::PATH, request).await?;
            let epoch = connection.connector.history.epoch();
            let interval = renewal_interval(ttl);
            // A grant that has waited for an election would otherwise count as expired from the start.
            if renewed.elapsed() > interval
                && let (sent, LeaseKeepAliveResponse { ttl: 1.., .. }) = renew(connection, call, id).await?
            {
                renewed = sent;
            }
            let (sender, expiry) = watch::channel(renewed + interval * RENEWALS_PER_TTL);
            let renewing = connection.clone();
            let renewer = tokio::spawn(async move {
                tokio::select! {
                    () = renewing.connector.history.ended(epoch) => {}
                    () = keep_alive(&renewing, id, interval, sender) => {}
                }
            });
            Ok(Self {
                id,
                ttl_s: ttl,
                connection: connection.clone(),
                expiry,
                renewer,
                is_stopped: AtomicBool::new(false),
                is_detached: AtomicBool::new(false),
                key: OnceLock::new(),
                epoch,
            })
        })
    }

    /// Whether the lease may have expired.
    pub fn is_lost(&self) -> bool {
        // After a pause of the process, the renewer may not have run yet.
        self.is_stopped.load(Ordering::Relaxed)
            || self.expiry.has_changed().is_err()
            || *self.expiry.borrow() <= Instant::now()
            || self.connection.connector.history.epoch() != self.epoch
    }

    /// Waits until the lease may have expired.
    pub async fn lost(&self) {
        let mut expiry = self.expiry.clone();
        while expiry.changed().await.is_ok() {}
    }

    /// When the lease may expire, which each renewal updates. The channel is closed once it is lost.
    pub fn expiry(&self) -> watch::Receiver<Instant> {
        self.expiry.clone()
    }

    /// Stops renewing the lease, which then counts as lost.
    pub(crate) fn mark_lost(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.renewer.abort();
    }

    /// Reads a key after each renewal, and lets the lease count as lost once that key has been deleted.
    pub fn depend_on(&self, key: Bytes, create_revision: i64) {
        self.key.get_or_init(|| (key.clone(), create_revision));
        let connection = self.connection.clone();
        let (mut expiry, renewer) = (self.expiry.clone(), self.renewer.abort_handle());
        let call = Call::persistent(Kind::Read, Some(connection.connector.config.request_timeout));
        tokio::spawn(async move {
            while expiry.changed().await.is_ok() {
                match has_key(&connection, &call, key.clone(), create_revision).await {
                    Ok(true) => {}
                    Ok(false) => renewer.abort(),
                    Err(error) => tracing::debug!(cause = %error.cause, "cannot check the key of a lock"),
                }
            }
        });
    }

    /// Stops renewing the lease without revoking it, and returns its ID.
    pub fn detach(&self) -> i64 {
        self.mark_lost();
        self.is_detached.store(true, Ordering::Relaxed);
        self.id
    }

    /// Detaches the lease, and returns the call that revokes it unless it has ended. In another history, the ID may
    /// belong to another client, so only the key of a lock shows that a restore has brought back this lease.
    pub(crate) fn revoke(&self, limit: Duration) -> Boxed<'static, Result<(), CallError>> {
        let id = self.detach();
        let connection = self.connection.clone();
        let granted_in = self.epoch;
        let key = self.key.get().cloned();
        Box::pin(async move {
            let history = &connection.connector.history;
            let call_in = |epoch| Call {
                dependency: Some(Dependency::Revisions(epoch)),
                ..Call::persistent(Kind::Read, Some(limit))
            };
            match revoke(&connection, &call_in(granted_in), id).await {
                Err(_) if history.epoch() != granted_in => {}
                revoked => return revoked,
            }
            let Some((key, token)) = key else { return Ok(()) };
            let call = call_in(history.epoch());
            if has_key(&connection, &call, key, token).await? { revoke(&connection, &call, id).await } else { Ok(()) }
        })
    }
}

impl Drop for KeptLease {
    fn drop(&mut self) {
        self.renewer.abort();
        if self.is_detached.load(Ordering::Relaxed) {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };
        let id = self.id;
        let revoking = self.revoke(self.connection.connector.config.request_timeout);
        runtime.spawn(async move {
            if let Err(error) = revoking.await {
                tracing::debug!(lease = id, cause = %error.cause, "cannot revoke a lease; it will expire");
            }
        });
    }
}

/// How long to wait before the next renewal of a lease.
pub fn renewal_interval(ttl_s: i64) -> Duration {
    Duration::from_secs(ttl_s.clamp(1, u32::MAX.into()).unsigned_abs()) / RENEWALS_PER_TTL
}

/// Renews a lease once, on a stream with one request. Also returns when that was sent.
pub fn renew<'a>(
    connection: &'a Connection,
    call: &'a Call,
    id: i64,
) -> Boxed<'a, Result<(Instant, LeaseKeepAliveResponse), CallError>> {
    let request = LeaseKeepAliveRequest { id }.encode_to_vec().into();
    Box::pin(timed(connection, call, "/etcdserverpb.Lease/LeaseKeepAlive", request))
}

/// Revokes a lease, unless it has ended.
async fn revoke(connection: &Connection, call: &Call, id: i64) -> Result<(), CallError> {
    match connection.call(call, LeaseRevokeRequest { id }).await {
        Err(error) if error.cause.server_error() != Some(ServerError::LeaseNotFound) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn has_key(connection: &Connection, call: &Call, key: Bytes, create_revision: i64) -> Result<bool, CallError> {
    let found = connection.call(call, read_key(key)).await?;
    Ok(found.kvs.iter().any(|pair| pair.create_revision == create_revision))
}

/// Makes a call, and also returns when its successful attempt began.
async fn timed<R: Message + Default>(
    connection: &Connection,
    call: &Call,
    path: &'static str,
    request: Bytes,
) -> Result<(Instant, R), CallError> {
    let request = &request;
    let step = |session: std::sync::Arc<_>| -> Boxed<'_, _> {
        Box::pin(async move {
            let sent = Instant::now();
            // tonic's timeout ends with the headers, which a stream sends before its response.
            let sending = call.send(&session, path, request.clone(), call.attempt_timeout);
            let response = timeout(call.attempt_timeout.unwrap_or(Duration::MAX), sending);
            let response = response.await.map_err(|_| Status::deadline_exceeded("the request timed out"))??;
            Ok((sent, encoded::decode(response)?))
        })
    };
    connection.run(call, &step).await
}

/// Renews a lease until it no longer exists, or until no renewal has succeeded for a whole TTL.
async fn keep_alive(connection: &Connection, id: i64, interval: Duration, expiry: watch::Sender<Instant>) {
    let ttl = interval * RENEWALS_PER_TTL;
    let call = Call { attempt_timeout: Some(ttl / 4), ..Call::persistent(Kind::Read, None) };
    loop {
        let expires = *expiry.borrow();
        sleep_until(expires + interval - ttl).await;
        match timeout_at(expires, renew(connection, &call, id)).await {
            Ok(Ok((sent, response))) if response.ttl > 0 && Instant::now() < expires => {
                expiry.send_replace(sent + ttl);
            }
            Ok(Ok(_)) | Err(_) => return,
            Ok(Err(error)) => {
                tracing::debug!(lease = id, cause = %error.cause, "cannot renew a lease");
                if timeout_at(expires, sleep(interval / 4)).await.is_err() {
                    return;
                }
            }
        }
    }
}

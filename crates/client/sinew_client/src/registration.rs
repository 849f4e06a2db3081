//! A key that exists while its process runs, and returns after an outage.
//!
//! Invariants: only the first write replaces the key of another process, so two processes never take turns. Each write
//! compares the revision that it has read, so it is safe to repeat. The key is removed only by ending a lease.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, PutRequest, TxnRequest};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::lease::Lease;
use crate::options::Consistency;
use crate::raw::requests::{op, owned, read_key, revision};
use crate::raw::{Call, Kind, RETRY_BACKOFF};

const TTL_DEFAULT: Duration = Duration::from_secs(15);
/// The delay after an error.
const ERROR_BACKOFF: Duration = Duration::from_secs(1);
/// If a restore brings the key back with an even older lease, the registration waits for that to expire.
const FORMER_LEASES_MAX: usize = 16;

/// A key that is written again whenever it vanishes or its lease is lost. Dropping it removes the key in the
/// background.
#[derive(Debug)]
#[must_use = "dropping a registration removes its key"]
pub struct Registration {
    state: Arc<Mutex<State>>,
    task: AbortHandle,
    /// Closed when that task has ended.
    is_running: watch::Receiver<()>,
}

#[derive(Debug)]
struct State {
    lease: Arc<Lease>,
    /// Whether the key had that lease when it was last read or written.
    is_written: bool,
    error: Option<Error>,
}

/// The task behind a registration.
struct Registrar {
    client: Client,
    key: Bytes,
    value: Bytes,
    ttl: Duration,
    former_leases: VecDeque<i64>,
    state: Arc<Mutex<State>>,
}

/// What to do about the key of another process.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Foreign {
    Replace,
    Keep,
}

impl Client {
    /// Writes a key that is deleted 15 s after this process has died or lost contact with the cluster, and that returns
    /// when the contact does. If another process replaces the key, this one waits until that key vanishes.
    pub async fn register(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Registration, Error> {
        self.register_with(key, value, TTL_DEFAULT).await
    }

    /// Like [`Client::register`], with another TTL.
    pub async fn register_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Registration, Error> {
        self.register_through(self, owned(key), owned(value), ttl).await
    }

    /// Like [`Client::register_with`], with the options of `first_writer` for the first write.
    #[doc(hidden)]
    pub async fn register_through(
        &self,
        first_writer: &Self,
        key: Bytes,
        value: Bytes,
        ttl: Duration,
    ) -> Result<Registration, Error> {
        first_writer.check_not_nested()?;
        let lease = Arc::new(self.lease(ttl).await?);
        let state = Arc::new(Mutex::new(State { lease, is_written: false, error: None }));
        let former_leases = VecDeque::new();
        let registrar = Registrar { client: self.clone(), key, value, ttl, former_leases, state: Arc::clone(&state) };
        registrar.claim(first_writer, Foreign::Replace).await?;
        let (running, is_running) = watch::channel(());
        let task = tokio::spawn(async move {
            let _running = running;
            registrar.run().await;
        });
        Ok(Registration { state, task: task.abort_handle(), is_running })
    }
}

impl Registration {
    /// Whether the key is this registration's, as far as it knows, and its lease is not lost.
    pub fn is_registered(&self) -> bool {
        let state = self.state.lock();
        state.is_written && !state.lease.is_lost()
    }

    /// Why the last attempt has failed, until one succeeds. Only [`ErrorKind::FenceLost`] ends the attempts.
    pub fn error(&self) -> Option<Error> {
        self.state.lock().error.clone()
    }

    /// Removes the key, unless another process has replaced it. After an error it expires instead.
    pub async fn unregister(self) -> Result<(), Error> {
        self.end().await
    }

    /// Like [`Registration::unregister`], for a shared registration.
    #[doc(hidden)]
    pub async fn end(&self) -> Result<(), Error> {
        self.task.abort();
        // However the task ends, it can then no longer replace the lease.
        while self.is_running.clone().changed().await.is_ok() {}
        let revocation = self.state.lock().lease.revocation();
        revocation.await
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Registrar {
    async fn run(mut self) {
        loop {
            let Err(error) = self.maintain().await else {
                sleep(RETRY_BACKOFF).await;
                continue;
            };
            let kind = error.kind();
            self.on_error(error);
            if kind == ErrorKind::FenceLost {
                return;
            }
            sleep(ERROR_BACKOFF).await;
        }
    }

    /// Restores the lease and the key, and waits until either may have changed.
    async fn maintain(&mut self) -> Result<(), Error> {
        // Dropping it revokes it, which must wait until the key has moved to the new lease.
        let former = self.lease();
        if former.is_lost() {
            let lease = Arc::new(self.client.lease(self.ttl).await?);
            self.former_leases.push_front(former.id());
            self.former_leases.truncate(FORMER_LEASES_MAX);
            let mut state = self.state.lock();
            state.lease = lease;
            state.is_written = false;
        }
        let revision = self.claim(&self.client, Foreign::Keep).await?;
        drop(former);
        let lease = self.lease();
        let mut watch = self.client.watch_range((self.key.clone(), Bytes::new()), Some(revision)).await?;
        tokio::select! {
            biased;
            () = lease.lost() => {}
            event = watch.next() => drop(event?),
        }
        self.state.lock().is_written = false;
        Ok(())
    }

    /// Writes the key if it should, and returns the revision after which to watch it.
    async fn claim(&self, writer: &Client, foreign: Foreign) -> Result<i64, Error> {
        let lease = self.lease().id();
        loop {
            let found = self.client.read(Consistency::Strong, read_key(self.key.clone())).await;
            let found = found.map_err(Error::of_read)?;
            let pair = found.kvs.first();
            let is_own = pair.is_some_and(|pair| pair.lease == lease);
            let is_free = pair.is_none_or(|pair| self.former_leases.contains(&pair.lease));
            if is_own || !is_free && foreign == Foreign::Keep {
                self.on_checked(is_own);
                return Ok(revision(found.header));
            }
            let call = Call { kind: Kind::Read, ..writer.write_call() };
            let request = self.write(pair.map_or(0, |pair| pair.mod_revision), lease);
            let response = self.client.connection().call(&call, request).await.map_err(Error::of_write)?;
            if response.succeeded {
                self.on_checked(true);
                return Ok(self.client.on_response(response.header));
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    fn write(&self, mod_revision: i64, lease: i64) -> TxnRequest {
        let is_unchanged = Compare {
            key: self.key.clone(),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(mod_revision)),
            ..Default::default()
        };
        let put = PutRequest { key: self.key.clone(), value: self.value.clone(), lease, ..Default::default() };
        TxnRequest { compare: vec![is_unchanged], success: vec![op(Request::RequestPut(put))], failure: Vec::new() }
    }

    fn lease(&self) -> Arc<Lease> {
        Arc::clone(&self.state.lock().lease)
    }

    fn on_checked(&self, is_own: bool) {
        if !is_own {
            let key = self.key.escape_ascii();
            tracing::warn!("the registration {key} was replaced by another client, and waits until that key is gone");
        }
        let mut state = self.state.lock();
        state.is_written = is_own;
        state.error = None;
    }

    fn on_error(&self, error: Error) {
        let mut state = self.state.lock();
        if state.error.as_ref().map(Error::kind) != Some(error.kind()) {
            let fate = if error.kind() == ErrorKind::FenceLost { "has ended" } else { "cannot be maintained for now" };
            tracing::warn!("the registration {} {fate}: {error}", self.key.escape_ascii());
        }
        if error.kind() == ErrorKind::NotFound {
            // The lease was revoked, which its next renewal would find only later.
            state.lease.kept.mark_lost();
        }
        state.is_written = false;
        state.error = Some(error);
    }
}

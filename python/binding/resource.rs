//! Leases, locks and registrations, which last until they are released even if Python drops them.
//!
//! Invariant: one that is acquired for a cancelled call is released. It belongs to the process that has acquired it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::prelude::*;
use sinew_client::raw::Boxed;
use sinew_client::{Bytes, Error, ErrorKind, Outcome};
use tokio::sync::watch;

use crate::call::{Call, Cancellation, Output, catching};
use crate::client::Client;
use crate::convert::{Data, Seconds};
use crate::failure::{Class, Failure};
use crate::runtime::Runtime;

/// A lease, which may be that of a lock.
#[pyclass(frozen, module = "sinew._core")]
#[derive(Clone)]
pub(crate) struct Lease {
    runtime: Arc<Runtime>,
    lease: Arc<sinew_client::Lease>,
    /// Whether the application has ended it.
    is_released: Arc<AtomicBool>,
    /// The key, the token and the epoch of its lock.
    #[pyo3(get)]
    lock: Option<(Bytes, i64, u64)>,
}

#[pyclass(frozen, module = "sinew._core")]
#[derive(Clone)]
pub(crate) struct Registration {
    runtime: Arc<Runtime>,
    registration: Arc<sinew_client::Registration>,
    is_closed: watch::Sender<bool>,
}

trait Resource: Output + Clone + Sync {
    /// Waits until it need no longer be kept.
    fn ended(&self) -> impl Future<Output = ()> + Send;

    fn release(&self) -> Boxed<'static, Result<(), Error>>;
}

/// Acquires a resource, and keeps it. `acquire` receives the wait for a cancellation, and may then return none.
fn open<T: Resource, F>(runtime: &Arc<Runtime>, acquire: impl FnOnce(Boxed<'static, ()>) -> F) -> PyResult<Call>
where
    F: Future<Output = Result<Option<T>, Failure>> + Send + 'static,
{
    let (call, completer) = runtime.call(Outcome::NotApplied)?;
    let (cancel, cancellation) = watch::channel(false);
    let acquiring = acquire(Box::pin(cancelled(cancellation.clone())));
    runtime.handle.spawn(async move {
        let acquired = catching(Outcome::NotApplied, acquiring).await;
        let kept = acquired.as_ref().ok().cloned().flatten();
        completer.complete(acquired);
        let Some(resource) = kept else { return };
        tokio::select! {
            () = resource.ended() => {}
            () = cancelled(cancellation.clone()) => if let Err(error) = resource.release().await {
                tracing::warn!("the lease of a cancelled call is left to expire: {error}");
            }
        }
    });
    Ok(call.with(Cancellation::Signal(cancel)))
}

async fn cancelled(mut cancellation: watch::Receiver<bool>) {
    if cancellation.wait_for(|is_cancelled| *is_cancelled).await.is_err() {
        // The result has been taken.
        std::future::pending().await
    }
}

impl Lease {
    fn new(runtime: Arc<Runtime>, lease: sinew_client::Lease, lock: Option<(Bytes, i64, u64)>) -> Self {
        Self { runtime, lease: Arc::new(lease), is_released: Arc::default(), lock }
    }
}

#[pymethods]
impl Lease {
    #[staticmethod]
    fn grant(client: &Client, ttl: Seconds) -> PyResult<Call> {
        let (runtime, client) = client.bind()?;
        let own = Arc::clone(&runtime);
        open(&runtime, async move |_| Ok(Some(Self::new(own, client.lease(ttl.0).await?, None))))
    }

    #[staticmethod]
    fn acquire(client: &Client, name: Data, value: Data, ttl: Seconds, wait: Option<Seconds>) -> PyResult<Call> {
        let (runtime, client) = client.bind()?;
        let own = Arc::clone(&runtime);
        open(&runtime, async move |cancelled| {
            let lock = client.lock_until(name.0, value.0, ttl.0, wait.map(|wait| wait.0), cancelled).await;
            let Some(lock) = lock.map_err(Failure::mapping(ErrorKind::FenceLost, Class::LeaseLost))? else {
                return Ok(None);
            };
            let key = Bytes::copy_from_slice(lock.key());
            let token = lock.token();
            let (lease, epoch) = lock.into_lease();
            Ok(Some(Self::new(own, lease, Some((key, token, epoch.0)))))
        })
    }

    #[getter]
    fn id(&self) -> i64 {
        self.lease.id()
    }

    #[getter]
    fn ttl(&self) -> u64 {
        self.lease.ttl().as_secs()
    }

    fn has_ended(&self) -> bool {
        !self.runtime.is_running() || self.lease.is_lost()
    }

    #[pyo3(name = "ended")]
    fn wait_for_end(&self) -> PyResult<Call> {
        let lease = Arc::clone(&self.lease);
        self.runtime.read(async move {
            lease.lost().await;
            Ok(())
        })
    }

    fn end(&self) {
        if self.runtime.is_running() {
            self.is_released.store(true, Ordering::Relaxed);
            self.lease.detach();
        }
    }

    fn revoke(&self) -> PyResult<Option<Call>> {
        release(&self.runtime, self)
    }
}

impl Resource for Lease {
    async fn ended(&self) {
        self.lease.lost().await;
        if !self.is_released.load(Ordering::Relaxed) {
            let causes = "it was not renewed in time, it or its key was removed, or the cluster has a new history";
            tracing::warn!("lease {:x} is lost: {causes}", self.lease.id());
        }
    }

    fn release(&self) -> Boxed<'static, Result<(), Error>> {
        self.is_released.store(true, Ordering::Relaxed);
        self.lease.revocation()
    }
}

#[pymethods]
impl Registration {
    #[staticmethod]
    fn open(client: &Client, first_writer: &Client, key: Data, value: Data, ttl: Seconds) -> PyResult<Call> {
        let (runtime, client) = client.bind()?;
        let (own, first_writer) = first_writer.bind()?;
        open(&runtime, async move |_| {
            let registration = Arc::new(client.register_through(&first_writer, key.0, value.0, ttl.0).await?);
            Ok(Some(Self { runtime: own, registration, is_closed: watch::Sender::new(false) }))
        })
    }

    #[getter]
    fn is_registered(&self) -> bool {
        self.runtime.is_running() && !*self.is_closed.borrow() && self.registration.is_registered()
    }

    fn close(&self) -> PyResult<Option<Call>> {
        release(&self.runtime, self)
    }
}

impl Resource for Registration {
    async fn ended(&self) {
        drop(self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await);
    }

    fn release(&self) -> Boxed<'static, Result<(), Error>> {
        self.is_closed.send_replace(true);
        let registration = Arc::clone(&self.registration);
        Box::pin(async move { registration.end().await })
    }
}

/// In a forked child there is nothing to do.
fn release(runtime: &Arc<Runtime>, resource: &impl Resource) -> PyResult<Option<Call>> {
    if runtime.is_inherited() {
        return Ok(None);
    }
    let releasing = resource.release();
    runtime.release(async move { Ok(releasing.await?) }).map(Some)
}

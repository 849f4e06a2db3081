//! The attempts of a transaction, whose body Python runs between the steps.
//!
//! Invariant: a write waits for nothing. It is queued, and precedes the next read or the commit, so it is safe while a
//! read of another coroutine is in progress.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use prost::Message as _;
use pyo3::prelude::*;
use sinew_client::binding::{self, Read};
use sinew_client::raw::{Boxed, additions};
use sinew_client::{Addition, Bytes, Counter, Error};

use crate::call::{Call, Output};
use crate::client::Client;
use crate::convert::{Data, Seconds, Selection, entries, entry};
use crate::failure::Failure;
use crate::lock;
use crate::runtime::Runtime;

type Write = Box<dyn FnOnce(&mut sinew_client::Transaction) + Send>;

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Attempts {
    runtime: Arc<Runtime>,
    attempts: Arc<tokio::sync::Mutex<binding::Attempts>>,
}

#[pyclass(frozen, module = "sinew._core")]
#[derive(Clone)]
pub(crate) struct Transaction {
    runtime: Arc<Runtime>,
    shared: Arc<Shared>,
    #[pyo3(get)]
    writer_id: u64,
}

struct Shared {
    /// `None` once it has ended.
    open: tokio::sync::Mutex<Option<sinew_client::Transaction>>,
    /// `None` once it takes no more.
    writes: Mutex<Option<Vec<Write>>>,
    is_interrupted: AtomicBool,
}

#[pymethods]
impl Attempts {
    #[new]
    fn new(client: &Client) -> PyResult<Self> {
        let (runtime, client) = client.bind()?;
        Ok(Self { runtime, attempts: Arc::new(binding::Attempts::new(&client).into()) })
    }

    fn begin(&self) -> Transaction {
        let attempts = self.attempts.try_lock().expect("the previous attempt has finished");
        Transaction::new(Arc::clone(&self.runtime), attempts.begin())
    }

    fn finish(&self, tx: &Transaction) -> PyResult<Call> {
        let attempts = Arc::clone(&self.attempts);
        let ending = tx.end()?;
        self.runtime.write(async move {
            let tx = ending.await?;
            Ok(attempts.lock().await.finish(tx).await?)
        })
    }
}

impl Transaction {
    pub(crate) fn new(runtime: Arc<Runtime>, tx: sinew_client::Transaction) -> Self {
        let writer_id = tx.writer_id();
        let shared =
            Shared { open: Some(tx).into(), writes: Some(Vec::new()).into(), is_interrupted: AtomicBool::new(false) };
        Self { runtime, shared: Arc::new(shared), writer_id }
    }

    fn write(&self, write: impl FnOnce(&mut sinew_client::Transaction) + Send + 'static) -> Result<(), Failure> {
        lock(&self.shared.writes).as_mut().ok_or_else(ended)?.push(Box::new(write));
        Ok(())
    }

    fn read<T: Output>(
        &self,
        read: impl FnOnce(&mut sinew_client::Transaction) -> Boxed<'_, Result<T, Error>> + Send + 'static,
    ) -> PyResult<Call> {
        let shared = Arc::clone(&self.shared);
        self.runtime.read(async move {
            let mut open = shared.open.lock().await;
            let tx = open.as_mut().ok_or_else(ended)?;
            let writes = std::mem::take(lock(&shared.writes).as_mut().ok_or_else(ended)?);
            for write in writes {
                write(tx);
            }
            let result = read(tx).await;
            shared.is_interrupted.store(tx.is_interrupted(), Ordering::Relaxed);
            Ok(result?)
        })
    }

    /// Refuses further operations, and returns the wait for the transaction with all its writes.
    pub(crate) fn end(
        &self,
    ) -> Result<impl Future<Output = Result<sinew_client::Transaction, Failure>> + use<>, Failure> {
        let writes = lock(&self.shared.writes).take().ok_or_else(ended)?;
        let shared = Arc::clone(&self.shared);
        Ok(async move {
            let mut tx = shared.open.lock().await.take().ok_or_else(ended)?;
            for write in writes {
                write(&mut tx);
            }
            Ok(tx)
        })
    }
}

#[pymethods]
impl Transaction {
    #[staticmethod]
    fn of_task(client: &Client, writer_id: u64) -> PyResult<Self> {
        let (runtime, client) = client.bind()?;
        Ok(Self::new(runtime, sinew_client::Transaction::of_task(&client, Some(writer_id))))
    }

    fn entries(&self, keys: Vec<Data>, is_guarded: bool) -> PyResult<Call> {
        let keys = keys.into_iter().map(|key| key.0).collect();
        self.read(move |tx| {
            Box::pin(async move {
                let pairs = tx.read_keys(keys, guard(is_guarded)).await?;
                Ok(pairs.into_iter().map(|pair| pair.map(entry)).collect::<Vec<_>>())
            })
        })
    }

    fn scan(&self, selection: Selection, is_guarded: bool) -> PyResult<Call> {
        let scan = selection.into_scan()?;
        self.read(move |tx| Box::pin(async move { tx.read_range(scan, guard(is_guarded)).await.map(entries) }))
    }

    fn set_id(&self, id: Data, retention: Option<Seconds>) -> PyResult<Call> {
        self.read(move |tx| Box::pin(async move { tx.set_any_id(&id.0, retention.map(|it| it.0)).await }))
    }

    fn add_to_counter(&self, prefix: Data, amount: i64) -> PyResult<Call> {
        self.read(move |tx| Box::pin(async move { Counter::new(prefix.0).add(tx, amount).await }))
    }

    fn counter(&self, prefix: Data) -> PyResult<Call> {
        self.read(move |tx| Box::pin(async move { Counter::new(prefix.0).get_in(tx).await }))
    }

    fn put(&self, key: Data, value: Data, lease: i64) -> PyResult<()> {
        Ok(self.write(move |tx| tx.put_with_lease_id(key.0, value.0, lease))?)
    }

    fn delete(&self, key: Data, is_prefix: bool) -> PyResult<()> {
        Ok(self.write(move |tx| if is_prefix { tx.delete_prefix(key.0) } else { tx.delete(key.0) })?)
    }

    fn add_task(
        &self,
        queue: String,
        id: Option<String>,
        payload: Data,
        delay: Seconds,
        key: String,
        replaces: bool,
    ) -> PyResult<String> {
        let id = id.unwrap_or_else(additions::new_id);
        let addition = Addition::new(payload.0).delay(delay.0).key(key);
        let addition = if replaces { addition.replace(&id) } else { addition.id(&id) };
        let queue = self.runtime.client.opened_queue(queue);
        self.write(move |tx| drop(queue.add_in(tx, addition)))?;
        Ok(id)
    }

    fn cancel_task(&self, queue: String, id: String) -> PyResult<()> {
        let queue = self.runtime.client.opened_queue(queue);
        Ok(self.write(move |tx| queue.cancel_in(tx, id))?)
    }

    fn changes(&self) -> PyResult<Call> {
        let ending = self.end()?;
        self.runtime.read(async move { Ok(Bytes::from(ending.await?.into_request().await?.encode_to_vec())) })
    }

    fn is_interrupted(&self) -> bool {
        self.shared.is_interrupted.load(Ordering::Relaxed)
    }

    fn abort(&self) {
        // This frees its writer ID, even if a traceback keeps the object.
        if lock(&self.shared.writes).take().is_some()
            && let Ok(mut open) = self.shared.open.try_lock()
        {
            *open = None;
        }
    }
}

const fn guard(is_guarded: bool) -> Read {
    if is_guarded { Read::Guarded } else { Read::Unguarded }
}

fn ended() -> Failure {
    Failure::closed("the transaction has ended: use it only inside its function")
}

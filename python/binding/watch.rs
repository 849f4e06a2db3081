//! A watch. A forked child continues it from the same event, at its first use.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use pyo3::prelude::*;
use sinew_client::Bytes;
use sinew_client::raw::requests::prefix_range;

use crate::call::Call;
use crate::client::Client;
use crate::connection::Connection;
use crate::convert::Data;
use crate::failure::Failure;
use crate::lock;
use crate::runtime::Runtime;

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Watch {
    connection: Connection,
    current: Mutex<Current>,
    is_closed: AtomicBool,
}

struct Current {
    runtime: Arc<Runtime>,
    watch: sinew_client::Watch,
}

impl Watch {
    /// The watch of this process.
    fn current(&self) -> PyResult<MutexGuard<'_, Current>> {
        let mut current = lock(&self.current);
        if current.runtime.is_inherited() && !self.is_closed.load(Ordering::Relaxed) {
            let runtime = self.connection.runtime()?;
            if runtime.is_running() {
                let _entered = runtime.handle.enter();
                current.watch = current.watch.continued_with(&runtime.client);
            }
            current.runtime = runtime;
        }
        Ok(current)
    }
}

#[pymethods]
impl Watch {
    #[staticmethod]
    fn open(client: &Client, key: Data, is_prefix: bool, start_revision: i64) -> PyResult<Call> {
        let connection = client.connection.clone();
        let runtime = connection.runtime()?;
        let range = if is_prefix { prefix_range(&key.0) } else { (key.0, Bytes::new()) };
        let after = (start_revision > 0).then(|| start_revision - 1);
        client.read(async move |client| {
            let watch = client.watch_range(range, after).await?;
            Ok(Self { connection, current: Mutex::new(Current { runtime, watch }), is_closed: AtomicBool::new(false) })
        })
    }

    fn take(&self) -> PyResult<Option<(Bytes, Option<Bytes>, i64)>> {
        let next = self.current()?.watch.try_next();
        match next {
            Some(Ok(event)) => Ok(Some((event.key, event.value, event.revision))),
            _ if !self.is_open() => Err(Failure::closed("the watch is closed").into()),
            Some(Err(error)) => Err(Failure::from(error).into()),
            None => Ok(None),
        }
    }

    fn ready(&self) -> PyResult<Call> {
        let current = self.current()?;
        let runtime = Arc::clone(&current.runtime);
        let ready = current.watch.ready();
        drop(current);
        runtime.read(async move {
            ready.await;
            Ok(())
        })
    }

    fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed) && lock(&self.current).runtime.is_running()
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        lock(&self.current).watch.stop();
    }
}

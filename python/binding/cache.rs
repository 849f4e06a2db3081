//! A cache. A forked child loads its own copy at its first use, and has the inherited one meanwhile.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use pyo3::prelude::*;
use pyo3::types::PyDict;
use sinew_client::raw::lock_queue;
use sinew_client::{Bytes, KeyValue};
use tokio::time::{Instant, timeout, timeout_at};

use crate::call::Call;
use crate::client::Client;
use crate::convert::{Data, Entry, Seconds, entry};
use crate::failure::{Class, Failure};
use crate::lock;
use crate::runtime::Runtime;

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Cache {
    client: Client,
    current: Mutex<Arc<Current>>,
    is_closed: AtomicBool,
}

struct Current {
    runtime: Arc<Runtime>,
    cache: sinew_client::Cache,
    /// Until when reads wait for the first load in a child.
    loading_until: Mutex<Option<Instant>>,
}

impl Cache {
    /// The cache of this process.
    fn current(&self) -> PyResult<Arc<Current>> {
        let mut current = lock(&self.current);
        if current.runtime.is_inherited() && !self.is_closed.load(Ordering::Relaxed) {
            let runtime = self.client.connection.runtime()?;
            if runtime.is_running() {
                let cache = {
                    let _entered = runtime.handle.enter();
                    current.cache.continued_with(&runtime.client)
                };
                let limit = self.client.timeout().min(self.client.connection.failover);
                *current =
                    Arc::new(Current { runtime, cache, loading_until: Mutex::new(Some(Instant::now() + limit)) });
            }
        }
        Ok(Arc::clone(&current))
    }

    fn open_current(&self) -> PyResult<Arc<Current>> {
        let current = self.current()?;
        if self.is_closed.load(Ordering::Relaxed) || !current.runtime.is_running() {
            return Err(closed().into());
        }
        Ok(current)
    }

    fn read<T>(&self, read: impl FnOnce(&BTreeMap<Bytes, KeyValue>) -> T) -> PyResult<T> {
        Ok(self.open_current()?.cache.read(read).map_err(Failure::from)?)
    }
}

#[pymethods]
impl Cache {
    #[staticmethod]
    fn open(client: &Client, prefix: Data) -> PyResult<Call> {
        let own = client.clone();
        let runtime = client.connection.runtime()?;
        client.read(async move |client| {
            let current = Current { runtime, cache: client.cache(prefix.0).await?, loading_until: Mutex::default() };
            Ok(Self { client: own, current: Mutex::new(Arc::new(current)), is_closed: AtomicBool::new(false) })
        })
    }

    fn loading(&self) -> PyResult<Option<Call>> {
        let current = self.current()?;
        let Some(deadline) = *lock(&current.loading_until) else { return Ok(None) };
        let runtime = Arc::clone(&current.runtime);
        let loading = async move {
            // In an outage, reads get the inherited copy.
            drop(timeout_at(deadline, current.cache.loaded()).await);
            *lock(&current.loading_until) = None;
            Ok(())
        };
        runtime.read(loading).map(Some)
    }

    fn get(&self, key: Data) -> PyResult<Option<Bytes>> {
        self.read(|pairs| Some(pairs.get(&key.0)?.value.clone()))
    }

    fn count(&self) -> PyResult<usize> {
        self.read(BTreeMap::len)
    }

    fn snapshot<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let pairs: Vec<_> = self.read(|pairs| pairs.values().map(|it| (it.key.clone(), it.value.clone())).collect())?;
        let snapshot = PyDict::new(py);
        for (key, value) in pairs {
            snapshot.set_item(key, value)?;
        }
        Ok(snapshot)
    }

    fn holder(&self, name: Data) -> PyResult<Option<Entry>> {
        self.read(|pairs| lock_queue::holder(&name.0, pairs.values()).cloned().map(entry))
    }

    #[getter]
    fn revision(&self) -> PyResult<i64> {
        Ok(self.current()?.cache.revision())
    }

    #[getter]
    fn age(&self) -> PyResult<f64> {
        Ok(self.current()?.cache.age().as_secs_f64())
    }

    #[getter]
    fn version(&self) -> PyResult<u64> {
        Ok(self.current()?.cache.read_version())
    }

    fn changed(&self, version: u64) -> PyResult<Call> {
        let current = self.open_current()?;
        let cache = current.cache.clone();
        current.runtime.read(async move {
            cache.changed(version).await;
            Ok(())
        })
    }

    fn reached(&self, revision: i64, limit: Option<Seconds>) -> PyResult<Call> {
        let current = self.open_current()?;
        let cache = current.cache.clone();
        let limit = limit.map_or(self.client.timeout(), |limit| limit.0);
        current.runtime.read(async move {
            let Ok(is_reached) = timeout(limit, cache.reaches(revision)).await else {
                cache.read(|_| ())?;
                let message =
                    format!("the cache lacks revision {revision}, and is {:.1} s old", cache.age().as_secs_f64());
                return Err(Failure::new(Class::Timeout, message));
            };
            is_reached.ok_or_else(closed)
        })
    }

    fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed) && lock(&self.current).runtime.is_running()
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        lock(&self.current).cache.stop();
    }
}

fn closed() -> Failure {
    Failure::closed("the cache is closed")
}

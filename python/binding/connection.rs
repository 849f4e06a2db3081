//! A connection to a cluster, which opens a runtime in each process that uses it.

use std::collections::HashMap;
use std::ffi::OsString;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use sinew_client::Builder;

use crate::call::Call;
use crate::convert::Seconds;
use crate::failure::Failure;
use crate::lock;
use crate::runtime::Runtime;

/// The longest timeout that the client accepts.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

#[pyclass(frozen, module = "sinew._core")]
#[derive(Clone)]
pub(crate) struct Connection {
    builder: Arc<Builder>,
    pub(crate) failover: Duration,
    current: Arc<Mutex<Arc<Runtime>>>,
}

impl Connection {
    /// The runtime of this process. It is closed if the connection is.
    pub(crate) fn runtime(&self) -> PyResult<Arc<Runtime>> {
        let mut current = lock(&self.current);
        if current.is_inherited() && !current.is_closed() {
            *current = Runtime::start(&self.builder, Some(&current.client))?;
        }
        Ok(Arc::clone(&current))
    }

    /// The runtime that was used last, which may be inherited.
    pub(crate) fn last_runtime(&self) -> Arc<Runtime> {
        Arc::clone(&lock(&self.current))
    }
}

#[pymethods]
impl Connection {
    #[new]
    fn new(variables: HashMap<String, OsString>, timeout: Seconds, failover: Seconds, spreads: bool) -> PyResult<Self> {
        let failover = failover.0.min(TIMEOUT_MAX);
        let builder = Builder::from_variables(|name| variables.get(name).cloned());
        let builder = builder.map_err(|error| PyValueError::new_err(error.to_string()))?;
        let builder = builder.timeout(timeout.0.min(TIMEOUT_MAX)).failover(failover).connect_timeout(failover);
        let builder = builder.spread(spreads).with_grpc_sockets();
        let current = Arc::new(Mutex::new(Runtime::start(&builder, None)?));
        Ok(Self { builder: Arc::new(builder), failover, current })
    }

    fn establish(&self) -> PyResult<Call> {
        let runtime = self.runtime()?;
        let client = runtime.client.clone();
        let builder = Arc::clone(&self.builder);
        runtime.read(async move { builder.establish(&client).await.map_err(Failure::from) })
    }

    fn close(&self, py: Python<'_>) {
        self.last_runtime().close(py);
    }

    #[getter]
    fn revision(&self) -> i64 {
        self.last_runtime().client.session_revision()
    }

    #[getter]
    fn epoch(&self) -> u64 {
        self.last_runtime().client.epoch().0
    }

    /// Starts a write that panics.
    #[cfg(debug_assertions)]
    fn panic(&self) -> PyResult<Call> {
        self.runtime()?.write::<()>(async { panic!("a planted defect") })
    }
}

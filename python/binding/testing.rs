//! The server of `sinew.testing`.

use std::sync::Mutex;

use pyo3::prelude::*;
use sinew_client::testing;

use crate::lock;

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Server {
    #[pyo3(get)]
    endpoint: String,
    server: Mutex<Option<testing::Server>>,
    /// The process that has started it. A forked child must not stop it.
    owner: u32,
}

#[pymethods]
impl Server {
    #[new]
    fn new(python: Python<'_>) -> PyResult<Self> {
        let server = python.detach(testing::Server::start)?;
        Ok(Self { endpoint: server.endpoint().to_owned(), server: Mutex::new(Some(server)), owner: std::process::id() })
    }

    fn close(&self) {
        let server = lock(&self.server).take();
        if self.owner != std::process::id() {
            std::mem::forget(server);
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.close();
    }
}

//! A connection with options, and its calls on keys.

use std::sync::Arc;
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use sinew_client::raw::history::Epoch;
use sinew_client::{Ack, CommitProtocol, Consistency, Counter, Isolation};

use crate::call::{Call, Output};
use crate::connection::Connection;
use crate::convert::{Data, Seconds, Selection, entries, entry};
use crate::failure::{Class, Failure};
use crate::runtime::Runtime;

#[pyclass(frozen, module = "sinew._core")]
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) connection: Connection,
    /// Only its options are used, because its connection may be inherited.
    template: sinew_client::Client,
}

/// The attributes of `sinew._options.Options`.
#[derive(FromPyObject)]
struct Options {
    timeout: Seconds,
    consistency: String,
    commit: Option<String>,
    ack: String,
    isolation: String,
    records: Option<Data>,
    settle: bool,
    fences: Vec<(Data, i64)>,
    lock_epoch: Option<u64>,
    is_nested: bool,
}

/// The pages of a list.
#[pyclass(frozen, module = "sinew._core")]
struct Pages {
    runtime: Arc<Runtime>,
    pages: Arc<tokio::sync::Mutex<sinew_client::Pages>>,
}

impl Client {
    /// The runtime of this process, and a handle to its connection with these options.
    pub(crate) fn bind(&self) -> PyResult<(Arc<Runtime>, sinew_client::Client)> {
        let runtime = self.connection.runtime()?;
        let client = runtime.client.with_options_of(&self.template);
        Ok((runtime, client))
    }

    /// See [`Runtime::read`].
    pub(crate) fn read<T: Output, F>(&self, start: impl FnOnce(sinew_client::Client) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let (runtime, client) = self.bind()?;
        runtime.read(start(client))
    }

    /// See [`Runtime::write`].
    pub(crate) fn write<T: Output, F>(&self, start: impl FnOnce(sinew_client::Client) -> F) -> PyResult<Call>
    where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let (runtime, client) = self.bind()?;
        runtime.write(start(client))
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.template.timeout()
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(connection: &Connection, options: Options) -> PyResult<Self> {
        Ok(Self { connection: connection.clone(), template: options.apply(&connection.last_runtime().client)? })
    }

    fn get(&self, key: Data, revision: i64) -> PyResult<Call> {
        self.read(async move |client| Ok(at(client, revision).get(key.0).await?))
    }

    fn entry(&self, key: Data, revision: i64) -> PyResult<Call> {
        self.read(async move |client| Ok(at(client, revision).entry(key.0).await?.map(entry)))
    }

    fn count(&self, prefix: Data, revision: i64) -> PyResult<Call> {
        self.read(async move |client| Ok(at(client, revision).count(prefix.0).await?))
    }

    fn pages(&self, selection: Selection, revision: i64) -> PyResult<Pages> {
        let (runtime, client) = self.bind()?;
        let pages = at(client, revision).scan_pages(selection.into_scan()?);
        Ok(Pages { runtime, pages: Arc::new(pages.into()) })
    }

    fn put(&self, key: Data, value: Data, lease: i64) -> PyResult<Call> {
        self.write(async move |client| Ok(client.send_put(key.0, value.0, lease).await?))
    }

    fn delete(&self, key: Data, is_prefix: bool) -> PyResult<Call> {
        self.write(async move |client| {
            Ok(if is_prefix { client.delete_prefix(key.0).await? } else { client.delete(key.0).await?.into() })
        })
    }

    fn outcome(&self, id: Data, retention: Option<Seconds>) -> PyResult<Call> {
        self.write(async move |client| Ok(client.any_outcome(&id.0, retention.map(|it| it.0)).await?))
    }

    fn counter(&self, prefix: Data) -> PyResult<Call> {
        self.read(async move |client| Ok(Counter::new(prefix.0).get(&client).await?))
    }

    fn leader(&self, name: Data) -> PyResult<Call> {
        self.read(async move |client| Ok(client.holder(&name.0).await?.map(entry)))
    }
}

#[pymethods]
impl Pages {
    fn next(&self) -> PyResult<Call> {
        let pages = Arc::clone(&self.pages);
        self.runtime.read(async move {
            let mut pages = pages.lock().await;
            let page = pages.next().await?.map_or_default(entries);
            Ok((page, pages.has_more()))
        })
    }
}

impl Options {
    fn apply(self, base: &sinew_client::Client) -> PyResult<sinew_client::Client> {
        let mut client = with_level(&base.with_timeout(self.timeout.0), &self.consistency)?;
        client = client.with_isolation(match &*self.isolation {
            "serializable" => Isolation::Serializable,
            "snapshot" => Isolation::Snapshot,
            other => {
                let message = format!("the isolation level must be serializable or snapshot, not '{other}'");
                return Err(PyValueError::new_err(message));
            }
        });
        client = client.with_ack(match &*self.ack {
            "majority" => Ack::Majority,
            "all" => Ack::All,
            other => return Err(invalid("ack", other, "expected majority or all")),
        });
        if let Some(protocol) = self.commit.as_deref() {
            client = client.with_commit_protocol(match protocol {
                "parallel" => CommitProtocol::Parallel,
                "two-phase" => CommitProtocol::TwoPhase,
                "three-phase" => CommitProtocol::ThreePhase,
                other => return Err(invalid("commit", other, "expected parallel, two-phase or three-phase")),
            });
        }
        if let Some(Data(prefix)) = self.records {
            client = client.with_records(prefix);
        }
        if !self.settle {
            client = client.without_settling();
        }
        for (Data(key), token) in self.fences {
            client = client.with_fence(key, token);
        }
        if let Some(epoch) = self.lock_epoch {
            client = client.locked_in(Epoch(epoch));
        }
        Ok(if self.is_nested { client.nested() } else { client })
    }
}

fn with_level(client: &sinew_client::Client, level: &str) -> PyResult<sinew_client::Client> {
    if level == "session" {
        return Ok(client.with_consistency(Consistency::Session));
    }
    Ok(match level.parse().map_err(|reason| invalid("consistency", level, reason))? {
        base::Consistency::Strong => client.with_consistency(Consistency::Strong),
        base::Consistency::Bounded(age) => client.with_consistency(Consistency::Bounded(age)),
        base::Consistency::Session(revision) => client.with_consistency(Consistency::Session).with_session(revision.0),
        // Each read has its own revision.
        base::Consistency::Snapshot => client.with_consistency(Consistency::Snapshot(0)),
        base::Consistency::Eventual => client.with_consistency(Consistency::Eventual),
    })
}

/// The error with which a server would refuse the metadata of an option.
fn invalid(option: &str, value: &str, reason: &str) -> PyErr {
    Failure::new(Class::Error, format!("the option {option} (sinew-{option}) cannot be '{value}': {reason}")).into()
}

fn at(client: sinew_client::Client, revision: i64) -> sinew_client::Client {
    if revision == 0 { client } else { client.at_revision(revision) }
}

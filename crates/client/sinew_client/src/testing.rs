//! Helps to test a program against a real server.
//!
//! ```no_run
//! # use sinew_client::{Addition, BoxError, QueueSettings, testing::Server};
//! # async fn example() -> Result<(), BoxError> {
//! let server = Server::start()?;
//! let mail = server.connect().await?.queue("mail", QueueSettings::default()).await?;
//! mail.add(Addition::new("ann")).await?;
//! let mut sent = Vec::new();
//! mail.drain(async |task| {
//!     sent.push(task.payload.clone());
//!     Ok(task.done(""))
//! })
//! .await?;
//! assert_eq!(sent, ["ann"]);
//! # Ok(())
//! # }
//! ```
//!
//! Invariant: a server ends with its handle, or else with the process that has started it.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader};
use std::path::PathBuf;
use std::pin::pin;
use std::process::{Child, Command, Stdio};

use tokio::sync::{Notify, mpsc, oneshot};

use crate::binding::Ending;
use crate::worker::with_sources;
use crate::{BoxError, Client, Error, Finished, Queue, Tally, Task};

/// Names the program to run instead of the `sinew` in `PATH`.
const PROGRAM_VARIABLE: &str = "SINEW_BINARY";
/// Another process may take a free port before the server does.
const STARTS_MAX: usize = 3;

/// An empty cluster of one member on a free port. Dropping it stops the server, and deletes its data.
#[derive(Debug)]
pub struct Server {
    process: Child,
    endpoint: String,
    directory: Option<PathBuf>,
}

impl Server {
    /// Starts the program in the variable `SINEW_BINARY`, or else the `sinew` in `PATH`, and waits until it is ready.
    pub fn start() -> io::Result<Self> {
        Self::start_program(std::env::var_os(PROGRAM_VARIABLE).unwrap_or_else(|| "sinew".into()))
    }

    /// Like [`Server::start`], with this program.
    pub fn start_program(program: impl Into<OsString>) -> io::Result<Self> {
        let program = program.into();
        for _ in 0..STARTS_MAX {
            let mut command = Command::new(&program);
            command.args(["demo", "--nodes", "1", "--base-port", "0", "-w", "json", "--until-eof"]);
            let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(|error| {
                let advice = format!("install Sinew, or set {PROGRAM_VARIABLE} to its path");
                io::Error::new(error.kind(), format!("cannot run {}: {error}; {advice}", program.display()))
            })?;
            let mut server = Self { process, endpoint: String::new(), directory: None };
            if server.read_address()? {
                return Ok(server);
            }
        }
        Err(io::Error::other(format!("{} has not started, or is older than 0.7: see its output", program.display())))
    }

    /// Its address, for [`Client::builder`] or the variable `ETCDCTL_ENDPOINTS`.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// A client with the default settings.
    pub async fn connect(&self) -> Result<Client, Error> {
        Client::builder([self.endpoint.as_str()]).connect().await
    }

    /// Returns false if the server has exited instead.
    fn read_address(&mut self) -> io::Result<bool> {
        let output = self.process.stdout.take().expect("standard output is piped");
        let Some(line) = BufReader::new(output).lines().next().transpose()? else { return Ok(false) };
        let ready: serde_json::Value = serde_json::from_str(&line)?;
        let endpoint =
            ready["endpoints"][0].as_str().ok_or_else(|| io::Error::other(format!("no endpoint in {line}")))?;
        endpoint.clone_into(&mut self.endpoint);
        self.directory = ready["data_dir"].as_str().map(PathBuf::from);
        Ok(true)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let stopped = self.process.kill().and_then(|()| self.process.wait());
        let deleted = stopped.and_then(|_| self.directory.take().map_or(Ok(()), std::fs::remove_dir_all));
        if let Err(error) = deleted {
            tracing::warn!(%error, "cannot stop a test server, or delete its data");
        }
    }
}

impl Queue {
    /// Runs one task at a time within the caller's future, until none is ready or running. So the handler may borrow,
    /// and its panics reach the test. The first failed run ends the call with its error.
    pub async fn drain(
        &self,
        mut handler: impl AsyncFnMut(Task) -> Result<Finished, BoxError>,
    ) -> Result<Tally, BoxError> {
        let (assignments, mut runs) = mpsc::unbounded_channel();
        let assign = move |task| {
            let (reporter, report) = oneshot::channel::<Finished>();
            // If the caller's future has ended, there is no report.
            let _ = assignments.send((task, reporter));
            async { Ok(report.await?) }
        };
        let has_failed = Notify::new();
        let mut emptied = Ok(());
        let stop = async {
            tokio::select! {
                result = self.emptied() => emptied = result,
                () = has_failed.notified() => {}
            }
        };
        let mut failure: Option<BoxError> = None;
        let serve = async {
            while let Some((task, reporter)) = runs.recv().await {
                let finished = if failure.is_some() {
                    // Only now, because a failure in a stopping worker would use up no attempt.
                    has_failed.notify_one();
                    Ending::Released.into()
                } else {
                    handler(task)
                        .await
                        .unwrap_or_else(|error| Ending::Failed(with_sources(&**failure.insert(error))).into())
                };
                if let Some(error) = finished.error() {
                    failure.get_or_insert_with(|| error.into());
                }
                // This fails only if the run has been stopped.
                let _ = reporter.send(finished);
            }
            std::future::pending().await
        };
        let tally = tokio::select! {
            biased;
            tally = pin!(self.work_until(stop, 1, assign)) => tally?,
            never = serve => never,
        };
        emptied?;
        failure.map_or(Ok(tally), Err)
    }
}

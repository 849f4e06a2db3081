//! What the tests of edges share: their processes, and a relay that cuts their links.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use api::etcdserverpb::RangeRequest;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tonic::Status;

use crate::support::background::Background;
use crate::support::cli::Cli;
use crate::support::client::{Client, get_request, revision, with_metadata};
use crate::support::cluster::show_tail;
use crate::support::http;
use crate::support::ports::free_port;
use crate::support::scenario::eventually;

/// A process of `sinew edge`. It is killed when this is dropped.
pub(crate) struct Edge {
    pub(crate) port: u16,
    pub(crate) flags: Vec<String>,
    folder: tempfile::TempDir,
    process: Option<Background>,
}

impl Edge {
    /// Lays out an edge without starting it.
    pub(crate) fn prepare(upstream: &str, flags: &[&str]) -> Self {
        let (port, folder) = (free_port(), tempfile::tempdir().expect("a temporary folder"));
        let own = [format!("--upstream={upstream}"), format!("--listen-client-urls=http://127.0.0.1:{port}")];
        let flags = own.into_iter().chain(flags.iter().map(|flag| (*flag).to_owned())).collect();
        Self { port, flags, folder, process: None }
    }

    /// Starts an edge, and waits until it follows its upstream.
    pub(crate) async fn start(upstream: &str, flags: &[&str]) -> Self {
        let mut edge = Self::prepare(upstream, flags);
        edge.restart();
        edge.wait_status("/readyz", 200).await;
        edge
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// The command that runs the edge on a directory.
    pub(crate) fn command(&self, data_dir: &Path) -> Cli {
        Cli::new(["edge"]).args(&self.flags).arg("--data-dir").arg(data_dir)
    }

    pub(crate) fn restart(&mut self) {
        assert!(self.process.is_none(), "the edge is running");
        self.process = Some(self.command(&self.data_dir()).log_to(&self.folder.path().join("log")).spawn_split());
    }

    /// kill -9.
    pub(crate) fn kill(&mut self) {
        self.process.take().expect("the edge is running").kill();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.process.as_ref().expect("the edge is running").signal(signal);
    }

    /// Sends SIGTERM, and waits for the end of the process.
    pub(crate) async fn terminate(&mut self) -> ExitStatus {
        self.process.take().expect("the edge is running").stop(Signal::TERM).await
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(&self.endpoint())
    }

    pub(crate) fn output(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Waits until a GET of `path` has this status.
    pub(crate) async fn wait_status(&self, path: &str, expected: u16) {
        eventually(path, || async {
            let (status, body) = get(self.port, path).await?;
            if status == expected { Ok(()) } else { Err(format!("{status} {body}")) }
        })
        .await;
    }

    /// Waits until a metric satisfies a condition.
    pub(crate) async fn wait_metric(&self, name: &str, holds: impl Fn(f64) -> bool) {
        eventually(name, || async {
            let value = metric(self.port, name).await?;
            if holds(value) { Ok(()) } else { Err(value.to_string()) }
        })
        .await;
    }

    pub(crate) async fn metric(&self, name: &str) -> f64 {
        metric(self.port, name).await.expect("a metric")
    }
}

impl Drop for Edge {
    fn drop(&mut self) {
        if self.process.is_some() {
            self.kill();
        }
        if std::thread::panicking() {
            show_tail(&self.endpoint(), &self.folder.path().join("log"));
        }
    }
}

/// A GET that does not block the relays.
async fn get(port: u16, path: &str) -> Result<(u16, String), String> {
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || http::get(port, &path))
        .await
        .expect("a thread")
        .map_err(|error| error.to_string())
}

/// The value of a metric without labels, of an edge or a member.
pub(crate) async fn metric(port: u16, name: &str) -> Result<f64, String> {
    let (_, text) = get(port, "/metrics").await?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.ok_or_else(|| format!("no {name}"))
}

/// The result of reading one key.
#[derive(Debug)]
pub(crate) struct Read {
    /// Empty if the key does not exist.
    pub(crate) value: String,
    pub(crate) revision: i64,
    /// Present if a copy served the read.
    pub(crate) staleness: Option<Duration>,
}

/// Reads a key at a consistency level.
pub(crate) async fn read(client: &Client, level: &str, key: &str) -> Result<Read, Status> {
    read_at(client, level, key, 0).await
}

/// The same at a revision.
pub(crate) async fn read_at(client: &Client, level: &str, key: &str, at: i64) -> Result<Read, Status> {
    let request = with_metadata("sinew-consistency", level, RangeRequest { revision: at, ..get_request(key) });
    let (metadata, response, _) = client.kv().range(request).await?.into_parts();
    let staleness = metadata.get("sinew-staleness-ms").map(|ms| ms.to_str().expect("text").parse().expect("a number"));
    Ok(Read {
        value: response.kvs.first().map_or_default(|pair| String::from_utf8_lossy(&pair.value).into_owned()),
        revision: revision(response.header.as_ref()),
        staleness: staleness.map(Duration::from_millis),
    })
}

/// What a relay does with its connections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Open,
    /// Closes them, and new ones too.
    Cut,
    /// Passes requests on, and holds responses back.
    Mute,
}

/// A TCP relay in front of a server.
pub(crate) struct Relay {
    pub(crate) endpoint: String,
    mode: watch::Sender<Mode>,
}

impl Relay {
    pub(crate) async fn to(target: String) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port for a relay");
        let endpoint = listener.local_addr().expect("a bound port").to_string();
        let (mode, modes) = watch::channel(Mode::Open);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(carry(client, target.clone(), modes.clone()));
            }
        });
        Self { endpoint, mode }
    }

    pub(crate) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }
}

async fn carry(client: TcpStream, target: String, mut modes: watch::Receiver<Mode>) -> std::io::Result<()> {
    let server = TcpStream::connect(target).await?;
    [&client, &server].into_iter().try_for_each(|stream| stream.set_nodelay(true))?;
    let ((mut requests, mut to_client), (mut responses, mut to_server)) = (client.into_split(), server.into_split());
    let mut gate = modes.clone();
    let back = async {
        let mut bytes = Vec::with_capacity(64 * 1024);
        while responses.read_buf(&mut bytes).await? > 0 && gate.wait_for(|mode| *mode == Mode::Open).await.is_ok() {
            to_client.write_all(&bytes).await?;
            bytes.clear();
        }
        Ok(())
    };
    tokio::select! {
        biased;
        _ = modes.wait_for(|mode| *mode == Mode::Cut) => Ok(()),
        ended = tokio::io::copy(&mut requests, &mut to_server) => ended.map(drop),
        ended = back => ended,
    }
}

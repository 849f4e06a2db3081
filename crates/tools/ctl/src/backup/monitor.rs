//! Shows the progress and the failures of `backup run`: to the cluster, for `sinew status`, and at `/metrics` and
//! `/readyz`.
//!
//! Invariant: only a state that can be restored counts as progress, so segments without a snapshot do not.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1::CopyProgress;
use archive::{Mark, time};
use bytes::Bytes;
use connect::Failure;
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::LAG_MS_MAX;
use super::process::{Backoff, POLL_INTERVAL, Process};
use crate::duties::Duty;
use crate::store::Error;

/// The bounds of the HTTP server. Each connection serves one request.
const CONNECTIONS_MAX: usize = 32;
const BACKLOG: u32 = 128;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default, Clone, Copy)]
struct Values {
    restorable: Mark,
    failures: u64,
    gaps: u64,
    failing_duties: u64,
}

/// The metrics of the process.
#[derive(Default, Clone)]
pub(super) struct Metrics(Arc<Mutex<Values>>);

impl Metrics {
    /// Starts serving them at these URLs.
    pub(super) async fn listen(urls: &[String]) -> Result<Self, Failure> {
        let metrics = Self::default();
        for url in urls {
            let parsed = url.parse::<Uri>().ok().filter(|url| url.scheme_str() == Some("http") && url.port().is_some());
            let invalid =
                || Failure::Usage(format!("--listen-metrics-urls: {url:?} is not like http://127.0.0.1:2382"));
            let address = parsed.and_then(|url| url.into_parts().authority).ok_or_else(invalid)?;
            let ports = urls.iter().map(|other| other.parse::<Uri>().ok()?.port_u16());
            let is_port_shared = ports.filter(|port| *port == address.port_u16()).count() > 1;
            let listener = bind(address.as_str(), is_port_shared).await;
            let listener = listener.map_err(|error| Failure::Request(format!("cannot listen at {url}: {error}")))?;
            tokio::spawn(metrics.clone().serve(listener));
        }
        Ok(metrics)
    }

    pub(super) fn count_failure(&self) {
        self.0.lock().failures += 1;
    }

    pub(super) fn count_gap(&self) {
        self.0.lock().gaps += 1;
    }

    async fn serve(self, listener: TcpListener) {
        let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(permit) = Arc::clone(&connections).acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let metrics = self.clone();
            let service = service_fn(move |request| std::future::ready(metrics.respond(request.uri().path())));
            let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
            // A connection that fails concerns only its client.
            tokio::spawn(async move { drop((timeout(CONNECTION_TIMEOUT, connection).await, permit)) });
        }
    }

    fn respond(&self, path: &str) -> hyper::http::Result<Response<Full<Bytes>>> {
        let values = *self.0.lock();
        let (status, text) = match path {
            "/metrics" => (StatusCode::OK, render(values)),
            "/readyz" if lag_ms(values.restorable, time::now_ms()) <= LAG_MS_MAX => (StatusCode::OK, "ok\n".to_owned()),
            "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "no recent state is restorable\n".to_owned()),
            _ => (StatusCode::NOT_FOUND, "not found\n".to_owned()),
        };
        Response::builder().status(status).header(header::CONTENT_TYPE, "text/plain; version=0.0.4").body(text.into())
    }
}

/// As on a member, either wildcard accepts IPv4 and IPv6, unless another URL has the port or the machine lacks IPv6.
async fn bind(address: &str, is_port_shared: bool) -> io::Result<TcpListener> {
    if let Ok(parsed) = address.parse::<SocketAddr>()
        && parsed.ip().is_unspecified()
        && (parsed.is_ipv6() || !is_port_shared)
        && let Ok(listener) = bind_ipv6_wildcard(parsed.port(), is_port_shared)
    {
        return Ok(listener);
    }
    TcpListener::bind(address).await
}

fn bind_ipv6_wildcard(port: u16, is_ipv6_only: bool) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    socket.set_reuseaddr(true)?;
    SockRef::from(&socket).set_only_v6(is_ipv6_only)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

fn render(Values { restorable, failures, gaps, failing_duties }: Values) -> String {
    [
        (
            "restorable_timestamp_seconds",
            "gauge",
            "The time of the newest restorable state.",
            restorable.unix_ms / 1000,
        ),
        ("restorable_revision", "gauge", "The newest restorable revision.", restorable.revision.unsigned_abs()),
        ("failures_total", "counter", "Steps that failed and were retried.", failures),
        ("gaps_total", "counter", "Gaps that this process has recorded.", gaps),
        ("failing_duties", "gauge", "Duties that keep failing, such as taking snapshots.", failing_duties),
    ]
    .map(|(name, kind, help, value)| {
        let name = format!("sinew_backup_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
    })
    .concat()
}

/// A time in the future says nothing about the present, so it counts as a lag too.
const fn lag_ms(mark: Mark, now_ms: u64) -> u64 {
    now_ms.abs_diff(mark.unix_ms)
}

pub(super) async fn run(process: &Process<'_>) -> ! {
    // The metrics must not wait for a cluster that does not respond.
    tokio::select! {
        never = update_metrics(process) => never,
        never = report_changes(process) => never,
    }
}

async fn update_metrics(process: &Process<'_>) -> ! {
    let mut had_disagreement = false;
    loop {
        let disagreement = process.clock.disagreement();
        let failing = process.duties.borrow().failing().count() + disagreement.iter().count();
        process.metrics.0.lock().failing_duties = failing as u64;
        if !std::mem::replace(&mut had_disagreement, disagreement.is_some())
            && let Some(disagreement) = disagreement
        {
            warn!("the backup {disagreement}");
        }
        if let Some(restorable) = restorable(process)
            && std::mem::replace(&mut process.metrics.0.lock().restorable, restorable).revision == 0
        {
            info!(revision = restorable.revision, "the archive is restorable, and changes are being stored");
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn report_changes(process: &Process<'_>) -> ! {
    let (mut reported, mut was_accepted, mut backoff) = (None, true, Backoff::new());
    loop {
        let current = (restorable(process), failures(process));
        // Without a tail, the first segment after a gap may be what cannot be stored.
        let has_news = process.tail.get().is_some() || reported.is_some() && !current.1.is_empty();
        if has_news && Some(&current) != reported.as_ref() {
            match report(process, current.1.clone()).await {
                Ok(is_accepted) => {
                    if std::mem::replace(&mut was_accepted, is_accepted) && !is_accepted {
                        warn!("`sinew status` cannot show this backup: the cluster already has 16 others");
                    }
                    reported = Some(current);
                    backoff.reset();
                }
                Err(error) => {
                    process.failed(Duty::Report, error);
                    backoff.wait().await;
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn restorable(process: &Process<'_>) -> Option<Mark> {
    process.tail.get().filter(|tail| process.restorable_chain.get() == Some(tail.chain)).map(|tail| tail.reached)
}

/// What keeps failing, as the rest of a sentence about the backup; empty if nothing does.
pub(super) fn failures(process: &Process<'_>) -> String {
    process.duties.borrow().failing().chain(process.clock.disagreement()).collect::<Vec<_>>().join("; it also ")
}

/// Sends the progress to the cluster, and returns whether that has stored it.
pub(super) async fn report(process: &Process<'_>, failure: String) -> Result<bool, Error> {
    let now_ms = process.clock.estimate().recorded(process.end_ms.get());
    let (revision, lag_ms) = restorable(process).map_or((0, 0), |mark| (mark.revision, lag_ms(mark, now_ms)));
    let archive = process.archive.location().to_string();
    let progress = CopyProgress { archive, revision, lag_ms, lag_ms_max: LAG_MS_MAX, failure, ..Default::default() };
    process.cluster.report(progress).await
}

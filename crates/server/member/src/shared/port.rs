//! Protocol detection and TLS handshakes for every listener. An address serves plaintext, TLS, or both.
//!
//! Invariant: only connections that the settings allow are passed on. A refused client receives the reason in a form
//! that it can display. Each reason is logged once a minute per client address.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tls::{Socket, Stream, Tls};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{debug, warn};

use crate::config::TlsMode;

/// The maximum number of concurrent handshakes per listening address; further ones wait.
const HANDSHAKES_MAX: usize = 128;
/// The maximum per client address, so that a client that stalls its handshakes delays only itself.
const HANDSHAKES_PER_MACHINE_MAX: usize = 32;
/// How long a handshake may take once it has its permits.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a refused client may take to read the reason.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between warnings with the same reason and client address.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of recent warnings that are remembered.
const WARNINGS_MAX: usize = 1024;
/// The number of bytes needed to detect the protocol.
const FIRST_BYTES: usize = 4;

/// The protocol-specific parts of accepting a connection.
pub struct PortProtocol {
    /// The port's name in log messages.
    pub who: &'static str,
    /// The protocols offered through ALPN.
    pub protocols: &'static [&'static [u8]],
    /// Whether these first bytes start a TLS handshake.
    pub is_tls: fn(&[u8]) -> bool,
    /// The reply to a plaintext client on a TLS port, given its first bytes.
    pub wants_tls: fn(&[u8]) -> Vec<u8>,
}

/// The TLS settings and handshake limits of one listening address.
pub struct Port {
    pub(crate) tls_mode: TlsMode,
    pub(crate) tls: Option<Arc<Tls>>,
    handshakes: Semaphore,
    /// A semaphore for each client address with handshakes under way or waiting.
    machines: Mutex<HashMap<IpAddr, Arc<Semaphore>>>,
    warned: Mutex<BTreeMap<(IpAddr, String), Instant>>,
}

/// Go's response to a TLS client on a plaintext port. Go clients report it as "server gave HTTP response to HTTPS
/// client".
const NO_TLS_HERE: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTPS request to an HTTP server.\n";

impl Port {
    pub(crate) fn new(tls_mode: TlsMode, tls: Option<Arc<Tls>>) -> Self {
        Self {
            tls_mode,
            tls,
            handshakes: Semaphore::new(HANDSHAKES_MAX),
            machines: Mutex::default(),
            warned: Mutex::default(),
        }
    }

    /// Detects the protocol of a new connection and does the TLS handshake if needed; `None` if it is refused. The
    /// first bytes must arrive within `timeout`.
    pub async fn greet(
        &self,
        stream: Stream,
        address: SocketAddr,
        timeout: Duration,
        dialect: &PortProtocol,
    ) -> Option<Socket> {
        let mut first = [0; FIRST_BYTES];
        let first = match tokio::time::timeout(timeout, stream.peek(&mut first)).await {
            Ok(Ok(count @ 1..)) => &first[..count],
            _ => {
                debug!(%address, who = dialect.who, "client connected but sent no data");
                return None;
            }
        };
        let (reason, stream) = match ((dialect.is_tls)(first), &self.tls) {
            (false, _) if self.tls_mode != TlsMode::Tls => return Some(Socket::Plain(stream)),
            (true, Some(tls)) if self.tls_mode != TlsMode::Plain => {
                match self.handshake(tls, stream, address.ip(), dialect.protocols).await {
                    Ok(socket) => return Some(socket),
                    Err(refused) => refused,
                }
            }
            (false, _) => {
                let response = (dialect.wants_tls)(first);
                let reason = String::from("the client sent plaintext to a TLS port: use https://");
                (reason, Some((stream, response)))
            }
            (true, _) => {
                let reason = String::from("the client sent TLS to a plaintext port: use http://");
                (reason, Some((stream, NO_TLS_HERE.to_vec())))
            }
        };
        if self.should_warn(address.ip(), &reason, Instant::now()) {
            warn!(%address, who = dialect.who, %reason, "refused a connection");
        } else {
            debug!(%address, who = dialect.who, %reason, "refused a connection");
        }
        if let Some((stream, response)) = stream {
            send_refusal(stream, &response).await;
        }
        None
    }

    async fn handshake(
        &self,
        tls: &Tls,
        stream: Stream,
        machine: IpAddr,
        protocols: &[&[u8]],
    ) -> Result<Socket, (String, Option<(Stream, Vec<u8>)>)> {
        let _machine_permit = self.machine_permit(machine).await;
        let _permit = self.handshakes.acquire().await.expect("the semaphore is never closed");
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream, protocols)).await {
            Ok(Ok(socket)) => Ok(socket),
            Ok(Err(refused)) => Err((refused.reason, Some((refused.stream, Vec::new())))),
            Err(_) => Err((format!("no TLS handshake within {HANDSHAKE_TIMEOUT:?}"), None)),
        }
    }

    /// Acquires one of this machine's handshake permits.
    async fn machine_permit(&self, machine: IpAddr) -> OwnedSemaphorePermit {
        let permits = {
            let mut machines = self.machines.lock();
            // Each waiter and permit holds a reference, so this drops only unused semaphores.
            machines.retain(|_, permits| Arc::strong_count(permits) > 1);
            let permits =
                machines.entry(machine).or_insert_with(|| Arc::new(Semaphore::new(HANDSHAKES_PER_MACHINE_MAX)));
            Arc::clone(permits)
        };
        permits.acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Whether this refusal is due to be logged as a warning.
    pub fn should_warn(&self, from: IpAddr, reason: &str, now: Instant) -> bool {
        let mut warned = self.warned.lock();
        if warned.len() >= WARNINGS_MAX {
            warned.retain(|_, at| now.duration_since(*at) < WARNING_INTERVAL);
        }
        let key = (from, reason.to_owned());
        let is_known = warned.get(&key).is_some_and(|at| now.duration_since(*at) < WARNING_INTERVAL);
        let should_warn = !is_known && warned.len() < WARNINGS_MAX;
        if should_warn {
            warned.insert(key, now);
        }
        should_warn
    }
}

/// Sends a refusal and waits until the client has closed: closing a connection with unread input resets it, which may
/// discard the refusal.
async fn send_refusal(mut stream: Stream, refusal: &[u8]) {
    let sent = async {
        stream.write_all(refusal).await?;
        stream.shutdown().await?;
        let mut ignored = [0; 1024];
        while stream.read(&mut ignored).await? > 0 {}
        Ok::<_, std::io::Error>(())
    };
    // The refusal is best effort: the client may be gone, or may never close.
    drop(tokio::time::timeout(REFUSAL_TIMEOUT, sent).await);
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::Pin;
    use std::task::Poll;

    use super::*;

    /// Polls the future once.
    async fn by_now<T>(mut future: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending => Poll::Ready(None),
        })
        .await
    }

    #[tokio::test]
    async fn stalled_handshakes_delay_only_their_own_machine() {
        let port = Port::new(TlsMode::Tls, None);
        let (one, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut begun = Vec::new();
        for _ in 0..HANDSHAKES_PER_MACHINE_MAX {
            begun.push(port.machine_permit(one).await);
        }
        let mut waiting = std::pin::pin!(port.machine_permit(one));
        assert!(by_now(waiting.as_mut()).await.is_none(), "it has begun enough");
        drop(port.machine_permit(other).await);
        begun.pop();
        assert!(by_now(waiting.as_mut()).await.is_some(), "one has ended");
        begun.clear();
        drop(port.machine_permit(other).await);
        assert!(port.machines.lock().len() <= 2, "machines are forgotten");
    }

    #[test]
    fn a_reason_is_logged_once_a_minute() {
        let port = Port::new(TlsMode::Tls, None);
        let (one, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        for (from, reason, seconds, should_warn) in [
            (one, "a", 0, true),
            (one, "a", 59, false),
            (one, "b", 59, true),
            (other, "a", 59, true),
            (one, "a", 60, true),
            (one, "a", 61, false),
        ] {
            assert_eq!(port.should_warn(from, reason, at(seconds)), should_warn, "{from} {reason} after {seconds} s");
        }
        let flood = (0..2 * WARNINGS_MAX).filter(|number| port.should_warn(one, &number.to_string(), at(61))).count();
        assert!(flood < WARNINGS_MAX, "what is remembered is bounded");
        assert!(port.should_warn(one, "new", at(122)), "old reasons are evicted");
    }
}

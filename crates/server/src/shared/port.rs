//! Protocol detection and TLS handshakes for every listener. An address serves plaintext, TLS, or both.
//!
//! Invariant: only connections that the settings allow are handed on. A refused client gets the reason in a form that
//! it can display. Each reason is logged once a minute per client address.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tls::{Socket, Tls};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{debug, warn};

use crate::config::Speaks;
use crate::mutex::Locked;

/// Handshakes under way at an address; more wait for their turn.
const HANDSHAKES_MAX: usize = 128;
/// Handshakes under way per client address, so that a client that stalls them delays only itself.
const HANDSHAKES_PER_MACHINE_MAX: usize = 32;
/// How long a handshake may take once it has its permits.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a refused client may take to read why.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_secs(1);
/// A reason is logged again for the same machine after this time.
const TOLD_AGAIN_AFTER: Duration = Duration::from_secs(60);
/// Reasons that are remembered.
const TOLD_MAX: usize = 1024;
/// Bytes that tell what a client speaks.
const FIRST_BYTES: usize = 4;

/// The protocol-specific parts of accepting a connection.
pub(crate) struct Dialect {
    /// The port's name in log messages.
    pub(crate) who: &'static str,
    /// What may be spoken inside TLS (ALPN).
    pub(crate) protocols: &'static [&'static [u8]],
    /// Whether a client that begins like this speaks TLS.
    pub(crate) is_tls: fn(&[u8]) -> bool,
    /// The reply to a plaintext client on a TLS port, given its first bytes.
    pub(crate) wants_tls: fn(&[u8]) -> Vec<u8>,
}

/// The TLS settings and handshake limits of one listening address.
pub(crate) struct Port {
    pub(crate) speaks: Speaks,
    pub(crate) tls: Option<Arc<Tls>>,
    handshakes: Semaphore,
    /// A semaphore for each client address with handshakes under way or waiting.
    machines: Mutex<HashMap<IpAddr, Arc<Semaphore>>>,
    told: Mutex<BTreeMap<(IpAddr, String), Instant>>,
}

/// Go's answer to a client that speaks TLS where it is not spoken. Go's clients say then "server gave HTTP response to
/// HTTPS client".
const NO_TLS_HERE: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTPS request to an HTTP server.\n";

impl Port {
    pub(crate) fn new(speaks: Speaks, tls: Option<Arc<Tls>>) -> Self {
        Self {
            speaks,
            tls,
            handshakes: Semaphore::new(HANDSHAKES_MAX),
            machines: Mutex::default(),
            told: Mutex::default(),
        }
    }

    /// Detects the protocol of a new connection and does the TLS handshake if needed; `None` if it is refused. The
    /// first bytes must arrive within `patience`.
    pub(crate) async fn greet(
        &self,
        stream: TcpStream,
        address: SocketAddr,
        patience: Duration,
        dialect: &Dialect,
    ) -> Option<Socket> {
        let mut first = [0; FIRST_BYTES];
        let first = match tokio::time::timeout(patience, stream.peek(&mut first)).await {
            Ok(Ok(count @ 1..)) => &first[..count],
            _ => {
                debug!(%address, who = dialect.who, "somebody connected and said nothing");
                return None;
            }
        };
        let (reason, stream) = match ((dialect.is_tls)(first), &self.tls) {
            (false, _) if self.speaks != Speaks::Tls => return Some(Socket::Plain(stream)),
            (true, Some(tls)) if self.speaks != Speaks::Plain => {
                match self.shake_hands(tls, stream, address.ip(), dialect.protocols).await {
                    Ok(socket) => return Some(socket),
                    Err(refused) => refused,
                }
            }
            (false, _) => {
                let answer = (dialect.wants_tls)(first);
                let reason = String::from("it speaks plain text, and this port speaks TLS: use https:// there");
                (reason, Some((stream, answer)))
            }
            (true, _) => {
                let reason = String::from("it speaks TLS, and this port speaks plain text: use http:// there");
                (reason, Some((stream, NO_TLS_HERE.to_vec())))
            }
        };
        if self.is_news(address.ip(), &reason, Instant::now()) {
            warn!(%address, who = dialect.who, %reason, "a connection is refused");
        } else {
            debug!(%address, who = dialect.who, %reason, "a connection is refused");
        }
        if let Some((stream, answer)) = stream {
            last_words(stream, &answer).await;
        }
        None
    }

    async fn shake_hands(
        &self,
        tls: &Tls,
        stream: TcpStream,
        machine: IpAddr,
        protocols: &[&[u8]],
    ) -> Result<Socket, (String, Option<(TcpStream, Vec<u8>)>)> {
        let _turn_of_machine = self.turn_of(machine).await;
        let _turn = self.handshakes.acquire().await.expect("nobody closes it");
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream, protocols)).await {
            Ok(Ok(socket)) => Ok(socket),
            Ok(Err(refused)) => Err((refused.reason, Some((refused.stream, Vec::new())))),
            Err(_) => Err((format!("no TLS handshake within {HANDSHAKE_TIMEOUT:?}"), None)),
        }
    }

    /// Acquires one of this machine's handshake permits.
    async fn turn_of(&self, machine: IpAddr) -> OwnedSemaphorePermit {
        let turns = {
            let mut machines = self.machines.locked();
            // Each waiter and permit holds a reference, so this drops only unused semaphores.
            machines.retain(|_, turns| Arc::strong_count(turns) > 1);
            let turns = machines.entry(machine).or_insert_with(|| Arc::new(Semaphore::new(HANDSHAKES_PER_MACHINE_MAX)));
            Arc::clone(turns)
        };
        turns.acquire_owned().await.expect("nobody closes it")
    }

    /// Whether this refusal is due to be logged as a warning.
    fn is_news(&self, from: IpAddr, reason: &str, now: Instant) -> bool {
        let mut told = self.told.locked();
        if told.len() >= TOLD_MAX {
            told.retain(|_, at| now.duration_since(*at) < TOLD_AGAIN_AFTER);
        }
        let key = (from, reason.to_owned());
        let is_known = told.get(&key).is_some_and(|at| now.duration_since(*at) < TOLD_AGAIN_AFTER);
        let is_news = !is_known && told.len() < TOLD_MAX;
        if is_news {
            told.insert(key, now);
        }
        is_news
    }
}

/// Sends a refusal and waits until the client has closed: closing a connection with unread input resets it, which may
/// discard the refusal.
async fn last_words(mut stream: TcpStream, words: &[u8]) {
    let said = async {
        stream.write_all(words).await?;
        stream.shutdown().await?;
        let mut ignored = [0; 1024];
        while stream.read(&mut ignored).await? > 0 {}
        Ok::<_, std::io::Error>(())
    };
    // A client that is gone, or does not close, has had its chance.
    drop(tokio::time::timeout(LAST_WORDS_TIMEOUT, said).await);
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
    async fn a_machine_that_never_ends_its_handshakes_holds_up_itself_alone() {
        let port = Port::new(Speaks::Tls, None);
        let (one, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut begun = Vec::new();
        for _ in 0..HANDSHAKES_PER_MACHINE_MAX {
            begun.push(port.turn_of(one).await);
        }
        let mut waiting = std::pin::pin!(port.turn_of(one));
        assert!(by_now(waiting.as_mut()).await.is_none(), "it has begun enough");
        drop(port.turn_of(other).await);
        begun.pop();
        assert!(by_now(waiting.as_mut()).await.is_some(), "one has ended");
        begun.clear();
        drop(port.turn_of(other).await);
        assert!(port.machines.lock().expect("no panic").len() <= 2, "machines are forgotten");
    }

    #[test]
    fn a_reason_is_told_once_a_minute() {
        let port = Port::new(Speaks::Tls, None);
        let (one, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        for (from, reason, seconds, is_news) in [
            (one, "a", 0, true),
            (one, "a", 59, false),
            (one, "b", 59, true),
            (other, "a", 59, true),
            (one, "a", 60, true),
            (one, "a", 61, false),
        ] {
            assert_eq!(port.is_news(from, reason, at(seconds)), is_news, "{from} {reason} after {seconds} s");
        }
        let flood = (0..2 * TOLD_MAX).filter(|number| port.is_news(one, &number.to_string(), at(61))).count();
        assert!(flood < TOLD_MAX, "what is remembered is bounded");
        assert!(port.is_news(one, "new", at(122)), "and old reasons make room");
    }
}

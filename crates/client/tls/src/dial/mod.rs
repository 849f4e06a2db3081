//! Opens the TCP connections of members, edges and clients. An `authority` is `host:port`.
//!
//! Invariants: neither a silent address nor a slow lookup fails every attempt, because what an attempt has learned
//! outlasts its timeout. A remembered address is used only with a [`Verification`] of its server.
//!
//! `names` performs the lookups, and `record` decides which addresses are tried in which order.

mod names;
mod record;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;
use std::{fmt, io};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::net::TcpStream;

pub use names::{
    LookupError, Resolved, UnknownServer, address_count, check_history, demote, forget_inherited, lookup_problem,
    prefer, resolve, resolve_within, rotate,
};
pub use record::{Origin, Verification};

/// How long an address is tried alone, before the next is tried beside it (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The address that has accepted a connection.
#[derive(Debug, Clone, Copy)]
pub struct Reached {
    /// The IP address and the port.
    pub address: SocketAddr,
    /// Whether a current lookup has confirmed it.
    pub origin: Origin,
}

/// Why no connection was established.
#[derive(Debug)]
pub struct ConnectError {
    /// Empty if no address is known.
    failures: Failures,
    lookup: Option<LookupError>,
}

type Failures = BTreeMap<SocketAddr, io::Error>;
type Connecting<'a> = Pin<Box<dyn Future<Output = Result<(TcpStream, Reached), ConnectError>> + Send + 'a>>;

impl ConnectError {
    /// The addresses at which nothing listens.
    pub fn refused(&self) -> impl Iterator<Item = SocketAddr> {
        let refused = self.failures.iter().filter(|(_, error)| error.kind() == io::ErrorKind::ConnectionRefused);
        refused.map(|(address, _)| *address)
    }
}

impl fmt::Display for ConnectError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts: Vec<_> = self.failures.values().map(ToString::to_string).collect();
        parts.dedup();
        if parts.len() > 1 {
            parts = self.failures.iter().map(|(address, error)| format!("{error} at {address}")).collect();
        }
        parts.extend(self.lookup.iter().map(ToString::to_string));
        out.write_str(&parts.join(", and "))
    }
}

impl std::error::Error for ConnectError {}

/// Connects to the first address of `authority` that accepts, and returns that address too. The caller sets the
/// timeout, and reports it with [`describe_timeout`].
pub fn connect(authority: &str, verification: Verification) -> Connecting<'_> {
    Box::pin(async move {
        let unresolved = |error| ConnectError { failures: Failures::new(), lookup: Some(error) };
        let Resolved { addresses, origin } = resolve(authority, verification).await.map_err(unresolved)?;
        let raced = race(&addresses, ATTEMPT_DELAY, TcpStream::connect, |address| demote(authority, address)).await;
        let (stream, address) =
            raced.map_err(|failures| ConnectError { failures, lookup: lookup_problem(authority) })?;
        prefer(authority, address);
        Ok((stream, Reached { address, origin }))
    })
}

/// Describes a timeout that has included [`connect`]. A server that was never contacted is not blamed for it.
pub fn describe_timeout(authority: &str, limit: Duration) -> String {
    match lookup_problem(authority) {
        Some(problem) if address_count(authority) == 0 => format!("no address within {limit:?}, because {problem}"),
        Some(problem) => format!("no response within {limit:?}, and {problem}"),
        None => format!("no response within {limit:?}"),
    }
}

/// Starts the next attempt after `delay`, or as soon as one fails. Earlier attempts continue, because their addresses
/// may only be distant. `on_passed` is called at once, so that it also takes effect if the caller times out.
async fn race<T, F: Future<Output = io::Result<T>>>(
    addresses: &[SocketAddr],
    delay: Duration,
    attempt: impl Fn(SocketAddr) -> F,
    mut on_passed: impl FnMut(SocketAddr),
) -> Result<(T, SocketAddr), Failures> {
    let mut waiting = addresses.iter().copied();
    let mut running = FuturesUnordered::new();
    let mut failures = Failures::new();
    loop {
        let newest = waiting.next();
        if let Some(address) = newest {
            running.push(attempt(address).map(move |result| (address, result)));
        }
        let limit = if newest.is_some() { delay } else { Duration::MAX };
        match tokio::time::timeout(limit, running.next()).await {
            Ok(Some((address, Ok(stream)))) => return Ok((stream, address)),
            Ok(Some((address, Err(error)))) => drop(failures.insert(address, error)),
            Ok(None) => return Err(failures),
            Err(_) => {}
        }
        if let Some(address) = newest {
            on_passed(address);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Notify;

    use super::*;

    const ACCEPTS: u16 = 1;
    const REFUSES: u16 = 2;
    const UNREACHABLE: u16 = 3;
    const SILENT: u16 = 4;
    /// Accepts once another address has refused.
    const DISTANT: u16 = 5;

    /// Races scripted addresses. Returns the winner, and those that were passed over.
    async fn check(ports: &[u16], delay: Duration) -> Result<(u16, Vec<u16>), ConnectError> {
        let addresses: Vec<_> = ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect();
        let refused = &Notify::new();
        let attempt = |address: SocketAddr| async move {
            match address.port() {
                REFUSES => {
                    refused.notify_one();
                    return Err(io::Error::from(io::ErrorKind::ConnectionRefused));
                }
                UNREACHABLE => return Err(io::Error::other("no route")),
                SILENT => std::future::pending().await,
                DISTANT => refused.notified().await,
                _ => {}
            }
            Ok(())
        };
        let mut passed = Vec::new();
        let raced = race(&addresses, delay, attempt, |address| passed.push(address.port())).await;
        raced.map(|((), address)| (address.port(), passed)).map_err(|failures| ConnectError { failures, lookup: None })
    }

    #[tokio::test]
    async fn the_next_address_is_tried_after_the_delay_or_a_failure() {
        assert_eq!(check(&[ACCEPTS, REFUSES], Duration::ZERO).await.unwrap(), (ACCEPTS, vec![]));
        assert_eq!(check(&[SILENT, ACCEPTS], Duration::ZERO).await.unwrap(), (ACCEPTS, vec![SILENT]));
        assert_eq!(check(&[REFUSES, ACCEPTS], Duration::MAX).await.unwrap(), (ACCEPTS, vec![REFUSES]));
        assert_eq!(check(&[DISTANT, SILENT, REFUSES], Duration::ZERO).await.unwrap().0, DISTANT);
    }

    #[tokio::test]
    async fn the_error_does_not_depend_on_the_order_of_the_addresses() {
        assert_eq!(check(&[REFUSES], Duration::MAX).await.unwrap_err().to_string(), "connection refused");
        for ports in [[REFUSES, UNREACHABLE], [UNREACHABLE, REFUSES]] {
            let error = check(&ports, Duration::MAX).await.unwrap_err();
            assert_eq!(error.to_string(), "connection refused at 127.0.0.1:2, and no route at 127.0.0.1:3");
            assert_eq!(error.refused().map(|address| address.port()).collect::<Vec<_>>(), [REFUSES]);
        }
    }
}

//! Listening sockets: TCP addresses and Unix socket files.
//!
//! Invariant: a file is removed only if it is a socket on which nobody listens, or the socket that this process
//! created.

use std::fs::{self, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::limits;
use socket2::{Domain, SockAddr, Socket, TcpKeepalive, Type};
use tls::Stream;
use tokio::net::{TcpListener, UnixListener};
use tracing::{debug, info, warn};

use crate::config::{Address, Config, Listen};

/// The address under which the clients of Unix sockets, which have none, appear in logs and statistics.
const UNIX_CLIENT: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
/// All clients may reconnect at once. The kernel caps the backlog at its own limit.
const BACKLOG: i32 = limits::CONNECTIONS_MAX as i32;
/// How long a TCP connection is idle before the first keepalive probe, and the interval between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// The settings that all listeners of a process share.
pub struct BindOptions {
    /// The permission bits of socket files.
    socket_mode: u32,
    addresses: Vec<Address>,
}

/// A listening socket that belongs to no runtime yet.
pub struct Listening {
    /// Dropped before the socket. While that is open, no other process takes the file for a stale one and replaces it.
    file: Option<Arc<SocketFile>>,
    socket: Socket,
    /// The address, with the port that the operating system assigned.
    pub(crate) address: Address,
}

/// A listening socket on the current runtime.
pub enum Acceptor {
    /// A TCP socket.
    Tcp(TcpListener),
    /// A Unix socket.
    Unix {
        /// Dropped before the socket, as in [`Listening`].
        _file: Arc<SocketFile>,
        /// The listening socket.
        listener: UnixListener,
    },
}

/// The file of a Unix socket, which is removed when this is dropped.
pub struct SocketFile {
    path: PathBuf,
    identity: (u64, u64),
}

impl BindOptions {
    /// `lists` are all addresses on which the process listens.
    #[must_use]
    pub fn new(socket_mode: u32, lists: &[&[Listen]]) -> Self {
        Self { socket_mode, addresses: lists.iter().copied().flatten().map(|it| it.address.clone()).collect() }
    }

    /// The options of a member.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        let lists = [&config.listen_client[..], &config.listen_client_http, &config.listen_http, &config.listen_peer];
        Self::new(config.socket_mode, &lists)
    }

    /// As in etcd, either wildcard accepts IPv4 and IPv6, unless another listener needs the port.
    fn is_dual_stack(&self, address: SocketAddr) -> bool {
        let needs_port = |other: &Address| match other {
            Address::Tcp(other) => *other != address && other.port() == address.port(),
            Address::Unix(_) => false,
        };
        address.ip().is_unspecified() && (address.port() == 0 || !self.addresses.iter().any(needs_port))
    }
}

impl Listening {
    /// Binds an address and listens.
    pub(crate) fn bind(address: &Address, options: &BindOptions) -> io::Result<Self> {
        let listening = match address {
            Address::Tcp(address) if options.is_dual_stack(*address) => {
                Self::bind_tcp(*address, true).or_else(|error| {
                    // The machine may lack IPv6, or another process may have the port in the other family.
                    debug!(%address, %error, "cannot listen on both IPv4 and IPv6");
                    Self::bind_tcp(*address, false)
                })?
            }
            Address::Tcp(address) => Self::bind_tcp(*address, false)?,
            Address::Unix(path) => Self::bind_unix(path, options.socket_mode)?,
        };
        listening.socket.set_nonblocking(true)?;
        Ok(listening)
    }

    /// Does not set SO_REUSEPORT, so that a second server on the same port fails to start.
    fn bind_tcp(mut address: SocketAddr, is_dual_stack: bool) -> io::Result<Self> {
        let bound = if is_dual_stack { (Ipv6Addr::UNSPECIFIED, address.port()).into() } else { address };
        let socket = Socket::new(Domain::for_address(bound), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        if bound.is_ipv6() {
            socket.set_only_v6(!is_dual_stack)?;
        }
        // Accepted sockets inherit this. HTTP/1 has no pings that would detect a dead client.
        socket
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL))?;
        socket.bind(&bound.into())?;
        socket.listen(BACKLOG)?;
        address.set_port(socket.local_addr()?.as_socket().unwrap_or(address).port());
        Ok(Self { file: None, socket, address: Address::Tcp(address) })
    }

    fn bind_unix(path: &Path, mode: u32) -> io::Result<Self> {
        let address = SockAddr::unix(path)?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        match socket.bind(&address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                remove_stale(path, &address)?;
                socket.bind(&address)?;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(io::Error::new(error.kind(), "its directory does not exist; create it first"));
            }
            bound => bound?,
        }
        let file = SocketFile { path: path.to_owned(), identity: identity(&fs::symlink_metadata(path)?) };
        socket.listen(BACKLOG)?;
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        Ok(Self { file: Some(Arc::new(file)), socket, address: Address::Unix(path.to_owned()) })
    }

    /// Another handle to the same socket. A socket file is removed with the last handle.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { file: self.file.clone(), socket: self.socket.try_clone()?, address: self.address.clone() })
    }

    /// Registers the socket with the current runtime.
    pub(crate) fn register(self) -> io::Result<Acceptor> {
        Ok(match self.file {
            None => Acceptor::Tcp(TcpListener::from_std(self.socket.into())?),
            Some(file) => Acceptor::Unix { _file: file, listener: UnixListener::from_std(self.socket.into())? },
        })
    }
}

impl Acceptor {
    /// Waits for a connection, and returns it with the client's address.
    pub async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, mut address) = listener.accept().await?;
                // A dual-stack socket maps IPv4 clients to IPv6 addresses, which no certificate names.
                address.set_ip(address.ip().to_canonical());
                Ok((stream.into(), address))
            }
            Self::Unix { listener, .. } => listener.accept().await.map(|(stream, _)| (stream.into(), UNIX_CLIENT)),
        }
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let is_own = fs::symlink_metadata(&self.path).is_ok_and(|found| identity(&found) == self.identity);
        if is_own && let Err(error) = fs::remove_file(&self.path) {
            warn!(path = %self.path.display(), %error, "cannot remove the socket file");
        }
    }
}

/// The device and inode of a file.
fn identity(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

/// Removes the socket file of a process that was killed.
fn remove_stale(path: &Path, address: &SockAddr) -> io::Result<()> {
    let in_use = |reason: &str| Err(io::Error::new(ErrorKind::AddrInUse, reason));
    if !fs::symlink_metadata(path)?.file_type().is_socket() {
        return in_use("the file exists and is not a socket; remove it or choose another path");
    }
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // A blocking attempt would wait for a listener whose backlog is full.
    probe.set_nonblocking(true)?;
    match probe.connect(address) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            info!(path = %path.display(), "replacing a stale socket file");
            fs::remove_file(path)
        }
        Err(error) if error.kind() != ErrorKind::WouldBlock => {
            in_use(&format!("cannot check whether the existing socket is in use ({error}); remove it if it is not"))
        }
        Ok(()) | Err(_) => in_use("the socket is in use; stop the process that listens on it or choose another path"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(path: &Path) -> io::Result<Listening> {
        Listening::bind(&Address::Unix(path.to_owned()), &BindOptions::new(0o770, &[]))
    }

    #[tokio::test]
    async fn an_ipv4_client_of_a_wildcard_keeps_its_address() {
        let wildcard = Address::Tcp((Ipv4Addr::UNSPECIFIED, 0).into());
        let listening = Listening::bind(&wildcard, &BindOptions::new(0, &[])).unwrap();
        let Address::Tcp(SocketAddr::V4(bound)) = listening.address else { panic!("{}", listening.address) };
        let client = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, bound.port())).unwrap();
        assert_eq!(listening.register().unwrap().accept().await.unwrap().1, client.local_addr().unwrap());
    }

    #[test]
    fn the_file_is_removed_with_the_last_handle_unless_it_was_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let first = bind(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o770);
        let clone = first.try_clone().unwrap();
        drop(first);
        assert!(path.exists());
        drop(clone);
        assert!(!path.exists());

        let replaced = bind(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let _successor = bind(&path).unwrap();
        drop(replaced);
        assert!(path.exists());
    }
}

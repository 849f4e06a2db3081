//! Notifies the service manager with systemd's `sd_notify` protocol. A unit with `Type=notify` counts as started once
//! the program reports readiness.
//!
//! Invariant: a failed notification is logged and never stops the member.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The connection to the service manager, if it requested notifications.
#[derive(Debug, Default)]
pub(crate) struct ServiceManager(Option<(UnixDatagram, SocketAddr)>);

impl ServiceManager {
    /// Uses the socket that `NOTIFY_SOCKET` names.
    pub(crate) fn from_environment() -> Self {
        let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else {
            return Self::default();
        };
        match Self::at(&socket) {
            Ok(manager) => manager,
            Err(error) => {
                tracing::warn!(place = ?socket, %error, "cannot use NOTIFY_SOCKET; the service manager will not be notified");
                Self::default()
            }
        }
    }

    /// Uses the socket at a path, or at an abstract name that follows `@`.
    pub(super) fn at(socket: &OsStr) -> io::Result<Self> {
        let address = match socket.as_bytes() {
            [b'@', name @ ..] => platform::system().abstract_address(name)?,
            [b'/', ..] => SocketAddr::from_pathname(socket)?,
            _ => return Err(io::Error::new(io::ErrorKind::InvalidInput, "neither a path nor an abstract name")),
        };
        Ok(Self(Some((UnixDatagram::unbound()?, address))))
    }

    /// Reports that startup is complete.
    pub(crate) fn ready(&self, status: &str) {
        self.notify(&format!("READY=1\nSTATUS={status}"));
    }

    /// Reports what startup is waiting for.
    pub(crate) fn starting(&self, status: &str) {
        self.notify(&format!("STATUS={status}"));
    }

    /// Reports progress, and allows startup at least `more` additional time regardless of the unit's timeout.
    pub(crate) fn progressing(&self, status: &str, more: Duration) {
        self.notify(&format!("STATUS={status}\nEXTEND_TIMEOUT_USEC={}", more.as_micros()));
    }

    /// Reports that shutdown has begun.
    pub(crate) fn stopping(&self) {
        self.notify("STOPPING=1\nSTATUS=stopping");
    }

    fn notify(&self, state: &str) {
        let Some((socket, address)) = &self.0 else { return };
        if let Err(error) = socket.send_to_addr(state.as_bytes(), address) {
            tracing::warn!(%error, words = state, "cannot notify the service manager at NOTIFY_SOCKET");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt as _;

    use super::*;

    #[test]
    fn notifications_arrive_at_a_path_and_at_an_abstract_name() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("notify");
        let name = format!("sinew-test-{}", std::process::id());
        let named = SocketAddr::from_abstract_name(&name).expect("a name");
        for (listener, socket) in [
            (UnixDatagram::bind(&path), path.clone().into_os_string()),
            (UnixDatagram::bind_addr(&named), format!("@{name}").into()),
        ] {
            let listener = listener.expect("a socket");
            let manager = ServiceManager::at(&socket).expect("an address");
            manager.progressing("waits", Duration::from_secs(2));
            manager.ready("well");
            manager.stopping();
            let receive = || {
                let mut bytes = [0; 100];
                let length = listener.recv(&mut bytes).expect("a notification");
                String::from_utf8_lossy(&bytes[..length]).into_owned()
            };
            assert_eq!(receive(), "STATUS=waits\nEXTEND_TIMEOUT_USEC=2000000");
            assert_eq!(receive(), "READY=1\nSTATUS=well");
            assert_eq!(receive(), "STOPPING=1\nSTATUS=stopping");
        }
        assert!(ServiceManager::at(OsStr::new("vsock:2:1234")).is_err());
    }

    #[test]
    fn a_missing_socket_is_not_fatal() {
        let manager = ServiceManager::at(OsStr::new("/nonexistent/notify")).expect("an address");
        manager.ready("well");
        ServiceManager::default().ready("well");
    }
}

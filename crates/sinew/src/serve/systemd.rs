//! Words to the service manager that started the program, as systemd's `sd_notify` has them: units with `Type=notify`
//! count as started when the program says so.
//!
//! Invariant: nothing here fails the member. Whoever cannot be told is told nothing, and the log says why.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The service manager, if there is one that wants to be told.
#[derive(Debug, Default)]
pub(crate) struct ServiceManager(Option<(UnixDatagram, SocketAddr)>);

impl ServiceManager {
    /// The one that `NOTIFY_SOCKET` names.
    pub(crate) fn from_environment() -> Self {
        let Some(place) = std::env::var_os("NOTIFY_SOCKET").filter(|place| !place.is_empty()) else {
            return Self::default();
        };
        match Self::at(&place) {
            Ok(manager) => manager,
            Err(error) => {
                tracing::warn!(?place, %error, "cannot use NOTIFY_SOCKET; the service manager will not be notified");
                Self::default()
            }
        }
    }

    /// A path, or `@` and an abstract name.
    pub(super) fn at(place: &OsStr) -> io::Result<Self> {
        let address = match place.as_bytes() {
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
            [b'/', ..] => SocketAddr::from_pathname(place)?,
            _ => return Err(io::Error::new(io::ErrorKind::InvalidInput, "neither a path nor an abstract name")),
        };
        Ok(Self(Some((UnixDatagram::unbound()?, address))))
    }

    /// The start is over.
    pub(crate) fn ready(&self, status: &str) {
        self.tell(&format!("READY=1\nSTATUS={status}"));
    }

    /// What the start waits for.
    pub(crate) fn starting(&self, status: &str) {
        self.tell(&format!("STATUS={status}"));
    }

    /// The same, and that there is progress: the start may take `more` from now on, whatever limit it has.
    pub(crate) fn progressing(&self, status: &str, more: Duration) {
        self.tell(&format!("STATUS={status}\nEXTEND_TIMEOUT_USEC={}", more.as_micros()));
    }

    /// The end begins.
    pub(crate) fn stopping(&self) {
        self.tell("STOPPING=1\nSTATUS=stopping");
    }

    fn tell(&self, words: &str) {
        let Some((socket, address)) = &self.0 else { return };
        if let Err(error) = socket.send_to_addr(words.as_bytes(), address) {
            tracing::warn!(%error, words, "cannot notify the service manager at NOTIFY_SOCKET");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_told_at_a_path_and_at_an_abstract_name() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("notify");
        let name = format!("sinew-test-{}", std::process::id());
        let named = SocketAddr::from_abstract_name(&name).expect("a name");
        for (listener, place) in [
            (UnixDatagram::bind(&path), path.clone().into_os_string()),
            (UnixDatagram::bind_addr(&named), format!("@{name}").into()),
        ] {
            let listener = listener.expect("a socket");
            let manager = ServiceManager::at(&place).expect("an address");
            manager.progressing("waits", Duration::from_secs(2));
            manager.ready("well");
            manager.stopping();
            let heard = || {
                let mut bytes = [0; 100];
                let length = listener.recv(&mut bytes).expect("words");
                String::from_utf8_lossy(&bytes[..length]).into_owned()
            };
            assert_eq!(heard(), "STATUS=waits\nEXTEND_TIMEOUT_USEC=2000000");
            assert_eq!(heard(), "READY=1\nSTATUS=well");
            assert_eq!(heard(), "STOPPING=1\nSTATUS=stopping");
        }
        assert!(ServiceManager::at(OsStr::new("vsock:2:1234")).is_err());
    }

    #[test]
    fn nobody_who_left_stops_the_member() {
        let manager = ServiceManager::at(OsStr::new("/nonexistent/notify")).expect("an address");
        manager.ready("well");
        ServiceManager::default().ready("well");
    }
}

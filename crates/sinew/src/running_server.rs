//! A running server as `serve` and `demo` use it: startup, failure notification and graceful shutdown.

use member::config::{Address, Config};
use member::shared::readiness::Readiness;
use server::Server;
use tokio::sync::watch;

/// A running server.
pub(crate) struct Member {
    server: Server,
}

impl Member {
    /// Starts the server.
    ///
    /// # Errors
    /// Returns the reason why the server could not start.
    pub(crate) fn start(config: Config) -> Result<Self, String> {
        let server = Server::start(config).map_err(|error| error.to_string())?;
        Ok(Self { server })
    }

    /// The addresses on which it listens for clients.
    pub(crate) fn client_addresses(&self) -> &[Address] {
        self.server.client_addresses()
    }

    /// The progress of startup.
    pub(crate) fn readiness(&self) -> watch::Receiver<Readiness> {
        self.server.readiness()
    }

    /// Returns a closure that blocks until the member stops. The closure returns the fault if the member failed, and
    /// `Ok` after [`Member::stop`].
    pub(crate) fn ended(&self) -> impl FnOnce() -> Result<(), String> + Send + use<> {
        let ended = self.server.ended();
        move || ended().map_err(|fault| fault.to_string())
    }

    /// Transfers leadership and shuts down. Blocks until done.
    pub(crate) fn stop(self) {
        self.server.shutdown();
    }

    /// See [`Server::stop_for_repair`].
    pub(crate) fn stop_for_repair(self) -> Result<bool, String> {
        self.server.stop_for_repair().map_err(|fault| fault.to_string())
    }

    /// Stops without transferring leadership. Blocks until done.
    pub(crate) fn kill(self) {
        self.server.kill();
    }
}

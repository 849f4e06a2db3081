//! Why a server does not start.

use std::net::SocketAddr;

use base::Fault;
use thiserror::Error;

/// Why a server did not start. The text says what to do.
#[derive(Debug, Error)]
pub enum StartError {
    /// The flags contradict each other.
    #[error("{0}")]
    Config(String),
    /// A listen address cannot be bound.
    #[error("cannot listen on {address} for {who}: {cause}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// What the address is for, such as "clients".
        who: &'static str,
        /// The operating system's error.
        cause: std::io::Error,
    },
    /// A thread or a runtime cannot be made.
    #[error("cannot start the {0} thread: {1}")]
    Thread(&'static str, std::io::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] Fault),
}

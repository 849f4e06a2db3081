//! Errors that prevent a server from starting.

use base::Fault;
use thiserror::Error;

use crate::config::Address;

/// The reason why a server did not start. The message describes what to do.
#[derive(Debug, Error)]
pub enum StartError {
    /// The flags contradict each other.
    #[error("{0}")]
    Config(String),
    /// A listen address cannot be bound.
    #[error("cannot listen on {address} for {who}: {cause}")]
    Listen {
        /// The address.
        address: Address,
        /// What the address is for, such as "clients".
        who: &'static str,
        /// The operating system's error.
        cause: std::io::Error,
    },
    /// A thread or a runtime cannot be created.
    #[error("cannot start the {0} thread: {1}")]
    Thread(&'static str, std::io::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] Fault),
}

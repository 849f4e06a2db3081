//! Limits client connections, so that log, engine and peers keep the open files that they need.
//!
//! Without the limit, a flush that finds no file descriptor stops the node, and does so again after each restart, since
//! the clients reconnect.

use std::sync::Arc;

use base::limits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{info, warn};

use crate::client_port::admission::Role;
use crate::client_port::probes;

/// A lower connection limit causes a warning: the API servers of one Kubernetes cluster use several hundred.
const LOW_LIMIT_THRESHOLD: usize = 1000;

/// The permits for client connections, which all client threads share.
#[derive(Clone)]
pub struct Permits {
    clients: Arc<Semaphore>,
    /// For the URLs that serve only HTTP, so that gRPC clients cannot keep health checks out.
    reserve: Arc<Semaphore>,
}

impl Permits {
    /// The permits that a limit of `descriptors` open files allows.
    pub fn new(descriptors: u64) -> Self {
        Self { clients: Arc::new(of_clients(descriptors)), reserve: Arc::new(Semaphore::new(probes::CONNECTIONS_MAX)) }
    }

    /// A permit for a connection to an address with this role, if one is free.
    pub(super) fn try_acquire(&self, role: Role) -> Option<OwnedSemaphorePermit> {
        let from = |permits: &Arc<Semaphore>| Arc::clone(permits).try_acquire_owned().ok();
        match role {
            Role::Clients => from(&self.clients),
            Role::HttpOnly => from(&self.clients).or_else(|| from(&self.reserve)),
        }
    }
}

/// Creates a semaphore with one permit for each client connection that a limit of `descriptors` open files allows.
fn of_clients(descriptors: u64) -> Semaphore {
    let permits = count(descriptors);
    if permits < LOW_LIMIT_THRESHOLD {
        warn!(
            open_files = descriptors,
            client_connections = permits,
            "the open file limit is low, and client connections beyond this number are refused: raise the hard limit \
             (LimitNOFILE=, ulimit -Hn)"
        );
    } else {
        info!(open_files = descriptors, client_connections = permits, "open file and client connection limits");
    }
    Semaphore::new(permits)
}

/// The connection limit. With a very low descriptor limit, the node keeps half of the descriptors for itself.
fn count(descriptors: u64) -> usize {
    let left = descriptors.saturating_sub(limits::DESCRIPTORS_RESERVED).max(descriptors / 2);
    usize::try_from(left).unwrap_or(usize::MAX).min(limits::CONNECTIONS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_urls_accept_connections_when_the_client_urls_are_full() {
        let permits = Permits::new(4);
        let take_all = |role| std::iter::from_fn(|| permits.try_acquire(role)).collect::<Vec<_>>();
        let clients = take_all(Role::Clients);
        assert_eq!((clients.len(), take_all(Role::HttpOnly).len()), (2, probes::CONNECTIONS_MAX));
    }

    #[test]
    fn descriptors_are_reserved_for_the_node() {
        let counts = [300, 1024, 4096, 524_288, u64::MAX].map(count);
        assert_eq!(counts, [150, 512, 3584, limits::CONNECTIONS_MAX, limits::CONNECTIONS_MAX]);
    }
}

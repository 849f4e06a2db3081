//! On whose behalf the current task works, so that [fair queues](super::fair_queue) can tell clients apart.
//!
//! Invariant: this only orders work. No permission depends on it.

use std::cell::RefCell;
use std::net::IpAddr;

use base::NodeId;

use crate::shared::clients::{Connection, ConnectionId};

tokio::task_local! {
    static REQUESTER: RefCell<Requester>;
}

/// The unit of fairness.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Client {
    /// This process's own work.
    #[default]
    Internal,
    /// Another member, for all its clients.
    Member(NodeId),
    /// The source of requests without a known user.
    Address(IpAddr),
    User(String),
}

/// A client, and the connection that it uses.
#[derive(Debug, Clone, Default)]
pub struct Requester {
    pub(crate) client: Client,
    pub(crate) connection: Option<ConnectionId>,
}

impl Requester {
    /// The sender of a request on this connection, until it is authenticated.
    pub const fn of(connection: &Connection) -> Self {
        Self { client: Client::Address(connection.address.ip()), connection: Some(connection.id) }
    }

    pub(crate) const fn member(node: NodeId) -> Self {
        Self { client: Client::Member(node), connection: None }
    }

    /// The requester of the current task.
    pub fn current() -> Self {
        REQUESTER.try_with(|requester| requester.borrow().clone()).unwrap_or_default()
    }

    /// Runs `work` on behalf of this requester.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        REQUESTER.scope(RefCell::new(self), work)
    }

    /// The current request was sent by this user. Outside a request, there is nothing to record.
    pub(crate) fn set_user(user: String) {
        REQUESTER.try_with(|requester| requester.borrow_mut().client = Client::User(user)).unwrap_or_default();
    }
}

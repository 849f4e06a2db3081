//! On whose behalf the current task works: for [fair queues](super::fair_queue), rate limits and statistics.
//!
//! Invariant: no permission depends on it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use base::NodeId;

use crate::shared::accounts::{Account, Queued};
use crate::shared::clients::ConnectionId;
use crate::shared::deliveries::Deliveries;

tokio::task_local! {
    static REQUESTER: Requester;
}

/// The unit of fairness.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Client {
    #[default]
    Internal,
    Member(NodeId),
    /// The source of requests without a known user.
    Address(IpAddr),
    User(Arc<str>),
}

/// Who has requested some work.
#[derive(Debug, Clone, Default)]
pub enum Requester {
    /// This process itself.
    #[default]
    Internal,
    /// Another member, for all its clients.
    Member(NodeId),
    /// A client.
    Client(Arc<Session>),
}

/// One user, or none, on one connection.
#[derive(Debug, Clone)]
pub struct Session {
    pub(super) connection: ConnectionId,
    pub(crate) account: Arc<Account>,
    pub(super) deliveries: Arc<Deliveries>,
    /// Only set in a copy that belongs to one call.
    pub(super) is_exempt: bool,
}

impl Requester {
    /// The requester of the current task.
    pub fn current() -> Self {
        REQUESTER.try_with(Self::clone).unwrap_or_default()
    }

    /// Runs `work` on behalf of this requester.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        REQUESTER.scope(self, work)
    }

    /// The same client, for a call to which no rate limit or quota applies. It still takes turns with other clients.
    pub(crate) fn exempt(self) -> Self {
        match self.session() {
            Some(session) => Self::Client(Arc::new(Session { is_exempt: true, ..session.clone() })),
            None => self,
        }
    }

    /// Whether the call was exempt from rate limits and quotas when it began.
    pub(crate) fn is_exempt(&self) -> bool {
        self.session().is_some_and(|session| session.is_exempt)
    }

    /// Who the client is, and its statistics.
    pub fn account(&self) -> Option<&Account> {
        self.session().map(|session| &*session.account)
    }

    /// The permits of the connection's streams to send messages.
    pub fn deliveries(&self) -> Option<&Arc<Deliveries>> {
        self.session().map(|session| &session.deliveries)
    }

    /// Counts a request as waiting until the result is dropped.
    pub(crate) fn queued(&self) -> Option<Queued<'_>> {
        self.account().map(|account| account.queued(Instant::now()))
    }

    pub(super) fn client(&self) -> Client {
        match self {
            Self::Internal => Client::Internal,
            Self::Member(node) => Client::Member(*node),
            Self::Client(session) => {
                session.account.user.clone().map_or(Client::Address(session.account.address), Client::User)
            }
        }
    }

    /// The connection of a client.
    pub fn connection(&self) -> Option<ConnectionId> {
        self.session().map(|session| session.connection)
    }

    fn session(&self) -> Option<&Session> {
        match self {
            Self::Client(session) => Some(session),
            Self::Internal | Self::Member(_) => None,
        }
    }
}

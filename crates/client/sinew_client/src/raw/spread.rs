//! Spreads clients over the members that their endpoints lead to.
//!
//! Each client ranks all addresses in a random order of its own, and moves to the best one that works. So a member that
//! returns or is added to a name gets its share, and the clients of a failed one divide among the others.
//!
//! Invariant: only a failure moves a client to another cluster. The endpoints may include a standby or an old site, so
//! a client starts at the first one that responds, and then moves only to a server with the same cluster and history.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::etcdserverpb::TxnRequest;
use api::etcdserverpb::request_op::Request;
use api::sinew::v1::ReplicationStatusRequest;
use tls::dial::{Verification, resolve_within};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::requests::op;
use super::server_error::is_transient;
use super::transport::Address;
use super::{AttemptError, Boxed, Call, Connection, Kind, RECEIVE_BYTES_DEFAULT, Session};

/// How long a new client waits for its first move, so that its first calls are spread too.
const FIRST_MOVE_TIMEOUT: Duration = Duration::from_millis(250);
/// How often a client looks for a better member.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same before its first connection.
const INITIAL_INTERVAL: Duration = Duration::from_secs(1);

/// One address of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Candidate {
    /// The index of the endpoint.
    at: usize,
    /// `None` for a Unix socket.
    address: Option<SocketAddr>,
}

/// What the members of one cluster have in common.
#[derive(Debug, PartialEq, Eq)]
struct Identity {
    cluster: u64,
    history: u64,
}

impl Connection {
    /// Keeps moving to the best member in the background, until the connection is dropped.
    pub fn keep_spread(&self) {
        if !self.has_choice() {
            return;
        }
        let connector = self.connector.clone();
        let sessions = Arc::downgrade(&self.sessions);
        tokio::spawn(async move {
            let mut interval = INITIAL_INTERVAL;
            loop {
                sleep(interval).await;
                let Some(sessions) = sessions.upgrade() else { return };
                if sessions.current().is_some() {
                    interval = INTERVAL;
                }
                Self { connector: connector.clone(), sessions }.maybe_move().await;
            }
        });
    }

    /// Moves an established connection to the best member now, if that is quick.
    pub fn spread(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            if self.has_choice() && timeout(FIRST_MOVE_TIMEOUT, self.maybe_move()).await.is_err() {
                tracing::debug!("choosing a member takes long, and continues in the background");
            }
        })
    }

    fn has_choice(&self) -> bool {
        let is_name = |address| matches!(address, Address::Tcp(authority) if authority.parse::<SocketAddr>().is_err());
        match &self.connector.config.endpoints[..] {
            [only] => self.connector.address(only).is_some_and(is_name),
            _ => true,
        }
    }

    async fn maybe_move(&self) {
        let Some(session) = self.sessions.current() else { return };
        let own = self.candidate_of(&session);
        let ranked = self.ranked(own).await;
        if ranked.first().is_none_or(|best| *best == own) && self.connector.first() == own.at {
            return;
        }
        let call = Call::persistent(Kind::Read, Some(self.connector.config.request_timeout));
        let step = |session: Arc<Session>| -> Boxed<'_, _> {
            Box::pin(async move { Ok((identify(&session).await?, session)) })
        };
        let (identity, session) = match self.run(&call, &step).await {
            Ok(current) => current,
            Err(error) => return tracing::debug!("cannot look for another member: {}", error.cause),
        };
        let own = self.candidate_of(&session);
        for candidate in ranked.into_iter().take_while(|candidate| *candidate != own) {
            match self.open_in(candidate, &identity).await {
                Ok(better) => {
                    if self.sessions.replace(&session, better, candidate.at).await {
                        self.prefer(candidate);
                    }
                    return;
                }
                Err(cause) => tracing::trace!(?candidate, %cause, "cannot move to another member"),
            }
        }
        self.prefer(own);
    }

    fn candidate_of(&self, session: &Session) -> Candidate {
        let at = self.connector.config.endpoints.iter().position(|endpoint| *endpoint == session.endpoint);
        Candidate { at: at.expect("a session has one of the endpoints"), address: session.dialler.accepted() }
    }

    /// All addresses that may work as well as `own`, the best first. One whose lookup fails is omitted.
    async fn ranked(&self, own: Candidate) -> Vec<Candidate> {
        let config = &self.connector.config;
        let mut candidates = Vec::new();
        for (at, endpoint) in config.endpoints.iter().enumerate() {
            let Some(Address::Tcp(authority)) = self.connector.address(endpoint) else {
                candidates.push(Candidate { at, address: None });
                continue;
            };
            let resolved = resolve_within(&authority, Verification::None, config.dial_timeout).await;
            let mut addresses = resolved.map_or_default(|resolved| resolved.addresses);
            // A name usually leads to the same servers in both families, of which this machine may have only one.
            let has_own_family = |address: &SocketAddr| own.address.is_none_or(|it| it.is_ipv4() == address.is_ipv4());
            if addresses.iter().any(has_own_family) {
                addresses.retain(has_own_family);
            }
            candidates.extend(addresses.into_iter().map(|address| Candidate { at, address: Some(address) }));
        }
        candidates.sort_by_cached_key(|candidate| {
            let mut hasher = DefaultHasher::new();
            (self.connector.hints.seed, candidate).hash(&mut hasher);
            hasher.finish()
        });
        candidates
    }

    /// Connects to a server of this cluster that keeps up with its leader.
    async fn open_in(&self, candidate: Candidate, cluster: &Identity) -> Result<Session, AttemptError> {
        let connector = self.connector.separate();
        let mut session = connector.open_at(&connector.config.endpoints[candidate.at], candidate.address).await?;
        session.token = connector.token.clone();
        match identify(&session).await.map_err(AttemptError::Refused)? {
            found if found == *cluster => Ok(session),
            found => Err(AttemptError::Unreachable(format!("it belongs to another cluster: {found:?}"))),
        }
    }

    /// Makes new connections, such as those of watches and workers, start at this address.
    fn prefer(&self, candidate: Candidate) {
        self.connector.hints.first.store(candidate.at, Ordering::Relaxed);
        let endpoint = self.connector.address(&self.connector.config.endpoints[candidate.at]);
        if let Some((endpoint, address)) = endpoint.zip(candidate.address) {
            tls::dial::prefer(endpoint.authority(), address);
        }
    }
}

/// Both requests are linearizable and need no permission. They change nothing that the client knows of the history.
async fn identify(session: &Session) -> Result<Identity, Status> {
    let read = TxnRequest { success: vec![op(Request::RequestTxn(TxnRequest::default()))], ..Default::default() };
    let both = async {
        tokio::join!(
            session.call(read, RECEIVE_BYTES_DEFAULT),
            session.call(ReplicationStatusRequest { linearizable: true }, RECEIVE_BYTES_DEFAULT)
        )
    };
    let config = &session.connector.config;
    let responses = timeout(config.failover.unwrap_or(config.dial_timeout), both).await;
    let (read, replication) = responses.map_err(|_| Status::deadline_exceeded("the request timed out"))?;
    let history = match replication {
        Ok(replication) => replication.history_id,
        Err(status) if is_transient(&status) => return Err(status),
        // etcd has no such ID.
        Err(_) => 0,
    };
    Ok(Identity { cluster: read?.header.map_or(0, |header| header.cluster_id), history })
}

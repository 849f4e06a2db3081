//! Adds, promotes, updates and removes members of a running cluster. Runs on the leader, unless the cluster is
//! managed: then [`planned`] changes the topology instead.
//!
//! Invariant: the log records a member's address before the member joins the group, and deletes it after the member has
//! left, so the group never contains a node with an unknown address. A new member starts as a learner, so that it
//! cannot block decisions, and votes as soon as it has caught up. A change that could cost the cluster its quorum is
//! refused.

pub(super) mod planned;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{ClusterVersion, NodeId};
use kernel::{Refusal, Status as GroupStatus};
use mvcc::{Command, MemberChange, MemberRecord, MemberStep};
use node::{Reconfiguration, Response, Uncertainty};
use tracing::info;

use super::{Context, NodeClient, Writer};
use crate::clock::random;
use crate::errors::{self, Error};
use crate::shared::member_list::{Member, MemberList};
use crate::shared::node_status::{learns, votes};
use crate::shared::peer_url::{self, PeerUrl};
use crate::state::MemberState;
use planned::ManagedMembers;

/// How long a change may take to be decided.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a new leader may take to reach the other members.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Changes the membership of the cluster.
pub struct Members {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) writer: Arc<Writer>,
    pub(super) managed: ManagedMembers,
}

impl Members {
    /// Adds a member. Unless it is added as a learner, it votes as soon as it has caught up.
    pub async fn add(&self, context: &Context, urls: &[String], is_learner: bool) -> Result<NodeId, Error> {
        let peer_urls = checked(urls)?;
        let member_list = &self.state.member_list;
        refuse_unsupported(member_list, &peer_urls)?;
        refuse_taken(member_list, None, &peer_urls)?;
        let id = member_list.new_id(&peer_urls, random());
        let record = MemberRecord { id, peer_urls, promotes: !is_learner, ..MemberRecord::default() };
        if self.managed.applies() {
            self.managed.add(context, record).await?;
            info!(id = %format_args!("{:x}", id.0), "member added");
            return Ok(id);
        }
        self.refuse_too_many(is_learner)?;
        self.record(context, MemberStep::Add(record)).await?;
        if let Err(response) = self.begin(Reconfiguration::AddLearner(id)).await {
            // A second attempt must not find these URLs taken.
            self.record(context, MemberStep::Remove(id)).await?;
            return Err(refused(&response));
        }
        self.settled(|status| is_in(status, id)).await?;
        info!(id = %format_args!("{:x}", id.0), "member added, as a learner first");
        Ok(id)
    }

    /// Promotes a learner to a voter.
    pub async fn promote(&self, context: &Context, id: NodeId) -> Result<(), Error> {
        if self.managed.applies() {
            return self.managed.promote(context, id).await;
        }
        let (exists, is_learner) = self.state.node_status.look(|status| (is_in(status, id), learns(status, id)));
        if !exists {
            return Err(errors::member_not_found());
        }
        if !is_learner {
            return Err(errors::not_a_learner());
        }
        match self.begin(Reconfiguration::Promote(id)).await {
            Ok(()) => self.settled(|status| !learns(status, id)).await,
            Err(Response::Refused(Refusal::NotReady)) => Err(errors::learner_not_ready()),
            Err(response) => Err(refused(&response)),
        }
    }

    /// Removes a member. If it is the leader, it must have transferred leadership first.
    pub async fn remove(&self, context: &Context, id: NodeId) -> Result<(), Error> {
        if self.managed.applies() {
            self.managed.remove(context, id).await?;
            info!(id = %format_args!("{:x}", id.0), "member removed");
            return Ok(());
        }
        let (exists, is_voter) = self.state.node_status.look(|status| (is_in(status, id), votes(status, id)));
        if !exists {
            return Err(errors::member_not_found());
        }
        if is_voter {
            // After this pause the leader counts a member as alive only if it has received a message from it since the
            // request. A member that has just failed must not count towards the remaining quorum.
            tokio::time::sleep(self.state.config.election_timeout * 3 / 2).await;
        }
        if let Err(response) = self.begin(Reconfiguration::Remove(id)).await {
            return Err(refused(&response));
        }
        self.settled(|status| !is_in(status, id)).await?;
        info!(id = %format_args!("{:x}", id.0), "member removed");
        self.record(context, MemberStep::Remove(id)).await
    }

    /// Records new peer URLs for a member.
    pub async fn update(&self, context: &Context, id: NodeId, urls: &[String]) -> Result<(), Error> {
        // As in etcd, an unknown member is reported before invalid URLs.
        let exists = || self.state.node_status.look(|status| is_in(status, id));
        let peer_urls = checked(urls).map_err(|bad| if exists() { bad } else { errors::member_not_found() })?;
        refuse_unsupported(&self.state.member_list, &peer_urls)?;
        refuse_taken(&self.state.member_list, Some(id), &peer_urls)?;
        self.record(context, MemberStep::Update(id, peer_urls)).await
    }

    /// Refuses a learner beyond `--max-learners`, and a voter while the previously added one is still catching up.
    fn refuse_too_many(&self, is_learner: bool) -> Result<(), Error> {
        let status = self.state.node_status.get();
        let members = self.state.member_list.members();
        let (future_voters, learners): (Vec<_>, Vec<_>) =
            members.iter().filter(|member| learns(&status, member.id)).partition(|member| member.promotes);
        if is_learner && learners.len() >= self.state.config.max_learners {
            return Err(errors::too_many_learners());
        }
        if !is_learner && !future_voters.is_empty() {
            return Err(errors::not_enough_started());
        }
        Ok(())
    }

    async fn record(&self, context: &Context, step: MemberStep) -> Result<(), Error> {
        let founders = self.state.member_list.records();
        self.writer.write(context, &Command::Member(MemberChange { founders, step })).await.map(drop)
    }

    /// Starts a change. A leader that was just elected refuses it until it has reached the others, so it is retried.
    async fn begin(&self, change: Reconfiguration) -> Result<(), Response> {
        let deadline = Instant::now() + NEW_LEADER_TIMEOUT;
        loop {
            match self.node.reconfigure(change).await {
                Err(Response::Refused(Refusal::NotReady | Refusal::MembershipBusy)) if Instant::now() < deadline => {}
                result => return result,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the group's membership satisfies `is` and is committed.
    async fn settled(&self, is: impl Fn(&GroupStatus) -> bool) -> Result<(), Error> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let done = |status: &GroupStatus| {
            let membership = &status.membership;
            is(status) && !membership.is_joint() && membership.index <= status.commit
        };
        while !self.state.node_status.look(done) {
            if Instant::now() > deadline {
                return Err(Uncertainty::Timeout.into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

fn precondition(text: &str) -> Error {
    Error::precondition(format!("etcdserver: {text}"))
}

/// The error of a change that did not start.
fn refused(response: &Response) -> Error {
    match response {
        Response::Refused(Refusal::BadMembership) => errors::not_enough_started(),
        other => errors::refused(other),
    }
}

/// Validates peer URLs from a client, and normalizes them as a starting member normalizes its own. URLs with which no
/// member could start are rejected.
pub(super) fn checked(urls: &[String]) -> Result<Vec<String>, Error> {
    let is_bare = |url: &str| {
        url.trim().split_once("://").is_some_and(|(_, rest)| !rest.trim_end_matches('/').contains(['/', '?', '@', '#']))
    };
    let address = |url: &String| {
        let is_valid =
            |address: &PeerUrl| matches!(address, PeerUrl::Unix(_)) || is_bare(url) && address.is_reachable();
        PeerUrl::of(url).filter(is_valid)
    };
    let addresses: Option<BTreeSet<PeerUrl>> = urls.iter().map(address).collect();
    match addresses.filter(|addresses| !addresses.is_empty() && addresses.len() == urls.len()) {
        Some(addresses) => Ok(addresses.iter().map(PeerUrl::to_string).collect()),
        None => Err(Error::invalid("etcdserver: given member URLs are invalid")),
    }
}

/// Refuses URLs to which some member's version could not connect.
fn refuse_unsupported(member_list: &MemberList, urls: &[String]) -> Result<(), Error> {
    let has_socket = urls.iter().any(|url| matches!(PeerUrl::of(url), Some(PeerUrl::Unix(_))));
    if has_socket && member_list.cluster_version() < ClusterVersion::UNIX_PEER_URLS {
        return Err(precondition("upgrade all members before using Unix sockets as peer URLs"));
    }
    let needs_tls = urls.iter().any(|url| PeerUrl::of(url).is_some_and(|address| address.is_secure()));
    if needs_tls && member_list.cluster_version() < ClusterVersion::PEER_PORT_REQUESTS {
        return Err(precondition("upgrade all members before using https:// peer URLs"));
    }
    Ok(())
}

/// Refuses URLs if another member has the same address in a different spelling. The state machine compares strings, so
/// it rejects identical URLs itself.
fn refuse_taken(member_list: &MemberList, id: Option<NodeId>, urls: &[String]) -> Result<(), Error> {
    let is_there = |member: &Member| {
        let is_text = member.peer_urls.iter().any(|url| urls.contains(url));
        Some(member.id) != id && !is_text && peer_url::overlap(&member.peer_urls, urls)
    };
    match member_list.members().iter().any(is_there) {
        true => Err(precondition("Peer URLs already exists")),
        false => Ok(()),
    }
}

fn is_in(status: &GroupStatus, id: NodeId) -> bool {
    status.membership.nodes.values().any(|node| *node == id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_must_be_distinct_addresses() {
        let texts = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>();
        assert_eq!(checked(&texts(&["http://b:1", "http://a:1"])).ok(), Some(texts(&["http://a:1", "http://b:1"])));
        assert_eq!(checked(&texts(&["HTTP://A:1/"])).ok(), Some(texts(&["http://a:1"])), "normalized as at startup");
        assert_eq!(checked(&texts(&["https://a:1"])).ok(), Some(texts(&["https://a:1"])));
        for wrong in [
            &[][..],
            &["b:1"],
            &["http://a"],
            &["ftp://a:1"],
            &["http://a:1", "http://A:1/"],
            &["http://a:1/path"],
            &["http://u@a:1"],
            &["http://0.0.0.0:1"],
        ] {
            let error = checked(&texts(wrong)).expect_err("refused");
            assert_eq!(error.to_string(), "etcdserver: given member URLs are invalid", "{wrong:?}");
        }
    }
}

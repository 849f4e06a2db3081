//! Members of a running cluster: added, promoted, moved, removed. Runs on the leader's node.
//!
//! Invariant: the log records a member's address before the member joins the group, and deletes it after the member has
//! left, so the group never contains a node with an unknown address. A new member is a learner first: it cannot hold up
//! decisions, and votes as soon as it has the data. A change that could cost the cluster its majority is refused.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use base::{ClusterVersion, NodeId};
use kernel::{Refusal, Status as GroupStatus};
use mvcc::{Command, MemberChange, MemberRecord, MemberStep};
use node::{Reconfiguration, Response};
use tonic::Status;
use tracing::info;

use crate::clock::random;
use crate::errors;
use crate::request::Gateway;
use crate::shared::member_list::{Member, MemberList};
use crate::shared::node_status::{learns, votes};
use crate::shared::peer_url::{self, Place};

/// How long a change may take to be decided.
const PATIENCE: Duration = Duration::from_secs(7);
/// How long a new leader may take to hear from the other members.
const SETTLING: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(20);

fn precondition(text: &str) -> Status {
    Status::failed_precondition(format!("etcdserver: {text}"))
}

pub(crate) fn not_enough_started() -> Status {
    precondition("re-configuration failed due to not enough started members")
}

fn not_found() -> Status {
    Status::not_found("etcdserver: member not found")
}

/// The status of a change that did not begin. `bad` makes the one for a change that the kernel finds invalid.
fn refused(response: &Response, bad: fn() -> Status) -> Status {
    match response {
        Response::Refused(Refusal::BadMembership) => bad(),
        Response::Refused(Refusal::MembershipBusy) => not_enough_started(),
        other => errors::refused(other),
    }
}

/// Checks peer URLs from a client and returns them as a starting member writes its own. URLs that no member can be
/// started with are refused.
fn checked(urls: &[String]) -> Result<Vec<String>, Status> {
    let is_bare = |url: &str| {
        url.trim().split_once("://").is_some_and(|(_, rest)| !rest.trim_end_matches('/').contains(['/', '?', '@', '#']))
    };
    let place = |url: &String| Place::of(url).filter(|place| is_bare(url) && place.is_reachable());
    let places: Option<BTreeSet<Place>> = urls.iter().map(place).collect();
    match places.filter(|places| !places.is_empty() && places.len() == urls.len()) {
        Some(places) => Ok(places.iter().map(Place::to_string).collect()),
        None => Err(Status::invalid_argument("etcdserver: given member URLs are invalid")),
    }
}

/// Refuses `https://` URLs while some member's version lacks peer TLS and so could not connect to them.
fn refuse_early_tls(member_list: &MemberList, urls: &[String]) -> Result<(), Status> {
    let needs_tls = urls.iter().any(|url| Place::of(url).is_some_and(|place| place.is_secure()));
    if needs_tls && member_list.level() < ClusterVersion::QUESTIONS_AT_PEER_PORTS {
        return Err(precondition("https:// peer URLs need all members upgraded first"));
    }
    Ok(())
}

/// Refuses URLs if another member has the same address in another spelling. The state machine compares texts, so it
/// decides about equal ones itself.
fn refuse_taken(member_list: &MemberList, id: Option<NodeId>, urls: &[String]) -> Result<(), Status> {
    let is_there = |member: &Member| {
        let is_text = member.peer_urls.iter().any(|url| urls.contains(url));
        Some(member.id) != id && !is_text && peer_url::overlap(&member.peer_urls, urls)
    };
    match member_list.members().iter().any(is_there) {
        true => Err(precondition("Peer URLs already exists")),
        false => Ok(()),
    }
}

/// Refuses a learner beyond `--max-learners`, and a voter while the one that was added before is still catching up.
fn refuse_too_many(gateway: &Gateway, is_learner: bool) -> Result<(), Status> {
    let context = &gateway.context;
    let status = context.node_status.get();
    let members = context.member_list.members();
    let (future_voters, learners): (Vec<_>, Vec<_>) =
        members.iter().filter(|member| learns(&status, member.id)).partition(|member| member.promotes);
    if is_learner && learners.len() >= context.learners_max {
        return Err(precondition("too many learner members in cluster"));
    }
    if !is_learner && !future_voters.is_empty() {
        return Err(not_enough_started());
    }
    Ok(())
}

fn is_in(status: &GroupStatus, id: NodeId) -> bool {
    status.membership.nodes.values().any(|node| *node == id)
}

async fn write_down(gateway: &Gateway, step: MemberStep) -> Result<(), Status> {
    let founders = gateway.context.member_list.records();
    gateway.propose(&Command::Member(MemberChange { founders, step })).await.map(drop)
}

/// Starts a change. A leader that was just elected refuses it until it has heard from the others, so it is asked again.
async fn begin(gateway: &Gateway, change: Reconfiguration) -> Result<(), Response> {
    let deadline = Instant::now() + SETTLING;
    loop {
        match gateway.reconfigure(change).await {
            Err(Response::Refused(Refusal::NotReady | Refusal::MembershipBusy)) if Instant::now() < deadline => {}
            result => return result,
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Waits until the group's membership satisfies `is` and is committed.
async fn settled(gateway: &Gateway, is: impl Fn(&GroupStatus) -> bool) -> Result<(), Status> {
    let deadline = Instant::now() + PATIENCE;
    let done = |status: &GroupStatus| {
        let membership = &status.membership;
        is(status) && !membership.is_joint() && membership.index <= status.commit
    };
    while !gateway.context.node_status.look(done) {
        if Instant::now() > deadline {
            return Err(errors::unknown_outcome("etcdserver: request timed out"));
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok(())
}

/// Adds a member; it votes as soon as it has the data, unless it is to stay a learner.
pub(crate) async fn add(gateway: &Gateway, urls: &[String], is_learner: bool) -> Result<NodeId, Status> {
    let peer_urls = checked(urls)?;
    let member_list = &gateway.context.member_list;
    refuse_early_tls(member_list, &peer_urls)?;
    refuse_taken(member_list, None, &peer_urls)?;
    refuse_too_many(gateway, is_learner)?;
    let id = member_list.new_id(&peer_urls, random());
    let record = MemberRecord { id, peer_urls, promotes: !is_learner, ..MemberRecord::default() };
    write_down(gateway, MemberStep::Add(record)).await?;
    if let Err(response) = begin(gateway, Reconfiguration::AddLearner(id)).await {
        // A second attempt must not find these URLs taken.
        write_down(gateway, MemberStep::Remove(id)).await?;
        return Err(refused(&response, not_enough_started));
    }
    settled(gateway, |status| is_in(status, id)).await?;
    info!(id = %format_args!("{:x}", id.0), "member added, as a learner first");
    Ok(id)
}

/// Makes a learner vote.
pub(crate) async fn promote(gateway: &Gateway, id: NodeId) -> Result<(), Status> {
    let (exists, is_learner) = gateway.context.node_status.look(|status| (is_in(status, id), learns(status, id)));
    if !exists {
        return Err(not_found());
    }
    if !is_learner {
        return Err(precondition("can only promote a learner member"));
    }
    match begin(gateway, Reconfiguration::Promote(id)).await {
        Ok(()) => settled(gateway, |status| !learns(status, id)).await,
        Err(Response::Refused(Refusal::NotReady)) => {
            Err(precondition("can only promote a learner member which is in sync with leader"))
        }
        Err(response) => Err(refused(&response, not_enough_started)),
    }
}

/// Removes a member. If that is the leader, it must have handed over leadership before.
pub(crate) async fn remove(gateway: &Gateway, id: NodeId) -> Result<(), Status> {
    let (exists, is_voter) = gateway.context.node_status.look(|status| (is_in(status, id), votes(status, id)));
    if !exists {
        return Err(not_found());
    }
    if is_voter {
        // After this pause the leader counts a member as alive only if it has heard from it since the request. A member
        // that died a moment ago must not count towards the majority that remains.
        tokio::time::sleep(gateway.context.election_timeout * 3 / 2).await;
    }
    if let Err(response) = begin(gateway, Reconfiguration::Remove(id)).await {
        return Err(refused(&response, not_enough_started));
    }
    settled(gateway, |status| !is_in(status, id)).await?;
    info!(id = %format_args!("{:x}", id.0), "member removed");
    write_down(gateway, MemberStep::Remove(id)).await
}

/// Records new peer URLs for a member.
pub(crate) async fn update(gateway: &Gateway, id: NodeId, urls: &[String]) -> Result<(), Status> {
    // As in etcd, an unknown member is reported before invalid URLs.
    let exists = || gateway.context.node_status.look(|status| is_in(status, id));
    let peer_urls = checked(urls).map_err(|bad| if exists() { bad } else { not_found() })?;
    refuse_early_tls(&gateway.context.member_list, &peer_urls)?;
    refuse_taken(&gateway.context.member_list, Some(id), &peer_urls)?;
    write_down(gateway, MemberStep::Update(id, peer_urls)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_are_places_and_each_stands_once() {
        let texts = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>();
        assert_eq!(checked(&texts(&["http://b:1", "http://a:1"])).ok(), Some(texts(&["http://a:1", "http://b:1"])));
        assert_eq!(checked(&texts(&["HTTP://A:1/"])).ok(), Some(texts(&["http://a:1"])), "as a start writes it");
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
            let status = checked(&texts(wrong)).expect_err("refused");
            assert_eq!(status.message(), "etcdserver: given member URLs are invalid", "{wrong:?}");
        }
    }
}

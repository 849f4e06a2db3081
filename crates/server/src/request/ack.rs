//! Writes that are answered only when every member has them (`sinew-ack: all`).
//!
//! The write is replicated like any other. Then each member, learners included, is asked to answer once its reads show
//! that revision in all partitions. Writes that wait at the same time share one question.
//!
//! Invariant: a write that is done is never reported as not done, whichever member fails to confirm it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::sinew::v1::{CatchUpRequest, CatchUpResponse};
use base::{ClusterVersion, NodeId, Revision};
use node::consistency::Consistency;
use placement::Reach;
use tonic::Status;

use super::Gateway;
use super::other_member::OtherMember;
use crate::errors;
use crate::metrics::refusals::Reason;
use crate::mutex::Locked;
use crate::shared::call_timing::{self, Stage};

/// The question, at the peer port.
pub(crate) const CATCH_UP: &str = "/sinew.v1.Members/CatchUp";
/// How long a member may take. Less than the 5 s for which etcdctl waits, so that its user learns who is missing.
const TIMEOUT: Duration = Duration::from_secs(3);

/// What this member knows of how far each one is.
#[derive(Default)]
pub(crate) struct AckLinks(Mutex<BTreeMap<NodeId, Arc<Link>>>);

#[derive(Default)]
struct Link {
    /// Whether the member answered the last question.
    answers: AtomicBool,
    /// The highest revision that a write waits for.
    wanted: AtomicI64,
    /// Locked while a question is under way: the revision that the member has confirmed, and the connection.
    confirmed: tokio::sync::Mutex<Option<(Revision, OtherMember)>>,
}

impl Gateway {
    /// Refuses a write that could not be confirmed. Only members that are not known to answer are asked.
    pub(super) async fn require_all_members(&self) -> Result<(), Status> {
        if !self.reaches_cluster_level(ClusterVersion::QUESTIONS_AT_PEER_PORTS).await {
            return Err(self.refused(Reason::MemberMissing, errors::acks_not_understood()));
        }
        let missing = self.unconfirmed(Revision(0), |link| !link.answers.load(Ordering::Acquire)).await;
        missing.map_or(Ok(()), |missing| Err(self.refused(Reason::MemberMissing, errors::members_missing(&missing))))
    }

    /// Waits until every member shows a write that is done.
    pub(super) async fn wait_for_all_members(&self, revision: Revision) -> Result<(), Status> {
        let missing = self.unconfirmed(revision, |_| true).await;
        missing.map_or(Ok(()), |missing| Err(errors::unconfirmed(revision, &missing)))
    }

    /// Returns when reads of any level on this member show everything up to a revision.
    pub(crate) async fn catch_up(&self, revision: Revision) -> Result<(), Status> {
        let session = self.reading_at(Consistency::Session(revision));
        session.read_view_of(|_| Reach::All, false, Revision(0)).await.map(drop)
    }

    /// Asks the chosen members at once. Names those that did not confirm, each with the reason.
    async fn unconfirmed(&self, revision: Revision, is_chosen: impl Fn(&Link) -> bool) -> Option<String> {
        let ask = |(id, link): (NodeId, Arc<Link>)| {
            let gateway = self.clone();
            // It goes on if the client gives up, so that later writes know of a member that is missing.
            let asking = tokio::spawn(async move {
                let confirmed = tokio::time::timeout(TIMEOUT, gateway.confirm_at(id, &link, revision)).await;
                let confirmed = confirmed.unwrap_or_else(|_| Err(format!("no answer within {TIMEOUT:?}")));
                link.answers.store(confirmed.is_ok(), Ordering::Release);
                confirmed
            });
            (id, asking)
        };
        let asked: Vec<_> = self.links().into_iter().filter(|(_, link)| is_chosen(link)).map(ask).collect();
        let mut missing = Vec::new();
        for (id, asking) in asked {
            let confirmed = call_timing::waits(Stage::Deciding, asking).await;
            if let Err(reason) = confirmed.unwrap_or_else(|_| Err("this member is stopping".to_owned())) {
                missing.push(format!("member {:x} ({reason})", id.0));
            }
        }
        (!missing.is_empty()).then(|| missing.join(", "))
    }

    /// The links to the present members.
    fn links(&self) -> BTreeMap<NodeId, Arc<Link>> {
        let members = self.context.node_status.look(|status| status.membership.nodes.clone());
        let mut links = self.context.ack_links.0.locked();
        *links = members.into_values().map(|id| (id, links.get(&id).cloned().unwrap_or_default())).collect();
        links.clone()
    }

    async fn confirm_at(&self, id: NodeId, link: &Link, revision: Revision) -> Result<(), String> {
        let why = |status: Status| status.message().to_owned();
        if id == self.context.member_list.me().id {
            return self.catch_up(revision).await.map_err(why);
        }
        link.wanted.fetch_max(revision.0, Ordering::AcqRel);
        let mut confirmed = link.confirmed.lock().await;
        if confirmed.as_ref().is_some_and(|(reached, _)| *reached >= revision) {
            return Ok(());
        }
        let wanted = CatchUpRequest { revision: link.wanted.load(Ordering::Acquire) };
        // A connection is taken out while it waits for an answer: if the wait is cancelled, it is closed.
        let mut kept = confirmed.take().map(|(_, member)| member);
        loop {
            let is_new = kept.is_none();
            let mut member = match kept.take() {
                Some(member) => member,
                None => match OtherMember::reach(&self.context, id).await {
                    Ok(member @ OtherMember::AsMember(_)) => member,
                    // The client port does not serve this method.
                    Ok(OtherMember::AsClient(..)) | Err(_) => return Err("no connection to its peer port".to_owned()),
                },
            };
            match member.ask(CATCH_UP, wanted).await {
                Ok(CatchUpResponse {}) => break *confirmed = Some((Revision(wanted.revision), member)),
                Err(status) if is_new => return Err(why(status)),
                // The other side closes idle connections.
                Err(_) => {}
            }
        }
        Ok(())
    }
}

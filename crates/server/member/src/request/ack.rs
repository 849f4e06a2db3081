//! Writes that are acknowledged only when every member has them (`sinew-ack: all`).
//!
//! The write is replicated like any other. Then each member, learners included, receives a request to which it responds
//! once its reads include that revision in all partitions. Concurrent writes share one request.
//!
//! Invariant: an applied write is never reported as not applied, whichever member fails to confirm it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use api::sinew::v1::{CatchUpRequest, CatchUpResponse};
use base::{NodeId, Revision};
use parking_lot::Mutex;
use placement::{Intent, NodeRecord};

use super::{Peers, Views};
use crate::errors::{self, Error};
use crate::metrics::refusals::Reason;
use crate::shared::call_timing::{self, Stage};
use crate::shared::node_status::is_in;
use crate::state::MemberState;

/// The method that confirms a revision, at the peer port.
pub const CATCH_UP: &str = "/sinew.v1.Members/CatchUp";
/// How long a member may take to confirm. Below etcdctl's timeout of 5 s, so that the user sees who is missing.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The backoff before a member that is joining or leaving is contacted again.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// The state of the confirmations from each member.
#[derive(Default)]
pub(crate) struct AckLinks(Mutex<BTreeMap<NodeId, Arc<Link>>>);

#[derive(Default)]
struct Link {
    /// Whether the member responded to the last request.
    is_responsive: AtomicBool,
    /// The highest revision that a write waits for.
    wanted: AtomicI64,
    /// Locked while a request is in flight: the revision that the member has confirmed.
    confirmed: tokio::sync::Mutex<Option<Revision>>,
}

/// Collects confirmations of writes from all members.
#[derive(Clone)]
pub struct Acks {
    pub(super) state: Arc<MemberState>,
    pub(super) links: Arc<AckLinks>,
    pub(super) views: Arc<Views>,
    pub(super) peers: Arc<Peers>,
}

impl Acks {
    /// Refuses a write that could not be confirmed. Only members that are not known to be responsive are contacted.
    pub(super) async fn require_all_members(&self) -> Result<(), Error> {
        let missing = self.unconfirmed(Revision(0), |link| !link.is_responsive.load(Ordering::Acquire)).await;
        missing.map_or(Ok(()), |missing| {
            Err(self.state.metrics.refusals.counted(Reason::MemberMissing, errors::members_missing(&missing)))
        })
    }

    /// Waits until an applied write is visible on every member.
    pub(super) async fn wait_for_all_members(&self, revision: Revision) -> Result<(), Error> {
        let missing = self.unconfirmed(revision, |_| true).await;
        missing.map_or(Ok(()), |missing| Err(errors::unconfirmed(revision, &missing)))
    }

    /// Waits until reads at any consistency level on this member include everything up to a revision.
    pub async fn catch_up(&self, revision: Revision) -> Result<(), Error> {
        self.views.catch_up(revision).await
    }

    /// Contacts the chosen members concurrently. Lists those that did not confirm, each with the reason.
    async fn unconfirmed(&self, revision: Revision, is_chosen: impl Fn(&Link) -> bool) -> Option<String> {
        let start = |(id, link): (NodeId, Arc<Link>)| {
            let acks = self.clone();
            // The task continues if the client cancels, so that later writes know of a missing member.
            let task = tokio::spawn(async move {
                let confirmed = tokio::time::timeout(TIMEOUT, acks.confirm_while_member(id, &link, revision)).await;
                let confirmed = confirmed.unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}")));
                link.is_responsive.store(confirmed.is_ok(), Ordering::Release);
                confirmed
            });
            (id, task)
        };
        let tasks: Vec<_> = self.links().into_iter().filter(|(_, link)| is_chosen(link)).map(start).collect();
        let mut missing = Vec::new();
        for (id, task) in tasks {
            let confirmed = call_timing::waits(Stage::Deciding, task).await;
            if let Err(reason) = confirmed.unwrap_or_else(|_| Err("this member is stopping".to_owned())) {
                missing.push(format!("member {:x} ({reason})", id.0));
            }
        }
        (!missing.is_empty()).then(|| missing.join(", "))
    }

    /// The links to the current members.
    fn links(&self) -> BTreeMap<NodeId, Arc<Link>> {
        let members = self.state.node_status.look(|status| status.membership.nodes.clone());
        let mut links = self.links.0.lock();
        *links = members.into_values().map(|id| (id, links.get(&id).cloned().unwrap_or_default())).collect();
        links.clone()
    }

    /// A member of a managed cluster that is joining or leaving may be unreachable for a moment, which must not fail a
    /// write. One that has left need not confirm it.
    async fn confirm_while_member(&self, id: NodeId, link: &Link, revision: Revision) -> Result<(), String> {
        let is_changing =
            |node: &NodeRecord| !node.has_started || matches!(node.intent, Intent::Leave | Intent::Remove);
        loop {
            let Err(reason) = self.confirm_at(id, link, revision).await else { return Ok(()) };
            let topology = self.state.topology.get();
            if !topology.is_managed || topology.nodes.get(&id).is_some_and(|node| !is_changing(node)) {
                return Err(reason);
            }
            if !self.state.node_status.look(|status| is_in(status, id)) {
                return Ok(());
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    async fn confirm_at(&self, id: NodeId, link: &Link, revision: Revision) -> Result<(), String> {
        if id == self.state.me {
            return self.catch_up(revision).await.map_err(|error| error.to_string());
        }
        link.wanted.fetch_max(revision.0, Ordering::AcqRel);
        let mut confirmed = link.confirmed.lock().await;
        if confirmed.is_some_and(|reached| reached >= revision) {
            return Ok(());
        }
        let wanted = CatchUpRequest { revision: link.wanted.load(Ordering::Acquire) };
        // After a failure, even an earlier revision needs a response: the next write checks that the member is back.
        *confirmed = None;
        let member = self.peers.open(id).await.map_err(|_| "no connection to its peer port")?;
        let CatchUpResponse {} = member.call(CATCH_UP, wanted).await.map_err(|error| error.to_string())?;
        *confirmed = Some(Revision(wanted.revision));
        Ok(())
    }
}

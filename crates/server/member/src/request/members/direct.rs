//! The controller of a cluster that is not managed: the leader changes the members of group 0 while the client waits,
//! as in etcd. The partitions follow that group; see `node::partitioned::colocation`.
//!
//! Invariant: the log records a member's address before the member joins the group, and deletes it after the member has
//! left, so the group never contains a node with an unknown address. A new member starts as a learner, so that it
//! cannot block decisions, and votes as soon as it has caught up. A change that could cost the cluster its quorum, or
//! a repair its copy, is refused.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::NodeId;
use kernel::{Refusal, Status as GroupStatus};
use mvcc::{Command, MemberChange, MemberRecord, MemberStep};
use node::{Reconfiguration, Response, Uncertainty};
use tracing::{debug, info};

use super::{Controller, ListedMember};
use crate::errors::{self, Denial, Error};
use crate::request::{Context, NodeClient, OtherMember, Peers, TopologyEditor, Writer};
use crate::shared::member_list::Member;
use crate::shared::node_status::{is_becoming_voter, is_in, learns, votes};
use crate::state::MemberState;

/// How long a change may take to be decided.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a new leader may take to reach the other members.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a request waits for a new leader, since the previous one may just have failed.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Direct {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) writer: Arc<Writer>,
    pub(super) peers: Arc<Peers>,
    pub(super) editor: Arc<TopologyEditor>,
}

#[tonic::async_trait]
impl Controller for Direct {
    fn list(&self) -> Vec<ListedMember> {
        let status = self.state.node_status.get();
        // A node that has not received the group's membership yet reports the members from its configuration.
        let belongs = |member: &Member| status.membership.nodes.is_empty() || is_in(&status, member.id);
        let listed = |member: Member| ListedMember { is_learner: is_becoming_voter(&status, member.id), member };
        self.state.member_list.members().into_iter().filter(belongs).map(listed).collect()
    }

    async fn executor(&self, is_forwarded: bool, removes_me: bool) -> Result<Option<OtherMember>, Error> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            match self.reach_leader().await {
                Ok(None) if removes_me => return self.transfer_leadership().await.map(Some),
                Ok(Some(_)) if is_forwarded => return Err(errors::leader_changed()),
                Err(_) if !is_forwarded && Instant::now() < deadline => tokio::time::sleep(LEADER_POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    async fn add(&self, context: &Context, record: MemberRecord) -> Result<(), Error> {
        let id = record.id;
        self.refuse_too_many(!record.promotes)?;
        self.record(context, MemberStep::Add(record)).await?;
        if let Err(response) = self.begin(Reconfiguration::AddLearner(id)).await {
            // A second attempt must not find these URLs taken.
            self.record(context, MemberStep::Remove(id)).await?;
            return Err(refused(&response));
        }
        self.settled(|status| is_in(status, id)).await?;
        info!(id = %format_args!("{:x}", id.0), "member added, as a learner first");
        Ok(())
    }

    async fn promote(&self, _: &Context, id: NodeId) -> Result<(), Error> {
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

    async fn remove(&self, context: &Context, id: NodeId) -> Result<(), Error> {
        let (exists, is_voter) = self.state.node_status.look(|status| (is_in(status, id), votes(status, id)));
        if !exists {
            return Err(errors::member_not_found());
        }
        if is_voter {
            // After this pause the leader counts a member as alive only if it has received a message from it since the
            // request. A member that has just failed must not count towards the remaining quorum.
            tokio::time::sleep(self.state.config.election_timeout * 3 / 2).await;
        }
        let checked = self.editor.cluster(self.editor.reports().await).check_copies(id);
        checked.map_err(|refusal| errors::placement_refused("change the members", &refusal))?;
        if let Err(response) = self.begin(Reconfiguration::Remove(id)).await {
            return Err(refused(&response));
        }
        self.settled(|status| !is_in(status, id)).await?;
        info!(id = %format_args!("{:x}", id.0), "member removed");
        self.record(context, MemberStep::Remove(id)).await
    }
}

impl Direct {
    /// Tries once to promote the learners that were added as future voters, if this member leads.
    pub(super) async fn promote_caught_up(&self) {
        let me = self.state.me;
        if self.state.node_status.look(|status| status.leader != Some(me) || status.membership.learners.is_empty()) {
            return;
        }
        for Member { id, .. } in self.state.member_list.members().into_iter().filter(|member| member.promotes) {
            if self.state.node_status.look(|status| learns(status, id)) {
                match self.node.reconfigure(Reconfiguration::Promote(id)).await {
                    Ok(()) => info!(id = %format_args!("{:x}", id.0), "the new member was promoted to voter"),
                    Err(response) => debug!(?response, "the new member cannot be promoted yet"),
                }
            }
        }
    }

    /// Transfers leadership and connects to the new leader: a leader cannot complete its own removal.
    async fn transfer_leadership(&self) -> Result<OtherMember, Error> {
        self.node.move_leader(None).await.map_err(|error| match error {
            // No other member can lead.
            Error::Denied(Denial::Precondition(_) | Denial::Learner) => errors::not_enough_started(),
            other => other,
        })?;
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            match self.reach_leader().await {
                Ok(Some(leader)) => return Ok(leader),
                result if Instant::now() > deadline => {
                    return Err(result.err().unwrap_or_else(errors::no_leader));
                }
                // This node does not know the new leader yet.
                Ok(None) | Err(_) => tokio::time::sleep(LEADER_POLL_INTERVAL).await,
            }
        }
    }

    async fn reach_leader(&self) -> Result<Option<OtherMember>, Error> {
        let leader = self.state.node_status.look(|status| status.leader).ok_or_else(errors::no_leader)?;
        if leader == self.state.me {
            return Ok(None);
        }
        self.peers.connect(leader).await.map(Some).map_err(|reason| {
            Error::unavailable(format!(
                "only the leader, member {:x}, can change the membership, and it cannot be reached ({reason}): send \
                 the request to it directly",
                leader.0
            ))
        })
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

    pub(super) async fn record(&self, context: &Context, step: MemberStep) -> Result<(), Error> {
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

/// The error of a change that did not start.
fn refused(response: &Response) -> Error {
    match response {
        Response::Refused(Refusal::BadMembership) => errors::not_enough_started(),
        other => errors::refused(other),
    }
}

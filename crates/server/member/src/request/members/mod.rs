//! etcd's member commands: lists, adds, promotes, updates and removes the members of a running cluster.
//!
//! [`Members`] is the only interface. It validates a request, and passes it to the cluster's [`Controller`]: [`direct`]
//! until the cluster is managed, and [`planned`] from then on. Decision 0020 explains why there are two.

mod direct;
pub(super) mod peer_urls;
mod planned;

use std::sync::Arc;
use std::time::Duration;

use base::NodeId;
use mvcc::{MemberRecord, MemberStep};
use tokio::sync::watch;

use super::{Context, OtherMember, TopologyEditor};
use crate::clock::random;
use crate::errors::{self, Error};
use crate::shared::member_list::Member;
use crate::shared::node_status::is_in;
use crate::state::MemberState;
use direct::Direct;
use peer_urls::{checked, refuse_taken};
use planned::Planned;

/// How often the leader checks for learners to promote.
const PROMOTION_INTERVAL: Duration = Duration::from_millis(250);

/// Changes the membership of the cluster.
pub struct Members {
    state: Arc<MemberState>,
    direct: Direct,
    planned: Planned,
}

/// A member as etcd's API shows it.
pub struct ListedMember {
    /// Its record.
    pub member: Member,
    /// Whether it cannot replace another member yet.
    pub is_learner: bool,
}

/// Decides who is a member and who votes.
#[tonic::async_trait]
trait Controller: Sync {
    fn list(&self) -> Vec<ListedMember>;

    /// See [`Members::executor`].
    async fn executor(&self, is_forwarded: bool, removes_me: bool) -> Result<Option<OtherMember>, Error>;

    async fn add(&self, context: &Context, record: MemberRecord) -> Result<(), Error>;

    async fn promote(&self, context: &Context, id: NodeId) -> Result<(), Error>;

    async fn remove(&self, context: &Context, id: NodeId) -> Result<(), Error>;
}

impl Members {
    pub(super) fn new(editor: &Arc<TopologyEditor>) -> Self {
        let TopologyEditor { state, node, writer, peers } = &**editor;
        Self {
            state: state.clone(),
            direct: Direct {
                state: state.clone(),
                node: node.clone(),
                writer: writer.clone(),
                peers: peers.clone(),
                editor: editor.clone(),
            },
            planned: Planned { state: state.clone(), editor: editor.clone() },
        }
    }

    /// The members, as far as this one knows them.
    pub fn list(&self) -> Vec<ListedMember> {
        self.controller().list()
    }

    /// Connects to the member that must execute an addition, a promotion or a removal; `None` if this one can.
    /// `removed` is the member that the change removes. On failure, nothing has been sent.
    pub async fn executor(&self, is_forwarded: bool, removed: Option<NodeId>) -> Result<Option<OtherMember>, Error> {
        self.controller().executor(is_forwarded, removed == Some(self.state.me)).await
    }

    /// Adds a member. Unless it is added as a learner, it votes as soon as it has caught up.
    pub async fn add(&self, context: &Context, urls: &[String], is_learner: bool) -> Result<NodeId, Error> {
        let peer_urls = checked(urls)?;
        let member_list = &self.state.member_list;
        refuse_taken(member_list, None, &peer_urls)?;
        let id = member_list.new_id(&peer_urls, random());
        let record = MemberRecord { id, peer_urls, promotes: !is_learner, ..MemberRecord::default() };
        self.controller().add(context, record).await.map(|()| id)
    }

    /// Promotes a learner to a voter.
    pub async fn promote(&self, context: &Context, id: NodeId) -> Result<(), Error> {
        self.controller().promote(context, id).await
    }

    /// Removes another member.
    pub async fn remove(&self, context: &Context, id: NodeId) -> Result<(), Error> {
        self.controller().remove(context, id).await
    }

    /// Records new peer URLs for a member.
    pub async fn update(&self, context: &Context, id: NodeId, urls: &[String]) -> Result<(), Error> {
        // As in etcd, an unknown member is reported before invalid URLs.
        let exists = || self.state.node_status.look(|status| is_in(status, id));
        let peer_urls = checked(urls).map_err(|bad| if exists() { bad } else { errors::member_not_found() })?;
        refuse_taken(&self.state.member_list, Some(id), &peer_urls)?;
        self.direct.record(context, MemberStep::Update(id, peer_urls)).await
    }

    /// Promotes new members as soon as they have caught up, until `stop` changes or the planner takes over.
    pub(crate) async fn promote_new_members(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        while tokio::time::timeout(PROMOTION_INTERVAL, stop.changed()).await.is_err() && !self.is_managed() {
            self.direct.promote_caught_up().await;
        }
    }

    fn controller(&self) -> &dyn Controller {
        if self.is_managed() { &self.planned } else { &self.direct }
    }

    fn is_managed(&self) -> bool {
        self.state.topology.get().is_managed
    }
}

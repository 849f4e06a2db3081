//! Authorizes writes, including those on a lease whose keys are stored in other groups than the lease and the users.
//!
//! Invariant: a write that names a lease is checked against every key that was attached before the request arrived.
//! From [`ClusterVersion::SEALED_LEASES`] on, a revocation deletes only keys that were checked; see [`mvcc::lease()`].

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{ClusterVersion, GroupId, Index, LeaseId};
use mvcc::{Auth, Command, Identity, Lease, LeaseInstance, LeaseStep, Need, OutcomeResult};
use tokio::task::JoinSet;

use super::context::Sender;
use super::{Authorizer, Context, NodeClient, OnLearner};
use crate::access::Access;
use crate::errors::{self, Error};
use crate::shared::member_list::MemberList;
use crate::state::MemberState;
use crate::store::{Layout, Stores};

/// The permission to propose a write.
pub(super) struct Authorized {
    /// The user for whom the write is proposed.
    pub(super) identity: Option<Identity>,
    /// The index of group 0 whose users and roles allowed the write.
    pub(super) at: Index,
    replacement: Option<Command>,
}

impl Authorized {
    /// The command to propose for the `requested` one.
    pub(super) fn command<'a>(&'a self, requested: &'a Command) -> &'a Command {
        self.replacement.as_ref().unwrap_or(requested)
    }
}

/// Authorizes writes.
pub(super) struct WriteAuthorizer {
    node: Arc<NodeClient>,
    authorizer: Arc<Authorizer>,
    access: Arc<Access>,
    stores: Arc<Stores>,
    member_list: Arc<MemberList>,
}

impl WriteAuthorizer {
    pub(super) fn new(state: &MemberState, node: &Arc<NodeClient>, authorizer: &Arc<Authorizer>) -> Self {
        Self {
            node: Arc::clone(node),
            authorizer: Arc::clone(authorizer),
            access: Arc::clone(&state.access),
            stores: Arc::clone(&state.stores),
            member_list: Arc::clone(&state.member_list),
        }
    }

    /// Authorizes a write. While authentication is enabled, client commands that the member issues itself, such as the
    /// housekeeping of jobs, run as root.
    pub(super) async fn authorize(&self, context: &Context, command: &Command) -> Result<Authorized, Error> {
        let state = &self.access.state;
        let at = state.applied();
        let (identity, replacement) = match context.sender {
            Sender::Member if state.is_enabled() && command.is_of_clients() => {
                (Some(Identity { user: mvcc::ROOT.to_owned(), revision: state.get().1.revision() }), None)
            }
            Sender::Anonymous | Sender::Client(_) if self.access.is_on() => {
                Box::pin(self.authorize_client(context, command)).await?
            }
            Sender::Member | Sender::Anonymous | Sender::Client(_) => (None, None),
        };
        Ok(Authorized { identity, at, replacement })
    }

    /// Authorizes a client's write. Returns the client's identity, and the command to propose instead, if there is one.
    async fn authorize_client(
        &self,
        context: &Context,
        command: &Command,
    ) -> Result<(Option<Identity>, Option<Command>), Error> {
        let needs = command.needs();
        let ids: BTreeSet<LeaseId> =
            needs.iter().filter_map(|need| if let Need::Attached(_, id) = need { Some(*id) } else { None }).collect();
        // With one partition the state machine checks the keys when it applies the command.
        if ids.is_empty() || matches!(self.stores.layout(), Layout::Single) {
            return Ok((self.authorizer.check_fresh(context, &needs).await?.1, None));
        }
        let (_, identity) = self.authorizer.check_fresh(context, &[Need::User]).await?;
        let (_, auth) = self.access.state.get();
        // If the role is revoked meanwhile, the write is rejected for the auth revision of this identity.
        if identity.as_ref().is_none_or(|who| auth.user(&who.user).is_some_and(Auth::is_root)) {
            return Ok((identity, None));
        }
        let leases = self.catch_up_with_leases(&ids).await?;
        let (_, identity) = self.authorizer.check(context, &needs)?;
        match command {
            Command::LeaseRevoke(revoke) if self.member_list.level() >= ClusterVersion::SEALED_LEASES => {
                let instance = leases.first().map_or(0, Lease::highest_number);
                if let Some(lease) = leases.first().filter(|lease| !lease.is_closing) {
                    self.seal(lease).await?;
                }
                let checked = LeaseStep::Revoke(LeaseInstance { id: revoke.id, instance });
                Ok((self.authorizer.check(context, &needs)?.1, Some(Command::LeaseStep(checked))))
            }
            _ => Ok((identity, None)),
        }
    }

    /// Returns those of the leases that exist, once this member has all keys attached to them before the call.
    async fn catch_up_with_leases(&self, ids: &BTreeSet<LeaseId>) -> Result<Vec<Lease>, Error> {
        self.node.read_point(OnLearner::Reject).await?;
        let read = |id: &LeaseId| mvcc::lease(&*self.stores.cluster(), *id).transpose();
        let leases: Vec<_> = ids.iter().filter_map(read).collect::<Result<_, _>>()?;
        self.node.catch_up_with(leases.iter().flat_map(partitions).collect()).await?;
        Ok(leases)
    }

    /// Seals all copies of a lease, and waits until this member has all keys that they accepted.
    async fn seal(&self, lease: &Lease) -> Result<(), Error> {
        let mut seals = JoinSet::new();
        for &(partition, instance) in &lease.noted {
            let seal = Command::LeaseStep(LeaseStep::Seal(LeaseInstance { id: lease.id, instance })).encode();
            let node = Arc::clone(&self.node);
            seals.spawn(async move { node.propose_partitioned(partition, seal).await });
        }
        while let Some(sealed) = seals.join_next().await {
            if let OutcomeResult::Rejected(reject) = sealed.map_err(|_| errors::stopped())??.result {
                return Err(reject.into());
            }
        }
        self.node.catch_up_with(partitions(lease).collect()).await
    }
}

fn partitions(lease: &Lease) -> impl Iterator<Item = GroupId> {
    lease.noted.iter().map(|(partition, _)| *partition)
}

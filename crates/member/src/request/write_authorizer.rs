//! Authorizes writes, including those on a lease whose keys are stored in other groups than the lease and the users.
//!
//! Invariant: a write that names a lease is checked against every key that was attached before the request arrived.
//! From [`ClusterVersion::SEALED_LEASES`] on, a revocation deletes only keys that were checked; see [`mvcc::lease()`].

use std::sync::Arc;

use base::ClusterVersion;
use mvcc::{Command, Identity, Lease, LeaseInstance, LeaseStep, Reject, Right};
use node::procedure::may_access_all_keys;
use node::revision_oracle::Authorization;
use node::routing::Layout;

use super::authorizer::is_about_leases;
use super::context::Sender;
use super::{Authorizer, Context, Partitioned};
use crate::errors::Error;
use crate::state::MemberState;

/// The permission to propose a write.
pub(super) struct Authorized {
    /// The user for whom the write is proposed.
    pub(super) identity: Option<Identity>,
    /// The users and roles that allowed the write.
    pub(super) authorization: Authorization,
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
    pub(super) state: Arc<MemberState>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) partitioned: Arc<Partitioned>,
}

impl WriteAuthorizer {
    /// Authorizes a write. While authentication is enabled, client commands that the member issues itself, such as the
    /// housekeeping of jobs, run as root.
    ///
    /// A write that a change of users or roles has overtaken `is_retry`. It names its user and roles, so that changes
    /// of others cannot starve it. The first attempt does not, because that costs memory and rules out batches.
    pub(super) async fn authorize(
        &self,
        context: &Context,
        command: &Command,
        layout: &Layout,
        is_retry: bool,
    ) -> Result<Authorized, Error> {
        let state = &self.state.access.state;
        let at = state.applied();
        // A fence above that index outdates the authorization, and is then found here.
        if state.is_fenced() && command.is_refused_by_fence() {
            return Err(self.state.metrics.refusals.rejected(Reject::Fenced));
        }
        let names_user = is_retry && self.state.member_list.cluster_version() >= ClusterVersion::UNRELATED_AUTH_CHANGES;
        let auth_before = names_user.then(|| state.get().1);
        let (identity, replacement) = match context.sender {
            Sender::Member if state.is_enabled() && command.is_of_clients() => {
                (Some(Identity { user: mvcc::ROOT.to_owned(), revision: state.get().1.revision() }), None)
            }
            Sender::Anonymous | Sender::Client(_) if self.state.access.is_on() => {
                Box::pin(self.authorize_client(context, command, layout)).await?
            }
            Sender::Member | Sender::Anonymous | Sender::Client(_) => (None, None),
        };
        let authorization =
            auth_before.map_or(Authorization::at(at), |auth| Authorization::of_user(at, &auth, identity.as_ref()));
        Ok(Authorized { identity, authorization, replacement })
    }

    /// Authorizes a client's write. Returns the client's identity, and the command to propose instead, if there is one.
    async fn authorize_client(
        &self,
        context: &Context,
        command: &Command,
        layout: &Layout,
    ) -> Result<(Option<Identity>, Option<Command>), Error> {
        let needs = command.needs();
        // With one partition the state machine checks the keys when it applies the command.
        if !needs.iter().any(is_about_leases) || matches!(layout, Layout::Single) {
            return Ok((self.authorizer.check_fresh(context, &needs).await?.1, None));
        }
        // This also catches up with the lease, unless the user may write every key.
        let (_, identity) = self.authorizer.check_at_holders(context, &needs).await?;
        let (_, auth) = self.state.access.state.get();
        // If the role is revoked meanwhile, the write is rejected for the auth revision of this identity.
        let is_restricted = identity.as_ref().is_some_and(|who| !may_access_all_keys(&auth, who, Right::Write));
        let can_seal = self.state.member_list.cluster_version() >= ClusterVersion::SEALED_LEASES;
        match command {
            Command::LeaseRevoke(revoke) if is_restricted && can_seal => {
                let lease = mvcc::lease(&*self.state.stores.cluster(), revoke.id)?;
                if let Some(lease) = lease.as_ref().filter(|lease| !lease.is_closing) {
                    self.partitioned.seal(lease).await?;
                }
                let instance = lease.as_ref().map_or(0, Lease::highest_number);
                let checked = Command::LeaseStep(LeaseStep::Revoke(LeaseInstance { id: revoke.id, instance }));
                Ok((self.authorizer.check_at_holders(context, &needs).await?.1, Some(checked)))
            }
            _ => Ok((identity, None)),
        }
    }
}

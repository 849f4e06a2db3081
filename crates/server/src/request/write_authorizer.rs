//! Permissions for the keys of a lease, where those keys lie in other groups than the lease and the users.
//!
//! Invariant: a write that names a lease is checked against every key that was attached before the request arrived.
//! From [`ClusterVersion::SEALED_LEASES`] on, a revocation deletes only keys that were checked; see [`mvcc::lease()`] for how.

use std::collections::BTreeSet;

use base::{ClusterVersion, GroupId, LeaseId};
use mvcc::{Auth, Command, Identity, Lease, LeaseInstance, LeaseStep, Need};
use tokio::task::JoinSet;
use tonic::Status;

use super::Gateway;
use crate::errors;

impl Gateway {
    /// Authorizes a client's write. Returns the client's identity, and the command to propose instead, if there is one.
    pub(super) async fn authorize_client(
        &self,
        command: &Command,
    ) -> Result<(Option<Identity>, Option<Command>), Status> {
        let needs = command.needs();
        let ids: BTreeSet<LeaseId> =
            needs.iter().filter_map(|need| if let Need::Attached(_, id) = need { Some(*id) } else { None }).collect();
        // With one partition the state machine checks the keys when it applies the command.
        if ids.is_empty() || !self.context.stores.has_several() {
            return Ok((self.check_access_fresh(&needs).await?.1, None));
        }
        let (_, identity) = self.check_access_fresh(&[Need::User]).await?;
        let (_, auth) = self.context.access.state.get();
        // If the role is revoked meanwhile, the write is rejected for the auth revision of this identity.
        if identity.as_ref().is_none_or(|who| auth.user(&who.user).is_some_and(Auth::is_root)) {
            return Ok((identity, None));
        }
        let leases = self.catch_up_with_leases(&ids).await?;
        let (_, identity) = self.check_access(&needs)?;
        match command {
            Command::LeaseRevoke(revoke) if self.context.member_list.level() >= ClusterVersion::SEALED_LEASES => {
                let instance = leases.first().map_or(0, Lease::highest_number);
                if let Some(lease) = leases.first().filter(|lease| !lease.is_closing) {
                    self.seal(lease).await?;
                }
                let checked = LeaseStep::Revoke(LeaseInstance { id: revoke.id, instance });
                Ok((self.check_access(&needs)?.1, Some(Command::LeaseStep(checked))))
            }
            _ => Ok((identity, None)),
        }
    }

    /// Returns those of the leases that exist, once this member has all keys attached to them before the call.
    async fn catch_up_with_leases(&self, ids: &BTreeSet<LeaseId>) -> Result<Vec<Lease>, Status> {
        self.read_point().await?;
        let read = |id: &LeaseId| mvcc::lease(&*self.context.stores.cluster(), *id).transpose();
        let leases: Vec<_> =
            ids.iter().filter_map(read).collect::<Result<_, _>>().map_err(|fault| errors::fault(&fault))?;
        self.catch_up_with(leases.iter().flat_map(partitions).collect()).await?;
        Ok(leases)
    }

    /// Seals all copies of a lease, and waits until this member has all keys that they accepted.
    async fn seal(&self, lease: &Lease) -> Result<(), Status> {
        let mut seals = JoinSet::new();
        for &(partition, instance) in &lease.noted {
            let seal = Command::LeaseStep(LeaseStep::Seal(LeaseInstance { id: lease.id, instance })).encode();
            let gateway = self.clone();
            seals.spawn(async move { gateway.decide(partition, seal).await });
        }
        while let Some(sealed) = seals.join_next().await {
            sealed.map_err(|_| errors::stopped())??;
        }
        self.catch_up_with(partitions(lease).collect()).await
    }

    /// Waits until this member has applied what these partitions had accepted before the call.
    pub(super) async fn catch_up_with(&self, partitions: BTreeSet<GroupId>) -> Result<(), Status> {
        if !partitions.is_empty() {
            self.read_barrier_in(partitions.into_iter().collect()).await?;
        }
        Ok(())
    }
}

fn partitions(lease: &Lease) -> impl Iterator<Item = GroupId> {
    lease.noted.iter().map(|(partition, _)| *partition)
}

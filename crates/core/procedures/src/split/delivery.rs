//! How a step reaches a group. Group 0 and the source are local. A target is reached through the local replica if this
//! member votes in it, and otherwise through a call to a member that does.
//!
//! These calls do not use [`crate::remote::Locator`], which knows only the replicas that serve clients.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, NodeId};
use bytes::Bytes;
use mvcc::{Command, MergeStep, Outcome, OutcomeResult, SplitStep};
use placement::{Role, Row, Topology};

use super::host::SplitHost;
use super::pages::Proposal;
use crate::remote::{Call, CallFailure, HolderError, Service};

/// Serves a call of [`Service::Split`]. Its body is the command for one target, and that of the reply is the outcome.
///
/// # Errors
/// The error of the host, [`HolderError::NotHere`] unless this member has that target, or [`HolderError::Invalid`] for
/// a malformed call.
pub async fn serve<H: SplitHost>(host: &H, partitions: &[GroupId], body: Bytes) -> Result<Bytes, HolderError> {
    // In the log, a malformed command would stop every replica.
    let (&[target], Some(space_bytes)) =
        (partitions, Command::decode(body.clone()).ok().as_ref().and_then(space_bytes))
    else {
        return Err(HolderError::Invalid("sinew: malformed step of a split".to_owned()));
    };
    if host.topology().role(target) != Role::Target || host.replica(target).is_none() {
        return Err(HolderError::NotHere);
    }
    host.admit(target, space_bytes).map_err(HolderError::Rejected)?;
    Ok(host.propose(target, body).await?.encode())
}

/// The space that a step for a target takes; `None` for any other command.
pub(super) fn space_bytes(command: &Command) -> Option<u64> {
    let Command::Split(step) = command else { return None };
    match &**step {
        SplitStep::Copy(changes) | SplitStep::Merge(_, MergeStep::Copy(changes)) => Some(changes.space_bytes()),
        SplitStep::Receive { .. } | SplitStep::Open(_) | SplitStep::OpenWithRecords { .. } | SplitStep::Merge(..) => {
            Some(0)
        }
        SplitStep::Begin { .. }
        | SplitStep::Seal { .. }
        | SplitStep::Reopen { .. }
        | SplitStep::Retire
        | SplitStep::Switch(_)
        | SplitStep::Replace { .. } => None,
    }
}

/// Chooses the member through which each target is reached. It stays with one until that fails.
#[derive(Debug, Default)]
pub(super) struct Delivery {
    failures: BTreeMap<GroupId, usize>,
}

impl Delivery {
    /// Makes one attempt. The error is for the operator: every step may be repeated, whatever became of it.
    pub(super) async fn propose<H: SplitHost>(
        &self,
        host: &H,
        topology: &Topology,
        proposal: &Proposal,
    ) -> Result<OutcomeResult, String> {
        let (group, payload) = (proposal.group, proposal.command.encode());
        let result = match space_bytes(&proposal.command) {
            None => host.propose(group, payload).await,
            Some(space_bytes) => match self.holder(host.me(), topology, group) {
                Some(holder) => return call(host, holder, group, payload).await,
                None => match host.admit(group, space_bytes) {
                    Ok(()) => host.propose(group, payload).await,
                    Err(reject) => Err(HolderError::Rejected(reject)),
                },
            },
        };
        result_of(result)
    }

    /// Turns to the next holder of each of these groups.
    pub(super) fn on_failed(&mut self, groups: BTreeSet<GroupId>) {
        groups.into_iter().for_each(|group| *self.failures.entry(group).or_default() += 1);
    }

    /// The member to call; `None` for the local replica.
    fn holder(&self, me: NodeId, topology: &Topology, target: GroupId) -> Option<NodeId> {
        let mut holders = topology.rows.get(&target).map(Row::holders)?;
        holders.sort_by_key(|node| *node != me);
        let position = self.failures.get(&target).copied().unwrap_or(0).checked_rem(holders.len())?;
        Some(holders[position]).filter(|node| *node != me)
    }
}

async fn call<H: SplitHost>(host: &H, holder: NodeId, target: GroupId, body: Bytes) -> Result<OutcomeResult, String> {
    let decode = |body| Outcome::decode(body).map_err(|error| HolderError::Invalid(error.to_string()));
    let result = match host.send(holder, &Call { service: Service::Split, partitions: vec![target], body }).await {
        Ok(reply) => result_of(reply.result.and_then(decode)),
        Err(CallFailure::NotSent) => Err("it cannot be reached".to_owned()),
        Err(CallFailure::Lost) => Err("it did not respond".to_owned()),
    };
    result.map_err(|error| format!("member {:x}: {error}", holder.0))
}

fn result_of(result: Result<Outcome, HolderError>) -> Result<OutcomeResult, String> {
    match result {
        Ok(outcome) => Ok(outcome.result),
        Err(HolderError::Rejected(reject)) => Ok(OutcomeResult::Rejected(reject)),
        Err(HolderError::NotHere) => Err("it has no replica yet".to_owned()),
        Err(HolderError::Overloaded) => Err("too many requests".to_owned()),
        Err(
            HolderError::Unavailable(message)
            | HolderError::Invalid(message)
            | HolderError::Exhausted(message)
            | HolderError::Fault(message)
            | HolderError::Internal(message)
            | HolderError::Unknown(message),
        ) => Err(message),
    }
}

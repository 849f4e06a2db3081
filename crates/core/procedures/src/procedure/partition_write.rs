//! A write to one partition, through the local replica or through a holder.
//!
//! The member that has the client authorizes and routes the write. The member whose replica it uses checks its own
//! quota, makes the lease copies and proposes it.
//!
//! Invariant: a write whose call may have been executed is reported as unknown, and is never sent again. One
//! that was not applied because its local replica has left the member continues at the current holders.

use base::planted::planted;
use base::{Defect, GroupId};
use bytes::Bytes;
use mvcc::{Command, LeaseStep, Outcome, OutcomeResult, RuleStep};

use super::host::{WriteHost, has_moved};
use super::lease_copies::LeaseCopies;
use crate::remote::{CallError, CallFailure, Caller, HolderError, Served, Service, call_holder};
use node::revision_oracle::{Authorization, split_authorized};

/// Serves a call of [`Service::Write`] from the local replica. The body of the call is the payload to propose, and that
/// of the reply is the encoded outcome.
///
/// # Errors
/// The first error of the host, or [`HolderError::Invalid`] for a malformed call.
pub async fn serve_write<H: WriteHost>(host: &H, partitions: &[GroupId], body: Bytes) -> Result<Bytes, H::Error> {
    let (authorized, payload) = split_authorized(&body);
    let outcome = match (partitions, authorized, Command::decode(payload.clone())) {
        (
            &[partition],
            Some(_),
            Ok(command @ (Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_) | Command::Settle(_))),
        ) => {
            host.admit(partition, &command, &payload)?;
            propose(host, partition, &command, body).await?
        }
        (
            &[partition],
            None,
            Ok(
                Command::Compact(_)
                | Command::Import(_)
                | Command::Rule(RuleStep::Add { .. })
                | Command::LeaseStep(LeaseStep::Seal(_)),
            ),
        ) => host.propose(partition, body).await?,
        // In the log, a malformed command would stop every replica.
        _ => return Err(CallError::Holder(HolderError::Invalid("sinew: malformed remote write".to_owned())).into()),
    };
    Ok(outcome.encode())
}

/// Proposes a step of a procedure: a compaction, a step of a rule or an import, or the seal of a lease. Group 0 is
/// local.
pub(super) async fn propose_step<H: WriteHost>(host: &H, group: GroupId, payload: Bytes) -> Result<Outcome, H::Error> {
    loop {
        // Group 0 is on every member, and takes these steps even after it has been retired as a partition.
        if host.has_remote_calls()
            && group != GroupId::META
            && let Some(outcome) = write_remote(host, group, payload.clone()).await?
        {
            return Ok(outcome);
        }
        match host.propose(group, payload.clone()).await {
            Err(error) if has_moved(host, &[group], &error) => {}
            result => return result,
        }
    }
}

/// Writes to a partition. `payload` is the encoded command.
pub(super) async fn write_partition<H: WriteHost>(
    host: &H,
    partition: GroupId,
    command: &Command,
    payload: &Bytes,
    authorized: &Authorization,
) -> Result<Outcome, H::Error> {
    let marked = authorized.mark(payload);
    loop {
        if host.has_remote_calls() && host.locator(|locator| locator.is_remote(partition)) {
            host.admit_remote(payload)?;
            // Boxed to keep the future of a local put small.
            if let Some(outcome) = Box::pin(write_remote(host, partition, marked.clone())).await? {
                if !matches!(outcome.result, OutcomeResult::Rejected(_)) {
                    host.acknowledge(&[partition], outcome.revision);
                }
                return Ok(outcome);
            }
        }
        host.admit(partition, command, payload)?;
        match propose(host, partition, command, marked.clone()).await {
            Err(error) if has_moved(host, &[partition], &error) => {}
            result => return result,
        }
    }
}

/// Returns `None` if no holder has applied the write, and the local replica is to be used.
async fn write_remote(caller: &impl Caller, partition: GroupId, body: Bytes) -> Result<Option<Outcome>, CallError> {
    match call_holder(caller, Service::Write, partition, body).await {
        Ok(Served::Local) => Ok(None),
        // A response that cannot be decoded is as good as lost.
        Ok(Served::Remote(body)) => Outcome::decode(body).map(Some).map_err(|_| CallError::Failed(CallFailure::Lost)),
        Err(error) if error.is_unknown() && planted(Defect::LostWriteNotApplied) => {
            Err(CallError::Failed(CallFailure::NotSent))
        }
        Err(error) => Err(error),
    }
}

async fn propose<H: WriteHost>(
    host: &H,
    partition: GroupId,
    command: &Command,
    marked: Bytes,
) -> Result<Outcome, H::Error> {
    let copies = LeaseCopies::of([(partition, command.needs())]);
    copies.make(host).await?;
    copies.write(|| host.propose(partition, marked.clone()), || copies.renew(host)).await
}

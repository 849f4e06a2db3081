//! A write on a cluster with several partitions: route it, propose it, and retry it if its keys have moved.

use std::time::Duration;

use base::GroupId;
use bytes::Bytes;
use futures_util::future::join;
use mvcc::{Command, Identity, Import, LeaseInstance, LeaseRevoke, LeaseStep, Outcome, OutcomeResult, Reject};

use super::compaction::compact;
use super::host::{ResponseReader, WriteHost};
use super::import::{finish_import, import_changes, is_standby};
use super::partition_write::write_partition;
use super::reroute::Reroute;
use super::revocation::revoke;
use super::scatter::current_revision;
use super::transaction::Transaction;
use crate::host::{Failure, HostError};
use crate::routing::{self, Route, Routing};
use node::revision_oracle::Authorization;

/// How long, and how often, a conflicting write is repeated if it cannot queue.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);
const CONFLICT_BACKOFF: Duration = Duration::from_millis(50);

/// Executes a validated command. It has been authorized for `identity`.
///
/// # Errors
/// The first error of the host, or a [`Failure`].
pub(super) async fn write<H: WriteHost>(
    host: &H,
    reader: &impl ResponseReader,
    command: &Command,
    identity: Option<&Identity>,
    authorized: &Authorization,
) -> Result<Outcome, H::Error> {
    // The revision oracle of a standby issues no revisions, so the write would never reach a log to be rejected there.
    if host.is_importing() && command.is_refused_by_standby() && Box::pin(is_standby(host)).await? {
        return Ok(Outcome { revision: host.known_revision(), result: OutcomeResult::Rejected(Reject::Importing) });
    }
    let mut reroute = Reroute::default();
    loop {
        let routing = host.routing();
        match attempt(host, reader, command, identity, authorized, &routing).await {
            Ok(Outcome { result: OutcomeResult::Rejected(Reject::Moved), .. }) => {}
            Err(error) if error.is_moved() => {}
            result => return result,
        }
        Box::pin(reroute.wait(host, &routing)).await?;
    }
}

/// Completes the outcome of a command that a member with one partition has proposed in group 0, if the member has
/// several by now. A command without keys is applied after the switch too, at a revision that has stopped advancing.
///
/// # Errors
/// [`Failure::Incomplete`] if the host needs the exact revision, and cannot get it.
pub(super) async fn cover_switch<H: WriteHost>(
    host: &H,
    command: &Command,
    outcome: Outcome,
) -> Result<Outcome, H::Error> {
    let routing = host.routing();
    let has_keys = || routing::of_command(&routing, command) != Route::Group(GroupId::META);
    if !routing.map().has_several() || has_keys() || matches!(outcome.result, OutcomeResult::Rejected(_)) {
        return Ok(outcome);
    }
    let revision = match current_revision(host, Vec::new()).await {
        Err(_) if host.needs_exact_revision() => return Err(Failure::Incomplete.into()),
        revision => revision.unwrap_or_else(|_| host.known_revision()),
    };
    Ok(Outcome { revision: revision.max(outcome.revision), ..outcome })
}

/// Routes and proposes a command once. It has not been applied if the result is [`Reject::Moved`].
async fn attempt<H: WriteHost>(
    host: &H,
    reader: &impl ResponseReader,
    command: &Command,
    identity: Option<&Identity>,
    authorized: &Authorization,
    routing: &Routing,
) -> Result<Outcome, H::Error> {
    let route = routing::of_command(routing, command);
    let payload = match (route, command) {
        // A retired group 0 rejects the plain command, which a member that still has one partition sends without
        // checking the keys of the lease. The host has checked them, or the user may write all keys.
        (_, Command::LeaseRevoke(LeaseRevoke { id })) if routing.began_with_one() => {
            Command::LeaseStep(LeaseStep::Revoke(LeaseInstance { id: *id, instance: u64::MAX })).encode_by(identity)
        }
        // Users are stored in group 0, so no other group can check an identity.
        (Route::Group(GroupId::META), _) if identity.is_some() => command.encode_by(identity),
        _ => command.encode_routed(routing.known()),
    };
    match route {
        Route::Group(GroupId::META) | Route::EveryPartition { .. } => host.admit(GroupId::META, command, &payload)?,
        Route::CrossPartition => host.admit_remote(&payload)?,
        // It is admitted by the member that proposes it.
        Route::Group(_) => {}
    }
    // The rarer routes are boxed to keep the future of a put small.
    match route {
        Route::Group(GroupId::META) => Box::pin(write_metadata(host, command, identity, payload, routing)).await,
        Route::Group(partition) => {
            let write = || write_partition(host, partition, command, &payload, authorized);
            let outcome = write().await?;
            if outcome.result != OutcomeResult::Rejected(Reject::Conflict) {
                return Ok(outcome);
            }
            if matches!(command, Command::Settle(_)) {
                return Box::pin(repeat_while_conflicting(host, write)).await;
            }
            Box::pin(join_queue(host, Transaction::new(command, routing, authorized, reader), write)).await
        }
        Route::CrossPartition => {
            // Only its size was needed.
            drop(payload);
            Box::pin(Transaction::new(command, routing, authorized, reader).admit_and_run(host)).await
        }
        Route::EveryPartition { floor } => Box::pin(compact(host, floor, payload)).await,
    }
}

/// Repeats a write that conflicts with queued transactions as a transaction, which waits behind them and so cannot
/// starve. One that is too large for that, or reads too much for cluster version 6, is instead repeated as it is,
/// until its keys are free.
async fn join_queue<H: WriteHost, W>(
    host: &H,
    transaction: Transaction<'_, impl ResponseReader>,
    write: impl Fn() -> W,
) -> Result<Outcome, H::Error>
where
    W: Future<Output = Result<Outcome, H::Error>>,
{
    if transaction.fits_in_entries() {
        // The write has been counted towards the quota, and has made its lease copies.
        let outcome = transaction.run_admitted(host).await?;
        if outcome.result != OutcomeResult::Rejected(Reject::TooMuchToRead) {
            return Ok(outcome);
        }
    }
    repeat_while_conflicting(host, write).await
}

async fn repeat_while_conflicting<H: WriteHost, W>(host: &H, write: impl Fn() -> W) -> Result<Outcome, H::Error>
where
    W: Future<Output = Result<Outcome, H::Error>>,
{
    let deadline = host.now() + CONFLICT_TIMEOUT;
    while host.now() < deadline {
        let outcome = write().await?;
        if outcome.result != OutcomeResult::Rejected(Reject::Conflict) {
            return Ok(outcome);
        }
        host.pause(CONFLICT_BACKOFF).await;
    }
    Err(Failure::Contention.into())
}

/// Proposes a command in group 0. That group does not know the current revision, so a read barrier supplies it.
async fn write_metadata<H: WriteHost>(
    host: &H,
    command: &Command,
    identity: Option<&Identity>,
    payload: Bytes,
    routing: &Routing,
) -> Result<Outcome, H::Error> {
    if let Command::Import(step) = command
        && routing.map().has_several()
    {
        match &**step {
            Import::Changes(changes) => return import_changes(host, changes, identity).await,
            Import::Finish(revision) => return finish_import(host, *revision, identity).await,
            Import::Leases(_) | Import::Users(_) => {}
            Import::Record(_) | Import::Freeze(_) | Import::Note(..) | Import::Open { .. } => {
                return Err(Failure::Rejected(Reject::ImportMalformed).into());
            }
        }
    }
    if let Command::LeaseRevoke(LeaseRevoke { id }) | Command::LeaseStep(LeaseStep::Revoke(LeaseInstance { id, .. })) =
        command
    {
        return revoke(host, *id, payload).await;
    }
    // With a table, the loss of one partition must not delay leases or the changes of the topology that repair it.
    let has_table = host.has_remote_calls() && host.locator(|locator| locator.has_table());
    let any_partition = if has_table { Vec::new() } else { routing.groups(&routing.map().partitions_of(b"", b"")) };
    let (revision, outcome) = join(current_revision(host, any_partition), host.propose(GroupId::META, payload)).await;
    let outcome = outcome?;
    if matches!(outcome.result, OutcomeResult::Rejected(_)) {
        return Ok(outcome);
    }
    // The command is applied, so a failed barrier must not turn into an error.
    Ok(Outcome { revision: revision.unwrap_or_else(|_| host.known_revision()), ..outcome })
}

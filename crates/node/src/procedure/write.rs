//! A write on a cluster with several partitions: route it, propose it, and retry it if its keys have moved.

use std::collections::BTreeMap;

use base::{Fault, GroupId};
use bytes::Bytes;
use futures_util::future::join;
use mvcc::cross_partition::{Evaluation, Part, build_response, split};
use mvcc::{
    Command, Identity, Import, LeaseInstance, LeaseRevoke, LeaseStep, Need, Outcome, OutcomeResult, Reject, Right,
};

use super::compaction::compact;
use super::host::Host;
use super::import::{finish_import, import_changes, is_standby};
use super::lease_copies::LeaseCopies;
use super::partition_write::write_partition;
use super::query::{Query, Response};
use super::reroute::Reroute;
use super::revocation::revoke;
use super::scatter::{current_revision, execute, scatter};
use crate::TxnPart;
use crate::member::{Failure, HostError};
use crate::revision_oracle::Authorization;
use crate::routing::{self, Route, Routing};

/// Executes a validated command. It has been authorized for `identity`.
///
/// # Errors
/// The first error of the host, or a [`Failure`].
pub(super) async fn write<H: Host>(
    host: &H,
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
        match attempt(host, command, identity, authorized, &routing).await {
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
pub(super) async fn cover_switch<H: Host>(host: &H, command: &Command, outcome: Outcome) -> Result<Outcome, H::Error> {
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
async fn attempt<H: Host>(
    host: &H,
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
        Route::Group(partition) => write_partition(host, partition, command, &payload, authorized).await,
        Route::CrossPartition => Box::pin(transact(host, command, routing, authorized)).await,
        Route::EveryPartition { floor } => Box::pin(compact(host, floor, payload)).await,
    }
}

/// Proposes a command in group 0. That group does not know the current revision, so a read barrier supplies it.
async fn write_metadata<H: Host>(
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

/// Executes a command whose keys are in several partitions: atomically, at one revision.
async fn transact<H: Host>(
    host: &H,
    command: &Command,
    routing: &Routing,
    authorized: &Authorization,
) -> Result<Outcome, H::Error> {
    let parts = split(command, &|span, revision| routing.groups(&routing.reach_of(span, revision)));
    let parts: BTreeMap<_, _> = parts.into_iter().map(|(group, part)| (group, part.routed(routing.known()))).collect();
    let needs: Vec<_> = parts.iter().map(|(group, part)| (*group, part.needs())).collect();
    let is_write = |need: &Need| matches!(need, Need::Keys(Right::Write, _));
    let written: Vec<_> = needs.iter().filter(|(_, needs)| needs.iter().any(is_write)).map(|(id, _)| *id).collect();
    let (space_bytes, copies) = (command.space_bytes(), LeaseCopies::of(needs));
    // Only puts need disk space or leases.
    if space_bytes > 0 {
        execute(host, &written, &Query::Prepare { space_bytes, copies: copies.clone() }).await?;
    }
    copies.write(|| transact_once(host, command, &parts, authorized), || renew_at_holders(host, &copies)).await
}

async fn renew_at_holders<H: Host>(host: &H, copies: &LeaseCopies) -> Result<usize, H::Error> {
    let expect = |response| if let Response::Renewed(existing) = response { Some(existing) } else { None };
    Ok(scatter(host, &copies.partitions(), &Query::RenewCopies(copies.clone()), expect).await?.into_iter().sum())
}

async fn transact_once<H: Host>(
    host: &H,
    command: &Command,
    parts: &BTreeMap<GroupId, Part>,
    authorized: &Authorization,
) -> Result<Outcome, H::Error> {
    let encode = |part: &Part| TxnPart { footprint: part.footprint(), operations: authorized.mark(&part.encode()) };
    let parts = parts.iter().map(|(group, part)| (*group, encode(part))).collect();
    let decision = host.transact(command, parts).await?;
    let corrupt = |error: base::DecodeError| Fault::Corrupt {
        place: "the result of a partition".to_owned(),
        detail: error.to_string(),
    };
    let evaluations: Result<Vec<_>, _> = decision.evaluations.into_iter().map(Evaluation::decode).collect();
    let revision = decision.committed_at.unwrap_or_default();
    let outcome = evaluations.map_err(corrupt).and_then(|evaluations| build_response(command, &evaluations, revision));
    Ok(outcome.map_err(Failure::Fault)?)
}

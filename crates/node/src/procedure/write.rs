//! A write on a cluster with several partitions: route it, propose it, and retry it if the rules have changed.

use std::collections::BTreeMap;

use base::{Fault, GroupId, Index};
use bytes::Bytes;
use futures_util::future::join;
use mvcc::cross_partition::{Evaluation, Part, build_response, split};
use mvcc::{Command, Identity, LeaseInstance, LeaseRevoke, LeaseStep, Outcome, OutcomeResult, Reject};

use super::compaction::compact;
use super::host::{Failure, Host};
use super::leases::{LeaseCopies, revoke};
use super::partition_write::write_partition;
use super::rules::RuleWait;
use crate::TxnPart;
use crate::revision_oracle::authorized_at;
use crate::routing::{self, Route, Routing};

/// Executes a validated command. The host has authorized it for `identity`, by the users and roles at index
/// `authorized` of group 0.
///
/// # Errors
/// The first error of the host, or a [`Failure`].
pub async fn write<H: Host>(
    host: &H,
    command: &Command,
    identity: Option<&Identity>,
    authorized: Index,
) -> Result<Outcome, H::Error> {
    let mut rule_wait = RuleWait::default();
    loop {
        let routing = host.routing();
        let route = routing::of_command(&routing, command);
        // Users are stored in group 0, so no other group can check an identity.
        let payload = match identity.filter(|_| route == Route::Group(GroupId::META)) {
            Some(identity) => command.encode_by(Some(identity)),
            None => command.encode_routed(routing.known()),
        };
        // A write to one partition is admitted by the member that proposes it.
        if !matches!(route, Route::Group(group) if group != GroupId::META) {
            host.admit(command, &payload)?;
        }
        // The rarer routes are boxed to keep the future of a put small.
        let outcome = match route {
            Route::Group(GroupId::META) => Box::pin(write_metadata(host, command, payload, &routing)).await?,
            Route::Group(partition) => write_partition(host, partition, command, &payload, authorized).await?,
            Route::CrossPartition => Box::pin(transact(host, command, &routing, authorized)).await?,
            Route::EveryPartition { floor } => Box::pin(compact(host, floor, payload)).await?,
        };
        let has_moved = outcome.result == OutcomeResult::Rejected(Reject::Moved);
        if !has_moved || !Box::pin(rule_wait.should_retry(host, &routing)).await? {
            return Ok(outcome);
        }
    }
}

/// Proposes a command in group 0. That group does not know the current revision, so a read barrier supplies it.
async fn write_metadata<H: Host>(
    host: &H,
    command: &Command,
    payload: Bytes,
    routing: &Routing,
) -> Result<Outcome, H::Error> {
    let any_partition = routing.groups(routing.map().partitions_of(b"", b""));
    let (revision, outcome) = match command {
        Command::LeaseRevoke(LeaseRevoke { id }) | Command::LeaseStep(LeaseStep::Revoke(LeaseInstance { id, .. })) => {
            let outcome = revoke(host, *id, payload).await?;
            if outcome.result != OutcomeResult::LeaseRevoke {
                return Ok(outcome);
            }
            // Read the revision afterwards, so that it covers the deletion of the lease's keys.
            match host.read_barrier(any_partition).await {
                Err(_) if host.needs_exact_revision() => return Err(Failure::Incomplete.into()),
                revision => (revision, outcome),
            }
        }
        _ => {
            let (revision, outcome) =
                join(host.read_barrier(any_partition), host.propose(GroupId::META, payload)).await;
            (revision, outcome?)
        }
    };
    if matches!(outcome.result, OutcomeResult::Rejected(_)) {
        return Ok(outcome);
    }
    // The command is applied, so a failed barrier must not turn into an error.
    Ok(Outcome { revision: revision.unwrap_or_else(|_| host.complete_to()), ..outcome })
}

/// Executes a command whose keys are in several partitions: atomically, at one revision.
async fn transact<H: Host>(
    host: &H,
    command: &Command,
    routing: &Routing,
    authorized: Index,
) -> Result<Outcome, H::Error> {
    let parts = split(command, &|span, revision| routing.groups(routing.reach_of(span, revision)));
    let parts: BTreeMap<_, _> = parts.into_iter().map(|(group, part)| (group, part.routed(routing.known()))).collect();
    let copies = LeaseCopies::of(parts.iter().map(|(group, part)| (*group, part.needs())));
    copies.write(host, || transact_once(host, command, &parts, authorized)).await
}

async fn transact_once<H: Host>(
    host: &H,
    command: &Command,
    parts: &BTreeMap<GroupId, Part>,
    authorized: Index,
) -> Result<Outcome, H::Error> {
    let encode =
        |part: &Part| TxnPart { footprint: part.footprint(), operations: authorized_at(authorized, &part.encode()) };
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

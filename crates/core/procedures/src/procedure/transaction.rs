//! Executes a command as a transaction: atomically in all its partitions, at one revision.
//!
//! Invariant: a transaction with puts is applied only if a holder of each written partition has admitted its size.
//! Where that would take a call of its own, the leader that prepares the part does it instead.

use std::collections::BTreeMap;

use base::limits::ENTRY_BYTES_MAX;
use base::{DecodeError, Fault, GroupId};
use mvcc::cross_partition::{Evaluation, Part, build_response, split};
use mvcc::{Command, Need, Outcome, OutcomeResult, Reject, Right};

use super::host::{ResponseReader, Unread, WriteHost};
use super::lease_copies::LeaseCopies;
use super::query::{Query, Response};
use super::scatter::{execute, scatter};
use crate::host::Failure;
use crate::routing::Routing;
use node::TxnPart;
use node::revision_oracle::Authorization;

/// Upper bounds of what the encoding of a prepare adds: once, and for each span.
const PREPARE_OVERHEAD_BYTES: usize = 4096;
const SPAN_OVERHEAD_BYTES: usize = 16;

/// A command with its parts.
pub(super) struct Transaction<'a, R> {
    command: &'a Command,
    authorized: &'a Authorization,
    reader: &'a R,
    parts: BTreeMap<GroupId, Part>,
    written: Vec<GroupId>,
    copies: LeaseCopies,
}

impl<'a, R: ResponseReader> Transaction<'a, R> {
    pub(super) fn new(command: &'a Command, routing: &Routing, authorized: &'a Authorization, reader: &'a R) -> Self {
        let parts = split(command, &|span, revision| routing.groups(&routing.reach_of(span, revision)));
        let parts: BTreeMap<_, _> =
            parts.into_iter().map(|(group, part)| (group, part.routed(routing.known()))).collect();
        let needs: Vec<_> = parts.iter().map(|(group, part)| (*group, part.needs())).collect();
        let is_write = |need: &Need| matches!(need, Need::Keys(Right::Write, _));
        let written = needs.iter().filter(|(_, needs)| needs.iter().any(is_write)).map(|(id, _)| *id).collect();
        Self { command, authorized, reader, parts, written, copies: LeaseCopies::of(needs) }
    }

    /// Whether each prepare fits in a log entry. It lists the keys again, so it is larger than the command.
    pub(super) fn fits_in_entries(&self) -> bool {
        self.parts.values().all(|part| {
            PREPARE_OVERHEAD_BYTES + part.footprint().bytes(SPAN_OVERHEAD_BYTES) + part.encode().len()
                <= ENTRY_BYTES_MAX
        })
    }

    /// Checks the quotas, makes the lease copies, and executes it.
    pub(super) async fn admit_and_run<H: WriteHost>(self, host: &H) -> Result<Outcome, H::Error> {
        let space_bytes = self.command.space_bytes();
        // Only puts need disk space or leases.
        if space_bytes == 0 {
            return self.run_admitted(host).await;
        }
        let prepare = Query::Prepare { space_bytes, copies: self.copies.clone() };
        let unchecked = self.left_to_leaders(host);
        let checked: Vec<_> = self.written.iter().copied().filter(|group| !unchecked.contains(group)).collect();
        execute(host, &checked, &prepare).await?;
        let outcome = self.run(host, &unchecked).await?;
        if outcome.result != OutcomeResult::Rejected(Reject::NoSpace) {
            return Ok(outcome);
        }
        // A leader has declined. The holders know the exact error, or admit it from their reserve.
        execute(host, &unchecked, &prepare).await?;
        self.run_admitted(host).await
    }

    /// Executes it without a check of the quotas.
    pub(super) async fn run_admitted<H: WriteHost>(&self, host: &H) -> Result<Outcome, H::Error> {
        self.run(host, &[]).await
    }

    /// The written partitions that are remote, unless lease copies require a round of calls anyway.
    fn left_to_leaders(&self, host: &impl WriteHost) -> Vec<GroupId> {
        if !host.has_remote_calls() || !host.leaders_check_space() {
            return Vec::new();
        }
        let mut remote = self.written.clone();
        host.locator(|locator| remote.retain(|group| locator.is_remote(*group)));
        if self.copies.within(&remote).0.is_empty() { remote } else { Vec::new() }
    }

    async fn run<H: WriteHost>(&self, host: &H, unchecked: &[GroupId]) -> Result<Outcome, H::Error> {
        self.copies.write(|| self.attempt(host, unchecked), || renew_at_holders(host, &self.copies)).await
    }

    async fn attempt<H: WriteHost>(&self, host: &H, unchecked: &[GroupId]) -> Result<Outcome, H::Error> {
        let conditional = self.authorized.clone().with_unchecked_bytes(self.command.space_bytes());
        let mut parts = BTreeMap::new();
        for (group, part) in &self.parts {
            let authorized = if unchecked.contains(group) { &conditional } else { self.authorized };
            parts.insert(*group, TxnPart { footprint: part.footprint(), operations: authorized.mark(&part.encode()) });
        }
        let decision = host.transact(self.command, parts).await?;
        let evaluations: Result<Vec<_>, _> = decision.evaluations.into_iter().map(Evaluation::decode).collect();
        let corrupt = |error: DecodeError| Fault::corrupt("the result of a partition", error.to_string());
        let evaluations = evaluations.map_err(|error| Failure::Fault(corrupt(error)))?;
        let revision = decision.committed_at.unwrap_or_default();
        let missing = match build_response(self.command, &evaluations, revision) {
            Ok(outcome) => return Ok(outcome),
            Err(missing) => missing,
        };
        drop(evaluations);
        match Box::pin(self.reader.read(missing.txn())).await {
            Ok(read) => Ok(missing.build_response(self.command, read)),
            Err(Unread::Failed) if !missing.has_writes() => Err(Failure::Unread.into()),
            // The command is applied, so this must not become an error after which it is repeated.
            Err(Unread::Failed | Unread::TooLarge) => Ok(Outcome { revision, result: OutcomeResult::ResponseTooLarge }),
        }
    }
}

async fn renew_at_holders<H: WriteHost>(host: &H, copies: &LeaseCopies) -> Result<usize, H::Error> {
    let expect = |response| if let Response::Renewed(existing) = response { Some(existing) } else { None };
    Ok(scatter(host, &copies.partitions(), &Query::RenewCopies(copies.clone()), expect).await?.into_iter().sum())
}

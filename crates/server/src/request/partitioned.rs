//! Commands that involve more than one group.
//!
//! - A compaction raises the floor of every partition.
//! - A transaction may need several together (`transact`).
//! - Cluster-wide commands are decided in group 0, whose store says nothing about the present revision.
//! - A lease lives in group 0; a partition has to know it before it takes a key of it, and it ends only when all of
//!   them have let its keys go (`node::lease`).

use std::time::Duration;

use base::{GroupId, Index, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Command, CompactResult, LeaseInstance, LeaseRevoke, LeaseStep, OutcomeResult, Reject};
use node::consistency::Ack;
use node::revision_oracle::authorized_at;
use node::routing::{LeaseCopies, Route, Routing};
use node::{LeaseAsk, Response, Uncertainty};
use placement::Reach;
use tonic::{Code, Status};

use super::Gateway;
use crate::errors;
use crate::shared::mailbox::Answer;

/// How often a write is proposed because a partition did not know one of its leases, if another one does not exist.
const TRIES: usize = 3;
/// The same if all its leases exist: revocations may seal them repeatedly.
const TRIES_MAX: usize = 16;
/// How long a write leaves a sealed lease alone. Without it, a stream of writes could keep a lease from being revoked.
const SEAL_PAUSE: Duration = Duration::from_millis(100);

impl Gateway {
    /// Proposes a command in its partition, in group 0 or in all partitions.
    pub(super) async fn decide_at(
        &self,
        route: Route,
        command: &Command,
        payload: Bytes,
        routing: &Routing,
        authorized: Index,
    ) -> Result<(Revision, OutcomeResult), Status> {
        match route {
            Route::EveryPartition => self.compact_all(command, &payload).await,
            Route::CrossPartition => self.transact(command, routing, authorized).await,
            Route::Group(GroupId::META) => {
                let any = routing.map().partitions_of(b"", b"");
                let (now, decided) = match command {
                    // Read the revision afterwards, so that it covers the deletion of the lease's keys.
                    Command::LeaseRevoke(LeaseRevoke { id })
                    | Command::LeaseStep(LeaseStep::Revoke(LeaseInstance { id, .. })) => {
                        let decided = self.revoke_everywhere(*id, payload).await?;
                        let now = self.read_barrier(any).await;
                        if now.is_err() && self.options.ack == Ack::All {
                            // Without that revision the other members cannot be asked.
                            return Err(errors::refused(&Response::Unknown(Uncertainty::Timeout)));
                        }
                        (now, Ok(decided))
                    }
                    _ => tokio::join!(self.read_barrier(any), self.decide(GroupId::META, payload)),
                };
                let now = now.unwrap_or_else(|_| self.context.stores.complete_to());
                decided.map(|(_, result)| (now, result))
            }
            Route::Group(partition) => {
                self.write_under_leases(partition, command, authorized_at(authorized, &payload)).await
            }
        }
    }

    /// Revokes a lease, and waits until its keys are gone. "Not found" implies that too, so it waits as well.
    async fn revoke_everywhere(&self, lease: LeaseId, payload: Bytes) -> Result<(Revision, OutcomeResult), Status> {
        let decided = self.decide(GroupId::META, payload).await;
        if decided.as_ref().err().is_none_or(|status| status.code() == Code::NotFound) {
            let ended = self.ask_about_lease(lease, LeaseAsk::WaitUntilEnded).await;
            ended.map_err(|_| errors::refused(&Response::Unknown(Uncertainty::Timeout)))?;
        }
        decided
    }

    /// Raises the floor of every partition. If that is cut short, the next compaction completes it.
    async fn compact_all(&self, command: &Command, payload: &Bytes) -> Result<(Revision, OutcomeResult), Status> {
        let Command::Compact(mvcc::Compact { revision: floor }) = command else {
            return Err(Status::internal("only compactions concern all partitions"));
        };
        let rejected = |reject: Reject| Err(self.refused(reject.into(), errors::rejected(reject)));
        let now = self.read_barrier(Reach::All).await?;
        if *floor > now {
            return rejected(Reject::FutureRevision);
        }
        if *floor <= self.context.stores.state().map_err(|fault| errors::fault(&fault))?.compacted {
            return rejected(Reject::Compacted);
        }
        let mut compactions = tokio::task::JoinSet::new();
        for group in self.context.stores.groups(Reach::All) {
            let (gateway, payload) = (self.clone(), payload.clone());
            compactions.spawn(async move { gateway.decide(group, payload).await });
        }
        while let Some(done) = compactions.join_next().await {
            match done.map_err(|_| errors::stopped())? {
                // Another compaction was faster there.
                Err(status) if status.message() == Reject::Compacted.to_string() => {}
                done => drop(done?),
            }
        }
        Ok((now, OutcomeResult::Compact(CompactResult { compacted: *floor })))
    }

    /// Writes to a partition, after copying to it the command's leases that it lacks.
    async fn write_under_leases(
        &self,
        partition: GroupId,
        command: &Command,
        payload: Bytes,
    ) -> Result<(Revision, OutcomeResult), Status> {
        let copies = LeaseCopies::of([(partition, command.needs())]);
        if copies.0.is_empty() {
            return self.decide(partition, payload).await;
        }
        self.copy_missing_leases(&copies).await?;
        let not_found = Reject::LeaseNotFound.to_string();
        for attempt in 1.. {
            match self.decide(partition, payload.clone()).await {
                // Certainly not applied: this member knew the lease, and the partition has ended or sealed it since.
                Err(status) if status.message() == not_found => {}
                decided => return decided,
            }
            if !self.copy_leases_again(&copies, attempt).await? {
                break;
            }
        }
        self.decide(partition, payload).await
    }

    /// Makes the copies that this member does not have. If a lease does not exist, the partition says whether that
    /// matters: another branch may run.
    pub(super) async fn copy_missing_leases(&self, copies: &LeaseCopies) -> Result<(), Status> {
        let missing = copies.missing(|group| self.context.stores.of(group).view());
        for (lease, partition) in missing.map_err(|fault| errors::fault(&fault))? {
            self.use_lease(lease, partition, 0).await?;
        }
        Ok(())
    }

    /// Makes all copies after a partition has rejected an attempt for its lease. Returns false if the next attempt is
    /// the last.
    pub(super) async fn copy_leases_again(&self, copies: &LeaseCopies, attempt: usize) -> Result<bool, Status> {
        if attempt >= TRIES_MAX {
            return Err(errors::overloaded());
        }
        self.catch_up_with(copies.0.iter().map(|(_, partition)| *partition).collect()).await?;
        let mut sealed_numbers = Vec::new();
        for (lease, partition) in &copies.0 {
            let copy = mvcc::lease(&*self.context.stores.of(*partition).view(), *lease);
            let copy = copy.map_err(|fault| errors::fault(&fault))?;
            sealed_numbers.push(copy.filter(|copy| copy.is_sealed).map(|copy| copy.instance));
        }
        if sealed_numbers.iter().any(Option::is_some) {
            tokio::time::sleep(SEAL_PAUSE).await;
        }
        let mut existing = 0;
        for ((lease, partition), sealed) in copies.0.iter().zip(sealed_numbers) {
            existing += usize::from(self.use_lease(*lease, *partition, sealed.unwrap_or(0)).await?);
        }
        Ok(existing > 0 && (existing == copies.0.len() || attempt + 1 < TRIES))
    }

    /// Makes a lease known in a partition, under a number above `newer_than`; false if there is no such lease.
    async fn use_lease(&self, lease: LeaseId, partition: GroupId, newer_than: u64) -> Result<bool, Status> {
        let answer = self.ask_about_lease(lease, LeaseAsk::EnsureCopy { partition, newer_than }).await?;
        Ok(answer == Response::Done)
    }

    /// Sends a lease request to the leader of group 0; a refusal becomes an error.
    pub(super) async fn ask_about_lease(&self, lease: LeaseId, ask: LeaseAsk) -> Result<Response, Status> {
        let request = node::Request::Lease { group: GroupId::META, lease, ask };
        match self.ask(request).await?.ok_or_else(errors::stopped)? {
            Answer::Node(response @ (Response::Lease(_) | Response::Done)) => Ok(response),
            Answer::Node(response) => Err(errors::refused(&response)),
            Answer::Applied(..) => Err(Status::internal("a question about a lease was answered like a write")),
        }
    }
}

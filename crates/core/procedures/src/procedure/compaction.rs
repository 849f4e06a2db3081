//! Compaction of all partitions.
//!
//! Each partition compacts on its own. Reads of several partitions use the highest floor among them, and a later
//! compaction completes one that was interrupted. A partition that is sealed is compacted when it is reopened, or else
//! its successors are.
//!
//! Invariant: a compaction succeeds only if every partition has reached the floor, but no partition waits for another.
//! The history of the healthy ones must not grow while one is lost.

use std::pin::pin;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use bytes::Bytes;
use futures_util::future::{Either, join_all, select};
use mvcc::{CompactResult, Outcome, OutcomeResult, Reject};

use super::host::WriteHost;
use super::partition_write::propose_step;
use super::reroute::Reroute;
use super::scatter::{current_revision, settle};
use crate::host::{Failure, HostError};

/// How long the partitions may take to settle together, before each continues on its own.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Raises the floor of every partition. `payload` is the encoded compaction.
pub(super) async fn compact<H: WriteHost>(host: &H, floor: Revision, payload: Bytes) -> Result<Outcome, H::Error> {
    let partitions = host.partitions();
    let revision = current_revision(host, Vec::new()).await?;
    let rejected = |reject| Ok(Outcome { revision, result: OutcomeResult::Rejected(reject) });
    if floor > revision {
        return rejected(Reject::FutureRevision);
    }
    // A partition may compact only revisions at which no transaction is open.
    let is_settled = match select(pin!(settle(host, &partitions)), pin!(host.pause(SETTLE_TIMEOUT))).await {
        Either::Left((Ok(Some(highest)), _)) if floor <= highest => return rejected(Reject::Compacted),
        Either::Left((Ok(_), _)) => true,
        Either::Left((Err(error), _)) if error.is_moved() => return Err(error),
        _ if planted(Defect::CompactionNeedsAll) => return Err(Failure::Contention.into()),
        // The partitions that cause an error report it again.
        Either::Left((Err(_), _)) | Either::Right(_) => false,
    };
    let mut compaction = Compaction { floor, payload, compacted: Vec::new(), is_applied: false, is_repeated: false };
    match compaction.complete(host, partitions, is_settled).await {
        Err(error) if error.is_unknown() => Err(error),
        Err(_) if compaction.is_applied => Err(Failure::Incomplete.into()),
        _ if compaction.is_repeated && !compaction.is_applied => rejected(Reject::Compacted),
        Err(error) => Err(error),
        Ok(()) => Ok(Outcome { revision, result: OutcomeResult::Compact(CompactResult { compacted: floor }) }),
    }
}

/// The progress of one compaction.
struct Compaction {
    floor: Revision,
    payload: Bytes,
    /// The partitions that have reached the floor.
    compacted: Vec<GroupId>,
    /// Whether this request has raised the floor of one of them.
    is_applied: bool,
    /// Whether one of them had reached the floor before it settled.
    is_repeated: bool,
}

impl Compaction {
    /// Compacts these partitions, and the successors of those that are split meanwhile.
    async fn complete<H: WriteHost>(
        &mut self,
        host: &H,
        partitions: Vec<GroupId>,
        is_settled: bool,
    ) -> Result<(), H::Error> {
        let (mut reroute, mut routing) = (Reroute::default(), host.routing());
        let mut result = self.propose(host, partitions, is_settled).await;
        while result.as_ref().is_err_and(HostError::is_moved) {
            reroute.wait(host, &routing).await?;
            routing = host.routing();
            let mut rest = routing.partitions();
            rest.retain(|partition| !self.compacted.contains(partition));
            result = self.propose(host, rest, false).await;
        }
        result
    }

    /// Returns `None` without a proposal if the partition turns out to have the floor when it settles.
    async fn propose_one<H: WriteHost>(
        &self,
        host: &H,
        partition: GroupId,
        is_settled: bool,
    ) -> Result<Option<OutcomeResult>, H::Error> {
        if !is_settled && settle(host, &[partition]).await? >= Some(self.floor) {
            return Ok(None);
        }
        Ok(Some(propose_step(host, partition, self.payload.clone()).await?.result))
    }

    /// Fails with [`Reject::Moved`] only if there is no other error.
    async fn propose<H: WriteHost>(
        &mut self,
        host: &H,
        partitions: Vec<GroupId>,
        is_settled: bool,
    ) -> Result<(), H::Error> {
        let proposals: Vec<_> = partitions.iter().map(|group| self.propose_one(host, *group, is_settled)).collect();
        let results = join_all(proposals).await;
        let mut errors: Vec<H::Error> = Vec::new();
        for (result, partition) in results.into_iter().zip(partitions) {
            match result {
                Ok(None) => {
                    self.compacted.push(partition);
                    self.is_repeated = true;
                }
                // A concurrent compaction was faster in this partition.
                Ok(Some(OutcomeResult::Rejected(Reject::Compacted))) => self.compacted.push(partition),
                Ok(Some(OutcomeResult::Rejected(reject))) => errors.push(Failure::Rejected(reject).into()),
                Ok(Some(_)) => {
                    self.compacted.push(partition);
                    self.is_applied = true;
                }
                Err(error) => errors.push(error),
            }
        }
        errors.into_iter().min_by_key(|error| (!error.is_unknown(), error.is_moved())).map_or(Ok(()), Err)
    }
}

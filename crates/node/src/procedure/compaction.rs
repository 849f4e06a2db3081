//! Compaction of all partitions.
//!
//! Each partition compacts on its own. Reads of several partitions use the highest floor among them, and a later
//! compaction completes one that was interrupted. A partition that is sealed is compacted when it is reopened, or else
//! its successors are.

use base::{GroupId, Revision};
use bytes::Bytes;
use futures_util::future::join_all;
use mvcc::{CompactResult, Outcome, OutcomeResult, Reject};
use placement::Reach;

use super::host::{Failure, Host, HostError};
use super::partition_write::propose_step;
use super::reroute::Reroute;
use super::scatter::{current_revision, settle};

/// Raises the floor of every partition. `payload` is the encoded compaction.
pub(super) async fn compact<H: Host>(host: &H, floor: Revision, payload: Bytes) -> Result<Outcome, H::Error> {
    let partitions = host.routing().groups(Reach::All);
    let revision = current_revision(host, Vec::new()).await?;
    let rejected = |reject| Ok(Outcome { revision, result: OutcomeResult::Rejected(reject) });
    if floor > revision {
        return rejected(Reject::FutureRevision);
    }
    // A partition may compact only revisions at which no transaction is open.
    if settle(host, &partitions).await?.is_some_and(|highest| floor <= highest) {
        return rejected(Reject::Compacted);
    }
    let mut compaction = Compaction { payload, compacted: Vec::new(), is_applied: false };
    match compaction.complete(host, partitions).await {
        Ok(()) => Ok(Outcome { revision, result: OutcomeResult::Compact(CompactResult { compacted: floor }) }),
        Err(error) if compaction.is_applied && !error.is_unknown() => Err(Failure::Incomplete.into()),
        Err(error) => Err(error),
    }
}

/// The progress of one compaction.
struct Compaction {
    payload: Bytes,
    /// The partitions that have reached the floor.
    compacted: Vec<GroupId>,
    /// Whether this request has raised the floor of one of them.
    is_applied: bool,
}

impl Compaction {
    /// Compacts these settled partitions, and the successors of those that are split meanwhile.
    async fn complete<H: Host>(&mut self, host: &H, partitions: Vec<GroupId>) -> Result<(), H::Error> {
        let (mut reroute, mut routing) = (Reroute::default(), host.routing());
        let mut result = self.propose(host, partitions).await;
        while result.as_ref().is_err_and(HostError::is_moved) {
            reroute.wait(host, &routing).await?;
            routing = host.routing();
            let mut rest = routing.groups(Reach::All);
            rest.retain(|partition| !self.compacted.contains(partition));
            result = match settle(host, &rest).await {
                Ok(_) => self.propose(host, rest).await,
                Err(error) => Err(error),
            };
        }
        result
    }

    /// Fails with [`Reject::Moved`] only if there is no other error.
    async fn propose<H: Host>(&mut self, host: &H, partitions: Vec<GroupId>) -> Result<(), H::Error> {
        let propose = |partition: &GroupId| propose_step(host, *partition, self.payload.clone());
        let proposals: Vec<_> = partitions.iter().map(propose).collect();
        let mut errors: Vec<H::Error> = Vec::new();
        for (result, partition) in join_all(proposals).await.into_iter().zip(partitions) {
            match result.map(|outcome| outcome.result) {
                // A concurrent compaction was faster in this partition.
                Ok(OutcomeResult::Rejected(Reject::Compacted)) => self.compacted.push(partition),
                Ok(OutcomeResult::Rejected(reject)) => errors.push(Failure::Rejected(reject).into()),
                Ok(_) => {
                    self.compacted.push(partition);
                    self.is_applied = true;
                }
                Err(error) => errors.push(error),
            }
        }
        errors.into_iter().min_by_key(|error| (!error.is_unknown(), error.is_moved())).map_or(Ok(()), Err)
    }
}

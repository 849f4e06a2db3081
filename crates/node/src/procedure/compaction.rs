//! Compaction of all partitions.
//!
//! Each partition compacts on its own. Reads of several partitions use the highest floor among them, and a later
//! compaction completes one that was interrupted.

use base::Revision;
use bytes::Bytes;
use futures_util::future::join_all;
use mvcc::{CompactResult, Outcome, OutcomeResult, Reject};
use placement::Reach;

use super::host::{Failure, Host, HostError};
use super::partition_write::propose_step;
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
    let propose = |partition| propose_step(host, partition, payload.clone());
    let proposals: Vec<_> = partitions.into_iter().map(propose).collect();
    let (mut may_be_applied, mut first_error) = (false, None);
    for result in join_all(proposals).await {
        let error = match result.map(|outcome| outcome.result) {
            // A concurrent compaction was faster in this partition.
            Ok(OutcomeResult::Rejected(Reject::Compacted)) => continue,
            Ok(OutcomeResult::Rejected(reject)) => Failure::Rejected(reject).into(),
            Ok(_) => {
                may_be_applied = true;
                continue;
            }
            Err(error) if error.is_unknown() => return Err(error),
            Err(error) => error,
        };
        first_error.get_or_insert(error);
    }
    match first_error {
        None => Ok(Outcome { revision, result: OutcomeResult::Compact(CompactResult { compacted: floor }) }),
        Some(_) if may_be_applied => Err(Failure::Incomplete.into()),
        Some(error) => Err(error),
    }
}

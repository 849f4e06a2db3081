//! Runs a query on the local replicas of the partitions that a call names.
//!
//! Invariant: history is read only up to a revision at which the replica is complete, so that all healthy replicas of a
//! partition find the same.

use std::pin::pin;

use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::read::hash::hash_versions;
use mvcc::read::history::newest_revisions;
use mvcc::{RangeRequest, ReadError, Reject, Sampled, State, View};

use super::message::{Finding, Query, encode_findings};
use crate::host::{Failure, Member, Store, if_leader_responds};
use crate::remote::read::Error;

/// The largest page of revisions of one partition.
pub(super) const PAGE_REVISIONS_MAX: usize = 4096;
/// The maximum number of keys, and of bytes, that are read to sample all partitions.
const SAMPLED_KEYS_MAX: usize = 4096;
const SAMPLED_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Serves a call of another member, and returns the body of the reply.
pub async fn serve<H: Member>(host: &H, partitions: &[GroupId], body: Bytes) -> Result<Bytes, Error<H::Error>> {
    let query = Query::decode(body).map_err(Error::Malformed)?;
    Ok(encode_findings(&respond(host, partitions, &query).await?))
}

/// Samples one of `parts` partitions, and adds those of the `candidates` that exist in it.
pub fn sample_partition(view: &dyn View, parts: usize, candidates: &[Bytes]) -> Result<Vec<Sampled>, ReadError> {
    mvcc::state(view)?.check_readable()?;
    let mut sample = mvcc::sample(view, (SAMPLED_KEYS_MAX / parts).max(1), SAMPLED_BYTES_MAX / parts as u64)?;
    for key in candidates {
        let found = mvcc::range(view, &RangeRequest { key: key.clone(), ..RangeRequest::default() })?;
        let sizes = found.result.kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64);
        sample.extend(sizes.map(|bytes| Sampled { key: key.clone(), bytes, stands_for: 0 }));
    }
    Ok(sample)
}

impl Query {
    /// Runs the query on the store of one partition.
    pub fn run(&self, view: &dyn View) -> Result<Finding, ReadError> {
        let state = mvcc::state(view)?;
        // The replicas of a retired partition lose their rows at different times, which would look like corruption.
        state.check_readable()?;
        Ok(match self {
            Self::Hash { floor, revision } => match state.compacted {
                own if own > *floor => Finding::Floor(own),
                _ => Finding::Hash(hash_versions(view, *floor, *revision)?),
            },
            Self::Revisions { through, limit } => {
                let limit = PAGE_REVISIONS_MAX.min(*limit);
                let mut revisions = newest_revisions(view, *through, limit + 1)?;
                let more = revisions.len() > limit;
                revisions.truncate(limit);
                Finding::Revisions { revisions, more }
            }
            Self::Sample { parts, candidates } => Finding::Sample(sample_partition(view, *parts, candidates)?),
        })
    }
}

pub(super) async fn respond<H: Member>(
    host: &H,
    partitions: &[GroupId],
    query: &Query,
) -> Result<Vec<Finding>, Error<H::Error>> {
    match query {
        Query::Hash { revision, .. } | Query::Revisions { through: revision, .. } => {
            settle(host, partitions, *revision).await?;
        }
        // A sample is an estimate, so the local state suffices if no leader responds.
        Query::Sample { .. } => drop(if_leader_responds(host, pin!(current(host, partitions))).await),
    }
    let stores: Vec<_> = host.views(partitions).map_err(Error::Host)?.into_iter().map(Store).collect();
    let query = query.clone();
    let run = move || stores.iter().map(|store| query.run(store.view())).collect::<Result<Vec<_>, _>>();
    host.run(run).await.and_then(|found| Ok(found.map_err(Failure::from)?)).map_err(Error::Host)
}

/// [`Member::read_barrier`], with the revision of a fresh store before the first write.
pub(super) async fn current<H: Member>(host: &H, partitions: &[GroupId]) -> Result<Revision, Error<H::Error>> {
    Ok(host.read_barrier(partitions.to_vec()).await.map_err(Error::Host)?.max(State::FRESH.revision))
}

/// Returns once the local replicas are complete up to `revision`.
async fn settle<H: Member>(host: &H, partitions: &[GroupId], revision: Revision) -> Result<(), Error<H::Error>> {
    if host.complete_to(partitions) >= revision {
        return Ok(());
    }
    // Waiting for a leader here would use up the time in which another holder could serve the call.
    if !host.has_leader() {
        return Err(Error::NoLeader);
    }
    if current(host, partitions).await? < revision { Err(Error::Rejected(Reject::FutureRevision)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mvcc::{Command, Engine as _, GroupEngine, Machine, MemEngine, Space, SplitStep};

    use super::*;

    #[test]
    fn a_retired_replica_is_not_inspected_as_an_empty_one() {
        let store = GroupEngine::new(Arc::new(MemEngine::new()), Space::of(GroupId(1)).unwrap());
        let mut machine = Machine::open(&store).unwrap();
        let mut apply = machine.begin(store.view()).unwrap();
        apply.execute(&Command::Split(Box::new(SplitStep::Retire)), false).unwrap();
        store.write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
        let moved = ReadError::Reject(Reject::Moved);
        for query in [
            Query::Hash { floor: Revision(1), revision: Revision(1) },
            Query::Revisions { through: Revision(1), limit: 1 },
        ] {
            assert_eq!(query.run(&*store.view()).as_ref(), Err(&moved), "{query:?}");
        }
        assert_eq!(sample_partition(&*store.view(), 1, &[]), Err(moved));
    }
}

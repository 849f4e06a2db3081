//! Hashes each partition separately, so that members that hold different partitions can be compared.
//!
//! Invariant: hashes that are combined or compared cover the same revisions. Replicas apply a compaction at different
//! times, so all of them hash from the highest floor that any of them has.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, NodeId, Revision};
use bytes::Bytes;
use futures_util::future::join_all;
use mvcc::{Reject, State, StateHash};
use placement::Table;

use super::gather::{attempt, gather};
use super::holder::current;
use super::message::{Finding, Query};
use crate::host::Member;
use crate::remote::Target;
use crate::remote::read::Error;

/// The maximum number of attempts for hashes that compactions overtake. The first may only discover the floor.
const ATTEMPTS_MAX: usize = 8;

/// The hashes of the replicas of all partitions that have several.
#[derive(Debug, PartialEq, Eq)]
pub struct ReplicaHashes<E> {
    /// The revision that was hashed.
    pub revision: Revision,
    /// The floor from which every replica hashed.
    pub floor: Revision,
    /// The hashes of each partition, by holder. A replica is left out if its member failed, or if it is already
    /// compacted above the revision.
    pub hashes: BTreeMap<GroupId, BTreeMap<NodeId, u32>>,
    /// The members that returned no hashes.
    pub failures: Vec<(NodeId, Error<E>)>,
}

/// Hashes the whole store at `named`; 0 or less means the current revision.
pub async fn hash<H: Member>(host: &H, named: Revision) -> Result<StateHash, Error<H::Error>> {
    let partitions = host.partitions();
    let mut floor = State::FRESH.compacted;
    for _ in 0..ATTEMPTS_MAX {
        let current = current(host, &[]).await?;
        let revision = if named.0 > 0 { named } else { current };
        if revision > current {
            return Err(Error::Rejected(Reject::FutureRevision));
        }
        if revision < floor {
            return Err(Error::Rejected(Reject::Compacted));
        }
        let (mut combined, mut is_complete) = (0, true);
        for (partition, finding) in gather(host, &partitions, &Query::Hash { floor, revision }).await? {
            match finding {
                Finding::Hash(hash) => combined = append(combined, partition, hash),
                Finding::Floor(higher) => (floor, is_complete) = (floor.max(higher), false),
                Finding::Revisions { .. } | Finding::Sample(_) => return Err(Error::Mismatched("finding")),
            }
        }
        if is_complete {
            return Ok(StateHash { hash: combined, revision, current, compacted: floor });
        }
    }
    Err(Error::Overtaken)
}

/// Has every holder hash its replicas at the current revision.
pub async fn hash_replicas<H: Member>(host: &H, table: &Table) -> Result<ReplicaHashes<H::Error>, Error<H::Error>> {
    let revision = current(host, &[]).await?;
    let mut floor = State::FRESH.compacted;
    let mut holders = BTreeMap::<NodeId, Vec<GroupId>>::new();
    for partition in table.partitions().filter(|partition| table.holders(*partition).len() > 1) {
        table.holders(partition).iter().for_each(|holder| holders.entry(*holder).or_default().push(partition));
    }
    let me = host.locator(|locator| locator.me());
    let mut failures = Vec::new();
    for _ in 0..ATTEMPTS_MAX {
        let (query, mut attempts) = (Query::Hash { floor, revision }, Vec::new());
        for (holder, partitions) in &holders {
            let target = if *holder == me { Target::Local } else { Target::Remote(*holder) };
            attempts.push(attempt(host, target, partitions, &query));
        }
        let results = join_all(attempts).await;
        let (mut hashes, mut floors) = (BTreeMap::<_, BTreeMap<_, _>>::new(), BTreeSet::new());
        for (holder, result) in holders.keys().zip(results) {
            let Ok(findings) = result.map_err(|error| failures.push((*holder, error))) else { continue };
            for (partition, finding) in findings {
                match finding {
                    Finding::Hash(hash) => _ = hashes.entry(partition).or_default().insert(*holder, hash),
                    Finding::Floor(higher) => _ = floors.insert(higher),
                    Finding::Revisions { .. } | Finding::Sample(_) => return Err(Error::Mismatched("finding")),
                }
            }
        }
        match floors.range(..=revision).next_back() {
            Some(higher) => floor = floor.max(*higher),
            None => return Ok(ReplicaHashes { revision, floor, hashes, failures }),
        }
        holders.retain(|holder, _| failures.iter().all(|(failed, _)| failed != holder));
    }
    Err(Error::Overtaken)
}

fn append(combined: u32, partition: GroupId, hash: u32) -> u32 {
    let (partition, hash) = (partition.0.to_le_bytes(), hash.to_le_bytes());
    mvcc::append_hash(combined, &Bytes::copy_from_slice(&partition), &Bytes::copy_from_slice(&hash))
}

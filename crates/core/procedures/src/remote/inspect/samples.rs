//! Samples the keys of all partitions, to estimate what is stored.
//!
//! Invariant: the weights of the sampled keys add up to the number of keys in the whole store.

use bytes::Bytes;
use mvcc::Sampled;

use super::gather::gather;
use super::message::{Finding, Query};
use crate::host::Member;
use crate::remote::read::Error;

/// The total size of the candidates in one call. Those that do not fit are reported only if they are sampled.
const CANDIDATE_BYTES_MAX: usize = 1024 * 1024;

/// [`sample_partition`](super::sample_partition) of every partition.
pub async fn sample<H: Member>(host: &H, mut candidates: Vec<Bytes>) -> Result<Vec<Sampled>, Error<H::Error>> {
    let mut bytes_left = CANDIDATE_BYTES_MAX;
    candidates.retain(|key| bytes_left.checked_sub(key.len()).inspect(|left| bytes_left = *left).is_some());
    let partitions = host.partitions();
    let query = Query::Sample { parts: partitions.len(), candidates };
    let mut all = Vec::new();
    for finding in gather(host, &partitions, &query).await?.into_values() {
        let Finding::Sample(sample) = finding else { return Err(Error::Mismatched("finding")) };
        all.extend(sample);
    }
    Ok(all)
}

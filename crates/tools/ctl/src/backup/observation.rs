//! Reads from a cluster what `archive::Writer` needs to decide whether it continues an archive.
//!
//! Invariant: every read is linearizable, and follows the read of the archive's end, so the right cluster is never
//! behind that.

use api::etcdserverpb::RangeRequest;
use api::mvccpb::KeyValue;
use archive::{End, Observation, Witness, witness_of};
use bytes::Bytes;
use connect::server_error::ServerError;

use super::process::Process;
use crate::store::{ALL_KEYS, Error, Store, probe};

pub(super) async fn observe(process: &Process<'_>, end: &End) -> Result<Observation, Error> {
    let cluster = &process.cluster;
    let (history_id, revision) = (cluster.history().await?, cluster.revision().await?);
    let witness = match end.next.as_ref().filter(|next| next.after <= revision) {
        None => Witness::Absent,
        Some(next) => match has_witness(cluster, next.witness.as_ref(), next.after).await {
            Ok(true) if next.witness.is_none() => Witness::Absent,
            Ok(true) => Witness::Matches,
            Ok(false) => Witness::Differs,
            Err(error) if error.is(ServerError::Compacted) => Witness::Compacted,
            Err(error) => return Err(error),
        },
    };
    let clocks = process.clock.read(cluster).await?;
    Ok(Observation { cluster_id: cluster.id(), history_id, revision, witness, clocks })
}

/// Whether a store had this pair at a revision. Without a witness, it only finds whether that is compacted.
pub(crate) async fn has_witness(store: &Store, witness: Option<&KeyValue>, revision: i64) -> Result<bool, Error> {
    // Partitions are compacted one by one.
    store.call(RangeRequest { revision, ..probe() }).await?;
    let Some(witness) = witness else { return Ok(true) };
    Ok(read_witness(store, &witness.key, revision).await?.0 == *witness)
}

/// The witness with this key, or with an empty key the first one, and the revision of the store. If there is no such
/// pair, the witness is empty.
pub(super) async fn read_witness(store: &Store, key: &Bytes, revision: i64) -> Result<(KeyValue, i64), Error> {
    let (key, range_end) = if key.is_empty() { (ALL_KEYS, ALL_KEYS) } else { (key.clone(), Bytes::new()) };
    let found = store.call(RangeRequest { key, range_end, revision, limit: 1, ..RangeRequest::default() }).await?;
    Ok((found.kvs.first().map_or_default(witness_of), found.header.unwrap_or_default().revision))
}

//! The rules of applying that older cluster versions have. Each function says whether an old rule is in force.
//!
//! Invariant: all of them return `false` from [`ClusterVersion::LATEST`] on.

use base::ClusterVersion;

/// A store whose quota is exhausted rejects even small writes.
pub(crate) fn lacks_reserve(version: ClusterVersion) -> bool {
    version < ClusterVersion::RESERVED_SPACE
}

/// The hash of a revision covers its pairs, but no history.
pub(super) fn hashes_only_pairs(version: ClusterVersion) -> bool {
    version < ClusterVersion::HISTORY_IN_HASHES
}

/// A write is outdated by a change of any user or role since it was authorized.
pub(crate) fn is_outdated_by_any_auth_change(version: ClusterVersion) -> bool {
    version < ClusterVersion::UNRELATED_AUTH_CHANGES
}

/// The end of a lease ignores open transactions, because its leader has locked the whole partition. That does not hold
/// beside ordered transactions, which a new partition of release 0.6 may have queued before it raised its version.
pub(crate) fn ends_leases_under_locks(version: ClusterVersion, has_queue: bool) -> bool {
    version < ClusterVersion::UNLOCKED_LEASE_ENDS && !has_queue
}

/// Count buckets are divided only by their number of keys, and are not joined when their first key is deleted.
pub(crate) fn buckets_ignore_bytes(version: ClusterVersion) -> bool {
    version < ClusterVersion::BUCKETS_BY_BYTES
}

/// The requests of a batch may replace values of any size.
pub(super) fn has_unbounded_batches(version: ClusterVersion) -> bool {
    version < ClusterVersion::BOUNDED_BATCHES
}

/// Values count towards the limit of a delete even without `prev_kv`.
pub(crate) fn counts_all_deleted_values(version: ClusterVersion) -> bool {
    version < ClusterVersion::LARGE_DELETES
}

/// A store must not get the rows of commit records, which its other replicas may not know.
pub(crate) fn lacks_commit_records(version: ClusterVersion) -> bool {
    version < ClusterVersion::COMMIT_RECORDS
}

/// A vote is stored with the pairs that it has read. Their size is limited, so it waits for the writers of its ranges.
pub(crate) fn stores_pairs_in_votes(version: ClusterVersion) -> bool {
    version < ClusterVersion::BOUNDED_QUEUES
}

/// A waiting record is refused, for a split or for its commit record, at the first change of a conflicting record.
pub(crate) fn refuses_waiting_records(version: ClusterVersion) -> bool {
    version < ClusterVersion::BOUNDED_QUEUES
}

/// Every record of a transaction has its own row.
pub(crate) fn stores_records_singly(version: ClusterVersion) -> bool {
    version < ClusterVersion::RECORD_PAGES
}

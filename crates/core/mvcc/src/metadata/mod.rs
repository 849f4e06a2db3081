//! Replicated state other than keys: leases, alarms, members, users, limits, partition rules, reservations, the
//! topology, the groups that splits have retired, and the progress of an import.
//!
//! Invariant: this state is stored in the same engine as the keys, and changes in the same atomic batches.
//!
//! `journal` stores the last events of the cluster, and `replication` the history ID, the progress of backups and the
//! fence. `quota_reserve` admits small writes beyond the quota. `commit_records` keeps the outcomes of transactions.

pub mod alarm;
pub mod auth;
pub mod commit_records;
pub mod import;
pub mod journal;
pub mod lease;
pub mod limits;
pub mod member;
pub mod partition_rules;
pub mod quota_reserve;
pub mod replication;
pub(crate) mod reserved_revisions;
pub mod split;
pub(crate) mod topology;

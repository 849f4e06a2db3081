//! The replicated state machine: etcd's data model as a pure function from commands to rows.
//!
//! Invariant: the response to a command, and everything readable at a revision, depend only on the sequence of commands
//! applied so far. They do not depend on how that sequence was batched, on the progress of the local sweep, or on which
//! member responds.
//!
//! ```text
//! Command ── log ──► Machine::begin(view) ─ command()* ─ finish(mark) ──► Batch ──► Engine::write
//!                                                              └──► Changes (watch)
//! RangeRequest ─────────────────────────► range(view)              view = Engine::view()
//! start revision ───────────────────────► events(view)     or Joined, over the stores of several groups
//! ```
//!
//! Several groups may share an engine: each has a [`GroupEngine`], which this crate treats like any other engine.
//!
//! The modules form layers. Each imports only from those listed before it.
//!
//! | module | contents |
//! |---|---|
//! | [`model`] | commands, outcomes and rejects, with their validation and encoding |
//! | [`store`] | the engine interface, the layout of rows, the key prefix of each group, the sweep after a compaction |
//! | [`read`] | ranges, watch history, key counts and hashes, of one partition or of several |
//! | [`metadata`] | leases, alarms, members, users, partition rules, reservations and the progress of an import |
//! | [`apply`] | the state machine, imports, splits, and transactions within or [across partitions](cross_partition) |
//! | [`snapshot`] | merges, distributes, restores and verifies snapshots; reads the source of a split |
//!
//! What only the logs of earlier releases need is in [`legacy`], a part of `apply`.
//!
//! The crate is pure: it uses no clock, file, thread or randomness.

pub mod apply;
pub mod metadata;
pub mod model;
pub mod read;
pub mod snapshot;
pub mod store;

pub use apply::cross_partition;
pub use apply::import_plan::check_import;
pub use apply::legacy;
pub use apply::legacy::hash::hash;
pub use apply::machine::{Advanced, Apply, Machine, TxnRecords, TxnStep, has_txn_records, txn_records};
pub use apply::offline_import::OfflineImport;
pub use apply::txn::{check_range, read_txn};
pub use metadata::alarm::alarms;
pub use metadata::auth::{Auth, ROOT, User, is_secret};
pub use metadata::commit_records::{RECORD_PERIOD_S, inherited_records};
pub use metadata::import::{ImportState, import_state, imported_revision, recorded_changes, without_import};
pub use metadata::journal::Journal;
pub use metadata::lease::{
    Lease, LeaseChange, SealedCopies, attached, attached_leases, has_ended, lease, lease_end_limit, lease_hash, leases,
};
pub use metadata::limits::LimitSet;
pub use metadata::member::members;
pub use metadata::partition_rules::{AddedRule, AddedRules, RuleFate, meets as prefix_overlaps};
pub use metadata::replication::Replication;
pub use metadata::reserved_revisions::reserved_revisions;
pub use metadata::split::without_split;
pub use metadata::topology::topology;
pub use model::alarm::{Alarm, AlarmKind};
pub use model::auth::{AuthChange, ByUser, Identity, Need, Permission, Right, Secret};
pub use model::command::{
    AlarmChange, Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, LeaseCheckpoint, LeaseExpire,
    LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep, MemberChange, MemberStep, Op, Put, RangeRequest, SortOrder,
    SortTarget, Stamped, TopologyChange, Txn,
};
pub use model::command_codec::{
    Scope, changes_permissions, is_bookkeeping, is_import, is_split, reserves, scope, since, stamp, stamp_of,
};
pub use model::commit_record::{CommitRecord, InheritedRecords, RecordId};
pub use model::import::{
    Import, ImportBatcher, ImportChanges, ImportCursor, ImportEvent, ImportLeases, ImportUser, ImportUsers,
};
pub use model::journal::{JournalAppend, JournalEntry};
pub use model::limit::{AddressRange, Limit, LimitChange, LimitSubject, Resource};
pub use model::member::MemberRecord;
pub use model::outcome::{
    Change, CompactResult, DeleteResult, Event, EventKind, KeyValue, LeaseGrantResult, OpOutcome, OpResult, Outcome,
    OutcomeResult, PutResult, RangeResult, TxnResult,
};
pub use model::reject::{Class, ReadError, Reject};
pub use model::replication::{CopyProgress, ReplicationChange};
pub use model::rule_step::RuleStep;
pub use model::span::{Span, end_of_prefix};
pub use model::split::{
    MergeProgress, MergeSide, MergeStep, SplitOpening, SplitSeal, SplitSource, SplitState, SplitStep, SplitSwitch,
};
pub use model::validate::Limits;
pub use read::capped::capped;
pub use read::event_cache::EventCache;
pub use read::hash::{StateHash, append as append_hash};
pub use read::history::{EventBudget, EventPage, EventQuery, events, revision_before_last};
pub use read::list_counts::ListCounts;
pub use read::multi_partition::{Joined, newest as newest_state};
pub use read::partial;
pub use read::range::{
    PAIR_MEMORY_BYTES, PairSink, RangeResponse, ResponseLimit, range, range_whole, range_within, stored_bytes,
};
pub use read::sample::{Sampled, sample, size_distribution};
pub use read::stream::{Chunk, ChunkEnd, RangeStream};
pub use read::usage::Usage;
pub use snapshot::changes::Changes;
pub use snapshot::merge_partitions::Saved;
pub use snapshot::restore::{
    BUMP_REVISION, is_about, is_about_users, is_dropped_on_restore, is_origin, restored, state_in, with_origin,
};
pub use snapshot::salvaged::{current_rows_at, describe_rows, keys_match_state, recount, without_history};
pub use snapshot::saved_keys::SavedKeys;
pub use snapshot::saved_metadata::KeySummary;
pub use snapshot::saved_rows::saved_value;
pub use snapshot::source_reader::{SourcePage, SourceReader};
pub use snapshot::split_partitions::Splitter;
pub use snapshot::verify::Verifier;
pub use store::cluster_version::cluster_version;
pub use store::engine::{Batch, Engine, MemEngine, Scan, View, bounds_cross};
pub use store::group_prefix::{FIRST_ROW, GroupEngine, Space, kind as row_kind};
pub use store::history_copies::HistoryCopies;
pub use store::keys::{
    ATTACHMENT as ATTACHMENT_ROWS, BUCKET as BUCKET_ROWS, CURRENT as CURRENT_ROWS, EVENT as EVENT_ROWS,
    HISTORY as HISTORY_ROWS, LEASE as LEASE_ROWS, STATE as STATE_ROW, TRANSACTION as TRANSACTION_ROWS,
};
pub use store::omitted_values::{are_values_omitted, omit_values};
pub use store::overlay::Overlay;
pub use store::quota;
pub use store::retired::is_discarded as is_key_row;
pub use store::rows::{abridge as abridge_row, location as value_location};
pub use store::scan_limit::{self, ScanLimit};
pub use store::state::{State, mark, state};
pub use store::sweep::{Sweep, sweep};

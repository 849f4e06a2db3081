//! The limits of a node, each named with its unit. Limits that belong to one algorithm are defined next to it.

use std::time::Duration;

/// Maximum bytes that one request may delete, since every member holds all deleted keys in memory at once. Each key
/// counts [`DELETE_PAIR_BYTES`] extra. From [`LARGE_DELETES`](crate::ClusterVersion::LARGE_DELETES) on, the values of a
/// range count only if the request has `prev_kv`. etcd has no such limit.
pub const DELETE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The memory overhead of a deleted pair.
pub const DELETE_PAIR_BYTES: usize = 512;
/// Bytes of deleted values that a batch holds in memory. Further ones are read again when they are needed.
pub const DELETE_HELD_BYTES_MAX: usize = APPLY_BYTES_MAX;
/// Largest encoded client request in bytes (etcd `--max-request-bytes`): above it "request is too large".
pub const REQUEST_BYTES_MAX: usize = 1_572_864;
/// The largest value of that flag, above which etcd warns as well.
pub const REQUEST_BYTES_CEILING: usize = 10 * 1024 * 1024;
/// What gRPC may receive on top of [`REQUEST_BYTES_MAX`] before it refuses the message itself.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;
/// Length of a key, or of the end of a range. etcd has no limit of its own here; ours is the engine's, whose row keys
/// have at most 65,535 bytes: a key may double when it is escaped, and revisions follow it.
pub const KEY_BYTES_MAX: usize = 32_000;
/// Operations per branch of a transaction, nested levels included (etcd `--max-txn-ops`).
pub const TXN_OPS_MAX: usize = 128;
/// Nesting depth of transactions.
pub const TXN_DEPTH_MAX: usize = 16;
/// Payload bytes of one log entry: a request and its envelope.
pub const ENTRY_BYTES_MAX: usize = REQUEST_BYTES_CEILING + GRPC_OVERHEAD_BYTES;
/// Payload bytes in one append message; a single larger entry travels alone.
pub const APPEND_BYTES_MAX: usize = 1024 * 1024;
/// Entries in one append message.
pub const APPEND_ENTRIES_MAX: usize = 4096;
/// Payload bytes in flight to one peer of one group.
pub const INFLIGHT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Append messages in flight to one peer of one group.
pub const INFLIGHT_MESSAGES_MAX: usize = 256;
/// Payload bytes proposed and not yet committed, per group; above it proposals are refused ("too many requests").
pub const UNCOMMITTED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Payload bytes of log entries a group keeps in memory for its followers; a follower that lags by more is served from
/// the log on disk.
pub const ENTRY_CACHE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of decided commands, and of the rows that they write, in one batch. Its last command may exceed this.
pub const APPLY_BYTES_MAX: usize = 4 * APPEND_BYTES_MAX;
/// Decided and unapplied entries per group; above it proposals are refused ("too many requests").
pub const APPLY_BACKLOG_ENTRIES_MAX: u64 = 20_000;
/// Payload bytes of decided and unapplied entries per group, with the same effect.
pub const APPLY_BACKLOG_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Reads waiting for one confirmation round, per group.
pub const PENDING_READS_MAX: usize = 65_536;
/// Bytes queued towards one peer before messages to it are dropped (the protocol repeats them).
pub const PEER_QUEUE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Largest frame accepted from a peer.
pub const PEER_FRAME_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Payload bytes in one chunk of a snapshot.
pub const SNAPSHOT_CHUNK_BYTES: usize = 512 * 1024;
/// Bytes per second of all snapshots that a node sends and receives, so that they do not slow down its other work.
pub const SNAPSHOT_BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;
/// The lowest rate to which a node slows down its background work for the sake of its clients.
pub const BACKGROUND_BYTES_PER_SECOND_MIN: u64 = 4 * 1024 * 1024;
/// The same for snapshots that restore redundancy.
pub const REPAIR_BYTES_PER_SECOND_MIN: u64 = 16 * 1024 * 1024;
/// Snapshots that a node sends at a time. Each pins a view of the engine.
pub const SNAPSHOTS_SENDING_MAX: usize = 2;
/// Snapshots that a node receives or installs at a time. Each takes disk space for a second copy of its group.
pub const SNAPSHOTS_RECEIVING_MAX: usize = 2;
/// Bytes of pairs in one response. A client that needs more must paginate or stream.
pub const RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Bytes of pairs in the responses to one batch of commands, and in large responses not yet sent, per node.
pub const RESPONSES_BYTES_MAX: usize = 2 * RESPONSE_BYTES_MAX;
/// Client requests one node works on at a time; above it "too many requests". A large one counts as several.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 65_536;
/// Of these, reserved for renewals of leases and for operators.
pub const REQUESTS_IN_FLIGHT_RESERVED: usize = 8_192;
/// A write counts as one more request for each [`ADMISSION_UNIT_BYTES`] of its size.
pub const ADMISSION_UNIT_BYTES: usize = 4_096;
/// The backoff suggested to a client after a rejection for overload.
pub const OVERLOAD_PAUSE: Duration = Duration::from_millis(100);
/// A snapshot download that makes no progress for this time is aborted, because it occupies one of few download slots.
pub const SNAPSHOT_STALL_MAX: Duration = Duration::from_secs(20);
/// Longest time to live of a lease, in seconds (etcd's own bound).
pub const LEASE_TTL_S_MAX: i64 = 9_000_000_000;
/// Keys that one lease-expiry entry deletes before its remaining leases are left to the next entry. A lease and all its
/// keys are deleted at one revision, so a lease with more keys gets an entry of its own; see [`DELETE_BYTES_MAX`] for
/// leases with very many.
pub const LEASE_EXPIRE_KEYS_MAX: usize = 4096;
/// Leases in one entry that expires or checkpoints them.
pub const LEASE_BATCH_MAX: usize = 512;
/// Such entries proposed and not yet applied, per group.
pub const LEASE_BATCHES_MAX: usize = 4;
/// Time without a renewal after which a leader writes the remaining time of a lease to the log (as etcd does).
pub const LEASE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// Lease renewals and queries in flight at a leader, per group; above it "too many requests".
pub const LEASE_REQUESTS_MAX: usize = 262_144;
/// Bytes of keys and values in one batch of imported changes; a single larger event goes alone.
pub const IMPORT_BATCH_BYTES: usize = 1024 * 1024;
/// Events in one such batch.
pub const IMPORT_EVENTS_MAX: usize = 16_384;
/// Leases in one step of an import.
pub const IMPORT_LEASES_MAX: usize = 16_384;
/// Bytes of an imported revision that spans several batches, since it is applied at once. Each event counts
/// [`DELETE_PAIR_BYTES`] extra.
pub const IMPORT_REVISION_BYTES_MAX: u64 = 2 * 1024 * 1024 * 1024;
/// New groups that one partition is split into.
pub const SPLIT_TARGETS_MAX: usize = 256;
/// Time for which the source of a split may stay sealed, so that its clients wait. Then the attempt is aborted.
pub const SPLIT_SEALED_MAX: Duration = Duration::from_secs(5);
/// An attempt of a split that makes no progress for this time is aborted.
pub const SPLIT_STALL_MAX: Duration = Duration::from_secs(60);
/// Failed attempts of one split, after which the growth stops until an operator resumes it.
pub const SPLIT_FAILURES_MAX: u32 = 3;
/// Client connections of one node. Where the system allows fewer open files it is what [`DESCRIPTORS_RESERVED`] leaves.
pub const CONNECTIONS_MAX: usize = 10_000;
/// Calls that clients have open on one client thread, streams included; above it "too many requests". More than may
/// wait for locks, elections and changes on a whole node, so that waiting calls leave capacity for the calls that end
/// the wait.
pub const CALLS_PER_THREAD_MAX: usize = 131_072;
/// Concurrent streams per client connection. A client that reaches it waits without an error. So it is higher than
/// [`CALLS_PER_THREAD_MAX`], above which calls are refused with one.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 2 * CALLS_PER_THREAD_MAX as u32;
/// Headers of one request, each with 32 bytes more; above it HTTP status 431. gRPC's metadata is in them: tokens, and
/// what tracing adds.
pub const REQUEST_HEADER_BYTES_MAX: u32 = 256 * 1024;
/// Open files that a node keeps for itself: 256 tables, as many runs of a compaction as may wait (about 150), two
/// connections for each peer, segments of the log, and the descriptors that its threads poll with.
pub const DESCRIPTORS_RESERVED: u64 = 512;
/// Watches of one stream.
pub const WATCHES_PER_STREAM_MAX: usize = 50_000;
/// Watches of one node.
pub const WATCHES_MAX: usize = 200_000;
/// Streams of watches of one node.
pub const WATCH_STREAMS_MAX: usize = 50_000;
/// Bytes of recent changes that the watches of one client thread keep in memory, and that may wait for the thread.
pub const WATCH_RECENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Revisions that may be pending for one watch. With more, it falls behind and catches up from its cursor.
pub const WATCH_PENDING_MAX: usize = 256;
/// Bytes in one watch response of several revisions, and in one page of history; a single larger revision goes alone.
pub const WATCH_RESPONSE_BYTES: usize = 128 * 1024;
/// Events in one such response, as in etcd; a single larger revision goes alone.
pub const WATCH_EVENTS_MAX: usize = 1000;
/// Pages of history read for watches at a time, per node.
pub const WATCH_HISTORY_READS_MAX: usize = 2;
/// Default time between two progress responses to an idle watch (etcd `--watch-progress-notify-interval`).
pub const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// Smallest such time, as in etcd.
pub const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Default of `--quota-backend-bytes`, as in etcd.
pub const QUOTA_BYTES_DEFAULT: u64 = 2 * 1024 * 1024 * 1024;
/// While a member's quota is used up, writes that take at most this much space are still admitted: some clients must
/// write before they can delete. A pair of 1 KiB, counted as by `Command::space_bytes`.
pub const RESERVED_WRITE_BYTES_MAX: u64 = 1024 + 256;
/// The total size of such writes until space is available again.
pub const RESERVED_BYTES: u64 = 64 * 1024 * 1024;
/// Log bytes kept behind the applied index even if no follower is known to lag. A large store keeps more for one.
pub const LOG_RETAINED_BYTES: u64 = 64 * 1024 * 1024;
/// Default interval between a leader's heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Default minimum time without a leader before a follower campaigns.
pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(1000);
/// Largest election timeout accepted.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);

const _: () = assert!(APPEND_BYTES_MAX + ENTRY_BYTES_MAX < PEER_FRAME_BYTES_MAX);
const _: () = assert!(ENTRY_BYTES_MAX < UNCOMMITTED_BYTES_MAX);

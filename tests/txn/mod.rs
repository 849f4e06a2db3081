//! Cross-partition and interactive transactions.

mod commit_records;
mod cross_partition;
mod input;
mod interactive;
mod slow_commit;
mod waits;

//! bbolt files: named buckets of sorted records, each a B+tree of pages. This module knows nothing of etcd.
//!
//! `page` has the layout of pages, `read` iterates over buckets, and `write` builds a file from sorted records. Nested
//! buckets are not supported, because etcd has none.

mod page;
mod read;
mod write;

pub(crate) use read::{Bucket, Cursor, Reader, is_bolt};
pub(crate) use write::{Builder, Tree};

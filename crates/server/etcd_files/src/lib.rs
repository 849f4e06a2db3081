//! Reads etcd's snapshots and data directories, and writes snapshots that etcd restores.
//!
//! Invariant: a source is only read, and either yields all that its member has logged or is refused. No input causes a
//! panic or an endless loop, and no length in a file is trusted beyond the size of that file.
//!
//! | module | contents |
//! |---|---|
//! | `bolt` | bbolt, the B+tree file that etcd stores its data in: a reader and a bulk writer |
//! | `schema` | etcd's buckets and the encoding of their records |
//! | `database` | reads [`Metadata`] and [`Events`] from the buckets |
//! | `data_dir` | checks that a member's database is not behind its write-ahead log |
//! | `checksum` | the SHA-256 trailer of a snapshot |
//! | `source` | recognizes and opens a [`Source`] |
//! | `writer` | the [`Writer`] of snapshots |
//!
//! `docs/formats/etcd.md` describes the formats.

mod bolt;
mod checksum;
mod data_dir;
mod database;
mod error;
mod metadata;
mod schema;
mod source;
#[cfg(test)]
mod tests;
mod writer;

pub use database::{Events, Status};
pub use error::{Error, Problem, Warning};
pub use metadata::{Auth, Lease, Metadata, User};
pub use source::{Kind, Options, Source, recognize};
pub use writer::Writer;

//! The wire protocol: messages, clients and servers of the etcd v3 gRPC API, and of Sinew's own services.
//!
//! Everything below `gen/` is generated from `proto/` by `cargo xtask codegen` and committed. Byte fields are
//! `bytes::Bytes`, so a decoded request borrows from the buffer it arrived in. Wire types stop in `member`:
//! nothing in `crates/core` may use this crate. Only [`ErrorCode`], [`methods`] and `client_load` are handwritten.

#![expect(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    unused_qualifications,
    reason = "the generator's style, not ours"
)]

mod client_load;
mod error_code;
pub mod methods;

pub use error_code::ErrorCode;

/// The metadata key with which a call claims the exemption from an operator's limits. Its value is `true`.
pub const EXEMPT_METADATA: &str = "sinew-exempt";

/// The metadata key with which a server reports the history ID of the data that it serves.
pub const HISTORY_METADATA: &str = "sinew-history";

/// The metadata key with which a transaction lifts etcd's default limit on its operations. Its value is `true`.
pub const LARGE_TXN_METADATA: &str = "sinew-large-txn";

/// Begins the name under which a standby reports to its source, like a backup, which history it still needs.
pub const STANDBY_COPY_PREFIX: &str = "standby:";

/// Users, roles and permissions.
pub mod authpb {
    include!("gen/authpb.rs");
}

/// Key-value, watch, lease, cluster, maintenance and auth services.
pub mod etcdserverpb {
    include!("gen/etcdserverpb.rs");
}

/// Keys and events.
pub mod mvccpb {
    include!("gen/mvccpb.rs");
}

/// The election service.
pub mod v3electionpb {
    include!("gen/v3electionpb.rs");
}

/// The lock service.
pub mod v3lockpb {
    include!("gen/v3lockpb.rs");
}

/// Sinew's own services: `Import`, `Insight`, `Jobs`, `Nodes`, `Partitions`.
pub mod sinew {
    /// Version 1 of these services.
    pub mod v1 {
        include!("gen/sinew.v1.rs");
    }
}

/// The encoded descriptors of all of the above, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("gen/descriptor.bin");

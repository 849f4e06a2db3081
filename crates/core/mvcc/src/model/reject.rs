//! Rejects: deterministic errors that are the same on every replica. They are responses, never failures of the node.
//!
//! Invariant: where etcd has the same error, the text is exactly etcd's, because clients match on it.

use base::{Code, DecodeError, Fault, Reader};

use crate::model::response_budget::{FOUND_BYTES_MAX, PAST_PAIRS_MAX};

/// Why a request was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Reject {
    /// A request or compare without a key.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// A key, or the end of a range, longer than [`KEY_BYTES_MAX`](base::limits::KEY_BYTES_MAX). Not known to etcd.
    #[error("etcdserver: key is too long: at most {} bytes are possible", base::limits::KEY_BYTES_MAX)]
    KeyTooLong,
    /// A request that would delete more than [`DELETE_BYTES_MAX`](base::limits::DELETE_BYTES_MAX) at one revision. Not
    /// known to etcd.
    #[error("etcdserver: too much to delete at once: at most {} MiB are possible, delete smaller ranges, as \
        `sinew del --in-parts` does, or omit prev_kv",
        base::limits::DELETE_BYTES_MAX >> 20)]
    TooMuchToDelete,
    /// A transaction over several partitions that would read more than
    /// [`FOUND_BYTES_MAX`] in one of them. Not known to etcd.
    #[error("etcdserver: a transaction over several partitions may read {} MiB in each, and {} keys of past \
        revisions: use smaller ranges, or leave out prev_kv",
        FOUND_BYTES_MAX >> 20, PAST_PAIRS_MAX)]
    TooMuchToRead,
    /// `ignore_value` or `ignore_lease` on a key that does not exist, or a transaction operation without content.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// `ignore_value` together with a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// `ignore_lease` together with a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// More operations than a transaction may have.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOperations,
    /// A transaction that could write one key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// A sort order or target the protocol does not know.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// The revision is below the compaction floor.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The revision has not been reached.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The lease of a put, or the one to be revoked, does not exist.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The lease to be granted exists.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// More seconds than a lease may have.
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    /// A member is out of space, and the request would take more.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// No member has that id.
    #[error("etcdserver: member not found")]
    MemberNotFound,
    /// The id of a new member was given away before.
    #[error("etcdserver: member ID already exist")]
    MemberExists,
    /// Another member has the same peer URL.
    #[error("etcdserver: Peer URLs already exists")]
    PeerUrlsExist,
    /// The request is unauthenticated, or the user to be added has no name.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// A role without a name.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// Users or roles have changed since the user was authenticated.
    #[error("etcdserver: revision of auth store is old")]
    OldAuthRevision,
    /// The root user or role would be lost, or a permission is for no key.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthManagement,
    /// The user may not do this.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// Authentication cannot be enabled before the root user exists.
    #[error("etcdserver: root user does not exist")]
    RootUserMissing,
    /// The root user does not have the root role.
    #[error("etcdserver: root user does not have root role")]
    RootRoleMissing,
    /// The name is taken.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// No user has that name.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// The name is taken.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// No role has that name.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The user does not have the role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role has no permission for exactly these keys.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// Members, alarms, users, roles and leases change through the log of group 0 alone. Not known to etcd.
    #[error("etcdserver: changes of members, alarms, users and leases belong into group 0")]
    NotInFirstGroup,
    /// A new rule or a split may have assigned the keys to another partition, and the member that routed the request
    /// does not know that yet. That member retries. Not known to etcd.
    #[error("etcdserver: a rule for the partitions of these keys is being added, try again")]
    Moved,
    /// The store imports another, and accepts no other writes. Not known to etcd, like the following.
    #[error(
        "sinew: this cluster is a standby and accepts no writes: write to the source, or finish the import with \
        `sinew migrate --finish`"
    )]
    Importing,
    /// A step of an import for a store that does not import.
    #[error(
        "sinew: this cluster is not a standby: its import is finished, or it was not created with `sinew snapshot \
        restore --standby`"
    )]
    NotImporting,
    /// An imported event does not continue the stored version of its key.
    #[error(
        "sinew: the changes do not continue the history of this standby: follow the cluster that its snapshot was \
        taken from, or restore a new snapshot"
    )]
    ImportDiverged,
    /// The import is to be finished at another revision than its cursor's.
    #[error("sinew: the import is at another revision: stop other importers and retry")]
    ImportCursorMoved,
    /// Changes have arrived after the finish has begun.
    #[error(
        "sinew: the import is being finished and accepts no more changes: complete it with `sinew migrate --finish \
        --force`, or restore a new snapshot"
    )]
    ImportFrozen,
    /// A step of an import is inconsistent, or exceeds a limit.
    #[error(
        "sinew: malformed import: events must be valid, in order and within the revisions of the request, and a \
        request may have at most {} events or leases",
        base::limits::IMPORT_EVENTS_MAX
    )]
    ImportMalformed,
    /// One imported revision exceeds [`IMPORT_REVISION_BYTES_MAX`](base::limits::IMPORT_REVISION_BYTES_MAX).
    #[error("sinew: a revision of the source changes more than {} MiB: compact the source past it, and restore a new \
        snapshot", base::limits::IMPORT_REVISION_BYTES_MAX >> 20)]
    ImportRevisionTooLarge,
    /// The cluster is fenced for a switch to its standby.
    #[error("sinew: this cluster is fenced and accepts no writes: write to the cluster that has taken over")]
    Fenced,
    /// A queued transaction uses these keys. The member repeats the write as a transaction, so no client gets this.
    #[error("the write conflicts with a queued transaction")]
    Conflict,
    /// The store may have had this commit record, and no longer knows. Clients get this and the next one as a status.
    #[error("the commit record may have expired")]
    RecordExpired,
    /// The commit record was written or settled before.
    #[error("the commit record was used before")]
    RecordUsed,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The request was rejected; this is the response to the client.
    #[error(transparent)]
    Reject(#[from] Reject),
    /// The node cannot continue.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// The gRPC status a reject is sent as.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Class {
    /// `INVALID_ARGUMENT`.
    InvalidArgument,
    /// `OUT_OF_RANGE`.
    OutOfRange,
    /// `NOT_FOUND`.
    NotFound,
    /// `FAILED_PRECONDITION`.
    FailedPrecondition,
    /// `RESOURCE_EXHAUSTED`.
    ResourceExhausted,
    /// `PERMISSION_DENIED`.
    PermissionDenied,
}

impl Reject {
    /// Every reject, in the order of the codes they are encoded with.
    pub const ALL: [Self; 45] = [
        Self::EmptyKey,
        Self::KeyNotFound,
        Self::ValueProvided,
        Self::LeaseProvided,
        Self::TooManyOperations,
        Self::DuplicateKey,
        Self::InvalidSortOption,
        Self::Compacted,
        Self::FutureRevision,
        Self::LeaseNotFound,
        Self::KeyTooLong,
        Self::LeaseExists,
        Self::LeaseTtlTooLarge,
        Self::NoSpace,
        Self::MemberNotFound,
        Self::MemberExists,
        Self::PeerUrlsExist,
        Self::TooMuchToDelete,
        Self::UserEmpty,
        Self::RoleEmpty,
        Self::OldAuthRevision,
        Self::InvalidAuthManagement,
        Self::PermissionDenied,
        Self::RootUserMissing,
        Self::RootRoleMissing,
        Self::UserExists,
        Self::UserNotFound,
        Self::RoleExists,
        Self::RoleNotFound,
        Self::RoleNotGranted,
        Self::PermissionNotGranted,
        Self::NotInFirstGroup,
        Self::TooMuchToRead,
        Self::Moved,
        Self::Importing,
        Self::NotImporting,
        Self::ImportDiverged,
        Self::ImportCursorMoved,
        Self::ImportFrozen,
        Self::ImportMalformed,
        Self::ImportRevisionTooLarge,
        Self::Fenced,
        Self::Conflict,
        Self::RecordExpired,
        Self::RecordUsed,
    ];

    /// The status it is sent as.
    #[must_use]
    pub const fn class(self) -> Class {
        match self {
            Self::EmptyKey
            | Self::KeyTooLong
            | Self::TooMuchToDelete
            | Self::TooMuchToRead
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOperations
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::UserEmpty
            | Self::RoleEmpty
            | Self::OldAuthRevision
            | Self::ImportMalformed
            | Self::ImportRevisionTooLarge
            | Self::InvalidAuthManagement => Class::InvalidArgument,
            Self::Compacted | Self::FutureRevision | Self::LeaseTtlTooLarge => Class::OutOfRange,
            Self::LeaseNotFound | Self::MemberNotFound => Class::NotFound,
            Self::LeaseExists
            | Self::MemberExists
            | Self::PeerUrlsExist
            | Self::RootUserMissing
            | Self::RootRoleMissing
            | Self::UserExists
            | Self::UserNotFound
            | Self::RoleExists
            | Self::RoleNotFound
            | Self::RoleNotGranted
            | Self::PermissionNotGranted
            | Self::NotInFirstGroup
            | Self::Importing
            | Self::NotImporting
            | Self::ImportDiverged
            | Self::ImportCursorMoved
            | Self::ImportFrozen
            | Self::Fenced
            | Self::Conflict
            | Self::RecordExpired
            | Self::RecordUsed
            | Self::Moved => Class::FailedPrecondition,
            Self::PermissionDenied => Class::PermissionDenied,
            Self::NoSpace => Class::ResourceExhausted,
        }
    }

    /// The code in an encoded outcome; codes are never reused.
    const fn code(self) -> u8 {
        match self {
            Self::EmptyKey => 1,
            Self::KeyNotFound => 2,
            Self::ValueProvided => 3,
            Self::LeaseProvided => 4,
            Self::TooManyOperations => 5,
            Self::DuplicateKey => 6,
            Self::InvalidSortOption => 7,
            Self::Compacted => 8,
            Self::FutureRevision => 9,
            Self::LeaseNotFound => 10,
            Self::KeyTooLong => 11,
            Self::LeaseExists => 12,
            Self::LeaseTtlTooLarge => 13,
            Self::NoSpace => 14,
            Self::MemberNotFound => 15,
            Self::MemberExists => 16,
            Self::PeerUrlsExist => 17,
            Self::TooMuchToDelete => 18,
            Self::UserEmpty => 19,
            Self::RoleEmpty => 20,
            Self::OldAuthRevision => 21,
            Self::InvalidAuthManagement => 22,
            Self::PermissionDenied => 23,
            Self::RootUserMissing => 24,
            Self::RootRoleMissing => 25,
            Self::UserExists => 26,
            Self::UserNotFound => 27,
            Self::RoleExists => 28,
            Self::RoleNotFound => 29,
            Self::RoleNotGranted => 30,
            Self::PermissionNotGranted => 31,
            Self::NotInFirstGroup => 32,
            Self::TooMuchToRead => 33,
            Self::Moved => 34,
            Self::Importing => 35,
            Self::NotImporting => 36,
            Self::ImportDiverged => 37,
            Self::ImportCursorMoved => 38,
            Self::ImportFrozen => 39,
            Self::ImportMalformed => 40,
            Self::ImportRevisionTooLarge => 41,
            Self::Fenced => 42,
            Self::Conflict => 43,
            Self::RecordExpired => 44,
            Self::RecordUsed => 45,
        }
    }
}

impl Code for Reject {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.code());
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        let code = reader.u8(what)?;
        Self::ALL.into_iter().find(|reject| reject.code() == code).ok_or_else(|| reader.error(what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_one_to_one() {
        for (at, reject) in Reject::ALL.into_iter().enumerate() {
            assert_eq!(usize::from(reject.code()), at + 1);
            assert_eq!(Reject::read(&mut Reader::new(vec![reject.code()].into()), "code"), Ok(reject));
        }
        assert!(Reject::read(&mut Reader::new(vec![0].into()), "code").is_err());
        assert!(Reject::read(&mut Reader::new(vec![46].into()), "code").is_err());
    }
}

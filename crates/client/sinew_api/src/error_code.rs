//! The stable codes of Sinew's own errors, which a failed call has in its metadata.
//!
//! Invariant: a name is never changed or reused. etcd's errors have no code, because their texts are fixed, unless a
//! limit causes them. Neither has an error for which the gRPC code suffices. `member::errors` assigns the codes.

use tonic::Status;
use tonic::metadata::MetadataValue;

macro_rules! error_codes {
    ($(#[doc = $meaning:literal] $code:ident = $name:literal,)*) => {
        /// Identifies an error that etcd does not have.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $(#[doc = $meaning] $code,)*
        }

        impl ErrorCode {
            /// All codes, in the order of the manual.
            pub const ALL: &[Self] = &[$(Self::$code),*];

            /// The value in the metadata.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$code => $name,)*
                }
            }

            /// The description in the manual.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$code => $meaning.trim_ascii(),)*
                }
            }
        }
    };
}

error_codes! {
    /// The write **was applied**, but its response is too large to be sent, or could not be read.
    ResponseDropped = "response-dropped",
    /// The write **was applied**, but not every member has confirmed it, as `sinew-ack: all` requires.
    Unconfirmed = "unconfirmed",
    /// A write with `sinew-ack: all` was not applied, because a member cannot confirm writes.
    MembersMissing = "members-missing",
    /// A fence does not hold.
    FenceLost = "fence-lost",
    /// A key, or the end of a range, is too long.
    KeyTooLong = "key-too-long",
    /// The range is too large to delete in one request.
    DeleteTooLarge = "delete-too-large",
    /// A cross-partition transaction reads too much in one partition of cluster version 6.
    ReadTooLarge = "read-too-large",
    /// The response to a read is too large: paginate, or use `RangeStream`.
    ResponseTooLarge = "response-too-large",
    /// A new rule or a split is assigning the keys to another partition: retry.
    KeysMoved = "keys-moved",
    /// The request timed out while a partition was being split: retry.
    Splitting = "splitting",
    /// A change of members, alarms, users or leases has reached a partition instead of group 0.
    WrongGroup = "wrong-group",
    /// The cluster is a standby, and accepts no writes.
    Standby = "standby",
    /// The request is a step of an import, but the cluster is not a standby.
    NotStandby = "not-standby",
    /// The imported changes do not continue the history of the standby.
    ImportDiverged = "import-diverged",
    /// The import cannot be finished at the given revision, because it has accepted other changes.
    ImportCursorMoved = "import-cursor-moved",
    /// The import is being finished, and accepts no more changes.
    ImportFrozen = "import-frozen",
    /// The events or leases of an import are invalid, out of order or too many.
    ImportMalformed = "import-malformed",
    /// One revision of the source is too large to import.
    ImportRevisionTooLarge = "import-revision-too-large",
    /// An edge cannot confirm that its copy is recent enough for the read.
    EdgeStale = "edge-stale",
    /// An edge cannot reach an upstream, and has not forwarded the request.
    UpstreamUnreachable = "upstream-unreachable",
    /// The request exceeds the rate limit that `sinew-limit` names.
    RateLimited = "rate-limited",
    /// The write exceeds the quota of a prefix, which `sinew-limit` names.
    QuotaExceeded = "quota-exceeded",
    /// The cluster is fenced for a switch, and refuses writes. With `sinew-superseded`, it also refuses reads.
    Fenced = "fenced",
    /// The transaction adds a task to a queue that is at its capacity.
    QueueFull = "queue-full",
    /// The ID of a new task belongs to a task with another payload. Nothing was written.
    TaskExists = "task-exists",
    /// The request uses a queue, but the cluster version is below 6.
    QueuesUnsupported = "queues-unsupported",
}

impl ErrorCode {
    /// The metadata key.
    pub const METADATA: &str = "sinew-error";
    /// The metadata key with the name of the limit that has refused a request.
    pub const LIMIT_METADATA: &str = "sinew-limit";
    /// The metadata key that accompanies [`Self::Fenced`] once the switch is committed. Its value is `true`.
    pub const SUPERSEDED_METADATA: &str = "sinew-superseded";

    /// The code of a status; `None` if it has none, or one of a later release.
    #[must_use]
    pub fn of(status: &Status) -> Option<Self> {
        match status.metadata().get(Self::METADATA) {
            Some(name) => Self::ALL.iter().copied().find(|code| name == code.name()),
            // A proxy may remove the metadata, and an applied write must not look like a refused one.
            None => status.message().starts_with("the request was executed at ").then_some(Self::ResponseDropped),
        }
    }

    /// Adds this code to the metadata of a status.
    pub fn attach(self, status: &mut Status) {
        status.metadata_mut().insert(Self::METADATA, MetadataValue::from_static(self.name()));
    }
}

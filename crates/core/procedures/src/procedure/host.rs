//! What a procedure needs of its member beyond [`Member`].

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Auth, Command, Outcome, Txn, TxnResult};

use crate::host::{HostError as _, Member};
use node::{LeaseRequestKind, TxnPart};

/// How a cross-partition transaction ended.
#[derive(Debug)]
pub struct Decision {
    /// The revision of its writes, or `None` if it was aborted.
    pub committed_at: Option<Revision>,
    /// What each partition read and compared, encoded.
    pub evaluations: Vec<Bytes>,
}

/// Reads what the votes of a committed transaction lack for its response.
pub trait ResponseReader {
    /// Runs a read-only transaction at past revisions and the level `snapshot`, without a check of permissions.
    fn read(&self, txn: Txn) -> impl Future<Output = Result<TxnResult, Unread>>;
}

/// Why a [`ResponseReader`] has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unread {
    /// The result exceeds a limit.
    TooLarge,
    /// The revision is compacted, or a partition is unavailable.
    Failed,
}

/// Whether a step on these local replicas is to be repeated at their current holders: it was not applied, and one of
/// them has left this member.
pub(super) fn has_moved<H: WriteHost>(host: &H, groups: &[GroupId], error: &H::Error) -> bool {
    !error.is_unknown() && host.has_remote_calls() && host.locator(|locator| locator.has_lost_any(groups))
}

/// The member that runs a procedure.
pub trait WriteHost: Member {
    /// The users and roles as the local replica of group 0 has them.
    fn auth(&self) -> Arc<Auth>;

    /// Whether the local replica of group 0 imports another store. It is called for every write, so it must be cheap.
    fn is_importing(&self) -> bool;

    /// Whether the host uses the revision of a write to wait for other members, so that a lower bound will not do.
    fn needs_exact_revision(&self) -> bool;

    /// Checks the size limit and the quota before each attempt at a client's write to a group.
    fn admit(&self, group: GroupId, command: &Command, payload: &Bytes) -> Result<(), Self::Error>;

    /// Checks the quota for a transaction with these [`Command::space_bytes`], as a holder of these partitions.
    fn admit_bytes(&self, partitions: &[GroupId], space_bytes: u64) -> Result<(), Self::Error>;

    /// Whether the leaders of remote partitions are to check the space for a transaction. They decline all of them
    /// during a `NOSPACE` alarm.
    fn leaders_check_space(&self) -> bool;

    /// Checks that this member may send a client's write to holders, each of which checks its own quota.
    fn admit_remote(&self, payload: &Bytes) -> Result<(), Self::Error>;

    /// Proposes an encoded command in one group, and waits until it is applied here.
    fn propose(&self, group: GroupId, payload: Bytes) -> impl Future<Output = Result<Outcome, Self::Error>>;

    /// Runs `command` as a transaction with these parts.
    fn transact(
        &self,
        command: &Command,
        parts: BTreeMap<GroupId, TxnPart>,
    ) -> impl Future<Output = Result<Decision, Self::Error>>;

    /// Sends a lease request to the leader of group 0. Returns whether the response was [`node::Response::Done`].
    fn lease(&self, lease: LeaseId, request: LeaseRequestKind) -> impl Future<Output = Result<bool, Self::Error>>;

    /// A lower bound of the current revision, from the local state alone.
    fn known_revision(&self) -> Revision {
        self.freshness(|freshness| freshness.known_revision())
    }
}

//! The context of one request: its sender, and the options in its metadata. See `docs/consistency.md` and
//! `docs/transactions.md`.
//!
//! ```text
//! sinew-consistency: strong | bounded=AGE | session=REVISION | snapshot | eventual     reads
//! sinew-ack: majority | all                                                            writes
//! sinew-commit: parallel | two-phase | three-phase                                     writes
//! sinew-large-txn: true | false                                                        transactions
//! ```
//!
//! Reads ignore the write options and writes ignore the read option, so a client may send them with every call.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

use base::{Ack, Consistency};
use mvcc::Put;
use tonic::metadata::MetadataMap;
use txn::CommitProtocol;

use super::ResponsePermit;
use crate::access::caller::Caller;
use crate::errors::Error;
use crate::shared::requester::Requester;

/// The sender and the options of a request.
#[derive(Clone)]
pub struct Context {
    pub(super) sender: Sender,
    /// The client whose rate limits and turns apply.
    pub requester: Requester,
    /// Without a level, etcd's field `serializable` decides.
    pub(super) consistency: Option<Consistency>,
    pub(super) ack: Ack,
    /// Overrides the member's `--commit-protocol`.
    pub(super) commit_protocol: Option<CommitProtocol>,
    /// Lifts the default of `--max-txn-ops`.
    pub(super) is_large_txn: bool,
    /// Whether its reads only observe the store, as those of the console do.
    pub(super) is_observer: bool,
    /// Whether a put is exempt from the quotas of prefixes.
    pub(super) is_exempt_put: fn(&Put) -> bool,
    /// Receives the memory that a write reserves to read its response.
    pub(super) response_permit: Option<ResponsePermit>,
}

/// On whose behalf a request runs.
#[derive(Clone)]
pub(super) enum Sender {
    /// This member, as in background tasks, or another member that has authorized the request.
    Member,
    /// A client whose request arrived while authentication and auditing were both disabled.
    Anonymous,
    Client(Arc<Caller>),
}

impl Context {
    /// The context of the member's own requests, which need no permission.
    pub const MEMBER: Self = Self::of(Sender::Member, Requester::Internal);

    pub(super) const fn of(sender: Sender, requester: Requester) -> Self {
        Self {
            sender,
            requester,
            consistency: None,
            ack: Ack::Majority,
            commit_protocol: None,
            is_large_txn: false,
            is_observer: false,
            is_exempt_put: |_| false,
            response_permit: None,
        }
    }

    /// The context of the later steps of a request, which no rate limit may interrupt. Quotas still apply.
    #[must_use]
    pub fn unthrottled(self) -> Self {
        Self { requester: Requester::Internal, ..self }
    }

    /// The context of reads that must not make a prefix hot.
    #[must_use]
    pub fn observing(self) -> Self {
        Self { is_observer: true, ..self }
    }

    /// Whether its reads are a load that clients cause, unlike those of the console and of the member itself.
    pub(super) fn is_client_load(&self) -> bool {
        !self.is_observer && !matches!(self.sender, Sender::Member)
    }

    /// Exempts some puts from the quotas of prefixes. The client must not be able to make them at will.
    #[must_use]
    pub fn with_exempt_puts(self, is_exempt_put: fn(&Put) -> bool) -> Self {
        Self { is_exempt_put, ..self }
    }

    /// The context of transactions that have the limits of those of the libraries.
    #[must_use]
    pub fn with_large_txns(self) -> Self {
        Self { is_large_txn: true, ..self }
    }

    /// The context of a write whose response may be large; see [`super::read_limits::ReadPermits::response_permit`].
    #[must_use]
    pub fn with_response_permit(self) -> Self {
        Self { response_permit: Some(ResponsePermit::default()), ..self }
    }

    /// Adds the read options in `metadata`.
    pub fn for_read(self, metadata: &MetadataMap) -> Result<Self, Error> {
        Ok(Self { consistency: parse_option(metadata, Consistency::METADATA)?, ..self })
    }

    /// Adds the options in `metadata` that apply to any transaction.
    pub fn for_txn(self, metadata: &MetadataMap) -> Result<Self, Error> {
        Ok(Self { is_large_txn: parse_option(metadata, api::LARGE_TXN_METADATA)?.unwrap_or(false), ..self })
    }

    /// Adds the write options in `metadata`.
    pub fn for_write(self, metadata: &MetadataMap) -> Result<Self, Error> {
        let ack = parse_option(metadata, Ack::METADATA)?.unwrap_or(self.ack);
        Ok(Self { ack, commit_protocol: parse_option(metadata, "sinew-commit")?, ..self })
    }
}

/// Parses the value of a key. Two different values are rejected: either could guarantee less than the client relies on.
pub fn parse_option<T: FromStr<Err: Display>>(metadata: &MetadataMap, key: &'static str) -> Result<Option<T>, Error> {
    let invalid = |reason: &dyn Display| Error::invalid(format!("sinew: {key}: {reason}"));
    let mut values = metadata.get_all(key).into_iter();
    let Some(first) = values.next() else { return Ok(None) };
    if values.any(|other| other != first) {
        return Err(invalid(&"it has two different values; send one"));
    }
    String::from_utf8_lossy(first.as_encoded_bytes()).parse().map(Some).map_err(|error| invalid(&error))
}

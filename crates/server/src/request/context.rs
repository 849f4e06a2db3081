//! What a client may choose for one request, by its metadata. See `docs/consistency.md` and `docs/transactions.md`.
//!
//! ```text
//! sinew-consistency: strong | bounded=AGE | session=REVISION | snapshot | eventual     reads
//! sinew-ack: majority | all                                                            writes
//! sinew-commit: parallel | two-phase | three-phase                                     writes
//! ```
//!
//! A read ignores the keys for writes and a write that for reads, so a client may send them with every call.

use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;

use node::consistency::{Ack, Consistency};
use tonic::Status;
use tonic::metadata::MetadataMap;
use txn::CommitProtocol;

use super::Gateway;

/// The choices that hold for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Options {
    /// Without a level, etcd's field `serializable` decides.
    pub(super) consistency: Option<Consistency>,
    pub(super) ack: Ack,
    pub(super) commit_protocol: CommitProtocol,
}

impl Options {
    /// Those of a request that chooses nothing, on a member with this `--commit-protocol`.
    pub(crate) const fn new(commit_protocol: CommitProtocol) -> Self {
        Self { consistency: None, ack: Ack::Majority, commit_protocol }
    }
}

impl Gateway {
    /// The gateway for a read with this metadata.
    pub(crate) fn for_read(self: Arc<Self>, metadata: &MetadataMap) -> Result<Arc<Self>, Status> {
        let options = Options { consistency: chosen(metadata, Consistency::METADATA)?, ..self.options };
        Ok(self.with(options))
    }

    /// The gateway for a write with this metadata.
    pub(crate) fn for_write(self: Arc<Self>, metadata: &MetadataMap) -> Result<Arc<Self>, Status> {
        let ack = chosen(metadata, Ack::METADATA)?.unwrap_or(self.options.ack);
        let commit_protocol = chosen(metadata, "sinew-commit")?.unwrap_or(self.options.commit_protocol);
        let options = Options { ack, commit_protocol, ..self.options };
        Ok(self.with(options))
    }

    /// The same gateway for reads at this level.
    pub(crate) fn reading_at(&self, level: Consistency) -> Self {
        Self { options: Options { consistency: Some(level), ..self.options }, ..self.clone() }
    }

    fn with(self: Arc<Self>, options: Options) -> Arc<Self> {
        if options == self.options { self } else { Arc::new(Self { options, ..Self::clone(&self) }) }
    }
}

/// The value of a key. Two different ones are refused: to take either could promise less than the client relies on.
fn chosen<T: FromStr<Err: Display>>(metadata: &MetadataMap, key: &'static str) -> Result<Option<T>, Status> {
    let invalid = |why: &dyn Display| Status::invalid_argument(format!("sinew: {key}: {why}"));
    let mut values = metadata.get_all(key).into_iter();
    let Some(first) = values.next() else { return Ok(None) };
    if values.any(|other| other != first) {
        return Err(invalid(&"it has two different values; send one"));
    }
    String::from_utf8_lossy(first.as_encoded_bytes()).parse().map(Some).map_err(|error| invalid(&error))
}

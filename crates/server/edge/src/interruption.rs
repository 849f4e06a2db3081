//! Why a link to an upstream ends. `follower` decides what happens next.

use base::Fault;
use connect::follow::Ended;
use connect::server_error::watch_cancellation;
use mvcc::ReadError;
use tonic::Status;

/// The reason to reload after a compaction.
pub(crate) const COMPACTED: &str = "the upstream has compacted changes that the copy lacks";

/// Why a link has ended.
#[derive(Debug)]
pub(crate) enum Interruption {
    /// The upstream failed or refused. The next one is tried.
    Upstream(Status),
    /// The upstream cannot continue the copy, for this reason.
    Outdated(String),
    /// Authentication was disabled, so the link must become anonymous.
    AuthDisabled,
    /// The edge cannot continue.
    Fault(Fault),
}

impl From<Status> for Interruption {
    fn from(status: Status) -> Self {
        Self::Upstream(status)
    }
}

impl From<Ended> for Interruption {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Failed(status) => status.into(),
            Ended::Closed => Status::unavailable("the watch has ended").into(),
            Ended::Compacted(_) => Self::Outdated(COMPACTED.to_owned()),
            Ended::Canceled(reason) => watch_cancellation(&reason).into(),
        }
    }
}

impl From<Fault> for Interruption {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<ReadError> for Interruption {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reject(reject) => Self::Outdated(format!("its changes do not continue the copy ({reject})")),
            ReadError::Fault(fault) => Self::Fault(fault),
        }
    }
}

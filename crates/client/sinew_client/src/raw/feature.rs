//! Checks that a server honours a metadata key. etcd, an older release or a proxy would silently ignore it.
//!
//! The probe is an empty transaction with an invalid value for the key. Sinew parses metadata before it checks
//! permissions, so it responds with `InvalidArgument` to every user.

use std::sync::atomic::Ordering;

use api::etcdserverpb::TxnRequest;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use super::server_error::ServerError;
use super::{RECEIVE_BYTES_DEFAULT, Session, unary};

/// An extension of etcd's calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Fenced writes.
    Fences,
    /// Consistency levels of reads.
    Consistency,
    /// The choice of a commit protocol.
    CommitProtocol,
    /// Writes that wait for all members.
    Ack,
}

impl Feature {
    /// The metadata key.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Fences => "sinew-fence-bin",
            Self::Consistency => "sinew-consistency",
            Self::CommitProtocol => "sinew-commit",
            Self::Ack => "sinew-ack",
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Fences => "fences",
            Self::Consistency => "consistency levels",
            Self::CommitProtocol => "commit protocols",
            Self::Ack => "acknowledgement by all members",
        }
    }

    fn invalid_metadata(self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        match self {
            Self::Fences => metadata.append_bin(self.key(), MetadataValue::from_bytes(b"probe")),
            Self::Consistency => metadata.append(self.key(), MetadataValue::from_static("probe")),
            Self::CommitProtocol | Self::Ack => {
                // With a fence, a transaction takes the options of a write although it writes nothing.
                metadata.append_bin(Self::Fences.key(), MetadataValue::from_bytes(b"probe=1"));
                metadata.append(self.key(), MetadataValue::from_static("probe"))
            }
        };
        metadata
    }
}

impl Session {
    /// Fails with `Unimplemented` unless the server has the feature.
    pub(super) async fn require(&self, feature: Feature) -> Result<(), Status> {
        if self.supports(feature).await? {
            return Ok(());
        }
        Err(Status::unimplemented(format!(
            "{} does not support {}: it is etcd or an older release of Sinew, or a proxy removes the metadata {}",
            self.endpoint,
            feature.name(),
            feature.key()
        )))
    }

    /// Whether the server has the feature. Each session probes for it once.
    pub(super) async fn supports(&self, feature: Feature) -> Result<bool, Status> {
        let bit = 1 << feature as u8;
        if self.features.load(Ordering::Relaxed) & bit != 0 {
            return Ok(true);
        }
        if self.missing_features.load(Ordering::Relaxed) & bit != 0 {
            return Ok(false);
        }
        let probe = self.token.request(feature.invalid_metadata(), TxnRequest::default());
        let is_supported = match unary(self.channel.clone(), probe, RECEIVE_BYTES_DEFAULT).await {
            // etcd uses the same code for a missing or old token.
            Err(status) if status.code() == Code::InvalidArgument && ServerError::of(&status).is_none() => true,
            Err(status) if !is_about_fence(&status) => return Err(status),
            Ok(_) | Err(_) => false,
        };
        let known = if is_supported { &self.features } else { &self.missing_features };
        known.fetch_or(bit, Ordering::Relaxed);
        Ok(is_supported)
    }
}

/// Whether the server has ignored the invalid value, and gone on to check the probe's fence.
fn is_about_fence(status: &Status) -> bool {
    matches!(ServerError::of(status), Some(ServerError::PermissionDenied | ServerError::Own(api::ErrorCode::FenceLost)))
}

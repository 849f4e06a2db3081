//! How the rows of a snapshot file differ from those of the store.

use base::ClusterVersion;
use bytes::Bytes;

use crate::metadata::auth::is_secret;
use crate::store::cluster_version::VersionHistory;
use crate::store::keys;

/// The highest version that a file records. Release 0.3 verifies each file that its `snapshot save` downloads, and
/// refuses a higher one. No row of a file needs more so far, and a restored cluster raises its version again.
const SAVED_VERSION_MAX: ClusterVersion = ClusterVersion::THIRD;

/// The value of a row in a snapshot file, or `None` if the row is omitted. Secrets are omitted, because they would let
/// any holder of the file authenticate as any user. So are the events, and the state of replication with the fence.
#[must_use]
pub fn saved_value(key: &[u8], value: Bytes) -> Option<Bytes> {
    if key != keys::CLUSTER_VERSION {
        return (!is_secret(key) && !keys::is_operational(key)).then_some(value);
    }
    // A corrupt row is saved unchanged, so that the verification of the file reports it.
    Some(VersionHistory::decode(value.clone()).map_or(value, |versions| versions.capped(SAVED_VERSION_MAX).encode()))
}

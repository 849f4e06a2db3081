//! How the rows of a snapshot file differ from those of the store.

use bytes::Bytes;

use crate::metadata::auth::is_secret;
use crate::store::keys;

/// The value of a row in a snapshot file, or `None` if the row is omitted. Secrets are omitted, because they would let
/// any holder of the file authenticate as any user. So are the events, and the state of replication with the fence.
#[must_use]
pub fn saved_value(key: &[u8], value: Bytes) -> Option<Bytes> {
    (!is_secret(key) && !keys::is_operational(key)).then_some(value)
}

//! Space reserved for small writes while a member's quota is exhausted.
//!
//! A client often has to write before it can free space: a Kubernetes API server coordinates compaction through a key,
//! and other clients delete while they hold a lock.
//!
//! Invariant: the use of the reserve is part of the replicated state, so all members admit the same writes. The reserve
//! is refilled only when no member is out of space.

use base::limits::{RESERVED_BYTES, RESERVED_WRITE_BYTES_MAX};
use base::{Fault, codec};
use bytes::Bytes;

use crate::model::reject::Reject;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// Bytes used of the reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Reserve(u64);

impl Reserve {
    /// One that admits nothing.
    pub(crate) const NONE: Self = Self(RESERVED_BYTES);

    pub(crate) fn load(view: &dyn View) -> Result<Self, Fault> {
        let Some(row) = view.get(keys::RESERVE)? else { return Ok(Self::default()) };
        let used = codec::decode(row, "used reserve");
        used.map(Self).map_err(|error| Fault::corrupt("row mreserve", error.to_string()))
    }

    /// Checks whether a command that stores `bytes` may run, and returns how much of the reserve it uses.
    pub(crate) fn admit(self, bytes: u64) -> Result<u64, Reject> {
        let fits = bytes <= RESERVED_WRITE_BYTES_MAX && self.0.saturating_add(bytes) <= RESERVED_BYTES;
        if bytes == 0 || fits { Ok(bytes) } else { Err(Reject::NoSpace) }
    }

    pub(crate) fn take(&mut self, bytes: u64) {
        self.0 += bytes;
        assert!(
            bytes == 0 || self.0 <= RESERVED_BYTES,
            "a write of {bytes} bytes has overdrawn the reserve to {}",
            self.0
        );
    }

    pub(crate) fn write(self, staged: &mut Staged) {
        let row = Bytes::from_static(keys::RESERVE);
        if self.0 == 0 {
            return staged.delete(row);
        }
        staged.put(row, codec::encode(&self.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "has overdrawn the reserve")]
    fn the_reserve_cannot_be_overdrawn() {
        let mut reserve = Reserve::NONE;
        reserve.take(1);
    }
}

//! The rows about the store itself: its revision, compaction floor, counters and split state, and the caller's mark.
//!
//! Invariant: state and mark are written in the same atomic batch as the data they describe, so an engine always knows
//! which log prefix it holds.

use base::codec::{put_varint, put_varint_signed};
use base::planted::{Defect, planted};
use base::{DecodeError, Fault, Reader, Revision};
use bytes::Bytes;

use crate::model::reject::Reject;
use crate::model::split::SplitState;
use crate::store::engine::View;
use crate::store::keys;

const VERSION: u8 = 1;
/// The fields of the first version, with a floor above the revision.
const VERSION_IDLE: u8 = 2;
/// The fields of the first version in any relation, followed by `ahead`.
const VERSION_AHEAD: u8 = 3;
/// The fields of the third version, where `ahead` may be 0, followed by the split state.
const VERSION_SPLIT: u8 = 4;

/// The store's revision, compaction floor and counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct State {
    /// The revision of the last change; 1 in a fresh store. In a group above 0, that of the last stamped command.
    pub revision: Revision,
    /// The compaction floor: state and history below it are gone; -1 before the first compaction. In a group above 0 it
    /// may be above the revision, when only others were written to.
    pub compacted: Revision,
    /// Number of keys that exist.
    pub keys: u64,
    /// How far the newest written revision is above `revision`. Nonzero only while a cross-partition transaction may
    /// still write at a lower one; the store is complete up to `revision`.
    pub ahead: u64,
    /// The part that the store has in a split.
    pub split: SplitState,
}

impl State {
    /// A store that was never written.
    pub const FRESH: Self =
        Self { revision: Revision(1), compacted: Revision(-1), keys: 0, ahead: 0, split: SplitState::Unused };

    /// Whether a split has sealed or retired the store. Its keys may then be written in other groups, so nothing may
    /// vouch that it is complete at any revision.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        matches!(self.split, SplitState::Sealed(..) | SplitState::Retired) && !planted(Defect::SealedReads)
    }

    /// Whether a split has replaced the store with its targets.
    #[must_use]
    pub const fn is_retired(&self) -> bool {
        matches!(self.split, SplitState::Retired)
    }

    /// Of a store that is known to be the target of a split: whether it has not been opened yet.
    #[must_use]
    pub fn is_unopened(&self) -> bool {
        self.is_unused() || matches!(self.split, SplitState::Receiving(_))
    }

    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::FRESH
    }

    /// Checks that the store may serve reads.
    ///
    /// # Errors
    /// [`Reject::Moved`] if it is sealed or retired, or is still receiving the copy of a source.
    pub fn check_readable(&self) -> Result<(), Reject> {
        if self.is_sealed() || matches!(self.split, SplitState::Receiving(_)) { Err(Reject::Moved) } else { Ok(()) }
    }

    /// Which state a read asks for: `None` is the latest, otherwise a past revision that is still readable.
    fn resolve(&self, revision: Revision) -> Result<Option<i64>, Reject> {
        self.check_readable()?;
        if revision > self.revision {
            return Err(Reject::FutureRevision);
        }
        if revision.0 <= 0 {
            return Ok(None);
        }
        if revision < self.compacted {
            return Err(Reject::Compacted);
        }
        Ok((revision < self.revision).then_some(revision.0))
    }

    /// The revision the next change will get.
    #[must_use]
    pub fn revision_after(&self) -> Revision {
        Revision(self.revision.0 + 1)
    }

    /// The newest revision that was written at.
    #[must_use]
    pub fn newest(&self) -> Revision {
        Revision(self.revision.0.saturating_add_unsigned(self.ahead))
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(24);
        let has_split = self.split != SplitState::Unused;
        out.push(match self.ahead {
            _ if has_split => VERSION_SPLIT,
            0 if self.compacted > self.revision => VERSION_IDLE,
            0 => VERSION,
            _ => VERSION_AHEAD,
        });
        put_varint_signed(&mut out, self.revision.0);
        put_varint_signed(&mut out, self.compacted.0);
        put_varint(&mut out, self.keys);
        if self.ahead > 0 || has_split {
            put_varint(&mut out, self.ahead);
        }
        if has_split {
            base::put!(&mut out, self.split);
        }
        out.into()
    }

    pub(crate) fn read(row: Bytes) -> Result<Self, Fault> {
        Self::decode(row).map_err(|error| Fault::corrupt("row mstate", error.to_string()))
    }

    fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(row);
        let version = reader.u8("state version")?;
        let mut state = Self {
            revision: Revision(reader.varint_signed("revision")?),
            compacted: Revision(reader.varint_signed("compacted")?),
            keys: reader.varint("keys")?,
            ..Self::FRESH
        };
        let is_idle = state.compacted > state.revision;
        let fits = match version {
            VERSION => !is_idle,
            VERSION_IDLE => is_idle,
            VERSION_AHEAD => {
                state.ahead = reader.varint("newest revision")?;
                state.ahead > 0
            }
            VERSION_SPLIT => {
                (state.ahead, state.split) = (reader.varint("newest revision")?, reader.read("split state")?);
                state.split != SplitState::Unused
            }
            _ => return Err(reader.error("state version")),
        };
        if state.revision < Self::FRESH.revision || !fits {
            return Err(reader.error("state relations"));
        }
        reader.finish("end of state")?;
        Ok(state)
    }
}

/// Which state a read of `view` asks for; `state` is what the view shows, or what a transaction sees of it.
pub(crate) fn resolve(view: &dyn View, state: &State, revision: Revision) -> Result<Option<i64>, Reject> {
    Ok(state.resolve(revision)?.or_else(|| latest(view)))
}

/// Where the latest state that `view` is to show is found: in the past if some of its rows are newer.
pub(crate) fn latest(view: &dyn View) -> Option<i64> {
    view.shown_at().map(|revision| revision.0)
}

/// The state in `view`; [`State::FRESH`] if nothing was ever applied.
pub fn state(view: &dyn View) -> Result<State, Fault> {
    match view.get(keys::STATE)? {
        None => Ok(State::FRESH),
        Some(row) => State::read(row),
    }
}

/// What the caller passed to the last [`finish`](crate::Apply::finish) that reached `view`.
pub fn mark(view: &dyn View) -> Result<Option<Bytes>, Fault> {
    view.get(keys::MARK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_row_has_these_bytes() {
        let state = State { revision: Revision(300), keys: 7, ..State::FRESH };
        assert_eq!(state.encode().as_ref(), b"\x01\xd8\x04\x01\x07");
        assert_eq!(State::decode(state.encode()), Ok(state));
        let idle = State { compacted: Revision(301), ..state };
        assert_eq!(idle.encode().as_ref(), b"\x02\xd8\x04\xda\x04\x07");
        assert_eq!(State::decode(idle.encode()), Ok(idle));
        let ahead = State { ahead: 5, ..state };
        assert_eq!(ahead.encode().as_ref(), b"\x03\xd8\x04\x01\x07\x05");
        assert_eq!((State::decode(ahead.encode()), ahead.newest()), (Ok(ahead), Revision(305)));
        let reopened = State { split: SplitState::Reopened { attempt: 9 }, ..state };
        assert_eq!(reopened.encode().as_ref(), b"\x04\xd8\x04\x01\x07\0\x05\x09");
        assert_eq!(State::decode(reopened.encode()), Ok(reopened));
    }

    #[test]
    fn damaged_state_rows_are_refused() {
        for bytes in [
            &b""[..],
            b"\x02\x02\x01\0",
            b"\x03\x02\x01\0",
            b"\x01\0\x01\0",
            b"\x01\x02\x04\0",
            b"\x01\x02\x01\0\0",
            b"\x03\x02\x01\0\0",
            b"\x04\x02\x01\0\0",
            b"\x04\x02\x01\0\0\0",
            b"\x04\x02\x01\0\0\x07",
        ] {
            assert!(State::decode(Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
        }
    }
}

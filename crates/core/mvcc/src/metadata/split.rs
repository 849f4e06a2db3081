//! What splits leave in a store besides its [`State::split`]: which groups are retired, in one row of group 0.
//!
//! Invariant: no lease is noted for a retired group, since its end could never be applied there.

use base::{Code, DecodeError, Fault, GroupId, Reader, codec};
use bytes::Bytes;

use crate::model::split::SplitState;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;
use crate::store::state::{State, state};

/// The store without the traces of splits, for a snapshot or an offline recovery: a sealed source is readable again. A
/// retired store or an incomplete target stays unreadable, and a retired one shows none of its former keys.
///
/// # Errors
/// The store is corrupt.
pub fn without_split(store: Box<dyn View>) -> Result<Box<dyn View>, Fault> {
    let state = state(&*store)?;
    let mut staged = Staged::new(store);
    staged.delete(Bytes::from_static(keys::RETIRED));
    match state.split {
        SplitState::Unused | SplitState::Receiving(_) => {}
        SplitState::Retired => staged.hide_keys(),
        SplitState::Opened | SplitState::Copying(_) | SplitState::Sealed(..) | SplitState::Reopened { .. } => {
            staged.put(Bytes::from_static(keys::STATE), State { split: SplitState::Unused, ..state }.encode());
        }
    }
    Ok(Box::new(staged))
}

/// The groups that group 0 knows to be retired.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RetiredGroups {
    /// The sources of the switches since `live` was stored, oldest first.
    pub(crate) listed: Vec<GroupId>,
    /// The live partitions after the last [`SplitStep::Replace`](crate::SplitStep::Replace), in ascending order.
    /// Numbers are never used twice, so every other group below the last of them is retired.
    pub(crate) live: Vec<GroupId>,
}

impl RetiredGroups {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Fault> {
        let Some(row) = view.get(keys::RETIRED)? else { return Ok(Self::default()) };
        let groups = codec::decode(row, "retired groups");
        groups.map_err(|error| Fault::corrupt("row mretired", error.to_string()))
    }

    pub(crate) fn store(&self, staged: &mut Staged) {
        staged.put(Bytes::from_static(keys::RETIRED), codec::encode(self));
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.listed.contains(&group) || self.live.binary_search(&group).is_err_and(|at| at < self.live.len())
    }
}

impl Code for RetiredGroups {
    fn put(&self, out: &mut Vec<u8>) {
        self.listed.put(out);
        if !self.live.is_empty() {
            self.live.put(out);
        }
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        let listed = reader.read(what)?;
        let live = match reader.remaining() {
            0 => Vec::new(),
            _ => reader.read_if("live partitions", |live: &Vec<GroupId>| !live.is_empty())?,
        };
        Ok(Self { listed, live })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::engine::{Engine as _, MemEngine};

    #[test]
    fn the_row_has_these_bytes_and_damage_is_a_fault() {
        let mut staged = Staged::new(MemEngine::new().view());
        let groups = |numbers: &[u64]| numbers.iter().copied().map(GroupId).collect::<Vec<_>>();
        for (listed, live, row, retired) in [
            (&[0, 300][..], &[][..], &b"\x02\0\xac\x02"[..], &[0, 300][..]),
            (&[4], &[2, 4], b"\x01\x04\x02\x02\x04", &[0, 1, 3, 4]),
        ] {
            RetiredGroups { listed: groups(listed), live: groups(live) }.store(&mut staged);
            assert_eq!(staged.get(b"mretired"), Ok(Some(Bytes::from_static(row))));
            let loaded = RetiredGroups::load(&staged).unwrap();
            assert_eq!((0..400).map(GroupId).filter(|it| loaded.contains(*it)).collect::<Vec<_>>(), groups(retired));
        }
        for damaged in [&b""[..], b"\x02\0", b"\x01\0\0"] {
            staged.put(Bytes::from_static(keys::RETIRED), Bytes::from_static(damaged));
            assert!(RetiredGroups::load(&staged).is_err(), "{damaged:?}");
        }
    }
}

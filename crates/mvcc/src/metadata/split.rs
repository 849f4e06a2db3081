//! What splits leave in a store besides its [`State::split`]: the list of retired groups, which is one row in group 0.
//!
//! Invariant: no lease is noted for a retired group, since its end could never be applied there.

use base::{Fault, GroupId, codec};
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

/// In group 0: the sources of all finished splits, oldest first.
pub(crate) fn retired_groups(view: &dyn View) -> Result<Vec<GroupId>, Fault> {
    let Some(row) = view.get(keys::RETIRED)? else { return Ok(Vec::new()) };
    let groups = codec::decode(row, "retired groups");
    groups.map_err(|error| Fault::Corrupt { place: "row mretired".into(), detail: error.to_string() })
}

pub(crate) fn add_retired(staged: &mut Staged, source: GroupId) -> Result<(), Fault> {
    let mut groups = retired_groups(staged)?;
    groups.push(source);
    staged.put(Bytes::from_static(keys::RETIRED), codec::encode(&groups));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::engine::{Engine as _, MemEngine};

    #[test]
    fn the_row_has_these_bytes_and_damage_is_a_fault() {
        let mut staged = Staged::new(MemEngine::new().view());
        [0, 300].into_iter().for_each(|group| add_retired(&mut staged, GroupId(group)).unwrap());
        assert_eq!(staged.get(b"mretired"), Ok(Some(Bytes::from_static(b"\x02\0\xac\x02"))));
        assert_eq!(retired_groups(&staged), Ok(vec![GroupId(0), GroupId(300)]));
        for damaged in [&b""[..], b"\x02\0", b"\x01\0\0"] {
            staged.put(Bytes::from_static(keys::RETIRED), Bytes::from_static(damaged));
            assert!(retired_groups(&staged).is_err(), "{damaged:?}");
        }
    }
}

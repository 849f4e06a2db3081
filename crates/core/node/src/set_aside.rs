//! Decides whether a host may delete the data that it has set aside, because a start could not load it (decision 0052).
//!
//! Invariant: that data stays until each of its groups has a usable replica that has applied as much, or until a split
//! or a merge has replaced the group. How its own replica ended does not matter, since that may have been deleted.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{Fault, GroupId, Index};
use bytes::Bytes;
use placement::admin::INDEX_GAP;
use placement::{Role, Topology};

/// The index up to which each replica of a node has applied its log.
pub type AppliedIndexes = BTreeMap<GroupId, Index>;

/// The last index that a store with this mark has applied.
///
/// # Errors
/// [`Fault::Corrupt`] if the mark cannot be decoded.
pub fn applied_index(mark: Option<Bytes>) -> Result<Index, Fault> {
    let mark = mark.map(kernel::wire::decode_mark).transpose();
    let mark = mark.map_err(|error| Fault::corrupt("row mmark", error.to_string()))?;
    Ok(mark.unwrap_or_default().position.index)
}

/// The groups of which `set_aside` may have the last copy of some rows. `copies` has the usable replicas of each node.
#[must_use]
pub fn last_copies(set_aside: &AppliedIndexes, topology: &Topology, copies: &[AppliedIndexes]) -> AppliedIndexes {
    let is_needed = |group: GroupId, index: Index| {
        let is_replaced = group != GroupId::META && topology.role(group) == Role::Retired;
        let has_copy =
            copies.iter().filter_map(|applied| applied.get(&group)).any(|applied| continues(*applied, index));
        !is_replaced && !has_copy && !planted(Defect::SetAsideDeletedUnchecked)
    };
    let mut needed = set_aside.clone();
    needed.retain(|group, index| is_needed(*group, *index));
    needed
}

/// Whether a replica that has `applied` so much has the rows of one at `index`, which is 0 if it is unknown. An empty
/// replica has none, and neither has one that a recovery has founded again since.
fn continues(applied: Index, index: Index) -> bool {
    let is_recovered = index > Index(0) && applied.0.saturating_sub(index.0) > INDEX_GAP / 2;
    applied >= index.max(Index(1)) && !is_recovered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replica_that_has_applied_as_much_is_a_copy() {
        let applied = |index| AppliedIndexes::from([(GroupId::META, Index(index))]);
        let is_needed = |copies: &[AppliedIndexes]| !last_copies(&applied(7), &Topology::default(), copies).is_empty();
        assert!(is_needed(&[]));
        assert!(is_needed(&[applied(6), AppliedIndexes::from([(GroupId(1), Index(9))])]));
        assert!(is_needed(&[applied(3 + INDEX_GAP)]), "a recovery has started another log");
        assert!(!is_needed(&[applied(6), applied(7)]));
        assert_eq!(last_copies(&applied(0), &Topology::default(), &[applied(0)]), applied(0));
    }
}

//! The members of the cluster and their addresses, replicated through the log.
//!
//! Invariant: a member id is used once. A removed member leaves a row behind, so that a node that returns with its id
//! is recognized as removed. Who votes is kept by the kernel, in the membership of the group. Until the first change
//! there are no rows, and the members are those every node was started with; the first change writes them down.

use base::Fault;

use crate::model::member::MemberRecord;
use crate::store::engine::View;
use crate::store::keys;

/// All members that were written down, removed ones too, by id; none as long as nothing was changed.
pub fn members(view: &dyn View) -> Result<Vec<MemberRecord>, Fault> {
    let (from, to) = keys::member_bounds();
    view.scan(from, to)
        .map(|found| {
            let (row_key, row) = found?;
            let id = keys::read_member(&row_key)?;
            MemberRecord::decode(id, row)
                .map_err(|error| Fault::Corrupt { place: format!("row of member {id}"), detail: error.to_string() })
        })
        .collect()
}

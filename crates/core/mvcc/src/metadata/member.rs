//! The members of the cluster and their addresses, replicated through the log.
//!
//! Invariant: a member ID is never reused. A removed member keeps its row, so a node that returns with that ID is
//! recognized as removed. The kernel tracks the voters, in the group's membership. Until the first change there are no
//! rows, and the members are those that every node was started with; the first change stores them.

use base::Fault;

use crate::model::member::MemberRecord;
use crate::store::engine::View;
use crate::store::keys;

/// All member records by ID, including removed members; empty until the first change.
pub fn members(view: &dyn View) -> Result<Vec<MemberRecord>, Fault> {
    let (from, to) = keys::member_bounds();
    view.scan(from, to)
        .map(|found| {
            let (row_key, row) = found?;
            let id = keys::read_member(&row_key)?;
            MemberRecord::decode(id, row)
                .map_err(|error| Fault::corrupt(format!("row of member {id}"), error.to_string()))
        })
        .collect()
}

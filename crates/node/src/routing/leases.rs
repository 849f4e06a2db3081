//! Leases live in group 0. A partition needs a copy of a lease before it attaches a key to it.

use std::collections::BTreeSet;

use base::{Fault, GroupId, LeaseId};
use mvcc::{Need, View};

/// The copies of leases that a command needs, whichever of its branches runs.
#[derive(Debug)]
pub struct LeaseCopies(pub BTreeSet<(LeaseId, GroupId)>);

impl LeaseCopies {
    /// From the needs of the command in each of its partitions.
    pub fn of(parts: impl IntoIterator<Item = (GroupId, Vec<Need>)>) -> Self {
        let copy = |group, need| if let Need::Attached(_, lease) = need { Some((lease, group)) } else { None };
        let of_part =
            |(group, needs): (GroupId, Vec<Need>)| needs.into_iter().filter_map(move |need| copy(group, need));
        Self(parts.into_iter().flat_map(of_part).collect())
    }

    /// The copies that the stores of this node lack.
    ///
    /// # Errors
    /// A store cannot be read.
    pub fn missing(&self, store: impl Fn(GroupId) -> Box<dyn View>) -> Result<Vec<(LeaseId, GroupId)>, Fault> {
        let mut missing = Vec::new();
        for &(lease, group) in &self.0 {
            if mvcc::lease(&*store(group), lease)?.is_none() {
                missing.push((lease, group));
            }
        }
        Ok(missing)
    }
}

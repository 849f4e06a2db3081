//! The damage in a machine's engine, and the data that it has set aside.
//!
//! Damage changes no stored row. It only records which parts of a replica's rows count as lost.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use base::{Fault, GroupId, Index, ReplicaId};
use bytes::Bytes;
use mvcc::{Batch, Engine as _};

use super::{Machine, decode_mark};

/// A bit for each part of the rows of a group. There are so few that replicas often lose the same one.
pub(crate) type Rows = u8;

pub(crate) const ALL_ROWS: Rows = 0b11;

/// A running replica with damage.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Damaged {
    pub(crate) lost: Rows,
    /// Whether its next command needs a lost row.
    pub(crate) is_blocking: bool,
}

/// The state of a replica that a start could not load.
#[derive(Clone, Debug)]
pub(crate) struct SetAside {
    replica: ReplicaId,
    pub(crate) applied: Index,
    /// Nothing once it is deleted. Its rows then stand for the operator's backup.
    pub(crate) intact: Rows,
    pub(crate) is_deleted: bool,
    rows: Vec<(Bytes, Bytes)>,
}

impl Machine {
    /// Removes the state of some replicas of a machine that is down, each of which has `lost` further rows.
    pub(crate) fn set_state_aside(&mut self, lost: &BTreeMap<GroupId, Rows>, keeps_marks: bool) -> Result<(), Fault> {
        let mut marks = self.salvage.take().unwrap_or_default();
        for (&group, lost) in lost {
            let view = self.view(group);
            let intact = ALL_ROWS & !lost & !self.damaged.remove(&group).unwrap_or_default().lost;
            let (Some(mark), Some(replica)) = (mvcc::mark(&*view)?, self.replica_id(group)) else { continue };
            let mark = decode_mark(mark)?;
            let rows: Vec<_> = view.scan(Bound::Unbounded, Bound::Unbounded).collect::<Result<_, _>>()?;
            self.store(group).write(Batch { rows: rows.iter().map(|(key, _)| (key.clone(), None)).collect() })?;
            let applied = mark.position.index;
            self.set_aside.insert(group, SetAside { replica, applied, intact, is_deleted: false, rows });
            marks.extend(keeps_marks.then_some((group, mark)));
        }
        self.engine.checkpoint();
        if !keeps_marks {
            self.engine = Arc::default();
            self.directory.forget();
        }
        self.salvage = Some(marks);
        Ok(())
    }

    /// Gives the replicas of a machine that is down their complete states back, as an offline recovery would.
    pub(crate) fn recover_offline(&mut self) -> Result<(), Fault> {
        for (group, SetAside { replica, rows, .. }) in std::mem::take(&mut self.set_aside) {
            if self.replica_id(group) == Some(replica) && mvcc::mark(&*self.view(group))?.is_none() {
                let rows = rows.into_iter().map(|(key, row)| (key, Some(row))).collect();
                self.store(group).write(Batch { rows })?;
            }
        }
        self.engine.checkpoint();
        self.forget_damage();
        Ok(())
    }

    pub(super) fn forget_damage(&mut self) {
        self.damaged.clear();
        self.set_aside.clear();
        self.salvage = None;
    }

    /// Whether a replica has damage that prevents a snapshot.
    pub(crate) fn is_damaged(&self, group: GroupId) -> bool {
        self.damaged.contains_key(&group)
    }

    /// Whether a running replica lacks its state.
    pub(crate) fn lacks(&self, group: GroupId) -> bool {
        self.process.as_ref().and_then(|process| process.node.replica(group)).is_some_and(kernel::Replica::lacks_state)
    }

    /// Whether one of its replicas may lack its state.
    pub(crate) const fn is_repairing(&self) -> bool {
        self.salvage.is_some()
    }

    /// Whether no replica is damaged or lacks its state.
    pub(crate) fn is_intact(&self) -> bool {
        self.damaged.is_empty() && !self.is_repairing()
    }

    /// The rows that can be read from its replica of a group.
    pub(crate) fn intact_rows(&self, group: GroupId) -> Rows {
        let has_state = |group| !self.is_repairing() || mvcc::mark(&*self.view(group)).is_ok_and(|it| it.is_some());
        if !self.holds(group) || !has_state(group) {
            return 0;
        }
        ALL_ROWS & !self.damaged.get(&group).map_or(0, |damaged| damaged.lost)
    }
}

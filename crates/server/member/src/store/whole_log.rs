//! The state of this member at the end of its logs, for a snapshot while no leader can say which entries are committed.
//!
//! An entry beyond the known commit index may have been acknowledged, so every entry counts, as in `sinew recover`. The
//! entries are applied in memory, because they may still be replaced if the majority returns.
//!
//! Invariant: neither the engine nor the log changes. The result has every entry of every group, or is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{Ballot, Fault, GroupId, Index, NodeId};
use kernel::{Entry, Mark, Position, Protocol, Recovered};
use mvcc::{Auth, Joined, Machine, Overlay, Space, State, View};
use placement::{PartitionId, PartitionMap, Replacement, Role, Topology};
use storage::wal::{Loaded, WalReader};

use super::topology_in;

/// The replicas of a member at one moment.
pub(crate) struct LocalReplicas {
    /// The rows of all groups.
    pub(super) rows: Arc<dyn View>,
    /// The groups that have a replica, readable or not.
    pub(super) groups: Vec<GroupId>,
    /// Those that are readable.
    pub(super) complete: BTreeSet<GroupId>,
    pub(super) founded: PartitionMap,
    /// It may be newer than that in the log of group 0.
    pub(super) topology: Arc<Topology>,
}

/// Why a running member cannot provide the state at the end of its logs.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Incomplete {
    #[error("it holds only some of the partitions")]
    MissingPartition,
    #[error("it is repairing its data")]
    Repairing,
    #[error("it has not received the first layout of the partitions")]
    NoLayout,
    #[error("it has only a part of a split or merge")]
    UnfinishedSplit,
    /// The caller was authorized by the applied state, which the log may have tightened.
    #[error("it has not applied the latest changes of users and roles")]
    UnappliedPermissions,
    #[error("the rest of its log needs more than {0} bytes of memory")]
    TooLarge(usize),
    #[error("it cannot apply the rest of its log ({0})")]
    Fault(#[from] Fault),
}

/// A replica at the end of its log.
struct End {
    mark: Mark,
    state: State,
}

impl LocalReplicas {
    /// The store of group 0 and, if there are several, the partitions. `bytes_max` limits both the entries of one group
    /// and the rows that all entries write.
    pub(crate) fn with_whole_log(
        &self,
        me: NodeId,
        log: &WalReader,
        bytes_max: usize,
    ) -> Result<(Box<dyn View>, Option<Joined>), Incomplete> {
        let mut overlay = Overlay::new(Arc::clone(&self.rows));
        let mut ends = BTreeMap::new();
        for &group in &self.groups {
            ends.insert(group, replay(&mut overlay, log, group, me, bytes_max)?);
        }
        let rows: Arc<dyn View> = Arc::new(overlay);
        let cluster = Space::FIRST.part_of(&rows);
        let auth = Auth::load(&*cluster)?;
        if auth.is_enabled() && auth != Auth::load(&*Space::FIRST.part_of(&self.rows))? {
            return Err(Incomplete::UnappliedPermissions);
        }
        let logged = topology_in(&*cluster)?.filter(|logged| logged.version > self.topology.version);
        let topology = logged.as_ref().unwrap_or(&*self.topology);
        let live = self.live_partitions(me, topology, &ends)?;
        if live == [GroupId::META] {
            return Ok((cluster, None));
        }
        let retired: Vec<_> = ends.into_keys().filter(|group| topology.role(*group) == Role::Retired).collect();
        Ok((cluster, Some(mvcc::cross_partition::salvage(&rows, &live, &retired)?)))
    }

    /// The partitions of `topology`, if this member has the newest keys that it knows of in exactly those.
    fn live_partitions(
        &self,
        me: NodeId,
        topology: &Topology,
        ends: &BTreeMap<GroupId, End>,
    ) -> Result<Vec<GroupId>, Incomplete> {
        if topology.has_unstored_layout() {
            return Err(Incomplete::NoLayout);
        }
        let map = self.founded.with_splits(&topology.splits).map_err(|error| Fault::Refused(error.to_string()))?;
        for partition in map.partitions() {
            let group = partition.group();
            let End { mark, state } = ends.get(&group).ok_or(Incomplete::MissingPartition)?;
            // A replica that the planner added has everything from before its addition once it has that entry.
            let replica = topology.rows.get(&group).and_then(|row| row.replica_on(me));
            if !self.complete.contains(&group) && !replica.is_some_and(|id| mark.membership.contains(id)) {
                return Err(Incomplete::MissingPartition);
            }
            let is_target = self.founded.partitions().all(|founding| founding != partition);
            if state.is_retired() || is_target && state.is_unopened() {
                return Err(Incomplete::UnfinishedSplit);
            }
        }
        // The targets may have accepted writes after a switch that the log of group 0 lacks.
        if let Some(Replacement { sources, targets }) = topology.attempted() {
            let newest = |partitions: &[PartitionId]| {
                let states = partitions.iter().filter_map(|partition| Some(ends.get(&partition.group())?.state));
                states.filter(|state| !state.is_unopened()).map(|state| state.newest()).max()
            };
            if newest(&targets) > newest(&sources) {
                return Err(Incomplete::UnfinishedSplit);
            }
        }
        Ok(map.partitions().map(PartitionId::group).collect())
    }
}

/// The entries of the log that follow `applied`, up to about `bytes_max` but at least the first. There are none if a
/// snapshot has overtaken the log.
pub(crate) fn entries_after(
    log: &WalReader,
    group: GroupId,
    applied: Position,
    bytes_max: usize,
) -> Result<Vec<Entry>, Fault> {
    // An applied entry may have been accepted again with a higher stamp. One with a lower stamp is another entry.
    if let Loaded::Entries(entries) = log.load(group, applied.index, applied.index.next(), bytes_max)?
        && entries.first().is_none_or(|entry| entry.stamp < applied.stamp)
    {
        return Ok(Vec::new());
    }
    match log.load(group, applied.index.next(), Index(u64::MAX), bytes_max)? {
        Loaded::Entries(entries) => Ok(entries),
        Loaded::Compacted(base) => Err(Fault::corrupt(
            format!("the log of group {group}"),
            format!("it starts after {}, but only {} is applied", base.index, applied.index),
        )),
    }
}

/// Applies the rest of a group's log to `overlay`.
fn replay(
    overlay: &mut Overlay,
    log: &WalReader,
    group: GroupId,
    me: NodeId,
    bytes_max: usize,
) -> Result<End, Incomplete> {
    let space = Space::of(group)?;
    let store = |overlay: &Overlay| space.view(Box::new(overlay.clone()));
    let applied = mvcc::mark(&*store(overlay))?.map(kernel::wire::decode_mark).transpose();
    let applied = applied.map_err(|error| Fault::corrupt("row mmark", error.to_string()))?.unwrap_or_default();
    let end = log.last(group).unwrap_or_default();
    let entries = entries_after(log, group, applied.position, bytes_max)?;
    let Some(last) = entries.last().map(|entry| entry.index) else {
        return Ok(End { mark: applied, state: mvcc::state(&*store(overlay))? });
    };
    if last < end {
        return Err(Incomplete::TooLarge(bytes_max));
    }
    let promised = entries.iter().map(|entry| entry.stamp).fold(applied.position.stamp, Ballot::max);
    let recovered = Recovered { promised, entries, last, ..Recovered::after(applied) };
    // The protocol matters only for a log that does not start at the mark.
    let remains = node::refound::remains(group, me, Protocol::Raft, recovered)?;
    let mut mark = Vec::new();
    kernel::wire::encode_mark(&remains.mark, &mut mark);
    let mut machine = Machine::of_view(&*store(overlay), space)?;
    let mut commands = remains.commands.iter();
    loop {
        let mut apply = machine.begin(store(overlay))?;
        for command in commands.by_ref() {
            apply.command(command, false)?;
            if apply.is_full() {
                break;
            }
        }
        let (batch, _) = apply.finish(mark.clone().into());
        overlay.write(space.place(batch)?);
        if overlay.bytes() > bytes_max {
            return Err(Incomplete::TooLarge(bytes_max));
        }
        if commands.as_slice().is_empty() {
            return Ok(End { mark: remains.mark, state: machine.state() });
        }
    }
}

#[cfg(test)]
#[path = "whole_log_tests.rs"]
mod tests;

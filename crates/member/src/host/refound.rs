//! Founds a partition again from this node's replica, or from nothing; see [`node::refound`].
//!
//! Invariant: only the engine changes, in one batch that is durable on return. The call can be repeated after a crash.

use std::sync::Arc;

use base::{Fault, GroupId, Index};
use kernel::{Entry, Mark, Member, Position};
use mvcc::{Engine as _, GroupEngine, Space};
use node::refound::Refounding;
use placement::Recovery;
use storage::LsmEngine;
use storage::wal::{Loaded, WalReader};
use tracing::warn;

/// Writes the first state of the new group, and returns its mark. The caller then restarts the log there.
pub(super) fn refound(
    engine: &Arc<LsmEngine>,
    log: &WalReader,
    group: GroupId,
    member: Member,
    index: Index,
    recovery: Recovery,
) -> Result<Mark, Fault> {
    let space = Space::of(group)?;
    let applied = engine.applied_mark(space)?.unwrap_or_default();
    let entries = if recovery.survivor.is_some() { entries_after(log, group, applied.position)? } else { Vec::new() };
    let (store, cluster) = (GroupEngine::new(Arc::clone(engine), space), Space::FIRST.view(engine.view()));
    let mark = Refounding { member, index, revision: recovery.revision }.run(&store, applied, entries, &*cluster)?;
    engine.flush_all()?;
    let state = mvcc::state(&*store.view())?;
    warn!(
        partition = group.0, keys = state.keys, revision = %state.compacted,
        "recovered a partition that had lost its majority; writes that only the lost replicas held are missing"
    );
    Ok(mark)
}

/// The entries of the log that follow `applied`. There are none if a snapshot has overtaken the log.
fn entries_after(log: &WalReader, group: GroupId, applied: Position) -> Result<Vec<Entry>, Fault> {
    let load = |from| log.load(group, from, Index(u64::MAX), usize::MAX);
    match load(applied.index)? {
        // An applied entry may have been accepted again with a higher stamp. One with a lower stamp is another entry.
        Loaded::Entries(mut entries) if entries.first().is_some_and(|first| first.stamp >= applied.stamp) => {
            Ok(entries.split_off(1))
        }
        Loaded::Entries(_) => Ok(Vec::new()),
        Loaded::Compacted(_) => match load(applied.index.next())? {
            Loaded::Entries(entries) => Ok(entries),
            Loaded::Compacted(base) => Err(Fault::corrupt(
                format!("the log of group {group}"),
                format!("it starts after {}, but only {} is applied", base.index, applied.index),
            )),
        },
    }
}

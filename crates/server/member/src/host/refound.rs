//! Founds a partition again from this node's replica, or from nothing; see [`node::refound`].
//!
//! Invariant: only the engine changes, in one batch that is durable on return. The call can be repeated after a crash.

use std::sync::Arc;

use base::{Fault, GroupId, Index};
use kernel::{Mark, Member};
use mvcc::{Engine as _, GroupEngine, Space};
use node::refound::Refounding;
use placement::Recovery;
use storage::LsmEngine;
use storage::wal::WalReader;
use tracing::warn;

use crate::store::entries_after;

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
    let entries = match recovery.survivor {
        Some(_) => entries_after(log, group, applied.position, usize::MAX)?,
        None => Vec::new(),
    };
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

//! Maintenance of the current copy in the background: flushes, compactions, and the retention of history.

use std::time::Duration;

use base::Fault;
use member::background::auto_compaction::AutoCompactor;
use member::clock;
use mvcc::{Engine as _, ReadError};
use tracing::info;

use crate::copy::Store;
use crate::state::EdgeState;

/// An idle maintenance thread checks for work this often.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of events that one step of the sweep examines. Other work runs between steps.
const SWEEP_EVENTS: usize = 1000;

/// Runs until the edge stops.
pub(crate) fn run(edge: &EdgeState) -> Result<(), Fault> {
    // The revisions of one copy say nothing about the age of the next one's.
    let (mut loads, mut compactor, mut due) = (None, None, clock::now());
    while !*edge.stop.borrow() {
        let current = Some(edge.loads.get());
        let Some(copy) = edge.copy() else {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        };
        let now = clock::now();
        if std::mem::replace(&mut loads, current) != current {
            compactor = edge.config.auto_compaction.map(|policy| AutoCompactor::new(policy, now));
        }
        if let Some(compactor) = compactor.as_mut().filter(|_| now >= due) {
            due = now + compactor.interval();
            if let Some(revision) = compactor.poll(now, copy.store.state().revision) {
                match copy.store.compact(revision) {
                    Ok(()) => info!(%revision, "history compacted, see --auto-compaction-retention"),
                    // The copy was loaded at that revision.
                    Err(ReadError::Reject(_)) => {}
                    Err(ReadError::Fault(fault)) => return Err(fault),
                }
                compactor.on_compacted(now, revision);
            }
        }
        if !step(&copy.store)? {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Does a bounded amount of work. Returns whether there may be more.
fn step(store: &Store) -> Result<bool, Fault> {
    let sweep = mvcc::sweep(&*store.engine.view(), SWEEP_EVENTS)?;
    if !sweep.batch.rows.is_empty() {
        store.engine.write(sweep.batch)?;
    }
    Ok(store.engine.maintain()? || !sweep.done)
}

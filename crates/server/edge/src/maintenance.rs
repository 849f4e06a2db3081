//! Maintenance of the current copy in the background: flushes, compactions, and the retention of history.

use std::sync::{Arc, Weak};
use std::time::Duration;

use base::Fault;
use member::background::auto_compaction::AutoCompactor;
use member::clock;
use member::duties::Duty;
use member::timers::Timers;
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
    let mut maintained = Weak::new();
    let mut compactor = None;
    let mut due = clock::now();
    let mut saved = clock::now();
    while !*edge.stop.borrow() {
        let Some(copy) = edge.copy() else {
            std::thread::sleep(POLL_INTERVAL);
            continue;
        };
        let now = clock::now();
        if !Arc::downgrade(&copy).ptr_eq(&maintained) {
            maintained = Arc::downgrade(&copy);
            compactor = edge.config.auto_compaction.map(AutoCompactor::new);
        }
        if let Some(compactor) = compactor.as_mut().filter(|_| now >= due) {
            due = now + compactor.interval();
            maybe_compact(&copy.store, compactor)?;
            if now.since(saved) >= Timers::save_interval(compactor.period()) {
                saved = now;
                edge.metrics.duties.record(Duty::SaveTimers, &copy.store.timers.save());
            }
        }
        if !step(&copy.store)? {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

fn maybe_compact(store: &Store, compactor: &mut AutoCompactor) -> Result<(), Fault> {
    let current = store.state().revision;
    let now = store.timers.now();
    if let Some(revision) = store.timers.with(|times| compactor.poll(now, current, &mut times.revisions)) {
        match store.compact(revision) {
            Ok(()) => info!(%revision, "history compacted, see --auto-compaction-retention"),
            // The copy was loaded at that revision, or compacted before a restart.
            Err(ReadError::Reject(_)) => {}
            Err(ReadError::Fault(fault)) => return Err(fault),
        }
        compactor.on_compacted(now, revision);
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

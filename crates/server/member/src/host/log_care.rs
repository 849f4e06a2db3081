//! Seals the log when it is idle, and retires a segment in which damage was found. The disk thread polls this, because
//! the log thread sleeps while nothing is written.

use std::sync::Arc;

use base::Fault;
use mvcc::Space;
use node::Event;
use storage::LsmEngine;
use tokio::sync::mpsc::UnboundedSender;
use tracing::{error, info};

use crate::host::log::Log;
use crate::host::maintenance::Maintenance;

pub(crate) struct LogCare {
    pub(crate) log: Arc<Log>,
    pub(crate) engine: Arc<LsmEngine>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) node: UnboundedSender<Vec<Event>>,
    /// Whether the log was damaged at the last call.
    pub(crate) is_damaged: bool,
}

impl LogCare {
    /// Must be called about twice a second.
    pub(crate) fn poll(&mut self) -> Result<(), Fault> {
        self.log.seal_if_due()?;
        let damage = self.log.reader().damage();
        match (&damage, std::mem::replace(&mut self.is_damaged, damage.is_some())) {
            (Some(fault), false) => error!(damage = fault.finding(), "found damage in the log"),
            (None, true) => info!("the damaged part of the log is replaced"),
            (Some(_), true) | (None, false) => {}
        }
        if damage.is_some() {
            self.release_unreadable()?;
            self.log.retire_damaged()?;
        }
        Ok(())
    }

    /// Has the logs compacted past their unreadable entries, which needs a flush of the state that includes them.
    fn release_unreadable(&self) -> Result<(), Fault> {
        for (group, index) in self.log.reader().unreadable() {
            let space = Space::of(group)?;
            let includes = |mark: Option<kernel::Mark>| mark.is_some_and(|mark| mark.position.index >= index);
            // The mark of a damaged engine may be unreadable, which its repair deals with.
            if !includes(self.engine.persisted_mark(space)?) && self.engine.applied_mark(space).is_ok_and(includes) {
                self.maintenance.flush();
            }
            // The node thread is gone only while the process stops.
            drop(self.node.send(vec![Event::EntryUnreadable { group, index }]));
        }
        Ok(())
    }
}

//! Connects the importers to the nodes of a standby.

use base::{Fault, GroupId};
use mvcc::LeaseChange;
use node::Event;

use super::World;
use super::clients::{Call, Caller};
use super::cluster::cluster;
use super::importer::ImportStep;
use crate::counters::Counter;
use crate::history::ClientReply;
use crate::report::FailureKind;

impl World<'_> {
    pub(super) fn import_step(&mut self, step: ImportStep) {
        let (ticket, now) = (self.ticket(), self.now());
        let serving: Vec<_> = (0..self.machines.len()).filter(|machine| self.is_serving(*machine)).collect();
        let Some(importers) = self.importers.as_mut().filter(|importers| !importers.are_done()) else { return };
        if let ImportStep::Crash(ticket) = step {
            let was_running = self.cancel_procedure(ticket);
            return self.counters.add(Counter::ImportsInterrupted, u64::from(was_running));
        }
        let serving: Vec<_> = serving.into_iter().map(|machine| &self.machines[machine]).collect();
        let Some((node, request)) = importers.send(&mut self.schedule, ticket, &serving, self.healed) else { return };
        let machine = self.index_of(node);
        self.trace.note(now, 40, || format!("an importer sends #{ticket} to {node}: {request:?}"));
        let group = self.routes.group_of(&request).unwrap_or(GroupId::META);
        let call = Call { caller: Caller::Importer, machine, life: self.machines[machine].life, group, read: None };
        self.submit(machine, ticket, call, request);
    }

    pub(super) fn reply_to_importer(&mut self, ticket: u64, reply: &ClientReply) {
        let Some(result) = self.importers.as_mut().and_then(|importers| importers.on_reply(ticket, reply)) else {
            return;
        };
        self.counters.add(Counter::StandbyReads, u64::from(matches!(reply, ClientReply::Range(_))));
        self.check(FailureKind::Import, result);
    }

    /// Passes on the cursor after group 0 has applied a batch that began during the import, or installed a snapshot.
    pub(super) fn follow_import(&mut self, machine: usize) -> Result<(), Fault> {
        let (view, at) = (self.machines[machine].view(GroupId::META), self.now());
        self.machines[machine].publish_cursor(self.config);
        self.notify(machine, Event::reservation_of(GroupId::META, &*view)?);
        if let Some(importers) = self.importers.as_mut().filter(|importers| !importers.is_finished())
            && let Some(revision) = mvcc::imported_revision(&*view)?
        {
            let result = importers.on_finish(revision, at, &mvcc::leases(&*view)?);
            self.counters.add(Counter::ImportedRevisions, revision.0.unsigned_abs());
            self.check(FailureKind::Import, result);
        }
        Ok(())
    }

    pub(super) fn check_imported_leases(&mut self, changes: &[LeaseChange]) {
        let Some(importers) = &self.importers else { return };
        self.check(FailureKind::Import, importers.check_leases(changes, self.now(), self.config.profile));
    }

    pub(super) fn check_import(&mut self) {
        let Some(importers) = &self.importers else { return };
        self.check(FailureKind::Import, importers.check_end(cluster!(self)));
    }
}

//! Decides when snapshots are saved during a run. `crate::backup` restores and checks them.
//!
//! Invariant: saving draws no random numbers and changes no machine, so it does not affect the run.

use std::sync::Arc;

use base::{Fault, GroupId, Revision};
use mvcc::{AddedRules, Engine as _, Joined, State, View};
use node::backup::Backup;
use node::routing::Routing;
use placement::Partitioning;

use super::{START_US, World};
use crate::backup::check;
use crate::counters::Counter;
use crate::report::FailureKind;

/// The least time between two snapshots that are saved for the same reason.
const INTERVAL_US: u64 = 4_000_000;

/// Why a snapshot is saved.
#[derive(Clone, Copy)]
enum Reason {
    /// A read barrier has passed for all partitions, and some have writes after its revision.
    LaterWrites,
    /// Like `LaterWrites`, and some of those writes follow an open transaction.
    OpenTransaction,
    /// A member saves its local state, without a read barrier.
    Alone,
}

/// When a snapshot was last saved for each [`Reason`].
#[derive(Default)]
pub(super) struct Backups([Option<u64>; 3]);

impl Backups {
    fn take_turn(&mut self, reason: Reason, now: u64) -> bool {
        let last = &mut self.0[reason as usize];
        let is_due = last.is_none_or(|last| now >= last + INTERVAL_US);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

impl World<'_> {
    /// A read barrier has passed for `groups`: if these are all partitions, a snapshot can be saved as the server does.
    pub(super) fn maybe_back_up_at(&mut self, machine: usize, groups: &[GroupId], revision: Revision) {
        if groups.len() < self.routes.partitions().count() {
            return;
        }
        let Some(process) = &self.machines[machine].process else { return };
        let states = groups.iter().map(|group| process.groups[*group].state.state());
        let Some(ahead) = states.filter(|state| state.newest() > revision).map(|state| state.ahead).max() else {
            return;
        };
        let (reason, now) = (if ahead > 0 { Reason::OpenTransaction } else { Reason::LaterWrites }, self.now());
        if self.backups.take_turn(reason, now)
            && let Some(saved) = self.stores_at(machine, groups, revision)
            && let Some(expected) = self.stores_at(machine, groups, revision)
        {
            if ahead > 0 {
                self.counters.count(Counter::BackupsInTransactions);
            }
            let result = self.back_up(machine, Some(saved), &expected);
            self.check(FailureKind::Backup, result);
        }
    }

    /// The members take turns saving their local state, as a member does with one partition or without a leader.
    pub(super) fn maybe_back_up_alone(&mut self) {
        let now = self.now();
        let machine = (now / INTERVAL_US) as usize % self.machines.len();
        let is_ready = now >= START_US + INTERVAL_US && self.machines[machine].process.is_some();
        if !is_ready || !self.backups.take_turn(Reason::Alone, now) {
            return;
        }
        let result = if self.config.is_partitioned() {
            let shared: Arc<dyn View> = self.machines[machine].engine.view().into();
            let partitions: Vec<_> = self.routes.partitions().collect();
            let salvage = || mvcc::cross_partition::salvage(&shared, &partitions).map_err(|fault| fault.to_string());
            salvage().and_then(|saved| self.back_up(machine, Some(saved), &salvage()?))
        } else {
            self.back_up(machine, None, &*self.machines[machine].view(GroupId::META))
        };
        self.check(FailureKind::Backup, result);
    }

    fn back_up(&mut self, machine: usize, partitions: Option<Joined>, expected: &dyn View) -> Result<(), String> {
        self.counters.count(Counter::Backups);
        let founded = Partitioning { map: self.config.map(), start: State::FRESH.revision };
        let machine = &self.machines[machine];
        let backup = Backup::new(machine.view(GroupId::META), partitions, &founded, self.plan.shape.window);
        let routing =
            AddedRules::load(&*machine.view(GroupId::META)).and_then(|added| Routing::new(&founded.map, &added));
        let checked = backup.and_then(|backup| check(backup, routing?.map(), expected));
        checked.map_err(|fault: Fault| format!("a snapshot of {}: {fault}", machine.id))
    }
}

//! The store of one group: the production state machine on an engine in memory.

use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use base::{ClusterVersion, Fault, GroupId, Revision};
use bytes::Bytes;
use mvcc::{Batch, Change, Command, Engine, GroupEngine, Machine, MemEngine, Outcome, Space, State, TxnStep, View};

/// The rows of one group. A clone has its own.
#[derive(Clone)]
struct Rows {
    engine: MemEngine,
    space: Space,
}

impl Engine for Rows {
    fn view(&self) -> Box<dyn View> {
        self.engine.view()
    }

    fn write(&self, batch: Batch) -> Result<(), Fault> {
        self.engine.write(batch)
    }

    fn space(&self) -> Space {
        self.space
    }
}

/// What a batch reports.
pub(crate) struct Applied {
    /// That of its last command.
    pub(crate) outcome: Outcome,
    pub(crate) changes: Vec<Change>,
    pub(crate) steps: Vec<TxnStep>,
    pub(crate) revisions: Vec<Revision>,
}

/// One group.
#[derive(Clone)]
pub(crate) struct Store {
    rows: Rows,
    machine: Machine,
}

impl Hash for Store {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.rows.engine.rows().hash(state);
    }
}

impl Store {
    pub(crate) fn new(group: GroupId) -> Self {
        let rows = Rows { engine: MemEngine::new(), space: Space::of(group).expect("a small group number") };
        Self { machine: Machine::open(&rows).expect("an empty engine is valid"), rows }
    }

    /// A new group, after its first leader has raised it to the latest cluster version.
    pub(super) fn latest(group: GroupId) -> Self {
        let mut store = Self::new(group);
        store.apply(&Command::ClusterVersion(ClusterVersion::LATEST)).expect("this binary supports the version");
        store
    }

    pub(crate) fn state(&self) -> State {
        self.machine.state()
    }

    pub(crate) fn view(&self) -> Box<dyn View> {
        self.rows.view()
    }

    /// Loses what is in memory, as in a restart.
    pub(crate) fn reopen(&mut self) -> Result<(), String> {
        self.machine = Machine::open(&self.rows).map_err(fault)?;
        Ok(())
    }

    pub(crate) fn apply(&mut self, command: &Command) -> Result<Outcome, String> {
        self.execute(command).map(|(outcome, ..)| outcome)
    }

    /// Like [`Self::apply`], with the changes that watches receive and the steps of transactions.
    pub(crate) fn execute(&mut self, command: &Command) -> Result<(Outcome, Vec<Change>, Vec<TxnStep>), String> {
        let Applied { outcome, changes, steps, .. } = self.apply_all(std::slice::from_ref(command))?;
        Ok((outcome, changes, steps))
    }

    /// Applies at least one command, in one batch.
    pub(crate) fn apply_all(&mut self, commands: &[Command]) -> Result<Applied, String> {
        let mut apply = self.machine.begin(self.rows.view()).map_err(fault)?;
        apply.keep_changes();
        let execute = || commands.iter().try_fold(None, |_, command| apply.execute(command, true));
        let result = catch_unwind(AssertUnwindSafe(execute));
        let result = result.map_err(|panic| fault(panic.downcast_ref::<String>().map_or("a panic", String::as_str)))?;
        let outcome = result.map_err(fault)?.expect("an outcome was requested");
        let steps = apply.take_txn_steps();
        let revisions = apply.take_revisions();
        let (batch, changes) = apply.finish(Bytes::new());
        self.rows.write(batch).map_err(fault)?;
        Ok(Applied { outcome, changes, steps, revisions })
    }

    pub(crate) fn equals_reopened(&self) -> Result<bool, String> {
        Ok(self.machine == Machine::open(&self.rows).map_err(fault)?)
    }

    /// Makes it the first state of a new group. `cluster` is group 0.
    pub(crate) fn refound(&mut self, cluster: &Self, revision: Revision) -> Result<(), String> {
        let mut apply = self.machine.begin(self.rows.view()).map_err(fault)?;
        apply.refound(&*cluster.view(), revision).map_err(fault)?;
        self.rows.write(apply.finish(Bytes::new()).0).map_err(fault)?;
        self.reopen()
    }

    /// Copies its rows to an engine that several groups share.
    pub(crate) fn copy_to(&self, shared: &Arc<MemEngine>) -> Result<(), String> {
        let rows = self.rows.engine.rows().into_iter().map(|(key, row)| (key, Some(row))).collect();
        GroupEngine::new(Arc::clone(shared), self.rows.space).write(Batch { rows }).map_err(fault)
    }

    /// Whether the sweep has anything to do.
    pub(super) fn can_sweep(&self) -> bool {
        // The sweep itself reports the fault.
        mvcc::sweep(&*self.view(), usize::MAX).ok().is_none_or(|sweep| !sweep.batch.rows.is_empty())
    }

    pub(crate) fn sweep(&mut self) -> Result<(), String> {
        self.rows.write(mvcc::sweep(&*self.view(), usize::MAX).map_err(fault)?.batch).map_err(fault)
    }
}

/// The violation for an error of a store.
pub(crate) fn fault(error: impl std::fmt::Display) -> String {
    format!("P5: a store has failed: {error}")
}

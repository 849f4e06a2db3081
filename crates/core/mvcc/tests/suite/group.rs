//! A test store for a group above 0 in a shared engine, where every write carries its revision.

use std::sync::Arc;

use base::{ClusterVersion, Fault, GroupId, Revision};
use bytes::Bytes;
use mvcc::{
    Change, Command, Engine as _, GroupEngine, Machine, MemEngine, Outcome, Space, Stamped, TxnStep, View, mark, sweep,
};

#[derive(Clone)]
pub(crate) struct Group {
    pub(crate) engine: GroupEngine<MemEngine>,
    pub(crate) machine: Machine,
    pub(crate) applied: u64,
    /// The steps of transactions in the last batch.
    pub(crate) steps: Vec<TxnStep>,
    /// Changes up to here were reported.
    reported: Revision,
}

impl Group {
    /// The store of group `number` in `shared`, new or as it was left.
    pub(crate) fn open(shared: &Arc<MemEngine>, number: u64) -> Self {
        let engine = GroupEngine::new(Arc::clone(shared), Space::of(GroupId(number)).unwrap());
        let machine = Machine::open(&engine).unwrap();
        let applied = mark(&*engine.view()).unwrap().map_or(0, |mark| u64::from_be_bytes(mark[..].try_into().unwrap()));
        let reported = machine.state().revision;
        Self { engine, machine, applied, steps: Vec::new(), reported }
    }

    /// A new group, after its first leader has raised it to the latest cluster version.
    pub(crate) fn latest(shared: &Arc<MemEngine>, number: u64) -> Self {
        Self::at_version(shared, number, ClusterVersion::LATEST)
    }

    pub(crate) fn at_version(shared: &Arc<MemEngine>, number: u64, version: ClusterVersion) -> Self {
        let mut group = Self::open(shared, number);
        group.apply(&Command::ClusterVersion(version));
        group
    }

    /// One batch with one command.
    pub(crate) fn try_apply(&mut self, command: &Command) -> Result<(Outcome, Vec<Change>), Fault> {
        self.try_apply_all(std::slice::from_ref(command))
    }

    /// One batch with several: the outcome of the last.
    pub(crate) fn try_apply_all(&mut self, commands: &[Command]) -> Result<(Outcome, Vec<Change>), Fault> {
        let mut apply = self.machine.begin(self.engine.view())?;
        apply.keep_changes();
        let mut outcome = None;
        for command in commands {
            outcome = apply.command(&command.encode(), true)?;
        }
        let outcome = outcome.expect("an outcome was asked for");
        self.applied += 1;
        self.steps = apply.take_txn_steps();
        let (batch, changes) = apply.finish(Bytes::copy_from_slice(&self.applied.to_be_bytes()));
        self.engine.write(batch)?;
        for change in &changes {
            assert!(change.revision > self.reported, "{:?} is told after {:?}", change.revision, self.reported);
            self.reported = change.revision;
        }
        assert!(self.reported <= self.machine.state().revision, "more may come before {:?}", self.reported);
        Ok((outcome, changes))
    }

    pub(crate) fn apply(&mut self, command: &Command) -> Outcome {
        self.try_apply(command).unwrap().0
    }

    pub(crate) fn apply_at(&mut self, revision: i64, command: Command) -> Outcome {
        self.apply(&stamped(revision, command))
    }

    pub(crate) fn view(&self) -> Box<dyn View> {
        self.engine.view()
    }

    pub(crate) fn sweep(&self, events_max: usize) {
        loop {
            let piece = sweep(&*self.view(), events_max).unwrap();
            self.engine.write(piece.batch).unwrap();
            if piece.done {
                return;
            }
        }
    }
}

pub(crate) fn stamped(revision: i64, command: Command) -> Command {
    Command::Stamped(Box::new(Stamped { revision: Revision(revision), rules: 0, command }))
}

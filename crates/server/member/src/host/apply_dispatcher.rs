//! Decides which thread runs a decided command.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Fault, GroupId, Index};
use mvcc::Command;
use tokio::sync::mpsc::UnboundedSender;

use crate::host::applier::{Applier, ApplyJob, Decided};
use crate::shared::mailbox::Outbox;

/// The largest command, in bytes, that the node thread runs itself.
const SMALL_BYTES_MAX: usize = 4096;

impl Decided {
    /// Whether the commands are inexpensive, unless counting their keys must step over many deleted rows.
    fn is_small(&self) -> bool {
        match &self.commands[..] {
            [] => true,
            [task] if task.payload.len() <= SMALL_BYTES_MAX => {
                Command::decode(task.payload.clone()).is_ok_and(|command| command.is_point())
            }
            _ => false,
        }
    }
}

/// Divides decided commands between the node thread and the apply thread.
///
/// Invariant: the commands of a group run in the order in which they were decided.
#[derive(Default)]
struct Order {
    /// The last position of each group that the apply thread was given and has not reported yet.
    dispatched: BTreeMap<GroupId, Index>,
    /// Commands that the node thread is to run.
    small: Option<Decided>,
}

impl Order {
    /// Adds decided commands; returns those that go to the apply thread now.
    fn take(&mut self, decided: Decided, may_wait: bool) -> impl Iterator<Item = Decided> + use<> {
        let is_next = self.small.is_none() && !self.dispatched.contains_key(&decided.group);
        let ready = if is_next && may_wait && decided.is_small() {
            self.small = Some(decided);
            [None, None]
        } else {
            [self.small.take(), Some(decided)]
        };
        ready.iter().flatten().for_each(|decided| self.mark_dispatched(decided));
        ready.into_iter().flatten()
    }

    /// Records that these commands go to the apply thread.
    fn mark_dispatched(&mut self, decided: &Decided) {
        self.dispatched.insert(decided.group, decided.mark.position.index);
    }

    fn applied(&mut self, group: GroupId, index: Index) {
        if self.dispatched.get(&group).is_some_and(|dispatched| *dispatched <= index) {
            self.dispatched.remove(&group);
        }
    }
}

/// The node thread's side of the applier. While the disk is fast, the node thread runs a single small command itself:
/// waking the apply thread would take longer. All other commands of a turn go to that thread as one job, so that it
/// applies them in one round and wakes the clients once.
pub(crate) struct ApplyDispatcher {
    applier: Arc<Applier>,
    thread: UnboundedSender<ApplyJob>,
    order: Order,
    /// The commands of this turn for the apply thread.
    unsent: Vec<Decided>,
}

impl ApplyDispatcher {
    pub(crate) fn new(applier: Arc<Applier>, thread: UnboundedSender<ApplyJob>) -> Self {
        Self { applier, thread, order: Order::default(), unsent: Vec::new() }
    }

    /// Accepts decided commands from the node.
    pub(crate) fn take(&mut self, decided: Decided, is_disk_fast: bool) {
        self.unsent.extend(self.order.take(decided, is_disk_fast && self.unsent.is_empty()));
    }

    /// Gives the apply thread its commands, at the end of a turn.
    pub(crate) fn send_to_thread(&mut self) {
        if !self.unsent.is_empty() {
            // The thread is gone only when it failed, which stops the node, or while the process stops.
            drop(self.thread.send(ApplyJob::Apply(std::mem::take(&mut self.unsent))));
        }
    }

    /// Lets the apply thread try again the commands that have met damage.
    pub(crate) fn retry(&self) {
        // The thread is gone only when it failed, which stops the node, or while the process stops.
        drop(self.thread.send(ApplyJob::Retry));
    }

    /// Whether there is a command for the node thread to run.
    pub(crate) fn has_small(&self) -> bool {
        self.order.small.is_some()
    }

    /// Runs that command, unless this thread would have to wait or to scan much; then the apply thread gets it.
    pub(crate) fn run_small(&mut self, outbox: &mut Outbox) -> Result<(), Fault> {
        let Some(small) = &self.order.small else { return Ok(()) };
        match self.applier.try_apply(small, outbox)? {
            true => self.order.small = None,
            false => self.flush(),
        }
        Ok(())
    }

    /// Gives the apply thread all commands, even one that the node thread was to run, so that they precede later jobs.
    pub(crate) fn flush(&mut self) {
        if let Some(decided) = self.order.small.take() {
            self.order.mark_dispatched(&decided);
            self.unsent.push(decided);
        }
        self.send_to_thread();
    }

    /// Records that the group's state machine has reached `index`.
    pub(crate) fn applied(&mut self, group: GroupId, index: Index) {
        self.order.applied(group, index);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use base::LeaseId;
    use kernel::Mark;
    use mvcc::{DeleteRange, Put};
    use node::CommittedCommand;

    use super::*;

    fn task(command: &Command) -> CommittedCommand {
        CommittedCommand { payload: command.encode(), reply: None, mark: Mark::default() }
    }

    fn put(value_bytes: usize) -> CommittedCommand {
        task(&Command::Put(Put { key: b"k".as_slice().into(), value: vec![0; value_bytes].into(), ..Put::default() }))
    }

    fn decided(group: u64, index: u64, commands: Vec<CommittedCommand>) -> Decided {
        let mut mark = Mark::default();
        mark.position.index = Index(index);
        Decided { group: GroupId(group), commands, mark, since: Instant::now() }
    }

    fn indexes(ready: impl Iterator<Item = Decided>) -> Vec<u64> {
        ready.map(|decided| decided.mark.position.index.0).collect()
    }

    #[test]
    fn only_a_single_cheap_command_runs_on_the_node_thread() {
        let range = DeleteRange { key: b"a".as_slice().into(), range_end: b"z".as_slice().into(), prev_kv: false };
        let grant = mvcc::LeaseGrant { id: LeaseId(1), ttl_s: 60 };
        for (commands, small) in [
            (vec![], true),
            (vec![put(100)], true),
            (vec![task(&Command::LeaseGrant(grant))], true),
            (vec![put(100), put(100)], false),
            (vec![put(SMALL_BYTES_MAX)], false),
            (vec![task(&Command::DeleteRange(range))], false),
            (vec![CommittedCommand { payload: b"nonsense".as_slice().into(), ..put(1) }], false),
        ] {
            let mut order = Order::default();
            let ready = order.take(decided(0, 1, commands), true);
            assert_eq!((indexes(ready).is_empty(), order.small.is_some()), (small, small));
        }
        assert_eq!(indexes(Order::default().take(decided(0, 1, vec![put(1)]), false)), [1], "the disk is slow");
    }

    #[test]
    fn commands_of_a_group_run_in_the_order_of_their_decision() {
        let mut order = Order::default();
        assert!(indexes(order.take(decided(0, 5, vec![put(1)]), true)).is_empty());
        // In the same turn: the command that was kept goes first.
        assert_eq!(indexes(order.take(decided(0, 6, vec![put(1)]), true)), [5, 6]);
        assert_eq!(indexes(order.take(decided(0, 7, vec![put(1)]), true)), [7], "6 is not done yet");
        assert!(indexes(order.take(decided(1, 3, vec![put(1)]), true)).is_empty(), "groups do not wait for each other");
        order.small = None;
        order.applied(GroupId(0), Index(6));
        assert_eq!(indexes(order.take(decided(0, 8, vec![put(1)]), true)), [8]);
        order.applied(GroupId(0), Index(8));
        assert!(indexes(order.take(decided(0, 9, vec![put(1)]), true)).is_empty());
    }
}

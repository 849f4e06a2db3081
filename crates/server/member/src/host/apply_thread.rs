//! The apply thread: applies committed commands to the engine, in one atomic batch per group, and responds to the
//! clients that wait for them.
//!
//! Invariant: no command is skipped. One that meets damage blocks its own group, while the others continue, until it
//! succeeds or a snapshot includes it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};

use base::{Fault, GroupId};
use node::{Response, Uncertainty};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;

use crate::host::applier::{Applier, ApplyJob, Decided, Round};
use crate::host::install_thread::InstallJob;
use crate::shared::mailbox::{Completion, Outbox};

/// The maximum number of commands per round. Bounds the latency of the first response.
const BATCH_COMMANDS_MAX: usize = 2048;

pub(crate) struct ApplyThread {
    pub(crate) applier: Arc<Applier>,
    pub(crate) outbox: Outbox,
    pub(crate) installs: Sender<InstallJob>,
    pub(crate) stop: watch::Receiver<bool>,
    /// The waiting commands of each group that has met damage.
    pub(crate) blocked: BTreeMap<GroupId, Blocked>,
}

/// Commands that have met damage.
pub(crate) struct Blocked {
    decided: Decided,
    /// The result of installing a snapshot that includes them, from when that is handed over.
    is_installed: Option<Arc<OnceLock<bool>>>,
}

impl ApplyThread {
    /// Runs until the jobs' sender is gone.
    pub(crate) fn run(mut self, jobs: &mut UnboundedReceiver<ApplyJob>) -> Result<(), Fault> {
        let mut next = None;
        while let Some(job) = next.take().or_else(|| jobs.blocking_recv()) {
            let mut waiting = VecDeque::new();
            match job {
                ApplyJob::Apply(turn) => {
                    waiting = turn.into();
                    next = gather(&mut waiting, jobs);
                    self.settle_installs();
                }
                ApplyJob::Retry => {
                    self.settle_installs();
                    let due = self.blocked.extract_if(.., |_, blocked| blocked.is_installed.is_none());
                    waiting.extend(due.map(|(_, blocked)| blocked.decided));
                }
                ApplyJob::Install(snapshot) => {
                    self.settle_installs();
                    self.abandon_replies(snapshot.group);
                    if let Some(blocked) = self.blocked.get_mut(&snapshot.group) {
                        blocked.is_installed = Some(Arc::clone(&snapshot.is_installed));
                    }
                    self.hand_over(InstallJob::Snapshot(snapshot));
                }
                ApplyJob::ChangeReplica(change) => {
                    self.abandon_replies(change.group);
                    self.blocked.remove(&change.group);
                    self.hand_over(InstallJob::Replica(change));
                }
            }
            if self.apply(waiting)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Applies commands in as few rounds as possible. Breaks if the node stops.
    fn apply(&mut self, mut waiting: VecDeque<Decided>) -> Result<ControlFlow<()>, Fault> {
        while let Some(groups) = next_round(&mut waiting) {
            let mut round = Round { groups: VecDeque::new(), events: Vec::new(), blocked: Vec::new() };
            for decided in groups {
                match self.blocked.get_mut(&decided.group) {
                    Some(earlier) => earlier.decided.append(decided),
                    None => round.groups.push_back(decided),
                }
            }
            while !round.groups.is_empty() {
                if self.applier.wait_for_engine(&self.stop).is_break() {
                    // No more commands: the next batch depends on this one. The next start applies both from the log.
                    return Ok(ControlFlow::Break(()));
                }
                if self.applier.apply(&mut round, &mut self.outbox, &self.stop)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            for decided in round.blocked {
                self.blocked.insert(decided.group, Blocked { decided, is_installed: None });
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Drops the blocked commands that a snapshot has brought. After a failed installation they are retried again.
    fn settle_installs(&mut self) {
        self.blocked.retain(|_, blocked| {
            let finished = blocked.is_installed.take_if(|result| result.get().is_some());
            finished.is_none_or(|result| result.get() == Some(&false))
        });
    }

    /// Responds to the clients that wait for the blocked commands of a group, whose results this member will not see.
    fn abandon_replies(&mut self, group: GroupId) {
        let Some(blocked) = self.blocked.get_mut(&group) else { return };
        for ticket in blocked.decided.commands.iter_mut().filter_map(|command| command.reply.take()) {
            self.outbox.push(ticket, Completion::Node(Response::Unknown(Uncertainty::LeaderFailed)));
        }
        self.outbox.flush();
    }

    fn hand_over(&self, job: InstallJob) {
        // The install thread is gone only when it failed, which stops the node, or while the process stops.
        drop(self.installs.send(job));
    }
}

/// Adds the commands that are already queued. Returns the first job of another kind, if there is one.
fn gather(waiting: &mut VecDeque<Decided>, jobs: &mut UnboundedReceiver<ApplyJob>) -> Option<ApplyJob> {
    loop {
        match jobs.try_recv() {
            Ok(ApplyJob::Apply(turn)) => waiting.extend(turn),
            other => return other.ok(),
        }
    }
}

/// Takes the commands of the next round, with one element for each group, in ascending order. So group 0 goes first: a
/// watch must lose its permission before it receives later writes.
fn next_round(waiting: &mut VecDeque<Decided>) -> Option<Vec<Decided>> {
    let first = waiting.pop_front()?;
    let mut commands = first.commands.len();
    let mut round = vec![first];
    while let Some(more) = waiting.pop_front_if(|_| commands < BATCH_COMMANDS_MAX) {
        commands += more.commands.len();
        match round.binary_search_by_key(&more.group, |decided| decided.group) {
            Ok(at) => round[at].append(more),
            Err(at) => round.insert(at, more),
        }
    }
    Some(round)
}

#[cfg(test)]
mod tests {
    use base::Index;
    use kernel::Mark;
    use node::CommittedCommand;

    use super::*;

    /// Divides batches, each given as group and number of commands, into rounds. Returns the group, the number of
    /// commands and the last batch of each element.
    fn rounds(batches: &[(u64, usize)]) -> Vec<Vec<(u64, usize, u64)>> {
        let batches = batches.iter().zip(0..).map(|(&(group, count), index)| {
            let commands = vec![CommittedCommand { payload: "".into(), reply: None, mark: Mark::default() }; count];
            let mut mark = Mark::default();
            mark.position.index = Index(index);
            Decided { group: GroupId(group), commands, mark, since: std::time::Instant::now() }
        });
        let mut waiting = batches.collect();
        let summary = |decided: &Decided| (decided.group.0, decided.commands.len(), decided.mark.position.index.0);
        std::iter::from_fn(|| next_round(&mut waiting)).map(|round| round.iter().map(summary).collect()).collect()
    }

    #[test]
    fn a_round_has_each_group_once_and_group_0_first() {
        assert_eq!(rounds(&[(2, 1), (1, 2), (0, 1), (2, 3)]), [[(0, 1, 2), (1, 2, 1), (2, 4, 3)]]);
    }

    #[test]
    fn a_round_ends_at_its_limit() {
        assert_eq!(rounds(&[(1, BATCH_COMMANDS_MAX), (2, 1)]), [[(1, BATCH_COMMANDS_MAX, 0)], [(2, 1, 1)]]);
    }
}

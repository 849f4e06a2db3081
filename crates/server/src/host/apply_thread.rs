//! The apply thread: applies committed commands to the engine, in one atomic batch per group, and responds to the
//! clients that wait for them.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use base::Fault;
use storage::Pressure;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;

use crate::host::applier::{Applier, ApplyJob, Decided};
use crate::host::install_thread::InstallJob;
use crate::shared::mailbox::Outbox;

/// The maximum number of commands per round. Bounds the size of the overlay and the latency of the first response.
const BATCH_COMMANDS_MAX: usize = 2048;
/// How long apply pauses at a time while the engine's flushes catch up.
const STALL_PAUSE: Duration = Duration::from_millis(1);

pub(crate) struct ApplyThread {
    pub(crate) applier: Arc<Applier>,
    pub(crate) outbox: Outbox,
    pub(crate) installs: Sender<InstallJob>,
    pub(crate) stop: watch::Receiver<bool>,
}

impl ApplyThread {
    /// Runs until the jobs' sender is gone.
    pub(crate) fn run(mut self, jobs: &mut UnboundedReceiver<ApplyJob>) -> Result<(), Fault> {
        let mut next = None;
        while let Some(job) = next.take().or_else(|| jobs.blocking_recv()) {
            match job {
                ApplyJob::Apply(decided) => {
                    let mut round = vec![decided];
                    next = gather(&mut round, jobs);
                    std::thread::sleep(self.applier.write_delay(&round));
                    if self.wait_for_flushes().is_break() {
                        // No more commands: the next batch depends on this one. The next start applies both from the
                        // log.
                        return Ok(());
                    }
                    // The meta group goes first: a watch must lose its permission before it receives later writes.
                    round.sort_by_key(|decided| decided.group);
                    self.applier.apply(round, &mut self.outbox)?;
                }
                ApplyJob::Install(snapshot) => self.hand_over(InstallJob::Snapshot(snapshot)),
                ApplyJob::ChangeReplica(change) => self.hand_over(InstallJob::Replica(change)),
            }
        }
        Ok(())
    }

    fn hand_over(&self, job: InstallJob) {
        // The install thread is gone only when it failed, which stops the node, or while the process stops.
        drop(self.installs.send(job));
    }

    /// Waits until the engine's flushes catch up. Breaks if the node stops, because the flushing thread may be gone.
    fn wait_for_flushes(&self) -> ControlFlow<()> {
        while self.applier.pressure() == Pressure::Full {
            if *self.stop.borrow() {
                return ControlFlow::Break(());
            }
            self.applier.wake_maintenance();
            std::thread::sleep(STALL_PAUSE);
        }
        ControlFlow::Continue(())
    }
}

/// Adds the commands that already wait, each to those of its group. Returns the first job that cannot be added, if
/// there is one.
fn gather(round: &mut Vec<Decided>, jobs: &mut UnboundedReceiver<ApplyJob>) -> Option<ApplyJob> {
    let mut commands = round[0].commands.len();
    while commands < BATCH_COMMANDS_MAX && !round[0].is_heavy() {
        let more = match jobs.try_recv() {
            Ok(ApplyJob::Apply(more)) if !more.is_heavy() => more,
            other => return other.ok(),
        };
        commands += more.commands.len();
        match round.iter_mut().find(|decided| decided.group == more.group) {
            Some(decided) => {
                decided.commands.extend(more.commands);
                decided.mark = more.mark;
            }
            None => round.push(more),
        }
    }
    None
}

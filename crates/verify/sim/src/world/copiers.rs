//! Runs the copiers of splits (`procedures::split`) as procedures, and serves their calls.
//!
//! As in the server, a node starts a copier for each group that it leads and that has a step left, and a crash drops
//! the copier at any point.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, NodeId};
use bytes::Bytes;
use mvcc::{Outcome, Reject, SplitState, View};
use placement::Topology;
use procedures::host::HostError as _;
use procedures::procedure;
use procedures::remote::{Call, Caller as _, HolderError, Reply};
use procedures::split::{self, Milestone};

use super::World;
use super::clients;
use super::procedure_host::SimHost;
use super::procedures::Finished;
use crate::growth::SplitStep;
use crate::random::{pick, stream};

/// The size of the largest event that the workload writes, rounded up.
const EVENT_BYTES_MAX: u64 = 4200;

/// What a node shares with its copiers.
#[derive(Default)]
struct Shared {
    topology: Arc<Topology>,
    led: Vec<GroupId>,
    /// What they have reported since the world last looked.
    milestones: Vec<(GroupId, u64, Milestone)>,
    /// The sources that have a copier.
    running: BTreeSet<GroupId>,
}

/// The copiers of all machines, for their current lives.
#[derive(Default)]
pub(super) struct Copiers(BTreeMap<usize, Rc<RefCell<Shared>>>);

impl Copiers {
    /// Forgets the copiers of a machine that has crashed.
    pub(super) fn abort(&mut self, machine: usize) {
        self.0.remove(&machine);
    }
}

/// The part of a [`SimHost`] that a copier uses.
pub(super) struct Copier {
    me: NodeId,
    shared: Rc<RefCell<Shared>>,
    page_events_max: usize,
    /// The delay of each read of a sealed source, and of each proposal to group 0. It lets more requests meet a seal.
    delay: Duration,
}

impl SimHost {
    fn with_copier(&self, copier: Copier) -> &Self {
        self.copier.get_or_init(|| copier);
        self
    }

    fn copier(&self) -> &Copier {
        self.copier.get().expect("the host was given its copier")
    }
}

impl split::SplitHost for SimHost {
    fn me(&self) -> NodeId {
        self.copier().me
    }

    fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.copier().shared.borrow().topology)
    }

    fn led_groups(&self) -> Vec<GroupId> {
        self.copier().shared.borrow().led.clone()
    }

    fn replica(&self, group: GroupId) -> Option<Box<dyn View>> {
        self.stores.holds(group).then(|| self.stores.view(group))
    }

    /// Simulated members have no quota.
    fn admit(&self, _: GroupId, _: u64) -> Result<(), Reject> {
        Ok(())
    }

    async fn propose(&self, group: GroupId, payload: Bytes) -> Result<Outcome, HolderError> {
        if group == GroupId::META {
            self.pause(self.copier().delay).await;
        }
        procedure::WriteHost::propose(self, group, payload).await.map_err(|error| match error.is_unknown() {
            true => HolderError::Unknown(format!("{error:?}")),
            false => HolderError::Unavailable(format!("{error:?}")),
        })
    }

    async fn run_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let is_sealed = |source: &GroupId| {
            let state = self.replica(*source).and_then(|view| mvcc::state(&*view).ok());
            state.is_some_and(|state| matches!(state.split, SplitState::Sealed(..)))
        };
        let is_slow = self.copier().shared.borrow().running.iter().any(is_sealed);
        if is_slow {
            self.pause(self.copier().delay).await;
        }
        Some(read())
    }

    fn page_events_max(&self) -> usize {
        self.copier().page_events_max
    }

    fn report(&self, source: GroupId, attempt: u64, milestone: Milestone) {
        self.copier().shared.borrow_mut().milestones.push((source, attempt, milestone));
    }
}

impl World<'_> {
    /// Shows a machine's copiers its topology and the groups that it leads, and starts those that are missing.
    pub(super) fn start_copiers(&mut self, machine: usize) {
        let state = &self.machines[machine];
        let Some(process) = state.process.as_ref().filter(|process| process.topology.attempts > 0) else { return };
        let shared = Rc::clone(self.copiers.0.entry(machine).or_default());
        let led = process.groups.iter().filter(|(_, running)| running.led != base::Ballot::ZERO);
        shared.borrow_mut().led = led.map(|(group, _)| group).collect();
        shared.borrow_mut().topology = Arc::clone(&process.topology);
        let locator = self.locator(machine);
        let host = SimHost::new(&self.machines[machine], locator);
        for source in split::pending(host.with_copier(self.new_copier(machine))) {
            if shared.borrow_mut().running.insert(source) {
                let (ticket, copier) = (self.ticket(), self.new_copier(machine));
                self.start_procedure(ticket, self.own_call(machine), async move |host| {
                    let host = host.with_copier(copier);
                    split::run(host, source).await;
                    host.copier().shared.borrow_mut().running.remove(&source);
                    Ok(Finished::Background)
                });
            }
        }
    }

    /// Serves the call `ticket` of another node's copier.
    pub(super) fn serve_split(&mut self, machine: usize, ticket: u64, call: Call) {
        let copier = self.new_copier(machine);
        self.start_procedure(ticket, self.own_call(machine), async move |host| {
            let host = host.with_copier(copier);
            let result = split::serve(host, &call.partitions, call.body).await;
            let leaders = host.locator(|locator| locator.leaders(&call.partitions));
            Ok(Finished::Call(Reply { leaders, result }))
        });
    }

    /// Traces what a machine's copiers have done, and triggers the faults that wait for those steps.
    pub(super) fn after_copier_poll(&mut self, machine: usize) {
        let Some(shared) = self.copiers.0.get(&machine) else { return };
        let (milestones, node) = (std::mem::take(&mut shared.borrow_mut().milestones), self.machines[machine].id);
        for (source, attempt, milestone) in milestones {
            self.trace.note(self.schedule.now(), 48, || format!("{node} splits {source} ({attempt}): {milestone:?}"));
            let step = match milestone {
                Milestone::Begun => SplitStep::Begun,
                Milestone::Receiving => SplitStep::Receiving,
                Milestone::Copied => SplitStep::Copied,
                Milestone::Sealed => SplitStep::Sealed,
                Milestone::Opened => SplitStep::Opened,
                // The world sees the end of an attempt in the topology, whoever has proposed it.
                Milestone::Switched { .. }
                | Milestone::Aborted(_)
                | Milestone::Reopened
                | Milestone::Retired
                | Milestone::Retrying(_) => continue,
            };
            self.disrupt_soon(step, machine);
        }
    }

    fn new_copier(&mut self, machine: usize) -> Copier {
        let (me, shared) = (self.machines[machine].id, Rc::clone(self.copiers.0.entry(machine).or_default()));
        // Each node has its own page size, so a new copier does not repeat the pages of the last one.
        let prng = &mut stream(self.config.seed ^ (me.0 << 32), 93);
        let (wanted, delay) = (*pick(prng, &[2, 7, 30]), Duration::from_millis(*pick(prng, &[0, 30, 150, 300])));
        // A page must fit into a segment of the simulated log, which is far smaller than a real one.
        let page_events_max = wanted.min((self.plan.shape.segment_bytes / EVENT_BYTES_MAX - 1) as usize);
        Copier { me, shared, page_events_max, delay }
    }

    /// A request that a machine makes for itself.
    pub(super) fn own_call(&self, machine: usize) -> clients::Call {
        let (caller, life) = (clients::Caller::Procedure, self.machines[machine].life);
        clients::Call { caller, machine, life, group: GroupId::META, read: None }
    }
}

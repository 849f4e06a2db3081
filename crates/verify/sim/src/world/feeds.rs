//! Runs `procedures::remote::feed`: a node's fetches as procedures, and the calls that it serves.
//!
//! Invariant: as in the server, a node whose feed is enabled receives the steps of all partitions from it, and none
//! from its own replicas. It is enabled from the start in runs with remote calls, and otherwise by a split.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use base::{GroupId, Instant, NodeId, Revision};
use mvcc::{Change, EventCache, Span, View};
use procedures::remote::feed::{
    self, Barrier, Feed, Fetched, Holder, Next, POLL_TIMEOUT, Page, Poll, Replicas, Settlement, SubscriptionId,
};
use procedures::remote::{Call, CallError, HolderError};
use watch_hub::{PageRead, Query, StreamId, WatcherId};

use super::procedure_host::SimHost;
use super::procedures::Finished;
use super::watch_partitions::HubRequest;
use super::watches::WatchStep;
use super::{SimEvent, World, clients};
use crate::machine::{Machine, Process};
use crate::random::{between, percent};
use crate::report::FailureKind;
use crate::watches::{LocalFeed, LocalHub};

/// An event of the feed of one node.
#[derive(Clone, Copy)]
pub(crate) enum FeedStep {
    /// The feed sends its next fetches.
    Plan,
    /// The calls that the node serves check their replicas.
    Poll,
    /// The call with this ticket has waited long enough.
    Timeout(u64),
}

/// The result of a procedure of the feed.
pub(super) enum FeedResult {
    Fetched(Fetched),
    Page(StreamId, WatcherId, Result<Page, CallError>),
}

impl feed::FeedHost for SimHost {
    fn feed<T>(&self, with: impl FnOnce(&mut Feed) -> T) -> T {
        with(&mut self.feed.as_ref().expect("a procedure runs only on a running machine").borrow_mut())
    }

    /// Simulated runs have no users.
    fn checks_permissions(&self) -> bool {
        false
    }
}

/// A running machine as a holder.
struct LocalReplicas<'a> {
    machine: &'a Machine,
    process: &'a Process,
    local: &'a LocalFeed,
    now: Instant,
}

impl<'a> LocalReplicas<'a> {
    fn of(machine: &'a Machine, world_time: u64) -> Self {
        let process = machine.process.as_deref().expect("a machine that serves a call is running");
        Self { machine, process, local: &process.watches.feed, now: machine.clock.read(world_time) }
    }
}

impl Replicas for LocalReplicas<'_> {
    fn holder<T>(&self, with: impl FnOnce(&mut Holder) -> T) -> T {
        with(&mut self.local.holder.borrow_mut())
    }

    fn view(&self, partition: GroupId) -> Option<Box<dyn View>> {
        self.machine.is_readable(partition).then(|| self.machine.view(partition))
    }

    fn event_cache(&self) -> &EventCache {
        &self.local.event_cache
    }

    fn complete_to(&self, partition: GroupId, keys: Option<&[txn::Span]>) -> Revision {
        self.process.freshness.readable_to(&[partition], keys)
    }

    fn now(&self) -> Instant {
        self.now
    }

    fn leaderless(&self) -> BTreeSet<GroupId> {
        self.process.node.leaders().filter(|(_, leader)| leader.is_none()).map(|(group, _)| group).collect()
    }

    fn newest_rule(&self) -> u32 {
        self.process.groups.iter().map(|(_, group)| group.state.rules().count()).max().unwrap_or_default()
    }

    fn checks_permissions(&self) -> bool {
        false
    }
}

impl World<'_> {
    /// The feed of a running machine, enabled or not.
    pub(super) fn local_feed(&mut self, machine: usize) -> Option<&mut LocalFeed> {
        Some(&mut self.machines[machine].process.as_mut()?.watches.feed)
    }

    /// Whether a machine is running, with its feed enabled.
    pub(super) fn has_feed(&self, machine: usize) -> bool {
        self.machines[machine].process.as_ref().is_some_and(|process| process.watches.feed.is_enabled)
    }

    /// Makes the feed the source of the steps of a machine with several partitions.
    pub(super) fn enable_feed(&mut self, machine: usize) {
        if !self.has_feed(machine) && self.machines[machine].is_partitioned() {
            self.change_hub(machine, LocalHub::enable_feed);
            self.subscribe_contenders(machine);
            self.plan_soon(machine);
        }
    }

    pub(super) fn enable_feed_if_sealed(&mut self, machine: usize) {
        let mut groups = self.machines[machine].process.iter().flat_map(|process| process.groups.iter());
        let is_sealed = groups.any(|(_, group)| group.state.state().is_sealed());
        drop(groups);
        if is_sealed {
            self.enable_feed(machine);
        }
    }

    /// Has the feed report the changes of these keys to [`World::wake_subscribed_locks`].
    pub(super) fn subscribe(&mut self, machine: usize, span: Span) -> SubscriptionId {
        let source = self.source_of(machine, &span);
        let local = self.local_feed(machine).expect("a machine with a waiting contender is running");
        let id = local.feed.borrow_mut().subscribe(source, span);
        self.plan_soon(machine);
        id
    }

    pub(super) fn unsubscribe(&mut self, machine: usize, id: SubscriptionId) {
        if let Some(local) = self.local_feed(machine) {
            local.feed.borrow_mut().unsubscribe(id);
        }
    }

    pub(super) fn feed_step(&mut self, machine: usize, step: FeedStep) {
        match step {
            FeedStep::Plan => self.plan_fetches(machine),
            FeedStep::Poll => {
                let Some(local) = self.local_feed(machine) else { return };
                local.is_polling = false;
                let tickets: Vec<u64> = local.polls.keys().copied().collect();
                tickets.into_iter().for_each(|ticket| self.continue_poll(machine, ticket, false));
            }
            FeedStep::Timeout(ticket) => self.continue_poll(machine, ticket, true),
        }
    }

    /// Schedules the next fetches.
    pub(super) fn plan_soon(&mut self, machine: usize) {
        let is_due = |local: &mut LocalFeed| local.is_enabled && !std::mem::replace(&mut local.is_planning, true);
        if self.local_feed(machine).is_some_and(is_due) {
            let delay = self.feed_delay();
            self.schedule_feed_step(machine, delay, FeedStep::Plan);
        }
    }

    /// Completes a query of the hub once the feed has reached the oracle's revision.
    pub(super) fn settle_by_feed(&mut self, machine: usize, query: Query, revision: Revision) {
        let groups = query.groups(&self.partitions(machine));
        let Some(local) = self.local_feed(machine) else { return };
        local.feed.borrow_mut().settle(&groups, revision);
        local.settling.push((query, groups, revision));
        self.plan_soon(machine);
    }

    /// Reads a page of history from the holders of its partitions.
    pub(super) fn fetch_history(&mut self, machine: usize, stream: StreamId, read: PageRead) {
        self.start_feed_procedure(machine, async move |host| {
            FeedResult::Page(stream, read.watcher, feed::page(host, 0, &read).await)
        });
    }

    pub(super) fn on_feed_result(&mut self, machine: usize, ticket: u64, result: FeedResult) {
        match result {
            FeedResult::Fetched(fetched) => self.receive_fetched(machine, fetched),
            FeedResult::Page(stream, watcher, Ok(page)) => self.return_page(machine, stream, watcher, page),
            FeedResult::Page(_, _, Err(error)) => {
                self.fail(FailureKind::Answers, format!("the page of history #{ticket} fails: {error:?}"));
            }
        }
    }

    /// Starts to serve the feed call `ticket` of node `from`.
    pub(super) fn serve_feed(&mut self, machine: usize, ticket: u64, from: NodeId, call: Call) {
        let poll = match Poll::start(
            &LocalReplicas::of(&self.machines[machine], self.now()),
            from,
            &call.partitions,
            call.body,
        ) {
            Ok(poll) => poll,
            Err(error) => return self.finish_call(ticket, Err(error)),
        };
        if let Some(local) = self.local_feed(machine) {
            local.polls.insert(ticket, poll);
        }
        self.schedule_feed_step(machine, POLL_TIMEOUT.as_micros() as u64, FeedStep::Timeout(ticket));
        self.poll_soon(machine);
    }

    /// Wakes the calls that a machine serves, after a group has applied something.
    pub(super) fn feed_applied(&mut self, machine: usize, group: GroupId) {
        let Some(process) = &self.machines[machine].process else { return };
        if group != GroupId::META {
            let now = self.machines[machine].clock.read(self.now());
            process.watches.feed.holder.borrow_mut().applied(now, group, &process.groups[group].state.state(), None);
        }
        self.poll_soon(machine);
    }

    /// Wakes the calls that a machine serves, after it has closed a replica.
    pub(super) fn feed_forgets(&mut self, machine: usize, partition: GroupId) {
        if let Some(local) = self.local_feed(machine) {
            local.holder.borrow_mut().forget(partition);
            self.poll_soon(machine);
        }
    }

    /// Wakes the calls that a machine serves, after one of their read barriers has passed or failed.
    pub(super) fn feed_barrier_ended(&mut self, machine: usize, barrier: &Barrier) {
        if let Some(local) = self.local_feed(machine) {
            local.holder.borrow_mut().barrier_ended(barrier);
            self.poll_soon(machine);
        }
    }

    fn plan_fetches(&mut self, machine: usize) {
        let (locator, world) = (self.locator(machine), self.now());
        let now = self.machines[machine].clock.read(world);
        let Some(local) = self.local_feed(machine) else { return };
        local.is_planning = false;
        let (feed, settling) = (Rc::clone(&local.feed), std::mem::take(&mut local.settling));
        let idle = feed.borrow_mut().pass_idle();
        for step in idle {
            self.trace.note(world, 54, || format!("n{}'s feed passes {step:?}", machine + 1));
            self.queue_step(machine, Arc::new(step));
        }
        let fetches = feed.borrow_mut().plan(&locator.borrow(), now);
        for fetch in fetches {
            self.start_feed_procedure(machine, async move |host| FeedResult::Fetched(feed::fetch(host, fetch).await));
        }
        let deadline = feed.borrow().deadline();
        if let Some(at) = deadline.map(|deadline| self.machines[machine].clock.when(deadline).max(world + 1))
            && self.local_feed(machine).is_some_and(|local| std::mem::replace(&mut local.backoff_at, at) != at)
        {
            self.schedule_feed_step(machine, at - world, FeedStep::Plan);
        }
        for (query, groups, revision) in settling {
            let settlement = feed.borrow_mut().settle(&groups, revision);
            match (settlement, self.local_feed(machine)) {
                (Settlement::Pending, Some(local)) => local.settling.push((query, groups, revision)),
                _ => self.complete_query(machine, &query, (settlement == Settlement::Reached).then_some(revision)),
            }
        }
    }

    fn receive_fetched(&mut self, machine: usize, fetched: Fetched) {
        if let Some((holder, error)) = fetched.unexpected_error() {
            return self.fail(FailureKind::Answers, format!("a fetch from {holder} fails: {error:?}"));
        }
        let Some(local) = self.local_feed(machine) else { return };
        let steps: Vec<_> = local.feed.borrow_mut().receive(fetched).into_iter().map(Arc::new).collect();
        let now = self.now();
        for step in &steps {
            self.trace.note(now, 54, || format!("n{}'s feed receives {step:?}", machine + 1));
            self.queue_step(machine, Arc::clone(step));
        }
        for step in steps {
            let changes: Option<Vec<Change>> =
                step.changes.as_ref().map(|changes| changes.iter().map(|change| Change::clone(change)).collect());
            self.wake_subscribed_locks(machine, changes.as_deref());
        }
        self.plan_soon(machine);
    }

    fn start_feed_procedure(&mut self, machine: usize, procedure: impl AsyncFnOnce(&SimHost) -> FeedResult + 'static) {
        if self.machines[machine].process.is_none() {
            return;
        }
        let (ticket, life) = (self.ticket(), self.machines[machine].life);
        let call = clients::Call { caller: clients::Caller::Hub, machine, life, group: GroupId::META, read: None };
        self.start_procedure(ticket, call, async move |host| Ok(Finished::Feed(Box::new(procedure(&host).await))));
        // There is always a fetch in progress, so the end of the run must not wait for it.
        self.clients.calls.remove(&ticket);
    }

    /// Runs a call until it responds or has to wait.
    fn continue_poll(&mut self, machine: usize, ticket: u64, is_timed_out: bool) {
        let Some(mut poll) = self.local_feed(machine).and_then(|local| local.polls.remove(&ticket)) else { return };
        let replicas = LocalReplicas::of(&self.machines[machine], self.now());
        let barriers = poll.take_barriers(&replicas);
        match read_all(&mut poll, &replicas) {
            Ok(Next::Wait) if !is_timed_out => {
                if let Some(local) = self.local_feed(machine) {
                    local.polls.insert(ticket, poll);
                }
            }
            read => {
                let result = read.and_then(|_| poll.finish(&replicas));
                self.finish_call(ticket, result);
            }
        }
        for barrier in barriers {
            let groups = vec![barrier.partition];
            self.send_for_hub(machine, HubRequest::Barrier(barrier), groups);
        }
    }

    fn poll_soon(&mut self, machine: usize) {
        let is_due = |local: &mut LocalFeed| !local.polls.is_empty() && !std::mem::replace(&mut local.is_polling, true);
        if self.local_feed(machine).is_some_and(is_due) {
            let delay = self.feed_delay();
            self.schedule_feed_step(machine, delay, FeedStep::Poll);
        }
    }

    /// Usually short, but sometimes the thread is busy.
    fn feed_delay(&mut self) -> u64 {
        let is_late = percent(&mut self.random.host, 5) && !self.config.is_timed;
        between(&mut self.random.host, 2, if is_late { 30_000 } else { 300 })
    }

    fn schedule_feed_step(&mut self, machine: usize, delay: u64, step: FeedStep) {
        let life = self.machines[machine].life;
        self.schedule.after(delay, SimEvent::Watch(WatchStep::Feed { machine, life, step }));
    }
}

fn read_all(poll: &mut Poll, replicas: &LocalReplicas<'_>) -> Result<Next, HolderError> {
    loop {
        match poll.next(replicas) {
            Next::Read => poll.read(replicas)?,
            next @ (Next::Respond | Next::Wait) => return Ok(next),
        }
    }
}

//! Runs watches: moves events from the state machine through a node's hub to the clients' streams.
//!
//! Invariant: as in the server, a hub receives changes after the engine has applied them, pages of history are read
//! concurrently, and a stream's responses arrive in order or not at all.

use std::sync::Arc;

use base::{GroupId, Revision};
use mvcc::{ReadError, Span};
use procedures::remote::feed::Page;
use watch_hub::{Next, PageRead, Response, ResponseKind, Source, Step, StreamId, WatcherId, sealed_step_end};

use super::cluster::cluster;
use super::feeds::FeedStep;
use super::{START_US, SimEvent, World};
use crate::counters::Counter;
use crate::machine::Process;
use crate::random::{between, log_uniform, percent};
use crate::report::FailureKind;
use crate::watches::{Action, ClientStream, LocalHub, WatchRequest};

/// An event of the watch subsystem. An event at a node is valid for one life of its machine.
pub(crate) enum WatchStep {
    /// A client takes its next action.
    Act { client: usize },
    /// A client opens a stream.
    Dial { client: usize },
    /// A client learns that its stream is gone.
    Cut { client: usize, stream: StreamId },
    /// A response arrives.
    Deliver { client: usize, stream: StreamId, response: Box<Response> },
    /// A request arrives.
    Request { machine: usize, life: u64, client: usize, stream: StreamId, request: WatchRequest },
    /// The hub takes in what was applied.
    StepsArrive { machine: usize, life: u64 },
    /// The hub's next deadline may have passed.
    Tick { machine: usize, life: u64, at: u64 },
    /// The client can accept a response.
    Pump { machine: usize, life: u64, stream: StreamId },
    /// A page of history is read.
    Read { machine: usize, life: u64, stream: StreamId, read: Box<PageRead> },
    /// A page was read.
    Page { machine: usize, life: u64, stream: StreamId, watcher: WatcherId, page: Box<Page> },
    /// The feed, or a feed call that the node serves, continues.
    Feed { machine: usize, life: u64, step: FeedStep },
}

impl WatchStep {
    /// The machine and life that this event is for, unless it is a client's event.
    fn target(&self) -> Option<(usize, u64)> {
        match *self {
            Self::Act { .. } | Self::Dial { .. } | Self::Cut { .. } | Self::Deliver { .. } => None,
            Self::Request { machine, life, .. }
            | Self::StepsArrive { machine, life }
            | Self::Tick { machine, life, .. }
            | Self::Pump { machine, life, .. }
            | Self::Read { machine, life, .. }
            | Self::Feed { machine, life, .. }
            | Self::Page { machine, life, .. } => Some((machine, life)),
        }
    }
}

impl World<'_> {
    pub(super) fn prepare_watches(&mut self) {
        for client in 0..self.watches.count() {
            let delay = self.watches.between(client, 100_000, 1_500_000);
            self.after(delay, WatchStep::Dial { client });
            self.after(delay, WatchStep::Act { client });
        }
    }

    fn after(&mut self, delay: u64, step: WatchStep) {
        self.schedule.after(delay, SimEvent::Watch(step));
    }

    pub(super) fn watch(&mut self, step: WatchStep) {
        if let Some((machine, life)) = step.target() {
            let state = &self.machines[machine];
            if state.life != life || state.process.is_none() {
                // The stream went with the process.
                return;
            }
            if state.paused_until > self.schedule.now() {
                return self.waiting[machine].push(SimEvent::Watch(step));
            }
        }
        match step {
            WatchStep::Act { client } => self.watch_act(client),
            WatchStep::Dial { client } => self.dial_watch(client),
            WatchStep::Cut { client, stream } => self.cut_watch(client, stream),
            WatchStep::Deliver { client, stream, response } => self.deliver_watch(client, stream, &response),
            WatchStep::Request { machine, client, stream, request, .. } => {
                self.watch_request(machine, client, stream, request)
            }
            WatchStep::StepsArrive { machine, .. } => self.take_steps(machine),
            WatchStep::Tick { machine, at, .. } => self.watch_tick(machine, at),
            WatchStep::Pump { machine, stream, .. } => self.pump_watch(machine, stream),
            WatchStep::Read { machine, stream, read, .. } => self.read_watch_page(machine, stream, *read),
            WatchStep::Feed { machine, step, .. } => self.feed_step(machine, step),
            WatchStep::Page { machine, stream, watcher, page, .. } => {
                let now = self.machines[machine].clock.read(self.now());
                self.change_hub(machine, |local| local.hub.page(stream, watcher, *page, now));
                self.pump_soon(machine, stream, 0);
            }
        }
    }

    fn watch_act(&mut self, client: usize) {
        let (now, end) = (self.now(), self.end_of_load());
        let is_orphaned = self.operator.is_orphaned(&self.machines[self.index_of(self.watches.node(client))]);
        let act = match self.last_revision() {
            // That node will never deliver anything, and clients leave a node without a leader.
            Some(_) if self.healed && is_orphaned && self.watches.stream(client).is_some() => Action::Move,
            Some(last) if self.healed && now >= end => self.watches.finish(client, last),
            _ => self.watches.act(client, now),
        };
        match act {
            Action::Nothing => {}
            Action::Send(request) => self.send_watch_request(client, request),
            Action::Move => {
                self.send_watch_request(client, WatchRequest::Close);
                if let Some(stream) = self.watches.stream(client) {
                    self.cut_watch(client, stream);
                }
            }
        }
        let pause = self.watches.between(client, 50_000, 1_000_000);
        self.after(pause, WatchStep::Act { client });
    }

    /// Has the first watch client, on whichever node it is, watch from the revision of a write that has just ended.
    pub(super) fn watch_from(&mut self, revision: Revision) {
        let now = self.now();
        if !self.healed
            && let Some(request) = self.watches.create_from(0, revision, now)
        {
            self.send_watch_request(0, request);
        }
    }

    /// The revision of the last command, once there will be no other.
    pub(super) fn last_revision(&self) -> Option<Revision> {
        let all = cluster!(self).running().filter_map(|machine| machine.process.as_ref());
        if self.clients.are_idle() {
            // Rejected commands raise the revision of a retired partition, and targets may belong to an abort.
            let is_live = |group: GroupId| group == GroupId::META || self.routes.partitions().any(|live| live == group);
            let live = all.flat_map(|process| process.groups.iter()).filter(|(group, _)| is_live(*group));
            live.map(|(_, group)| group.state.state().revision).max()
        } else {
            None
        }
    }

    fn end_of_load(&self) -> u64 {
        START_US + self.config.duration.as_micros() as u64 + super::convergence::TAIL_US
    }

    fn send_watch_request(&mut self, client: usize, request: WatchRequest) {
        let now = self.now();
        let Some(stream) = self.watches.stream(client) else { return };
        let machine = self.index_of(self.watches.node(client));
        let life = self.machines[machine].life;
        let at = self.watches.arrival(client, now);
        self.trace.note(now, 50, || format!("watch client {client} sends to n{}: {request:?}", machine + 1));
        self.schedule.at(at, SimEvent::Watch(WatchStep::Request { machine, life, client, stream, request }));
    }

    fn dial_watch(&mut self, client: usize) {
        let now = self.now();
        let (operator, founders) = (&self.operator, self.config.nodes);
        let requests = self.watches.dial(client, now, |node, turn| operator.in_place_of(node, founders, turn));
        let machine = self.index_of(self.watches.node(client));
        if !self.machines[machine].is_ready() || self.operator.is_orphaned(&self.machines[machine]) {
            if let Some(stream) = self.watches.stream(client) {
                self.after(200, WatchStep::Cut { client, stream });
            }
            return;
        }
        requests.into_iter().for_each(|request| self.send_watch_request(client, request));
    }

    fn cut_watch(&mut self, client: usize, stream: StreamId) {
        if self.watches.stream(client) != Some(stream) {
            return;
        }
        let now = self.now();
        self.trace.note(now, 51, || format!("watch client {client} has lost its stream"));
        self.watches.cut(client, now);
        self.counters.count(Counter::WatchStreamsLost);
        let pause = self.watches.between(client, 1_000, 400_000);
        self.after(pause, WatchStep::Dial { client });
    }

    /// Breaks the watch streams of a crashed node.
    pub(super) fn break_watches(&mut self, machine: usize) {
        for client in 0..self.watches.count() {
            let Some(stream) = self.watches.stream(client) else { continue };
            if self.index_of(self.watches.node(client)) == machine {
                let delay = self.watches.between(client, 50, 400);
                self.after(delay, WatchStep::Cut { client, stream });
            }
        }
    }

    fn deliver_watch(&mut self, client: usize, stream: StreamId, response: &Response) {
        if self.watches.stream(client) != Some(stream) {
            return;
        }
        let now = self.now();
        self.trace.note(now, 52, || format!("watch client {client} receives {response:?}"));
        self.trace.mix(response.revision.0 as u64);
        match &response.kind {
            ResponseKind::Events { events, .. } => {
                let serving = &self.machines[self.index_of(self.watches.node(client))];
                let absent = events
                    .iter()
                    .filter(|event| !serving.holds_all(&serving.routes().groups_in(&Span::Key(event.kv.key.clone()))))
                    .count();
                self.counters.add(Counter::AbsentWatchEvents, absent as u64);
                self.counters.add(Counter::WatchEvents, events.len() as u64);
            }
            ResponseKind::Progress => self.counters.count(Counter::WatchProgress),
            ResponseKind::Compacted(_) => self.counters.count(Counter::WatchesCompacted),
            ResponseKind::Created | ResponseKind::Refused(_) | ResponseKind::Cancelled | ResponseKind::Forbidden => {}
        }
        self.watches.on_response(client, now, response);
    }

    pub(super) fn serve_watch(&mut self, machine: usize, client: usize, stream: StreamId, request: WatchRequest) {
        let world = self.now();
        let now = self.machines[machine].clock.read(world);
        let state = match self.state_of(machine, &Source::All) {
            Ok(state) => state,
            Err(fault) => return self.stop(machine, &fault),
        };
        self.change_hub(machine, |local| match request {
            WatchRequest::Open => {
                local.hub.open(stream, now);
                local.streams.insert(stream, ClientStream::new(client));
            }
            WatchRequest::Close => {
                local.hub.close(stream);
                local.streams.remove(&stream);
            }
            WatchRequest::Create(_) => unreachable!("`watch_request` handles create requests"),
            WatchRequest::Cancel(id) => local.hub.cancel(stream, id, state.revision),
            WatchRequest::Progress => local.hub.progress(stream, state.revision),
        });
        self.pump_soon(machine, stream, 0);
    }

    /// The engine of a node shows a new state of any group. As in the server, a sealed partition publishes one last
    /// step, and the feed takes over.
    pub(super) fn publish(
        &mut self,
        machine: usize,
        group: GroupId,
        (before, after): (Revision, Revision),
        changes: Option<Vec<mvcc::Change>>,
    ) {
        self.wake_locks(machine);
        self.feed_applied(machine, group);
        let Some(process) = self.machines[machine].process.as_ref().filter(|_| !self.has_feed(machine)) else { return };
        if group != GroupId::META && !self.partitions(machine).contains(&group) {
            return;
        }
        let state = process.groups[group].state.state();
        let is_sealed = group != GroupId::META && state.is_sealed();
        let after = if is_sealed { sealed_step_end(before, &state, changes.as_deref()) } else { after };
        if before != after {
            self.queue_step(machine, Arc::new(Step::of(group, before, after, changes)));
        }
        if is_sealed {
            self.enable_feed(machine);
        }
    }

    /// Sends a step to the hub, if it has watches.
    pub(super) fn queue_step(&mut self, machine: usize, step: Arc<Step>) {
        let life = self.machines[machine].life;
        let Some(process) = &mut self.machines[machine].process else { return };
        if process.watches.queue(step) {
            // Usually immediate, but sometimes the thread is busy.
            let late = percent(&mut self.random.host, 10) && !self.config.is_timed;
            let delay = between(&mut self.random.host, 2, if late { 60_000 } else { 300 });
            self.after(delay, WatchStep::StepsArrive { machine, life });
        }
    }

    pub(super) fn take_steps(&mut self, machine: usize) {
        self.change_hub(machine, LocalHub::take_steps);
    }

    fn watch_tick(&mut self, machine: usize, at: u64) {
        let now = self.machines[machine].clock.read(self.now());
        let is_it = |process: &mut Box<Process>| process.watches.tick_at == at;
        if self.machines[machine].process.as_mut().is_some_and(is_it) {
            self.change_hub(machine, |local| {
                local.tick_at = u64::MAX;
                local.hub.tick(now);
            });
        }
    }

    /// Changes the hub, and then wakes the affected streams.
    pub(super) fn change_hub(&mut self, machine: usize, change: impl FnOnce(&mut LocalHub)) {
        let now = self.now();
        let state = &mut self.machines[machine];
        let life = state.life;
        let Some(process) = &mut state.process else { return };
        let local = &mut process.watches;
        change(local);
        let has_new_keys = local.update_feed();
        local.rest();
        let queries: Vec<_> = std::iter::from_fn(|| local.hub.next_query()).collect();
        let woken = local.hub.take_woken();
        let due = local.hub.next_deadline().map(|deadline| state.clock.when(deadline).max(now + 1));
        if let Some(due) = due.filter(|due| *due < local.tick_at) {
            local.tick_at = due;
            self.schedule.at(due, SimEvent::Watch(WatchStep::Tick { machine, life, at: due }));
        }
        for stream in woken {
            self.pump_soon(machine, stream, 0);
        }
        if has_new_keys {
            self.plan_soon(machine);
        }
        if !queries.is_empty() {
            self.send_queries(machine, queries);
        }
    }

    /// Schedules the stream's next response after `pause`.
    pub(super) fn pump_soon(&mut self, machine: usize, stream: StreamId, pause: u64) {
        let life = self.machines[machine].life;
        let Some(process) = &mut self.machines[machine].process else { return };
        let Some(client_stream) =
            process.watches.streams.get_mut(&stream).filter(|client_stream| !client_stream.is_pumping)
        else {
            return;
        };
        client_stream.is_pumping = true;
        self.after(pause + 5, WatchStep::Pump { machine, life, stream });
    }

    fn pump_watch(&mut self, machine: usize, stream: StreamId) {
        let now = self.now();
        let life = self.machines[machine].life;
        let Some(process) = &mut self.machines[machine].process else { return };
        let local = &mut process.watches;
        let Some(client_stream) = local.streams.get_mut(&stream) else { return };
        client_stream.is_pumping = false;
        let client = client_stream.client;
        match local.hub.next(stream) {
            Next::Response(response) => {
                let at = (now + self.watches.between(client, 50, 400)).max(client_stream.arrives_at + 1);
                client_stream.arrives_at = at;
                let response = Box::new(response);
                self.schedule.at(at, SimEvent::Watch(WatchStep::Deliver { client, stream, response }));
                let pause = self.watches.pace_us(client);
                self.pump_soon(machine, stream, pause);
            }
            Next::Read(read) => {
                let delay = if self.config.is_timed { 0 } else { self.watches.read_us(client) };
                self.after(delay, WatchStep::Read { machine, life, stream, read: Box::new(read) });
                self.pump_soon(machine, stream, 0);
            }
            Next::Yield => self.pump_soon(machine, stream, 100),
            Next::Wait => {}
        }
        // Taking a response may have changed which streams wait.
        self.change_hub(machine, |_| {});
    }

    fn read_watch_page(&mut self, machine: usize, stream: StreamId, read: PageRead) {
        if self.has_feed(machine) {
            return self.fetch_history(machine, stream, read);
        }
        let process = self.machines[machine].process.as_ref().expect("a machine that reads history is running");
        let page = match read.read_joined(self.stores_of(machine, &read.source), &process.watches.feed.event_cache) {
            Ok(page) => page,
            Err(ReadError::Fault(fault)) => return self.stop(machine, &fault),
            Err(ReadError::Reject(reject)) => {
                let detail = format!("history from {} was refused: {reject}", read.query.from);
                return self.fail(FailureKind::Answers, detail);
            }
        };
        self.return_page(machine, stream, read.watcher, page);
    }

    /// Passes a page of history to the hub after a delay.
    pub(super) fn return_page(&mut self, machine: usize, stream: StreamId, watcher: WatcherId, page: Page) {
        self.counters.count(Counter::WatchPages);
        let (life, page) = (self.machines[machine].life, Box::new(page));
        let delay = log_uniform(&mut self.random.host, 20, if self.config.is_timed { 300 } else { 10_000 });
        self.after(delay, WatchStep::Page { machine, life, stream, watcher, page });
    }
}

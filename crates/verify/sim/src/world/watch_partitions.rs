//! The read barriers of a node's watch hub in a partitioned cluster. As in the server, they determine the revision up
//! to which partitions are complete, and the revision at which a new watch starts.
//!
//! Invariant: the hub receives a barrier's result after every step that was published before it. The requests of a
//! stream are served in order.

use base::{Fault, GroupId, Revision};
use mvcc::{Span, State, View};
use node::{Event, Request, Response, Ticket};
use procedures::remote::feed::{Barrier, Rerouting};
use procedures::routing::Routing;
use watch_hub::{Create, Query, Source, StreamId};

use super::World;
use super::clients::{Call, Caller};
use crate::counters::Counter;
use crate::report::FailureKind;
use crate::watches::WatchRequest;

/// What the hub waits for.
pub(crate) enum HubRequest {
    Query(Query),
    /// The current revision, for a watch without a start revision, or for any watch on a node with a feed.
    Present(StreamId, Create),
    /// A read barrier of a partition, for the feed calls that the node serves.
    Barrier(Barrier),
}

impl World<'_> {
    /// The live partitions, as a machine knows them.
    pub(super) fn partitions(&self, machine: usize) -> Vec<GroupId> {
        self.machines[machine].routes().partitions().collect()
    }

    /// The partitions that hold these keys, as a machine knows them.
    pub(super) fn source_of(&self, machine: usize, span: &Span) -> Source {
        self.machines[machine].routes().routing().source_of(span, Revision(0))
    }

    pub(super) fn stores_of(&self, machine: usize, source: &Source) -> Vec<Box<dyn View>> {
        let groups = source.groups(&self.partitions(machine));
        groups.into_iter().map(|group| self.machines[machine].view(group)).collect()
    }

    /// The newest revision in any store of a source, and the highest floor. As in the server, a node with a feed knows
    /// only some recent revision.
    pub(super) fn state_of(&self, machine: usize, source: &Source) -> Result<State, Fault> {
        if self.has_feed(machine) {
            return Ok(State { revision: self.known_revision(machine), ..State::FRESH });
        }
        mvcc::newest_state(&self.stores_of(machine, source))
    }

    fn known_revision(&self, machine: usize) -> Revision {
        let newest = self.machines[machine].process.as_ref().map(|process| process.freshness.newest());
        newest.unwrap_or_default().max(State::FRESH.revision)
    }

    /// Continues the watches and the waiting contenders of a machine that has followed splits or merges.
    pub(super) fn reroute_watches(&mut self, machine: usize, before: &Routing) {
        let (routes, known) = (self.machines[machine].routes(), self.known_revision(machine));
        self.change_hub(machine, |local| {
            if !local.feed.is_enabled {
                local.enable_feed();
            }
            local.take_steps();
            let rerouting = Rerouting { before, after: routes.routing() };
            local.feed.feed.borrow_mut().switch(&rerouting, known, &mut [(0, &mut local.hub)]);
        });
        self.subscribe_contenders(machine);
        self.plan_soon(machine);
    }

    /// Serves a request of a stream, or queues it behind one that waits for a read barrier.
    pub(super) fn watch_request(&mut self, machine: usize, client: usize, stream: StreamId, request: WatchRequest) {
        let is_partitioned = self.machines[machine].is_partitioned();
        let Some(process) = &mut self.machines[machine].process else { return };
        if request != WatchRequest::Close
            && let Some(on) = process.watches.streams.get_mut(&stream).filter(|on| on.is_querying)
        {
            return on.waiting.push_back(request);
        }
        let has_feed = process.watches.feed.is_enabled;
        match request {
            WatchRequest::Create(create) if has_feed || (create.start.0 == 0 && is_partitioned) => {
                if let Some(on) = process.watches.streams.get_mut(&stream) {
                    on.is_querying = true;
                    self.send_for_hub(machine, HubRequest::Present(stream, create), Vec::new());
                }
            }
            WatchRequest::Create(create) => self.create_watch(machine, stream, &create, None),
            request => self.serve_watch(machine, client, stream, request),
        }
    }

    /// Creates a watch. One without a start revision receives the events after `present`.
    pub(super) fn create_watch(
        &mut self,
        machine: usize,
        stream: StreamId,
        create: &Create,
        present: Option<Revision>,
    ) {
        let key = if create.key.is_empty() { vec![0].into() } else { create.key.clone() };
        let source = self.source_of(machine, &Span::new(&key, &create.range_end));
        // The node may have started with a sealed replica.
        self.enable_feed_if_sealed(machine);
        match self.state_of(machine, &source) {
            Ok(state) => self.change_hub(machine, |local| {
                local.want();
                local.hub.create_in(&source, stream, create, &state, present.unwrap_or(state.revision));
            }),
            Err(fault) => return self.stop(machine, &fault),
        }
        self.pump_soon(machine, stream, 0);
    }

    pub(super) fn send_queries(&mut self, machine: usize, queries: Vec<Query>) {
        let all = self.partitions(machine);
        for query in queries {
            // With a feed, the holders settle the partitions once the oracle has responded.
            let groups = if self.has_feed(machine) { Vec::new() } else { query.groups(&all) };
            self.send_for_hub(machine, HubRequest::Query(query), groups);
        }
    }

    pub(super) fn send_for_hub(&mut self, machine: usize, request: HubRequest, groups: Vec<GroupId>) {
        let (ticket, life) = (self.ticket(), self.machines[machine].life);
        let barrier = if let HubRequest::Barrier(barrier) = &request { Some(barrier) } else { None };
        let keys = barrier.and_then(Barrier::keys);
        let grants = barrier.and_then(|barrier| barrier.grants.clone());
        match &grants {
            Some(grants) => self.revisions.on_read_at(ticket, grants.revision()),
            None => self.revisions.on_read(ticket),
        }
        self.clients
            .calls
            .insert(ticket, Call { caller: Caller::Hub, machine, life, group: GroupId::META, read: None });
        self.hub_requests.insert(ticket, (request, groups.clone()));
        let wants_grants = groups.is_empty() && self.has_feed(machine);
        let request = if wants_grants { Request::ReadGrants } else { Request::barrier(groups, keys, grants) };
        self.notify(machine, Event::Request(Ticket(ticket), request));
    }

    /// Handles the result of a hub's read barrier, which may have failed.
    pub(super) fn on_hub_response(&mut self, machine: usize, ticket: Ticket, response: &Response) {
        self.clients.calls.remove(&ticket.0);
        let Some((request, groups)) = self.hub_requests.remove(&ticket.0) else { return };
        if let (Response::Granted(_, grants), Some(local)) = (response, self.local_feed(machine)) {
            local.feed.borrow_mut().learn_grants((**grants).clone());
        }
        let revision = match response {
            Response::ReadReadyAt(revision) | Response::Granted(revision, _) => Some(*revision),
            _ => None,
        };
        let now = self.now();
        self.trace.note(now, 53, || format!("n{}'s watches: {groups:?} are settled at {revision:?}", machine + 1));
        if let Some(revision) = revision {
            let result = self.revisions.read(ticket.0, revision);
            self.check(FailureKind::Agreement, result);
            self.check_read(machine, &groups, revision);
        }
        if let Response::KeysReadyAt(revision, open) = response {
            let result = self.revisions.read(ticket.0, *revision);
            self.check(FailureKind::Agreement, result);
            self.check_keys_read(machine, &groups, *revision, open);
            self.counters.count(Counter::FeedsPassedTransactions);
        }
        match (request, revision) {
            (HubRequest::Query(query), Some(revision)) if self.has_feed(machine) => {
                self.settle_by_feed(machine, query, revision);
            }
            (HubRequest::Query(query), revision) => self.complete_query(machine, &query, revision),
            (HubRequest::Barrier(barrier), _) => self.feed_barrier_ended(machine, &barrier),
            (HubRequest::Present(stream, create), Some(revision)) => {
                self.create_watch(machine, stream, &create, Some(revision));
                self.resume_stream(machine, stream);
            }
            (present, None) => self.send_for_hub(machine, present, groups),
        }
    }

    /// Passes the result of a query to the hub, after the steps that precede it.
    pub(super) fn complete_query(&mut self, machine: usize, query: &Query, settled: Option<Revision>) {
        self.take_steps(machine);
        let now = self.machines[machine].clock.read(self.now());
        self.change_hub(machine, |local| local.hub.complete_query(query, settled, now));
    }

    /// Serves the requests that were queued behind a completed one.
    fn resume_stream(&mut self, machine: usize, stream: StreamId) {
        let on = |world: &mut Self| -> Option<(usize, WatchRequest)> {
            let streams = &mut world.machines[machine].process.as_mut()?.watches.streams;
            let on = streams.get_mut(&stream)?;
            Some((on.client, on.waiting.pop_front()?))
        };
        if let Some(process) = &mut self.machines[machine].process
            && let Some(waited) = process.watches.streams.get_mut(&stream)
        {
            waited.is_querying = false;
        }
        while let Some((client, request)) = on(self) {
            self.watch_request(machine, client, stream, request);
            let streams = self.machines[machine].process.as_ref().map(|process| &process.watches.streams);
            if streams.and_then(|streams| streams.get(&stream)).is_none_or(|on| on.is_querying) {
                return;
            }
        }
    }
}

//! Watch clients. Each has several watches on one stream, and resumes them on a new stream when that one breaks.
//!
//! Invariant: a client resumes after the last revision that it received, so its watches together must deliver every
//! event.

use std::collections::VecDeque;

use base::{NodeId, Prng, Revision};
use check::history::WatchBatch;
use mvcc::Event;
use watch_hub::{Create, Response, ResponseKind, StreamId};

use crate::config::Config;
use crate::history_check::event;
use crate::random::{between, log_uniform, percent, pick, stream};
use crate::workload::{BANK, KEYS_MAX, key_bytes, prefix_end};

/// Watches of one client at a time.
const WATCHES_MAX: usize = 5;

/// One watch from its creation to its end, and what it delivered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchRecord {
    /// The client.
    pub client: u64,
    /// The node that served the watch.
    pub node: NodeId,
    /// The stream.
    pub connection: u64,
    /// The world time of the request.
    pub invoked: u64,
    /// When it ended for its client.
    pub returned: Option<u64>,
    /// The request.
    pub create: Create,
    /// Why the watch was refused, if it was.
    pub refused: Option<String>,
    /// The responses that were delivered.
    pub batches: Vec<WatchBatch>,
}

/// A request on a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum WatchRequest {
    Open,
    Create(Create),
    Cancel(i64),
    Progress,
    Close,
}

/// What a client does next.
pub(crate) enum Action {
    Nothing,
    Send(WatchRequest),
    /// Reconnects to another node.
    Move,
}

/// A watch, as its client sees it.
struct Watched {
    record: usize,
    /// Its number on the stream, once that is known.
    id: Option<i64>,
    create: Create,
    /// The first revision that has not been delivered; 0 when it is not known.
    next: i64,
}

/// A client with one stream of watches.
struct WatchClient {
    prng: Prng,
    node: NodeId,
    stream: Option<StreamId>,
    watches: Vec<Watched>,
    /// Pending create requests, in the order of their responses.
    pending: VecDeque<usize>,
    /// Watches that were cancelled by a compaction, to be restarted at the compaction revision.
    again: Vec<Create>,
    is_slow: bool,
    /// The highest revision that it has received.
    seen: i64,
    /// The highest revision of a progress notification for all its watches.
    progress_revision: i64,
    sent_until: u64,
}

/// All watch clients, and the responses that they received.
pub(crate) struct WatchClients {
    clients: Vec<WatchClient>,
    next_stream: u64,
    nodes: u64,
    pub(crate) records: Vec<WatchRecord>,
}

impl WatchClients {
    pub(crate) fn new(config: &Config) -> Self {
        let (seed, nodes) = (config.seed, config.nodes);
        // Watches are checked against the writes of clients, which an import does not have.
        let count = if config.imports { 0 } else { between(&mut stream(seed, 22), 1, 3) };
        let client = |number| {
            let mut prng = stream(seed, 30 + number);
            WatchClient {
                node: NodeId(between(&mut prng, 1, nodes)),
                is_slow: percent(&mut prng, 20) && !config.is_timed,
                prng,
                stream: None,
                watches: Vec::new(),
                pending: VecDeque::new(),
                again: Vec::new(),
                seen: 0,
                progress_revision: 0,
                sent_until: 0,
            }
        };
        Self { clients: (0..count).map(client).collect(), next_stream: 1, nodes, records: Vec::new() }
    }

    pub(crate) fn count(&self) -> usize {
        self.clients.len()
    }

    pub(crate) fn node(&self, client: usize) -> NodeId {
        self.clients[client].node
    }

    pub(crate) fn stream(&self, client: usize) -> Option<StreamId> {
        self.clients[client].stream
    }

    /// Draws for one client.
    pub(crate) fn between(&mut self, client: usize, low: u64, high: u64) -> u64 {
        between(&mut self.clients[client].prng, low, high)
    }

    /// Time until the client takes the next response.
    pub(crate) fn pace_us(&mut self, client: usize) -> u64 {
        let is_slow = self.clients[client].is_slow;
        if is_slow { self.between(client, 50_000, 1_500_000) } else { self.between(client, 20, 300) }
    }

    /// Time until a page of history for the client is read.
    pub(crate) fn read_us(&mut self, client: usize) -> u64 {
        log_uniform(&mut self.clients[client].prng, 20, 10_000)
    }

    /// When a request of the client that is sent now arrives: requests do not overtake each other.
    pub(crate) fn arrival(&mut self, client: usize, now: u64) -> u64 {
        let at = (now + self.between(client, 50, 400)).max(self.clients[client].sent_until + 1);
        self.clients[client].sent_until = at;
        at
    }

    /// Opens a stream to a random node, and recreates all watches on it.
    pub(crate) fn dial(&mut self, client: usize, now: u64, to: impl Fn(NodeId, u64) -> NodeId) -> Vec<WatchRequest> {
        let id = StreamId(self.next_stream);
        self.next_stream += 1;
        let nodes = self.nodes;
        let state = &mut self.clients[client];
        state.stream = Some(id);
        state.node = to(NodeId(between(&mut state.prng, 1, nodes)), id.0);
        let again: Vec<Create> = std::mem::take(&mut state.watches).iter().map(Watched::again).collect();
        let mut requests = vec![WatchRequest::Open];
        for create in again {
            self.begin(client, create.clone(), now);
            requests.push(WatchRequest::Create(create));
        }
        requests
    }

    fn begin(&mut self, client: usize, create: Create, now: u64) {
        let state = &mut self.clients[client];
        state.pending.push_back(self.records.len());
        let next = create.start.0;
        state.watches.push(Watched { record: self.records.len(), id: None, create: create.clone(), next });
        let connection = state.stream.map_or(0, |stream| stream.0);
        self.records.push(WatchRecord {
            client: client as u64,
            node: state.node,
            connection,
            invoked: now,
            returned: None,
            create,
            refused: None,
            batches: Vec::new(),
        });
    }

    /// Records that the client's stream has broken.
    pub(crate) fn cut(&mut self, client: usize, now: u64) {
        let state = &mut self.clients[client];
        state.stream = None;
        state.pending.clear();
        for watch in &state.watches {
            self.records[watch.record].returned = Some(now);
        }
    }

    /// Draws the client's next action.
    pub(crate) fn act(&mut self, client: usize, now: u64) -> Action {
        let state = &mut self.clients[client];
        if state.stream.is_none() {
            return Action::Nothing;
        }
        if let Some(create) = state.again.pop() {
            self.begin(client, create.clone(), now);
            return Action::Send(WatchRequest::Create(create));
        }
        match state.prng.below(100) {
            0..35 if state.watches.len() < WATCHES_MAX => {
                let create = state.draw();
                self.begin(client, create.clone(), now);
                Action::Send(WatchRequest::Create(create))
            }
            35..50 => state.cancel_one(|_| true),
            50..80 => Action::Send(WatchRequest::Progress),
            80..88 => {
                state.is_slow = !state.is_slow;
                Action::Nothing
            }
            88..94 => Action::Move,
            _ => Action::Nothing,
        }
    }

    /// Draws a watch that starts at a revision, unless the client cannot take one.
    pub(crate) fn create_from(&mut self, client: usize, start: Revision, now: u64) -> Option<WatchRequest> {
        let state = self.clients.get_mut(client)?;
        if state.stream.is_none() || state.watches.len() >= WATCHES_MAX {
            return None;
        }
        let create = Create { start, ..state.draw() };
        self.begin(client, create.clone(), now);
        Some(WatchRequest::Create(create))
    }

    /// The client's next action after the last write, until it has all events up to `last`.
    pub(crate) fn finish(&mut self, client: usize, last: Revision) -> Action {
        let state = &mut self.clients[client];
        state.is_slow = false;
        if state.stream.is_none() || state.has_everything(last) {
            return Action::Nothing;
        }
        match state.cancel_one(|watch| watch.create.start > last) {
            Action::Nothing => Action::Send(WatchRequest::Progress),
            act => act,
        }
    }

    /// A client without a progress notification up to `last`, if any.
    pub(crate) fn behind(&self, last: Revision) -> Option<usize> {
        self.clients.iter().position(|client| !client.has_everything(last))
    }

    /// A response arrives.
    pub(crate) fn on_response(&mut self, client: usize, now: u64, response: &Response) {
        let state = &mut self.clients[client];
        state.seen = state.seen.max(response.revision.0);
        let batch = WatchBatch { at: now * 1000, revision: response.revision.0, ..WatchBatch::default() };
        match &response.kind {
            ResponseKind::Created => {
                let Some(record) = state.pending.pop_front() else { return };
                self.records[record].batches.push(WatchBatch { created: true, ..batch });
                if let Some(watch) = state.watches.iter_mut().find(|watch| watch.record == record) {
                    watch.id = Some(response.id);
                    watch.next = if watch.next == 0 { response.revision.0 + 1 } else { watch.next };
                }
            }
            ResponseKind::Refused(refused) => {
                let Some(record) = state.pending.pop_front() else { return };
                self.records[record].refused = Some(format!("{refused:?}"));
                self.end(client, record, now);
            }
            ResponseKind::Cancelled | ResponseKind::Forbidden => {
                if let Some(record) = state.find(response.id) {
                    self.end(client, record, now);
                }
            }
            ResponseKind::Compacted(floor) => {
                let Some(record) = state.find(response.id) else { return };
                self.records[record].batches.push(WatchBatch { compact_revision: floor.0, ..batch });
                let everything = Create { key: "".into(), range_end: "\0".into(), ..Create::default() };
                state.again.push(Create { start: *floor, ..everything });
                self.end(client, record, now);
            }
            ResponseKind::Events { events, .. } => {
                let Some(record) = state.find(response.id) else { return };
                let last = events.last().map_or(0, |event| event.kv.mod_revision.0);
                state.reached(record, last);
                let events = events.iter().map(|one: &Event| event(one)).collect();
                self.records[record].batches.push(WatchBatch { events, ..batch });
            }
            ResponseKind::Progress => {
                let all = response.id < 0;
                let whom = |watch: &&Watched| watch.id.is_some() && (all || watch.id == Some(response.id));
                let records: Vec<usize> = state.watches.iter().filter(whom).map(|watch| watch.record).collect();
                for record in records {
                    state.reached(record, response.revision.0);
                    self.records[record].batches.push(batch.clone());
                }
                if all && state.pending.is_empty() {
                    state.progress_revision = state.progress_revision.max(response.revision.0);
                }
            }
        }
    }

    fn end(&mut self, client: usize, record: usize, now: u64) {
        self.records[record].returned = Some(now);
        self.clients[client].watches.retain(|watch| watch.record != record);
    }
}

impl Watched {
    /// The request that resumes this watch. A watch without a start revision starts over if it was never confirmed.
    fn again(&self) -> Create {
        Create { start: Revision(self.next), ..self.create.clone() }
    }
}

impl WatchClient {
    fn find(&self, id: i64) -> Option<usize> {
        self.watches.iter().find(|watch| watch.id == Some(id)).map(|watch| watch.record)
    }

    /// Everything up to a revision was delivered.
    fn reached(&mut self, record: usize, revision: i64) {
        if let Some(watch) = self.watches.iter_mut().find(|watch| watch.record == record) {
            watch.next = watch.next.max(revision + 1);
        }
    }

    fn has_everything(&self, last: Revision) -> bool {
        self.pending.is_empty() && (self.watches.is_empty() || self.progress_revision >= last.0)
    }

    fn cancel_one(&mut self, which: impl Fn(&Watched) -> bool) -> Action {
        let ids: Vec<i64> = self.watches.iter().filter(|watch| which(watch)).filter_map(|watch| watch.id).collect();
        if ids.is_empty() { Action::Nothing } else { Action::Send(WatchRequest::Cancel(*pick(&mut self.prng, &ids))) }
    }

    /// Draws a key range and a start revision.
    fn draw(&mut self) -> Create {
        let prng = &mut self.prng;
        let key = prng.below(KEYS_MAX);
        let (key, range_end) = match prng.below(5) {
            0 => (key_bytes(0), String::new()),
            1 => (key_bytes(key), String::new()),
            2 => (key_bytes(key), key_bytes(key + 1 + prng.below(KEYS_MAX))),
            3 => (BANK.to_owned(), prefix_end(BANK)),
            _ => (String::new(), "\0".to_owned()),
        };
        let start = match prng.below(5) {
            0..2 => 0,
            2..4 => (self.seen - prng.below(150) as i64).max(1),
            _ => self.seen + 1 + prng.below(20) as i64,
        };
        Create {
            id: 0,
            key: key.into(),
            range_end: range_end.into(),
            start: Revision(start),
            skip_puts: percent(prng, 15),
            skip_deletes: percent(prng, 15),
            prev_kv: percent(prng, 50),
            progress_notify: percent(prng, 40),
            fragment: false,
        }
    }
}

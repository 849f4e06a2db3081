//! Clients with watch streams, which receive responses at their own pace and record them for the predicates.

use std::collections::{BTreeMap, VecDeque};

use base::{Instant, Revision};
use bytes::Bytes;
use mvcc::Span;
use watch_hub::{Create, Hub, NO_WATCH, Next, PageRead, Response, ResponseKind, StreamId};

use crate::record::Record;

/// How often the hard parts were reached.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    pub(crate) responses: u64,
    pub(crate) pages: u64,
    pub(crate) compacted: u64,
    pub(crate) progress: u64,
    pub(crate) lost: u64,
    pub(crate) resumed: u64,
    pub(crate) fell_behind: u64,
    pub(crate) future: u64,
}

/// A stream and the client behind it.
#[derive(Default)]
pub(crate) struct Client {
    /// Records by the watch's number.
    pub(crate) watches: BTreeMap<i64, usize>,
    /// Creations whose response is still to come, in order.
    pub(crate) requested: VecDeque<Create>,
    /// The newest revision anywhere when it asked how far it is, for each time.
    requested_at: VecDeque<Revision>,
    /// One in this many steps it takes a response.
    pace: u64,
}

#[derive(Default)]
pub(crate) struct Clients {
    pub(crate) open: BTreeMap<StreamId, Client>,
    next_stream: u64,
    pub(crate) records: Vec<Record>,
}

impl Clients {
    pub(crate) fn connect(&mut self, hub: &mut Hub, pace: u64, now: Instant) -> StreamId {
        let stream = StreamId(self.next_stream);
        self.next_stream += 1;
        hub.open(stream, now);
        self.open.insert(stream, Client { pace, ..Client::default() });
        stream
    }

    pub(crate) fn paces(&self) -> Vec<(StreamId, u64)> {
        self.open.iter().map(|(stream, client)| (*stream, client.pace)).collect()
    }

    /// The client asks how far it is, while the newest revision anywhere is `now`.
    pub(crate) fn requests_progress(&mut self, stream: StreamId, now: Revision) {
        self.open.get_mut(&stream).unwrap().requested_at.push_back(now);
    }

    /// The watches that a client has to ask for again elsewhere, to continue behind the last event it got.
    pub(crate) fn resumed(&self, client: &Client) -> Vec<Create> {
        let records = client.watches.values().map(|record| &self.records[*record]);
        let resumed = records.filter_map(|record| {
            let last = record.events().last()?.kv.mod_revision;
            Some(Create { id: 0, start: Revision(last.0 + 1), ..record.create.clone() })
        });
        resumed.collect()
    }

    /// Receives one response. Returns whether there was anything to do.
    pub(crate) fn take_one(
        &mut self,
        hub: &mut Hub,
        stream: StreamId,
        reads: &mut Vec<(StreamId, PageRead)>,
        seen: &mut Seen,
    ) -> bool {
        for _ in 0..100 {
            match hub.next(stream) {
                Next::Response(response) => {
                    self.receive(stream, response, seen);
                    return true;
                }
                Next::Read(read) => reads.push((stream, read)),
                Next::Yield => return true,
                Next::Wait => return false,
            }
        }
        panic!("the stream asks for reads without end");
    }

    /// All clients take what there is. Returns whether there was anything.
    pub(crate) fn take_all(&mut self, hub: &mut Hub, reads: &mut Vec<(StreamId, PageRead)>, seen: &mut Seen) -> bool {
        let mut busy = false;
        for (stream, _) in self.paces() {
            while self.take_one(hub, stream, reads, seen) {
                busy = true;
            }
        }
        busy
    }

    fn receive(&mut self, stream: StreamId, response: Response, seen: &mut Seen) {
        let client = self.open.get_mut(&stream).unwrap();
        match &response.kind {
            ResponseKind::Created => {
                let create = client.requested.pop_front().unwrap();
                let start = if create.start.0 == 0 { Revision(response.revision.0 + 1) } else { create.start };
                let key = if create.key.is_empty() { Bytes::from_static(b"\0") } else { create.key.clone() };
                let span = Span::new(&key, &create.range_end);
                client.watches.insert(response.id, self.records.len());
                let (messages, requested_at) = (Vec::new(), Revision(0));
                self.records.push(Record { create, span, start, messages, requested_at, complete: false });
            }
            ResponseKind::Refused(_) => {
                assert_eq!(response.id, NO_WATCH);
                client.requested.pop_front().unwrap();
                return;
            }
            ResponseKind::Events { .. } => seen.responses += 1,
            ResponseKind::Progress => {
                seen.progress += 1;
                if response.id == NO_WATCH {
                    let requested_at = client.requested_at.pop_front().expect("it has asked");
                    client.watches.values().for_each(|record| self.records[*record].requested_at = requested_at);
                }
            }
            ResponseKind::Compacted(_) => seen.compacted += 1,
            ResponseKind::Cancelled | ResponseKind::Forbidden => {}
        }
        let concerned: Vec<_> = match response.id {
            NO_WATCH => client.watches.values().copied().collect(),
            id => vec![client.watches[&id]],
        };
        if matches!(response.kind, ResponseKind::Cancelled | ResponseKind::Forbidden | ResponseKind::Compacted(_)) {
            client.watches.remove(&response.id);
        }
        for record in concerned {
            self.records[record].messages.push((response.revision, response.kind.clone()));
        }
    }

    /// Closes all drained streams, and checks that no record is incomplete and nothing is leaked.
    pub(crate) fn leave_complete(&mut self, hub: &mut Hub) {
        for record in self.open.values().flat_map(|client| client.watches.values()) {
            self.records[*record].complete = true;
        }
        let counts = hub.counts();
        assert_eq!((counts.pending, counts.slow_watchers), (0, 0), "everybody has everything: {counts:?}");
        for stream in std::mem::take(&mut self.open).into_keys() {
            hub.close(stream);
        }
        let counts = hub.counts();
        assert_eq!((counts.watchers, counts.streams), (0, 0), "nothing stays behind: {counts:?}");
    }
}

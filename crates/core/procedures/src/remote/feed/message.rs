//! The bodies of feed calls and of their replies. The layout is in `docs/formats/remote-calls.md`.
//!
//! Invariant: decoding never panics. The changes of a decoded response are in ascending order within their interval,
//! and no revision is so large that arithmetic on it could overflow.

use base::codec::put_list;
use base::{Code, DecodeError, Reader, Revision, codec, put};
use bytes::Bytes;
use mvcc::{Change, Event, EventBudget, EventKind, EventQuery, KeyValue};

use super::filter::Filter;

const REVISION_MAX: i64 = i64::MAX - 16;

/// The cursor of a partition that has not been fetched yet. The holder responds with a gap up to its own revision.
pub(super) const NO_CURSOR: Revision = Revision(0);

/// A request to a holder. The call names the partitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Request {
    /// The changes that pass a filter, with one cursor for each partition of the call.
    Fetch(Filter, Vec<Cursor>),
    History(History),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Cursor {
    /// The changes up to this revision have been received.
    pub(super) after: Revision,
    /// If this is above `after`, the holder responds once the partition is complete up to it, even without changes.
    pub(super) settle_at: Revision,
}

/// A request for one page of history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct History {
    pub(super) query: EventQuery,
    /// The last revision of interest.
    pub(super) until: Revision,
    pub(super) budget: EventBudget,
    /// The holder withholds a revision that deletes more values than this. `None` if the caller reserves no memory.
    pub(super) deleted_bytes_max: Option<usize>,
}

/// A holder's response, with one part for each partition of the call. In a page of history, a gap means that the page
/// is compacted, and ends just below the floor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Response {
    /// The number of the newest partition rule that the holder has applied.
    pub(super) rules: u32,
    /// Whether authentication is enabled, as far as the holder knows.
    pub(super) checks_permissions: bool,
    pub(super) parts: Vec<Part>,
}

/// The changes of one partition above `after`, up to and including `through`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Part {
    pub(super) after: Revision,
    pub(super) through: Revision,
    /// `None` is a gap: the holder does not report what has changed.
    pub(super) changes: Option<Vec<Change>>,
    /// The replica may not advance, so another holder should be tried.
    pub(super) is_stalled: bool,
    /// The replica has applied nothing above `through`, so only a command with a higher revision can change it.
    pub(super) is_drained: bool,
    /// The size of the values that the first revision of a page deletes in this partition, if that is withheld.
    pub(super) withheld_bytes: Option<usize>,
}

impl Part {
    pub(super) const fn empty(after: Revision) -> Self {
        Self {
            after,
            through: after,
            changes: Some(Vec::new()),
            is_stalled: false,
            is_drained: false,
            withheld_bytes: None,
        }
    }

    /// Whether it has changes, or is a gap.
    pub(super) fn has_news(&self) -> bool {
        self.changes.as_ref().is_none_or(|changes| !changes.is_empty())
    }
}

/// The memory that a change takes, roughly.
pub(super) fn size_of_change(change: &Change) -> usize {
    let pairs = change.events.iter().flat_map(|event| std::iter::once(&event.kv).chain(&event.prev_kv));
    pairs.map(|pair| size_of::<KeyValue>() + pair.key.len() + pair.value.len()).sum()
}

/// The size of each previous value of the deletes in a change.
pub(super) fn deleted_sizes(change: &Change) -> impl Iterator<Item = usize> {
    change.events.iter().filter_map(Event::deleted_value_bytes)
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        codec::decode(input, "end of feed request")
    }
}

impl Response {
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        codec::decode(input, "end of feed response")
    }
}

codec!(enum Request {
    1 => Fetch(filter, cursors),
    2 => History(history),
});
codec!(
    struct Cursor {
        after: read_revision,
        settle_at: read_revision,
    }
);
codec!(struct Response { rules, checks_permissions, parts });

impl Code for History {
    fn put(&self, out: &mut Vec<u8>) {
        let Self { query, until, budget, deleted_bytes_max } = self;
        let flags = [query.prev_kv, deleted_bytes_max.is_some()];
        put!(out, query.span, query.from, until, flags, budget.events_max, budget.bytes_max);
        if let Some(bytes) = deleted_bytes_max {
            bytes.put(out);
        }
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let span = reader.read("span")?;
        let (from, until) = (read_revision(reader, "first revision")?, read_revision(reader, "last revision")?);
        if from.0 == 0 || from > until {
            return Err(reader.error("revisions of a page"));
        }
        let [prev_kv, has_limit]: [bool; 2] = reader.read("flags of a page")?;
        let (events_max, bytes_max) = reader.read("size of a page")?;
        let budget = EventBudget { events_max, bytes_max };
        let deleted_bytes_max = has_limit.then(|| reader.read("limit of deleted values")).transpose()?;
        Ok(Self { query: EventQuery { span, from, prev_kv }, until, budget, deleted_bytes_max })
    }
}

impl Code for Part {
    fn put(&self, out: &mut Vec<u8>) {
        let flags = [self.changes.is_none(), self.is_stalled, self.is_drained, self.withheld_bytes.is_some()];
        put!(out, self.after, self.through, flags);
        if let Some(bytes) = self.withheld_bytes {
            bytes.put(out);
        }
        if let Some(changes) = &self.changes {
            put_list(out, changes, write_change);
        }
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let (after, through) = (read_revision(reader, "start of a part")?, read_revision(reader, "end of a part")?);
        let [is_gap, is_stalled, is_drained, withholds]: [bool; 4] = reader.read("flags of a part")?;
        let withheld_bytes = withholds.then(|| reader.read("size of deleted values")).transpose()?;
        let changes = if is_gap { None } else { Some(reader.list(read_change)?) };
        let mut last = after;
        let mut revisions = changes.iter().flatten().map(|change| change.revision);
        if !revisions.all(|revision| std::mem::replace(&mut last, revision) < revision) || last > through {
            return Err(reader.error("order of revisions"));
        }
        Ok(Self { after, through, changes, is_stalled, is_drained, withheld_bytes })
    }
}

fn read_revision(reader: &mut Reader, what: &'static str) -> Result<Revision, DecodeError> {
    reader.read_if(what, |revision: &Revision| (0..=REVISION_MAX).contains(&revision.0))
}

fn write_change(out: &mut Vec<u8>, change: &Change) {
    put!(out, change.revision, change.events.len());
    for event in &change.events {
        put!(out, [event.kind == EventKind::Delete, event.prev_kv.is_some()], event.kv);
        if let Some(previous) = &event.prev_kv {
            previous.put(out);
        }
    }
}

fn read_change(reader: &mut Reader) -> Result<Change, DecodeError> {
    let (revision, events) = (read_revision(reader, "revision of a change")?, reader.list(read_event)?);
    if events.is_empty() || events.iter().any(|event| event.kv.mod_revision != revision) {
        return Err(reader.error("events of a revision"));
    }
    Ok(Change { revision, events })
}

fn read_event(reader: &mut Reader) -> Result<Event, DecodeError> {
    let [is_delete, has_previous]: [bool; 2] = reader.read("flags of an event")?;
    let kind = if is_delete { EventKind::Delete } else { EventKind::Put };
    Ok(Event { kind, kv: reader.read("pair")?, prev_kv: has_previous.then(|| reader.read("pair")).transpose()? })
}

#[cfg(test)]
mod tests {
    use mvcc::Span;

    use super::*;

    fn requests() -> [(Request, &'static [u8]); 3] {
        let mut filter = Filter::default();
        filter.insert(&Span::Key("a".into()));
        filter.insert(&Span::From("c".into()));
        let fetch = Request::Fetch(filter, vec![Cursor { after: Revision(3), settle_at: Revision(5) }]);
        let query = EventQuery { span: Span::Range("a".into(), "b".into()), from: Revision(2), prev_kv: true };
        let budget = EventBudget { events_max: 7, bytes_max: 9 };
        let history = History { query, until: Revision(4), budget, deleted_bytes_max: None };
        let limited = History { deleted_bytes_max: Some(5), ..history.clone() };
        [
            (fetch, b"\x01\x02\x01a\x02a\0\x01c\x01\0\x01\x06\x0a"),
            (Request::History(history), b"\x02\x02\x01a\x01b\x04\x08\x01\x07\x09"),
            (Request::History(limited), b"\x02\x02\x01a\x01b\x04\x08\x03\x07\x09\x05"),
        ]
    }

    fn response() -> (Response, &'static [u8]) {
        let kv = KeyValue { key: "k".into(), mod_revision: Revision(4), ..KeyValue::default() };
        let prev_kv = Some(KeyValue { mod_revision: Revision(2), value: "v".into(), ..kv.clone() });
        let change = Change { revision: Revision(4), events: vec![Event { kind: EventKind::Delete, kv, prev_kv }] };
        let parts = vec![
            Part { through: Revision(5), changes: Some(vec![change]), ..Part::empty(Revision(3)) },
            Part { through: Revision(1), changes: None, is_stalled: true, ..Part::empty(NO_CURSOR) },
        ];
        let bytes = b"\x01\x01\x02\x06\x0a\0\x01\x08\x01\x03\x01k\0\x08\0\0\0\x01k\0\x04\0\0\x01v\0\x02\x03";
        (Response { rules: 1, checks_permissions: true, parts }, bytes)
    }

    #[test]
    fn messages_have_their_golden_bytes() {
        for (request, bytes) in requests() {
            assert_eq!(request.encode(), bytes);
            assert_eq!(Request::decode(bytes.into()), Ok(request));
        }
        let (response, bytes) = response();
        assert_eq!(response.encode(), bytes);
        assert_eq!(Response::decode(bytes.into()), Ok(response));
        let drained = Part { is_drained: true, ..Part::empty(Revision(3)) };
        assert_eq!(codec::encode(&drained), &b"\x06\x06\x04\0"[..]);
        let withheld = Part { withheld_bytes: Some(7), ..Part::empty(Revision(3)) };
        assert_eq!(codec::encode(&withheld), &b"\x06\x06\x08\x07\0"[..]);
    }

    #[test]
    fn damaged_messages_never_panic() {
        for bytes in requests().map(|(_, bytes)| bytes).into_iter().chain([response().1]) {
            for (at, byte) in (0..bytes.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let damaged = Bytes::from([&bytes[..at], &[byte], &bytes[at + 1..]].concat());
                drop((Request::decode(damaged.clone()), Response::decode(damaged)));
            }
        }
    }

    #[test]
    fn a_change_outside_its_interval_is_rejected() {
        for (after, through) in [(4, 5), (2, 3)] {
            let (mut response, _) = response();
            (response.parts[0].after, response.parts[0].through) = (Revision(after), Revision(through));
            assert!(Response::decode(response.encode()).is_err(), "after {after} through {through}");
        }
    }
}

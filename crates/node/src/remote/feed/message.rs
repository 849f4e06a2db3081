//! The bodies of feed calls and of their replies. The layout is in `docs/formats/feed.md`.
//!
//! Invariant: decoding never panics. The changes of a decoded response are in ascending order within their interval,
//! and no revision is so large that arithmetic on it could overflow.

use base::codec::{put_bytes, put_varint, put_varint_signed};
use base::{DecodeError, Reader, Revision};
use bytes::Bytes;
use mvcc::model::outcome_codec::{read_kv, write_kv};
use mvcc::{Change, Event, EventBudget, EventKind, EventQuery, KeyValue, Span};

use super::filter::Filter;

const FETCH: u8 = 1;
const HISTORY: u8 = 2;

const KEY: u8 = 1;
const RANGE: u8 = 2;
const FROM: u8 = 3;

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
}

impl Part {
    pub(super) const fn empty(after: Revision) -> Self {
        Self { after, through: after, changes: Some(Vec::new()), is_stalled: false }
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

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(128);
        match self {
            Self::Fetch(filter, cursors) => {
                out.push(FETCH);
                filter.write(&mut out);
                put_varint(&mut out, cursors.len() as u64);
                for cursor in cursors {
                    put_varint_signed(&mut out, cursor.after.0);
                    put_varint_signed(&mut out, cursor.settle_at.0);
                }
            }
            Self::History(History { query, until, budget }) => {
                out.push(HISTORY);
                write_span(&mut out, &query.span);
                put_varint_signed(&mut out, query.from.0);
                put_varint_signed(&mut out, until.0);
                out.push(u8::from(query.prev_kv));
                put_varint(&mut out, budget.events_max as u64);
                put_varint(&mut out, budget.bytes_max as u64);
            }
        }
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(input);
        let request = match reader.u8("feed request kind")? {
            FETCH => Self::Fetch(Filter::read(&mut reader)?, reader.list(read_cursor)?),
            HISTORY => Self::History(read_history(&mut reader)?),
            _ => return Err(reader.error("feed request kind")),
        };
        reader.finish("end of feed request")?;
        Ok(request)
    }
}

impl Response {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(128);
        put_varint(&mut out, u64::from(self.rules));
        out.push(u8::from(self.checks_permissions));
        put_varint(&mut out, self.parts.len() as u64);
        for part in &self.parts {
            put_varint_signed(&mut out, part.after.0);
            put_varint_signed(&mut out, part.through.0);
            write_flags(&mut out, [part.changes.is_none(), part.is_stalled]);
            if let Some(changes) = &part.changes {
                put_varint(&mut out, changes.len() as u64);
                changes.iter().for_each(|change| write_change(&mut out, change));
            }
        }
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(input);
        let rules = u32::try_from(reader.varint("rule number")?).map_err(|_| reader.error("rule number"))?;
        let [checks_permissions, false] = read_flags(&mut reader)? else { return Err(reader.error("flags")) };
        let parts = reader.list(read_part)?;
        reader.finish("end of feed response")?;
        Ok(Self { rules, checks_permissions, parts })
    }
}

fn read_revision(reader: &mut Reader) -> Result<Revision, DecodeError> {
    match reader.varint_signed("revision")? {
        revision @ 0..=REVISION_MAX => Ok(Revision(revision)),
        _ => Err(reader.error("revision")),
    }
}

fn write_flags(out: &mut Vec<u8>, [first, second]: [bool; 2]) {
    out.push(u8::from(first) | (u8::from(second) << 1));
}

fn read_flags(reader: &mut Reader) -> Result<[bool; 2], DecodeError> {
    match reader.u8("flags")? {
        flags @ 0..=3 => Ok([flags & 1 != 0, flags & 2 != 0]),
        _ => Err(reader.error("flags")),
    }
}

fn read_cursor(reader: &mut Reader) -> Result<Cursor, DecodeError> {
    Ok(Cursor { after: read_revision(reader)?, settle_at: read_revision(reader)? })
}

fn write_span(out: &mut Vec<u8>, span: &Span) {
    let (kind, end) = match span {
        Span::Key(_) => (KEY, None),
        Span::Range(_, end) => (RANGE, Some(end)),
        Span::From(_) => (FROM, None),
    };
    out.push(kind);
    put_bytes(out, span.start());
    if let Some(end) = end {
        put_bytes(out, end);
    }
}

fn read_history(reader: &mut Reader) -> Result<History, DecodeError> {
    let span = match (reader.u8("span kind")?, reader.bytes("key")?) {
        (KEY, key) => Span::Key(key),
        (RANGE, start) => Span::Range(start, reader.bytes("end of a range")?),
        (FROM, start) => Span::From(start),
        _ => return Err(reader.error("span kind")),
    };
    let (from, until) = (read_revision(reader)?, read_revision(reader)?);
    if from.0 == 0 || from > until {
        return Err(reader.error("revisions of a page"));
    }
    let [prev_kv, false] = read_flags(reader)? else { return Err(reader.error("flags")) };
    let mut limit = || reader.varint("size of a page").map(|limit| usize::try_from(limit).unwrap_or(usize::MAX));
    let budget = EventBudget { events_max: limit()?, bytes_max: limit()? };
    Ok(History { query: EventQuery { span, from, prev_kv }, until, budget })
}

fn read_part(reader: &mut Reader) -> Result<Part, DecodeError> {
    let (after, through) = (read_revision(reader)?, read_revision(reader)?);
    let [is_gap, is_stalled] = read_flags(reader)?;
    let changes = if is_gap { None } else { Some(reader.list(read_change)?) };
    let mut last = after;
    let mut revisions = changes.iter().flatten().map(|change| change.revision);
    if !revisions.all(|revision| std::mem::replace(&mut last, revision) < revision) || last > through {
        return Err(reader.error("order of revisions"));
    }
    Ok(Part { after, through, changes, is_stalled })
}

fn write_change(out: &mut Vec<u8>, change: &Change) {
    put_varint_signed(out, change.revision.0);
    put_varint(out, change.events.len() as u64);
    for event in &change.events {
        write_flags(out, [event.kind == EventKind::Delete, event.prev_kv.is_some()]);
        write_kv(out, &event.kv);
        if let Some(previous) = &event.prev_kv {
            write_kv(out, previous);
        }
    }
}

fn read_change(reader: &mut Reader) -> Result<Change, DecodeError> {
    let (revision, events) = (read_revision(reader)?, reader.list(read_event)?);
    if events.is_empty() || events.iter().any(|event| event.kv.mod_revision != revision) {
        return Err(reader.error("events of a revision"));
    }
    Ok(Change { revision, events })
}

fn read_event(reader: &mut Reader) -> Result<Event, DecodeError> {
    let [is_delete, has_previous] = read_flags(reader)?;
    let kind = if is_delete { EventKind::Delete } else { EventKind::Put };
    Ok(Event { kind, kv: read_kv(reader)?, prev_kv: has_previous.then(|| read_kv(reader)).transpose()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests() -> [(Request, &'static [u8]); 2] {
        let mut filter = Filter::default();
        filter.insert(&Span::Key("a".into()));
        filter.insert(&Span::From("c".into()));
        let fetch = Request::Fetch(filter, vec![Cursor { after: Revision(3), settle_at: Revision(5) }]);
        let query = EventQuery { span: Span::Range("a".into(), "b".into()), from: Revision(2), prev_kv: true };
        let history = History { query, until: Revision(4), budget: EventBudget { events_max: 7, bytes_max: 9 } };
        [
            (fetch, b"\x01\x02\x01a\x02a\0\x01c\x01\0\x01\x06\x0a"),
            (Request::History(history), b"\x02\x02\x01a\x01b\x04\x08\x01\x07\x09"),
        ]
    }

    fn response() -> (Response, &'static [u8]) {
        let kv = KeyValue { key: "k".into(), mod_revision: Revision(4), ..KeyValue::default() };
        let prev_kv = Some(KeyValue { mod_revision: Revision(2), value: "v".into(), ..kv.clone() });
        let change = Change { revision: Revision(4), events: vec![Event { kind: EventKind::Delete, kv, prev_kv }] };
        let parts = vec![
            Part { after: Revision(3), through: Revision(5), changes: Some(vec![change]), is_stalled: false },
            Part { after: NO_CURSOR, through: Revision(1), changes: None, is_stalled: true },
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

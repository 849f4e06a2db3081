//! Lists the tasks of a queue by state, in pages whose cost does not depend on the backlog.
//!
//! Invariant: the keys of all states end in a position, so one cursor serves all their ranges in all lanes. A page
//! shows only IDs: [`TaskStatus::is_listed_at`] tells whether each still holds.

use bytes::Bytes;
use mvcc::{KeyValue, Op, RangeRequest, SortOrder, Txn, TxnResult};

use super::definition::Refusal;
use super::shared_claim;
use super::status::TaskStatus;
use crate::keys::{self, Group, LaneKeys};
use crate::record::{Holder, JobRecord, decode};
use crate::{batch, txn};

/// A page ends with the key that reaches this many tasks.
const PAGE_TASKS: usize = 64;
/// The fewest keys that are read of each range, however many lanes there are.
const RANGE_KEYS_MIN: usize = 8;
/// A longer cursor cannot be the end of a key.
const CURSOR_BYTES_MAX: usize = 256;

/// The tasks in one state, or in any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    /// Any state.
    All,
    /// Due, and waiting for a worker or a key.
    Ready,
    /// Not due yet.
    Delayed,
    /// The delayed ones that have used up an attempt.
    Retrying,
    /// Held by a worker.
    Running,
    /// Finished with a result.
    Committed,
    /// Failed permanently.
    Failed,
    /// Finished on request.
    Cancelled,
}

/// The keys with one prefix that a selection covers.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) prefix: Bytes,
    pub(super) from: Bytes,
    pub(super) end: Bytes,
}

impl Selection {
    /// Parses the name of a state, or an empty one for all.
    ///
    /// # Errors
    /// There is no such state.
    pub fn parse(name: &str) -> Result<Self, Refusal> {
        Ok(match name {
            "" => Self::All,
            "ready" => Self::Ready,
            "delayed" => Self::Delayed,
            "retrying" => Self::Retrying,
            "running" => Self::Running,
            "committed" => Self::Committed,
            "failed" => Self::Failed,
            "cancelled" => Self::Cancelled,
            _ => {
                let states = "ready, delayed, retrying, running, committed, failed or cancelled";
                return Err(Refusal::Invalid(format!("a task has no state {name:?}: use {states}")));
            }
        })
    }

    /// Whether a task belongs to it now.
    #[must_use]
    pub fn includes(self, task: &TaskStatus, now_ms: u64) -> bool {
        let state = match self {
            Self::All => return true,
            Self::Retrying => return task.is_retrying(now_ms),
            Self::Ready => Group::Ready,
            Self::Delayed => Group::Delayed,
            Self::Running => Group::Running,
            Self::Committed => Group::Committed,
            Self::Failed => Group::Failed,
            Self::Cancelled => Group::Cancelled,
        };
        task.state(now_ms) == state
    }

    pub(super) fn spans(self, lane: &LaneKeys, now_ms: u64) -> Vec<Span> {
        let whole = |prefix: Bytes| Span { from: prefix.clone(), end: txn::end_of(&prefix), prefix };
        let of = |group| whole(lane.group(group));
        let next_ms = now_ms.saturating_add(1);
        let future = lane.queued(Group::Delayed, next_ms, "");
        match self {
            Self::All => {
                let lists = [lane.shared_claims(), lane.committed_lists()];
                Group::ALL.into_iter().map(of).chain(lists.map(whole)).collect()
            }
            Self::Ready => vec![of(Group::Ready), of(Group::Blocked), Span { end: future, ..of(Group::Delayed) }],
            Self::Delayed => vec![Span { from: future, ..of(Group::Delayed) }],
            Self::Retrying => vec![Span { from: lane.retrying(next_ms, ""), ..whole(lane.all_retrying()) }],
            Self::Running => vec![of(Group::Running), whole(lane.shared_claims())],
            Self::Committed => vec![of(Group::Committed), whole(lane.committed_lists())],
            Self::Failed => vec![of(Group::Failed)],
            Self::Cancelled => vec![of(Group::Cancelled)],
        }
    }
}

/// The read of one page.
#[derive(Debug)]
pub struct Listing {
    lanes: Vec<(LaneKeys, Vec<Span>)>,
    is_reverse: bool,
}

/// A task on a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// Its ID.
    pub id: String,
    /// The key that names it.
    pub key: Bytes,
    /// Continues after all tasks of that key.
    pub cursor: Bytes,
}

/// The tasks of one page.
#[derive(Debug, Default)]
pub struct Page {
    /// In the order of their cursors.
    pub tasks: Vec<Listed>,
    /// Empty after the last page.
    pub next_cursor: Bytes,
}

impl Listing {
    /// The page after `cursor`, or the first one if that is empty.
    ///
    /// # Errors
    /// The cursor is not from a page.
    pub fn new(
        record: &JobRecord,
        selection: Selection,
        cursor: &[u8],
        is_reverse: bool,
        now_ms: u64,
    ) -> Result<Self, Refusal> {
        // Every position begins with at least this many digits.
        let is_position = cursor.first_chunk::<8>().is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
        if cursor.len() > CURSOR_BYTES_MAX || !(cursor.is_empty() || is_position) {
            return Err(Refusal::Invalid("the page token is not from this queue: start without one".to_owned()));
        }
        let rest = |mut span: Span| {
            if !cursor.is_empty() && is_reverse {
                span.end = span.end.min([&span.prefix, cursor].concat().into());
            } else if !cursor.is_empty() {
                span.from = span.from.max([&span.prefix, cursor, &[0]].concat().into());
            }
            (span.from < span.end).then_some(span)
        };
        let with_spans = |lane: LaneKeys| {
            let spans = selection.spans(&lane, now_ms).into_iter().filter_map(rest).collect();
            (lane, spans)
        };
        Ok(Self { lanes: record.lane_keys().into_iter().map(with_spans).collect(), is_reverse })
    }

    /// What to read.
    #[must_use]
    pub fn request(&self) -> Txn {
        let limit = (PAGE_TASKS / self.lanes.len()).max(RANGE_KEYS_MIN);
        let sort_order = if self.is_reverse { SortOrder::Descend } else { SortOrder::None };
        let of_lane = |(lane, spans): &(LaneKeys, Vec<Span>)| {
            let with_ids = [lane.group(Group::Running), lane.shared_claims(), lane.committed_lists()];
            let read = |span: &Span| {
                let range = txn::uncounted(span.from.clone(), span.end.clone(), limit);
                Op::Range(RangeRequest { keys_only: !with_ids.contains(&span.prefix), sort_order, ..range })
            };
            Op::Txn(txn::always(spans.iter().map(read).collect()))
        };
        txn::always(self.lanes.iter().map(of_lane).collect())
    }

    /// Takes the response to [`Self::request`].
    #[must_use]
    pub fn read(self, result: TxnResult) -> Page {
        // Each key with its cursor, and whether its range has more.
        let mut found = Vec::new();
        for ((lane, spans), result) in self.lanes.iter().zip(batch::results(result)) {
            for (span, range) in spans.iter().zip(txn::ranges(result)) {
                let count = range.kvs.len();
                for (at, kv) in range.kvs.into_iter().enumerate() {
                    found.push((kv.key.slice(span.prefix.len()..), lane, kv, range.more && at + 1 == count));
                }
            }
        }
        found.sort_by(|one, other| if self.is_reverse { other.0.cmp(&one.0) } else { one.0.cmp(&other.0) });
        let mut page = Page::default();
        for (cursor, lane, kv, is_cut_off) in found {
            if !page.next_cursor.is_empty() && page.next_cursor != cursor {
                break;
            }
            let listed = |id| Listed { id, key: kv.key.clone(), cursor: cursor.clone() };
            page.tasks.extend(ids(lane, &kv, &cursor).into_iter().map(listed));
            if is_cut_off || page.tasks.len() >= PAGE_TASKS {
                page.next_cursor = cursor;
            }
        }
        page
    }
}

/// The tasks that a key names. The reaper reports a malformed claim.
fn ids(lane: &LaneKeys, kv: &KeyValue, end: &[u8]) -> Vec<String> {
    let id_of = |holder: Holder| holder.past.queued.map(|queued| queued.id).filter(|id| keys::is_id(id));
    if kv.key.starts_with(&lane.committed_lists()) {
        shared_claim::listed(kv).map(str::to_owned).collect()
    } else if kv.key.starts_with(&lane.shared_claims()) {
        shared_claim::read(kv).into_iter().flatten().filter_map(|run| id_of(run.holder)).collect()
    } else if kv.key.starts_with(&lane.group(Group::Running)) {
        decode(kv).into_iter().filter_map(id_of).collect()
    } else {
        std::str::from_utf8(end).ok().and_then(keys::read_position).map(|(_, id)| id).into_iter().collect()
    }
}

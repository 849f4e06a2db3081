//! Cancels or retries all tasks of a queue that are in one state, one page at a time.
//!
//! Invariant: each task is changed by a guarded step of its own, so a page may be repeated. Tasks that have changed
//! since the first page are left alone, or those that keep failing would be retried without end.

use base::Revision;
use bytes::Bytes;
use mvcc::{KeyValue, Op, RangeRequest, Txn, TxnResult};

use super::definition::Refusal;
use super::listing::{Selection, Span};
use super::status;
use crate::keys::LaneKeys;
use crate::record::JobRecord;
use crate::task::IdleTask;
use crate::txn;

/// The tasks that one page reads. Each may have a traceback.
const PAGE_TASKS: usize = 512;

/// What happens to the tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// They are cancelled.
    Cancel,
    /// They become ready, with all their attempts.
    Retry,
}

/// One page of a [`Change`].
#[derive(Debug)]
pub struct Page {
    change: Change,
    selection: Selection,
    lane: LaneKeys,
    span: Span,
    /// Where the next span begins, if there is one.
    next_span: Option<Bytes>,
    /// The revision of the first page, unless this is it.
    horizon: Option<Revision>,
}

/// The steps of a page.
#[derive(Debug)]
pub struct Steps {
    lane: LaneKeys,
    change: Change,
    selection: Selection,
    tasks: Vec<IdleTask>,
    /// The replacements that wait for the end of a run. They count as ready tasks.
    replacements: Vec<KeyValue>,
    read_at: Revision,
    /// The horizon and the next key, or empty after the last page.
    pub next_token: Bytes,
}

impl Change {
    /// The states whose keys are read.
    fn states(self, selection: Selection) -> Result<Vec<Selection>, Refusal> {
        use Selection::{All, Cancelled, Committed, Delayed, Failed, Ready, Retrying, Running};
        let refuse = |reason: &str| Err(Refusal::Invalid(reason.to_owned()));
        match (self, selection) {
            (Self::Cancel, All) => Ok(vec![Ready, Delayed, Failed]),
            // The marks of retries have no history.
            (_, Retrying) => Ok(vec![Delayed]),
            (_, Delayed | Failed) | (Self::Cancel, Ready) | (Self::Retry, Cancelled) => Ok(vec![selection]),
            (Self::Cancel, Running | Committed | Cancelled) => {
                refuse("only ready, delayed, retrying or failed tasks can be cancelled together")
            }
            (Self::Retry, All | Ready | Running | Committed) => {
                refuse("only delayed, retrying, failed or cancelled tasks can be retried: name one of these states")
            }
        }
    }
}

impl Page {
    /// The page that begins at `token`, or the first one if that is empty.
    ///
    /// # Errors
    /// Tasks in that state cannot be changed in this way, or the token is from another request.
    pub fn new(
        record: &JobRecord,
        change: Change,
        selection: Selection,
        token: &Bytes,
        now_ms: u64,
    ) -> Result<Self, Refusal> {
        let states = change.states(selection)?;
        let mut spans: Vec<(LaneKeys, Span)> = Vec::new();
        for lane in record.lane_keys() {
            for span in states.iter().flat_map(|state| state.spans(&lane, now_ms)) {
                match spans.last_mut() {
                    // A token must identify its span, whatever the time is.
                    Some((_, last)) if last.prefix == span.prefix => last.end = span.end,
                    _ => spans.push((lane.clone(), span)),
                }
            }
            if change == Change::Cancel && states.contains(&Selection::Ready) {
                let prefix = lane.replacement("");
                spans.push((lane, Span { from: prefix.clone(), end: txn::end_of(&prefix), prefix }));
            }
        }
        let resumed = token.split_first_chunk().map(|(horizon, key)| (Revision(i64::from_be_bytes(*horizon)), key));
        let mut spans = spans.into_iter();
        let found =
            spans.find(|(_, span)| token.is_empty() || resumed.is_some_and(|(_, key)| key.starts_with(&span.prefix)));
        let (lane, mut span) =
            found.ok_or(Refusal::Invalid("the page token is not from this queue: start without one".to_owned()))?;
        if let Some((_, key)) = resumed {
            span.from = token.slice_ref(key);
        }
        let next_span = spans.next().map(|(_, span)| span.from);
        Ok(Self { change, selection, lane, span, next_span, horizon: resumed.map(|(horizon, _)| horizon) })
    }

    /// Reads its tasks.
    #[must_use]
    pub fn request(&self) -> Txn {
        let range = txn::uncounted(self.span.from.clone(), self.span.end.clone(), PAGE_TASKS + 1);
        txn::always(vec![Op::Range(RangeRequest { keys_only: self.has_replacements(), ..range })])
    }

    fn has_replacements(&self) -> bool {
        self.span.prefix == self.lane.replacement("")
    }

    /// Takes the response to [`Self::request`].
    #[must_use]
    pub fn read(self, read_at: Revision, result: TxnResult) -> Steps {
        let has_replacements = self.has_replacements();
        let Self { change, selection, lane, next_span, horizon, .. } = self;
        let horizon = horizon.unwrap_or(read_at);
        let found = txn::ranges(result).next().unwrap_or_default().kvs;
        let next_key = found.get(PAGE_TASKS).map(|kv| kv.key.clone()).or(next_span);
        let next_token = next_key.map_or_default(|key| [&horizon.0.to_be_bytes(), &key[..]].concat().into());
        let page = found.into_iter().take(PAGE_TASKS);
        let mut steps =
            Steps { lane, change, selection, tasks: Vec::new(), replacements: Vec::new(), read_at, next_token };
        if has_replacements {
            steps.replacements.extend(page.filter(|kv| kv.mod_revision <= horizon));
        } else {
            let is_selected = |idle: &IdleTask| {
                idle.changed <= horizon && (selection != Selection::Retrying || idle.past.tries() > 0)
            };
            steps.tasks.extend(page.filter_map(|kv| IdleTask::read_queued(&steps.lane, &kv)).filter(is_selected));
        }
        steps
    }
}

impl Steps {
    /// One for each task.
    #[must_use]
    pub fn parts(&self, now_ms: u64) -> Vec<Txn> {
        let cancels_ready = matches!(self.selection, Selection::All | Selection::Ready);
        let part = |idle| match self.change {
            Change::Cancel => status::cancel(&self.lane, idle, self.read_at, cancels_ready),
            Change::Retry => status::retry(&self.lane, idle, now_ms),
        };
        let discard = |kv: &KeyValue| Txn {
            compares: vec![txn::is_changed_at(kv.key.clone(), kv.mod_revision)],
            ..txn::always(vec![txn::delete(kv.key.clone())])
        };
        self.tasks.iter().map(part).chain(self.replacements.iter().map(discard)).collect()
    }

    /// Makes each part small enough for a full store.
    pub fn abridge(&mut self) {
        for idle in &mut self.tasks {
            idle.past.abridge();
        }
    }
}

//! Cancels all failed tasks of a queue, or retries all that wait in a backoff, one page at a time.
//!
//! Invariant: each task is changed by a guarded step of its own, so a page may be repeated.

use base::Revision;
use bytes::Bytes;
use mvcc::{Op, Txn, TxnResult};

use super::definition::Refusal;
use super::status;
use crate::keys::{Group, LaneKeys};
use crate::record::JobRecord;
use crate::task::IdleTask;
use crate::txn;

/// The tasks that one page reads. Each may have a traceback.
const PAGE_TASKS: usize = 512;

/// What happens to which tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Failed tasks are cancelled.
    CancelFailed,
    /// Tasks that are delayed after a failed run become ready, with all their attempts.
    RetryNow,
}

/// One page of a [`Change`].
#[derive(Debug)]
pub struct Page {
    change: Change,
    lane: LaneKeys,
    from: Bytes,
    /// The token of the next lane, or empty.
    next_lane: Bytes,
}

/// The steps of a page.
#[derive(Debug)]
pub struct Steps {
    lane: LaneKeys,
    change: Change,
    tasks: Vec<IdleTask>,
    read_at: Revision,
    /// Empty after the last page.
    pub next_token: Bytes,
}

impl Change {
    const fn group(self) -> Group {
        match self {
            Self::CancelFailed => Group::Failed,
            Self::RetryNow => Group::Delayed,
        }
    }
}

/// The lane and the key at which a listing of the tasks in `group` continues, and the token of the next lane. A token
/// is a key, or empty for the first page.
///
/// # Errors
/// The token is from another listing.
pub fn resume(record: &JobRecord, group: Group, token: Bytes) -> Result<(LaneKeys, Bytes, Bytes), Refusal> {
    let mut lanes = record.lane_keys().into_iter();
    let lane = lanes.find(|lane| token.is_empty() || token.starts_with(&lane.group(group)));
    let lane = lane.ok_or(Refusal::Invalid("the page token is not from this queue: start without one".to_owned()))?;
    let from = if token.is_empty() { lane.group(group) } else { token };
    Ok((lane, from, lanes.next().map_or_default(|next| next.group(group))))
}

impl Page {
    /// The page that begins at `token`.
    ///
    /// # Errors
    /// The token is from another listing.
    pub fn new(record: &JobRecord, change: Change, token: Bytes) -> Result<Self, Refusal> {
        let (lane, from, next_lane) = resume(record, change.group(), token)?;
        Ok(Self { change, lane, from, next_lane })
    }

    /// Reads its tasks.
    #[must_use]
    pub fn request(&self) -> Txn {
        let end = txn::end_of(&self.lane.group(self.change.group()));
        txn::always(vec![Op::Range(txn::uncounted(self.from.clone(), end, PAGE_TASKS + 1))])
    }

    /// Takes the response to [`Self::request`].
    #[must_use]
    pub fn read(self, read_at: Revision, result: TxnResult) -> Steps {
        let Self { change, lane, next_lane, .. } = self;
        let found = txn::ranges(result).next().unwrap_or_default().kvs;
        let next_token = found.get(PAGE_TASKS).map_or(next_lane, |kv| kv.key.clone());
        let mut tasks: Vec<_> =
            found.iter().take(PAGE_TASKS).filter_map(|kv| IdleTask::read_queued(&lane, kv)).collect();
        // The other delayed tasks wait because their producers wanted that.
        tasks.retain(|idle| change == Change::CancelFailed || idle.past.tries() > 0);
        Steps { lane, change, tasks, read_at, next_token }
    }
}

impl Steps {
    /// One for each task.
    #[must_use]
    pub fn parts(&self, now_ms: u64) -> Vec<Txn> {
        let part = |idle| match self.change {
            Change::CancelFailed => status::cancel(&self.lane, idle, self.read_at),
            Change::RetryNow => status::retry(&self.lane, idle, now_ms),
        };
        self.tasks.iter().map(part).collect()
    }

    /// Makes each part small enough for a full store.
    pub fn abridge_errors(&mut self) {
        for idle in &mut self.tasks {
            idle.past.abridge_error();
        }
    }
}

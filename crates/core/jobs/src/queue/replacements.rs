//! Finds the tasks whose replacements the reaper has yet to put in their place.
//!
//! Invariant: the replacements of tasks that keep running hide no others, because a search continues after its last
//! key. [`TaskStatus::replace`](super::status::TaskStatus::replace) decides about each.

use base::Revision;
use bytes::Bytes;
use mvcc::{Op, RangeRequest, Txn, TxnResult};

use crate::keys::{self, LaneKeys};
use crate::query::Query;
use crate::record::JobRecord;
use crate::txn;

/// The keys that one request reads in each lane.
const PAGE_KEYS: usize = 1000;
/// No further page is read beyond this many IDs. It exceeds the runs that a queue can sustain.
const IDS_MAX: usize = 100_000;

/// Finds the IDs that have a replacement.
#[derive(Debug)]
pub struct Search {
    /// The lanes that have more, each with its next key.
    lanes: Vec<(LaneKeys, Bytes)>,
    ids: Vec<String>,
}

impl Search {
    /// Searches all lanes of a queue.
    #[must_use]
    pub fn new(record: &JobRecord) -> Self {
        let lanes = record.lane_keys().into_iter().map(|lane| (lane.clone(), lane.replacement(""))).collect();
        Self { lanes, ids: Vec::new() }
    }
}

impl Query for Search {
    type Output = Vec<String>;

    fn request(&self) -> Txn {
        let read = |(lane, from): &(LaneKeys, Bytes)| {
            let range = txn::uncounted(from.clone(), txn::end_of(&lane.replacement("")), PAGE_KEYS);
            Op::Range(RangeRequest { keys_only: true, ..range })
        };
        txn::always(self.lanes.iter().map(read).collect())
    }

    fn on_response(&mut self, _: Revision, result: TxnResult) -> Option<Vec<String>> {
        for ((lane, _), found) in std::mem::take(&mut self.lanes).into_iter().zip(txn::ranges(result)) {
            let prefix_bytes = lane.replacement("").len();
            let ids = found.kvs.iter().filter_map(|kv| std::str::from_utf8(&kv.key[prefix_bytes..]).ok());
            self.ids.extend(ids.filter(|id| keys::is_id(id)).map(str::to_owned));
            if let Some(last) = found.kvs.last()
                && found.more
            {
                self.lanes.push((lane, [&last.key[..], &[0]].concat().into()));
            }
        }
        (self.lanes.is_empty() || self.ids.len() >= IDS_MAX).then(|| std::mem::take(&mut self.ids))
    }
}

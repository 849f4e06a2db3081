//! The bodies of the policies' planted defects. Each runs only while its defect is enabled.

use std::collections::BTreeMap;

use base::{Ballot, ReplicaId};
use bytes::Bytes;

use super::{LogPlan, LogView, Vote};
use crate::entry::Entry;

/// `PaxosWholeLog`: adopts the whole log whose last entry has the highest stamp.
pub(super) fn whole_log(me: &LogView<'_>, votes: &BTreeMap<ReplicaId, &Vote>) -> LogPlan {
    let first = me.commit.next();
    let own: Vec<Entry> = me.log.iter_from(first).cloned().collect();
    let part = |vote: &&Vote| vote.suffix.iter().filter(|entry| entry.index >= first).cloned().collect();
    let logs = std::iter::once(own).chain(votes.values().map(part));
    let best = logs.max_by_key(|log: &Vec<Entry>| log.last().map(|entry| (entry.stamp, entry.index.0)));
    let adopt = best.unwrap_or_default();
    LogPlan { keep_to: me.commit, adopt, restamp_from: Some(first), accepted: None, fetch_from: None }
}

/// `IgnoreHighestStamp`: a sort key under which the lowest round wins.
pub(super) const fn inverted(stamp: Ballot) -> Ballot {
    Ballot::new(u64::MAX - stamp.round, stamp.node)
}

/// `NoOpFill`: replaces a voter's entry with an empty one of the new leader.
pub(super) fn make_no_op(entry: &mut Entry, ballot: Ballot) {
    (entry.origin, entry.payload) = (ballot, Bytes::new());
}

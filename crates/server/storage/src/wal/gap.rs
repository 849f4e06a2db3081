//! Decides whether a group can do without the frames that damage has made unreadable.
//!
//! The lost frames may have held any records. Only the records after them are evidence:
//!
//! | a replica needs | evidence |
//! |---|---|
//! | its promises | a later record of them |
//! | the end of its log | a later truncation, which every seal has |
//! | each entry that is not applied | it is stored after the gap, or no record in the gap can have replaced it |
//!
//! Only a higher ballot replaces entries. So none was replaced if the log ended with an entry of the promised ballot
//! before the gap, and the promise is still the same after it.

use std::collections::BTreeMap;

use base::{Ballot, Fault, GroupId, Index};

use super::index::{GroupLog, Location, LogIndex};
use super::record::Change;

/// The last unreadable part of a log, and what the records after it prove.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Gap {
    /// The first damage.
    pub(super) fault: Fault,
    /// The segment and the offset at which the frames continue.
    end: (u32, u64),
    groups: BTreeMap<GroupId, Evidence>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Evidence {
    /// The promise before the gap, if the last entry had that stamp.
    settled_in: Option<Ballot>,
    /// The first promise after the gap.
    promised: Option<Ballot>,
    /// The end of the log.
    last: Option<Index>,
}

impl Gap {
    /// A gap after the records in `index`, which may have an `earlier` one.
    pub(super) fn new(fault: Fault, end: (u32, u64), index: &LogIndex, earlier: Option<Self>) -> Self {
        if let Some(earlier) = earlier {
            return Self { fault: earlier.fault, end, groups: BTreeMap::new() };
        }
        let evidence = |log: &GroupLog| {
            let settled_in = log.stamp(log.last()).filter(|stamp| *stamp == log.hard.promised);
            Evidence { settled_in, ..Evidence::default() }
        };
        Self { fault, end, groups: index.groups.iter().map(|(group, log)| (*group, evidence(log))).collect() }
    }

    /// Takes a record that follows the gap.
    pub(super) fn observe(&mut self, group: GroupId, change: &Change) {
        let evidence = self.groups.entry(group).or_default();
        match *change {
            Change::HardState(hard) => evidence.promised = evidence.promised.or(Some(hard.promised)),
            Change::Truncate { from } => {
                evidence.last = Some(evidence.last.map_or(from.prev(), |it| it.min(from.prev())))
            }
            Change::Compact { base, keep_suffix: false } => evidence.last = Some(base.index),
            Change::Compact { base, .. } => evidence.last = evidence.last.map(|last| last.max(base.index)),
            Change::Entry { index, .. } => evidence.last = evidence.last.map(|last| last.max(index)),
            Change::Forget => {
                *evidence = Evidence { settled_in: None, promised: Some(Ballot::ZERO), last: Some(Index(0)) }
            }
        }
    }

    /// The end of a group's log, if that and its promises are known.
    pub(super) fn proven_end(&self, group: GroupId) -> Option<Index> {
        self.groups.get(&group).filter(|evidence| evidence.promised.is_some())?.last
    }

    /// Whether anything is proven about any group.
    pub(super) fn has_evidence(&self) -> bool {
        self.groups.keys().any(|group| self.proven_end(*group).is_some())
    }

    /// The last of the consecutive entries after `applied` that are known not to have been replaced.
    pub(super) fn intact_until(&self, group: GroupId, log: &GroupLog, applied: Index) -> Index {
        let evidence = self.groups.get(&group).copied().unwrap_or_default();
        let is_settled = evidence.settled_in.is_some() && evidence.settled_in == evidence.promised;
        run_end(log, applied, |location| is_settled || self.precedes(location))
    }

    /// The last of the consecutive entries after `applied` that the log had before the gap.
    pub(super) fn earlier_until(&self, log: &GroupLog, applied: Index) -> Index {
        run_end(log, applied, |location| !self.precedes(location))
    }

    fn precedes(&self, location: Location) -> bool {
        self.end <= (location.segment, u64::from(location.offset))
    }
}

fn run_end(log: &GroupLog, after: Index, accepts: impl Fn(Location) -> bool) -> Index {
    let mut last = after;
    while log.location(last.next()).is_some_and(&accepts) {
        last = last.next();
    }
    last
}

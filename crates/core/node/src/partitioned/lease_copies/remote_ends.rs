//! How the leader of group 0 learns that a partition which it does not hold has applied the end of a lease.
//!
//! ```text
//!  leader of group 0 ── the end, then QueryEnded ──► leader of the partition
//!                    ◄── Ended, once it is applied ──
//! ```
//!
//! Invariant: a copy counts as ended only if a holder has reported that from its applied rows. The query is repeated
//! until then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::{GroupId, Instant, NodeId};
use mvcc::LeaseInstance;

use super::ResendTimer;
use super::copies::Copies;
use crate::protocol::{HolderMessage, PeerMessage};
use crate::turn::Turn;

/// How long a holder keeps a query. It exceeds the longest resend timeout.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The ends in flight to one absent partition.
#[derive(Debug, Default)]
struct InFlight {
    unconfirmed: BTreeSet<LeaseInstance>,
    confirmed: BTreeSet<LeaseInstance>,
    /// A response has arrived since [`RemoteEnds::take_new_ends`].
    has_new_ends: bool,
    timer: ResendTimer,
}

/// On the leader of group 0: what the absent partitions have reported.
#[derive(Debug, Default)]
pub(super) struct RemoteEnds(BTreeMap<GroupId, InFlight>);

impl RemoteEnds {
    /// Ends were just submitted to a partition. `copies` are all that are in flight to it.
    pub(super) fn track(&mut self, partition: GroupId, copies: BTreeSet<LeaseInstance>) {
        let ends = self.0.entry(partition).or_default();
        (ends.confirmed, ends.unconfirmed) = copies.into_iter().partition(|copy| ends.confirmed.contains(copy));
        ends.timer = ResendTimer::default();
    }

    /// Sends the queries that are due.
    pub(super) fn query(&mut self, turn: &mut Turn) {
        self.0.retain(|group, _| !turn.config.topology.is_removed(*group));
        for (&group, ends) in &mut self.0 {
            if !ends.unconfirmed.is_empty() && turn.is_absent(group) && ends.timer.is_due(turn.now) {
                ends.timer.sent(turn.now);
                let copies = ends.unconfirmed.iter().copied().collect();
                turn.send_to_leader(group, PeerMessage::Holder(HolderMessage::QueryEnded { group, copies }));
            }
        }
    }

    pub(super) fn on_ended(&mut self, partition: GroupId, copies: &[LeaseInstance]) {
        let Some(ends) = self.0.get_mut(&partition) else { return };
        ends.confirmed.extend(copies.iter().filter(|copy| ends.unconfirmed.remove(copy)));
        ends.has_new_ends = true;
    }

    pub(super) fn has_applied_end(&self, partition: GroupId, copy: &LeaseInstance) -> bool {
        self.0.get(&partition).is_some_and(|ends| ends.confirmed.contains(copy))
    }

    /// Whether the partition has responded since the last call.
    pub(super) fn take_new_ends(&mut self, partition: GroupId) -> bool {
        self.0.get_mut(&partition).is_some_and(|ends| std::mem::take(&mut ends.has_new_ends))
    }

    pub(super) fn resend(&mut self) {
        self.0.values_mut().for_each(|ends| ends.timer = ResendTimer::default());
    }
}

#[derive(Debug)]
struct Query {
    from: NodeId,
    copies: Vec<LeaseInstance>,
    deadline: Instant,
    /// The copies were not checked yet.
    is_new: bool,
    /// An end was applied since the last check.
    has_new_ends: bool,
}

/// On a holder: the last query about each partition, until all its copies have ended.
#[derive(Debug, Default)]
pub(super) struct Queries(BTreeMap<GroupId, Query>);

impl Queries {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn arrive(&mut self, now: Instant, from: NodeId, partition: GroupId, copies: Vec<LeaseInstance>) {
        let query = Query { from, copies, deadline: now + QUERY_TIMEOUT, is_new: true, has_new_ends: false };
        self.0.insert(partition, query);
    }

    /// A partition has applied an entry with ends, or a snapshot.
    pub(super) fn on_new_ends(&mut self, partition: GroupId) {
        if let Some(query) = self.0.get_mut(&partition) {
            query.has_new_ends = true;
        }
    }

    /// Reports the copies that have ended. An entry that ended none is reported too, so that the next one follows
    /// without a timeout.
    pub(super) fn respond(&mut self, turn: &mut Turn, partitions: &BTreeMap<GroupId, Copies>) {
        self.0.retain(|&group, query| {
            let Some(applied) = partitions.get(&group) else { return false };
            let has_new_ends = std::mem::take(&mut query.has_new_ends);
            if std::mem::take(&mut query.is_new) || has_new_ends {
                let copies: Vec<_> = query.copies.extract_if(.., |copy| applied.has_applied_end(copy)).collect();
                if has_new_ends || !copies.is_empty() {
                    turn.send(query.from, PeerMessage::Holder(HolderMessage::Ended { group, copies }));
                }
            }
            !query.copies.is_empty() && turn.now < query.deadline
        });
    }
}

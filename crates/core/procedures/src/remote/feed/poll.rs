//! Serves one feed call from the local replicas. A fetch is a long poll: it waits until there is something to report.
//!
//! Invariant: a response reaches only to a revision up to which the replica is complete. To get further, the holder
//! passes a read barrier, at the revision of the call's grants if it has any. The barrier continues after the call has
//! ended, so that frequent changes of one partition cannot keep another from being settled.
//!
//! A transaction that stays open is passed, as it is by a read: the replica is complete for the keys that it cannot
//! write. If the filter of a fetch has another key, the response is a gap. Each watch then reads its own keys from
//! history, and only those that the transaction may write get no further.
//!
//! A sealed replica is never complete, because its targets may have accepted writes. It is reported as stalled, and the
//! other partitions of the fetch continue. Completeness is read before the view that shows whether it is sealed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, NodeId, Revision, limits};
use bytes::Bytes;
use mvcc::cross_partition::locked;
use mvcc::read::history::events_where;
use mvcc::{AddedRules, EventBudget, EventQuery, Joined, ReadError, Reject, Span, State};

use super::filter::Filter;
use super::history_page;
use super::holder::{BUDGET, Replicas, damaged, open, read_error, unavailable};
use super::message::{Cursor, History, NO_CURSOR, Part, Request, Response, size_of_change};
use crate::remote::HolderError;
use node::protocol::CallGrants;

/// How long a holder keeps a call without responding.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// What the host does next for a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// Call [`Poll::read`].
    Read,
    /// Call [`Poll::finish`].
    Respond,
    /// Wait until a replica applies something, a read barrier ends or another call starts.
    Wait,
}

/// A read barrier that the host must pass for a partition; see [`node::Request::barrier`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Barrier {
    /// The partition.
    pub partition: GroupId,
    /// With these, it needs no request to the revision oracle.
    pub grants: Option<Arc<CallGrants>>,
    pub(super) passes_transactions: bool,
}

impl Barrier {
    /// The keys for which it waits; `None` is all of them.
    #[must_use]
    pub fn keys(&self) -> Option<Vec<txn::Span>> {
        self.passes_transactions.then(Vec::new)
    }
}

/// How far a replica has to get.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Goal {
    revision: Revision,
    /// The replica is blocked, and need only have the prepares of its open transactions.
    passes_transactions: bool,
}

/// A call in progress. The host must finish it after [`POLL_TIMEOUT`] at the latest.
#[derive(Debug)]
pub struct Poll {
    kind: Kind,
    partitions: Vec<Partition>,
    grants: Option<Arc<CallGrants>>,
}

#[derive(Debug)]
enum Kind {
    /// A later fetch of the same member ends this one.
    Fetch { from: NodeId, number: u64, filter: Filter },
    /// The page is absent until it has been read.
    History(History, Option<Vec<Part>>),
}

#[derive(Debug)]
struct Partition {
    group: GroupId,
    /// The call needs the replica to be complete up to this revision.
    settle_at: Revision,
    /// The goal of the last read barrier that the call has started.
    barrier: Option<Goal>,
    is_sealed: bool,
    /// The newest revision of the replica when it was last read, unless it was blocked.
    newest: Option<Revision>,
    /// The number of rules in that state. After a snapshot it is visible before [`Replicas::newest_rule`] has them.
    rules: u32,
    /// For a fetch: what has been read so far.
    part: Part,
}

impl Poll {
    /// Starts a call of member `from`. The host then wakes the other calls, because this one may end one of them.
    pub fn start(
        replicas: &impl Replicas,
        from: NodeId,
        partitions: &[GroupId],
        body: Bytes,
    ) -> Result<Self, HolderError> {
        let invalid = |reason: &dyn std::fmt::Display| HolderError::Invalid(format!("invalid feed call: {reason}"));
        let (grants, body) = CallGrants::split(body).map_err(|error| invalid(&error))?;
        let (kind, cursors) = match Request::decode(body).map_err(|error| invalid(&error))? {
            Request::Fetch(_, cursors) if cursors.len() != partitions.len() => {
                return Err(invalid(&"it needs one cursor for each partition"));
            }
            Request::Fetch(filter, cursors) => {
                let number = replicas.holder(|holder| {
                    holder.fetches += 1;
                    holder.latest.insert(from, holder.fetches);
                    holder.fetches
                });
                (Kind::Fetch { from, number, filter }, cursors)
            }
            Request::History(history) => {
                let cursor = Cursor { after: NO_CURSOR, settle_at: history.query.from };
                (Kind::History(history, None), vec![cursor; partitions.len()])
            }
        };
        let partition = |(&group, Cursor { after, settle_at })| Partition {
            group,
            settle_at,
            barrier: None,
            is_sealed: false,
            newest: None,
            rules: 0,
            part: Part::empty(after),
        };
        Ok(Self { kind, partitions: partitions.iter().zip(cursors).map(partition).collect(), grants })
    }

    /// Decides what to do next. This reads no store.
    pub fn next(&self, replicas: &impl Replicas) -> Next {
        let (is_done, can_read) = match &self.kind {
            Kind::Fetch { from, number, .. } => {
                let is_replaced = replicas.holder(|holder| holder.latest.get(from) != Some(number));
                let has_unread = self.partitions.iter().any(|partition| partition.has_unread(replicas));
                (is_replaced || self.has_response(replicas), has_unread)
            }
            Kind::History(history, page) => {
                (page.is_some(), self.partitions.iter().all(|partition| partition.has_page(replicas, history)))
            }
        };
        if is_done {
            Next::Respond
        } else if can_read {
            Next::Read
        } else if self.leaderless(replicas).is_empty() {
            Next::Wait
        } else {
            Next::Respond
        }
    }

    /// The read barriers that the host must start before it reads or waits. It reports their ends to
    /// [`Holder::barrier_ended`](super::Holder::barrier_ended), even if this call has finished by then.
    pub fn take_barriers(&mut self, replicas: &impl Replicas) -> Vec<Barrier> {
        let mut barriers = Vec::new();
        for partition in &mut self.partitions {
            let goal = partition.goal(replicas);
            let is_needed = match &self.kind {
                Kind::Fetch { .. } => goal.revision > partition.part.through.max(partition.reached(replicas, goal)),
                Kind::History(history, _) => partition.settle_at > partition.history_to(replicas, history),
            };
            let Goal { revision, passes_transactions } = goal;
            // A barrier in progress may be for an earlier revision. In that case this call starts the next one.
            if is_needed
                && partition.barrier != Some(goal)
                && replicas.holder(|holder| holder.settling.insert((partition.group, passes_transactions)))
            {
                partition.barrier = Some(goal);
                let grants = self.grants.clone().filter(|grants| grants.revision() >= revision);
                barriers.push(Barrier { partition: partition.group, grants, passes_transactions });
            }
        }
        barriers
    }

    /// Reads a bounded number of changes from the stores.
    pub fn read(&mut self, replicas: &impl Replicas) -> Result<(), HolderError> {
        match &mut self.kind {
            Kind::Fetch { filter, .. } => {
                let unread = self.partitions.iter_mut().filter(|partition| partition.has_unread(replicas));
                let mut unread: Vec<_> = unread.collect();
                // Those that lag most go first, so that each gets its turn if the response is always full.
                unread.sort_by_key(|partition| partition.part.through);
                let mut bytes_left = BUDGET.bytes_max;
                for partition in unread {
                    if bytes_left > 0 {
                        bytes_left = bytes_left.saturating_sub(partition.read(replicas, filter, bytes_left)?);
                    }
                }
            }
            Kind::History(history, page) => {
                let groups: Vec<GroupId> = self.partitions.iter().map(|partition| partition.group).collect();
                let until = self.partitions.iter().map(|it| it.history_to(replicas, history)).min().unwrap_or_default();
                // The shared cache takes the events of all keys to be complete.
                let is_complete = self.partitions.iter().all(|it| it.complete_to(replicas, None) >= until);
                let unshared = (!is_complete).then(|| replicas.event_cache().unshared());
                let cache = unshared.as_ref().unwrap_or_else(|| replicas.event_cache());
                *page = Some(history_page::read(replicas, cache, &groups, history, until)?);
            }
        }
        Ok(())
    }

    /// Ends the call, and returns the body of the reply.
    pub fn finish(self, replicas: &impl Replicas) -> Result<Bytes, HolderError> {
        let is_timed_out = self.next(replicas) == Next::Wait;
        let leaderless = self.leaderless(replicas);
        let rules_read = self.partitions.iter().map(|partition| partition.rules).max().unwrap_or(0);
        let parts = match self.kind {
            Kind::Fetch { from, number, .. } => {
                replicas.holder(|holder| holder.latest.retain(|member, latest| (*member, *latest) != (from, number)));
                let part = |partition: Partition| {
                    let is_unsettled = is_timed_out && partition.part.through < partition.settle_at;
                    let is_stalled = is_unsettled || partition.is_sealed || leaderless.contains(&partition.group);
                    Part { is_stalled, is_drained: partition.is_drained(), ..partition.part }
                };
                self.partitions.into_iter().map(part).collect()
            }
            Kind::History(_, Some(page)) => page,
            Kind::History(_, None) => return Err(unavailable()),
        };
        // These are read last, so that they include everything that precedes the changes.
        let (rules, checks_permissions) = (replicas.newest_rule().max(rules_read), replicas.checks_permissions());
        Ok(Response { rules, checks_permissions, parts }.encode())
    }

    /// Whether a fetch has read something that its caller needs without delay.
    fn has_response(&self, replicas: &impl Replicas) -> bool {
        let is_urgent = |Partition { group, part, is_sealed, .. }: &Partition| {
            // If the caller lost this response, it could not continue from a cursor below the floor.
            let floor = || replicas.holder(|holder| holder.compaction(*group).floor);
            *is_sealed || part.has_news() || (part.through > part.after && part.after < floor())
        };
        let settling = || self.partitions.iter().filter(|partition| partition.settle_at > partition.part.after);
        let is_settled = settling().all(|partition| partition.part.through >= partition.settle_at);
        self.partitions.iter().any(is_urgent) || (is_settled && settling().next().is_some())
    }

    /// The partitions of the call that cannot advance here. All of them need the revision oracle in group 0.
    fn leaderless(&self, replicas: &impl Replicas) -> BTreeSet<GroupId> {
        let leaderless = replicas.leaderless();
        let is_leaderless = |group: &GroupId| leaderless.contains(group) || leaderless.contains(&GroupId::META);
        self.partitions.iter().map(|partition| partition.group).filter(is_leaderless).collect()
    }
}

impl Partition {
    /// The revision up to which the replica is complete. A compaction is proposed only after all partitions have
    /// settled at its floor, so it follows every write up to there.
    fn complete_to(&self, replicas: &impl Replicas, keys: Option<&[txn::Span]>) -> Revision {
        let floor = replicas.holder(|holder| holder.compaction(self.group).floor);
        let complete = replicas.complete_to(self.group, keys).max(floor).max(State::FRESH.revision);
        if planted(Defect::FeedWithoutSettling) { complete.max(self.settle_at) } else { complete }
    }

    /// A blocked replica does not become complete by applying a write, so each one needs a barrier.
    fn goal(&self, replicas: &impl Replicas) -> Goal {
        let now = replicas.now();
        let newest = replicas.holder(|holder| holder.blocked(now, self.group));
        Goal { revision: self.settle_at.max(newest.unwrap_or_default()), passes_transactions: newest.is_some() }
    }

    /// The revision up to which the replica has what a goal requires.
    fn reached(&self, replicas: &impl Replicas, goal: Goal) -> Revision {
        self.complete_to(replicas, goal.passes_transactions.then_some(&[]))
    }

    /// The revision up to which the replica has the events of a page.
    fn history_to(&self, replicas: &impl Replicas, history: &History) -> Revision {
        let keys = self.goal(replicas).passes_transactions.then(|| [locked(history.query.span.clone())]);
        self.complete_to(replicas, keys.as_ref().map(|keys| &keys[..]))
    }

    /// Whether a page can be read. It is empty if a barrier of this call has shown that its keys are blocked.
    fn has_page(&self, replicas: &impl Replicas, history: &History) -> bool {
        let has_passed = |goal: Goal| {
            let has_ended = replicas.holder(|holder| !holder.settling.contains(&(self.group, true)));
            goal.passes_transactions && has_ended && self.reached(replicas, goal) >= self.settle_at
        };
        self.history_to(replicas, history) >= self.settle_at || self.barrier.is_some_and(has_passed)
    }

    fn has_unread(&self, replicas: &impl Replicas) -> bool {
        let through = self.part.through;
        let can_pass = || {
            let goal = self.goal(replicas);
            goal.passes_transactions && goal.revision > through && self.reached(replicas, goal) > through
        };
        !self.is_sealed && !self.part.has_news() && (self.complete_to(replicas, None) > through || can_pass())
    }

    /// Whether the part reaches the last write and the last prepare. That it reaches the revision of the last command
    /// would not do, because a transaction may commit at a higher one.
    fn is_drained(&self) -> bool {
        self.newest.is_some_and(|newest| newest <= self.part.through || planted(Defect::FeedDrainedEarly))
    }

    /// Extends the part, which has no changes yet. Returns the size of those that it has afterwards.
    fn read(&mut self, replicas: &impl Replicas, filter: &Filter, bytes_max: usize) -> Result<usize, HolderError> {
        let goal = self.goal(replicas);
        let reached = self.reached(replicas, goal);
        let complete = self.complete_to(replicas, goal.passes_transactions.then(|| filter.spans()).as_deref());
        let (view, state) = open(replicas, self.group)?;
        let mut complete = complete.max(state.revision).max(state.compacted);
        if state.is_sealed() {
            if planted(Defect::SealedAdvancesWatches) {
                self.part.through = complete;
            }
            self.is_sealed = true;
            return Ok(0);
        }
        self.newest = (!goal.passes_transactions).then(|| state.newest());
        self.rules = AddedRules::load(&*view).map_err(|fault| damaged(&fault))?.count();
        if planted(Defect::FeedNewestWrite) {
            complete = complete.max(state.newest());
        }
        if planted(Defect::FeedSettlesInFuture) && self.settle_at > self.part.through {
            complete = Revision(complete.0 + 2);
        }
        if self.part.after == NO_CURSOR {
            (self.part.through, self.part.changes) = (complete, None);
            return Ok(0);
        }
        if complete <= self.part.through {
            if reached > self.part.through {
                self.part.through = reached;
                self.part.changes = None;
            }
            return Ok(0);
        }
        let before_floor = Revision(state.compacted.0 - 1);
        if self.part.through < before_floor {
            // Events below the floor may be gone. Nothing is lost if the partition had none above the cursor.
            let compaction = replicas.holder(|holder| holder.compaction(self.group));
            let newest = if compaction.floor == state.compacted { compaction.newest } else { state.newest() };
            if std::mem::replace(&mut self.part.through, before_floor) < newest || planted(Defect::FeedIdleCompacted) {
                self.part.changes = None;
                return Ok(0);
            }
        }
        let query = EventQuery { span: Span::all(), from: Revision(self.part.through.0 + 1), prev_kv: true };
        let view = Joined::new(vec![view], complete).map_err(read_error)?;
        let budget = EventBudget { bytes_max, ..BUDGET };
        let page = events_where(&view, &query, budget, limits::WATCH_RECENT_BYTES_MAX, |key| filter.contains(key));
        if matches!(page, Err(ReadError::Reject(Reject::TooMuchToRead))) {
            // As below, without reading all of the revision.
            self.part.through = query.from;
            self.part.changes = None;
            return Ok(limits::WATCH_RECENT_BYTES_MAX);
        }
        let page = page.map_err(read_error)?;
        let bytes = page.changes.iter().map(size_of_change).sum();
        self.part.through = Revision(page.next.0 - 1);
        // The hubs would not keep a revision of this size. Each watch reads its own keys from history instead.
        self.part.changes = (bytes <= limits::WATCH_RECENT_BYTES_MAX).then_some(page.changes);
        Ok(bytes)
    }
}

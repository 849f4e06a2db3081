//! The feed of one member: a cursor for each partition that it follows, and one fetch for each holder.
//!
//! Invariant: a cursor only rises, and only by a response that reaches back to it and was made for a filter that covers
//! all subscriptions, or over revisions that the oracle has not granted to a drained partition. Late responses and
//! lagging replicas are therefore harmless.
//!
//! A fetch that no longer asks for enough is not cancelled. The member sends the next one, and the holder responds to
//! the earlier one at once. So at most two are in flight to a holder, and only one of them waits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, NodeId, Revision};
use mvcc::{Change, Span};
use watch_hub::{Hub, Interest, Source, Step};

use super::calls::Fetched;
use super::message::{Cursor, NO_CURSOR, Part, Request};
use super::read_ahead::ReadAhead;
use super::subscriptions::{Subscriber, SubscriptionId, Subscriptions};
use crate::remote::{Call, Locator, Service};
use node::protocol::{CallGrants, KnownGrants};

/// The backoff after all holders of a partition have failed.
const BACKOFF: Duration = Duration::from_millis(200);
/// How often the keys and partitions of ended subscriptions are dropped.
const SHRINK_INTERVAL: Duration = Duration::from_secs(5);
/// The fetch that waits, and the one that it replaces.
const IN_FLIGHT_MAX: usize = 2;

/// A fetch to send with [`fetch`](super::fetch).
#[derive(Clone, Debug)]
pub struct Fetch {
    pub(super) holder: NodeId,
    pub(super) call: Call,
    number: u64,
    /// See [`Subscriptions::generation`].
    generation: u64,
    cursors: BTreeMap<GroupId, Cursor>,
}

impl Fetch {
    pub(super) fn cursors(&self) -> Vec<Revision> {
        self.cursors.values().map(|cursor| cursor.after).collect()
    }

    /// Whether its response will do for a partition at this cursor.
    fn serves(&self, partition: GroupId, cursor: Cursor) -> bool {
        let is_enough = |sent: &Cursor| cursor.settle_at <= cursor.after.max(sent.settle_at);
        self.cursors.get(&partition).is_some_and(|sent| sent.after <= cursor.after && is_enough(sent))
    }
}

/// How far the partitions of a [`Feed::settle`] are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Settlement {
    /// All their changes up to the revision have been returned as steps.
    Reached,
    /// Some are still being fetched.
    Pending,
    /// The feed does not follow one of them, because no subscription needs it any more, or it has been split.
    Abandoned,
}

/// A partition that the feed follows.
#[derive(Debug, Default)]
pub(super) struct Followed {
    pub(super) cursor: Cursor,
    /// Every change above this revision, which the cursor has reached, comes from a command above it.
    drained: Option<Revision>,
    /// The best holder when `failed` was last emptied.
    best: Option<NodeId>,
    failed: BTreeSet<NodeId>,
    backoff_until: Option<Instant>,
}

/// The fetches in flight to one holder.
#[derive(Debug, Default)]
struct Lane {
    in_flight: usize,
    /// The last one that was sent, until its result arrives.
    latest: Option<Fetch>,
}

/// What one member fetches for all its hubs and waiting requests.
#[derive(Debug)]
pub struct Feed {
    /// The live partitions of the cluster, in ascending order.
    pub(super) partitions: Vec<GroupId>,
    pub(super) subscriptions: Subscriptions,
    pub(super) followed: BTreeMap<GroupId, Followed>,
    pub(super) read_ahead: ReadAhead,
    lanes: BTreeMap<NodeId, Lane>,
    pub(super) grants: KnownGrants,
    /// The highest revision in any step so far, or at which a cursor has started without a gap.
    pub(super) newest: Revision,
    /// The partition rules up to this number have been applied locally.
    pub(super) rules: u32,
    last_number: u64,
    shrink_at: Instant,
}

impl Feed {
    /// A feed without subscriptions, in a cluster with these partitions.
    #[must_use]
    pub fn new(partitions: Vec<GroupId>) -> Self {
        Self {
            partitions,
            subscriptions: Subscriptions::default(),
            followed: BTreeMap::new(),
            read_ahead: ReadAhead::default(),
            lanes: BTreeMap::new(),
            grants: KnownGrants::default(),
            newest: Revision(0),
            rules: 0,
            last_number: 0,
            shrink_at: Instant::default(),
        }
    }

    /// Lowers the memory for the history that watches fetch ahead.
    #[must_use]
    pub fn with_read_ahead_max(self, bytes: usize) -> Self {
        Self { read_ahead: ReadAhead::within(bytes), ..self }
    }

    /// Subscribes to the keys of a waiting request. Every change that a later linearizable read does not show will be
    /// in a step, or in a gap.
    pub fn subscribe(&mut self, source: Source, span: Span) -> SubscriptionId {
        self.last_number += 1;
        let id = SubscriptionId(self.last_number);
        self.follow(&source);
        self.subscriptions.insert(Subscriber::Request(id), source, span);
        id
    }

    /// Ends the subscription of a waiting request.
    pub fn unsubscribe(&mut self, id: SubscriptionId) {
        self.subscriptions.remove(Subscriber::Request(id));
    }

    /// Updates the subscriptions of a hub after its watches have changed. `number` distinguishes the member's hubs.
    pub fn update_hub(&mut self, number: usize, hub: &mut Hub) {
        for interest in hub.take_interests() {
            match interest {
                Interest::Added { watcher, source, span, created_at } => {
                    self.follow(&source);
                    self.subscriptions.insert(Subscriber::Watch(number, watcher), source, span);
                    // Only a holder knows the compaction floor, so a watch that starts in the past always calls one.
                    if !planted(Defect::FeedKeepsRecent) {
                        hub.supplied_after(watcher, self.newest.max(created_at));
                    }
                }
                Interest::Removed(watcher) => {
                    self.subscriptions.remove(Subscriber::Watch(number, watcher));
                    self.read_ahead.release(Subscriber::Watch(number, watcher));
                }
            }
        }
    }

    /// Takes over a hub that has so far received every step directly from the local replicas. The host must adopt all
    /// its hubs before it first calls [`Feed::plan`] or [`Feed::settle`], because steps cover only subscribed keys.
    ///
    /// The cursors start where the hub is. A gap would make the watches of an idle partition read compacted history.
    pub fn adopt_hub(&mut self, number: usize, hub: &mut Hub) {
        for (watcher, source, span) in hub.start_interests() {
            self.subscriptions.insert(Subscriber::Watch(number, watcher), source, span);
        }
        for source in hub.sources() {
            for partition in source.groups(&self.partitions) {
                let (cursor, received) =
                    (&mut self.followed.entry(partition).or_default().cursor, hub.received(source, partition));
                if cursor.after == NO_CURSOR || (received != NO_CURSOR && received < cursor.after) {
                    cursor.after = received;
                }
            }
        }
    }

    /// Follows the keys under a prefix in all partitions, since a new rule may place them in any.
    pub fn reroute(&mut self, prefix: &[u8]) {
        if self.subscriptions.reroute(prefix) {
            self.follow(&Source::All);
        }
    }

    /// Takes the grants that came with a revision from the oracle, before the feed is to settle at it.
    pub fn learn_grants(&mut self, grants: KnownGrants) {
        self.grants.update(grants);
    }

    /// Has these partitions fetched up to a revision from the revision oracle, and reports how far they are. The host
    /// repeats the call after [`Feed::plan`] and [`Feed::receive`], for as long as the result is pending.
    pub fn settle(&mut self, partitions: &[GroupId], revision: Revision) -> Settlement {
        let mut settlement = Settlement::Reached;
        for partition in partitions {
            let Some(Followed { cursor, .. }) = self.followed.get_mut(partition) else { return Settlement::Abandoned };
            if cursor.after < revision {
                cursor.settle_at = cursor.settle_at.max(revision);
                settlement = Settlement::Pending;
            }
        }
        settlement
    }

    /// Settles the partitions that have had no grant since they were drained, without a call. The host calls this
    /// before [`Feed::plan`], and passes the steps to its hubs like those of [`Feed::receive`].
    pub fn pass_idle(&mut self) -> Vec<Step> {
        let idle_since = std::cell::LazyCell::new(|| self.grants.idle_since(&self.partitions));
        let mut steps = Vec::new();
        for (partition, Followed { cursor, drained, .. }) in &mut self.followed {
            let after = cursor.settle_at.min(self.grants.through());
            if after > cursor.after && drained.is_some_and(|drained| drained >= idle_since(*partition)) {
                steps.push(Step::of(*partition, std::mem::replace(&mut cursor.after, after), after, Some(Vec::new())));
                self.newest = self.newest.max(after);
            }
        }
        steps
    }

    /// The fetches to send now. The host calls this after every other change of the feed, and at [`Feed::deadline`].
    pub fn plan(&mut self, locator: &Locator, now: Instant) -> Vec<Fetch> {
        self.maybe_shrink(now);
        self.read_ahead.expire(now, |watch| self.subscriptions.contains(watch));
        let mut wanted = BTreeMap::<NodeId, BTreeMap<GroupId, Cursor>>::new();
        for (partition, followed) in &mut self.followed {
            if let Some(holder) = followed.choose(&locator.candidates(*partition), now) {
                wanted.entry(holder).or_default().insert(*partition, followed.cursor);
            }
        }
        wanted.into_iter().filter_map(|(holder, cursors)| self.maybe_fetch(holder, cursors)).collect()
    }

    /// When a backoff ends, if any is in progress.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.followed.values().filter_map(|followed| followed.backoff_until).min()
    }

    /// Handles the result of a fetch. The host must pass the steps to its hubs before it uses the feed again.
    pub fn receive(&mut self, Fetched { fetch, result }: Fetched) -> Vec<Step> {
        if let Some(lane) = self.lanes.get_mut(&fetch.holder) {
            lane.in_flight = lane.in_flight.saturating_sub(1);
            lane.latest.take_if(|latest| latest.number == fetch.number);
        }
        self.lanes.retain(|_, lane| lane.in_flight > 0);
        let is_covering = fetch.generation == self.subscriptions.generation() || planted(Defect::FeedOldFilter);
        let (mut parts, mut steps) = (result.unwrap_or_default().into_iter(), Vec::new());
        for partition in fetch.call.partitions {
            let part = parts.next();
            let Some(followed) = self.followed.get_mut(&partition) else { continue };
            if part.as_ref().is_none_or(|part| part.is_stalled) {
                followed.failed.insert(fetch.holder);
            }
            let before = followed.cursor.after;
            let drained = part.as_ref().filter(|part| part.is_drained).map(|part| part.through);
            if let Some((after, changes)) = part.filter(|_| is_covering).and_then(|part| continuation(before, part)) {
                followed.cursor.after = after;
                self.newest = self.newest.max(after);
                steps.push(Step::of(partition, before, after, changes));
            }
            followed.drained = followed.drained.max(drained.filter(|drained| *drained <= followed.cursor.after));
        }
        steps
    }

    fn follow(&mut self, source: &Source) {
        if self.followed.len() < self.partitions.len() {
            for partition in source.groups(&self.partitions) {
                self.followed.entry(partition).or_default();
            }
        }
    }

    fn maybe_shrink(&mut self, now: Instant) {
        if now >= self.shrink_at {
            self.shrink_at = now + SHRINK_INTERVAL;
            if let Some(sources) = self.subscriptions.shrink() {
                self.followed.retain(|partition, _| sources.iter().any(|source| source.contains(*partition)));
            }
        }
    }

    /// A new fetch, unless the one in flight asks for enough, or has only just replaced another.
    fn maybe_fetch(&mut self, holder: NodeId, cursors: BTreeMap<GroupId, Cursor>) -> Option<Fetch> {
        let (lane, generation) = (self.lanes.entry(holder).or_default(), self.subscriptions.generation());
        let is_enough = |sent: &Fetch| {
            sent.generation == generation && cursors.iter().all(|(partition, cursor)| sent.serves(*partition, *cursor))
        };
        if lane.in_flight >= IN_FLIGHT_MAX || lane.latest.as_ref().is_some_and(is_enough) {
            return None;
        }
        self.last_number += 1;
        let body = Request::Fetch(self.subscriptions.filter().clone(), cursors.values().copied().collect()).encode();
        let partitions: Vec<GroupId> = cursors.keys().copied().collect();
        let unsettled = cursors.values().filter(|cursor| cursor.settle_at > cursor.after);
        let settle_at = unsettled.map(|cursor| cursor.settle_at).max();
        let grants = settle_at.and_then(|revision| self.grants.for_call(&partitions, revision));
        let call = Call { service: Service::Feed, partitions, body: CallGrants::prepend(grants, body) };
        lane.in_flight += 1;
        Some(lane.latest.insert(Fetch { holder, call, number: self.last_number, generation, cursors }).clone())
    }
}

impl Followed {
    pub(super) fn at(after: Revision, settle_at: Revision) -> Self {
        Self { cursor: Cursor { after, settle_at }, ..Self::default() }
    }

    /// The best holder that has not failed. Failures are forgotten when the leader changes, and after a backoff once
    /// all holders have failed. Returning to a failed holder any sooner would stall the partition again and again.
    fn choose(&mut self, candidates: &[NodeId], now: Instant) -> Option<NodeId> {
        let best = candidates.first().copied();
        if self.best != best || self.backoff_until.is_some_and(|until| now >= until) {
            (self.best, self.failed, self.backoff_until) = (best, BTreeSet::new(), None);
        }
        let holder = candidates.iter().copied().find(|holder| !self.failed.contains(holder));
        if holder.is_none() {
            self.backoff_until.get_or_insert(now + BACKOFF);
        }
        holder
    }
}

/// The new cursor and the changes up to it, if a part continues from this cursor.
fn continuation(
    cursor: Revision,
    Part { after, through, mut changes, .. }: Part,
) -> Option<(Revision, Option<Vec<Change>>)> {
    if planted(Defect::FeedAnyResponse) {
        return Some((through, changes));
    }
    // A gap that starts below the cursor may concern only changes that have arrived since.
    let reaches_back = if changes.is_some() { after <= cursor && cursor != NO_CURSOR } else { after == cursor };
    if let Some(changes) = &mut changes {
        changes.retain(|change| change.revision > cursor);
    }
    (reaches_back && through > cursor).then_some((through, changes))
}

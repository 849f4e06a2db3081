//! Issues revisions, on the node that leads group 0.
//!
//! Invariant: no revision is issued twice, and each is above those of all writes that were complete when it was
//! requested.
//!
//! The log of group 0 bounds what may be issued. A leader *reserves* revisions with an entry that names the last of
//! them. It starts after the last reservation of its predecessors, and continues through its own committed ones.
//!
//! ```text
//!   log of group 0     5=a:epoch start   6=a:reserve 100   7=a:a lease   8=b:epoch start   9=b:reserve 200
//!   revisions                            [ 1 to 100 ]                                      [ 101 to 200 ]
//! ```
//!
//! Release 0.2 issued revisions without reserving them. Until the first reservation, each index therefore stands for a
//! *window* of revisions, whatever its entry does.
//!
//! ```text
//!   log of group 0     5=a:epoch start   6=a   7=b:epoch start   8=b        (index=leader)
//!   revisions          [ window 5 ]  [ window 6 ]  [ window 7 ]  [ window 8 ]
//!   issued by           a             a             b             b
//! ```
//!
//! A leader issues from the window of its epoch start through those of its own committed entries. An older leader's
//! entry has no effect after a newer epoch start, so no window belongs to two leaders. The rest of its last window is
//! never used, so revisions may have gaps.
//!
//! The first reservation may end below the windows of its leader. The next leader starts after it if it was committed,
//! and after the windows if not. So from the moment it is proposed, its leader stays within both.
//!
//! A reservation that the oracle has not proposed itself counts as used up at once. That is how a restored cluster
//! raises its revision.
//!
//! On a standby, no revision is issued or reserved; see `standby`. The end of the import counts as a reservation up to
//! the cursor, so the next revision follows it without a gap.
//!
//! In a cluster that was founded with one partition, group 0 counts the revisions itself, and the allocator is
//! *dormant*: it follows the log, but issues and reserves nothing. It wakes when the state of group 0 shows the switch
//! to the first partitions, which reserves the revisions that the store has used. The entry alone would not do, because
//! a switch can fail.

mod meetings;
mod planted;
mod standby;

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, Index, NodeId, Revision};
use kernel::ReadId;

use super::confirmation::Confirmations;
use super::{Leadership, Message};
use crate::protocol::{Allocation, Confirmer, Grants, NAMES_MAX, Name, NewGrants, Order, Voters};
use meetings::{Complete, Meetings};
use standby::Standby;

/// Revisions in one window, and how many are reserved ahead.
pub const WINDOW: u64 = 1 << 16;
/// The most revisions in one response.
pub const ALLOCATION_MAX: u64 = WINDOW;

/// A request for revisions.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Request {
    pub(super) from: NodeId,
    pub(super) number: u64,
    /// The number of revisions for each partition.
    pub(super) shares: Vec<(GroupId, u64)>,
    /// The response is to list the grants above this revision.
    pub(super) since: Option<Revision>,
    /// Only a [`Message::Request`] has this. The leader confirms the others, and responds without its ballot.
    pub(super) confirmer: Option<Confirmer>,
    pub(super) names: Vec<Name>,
}

impl Request {
    /// The number of revisions; 0 requests only the current revision.
    fn count(&self) -> u64 {
        self.shares.iter().fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// The response of the leader of `ballot`, with its receiver.
    fn response(&self, ballot: Ballot, voters: &Voters, allocation: Allocation) -> (NodeId, Message) {
        let number = self.number;
        let message = match (self.confirmer, allocation) {
            (Some(Confirmer::Leader), allocation) => Message::Confirmed { number, ballot, allocation },
            (Some(Confirmer::Requester), allocation) => {
                Message::Unconfirmed { number, ballot, voters: voters.clone(), allocation }
            }
            (None, Allocation { before, grants: None }) => Message::Time { number, before },
            (None, Allocation { before, grants: Some(NewGrants { epoch, last }) }) => {
                Message::Grants { number, before, epoch, last }
            }
        };
        (self.from, message)
    }
}

/// Committed entries of one leader in group 0: from its first one, which is its epoch start if it ever counts, to the
/// last one known here.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Windows {
    origin: Ballot,
    first: Index,
    last: Index,
    /// The last revision that earlier leaders have reserved.
    inherited: Option<Revision>,
    /// The last revision that these entries reserve.
    reserved: Option<Revision>,
}

/// Issues revisions.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Allocator {
    /// The revision before the first window.
    start: Revision,
    /// Revisions in a window.
    window: u64,
    windows: Option<Windows>,
    /// The last revision that any leader has reserved.
    reserved: Option<Revision>,
    /// The last revision that this leadership has proposed to reserve.
    proposed: Option<Revision>,
    leads: Option<Leadership>,
    /// The last revision issued in this leadership, or the one before its first window.
    given: Option<i64>,
    /// What this leadership has issued to each partition.
    grants: Grants,
    /// See [`Allocator::start_epoch`].
    epoch: Index,
    requests: Confirmations<Request>,
    /// Confirmed by this leader, or to be confirmed by their senders. Served as soon as enough revisions are available.
    confirmed: Vec<Request>,
    meetings: Meetings,
    /// The proposed entry that will provide more revisions.
    extension: Option<Index>,
    /// Present while the state machine of group 0 is importing.
    standby: Option<Standby>,
    /// Whether group 0 still holds the keys.
    is_dormant: bool,
}

impl Allocator {
    /// An allocator that issues the revisions after `start`, which is in no window.
    #[must_use]
    pub fn new(start: Revision, window: u64) -> Self {
        Self {
            start,
            window,
            windows: None,
            reserved: None,
            proposed: None,
            leads: None,
            given: None,
            grants: Grants::default(),
            epoch: Index(0),
            requests: Confirmations::default(),
            confirmed: Vec::new(),
            meetings: Meetings::default(),
            extension: None,
            standby: None,
            is_dormant: false,
        }
    }

    /// An allocator for a cluster that was founded with one partition.
    #[must_use]
    pub fn dormant(window: u64) -> Self {
        Self { is_dormant: true, ..Self::new(Revision::default(), window) }
    }

    /// Group 0 has handed its keys over to partitions. [`Allocator::loaded`] has been called with that state.
    pub(super) fn wake(&mut self) {
        // The epoch start of this leader may have been committed before the switch was applied.
        if std::mem::take(&mut self.is_dormant)
            && let Some(windows) = &mut self.windows
        {
            windows.inherited = self.reserved;
        }
    }

    pub(super) const fn is_dormant(&self) -> bool {
        self.is_dormant
    }

    /// The state of group 0 has this reservation, from entries in which [`Allocator::decided`] will not find it. It has
    /// an import cursor if the cluster is a standby.
    pub fn loaded(&mut self, reserved: Option<Revision>, import_cursor: Option<Revision>) {
        self.reserved = self.reserved.max(reserved);
        if let Some(cursor) = import_cursor {
            self.standby.get_or_insert_default().cursor = cursor;
        } else if let Some(standby) = self.standby.take() {
            self.confirmed.extend(standby.waiting.into_iter().map(|(_, request)| request));
            // The epoch start of this leader may have been committed before the end of the import was applied.
            if let Some(windows) = &mut self.windows {
                windows.inherited = self.reserved;
            }
        }
    }

    /// Whether the cluster is a standby, as far as this node has applied group 0.
    pub(super) const fn is_standby(&self) -> bool {
        self.standby.is_some()
    }

    /// The log of group 0 ends at `appended`, and is applied up to `applied`.
    pub(super) const fn follow_log(&mut self, appended: Index, applied: Index) {
        if let Some(standby) = &mut self.standby {
            (standby.appended, standby.applied) = (appended, applied);
        }
    }

    /// Whether a request waits for group 0 to apply more.
    pub(super) fn waits_for_apply(&self) -> bool {
        self.standby.as_ref().is_some_and(|standby| !standby.waiting.is_empty())
    }

    /// An entry of group 0 is committed and has effect. It may reserve revisions.
    pub fn decided(&mut self, index: Index, origin: Ballot, reserved: Option<Revision>) {
        let own = planted(Defect::WindowOfAnother) && self.leads.is_some() && self.given.is_some();
        let first = Windows { origin, first: index, last: index, inherited: self.reserved, reserved: None };
        let windows = self.windows.filter(|windows| windows.origin == origin || own).unwrap_or(first);
        self.windows =
            Some(Windows { last: windows.last.max(index), reserved: windows.reserved.max(reserved), ..windows });
        self.reserved = self.reserved.max(reserved);
        if let Some(until) = reserved
            && self.extension != Some(index)
            && let Some(windows) = self.own_windows().filter(|windows| windows.origin == origin)
        {
            let (given, _) = self.range(windows);
            self.given = Some(given.max(until.0));
        }
        self.extension = self.extension.filter(|extension| *extension > index);
    }

    /// Starts an epoch of grants at this index of group 0. Each leader also starts one with its first entry.
    pub(super) fn start_epoch(&mut self, index: Index) {
        if !planted(Defect::SwitchKeepsEpoch) {
            self.epoch = index;
        }
    }

    /// This node leads group 0, or does not.
    pub fn lead(&mut self, leads: Option<Leadership>) {
        if self.leads.map(|leads| leads.ballot) != leads.map(|leads| leads.ballot) {
            self.given = None;
            self.grants = Grants::default();
            self.proposed = None;
            self.requests = Confirmations::default();
            self.confirmed.clear();
            self.meetings = Meetings::default();
            self.extension = None;
            self.standby.iter_mut().for_each(|standby| standby.waiting.clear());
        }
        self.leads = leads;
    }

    /// The windows that this leader may use: of its own ballot, once its epoch start is applied.
    fn own_windows(&self) -> Option<Windows> {
        let leads = self.leads.filter(|_| !self.is_dormant)?;
        if planted(Defect::ClockBeforeEpochStart) && !leads.is_active {
            return Some(self.windows_before_epoch_start(leads.ballot));
        }
        let is_own = |windows: &Windows| windows.origin == leads.ballot || planted(Defect::WindowOfAnother);
        self.windows.filter(|windows| leads.is_active && is_own(windows))
    }

    /// The last revision that is used up, and the last one that this leader may issue.
    fn range(&self, windows: Windows) -> (i64, i64) {
        let end_of = |index| end_of_window(self.start, self.window, index);
        let before = windows.inherited.unwrap_or_else(|| end_of(windows.first.prev()));
        let end = windows.reserved.or(windows.inherited).unwrap_or_else(|| {
            let proposed = self.proposed.filter(|_| !planted(Defect::WindowPastReservation));
            proposed.into_iter().fold(end_of(windows.last), Revision::min)
        });
        (self.given.unwrap_or(before.0), end.0)
    }

    /// Accepts a request. `confirms` is true if its sender's promise alone confirms this leader.
    pub(super) fn on_request(&mut self, request: Request, confirms: bool) {
        // A request to a non-leader, or for too many revisions, is ignored.
        if self.leads.is_none() || request.count() > ALLOCATION_MAX {
            return;
        }
        if confirms || request.confirmer == Some(Confirmer::Requester) || planted(Defect::ClockWithoutProof) {
            self.confirmed.push(request);
        } else {
            self.requests.arrive(request);
        }
    }

    /// Whether a confirmation of leadership should be requested.
    pub(super) fn wants_confirmation(&self) -> bool {
        self.own_windows().is_some() && self.requests.is_due()
    }

    pub(super) fn confirming(&mut self, id: ReadId) {
        self.requests.on_requested(id);
    }

    pub(super) fn confirmed(&mut self, id: ReadId, is_leader: bool) {
        self.confirmed.extend(self.requests.confirmed(id, is_leader));
    }

    pub(super) fn age_names(&mut self) {
        self.meetings.age();
    }

    /// The messages that can be sent now. Those for one node are in the order of their revisions.
    pub(super) fn take_responses(&mut self, voters: &Voters) -> Vec<(NodeId, Message)> {
        let Some(windows) = self.own_windows() else { return Vec::new() };
        let Some(Leadership { ballot, .. }) = self.leads else { return Vec::new() };
        if let Some(standby) = &mut self.standby {
            let allocation = Allocation { before: standby.cursor, grants: None };
            let due = standby.take_due(self.confirmed.drain(..));
            return due.iter().map(|request| request.response(ballot, voters, allocation.clone())).collect();
        }
        let (mut given, end) = self.range(windows);
        let mut responses = Vec::new();
        let epoch = self.epoch.max(windows.first);
        self.confirmed.retain(|request| {
            if i64::try_from(request.count()).unwrap_or(i64::MAX) > end.saturating_sub(given) {
                return true;
            }
            let grants = request.since.map(|since| NewGrants { epoch, last: self.grants.above(since) });
            responses.push(request.response(ballot, voters, Allocation { before: Revision(given), grants }));
            for (group, count) in request.shares.iter().filter(|(_, count)| *count > 0) {
                let first = given.saturating_add(1);
                given = given.saturating_add_unsigned(*count);
                assert!(given <= end, "revision {given} is issued, but only those up to {end} are reserved");
                self.grants.record(*group, Revision(if planted(Defect::GrantAtFirstRevision) { first } else { given }));
            }
            for name in &request.names {
                self.meetings.record(request.from, *name);
            }
            false
        });
        for (node, orders) in self.order_transactions(&mut given, end) {
            responses.extend(orders.chunks(NAMES_MAX).map(|chunk| (node, Message::Ordered { orders: chunk.to_vec() })));
        }
        self.given = Some(given);
        responses
    }

    /// Issues revisions up to `end` to the complete transactions. Each takes one for every participant, so that a
    /// [`super::Frontier`] passes it only when all of them have applied it.
    fn order_transactions(&mut self, given: &mut i64, end: i64) -> BTreeMap<NodeId, Vec<Order>> {
        let mut orders: BTreeMap<NodeId, Vec<Order>> = BTreeMap::new();
        while let Some(Complete { last, leaders }) = self.meetings.take_complete(end.saturating_sub(*given)) {
            *given = given.saturating_add_unsigned(leaders.len() as u64);
            let revision = Revision(*given);
            for (group, node) in leaders {
                if group == last.group || !planted(Defect::GrantToLastNamer) {
                    self.grants.record(group, revision);
                }
                orders.entry(node).or_default().push(Order { group, id: last.id, revision });
            }
        }
        orders
    }

    /// The revision up to which group 0 is to reserve revisions, if it needs more: half a window is kept in stock.
    pub(super) fn wants_extension(&self) -> Option<Revision> {
        let windows = self.own_windows().filter(|_| self.extension.is_none() && !self.is_standby())?;
        let waiting = self.confirmed.iter().map(Request::count).sum::<u64>() + self.meetings.revisions_needed();
        let (given, end) = self.range(windows);
        let is_short = u64::try_from(end.saturating_sub(given)).unwrap_or(0) < waiting.max(self.window / 2);
        // The first is due at once: until then, every entry of the log adds a window to the gap at the next election.
        let is_due = is_short || self.reserved.is_none();
        is_due.then_some(Revision(given.saturating_add_unsigned(waiting.max(self.window))))
    }

    /// That reservation is in the log of this leader.
    pub fn extending(&mut self, index: Index, until: Revision) {
        assert!(self.extension.is_none(), "the extension at {index} is proposed while {:?} is pending", self.extension);
        self.proposed = Some(until);
        if planted(Defect::WindowNotDurable) {
            self.extend_before_commit(index);
        }
        self.extension = Some(index);
    }
}

/// The last revision of the window of `index`, for an oracle that starts after `start`.
#[must_use]
pub fn end_of_window(start: Revision, window: u64, index: Index) -> Revision {
    Revision(start.0.saturating_add_unsigned(index.0.saturating_mul(window)))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const A: Ballot = Ballot::new(1, NodeId(1));
    const B: Ballot = Ballot::new(2, NodeId(2));

    fn leading(start: i64, window: u64, ballot: Ballot, index: u64) -> Allocator {
        let mut clock = Allocator::new(Revision(start), window);
        clock.lead(Some(Leadership { ballot, is_active: false }));
        clock.decided(Index(index), ballot, None);
        clock.lead(Some(Leadership { ballot, is_active: true }));
        clock
    }

    fn responses(clock: &mut Allocator) -> Vec<(NodeId, Message)> {
        clock.take_responses(&Voters::default())
    }

    /// Sends a request that confirms the leader. Returns the revision before the first one issued.
    fn allocate(clock: &mut Allocator, count: u64) -> Option<i64> {
        let shares = vec![(GroupId(1), count)];
        clock.on_request(
            Request { from: NodeId(3), number: 7, shares, since: None, confirmer: None, names: Vec::new() },
            true,
        );
        match responses(clock)[..] {
            [] => None,
            [(NodeId(3), Message::Time { number: 7, before })] => Some(before.0),
            ref other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_new_cluster_counts_from_revision_2_like_a_new_store() {
        let mut clock = leading(1, WINDOW, A, 1);
        assert_eq!(
            [allocate(&mut clock, 3), allocate(&mut clock, 0), allocate(&mut clock, 1)],
            [Some(1), Some(4), Some(4)]
        );
    }

    #[test]
    fn a_window_is_bounded_and_the_next_entry_extends_it() {
        let mut clock = leading(1, 4, A, 1);
        assert_eq!(allocate(&mut clock, 3), Some(1));
        assert_eq!(allocate(&mut clock, 2), None, "one is left");
        clock.decided(Index(2), A, None);
        assert_eq!(responses(&mut clock), [(NodeId(3), Message::Time { number: 7, before: Revision(4) })]);
    }

    #[test]
    fn the_next_reservation_is_proposed_once_less_than_half_is_left() {
        let mut clock = leading(1, 4, A, 1);
        clock.extending(Index(2), Revision(5));
        clock.decided(Index(2), A, Some(Revision(5)));
        assert_eq!((allocate(&mut clock, 2), clock.wants_extension()), (Some(1), None));
        assert_eq!((allocate(&mut clock, 1), clock.wants_extension()), (Some(3), Some(Revision(8))));
        clock.extending(Index(3), Revision(8));
        assert_eq!(clock.wants_extension(), None);
    }

    #[test]
    fn the_next_leader_allocates_above_all_revisions_of_its_predecessor() {
        let mut old = leading(1, 4, A, 1);
        old.decided(Index(2), A, None);
        assert_eq!(allocate(&mut old, 4), Some(1));
        assert_eq!(allocate(&mut old, 4), Some(5));
        let mut new = leading(1, 4, B, 3);
        assert_eq!(allocate(&mut new, 1), Some(9));
        // The old leader commits the new one's entries before it learns that it was replaced.
        old.decided(Index(3), B, None);
        assert_eq!(allocate(&mut old, 0), None);
    }

    #[test]
    fn after_a_reservation_the_gap_at_an_election_does_not_grow_with_the_log() {
        let mut old = leading(1, 4, A, 1);
        (2..1000).for_each(|index| old.decided(Index(index), A, None));
        assert_eq!(old.wants_extension(), Some(Revision(5)));
        old.extending(Index(1000), Revision(5));
        assert_eq!(
            [allocate(&mut old, 4), allocate(&mut old, 1)],
            [Some(1), None],
            "its windows end with the reservation"
        );

        // The next leader knows the reservation from its state.
        let mut new = Allocator::new(Revision(1), 4);
        new.loaded(Some(Revision(5)), None);
        new.decided(Index(2000), B, None);
        new.lead(Some(Leadership { ballot: B, is_active: true }));
        assert_eq!([allocate(&mut new, 0), allocate(&mut new, 6)], [Some(5), None]);
        assert_eq!(new.wants_extension(), Some(Revision(11)));
        new.extending(Index(2001), Revision(11));
        assert_eq!(responses(&mut new), [], "the reservation is not decided");
        new.decided(Index(2001), B, Some(Revision(11)));
        assert_eq!(responses(&mut new), [(NodeId(3), Message::Time { number: 7, before: Revision(5) })]);
    }

    #[test]
    fn a_reservation_of_another_proposer_is_skipped_and_lowers_nothing() {
        let mut allocator = leading(1, 4, A, 1);
        allocator.extending(Index(2), Revision(5));
        allocator.decided(Index(2), A, Some(Revision(5)));
        assert_eq!(allocate(&mut allocator, 1), Some(1));
        allocator.decided(Index(3), A, Some(Revision(900)));
        assert_eq!(allocator.wants_extension(), Some(Revision(904)));
        allocator.extending(Index(4), Revision(904));
        allocator.decided(Index(4), A, Some(Revision(904)));
        assert_eq!(allocate(&mut allocator, 2), Some(900));
        allocator.decided(Index(5), A, Some(Revision(900)));
        assert_eq!(allocate(&mut allocator, 1), Some(902));
    }

    #[test]
    fn a_standby_reports_its_applied_cursor_and_then_continues_without_a_gap() {
        let mut clock = leading(1, 4, A, 7);
        clock.loaded(None, Some(Revision(900)));
        clock.follow_log(Index(7), Index(7));
        assert_eq!([allocate(&mut clock, 0), allocate(&mut clock, 1)], [Some(900), None]);
        assert_eq!(clock.wants_extension(), None);

        clock.follow_log(Index(8), Index(7));
        assert_eq!(allocate(&mut clock, 0), None, "another member may have acknowledged entry 8");
        clock.loaded(None, Some(Revision(950)));
        clock.follow_log(Index(9), Index(8));
        assert_eq!(responses(&mut clock), [(NodeId(3), Message::Time { number: 7, before: Revision(950) })]);

        assert_eq!(allocate(&mut clock, 2), None);
        clock.loaded(Some(Revision(950)), None);
        assert_eq!(clock.wants_extension(), Some(Revision(954)));
        clock.extending(Index(10), Revision(954));
        clock.decided(Index(10), A, Some(Revision(954)));
        assert_eq!(responses(&mut clock), [(NodeId(3), Message::Time { number: 7, before: Revision(950) })]);
    }

    #[test]
    fn only_a_leader_that_has_applied_its_epoch_start_responds() {
        let mut clock = Allocator::new(Revision(1), 4);
        assert_eq!(allocate(&mut clock, 1), None);
        clock.lead(Some(Leadership { ballot: A, is_active: false }));
        assert_eq!(allocate(&mut clock, 1), None);
        clock.decided(Index(1), A, None);
        clock.lead(Some(Leadership { ballot: A, is_active: true }));
        assert_eq!(responses(&mut clock).len(), 1, "the request has waited");
        assert_eq!(allocate(&mut clock, ALLOCATION_MAX + 1), None, "nobody needs so many");
    }

    #[test]
    fn a_malformed_reservation_issues_no_revision() {
        let mut allocator = leading(1, 4, A, 1);
        allocator.decided(Index(2), A, Some(Revision(i64::MIN)));
        assert_eq!(allocate(&mut allocator, 1), None);
        assert_matches!(allocator.wants_extension(), Some(_));
    }

    #[test]
    #[should_panic(expected = "is pending")]
    fn only_one_extension_is_proposed_at_a_time() {
        let mut allocator = leading(1, 4, A, 1);
        allocator.extending(Index(2), Revision(5));
        allocator.extending(Index(3), Revision(5));
    }
}

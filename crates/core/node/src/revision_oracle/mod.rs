//! The revision oracle: one sequence of revisions for all partitions, so that the cluster looks like one store.
//!
//! With several partitions, each group's log orders its writes, and all revisions come from the leader of group 0.
//! [`RevisionOracle`] is one node's part in this: a state machine without time or IO. `partitioned::oracle_driver`
//! drives it, and so does the model checker in the crate `explore`.
//!
//! - `allocator`: issues revisions on the leader of group 0.
//! - `requests`: a node's requests to that leader, and how it confirms the responses.
//! - `partition`: on a partition's leader, commands wait for their revisions and are then appended.
//! - `named`: prepares that wait for the one revision of their transaction, which `allocator::meetings` arranges.
//! - `reads`: reads over several partitions at one revision.
//! - `protocol::grants`: the last revision of each partition, with which most reads need no partition's leader.
//! - `frontier`: the revision at which they can be read without a leader.
//! - `auth`: keeps partitions from acting on outdated permissions.
//! - `confirmation`: requests that wait until a quorum has confirmed their receiver as the leader.
//!
//! ```text
//!  a write        leader of its partition ──request──► leader of group 0 ──revision──► append with the revision
//!  a read         node of the client ──request──► leader of group 0 ──grants──► read, if the grants are applied
//!  otherwise      ──Settle──► leader of the partition ──Settled──► wait until that is applied, then read
//! ```
//!
//! Requests overlap. Any may be resent or abandoned at any time; the response to an abandoned request is ignored.
//!
//! On a standby, commands get no revisions, and reads get the import cursor.
//!
//! A cluster with one partition has no oracle: its store counts the revisions. While that partition is being split, the
//! oracle is dormant, and requests wait for the switch.

mod allocator;
mod auth;
mod confirmation;
mod frontier;
mod named;
mod partition;
mod reads;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use base::planted::{Defect, planted};
use base::{Ballot, GroupId, Index, NodeId, Revision};
use kernel::{Membership, ReadId};

pub use crate::protocol::{
    Allocation, Confirmer, End, Grants, Name, NewGrants, OracleMessage as Message, Order, Voters,
};
use crate::protocol::{KnownGrants, UNNAMED};
use allocator::Request;
pub use allocator::end_of_window;
pub use allocator::{ALLOCATION_MAX, Allocator, WINDOW};
pub(crate) use auth::AuthIndex;
pub use auth::{Authorization, authorized_at, split_authorized};
pub use frontier::Frontier;
use partition::Partition;
use reads::{Read, Round};
use requests::InFlight;

/// The revisions that are left unused before a partition is founded again. Its compaction floor is then clearly above
/// every watcher's cursor, and its transaction floor above every begin revision, which may be slightly in the future.
pub const SKIPPED: u32 = 1024;

/// This node leads a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Leadership {
    /// In this ballot.
    pub ballot: Ballot,
    /// Its epoch start is applied here.
    pub is_active: bool,
}

/// Where a message goes. It may be this node itself.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum To {
    /// To this node.
    Node(NodeId),
    /// To the leader of this group. If none is known, the message is dropped.
    Leader(GroupId),
    /// To each voter of group 0 except its leader.
    Voters,
}

/// What the oracle's host must do, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action<W, R> {
    /// Send this.
    Send(To, Message),
    /// Append the command to the log of the group that this node leads, with its revision.
    Append(GroupId, Revision, W),
    /// Veto the transaction of this named prepare, because its revision is lost or cannot be used.
    Veto(GroupId, W),
    /// Respond with [`End::of_log`], after all earlier actions are appended.
    ReportEnd {
        /// The requesting node.
        to: NodeId,
        /// The number of the request.
        number: u64,
        /// The group.
        group: GroupId,
    },
    /// Respond with [`Message::Promise`].
    ReportPromise {
        /// The requesting node.
        to: NodeId,
        /// The number of the request.
        number: u64,
    },
    /// The partitions of this read have applied every command up to this revision here.
    Readable(R, Vec<GroupId>, Revision),
}

/// A node's part in the oracle. `W` is a command that waits for its revision, `R` a read that waits for its own.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RevisionOracle<W, R> {
    allocator: Allocator,
    partitions: BTreeMap<GroupId, Partition<W>>,
    /// The partitions in which something waits. The others are skipped.
    busy: BTreeSet<GroupId>,
    next_number: u64,
    /// The requests for revisions in flight, by their numbers.
    in_flight: BTreeMap<u64, InFlight>,
    /// Reads that wait for the next request.
    waiting: Vec<Read<R>>,
    /// Reads by the number of the request for their revision.
    rounds: BTreeMap<u64, Round<R>>,
    known: KnownGrants,
    /// See [`RevisionOracle::follow_voters`].
    voters: Voters,
    /// See [`RevisionOracle::prefer_confirmer`].
    confirmer: Confirmer,
    /// A response has waited too long for its promises, and no request has had a quorum of them since.
    are_voters_silent: bool,
}

impl<W, R> RevisionOracle<W, R> {
    /// The oracle of a node that holds these partitions. The node has never used a number from `first_number` on.
    #[must_use]
    pub fn new(allocator: Allocator, partitions: impl IntoIterator<Item = GroupId>, first_number: u64) -> Self {
        Self {
            allocator,
            partitions: partitions.into_iter().map(|group| (group, Partition::new())).collect(),
            busy: BTreeSet::new(),
            next_number: first_number,
            in_flight: BTreeMap::new(),
            waiting: Vec::new(),
            rounds: BTreeMap::new(),
            known: KnownGrants::default(),
            voters: Voters::default(),
            confirmer: Confirmer::Leader,
            are_voters_silent: false,
        }
    }

    /// Chooses who confirms the oracle's leader for the next requests, unless the voters are silent.
    pub const fn prefer_confirmer(&mut self, confirmer: Confirmer) {
        self.confirmer = confirmer;
    }

    /// The log of group 0 ends with this membership. Its leader needs this between [`RevisionOracle::receive`] and
    /// [`RevisionOracle::advance`].
    pub fn follow_voters(&mut self, membership: &Membership) {
        self.voters.follow(membership);
    }

    /// The grants that the oracle has reported to this node.
    #[must_use]
    pub const fn known_grants(&self) -> &KnownGrants {
        &self.known
    }

    /// This node has a new replica of a partition.
    pub(crate) fn add_partition(&mut self, group: GroupId) {
        let before = self.partitions.insert(group, Partition::new());
        assert!(before.is_none(), "{group} is added twice, which would drop its waiting commands");
    }

    /// This node no longer has a partition. Returns its commands, which are certainly not in the log, and its reads.
    pub(crate) fn remove_partition(&mut self, group: GroupId) -> (Vec<W>, Vec<R>) {
        self.busy.remove(&group);
        let commands = self.partitions.remove(&group).map(|mut partition| partition.take_where(&mut |_| true));
        for round in self.rounds.values_mut() {
            round.unsettled.remove(&group);
        }
        (commands.unwrap_or_default(), self.take_reads_where(|read| read.groups.contains(&group)))
    }

    /// This node leads a group, or does not. Returns the commands that it cannot append any more: they are certainly
    /// not in the log.
    pub fn lead(&mut self, group: GroupId, leads: Option<Leadership>) -> Vec<W> {
        if group == GroupId::META {
            self.allocator.lead(leads);
        }
        self.partitions.get_mut(&group).map_or_default(|partition| partition.lead(leads))
    }

    /// The state of group 0 has this reservation and this import cursor: at a start, from a snapshot, or after any
    /// entry that a standby has applied.
    pub fn loaded(&mut self, reserved: Option<Revision>, import_cursor: Option<Revision>) {
        self.allocator.loaded(reserved, import_cursor);
    }

    /// The state of group 0, which [`RevisionOracle::loaded`] has just been given, has handed its keys over to
    /// partitions. This ends the dormancy of [`Allocator::dormant`].
    pub fn wake(&mut self) {
        self.allocator.wake();
    }

    /// Whether group 0 still counts the revisions itself, as far as this node has applied it.
    #[must_use]
    pub const fn is_dormant(&self) -> bool {
        self.allocator.is_dormant()
    }

    /// The log of group 0 ends at `appended`, and is applied up to `applied`. A standby needs this before each
    /// [`RevisionOracle::advance`].
    pub const fn follow_log(&mut self, appended: Index, applied: Index) {
        self.allocator.follow_log(appended, applied);
    }

    /// Whether the cluster is a standby, as far as this node has applied group 0.
    #[must_use]
    pub const fn is_standby(&self) -> bool {
        self.allocator.is_standby()
    }

    /// Whether commands must wait for the end of the import. A request that included them would get no response, and
    /// would delay the reads that share it.
    fn holds_commands(&self) -> bool {
        self.is_standby() && !planted(Defect::RevisionsWhileImporting)
    }

    /// An entry of group 0 is committed and has effect. It may reserve revisions.
    pub fn decided(&mut self, index: Index, origin: Ballot, reserved: Option<Revision>) {
        self.allocator.decided(index, origin, reserved);
    }

    /// The entry of group 0 that was just committed at `index` follows changes to partitions that had no revision, as
    /// the switch of a split follows the seal of its source. Grants do not show those, so replicas must settle again.
    pub fn start_epoch(&mut self, index: Index) {
        self.allocator.start_epoch(index);
    }

    /// A partition's state machine has applied a command with this revision.
    pub fn applied_revision(&mut self, group: GroupId, revision: Revision) {
        if let Some(partition) = self.partitions.get_mut(&group) {
            partition.applied_revision(revision);
        }
    }

    /// A partition's state machine has applied everything up to `index`; `origin` is the highest up to there.
    pub fn applied(&mut self, group: GroupId, index: Index, origin: Ballot) {
        if let Some(partition) = self.partitions.get_mut(&group) {
            partition.applied(index, origin);
        }
    }

    /// Takes a command for a partition of this node, to be appended with a revision. If the node does not lead the
    /// partition, the next [`RevisionOracle::lead`] gives the command back.
    pub fn write(&mut self, group: GroupId, command: W) {
        self.partitions.get_mut(&group).expect("a partition of this node").write(command);
        self.busy.insert(group);
    }

    /// Queues a read of these partitions.
    pub fn read(&mut self, reader: R, groups: Vec<GroupId>) {
        self.waiting.push(Read { reader, groups, skipped: 0 });
    }

    /// Starts a read of these partitions at a revision that the oracle has reported to another node, with that node's
    /// [`KnownGrants::for_holder`].
    pub fn read_at(
        &mut self,
        reader: R,
        groups: Vec<GroupId>,
        revision: Revision,
        grants: (Index, Grants),
        actions: &mut Vec<Action<W, R>>,
    ) {
        let mut round = Round::at(Read { reader, groups, skipped: 0 }, revision, grants);
        round.follow(&mut self.partitions, &self.known.grants);
        if let Some(earlier) = self.rounds.values_mut().rev().find(|earlier| earlier.covers(&round)) {
            return earlier.reads.append(&mut round.reads);
        }
        round.settle(self.next_number, actions);
        self.rounds.insert(self.next_number, round);
        self.next_number += 1;
    }

    /// Queues a read of no partition at the last of [`SKIPPED`] new revisions.
    pub fn skip(&mut self, reader: R) {
        self.waiting.push(Read { reader, groups: Vec::new(), skipped: SKIPPED });
    }

    /// Whether commands wait for [`RevisionOracle::request_revisions`].
    #[must_use]
    pub fn wants_revisions(&self) -> bool {
        !self.holds_commands() && self.busy().any(|(_, partition)| partition.wants_revisions())
    }

    /// The number of reads that wait for the next request of either kind.
    #[must_use]
    pub const fn waiting_reads(&self) -> usize {
        self.waiting.len()
    }

    /// Whether a request for the revisions of commands is in flight.
    #[must_use]
    pub fn is_requesting(&self) -> bool {
        self.in_flight.values().any(|request| !request.shares.is_empty())
    }

    /// Whether a request for the revision of reads is in flight.
    #[must_use]
    pub fn is_requesting_current(&self) -> bool {
        self.in_flight.keys().any(|number| self.rounds.contains_key(number))
    }

    /// The numbers of the oldest and the newest request whose revisions this partition has yet to append.
    #[must_use]
    pub fn requests_in_flight(&self, group: GroupId) -> Option<RangeInclusive<u64>> {
        self.partitions.get(&group)?.requests_in_flight()
    }

    /// Whether a read waits for more to be applied here.
    #[must_use]
    pub fn has_reads(&self) -> bool {
        !self.rounds.is_empty() || self.allocator.waits_for_apply()
    }

    /// Whether no command or read is pending.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
            && self.waiting.is_empty()
            && self.rounds.is_empty()
            && self.busy().all(|(_, partition)| partition.is_empty())
    }

    fn busy(&self) -> impl Iterator<Item = (GroupId, &Partition<W>)> {
        self.busy.iter().map(|group| (*group, &self.partitions[group]))
    }

    /// Takes a message. `confirms`: the sender and this node are a quorum of the group that it is about, and the sender
    /// had promised this node's ballot when it sent the message.
    pub fn receive(&mut self, from: NodeId, message: Message, confirms: bool, actions: &mut Vec<Action<W, R>>) {
        let request =
            |number, shares, since| Request { from, number, shares, since, confirmer: None, names: Vec::new() };
        match message {
            Message::Allocate { number, count } => {
                self.allocator.on_request(request(number, vec![(UNNAMED, count)], None), confirms);
            }
            Message::AllocateFor { number, shares, since } => {
                self.allocator.on_request(request(number, shares, since), confirms);
            }
            Message::Request { number, shares, since, confirmer, names } => {
                let request = Request { from, number, shares, since, confirmer: Some(confirmer), names };
                self.allocator.on_request(request, confirms);
            }
            Message::Time { number, before } => self.on_confirmed(number, Allocation { before, grants: None }, actions),
            Message::Grants { number, before, epoch, last } => {
                self.on_confirmed(number, Allocation { before, grants: Some(NewGrants { epoch, last }) }, actions);
            }
            Message::Unconfirmed { number, ballot, voters, allocation } => {
                self.on_unconfirmed(number, (ballot, voters, allocation), actions);
            }
            Message::Confirmed { number, ballot, allocation } => {
                self.on_confirmed_in(number, ballot, allocation, actions)
            }
            Message::Ordered { orders } => {
                for Order { group, id, revision } in orders {
                    if let Some(partition) = self.partitions.get_mut(&group) {
                        partition.named.on_ordered(id, revision);
                    }
                }
            }
            Message::Probe { number } => actions.push(Action::ReportPromise { to: from, number }),
            Message::Promise { number, ballot } => self.on_promise(from, number, ballot, actions),
            Message::Settle { number, group } => {
                if let Some(partition) = self.partitions.get_mut(&group) {
                    partition.settle(from, number, confirms, self.next_number);
                    self.busy.insert(group);
                }
            }
            Message::Settled { number, group, end } => {
                if let Some(round) = self.rounds.get_mut(&number) {
                    round.on_response(group, end);
                }
            }
        }
    }

    /// The groups whose leadership is to be confirmed by a quorum, for [`RevisionOracle::confirming`].
    pub fn unconfirmed(&self) -> impl Iterator<Item = GroupId> {
        let meta = self.allocator.wants_confirmation().then_some(GroupId::META);
        let partitions = self.busy().filter(|(_, partition)| partition.wants_confirmation());
        meta.into_iter().chain(partitions.map(|(group, _)| group))
    }

    /// A confirmation of this node's leadership of the group was just requested.
    pub fn confirming(&mut self, group: GroupId, id: ReadId) {
        match self.partitions.get_mut(&group) {
            Some(partition) => partition.confirming(id),
            None => self.allocator.confirming(id),
        }
    }

    /// The result of a confirmation. An unknown id is ignored.
    pub fn confirmed(&mut self, group: GroupId, id: ReadId, is_leader: bool) {
        match self.partitions.get_mut(&group) {
            Some(partition) => partition.confirmed(id, is_leader),
            None => self.allocator.confirmed(id, is_leader),
        }
    }

    /// The revision up to which group 0 is to reserve revisions, if it needs more, for [`RevisionOracle::extending`].
    #[must_use]
    pub fn wants_extension(&self) -> Option<Revision> {
        self.allocator.wants_extension()
    }

    /// That reservation is in the log of this leader.
    pub fn extending(&mut self, index: Index, until: Revision) {
        self.allocator.extending(index, until);
    }

    /// Emits the actions that the preceding calls made possible.
    pub fn advance(&mut self, actions: &mut Vec<Action<W, R>>) {
        let times = self.allocator.take_responses(&self.voters);
        actions.extend(times.into_iter().map(|(to, time)| Action::Send(To::Node(to), time)));
        let all = &mut self.partitions;
        self.busy.retain(|group| {
            let partition = all.get_mut(group).expect("a partition of this node");
            partition.append_ready(*group, actions);
            let requests = partition.settled().into_iter();
            actions.extend(requests.map(|settle| Action::ReportEnd {
                to: settle.from,
                number: settle.number,
                group: *group,
            }));
            !partition.is_at_rest()
        });
        self.rounds.retain(|_, round| {
            round.follow(&mut self.partitions, &self.known.grants);
            let ready = round.take_ready().into_iter();
            actions.extend(ready.map(|(read, revision)| Action::Readable(read.reader, read.groups, revision)));
            !round.reads.is_empty()
        });
    }

    /// Removes and returns the commands that match. They are certainly not in the log.
    pub fn take_writes(&mut self, mut matches: impl FnMut(&W) -> bool) -> Vec<(GroupId, W)> {
        let mut taken = Vec::new();
        for group in &self.busy {
            let partition = self.partitions.get_mut(group).expect("a partition of this node");
            taken.extend(partition.take_where(&mut matches).into_iter().map(|command| (*group, command)));
        }
        taken
    }

    /// Removes and returns the reads that match.
    pub fn take_reads(&mut self, matches: impl Fn(&R) -> bool) -> Vec<R> {
        self.take_reads_where(|read| matches(&read.reader))
    }

    fn take_reads_where(&mut self, matches: impl Fn(&Read<R>) -> bool) -> Vec<R> {
        let rounds = self.rounds.values_mut().map(|round| &mut round.reads);
        let all = rounds.chain([&mut self.waiting]);
        let taken = all.flat_map(|reads| reads.extract_if(.., |read| matches(read)).collect::<Vec<_>>());
        taken.map(|read| read.reader).collect()
    }
}

//! Drives lease copies: proposes their steps in group 0 and in the partitions, and responds to the waiting requests.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Instant, NodeId};
use mvcc::{Command, Lease, LeaseChange, LeaseInstance, LeaseStep};

use super::LeaseCopies;
use super::copies::Copies;
use super::propagation::Propagation;
use super::registry::Notes;
use super::remote_ends::RemoteEnds;
use crate::lease::{LeaseRequest, Leases, NOT_HERE};
use crate::partitioned::oracle_driver::{OracleDriver, Write};
use crate::partitioned::transactions::{ELECTIONS_AWAITED, Transactions};
use crate::protocol::{LeaseReply, LeaseRequestKind, NO_REPLY, PeerMessage, ReplyTo, Response};
use crate::turn::Turn;

impl LeaseCopies {
    pub(crate) fn add_partition(&mut self, partition: GroupId) {
        self.partitions.insert(partition, Copies::default());
    }

    /// Drops the copies of a partition, and refuses the requests that waited for one.
    pub(crate) fn remove_partition(&mut self, turn: &mut Turn, partition: GroupId) {
        self.awaited.remove(&partition);
        let Some(mut copies) = self.partitions.remove(&partition) else { return };
        for request in copies.expire(Instant(u64::MAX)) {
            request.respond(turn, NOT_HERE);
        }
    }

    /// Replaces the leases of a group with those of its state machine.
    pub(crate) fn load(&mut self, group: GroupId, leases: &[Lease]) {
        if let Some(copies) = self.partitions.get_mut(&group) {
            copies.load(leases);
            self.queries.on_new_ends(group);
        } else if group == GroupId::META {
            self.registry.load(leases);
            // Makes `follow_leadership` restart the propagation from these rows.
            self.ballot = None;
        }
    }

    /// A group has applied a change to a lease.
    pub(crate) fn change(&mut self, group: GroupId, change: &LeaseChange) {
        if let Some(copies) = self.partitions.get_mut(&group) {
            copies.change(change);
            if matches!(change, LeaseChange::Ended(_)) {
                self.queries.on_new_ends(group);
            }
        } else if group == GroupId::META {
            if let LeaseChange::Noted(lease) | LeaseChange::Closing(lease) = change
                && self.registry.is_closing(lease.id)
            {
                // A split has replaced one of its partitions, which will never apply the end. See `load`.
                self.ballot = None;
            }
            self.registry.change(change);
            if let LeaseChange::Closing(lease) = change
                && self.ballot.is_some()
            {
                self.propagation.begin(lease);
            }
        }
    }

    /// The leader of group 0 waits for the end of these copies in a partition that this node holds.
    pub(crate) fn on_query(&mut self, now: Instant, from: NodeId, partition: GroupId, copies: Vec<LeaseInstance>) {
        self.queries.arrive(now, from, partition, copies);
    }

    /// A holder of an absent partition has applied the end of these copies.
    pub(crate) fn on_ended(&mut self, partition: GroupId, copies: &[LeaseInstance]) {
        self.remote_ends.on_ended(partition, copies);
    }

    /// Whether this group is a partition of which this node has a replica.
    pub(crate) fn has(&self, partition: GroupId) -> bool {
        self.partitions.contains_key(&partition)
    }

    /// Responds to a request, unless it is a local client's that must now wait for its copy to be applied.
    pub(crate) fn respond(&mut self, turn: &mut Turn, request: LeaseRequest, reply: LeaseReply) {
        if let (ReplyTo::Local(_), LeaseRequestKind::EnsureCopy { partition, .. }) = (request.reply, request.kind)
            && let LeaseReply::Noted(number) = reply
            && let Some(copies) = self.partitions.get_mut(&partition)
        {
            copies.wait_for(request, number);
            self.awaited.insert(partition);
        } else {
            request.respond(turn, reply);
        }
    }

    /// Removes and returns the requests whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<LeaseRequest> {
        let mut expired = self.registry.expire(now);
        for partition in &self.awaited {
            expired.extend(self.partitions.get_mut(partition).into_iter().flat_map(|copies| copies.expire(now)));
        }
        expired
    }

    /// Does the work that is due; it is cheap if no request waits. `confirmed` are new requests for which this node's
    /// leadership of group 0 has been confirmed.
    pub(crate) fn advance(
        &mut self,
        turn: &mut Turn,
        leases: &mut Leases,
        transactions: &mut Transactions,
        oracle: &mut OracleDriver,
        confirmed: Vec<LeaseRequest>,
    ) {
        confirmed.into_iter().for_each(|request| self.registry.arrive(request));
        self.follow_leadership(turn, leases);
        self.propagation.on_stalled(&transactions.take_stalled());
        if self.is_busy() {
            self.serve_requests(turn, leases);
            self.propagate_ends(turn, transactions, oracle);
            self.remove_ended(turn);
            self.queries.respond(turn, &self.partitions);
            self.make_copies(turn, leases, transactions, oracle);
        }
    }

    /// When this node gains or loses the leadership of group 0, returns its requests and restarts the propagation.
    fn follow_leadership(&mut self, turn: &Turn, leases: &mut Leases) {
        let ballot = turn.groups.get(GroupId::META).and_then(|meta| meta.leading());
        if self.ballot != ballot {
            (self.ballot, self.propagation, self.remote_ends) = (ballot, Propagation::default(), RemoteEnds::default());
            leases.resume(self.registry.take_all());
            if ballot.is_some() {
                self.registry.closing().for_each(|lease| self.propagation.begin(lease));
            }
        }
    }

    /// On the leader of group 0: responds with the numbers of copies, and notes the partitions that have none.
    fn serve_requests(&mut self, turn: &mut Turn, leases: &mut Leases) {
        let Some(applied) = turn.groups.get(GroupId::META).map(|meta| meta.applied) else { return };
        let mut notes = Notes::default();
        let mut replies = Vec::new();
        for request in self.registry.take_arrived(applied) {
            let id = request.lease;
            match (request.kind, leases.instance(id)) {
                // Group 0 would ignore the note.
                _ if request.is_for_retired(turn) => replies.push((request, NOT_HERE)),
                (LeaseRequestKind::EnsureCopy { partition, newer_than }, Some(instance)) => {
                    let number = self.registry.number(id, partition).filter(|number| *number > newer_than);
                    let number = if planted(Defect::CopyWithoutNote) { Some(instance) } else { number };
                    if let Some(number) = number {
                        replies.push((request, LeaseReply::Noted(number)));
                    } else if let Some(overflow) = notes.add(LeaseInstance { id, instance }, partition, request) {
                        self.registry.arrive(overflow);
                    }
                }
                (LeaseRequestKind::WaitUntilEnded, None) if self.registry.is_closing(id) => {
                    self.registry.wait_for_end(request)
                }
                _ => replies.push((request, leases.time_to_live(turn.now, id))),
            }
        }
        if !notes.requests.is_empty() {
            let note = Command::LeaseStep(LeaseStep::Note(notes.to_vec())).encode();
            match turn.groups.get_mut(GroupId::META).and_then(|meta| meta.propose(turn.now, note)) {
                Some(index) => {
                    self.registry.noting(index, notes.requests);
                    turn.groups.mark_dirty(GroupId::META);
                }
                None => notes.requests.into_iter().for_each(|request| leases.park(request)),
            }
        }
        replies.into_iter().for_each(|(request, reply)| self.respond(turn, request, reply));
    }

    /// On the leader of group 0: ends closing leases in their partitions.
    fn propagate_ends(&mut self, turn: &mut Turn, transactions: &mut Transactions, oracle: &mut OracleDriver) {
        let Self { propagation, partitions, remote_ends, .. } = self;
        let (now, timeout) = (turn.now, ELECTIONS_AWAITED * turn.peers.silence_max);
        let absent = if propagation.has_joint_ends() { search_absent(turn) } else { Vec::new() };
        let leaderless = turn.groups.iter().filter(|group| group.replica.leader().is_none()).map(|group| group.id);
        let leaderless = leaderless.filter(|group| !turn.is_absent(*group));
        let leaderless = leaderless.chain(absent.into_iter().filter(|group| !turn.hints.is_current(now, *group)));
        let mut submitted: Vec<GroupId> = Vec::new();
        let has_applied = |partition, copy: &_| has_applied_end(partitions, remote_ends, partition, copy);
        if let Some(joint) = propagation.due_jointly(now, has_applied, leaderless, timeout) {
            submitted.extend(joint.ends.keys());
            transactions.end_leases(turn, joint.deadline, joint.ends);
        }
        for partition in propagation.partitions() {
            let has_local_ends = partitions.get_mut(&partition).is_some_and(Copies::take_new_ends);
            let has_new_ends = remote_ends.take_new_ends(partition) || has_local_ends;
            let has_applied = |copy: &_| has_applied_end(partitions, remote_ends, partition, copy);
            let ends = propagation.due(now, partition, has_new_ends, has_applied);
            if !ends.is_empty() {
                submitted.push(partition);
                submit(turn, transactions, oracle, partition, LeaseStep::End(ends));
            }
        }
        for partition in submitted.into_iter().filter(|partition| turn.is_absent(*partition)) {
            remote_ends.track(partition, propagation.in_flight(partition));
        }
        remote_ends.query(turn);
    }

    /// On the leader of group 0: removes the leases whose end all their partitions have applied.
    fn remove_ended(&mut self, turn: &mut Turn) {
        let Some(meta) = turn.groups.get_mut(GroupId::META) else { return };
        let complete = self.propagation.take_complete(meta.applied);
        if !complete.is_empty() {
            let index = meta.propose(turn.now, Command::LeaseStep(LeaseStep::Remove(complete.clone())).encode());
            self.propagation.removing(complete, index);
            // A refused proposal is retried in a later turn. Marking the group dirty would keep this one from ending.
            if index.is_some() {
                turn.groups.mark_dirty(GroupId::META);
            }
        }
    }

    /// On the client's node: copies noted leases to their partitions, and responds once the copies are applied here.
    fn make_copies(
        &mut self,
        turn: &mut Turn,
        leases: &mut Leases,
        transactions: &mut Transactions,
        oracle: &mut OracleDriver,
    ) {
        self.awaited.retain(|&partition| {
            let Some(copies) = self.partitions.get_mut(&partition) else { return false };
            if turn.is_retired(partition) {
                copies.expire(Instant(u64::MAX)).into_iter().for_each(|request| request.respond(turn, NOT_HERE));
                return false;
            }
            let settled = copies.settle();
            let due = copies.due(turn.now);
            for request in settled.ready {
                if let ReplyTo::Local(ticket) = request.reply {
                    turn.reply(ticket, Response::Done);
                }
            }
            if !settled.late.is_empty() {
                let retry = |(request, newer_than)| LeaseRequest {
                    kind: LeaseRequestKind::EnsureCopy { partition, newer_than },
                    ..request
                };
                leases.resume(settled.late.into_iter().map(retry).collect());
                turn.groups.mark_dirty(GroupId::META);
            }
            if !due.is_empty() {
                submit(turn, transactions, oracle, partition, LeaseStep::Copy(due));
            }
            !copies.is_idle()
        });
    }
}

/// Whether a partition has applied the end of a copy, as a local replica or the report of a holder shows. Either
/// suffices, because a partition may arrive or leave while the end is in flight.
fn has_applied_end(
    held: &BTreeMap<GroupId, Copies>,
    remote: &RemoteEnds,
    partition: GroupId,
    copy: &LeaseInstance,
) -> bool {
    let local = held.get(&partition);
    local.map_or(planted(Defect::AbsentPartitionEnded), |copies| copies.has_applied_end(copy))
        || remote.has_applied_end(partition, copy)
}

/// Returns the partitions that this node does not hold, and searches for their leaders.
fn search_absent(turn: &mut Turn) -> Vec<GroupId> {
    let listed = turn.placement.iter().flat_map(|table| table.partitions());
    let absent: Vec<GroupId> = listed.filter(|partition| turn.is_absent(*partition)).collect();
    if !absent.is_empty() {
        turn.hints.search(turn.now);
    }
    absent
}

/// Submits a step to a partition, if its leader is reachable. There is no response: the state machine shows the result.
fn submit(turn: &mut Turn, transactions: &mut Transactions, oracle: &mut OracleDriver, id: GroupId, step: LeaseStep) {
    let payload = Command::LeaseStep(step).encode();
    if turn.groups.get(id).is_some_and(|group| group.leads()) {
        transactions.admit_write(turn.now, oracle, id, Write::Internal(payload));
    } else {
        turn.send_to_leader(id, PeerMessage::Forward { id: NO_REPLY, group: id, payload });
    }
}

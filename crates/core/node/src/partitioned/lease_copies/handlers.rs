//! Drives lease copies: proposes their steps in group 0 and in the partitions, and responds to the waiting requests.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Index, Instant, NodeId};
use kernel::Refusal;
use mvcc::{Command, Lease, LeaseChange, LeaseInstance, LeaseStep};

use super::LeaseCopies;
use super::copies::Copies;
use super::propagation::Propagation;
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

    /// Responds to a request, unless it is a local client's that must now wait for its copy.
    pub(crate) fn respond(&mut self, turn: &mut Turn, request: LeaseRequest, reply: LeaseReply) {
        if let ReplyTo::Local(_) = request.reply
            && let Some((partition, _)) = request.kind.wanted_copy()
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
        expired.extend(self.notes.expire(now));
        for partition in &self.awaited {
            expired.extend(self.partitions.get_mut(partition).into_iter().flat_map(|copies| copies.expire(now)));
        }
        expired
    }

    /// Does the work that is due; it is cheap if no request waits. `requests` are new, and this node's leadership of
    /// group 0 has been confirmed for those that need it.
    pub(crate) fn advance(
        &mut self,
        turn: &mut Turn,
        leases: &mut Leases,
        transactions: &mut Transactions,
        oracle: &mut OracleDriver,
        requests: Vec<LeaseRequest>,
    ) {
        self.follow_leadership(turn, leases);
        for request in requests {
            self.registry.arrive(request);
        }
        self.propagation.on_stalled(&transactions.take_stalled());
        if self.is_busy() {
            self.serve_requests(turn, leases);
            self.notes.set_spacing(oracle.queueing_delay());
            self.propose_notes(turn, leases);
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
            leases.resume(self.notes.take_all());
            if ballot.is_some() {
                self.registry.closing().for_each(|lease| self.propagation.begin(lease));
            }
        }
    }

    /// On the leader of group 0: responds with the numbers of copies, and notes the partitions that have none.
    fn serve_requests(&mut self, turn: &mut Turn, leases: &mut Leases) {
        let Some(applied) = turn.groups.get(GroupId::META).map(|meta| meta.applied) else { return };
        for request in self.notes.take_applied(turn.now, applied).into_iter().chain(self.registry.take_arrived()) {
            let id = request.lease;
            match (request.kind.wanted_copy(), leases.instance(id)) {
                // Group 0 would ignore the note.
                _ if request.is_for_retired(turn) => request.respond(turn, NOT_HERE),
                (Some((partition, newer_than)), Some(instance)) => {
                    let number = self.registry.number(id, partition).filter(|number| *number > newer_than);
                    let number = if planted(Defect::CopyWithoutNote) { Some(instance) } else { number };
                    let note = (LeaseInstance { id, instance }, partition);
                    match number {
                        Some(number) => self.respond(turn, request, LeaseReply::Noted(number)),
                        None if self.notes.is_in_flight(&note) => leases.hold(request),
                        None if self.notes.is_full() => request.respond(turn, LeaseReply::Refused(Refusal::Overloaded)),
                        None => self.notes.add(turn.now, note, request),
                    }
                }
                (None, None) if self.must_wait_for_end(&request) => self.registry.wait_for_end(request),
                _ => request.respond(turn, leases.time_to_live(turn.now, id)),
            }
        }
    }

    fn must_wait_for_end(&self, request: &LeaseRequest) -> bool {
        self.registry.is_closing(request.lease)
            && !(request.kind == LeaseRequestKind::WaitUntilDeleted && self.propagation.is_deleted(request.lease))
    }

    fn propose_notes(&mut self, turn: &mut Turn, leases: &mut Leases) {
        let Some(batch) = self.notes.take_due(turn.now) else { return };
        if let Some(index) = propose(turn, LeaseStep::Note(batch.keys().copied().collect())) {
            return self.notes.on_proposed(index, batch);
        }
        for request in batch.into_values().flatten() {
            leases.park(request);
        }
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

    /// On the leader of group 0: removes the leases whose end all their partitions have applied. Nothing is kept for
    /// the entries in flight, so the kernel's limit on uncommitted bytes suffices to bound them.
    fn remove_ended(&mut self, turn: &mut Turn) {
        while let Some(complete) = self.propagation.take_complete() {
            for request in self.registry.take_deleted(|id| self.propagation.is_deleted(id)) {
                request.respond(turn, LeaseReply::NotFound);
            }
            if propose(turn, LeaseStep::Remove(complete.clone())).is_none() {
                return self.propagation.on_removal_refused(complete);
            }
        }
    }

    /// On the client's node: copies noted leases to their partitions, and responds to the requests for them.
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
            let mut settled = copies.settle(turn.now);
            let due = copies.due(turn.now);
            if !due.is_empty() {
                submit(turn, transactions, oracle, partition, LeaseStep::Copy(due));
            }
            // Without a leader the copy is lost, and a write that followed it would be rejected.
            if turn.groups.leader(partition).is_some() {
                settled.ready.extend(copies.take_submitted(turn.now));
            }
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

/// Proposes a step in group 0. A refused one must be retried in a later turn, or this one would never end.
fn propose(turn: &mut Turn, step: LeaseStep) -> Option<Index> {
    let index = turn.groups.get_mut(GroupId::META)?.propose(turn.now, Command::LeaseStep(step).encode())?;
    turn.groups.mark_dirty(GroupId::META);
    Some(index)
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

//! Drives lease copies: proposes their steps in group 0 and in the partitions, and responds to the waiting requests.

use base::planted::{Defect, planted};
use base::{GroupId, Instant};
use mvcc::{Command, Lease, LeaseChange, LeaseInstance, LeaseStep};

use super::LeaseCopies;
use super::propagation::Propagation;
use super::registry::Notes;
use crate::lease::{LeaseRequest, Leases};
use crate::partitioned::oracle_driver::{OracleDriver, Write};
use crate::partitioned::transactions::Transactions;
use crate::protocol::{LeaseAsk, LeaseReply, NO_REPLY, PeerMessage, ReplyTo, Response};
use crate::turn::Turn;

/// For how many election timeouts the end of a lease waits for a partition without a leader.
const ELECTIONS_AWAITED: u32 = 4;

impl LeaseCopies {
    /// Replaces the leases of a group with those of its state machine.
    pub(crate) fn load(&mut self, group: GroupId, leases: &[Lease]) {
        if let Some(copies) = self.partitions.get_mut(&group) {
            copies.load(leases);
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
        } else if group == GroupId::META {
            self.registry.change(change);
            if let LeaseChange::Closing(lease) = change
                && self.ballot.is_some()
            {
                self.propagation.begin(lease);
            }
        }
    }

    /// Whether this group is a partition, and so can hold copies.
    pub(crate) fn has(&self, partition: GroupId) -> bool {
        self.partitions.contains_key(&partition)
    }

    /// Responds to a request, unless it is a local client's that must now wait for its copy to be applied.
    pub(crate) fn respond(&mut self, turn: &mut Turn, request: LeaseRequest, reply: LeaseReply) {
        if let (ReplyTo::Local(_), LeaseAsk::EnsureCopy { partition, .. }) = (request.reply, request.kind)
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
        if self.is_busy() {
            self.serve_requests(turn, leases);
            self.propagate_ends(turn, transactions, oracle);
            self.remove_ended(turn);
            self.make_copies(turn, leases, transactions, oracle);
        }
    }

    /// When this node gains or loses the leadership of group 0, returns its requests and restarts the propagation.
    fn follow_leadership(&mut self, turn: &Turn, leases: &mut Leases) {
        let ballot = turn.groups.get(GroupId::META).and_then(|meta| meta.leading());
        if self.ballot != ballot {
            (self.ballot, self.propagation) = (ballot, Propagation::default());
            leases.resume(self.registry.take_all());
            if ballot.is_some() {
                self.registry.closing().for_each(|lease| self.propagation.begin(lease));
            }
        }
    }

    /// On the leader of group 0: responds with the numbers of copies, and notes the partitions that have none.
    fn serve_requests(&mut self, turn: &mut Turn, leases: &mut Leases) {
        let Some(meta) = turn.groups.get_mut(GroupId::META) else { return };
        let mut notes = Notes::default();
        let mut replies = Vec::new();
        for request in self.registry.take_arrived(meta.applied) {
            let id = request.lease;
            match (request.kind, leases.instance(id)) {
                (LeaseAsk::EnsureCopy { partition, newer_than }, Some(instance)) => {
                    let number = self.registry.number(id, partition).filter(|number| *number > newer_than);
                    let number = if planted(Defect::CopyWithoutNote) { Some(instance) } else { number };
                    if let Some(number) = number {
                        replies.push((request, LeaseReply::Noted(number)));
                    } else if let Some(overflow) = notes.add(LeaseInstance { id, instance }, partition, request) {
                        self.registry.arrive(overflow);
                    }
                }
                (LeaseAsk::WaitUntilEnded, None) if self.registry.is_closing(id) => self.registry.wait_for_end(request),
                _ => replies.push((request, leases.time_to_live(turn.now, id))),
            }
        }
        if !notes.requests.is_empty() {
            match meta.propose(turn.now, Command::LeaseStep(LeaseStep::Note(notes.to_vec())).encode()) {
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
        let leaderless = turn.groups.iter().filter(|group| group.replica.leader().is_none()).map(|group| group.id);
        let timeout = ELECTIONS_AWAITED * turn.peers.silence_max;
        if let Some(joint) = self.propagation.due_jointly(turn.now, &self.partitions, leaderless, timeout) {
            transactions.end_leases(turn, joint.deadline, joint.ends);
        }
        for partition in self.propagation.partitions() {
            // No client request can have noted a partition that this node does not have.
            let Some(copies) = self.partitions.get_mut(&partition) else { continue };
            let ends = self.propagation.due(turn.now, partition, copies);
            copies.clear_new_ends();
            if !ends.is_empty() {
                submit(turn, transactions, oracle, partition, LeaseStep::End(ends));
            }
        }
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
            let settled = copies.settle();
            let due = copies.due(turn.now);
            for request in settled.ready {
                if let ReplyTo::Local(ticket) = request.reply {
                    turn.reply(ticket, Response::Done);
                }
            }
            if !settled.late.is_empty() {
                let retry = |(request, newer_than)| LeaseRequest {
                    kind: LeaseAsk::EnsureCopy { partition, newer_than },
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

/// Submits a step to a partition, if its leader is reachable. There is no response: the state machine shows the result.
fn submit(turn: &mut Turn, transactions: &mut Transactions, oracle: &mut OracleDriver, id: GroupId, step: LeaseStep) {
    let Some(group) = turn.groups.get(id) else { return };
    let payload = Command::LeaseStep(step).encode();
    if group.leads() {
        transactions.admit_write(turn.now, oracle, id, Write::Internal(payload));
    } else if let Some(leader) = group.remote_leader(turn.config.id).filter(|node| turn.peers.is_connected(*node)) {
        turn.send(leader, PeerMessage::Forward { id: NO_REPLY, group: id, payload });
    }
}

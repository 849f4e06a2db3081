//! The node's part: takes what is known of leases to groups, and word of it back.
//!
//! Runs at the end of every turn, after the lease clock of group 0, and costs nothing where nobody waits.

use base::planted::{Defect, planted};
use base::{GroupId, Instant};
use bytes::Bytes;
use kernel::Refusal;
use mvcc::{Command, Lease, LeaseChange, LeaseInstance, LeaseStep};

use super::Spread;
use super::registry::Notes;
use crate::lease::Ask;
use crate::node::Node;
use crate::partitioned::oracle_driver::Write;
use crate::protocol::effect::{Effect, ReplyTo, Response};
use crate::protocol::event::LeaseAsk;
use crate::protocol::wire::{LeaseReply, PeerMessage};
use crate::requests::forward::NOBODY;

/// For how many election timeouts the end of a lease waits for a partition without a leader.
const ELECTIONS_AWAITED: u32 = 4;

impl Spread {
    /// The table of a group as it stands in the state machine.
    pub(crate) fn load(&mut self, group: GroupId, leases: &[Lease]) {
        match self.partitions.get_mut(&group) {
            Some(copies) => copies.load(leases),
            None => {
                self.home.load(leases);
                // What was on its way starts over from these rows.
                self.ballot = None;
            }
        }
    }

    /// Something about leases was applied in a group.
    pub(crate) fn change(&mut self, group: GroupId, change: &LeaseChange) {
        if let Some(copies) = self.partitions.get_mut(&group) {
            return copies.change(change);
        }
        self.home.change(change);
        if let LeaseChange::Closing(lease) = change
            && self.ballot.is_some()
        {
            self.carrier.begin(lease);
        }
    }

    /// Whether leases can have keys in this group.
    pub(crate) fn has(&self, partition: GroupId) -> bool {
        self.partitions.contains_key(&partition)
    }

    /// Takes a question that the confirmed leader of group 0 has to answer.
    pub(crate) fn arrive(&mut self, ask: Ask) {
        self.home.arrive(ask);
    }

    /// Takes a client of this node whose lease is noted for a partition, with this number.
    pub(crate) fn want(&mut self, partition: GroupId, ask: Ask, number: u64) {
        if let Some(copies) = self.partitions.get_mut(&partition) {
            copies.want(ask, number);
            self.wanted.insert(partition);
        }
    }

    /// Removes and returns the questions whose time is up.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<Ask> {
        let mut expired = self.home.expire(now);
        for partition in &self.wanted {
            expired.extend(self.partitions.get_mut(partition).expect("a partition of this node").expire(now));
        }
        expired
    }
}

impl Node {
    /// Everything that this turn made possible for leases with keys in partitions.
    pub(crate) fn turn_spread(&mut self, now: Instant) {
        let Some(home) = self.groups.get_mut(&GroupId::META) else { return };
        let ballot = home.leading();
        if self.spread.ballot != ballot {
            let spread = &mut self.spread;
            (spread.ballot, spread.carrier) = (ballot, Default::default());
            home.leases.resume(spread.home.take_all());
            if ballot.is_some() {
                spread.home.closing().for_each(|lease| spread.carrier.begin(lease));
            }
        }
        if !self.spread.is_busy() {
            return;
        }
        self.answer_uses(now);
        self.carry_ends(now);
        self.make_copies(now);
    }

    /// As the leader of group 0: tells numbers of copies, and notes partitions that have none.
    fn answer_uses(&mut self, now: Instant) {
        let group = self.groups.get_mut(&GroupId::META).expect("looked for before");
        let mut wanted = Notes::default();
        let mut answers = Vec::new();
        for ask in self.spread.home.take_arrived(group.applied) {
            let instance = group.leases.instance(ask.lease);
            match (ask.ask, instance) {
                (LeaseAsk::EnsureCopy { partition, newer_than }, Some(instance)) => {
                    let number = self.spread.home.number(ask.lease, partition).filter(|number| *number > newer_than);
                    let number = if planted(Defect::CopyWithoutNote) { Some(instance) } else { number };
                    match number {
                        Some(number) => answers.push((ask, LeaseReply::Noted(number))),
                        None => {
                            let lease = LeaseInstance { id: ask.lease, instance };
                            let left_over = wanted.add(lease, partition, ask);
                            left_over.into_iter().for_each(|ask| self.spread.home.arrive(ask));
                        }
                    }
                }
                (LeaseAsk::WaitUntilEnded, None) if self.spread.home.is_closing(ask.lease) => {
                    self.spread.home.wait_for_end(ask);
                }
                _ => answers.push((ask, group.leases.look(now, ask.lease))),
            }
        }
        if !wanted.asks.is_empty() {
            let note = Command::LeaseStep(LeaseStep::Note(wanted.to_vec()));
            match group.propose(now, note.encode()) {
                Some(index) => {
                    self.spread.home.noting(index, wanted.asks);
                    self.dirty.insert(GroupId::META);
                }
                None => wanted.asks.into_iter().for_each(|ask| group.leases.park(ask)),
            }
        }
        answers.into_iter().for_each(|(ask, answer)| self.answer_ask(ask, answer));
    }

    /// As the leader of group 0: brings the end of leases to partitions, and removes those that all have seen end.
    fn carry_ends(&mut self, now: Instant) {
        let leaderless = self.groups.iter().filter(|(_, group)| group.replica.leader().is_none()).map(|(id, _)| *id);
        let patience = ELECTIONS_AWAITED * self.silence_max;
        if let Some(joint) = self.spread.carrier.due_together(now, &self.spread.partitions, leaderless, patience) {
            self.end_leases_together(now, joint.deadline, joint.ends);
        }
        for partition in self.spread.carrier.partitions() {
            let Spread { carrier, partitions, .. } = &mut self.spread;
            // A partition that this node does not have was noted by no request of a client.
            let Some(copies) = partitions.get_mut(&partition) else { continue };
            let ends = carrier.due(now, partition, copies);
            copies.looked_at();
            if !ends.is_empty() {
                self.tell_partition(now, partition, LeaseStep::End(ends));
            }
        }
        let group = self.groups.get_mut(&GroupId::META).expect("looked for before");
        let complete = self.spread.carrier.take_complete(group.applied);
        if !complete.is_empty() {
            let remove = Command::LeaseStep(LeaseStep::Remove(complete.clone()));
            let index = group.propose(now, remove.encode());
            self.spread.carrier.removing(complete, index);
            // What the log does not take is proposed again in another turn: this one would never end.
            if index.is_some() {
                self.dirty.insert(GroupId::META);
            }
        }
    }

    /// As the node of clients: has leases copied that are noted, and answers when the copies are here.
    fn make_copies(&mut self, now: Instant) {
        for partition in self.spread.wanted.clone() {
            let copies = self.spread.partitions.get_mut(&partition).expect("a partition of this node");
            let settled = copies.settle();
            let due = copies.due(now);
            if copies.is_idle() {
                self.spread.wanted.remove(&partition);
            }
            for ask in settled.ready {
                if let ReplyTo::Local(ticket) = ask.reply {
                    self.effects.push(Effect::Reply(ticket, Response::Done));
                }
            }
            if !settled.late.is_empty() {
                let home = self.groups.get_mut(&GroupId::META).expect("looked for before");
                let again = |(ask, newer_than)| Ask { ask: LeaseAsk::EnsureCopy { partition, newer_than }, ..ask };
                home.leases.resume(settled.late.into_iter().map(again).collect());
                self.dirty.insert(GroupId::META);
            }
            if !due.is_empty() {
                self.tell_partition(now, partition, LeaseStep::Copy(due));
            }
        }
    }

    /// Has something done in a partition, if its leader is known. Nobody is told: it is seen in the state machine.
    fn tell_partition(&mut self, now: Instant, partition: GroupId, step: LeaseStep) {
        let payload: Bytes = Command::LeaseStep(step).encode();
        let group = &self.groups[&partition];
        if group.leads() {
            self.write_in_partition(now, partition, Write::Own(payload));
        } else if let Some(leader) = group.remote_leader(self.config.id).filter(|at| self.connected.contains_key(at)) {
            let message = PeerMessage::Forward { id: NOBODY, group: partition, payload };
            self.effects.push(Effect::Send(leader, message));
        }
    }

    /// Answers a question about a lease, or goes on with what it was asked for.
    pub(crate) fn answer_ask(&mut self, ask: Ask, answer: LeaseReply) {
        let ticket = match ask.reply {
            ReplyTo::Local(ticket) => ticket,
            ReplyTo::Remote(node, id) => {
                self.effects.push(Effect::Send(node, PeerMessage::LeaseReply { id, answer }));
                return;
            }
        };
        let response = match (answer, ask.ask) {
            (LeaseReply::Noted(number), LeaseAsk::EnsureCopy { partition, .. }) => {
                return self.spread.want(partition, ask, number);
            }
            // Nobody answers so.
            (LeaseReply::Noted(_), _) => Response::Refused(Refusal::NotReady),
            (LeaseReply::Times(times), _) => Response::Lease(Some(times)),
            (LeaseReply::NotFound, _) => Response::Lease(None),
            (LeaseReply::Refused(why), _) => Response::Refused(why),
        };
        self.effects.push(Effect::Reply(ticket, response));
    }
}

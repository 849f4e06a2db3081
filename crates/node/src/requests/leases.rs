//! The node's part in leases: takes clients' requests to the leader's clock, and the clock's decisions to the log.
//!
//! Invariant: a request is answered exactly once to its client. On the way it may be repeated, which does no harm. This
//! runs at the end of every turn, and costs nothing when nothing is due.

use base::planted::{Defect, planted};
use base::{GroupId, Instant, LeaseId, NodeId};
use kernel::{ReadId, Refusal, Role};
use mvcc::{Lease, LeaseChange};

use crate::lease::rounds::{self, Ask, Finished};
use crate::node::Node;
use crate::protocol::effect::{Effect, ReplyTo, Response, Uncertainty};
use crate::protocol::event::LeaseAsk;
use crate::protocol::wire::{LeaseReply, PeerMessage};
use crate::requests::forward::{Forwarded, NOBODY};

impl Node {
    /// When a lease's time is up by this node's clock, which counts as long as it leads; to look at.
    #[must_use]
    pub fn lease_deadline(&self, group: GroupId, lease: LeaseId) -> Option<Instant> {
        self.groups.get(&group)?.leases.deadline(lease)
    }

    pub(crate) fn on_leases_loaded(&mut self, now: Instant, group: GroupId, leases: Vec<Lease>) {
        if !self.groups.contains_key(&group) {
            return;
        }
        self.spread.load(group, &leases);
        if let Some(home) = self.groups.get_mut(&GroupId::META).filter(|_| group == GroupId::META) {
            home.leases.load(now, leases);
        }
    }

    pub(crate) fn on_leases_changed(&mut self, now: Instant, group: GroupId, changes: Vec<LeaseChange>) {
        if !self.groups.contains_key(&group) {
            return;
        }
        changes.iter().for_each(|change| self.spread.change(group, change));
        if let Some(home) = self.groups.get_mut(&GroupId::META).filter(|_| group == GroupId::META) {
            home.leases.change(now, changes);
        }
    }

    pub(crate) fn on_lease_ask(&mut self, group: GroupId, ask: Ask) {
        let is_known = match ask.ask {
            LeaseAsk::EnsureCopy { partition, .. } => self.spread.has(partition),
            LeaseAsk::KeepAlive | LeaseAsk::TimeToLive | LeaseAsk::WaitUntilEnded => true,
        };
        let home = self.groups.get_mut(&group).filter(|_| group == GroupId::META && is_known);
        let taken = home.map(|home| home.leases.arrive(ask));
        match taken {
            Some(true) => {}
            Some(false) => self.answer_ask(ask, LeaseReply::Refused(Refusal::Overloaded)),
            None => self.answer_ask(ask, LeaseReply::Refused(Refusal::NotLeader(None))),
        }
    }

    /// The leader's answer. If the node no longer leads, the request is parked, and sent to the new leader later.
    pub(crate) fn on_lease_reply(&mut self, from: NodeId, id: u64, answer: LeaseReply) {
        let Some(Forwarded { group, request: ask, .. }) = self.lease_forwards.take(id, from) else { return };
        match answer {
            LeaseReply::Refused(Refusal::NotLeader(_) | Refusal::NotReady) => self.park_ask(group, ask),
            answer => self.answer_ask(ask, answer),
        }
    }

    /// The connection to a node that had requests broke. They are sent again: repeating them does no harm.
    pub(crate) fn on_leader_lost(&mut self, node: NodeId) {
        for Forwarded { group, request: ask, .. } in self.lease_forwards.lost(node) {
            self.park_ask(group, ask);
        }
    }

    /// The leader changed: requests that wait at another node than the current leader are sent again.
    pub(crate) fn recall_asks(&mut self, group: GroupId) {
        let leader = self.groups[&group].remote_leader(self.config.id);
        for Forwarded { request: ask, .. } in self.lease_forwards.misdirected(group, leader) {
            self.park_ask(group, ask);
        }
    }

    fn park_ask(&mut self, group: GroupId, ask: Ask) {
        self.groups.get_mut(&group).expect("asked a known group").leases.park(ask);
    }

    /// Answers the requests whose deadline has passed. A forwarded request times out on the node of its client.
    pub(crate) fn expire_lease_asks(&mut self, now: Instant) {
        let forwarded = self.lease_forwards.expire(now).into_iter().map(|forwarded| forwarded.request);
        let waiting = self.groups.values_mut().flat_map(|group| group.leases.expire(now));
        for ask in forwarded.chain(waiting).chain(self.spread.expire(now)).collect::<Vec<_>>() {
            let ReplyTo::Local(ticket) = ask.reply else { continue };
            // The end of a lease is decided when it is asked for.
            let is_begun = ask.ask == LeaseAsk::WaitUntilEnded;
            let late = if is_begun { Response::Unknown(Uncertainty::Timeout) } else { Response::TimedOut };
            self.effects.push(Effect::Reply(ticket, late));
        }
        for group in self.groups.values_mut() {
            group.leases.unpark();
        }
    }

    /// Everything that this turn made possible for leases.
    pub(crate) fn turn_leases(&mut self, now: Instant) {
        let Some(group) = self.groups.get_mut(&GroupId::META) else { return };
        if planted(Defect::StaleExpiry) && group.leading().is_none() && group.leases.leads() {
            return self.expire_as_a_leader_of_the_past(now, GroupId::META);
        }
        group.leases.lead(now, group.leading());
        match group.replica.role() {
            Role::Leader => self.lead_leases(now, GroupId::META),
            // Its epoch start is on the way: until then it can neither answer nor refuse.
            Role::LeaderElect => {}
            Role::Follower | Role::PreCandidate | Role::Candidate => self.forward_asks(GroupId::META),
        }
        self.turn_spread(now);
    }

    fn lead_leases(&mut self, now: Instant, id: GroupId) {
        let group = self.groups.get_mut(&id).expect("a known group");
        group.leases.tick(now);
        let Finished { answers, spread, mut over } = group.leases.finish_round(now, group.applied);
        if planted(Defect::UnconfirmedExpiry) {
            over.extend(Some(group.leases.overdue_unconfirmed(now)).filter(|late| !late.is_empty()));
        }
        for batch in over {
            let index = group.propose(now, rounds::expiry(&batch));
            group.leases.ending(now, batch, index);
            self.dirty.insert(id);
        }
        let times = group.leases.take_checkpoints(now);
        if !times.is_empty() {
            let index = group.propose(now, rounds::checkpoint(&times));
            group.leases.writing(now, &times, index);
            self.dirty.insert(id);
        }
        if group.leases.wants_round(now) {
            let read = ReadId(self.next_read);
            if group.replica.read(now, read).is_ok() {
                self.next_read += 1;
                group.leases.asked(now, read);
                self.dirty.insert(id);
            }
        }
        spread.into_iter().for_each(|ask| self.spread.arrive(ask));
        answers.into_iter().for_each(|(ask, answer)| self.answer_ask(ask, answer));
    }

    /// Hands what waits here to the leader, if there is one to talk to.
    fn forward_asks(&mut self, id: GroupId) {
        let group = self.groups.get_mut(&id).expect("a known group");
        if !group.leases.has_arrived() {
            return;
        }
        let leader = group.remote_leader(self.config.id);
        let reachable = leader.filter(|leader| self.connected.contains_key(leader));
        for ask in group.leases.take_arrived() {
            match (ask.reply, reachable) {
                (ReplyTo::Remote(node, forward), _) => {
                    let answer = LeaseReply::Refused(Refusal::NotLeader(leader));
                    self.effects.push(Effect::Send(node, PeerMessage::LeaseReply { id: forward, answer }));
                }
                (ReplyTo::Local(_), Some(node)) => {
                    let Ask { lease, ask: wanted, deadline, .. } = ask;
                    let forwarded = Forwarded { group: id, node, deadline, bytes: 0, request: ask };
                    let forward = self.lease_forwards.add(forwarded);
                    let message = PeerMessage::LeaseAsk { id: forward, group: id, lease, ask: wanted };
                    self.effects.push(Effect::Send(node, message));
                }
                (ReplyTo::Local(_), None) => group.leases.park(ask),
            }
        }
    }

    /// The defect: a clock that goes on after leadership, whose decisions find their way to the leader.
    fn expire_as_a_leader_of_the_past(&mut self, now: Instant, id: GroupId) {
        let group = self.groups.get_mut(&id).expect("a known group");
        group.leases.tick(now);
        let Some(leader) = group.remote_leader(self.config.id) else { return };
        let late = group.leases.overdue_unconfirmed(now);
        if !late.is_empty() {
            let message = PeerMessage::Forward { id: NOBODY, group: id, payload: rounds::expiry(&late) };
            self.effects.push(Effect::Send(leader, message));
        }
    }
}

//! Connections between nodes, and the delivery of messages.

use base::{ClusterVersion, NodeId};
use bytes::Bytes;
use kernel::{Body, Entry, EntryKind, Message};
use node::{Event, PeerMessage};

use super::describe::describe;
use super::{SimEvent, World};
use crate::counters::Counter;
use crate::fault::{Fault, FaultKind, Link};
use crate::machine::{Machine, MachineStatus};
use crate::network::Delivery;
use crate::random::{between, percent};
use crate::report::FailureKind;

impl World<'_> {
    /// Sends a message from a node.
    pub(super) fn send(&mut self, machine: usize, to: NodeId, message: &PeerMessage) {
        let link = (self.machines[machine].id, to);
        if !self.network.link(link).connected {
            return;
        }
        if let PeerMessage::Group(message) = message
            && self.network.is_silent(message.group)
        {
            self.faults.had_effect(FaultKind::Silence);
            return;
        }
        let mut frame = Vec::with_capacity(64);
        message.encode(&mut frame);
        let frame = Bytes::from(frame);
        let now = self.now();
        self.trace.note(now, 30, || format!("{} > {} {}", link.0, link.1, describe(message)));
        self.trace.mix_bytes(&frame);
        self.timeline.sends(now, frame.len(), sent_again(message));
        let repeatable = match message {
            PeerMessage::Group(_)
            | PeerMessage::SnapshotChunk { .. }
            | PeerMessage::SnapshotAck { .. }
            | PeerMessage::SnapshotRefused { .. }
            | PeerMessage::SnapshotRequest { .. }
            | PeerMessage::LeaseRequest { .. }
            | PeerMessage::LeaseReply { .. }
            | PeerMessage::LeaseRequests { .. }
            | PeerMessage::LeaseReplies(_)
            | PeerMessage::Oracle { .. }
            | PeerMessage::Holder(_)
            | PeerMessage::Report(_)
            | PeerMessage::Ping
            | PeerMessage::Pong { .. }
            | PeerMessage::Links { .. }
            | PeerMessage::AppliedRequest { .. }
            | PeerMessage::AppliedReply { .. }
            | PeerMessage::Quiesce(_)
            | PeerMessage::Quiesced { .. }
            | PeerMessage::Transaction(_) => true,
            PeerMessage::Forward { .. }
            | PeerMessage::ForwardReply { .. }
            | PeerMessage::Batch(_)
            | PeerMessage::Understands(_)
            | PeerMessage::Host(_) => false,
        };
        let epoch = Some(self.network.link(link).epoch);
        match self.network.send(&mut self.random.network, now, link, &frame, repeatable) {
            Delivery::Lost => {
                let kind = if self.network.link(link).cuts > 0 { FaultKind::Cut } else { FaultKind::Weather };
                self.faults.had_effect(kind);
                self.counters.count(Counter::Dropped);
            }
            Delivery::Held => {
                self.faults.had_effect(FaultKind::Clog);
                self.counters.count(Counter::Clogged);
            }
            Delivery::Arrives(at, again, overtakes) => {
                if let Some(again) = again {
                    self.faults.had_effect(FaultKind::Weather);
                    self.counters.count(Counter::Duplicated);
                    self.schedule.at(again, SimEvent::Frame { link, epoch, frame: frame.clone() });
                }
                self.counters.add(Counter::Reordered, u64::from(overtakes));
                self.schedule.at(at, SimEvent::Frame { link, epoch, frame });
            }
        }
    }

    /// Delivers a message if its connection is still open.
    pub(super) fn arrive_frame(&mut self, link: Link, epoch: Option<u64>, frame: Bytes) {
        let state = self.network.link(link);
        let gone = epoch.is_some_and(|epoch| epoch != state.epoch);
        if gone || state.cuts > 0 || !state.connected || state.severed {
            self.counters.count(Counter::Dropped);
            return;
        }
        let index = self.index_of(link.1);
        let now = self.now();
        let message = match PeerMessage::decode(frame) {
            Ok(message) => message,
            Err(error) => {
                return self
                    .fail(FailureKind::Wire, format!("{} cannot decode a message from {}: {error}", link.1, link.0));
            }
        };
        self.trace.note(now, 31 + 16 * index as u64, || format!("{} < {} {}", link.1, link.0, describe(&message)));
        self.counters.count(Counter::Delivered);
        // A member stops holding the cluster version back when it leaves group 0, even if it is still in a partition.
        if !self.machines[index].injected.removed {
            let supported = check_version(&message, self.machines[index].release);
            self.check(FailureKind::Agreement, supported.map_err(|detail| format!("{} {detail}", link.1)));
        }
        if let PeerMessage::Group(message) = &message {
            self.checkers[message.group].confirmations.arrives(message);
        }
        self.notify(index, Event::Peer(link.0, message));
    }

    /// Schedules connection attempts between a node that has just started and all other nodes.
    pub(super) fn dial_all(&mut self, machine: usize) {
        let node = self.machines[machine].id;
        for link in self.network.links_of(node) {
            let other = self.index_of(if link.0 == node { link.1 } else { link.0 });
            if self.machines[other].status == MachineStatus::Spare {
                continue;
            }
            if self.network.link(link).severed {
                // The new process responds to the old connection with a reset.
                self.lose_connection(link);
            }
            let delay = between(&mut self.random.network, 1_000, 60_000);
            self.dial(link, delay);
        }
    }

    fn dial(&mut self, link: Link, delay: u64) {
        let lives = (self.machines[self.index_of(link.0)].life, self.machines[self.index_of(link.1)].life);
        self.schedule.after(delay, SimEvent::Connect { link, lives });
    }

    /// Attempts to connect. Both nodes must be running and reachable, and neither may have lost its data.
    pub(super) fn connect(&mut self, link: Link, lives: (u64, u64)) {
        let (from, to) = (self.index_of(link.0), self.index_of(link.1));
        let alive = self.machines[from].process.is_some() && self.machines[to].process.is_some();
        // A node that starts later dials again.
        if !alive || lives != (self.machines[from].life, self.machines[to].life) || self.network.link(link).connected {
            return;
        }
        let now = self.now();
        if self.machines[from].directory.removed.contains(&link.1) {
            return;
        }
        let awake = self.machines[from].is_working(now) && self.machines[to].is_working(now);
        // The handshake needs both directions.
        let open = self.network.link(link).cuts == 0 && self.network.link((link.1, link.0)).cuts == 0;
        // A node connects to the members it knows, and refuses connections from others: one of the two may have to
        // catch up first.
        let known = self.machines[from].directory.members.contains(&link.1);
        let directory = &self.machines[to].directory;
        let welcome = directory.members.contains(&link.0) || directory.removed.contains(&link.0);
        if awake && open && !welcome {
            self.query_members_about(to, link.0);
            if known && !self.refer(from, to) {
                return;
            }
        }
        if !awake || !open || !known || !welcome {
            let delay = between(&mut self.random.network, 50_000, 500_000);
            return self.dial(link, delay);
        }
        if self.machines[to].directory.removed.contains(&link.0) {
            let fault = base::Fault::Refused(format!("{} knows that {} was removed", link.1, link.0));
            return self.stop(from, &fault);
        }
        if !self.introduce(to, from) || !self.introduce(from, to) || !self.refer(from, to) {
            return;
        }
        self.network.connect(link);
        self.trace.note(now, 32, || format!("{} connects to {}", link.0, link.1));
        self.counters.count(Counter::Connected);
        self.notify(from, Event::PeerConnected(link.1));
    }

    /// Handles a connection from an unknown node, which may have been added while `host` was down and may even be the
    /// leader. `host` queries the members that it knows. A member that considers `host` to have lost its data does not
    /// respond.
    fn query_members_about(&mut self, host: usize, stranger: NodeId) {
        let id = self.machines[host].id;
        let Some(incarnation) = self.machines[host].process.as_ref().map(|process| process.incarnation) else { return };
        let now = self.now();
        let knows = |machine: &&Machine| {
            let link = (machine.id, id);
            let noted = machine.process.as_ref().map(|process| process.peers.noted().get(&id).copied());
            let is_open = |link| self.network.link(link).cuts == 0;
            self.machines[host].directory.members.contains(&machine.id)
                && machine.is_working(now)
                && noted.is_some_and(|noted| noted == Some(incarnation))
                && (is_open(link) && is_open((id, machine.id)))
                && machine.directory.members.contains(&stranger)
        };
        let Some(reported) = self.machines.iter().find(knows).map(|machine| machine.directory.members.clone()) else {
            return;
        };
        self.counters.count(Counter::UnknownPeers);
        self.machines[host].directory.meet(reported);
    }

    /// `sender` reports the members that it knows, and their incarnations. The receiver accepts them if they include
    /// its own. Returns false if the receiver has stopped.
    fn refer(&mut self, sender: usize, receiver: usize) -> bool {
        let Machine { id, directory, process: Some(process), .. } = &self.machines[sender] else { return true };
        let (sender, members, noted) = (*id, directory.members.clone(), process.peers.noted().clone());
        let Machine { id, directory, process: Some(process), .. } = &mut self.machines[receiver] else { return false };
        if noted.get(id) != Some(&process.incarnation) {
            return true;
        }
        if !directory.members.contains(&sender) && !directory.removed.contains(&sender) {
            self.counters.count(Counter::ReferredPeers);
            directory.meet(members.clone());
        }
        let is_shared = |node: &NodeId| node != id && members.contains(node) && directory.members.contains(node);
        let mut shared = noted.into_iter().filter(|(node, _)| is_shared(node));
        let result = shared.try_for_each(|(node, incarnation)| process.peers.note(node, incarnation).map(drop));
        result.inspect_err(|fault| self.stop(receiver, fault)).is_ok()
    }

    /// `host` records the incarnation of `guest`. Returns false if the handshake fails. A guest that has lost its data
    /// stops.
    fn introduce(&mut self, host: usize, guest: usize) -> bool {
        let id = self.machines[guest].id;
        let Some(incarnation) = self.machines[guest].process.as_ref().map(|process| process.incarnation) else {
            return false;
        };
        let Some(process) = &mut self.machines[host].process else { return false };
        match process.peers.note(id, incarnation) {
            Ok(noted) if noted == incarnation => {
                self.meets((self.machines[host].id, id), incarnation) && self.compare_starts(host, guest)
            }
            Ok(_) => {
                self.counters.count(Counter::WipedNodesRefused);
                let fault = base::Fault::Refused(format!(
                    "{} knows {id} with a different data directory",
                    self.machines[host].id
                ));
                self.stop(guest, &fault);
                false
            }
            Err(fault) => {
                self.stop(host, &fault);
                false
            }
        }
    }

    /// `guest` reports its latest starts to `host`. Returns false if the handshake fails. A guest with an old copy of
    /// its data stops.
    fn compare_starts(&mut self, host: usize, guest: usize) -> bool {
        let link = (self.machines[host].id, self.machines[guest].id);
        let reported = self.machines[guest].process.as_ref().map(|process| process.starts.own().clone());
        let (Some(reported), Some(process)) = (reported, &mut self.machines[host].process) else { return false };
        match process.starts.meet(link.1, &reported) {
            Ok(None) => {
                let (life, copied_in) = (self.machines[guest].life, self.machines[guest].copied_in);
                let before = self.meetings.record_life(link, life);
                let is_outdated = copied_in.is_some_and(|copied_in| before.is_some_and(|before| before > copied_in));
                if is_outdated && !self.machines[host].injected.lies {
                    let detail = format!("{} accepts {}, which has an old copy of its data", link.0, link.1);
                    self.fail(FailureKind::Recovery, detail);
                }
                true
            }
            Ok(Some(_)) => {
                self.counters.count(Counter::OldCopies);
                let fault = base::Fault::Refused(format!("{} has seen {} with newer data", link.0, link.1));
                self.stop(guest, &fault);
                false
            }
            Err(fault) => {
                self.stop(host, &fault);
                false
            }
        }
    }

    /// A node that has lost its data no longer knows its promises, so the nodes that met it before must refuse it. A
    /// drive that lies about syncs may have lost the record of that meeting.
    fn meets(&mut self, link: Link, incarnation: u64) -> bool {
        let first = self.meetings.first_incarnation(link, incarnation);
        let index = self.index_of(link.0);
        if first != incarnation && !self.machines[index].injected.lies {
            let detail = format!("{} accepts {}, which has lost its data", link.0, link.1);
            self.fail(FailureKind::Recovery, detail);
        }
        first == incarnation || self.machines[index].injected.lies
    }

    /// Closes a node's connections to removed members.
    pub(super) fn follow_members(&mut self, machine: usize) {
        let node = self.machines[machine].id;
        for link in self.network.links_of(node) {
            let other = if link.0 == node { link.1 } else { link.0 };
            if self.machines[machine].directory.removed.contains(&other) {
                self.lose_connection(link);
            }
        }
    }

    /// The sender notices that its connection is gone.
    pub(super) fn disconnect(&mut self, link: Link, epoch: u64) {
        if self.network.link(link).epoch != epoch || !self.network.link(link).connected {
            return;
        }
        let ended = self.network.link(link).cuts == 0;
        if ended && !self.network.link(link).severed {
            // The link recovered before the sender noticed.
            return;
        }
        self.lose_connection(link);
        // A firewall refuses connections as a stopped process does, so the peer may still be running.
        self.notify(self.index_of(link.0), Event::PeerStopped(link.1));
    }

    fn lose_connection(&mut self, link: Link) {
        if !self.network.disconnect(link) {
            return;
        }
        let (now, from) = (self.now(), self.index_of(link.0));
        self.trace.note(now, 33, || format!("{} loses {}", link.0, link.1));
        self.counters.count(Counter::Disconnected);
        self.notify(from, Event::PeerLost(link.1));
        let delay = between(&mut self.random.network, 50_000, 1_000_000);
        self.dial(link, delay);
    }

    /// Closes the connections of a crashed process: outgoing ones at once, incoming ones when their senders notice.
    pub(super) fn hang_up(&mut self, machine: usize, power: bool) {
        let node = self.machines[machine].id;
        for link in self.network.links_of(node) {
            if link.0 == node {
                self.network.disconnect(link);
                continue;
            }
            // Messages sent to it are lost, whether or not the sender has noticed.
            let Some(epoch) = self.network.sever(link) else { continue };
            // A dead process resets its connections, a dead machine is silent.
            let delay = match power {
                true => between(&mut self.random.network, 100_000, 5_000_000),
                false => between(&mut self.random.network, 100, 20_000),
            };
            self.schedule.after(delay, SimEvent::Disconnect { link, epoch });
        }
    }

    pub(super) fn begin_on_links(&mut self, number: usize, fault: &Fault) {
        let now = self.now();
        match fault {
            Fault::Cut { links, for_us } => {
                for link in links {
                    self.network.begin_cut(*link);
                    self.timeline.cuts(*link, now, now + for_us);
                    // Noticed after a while, if it lasts.
                    let delay = between(&mut self.random.network, 200_000, 6_000_000);
                    let epoch = self.network.link(*link).epoch;
                    self.schedule.after(delay, SimEvent::Disconnect { link: *link, epoch });
                }
                self.schedule.after(*for_us, SimEvent::FaultEnds(number));
            }
            Fault::Clog { links, for_us } => {
                self.network.begin_clog(number, links.clone());
                self.schedule.after(*for_us, SimEvent::FaultEnds(number));
            }
            Fault::Weather { links, weather, for_us } => {
                for link in links {
                    self.network.begin_weather(*link, number as u64, *weather);
                }
                self.faults.had_effect(FaultKind::Weather);
                self.schedule.after(*for_us, SimEvent::FaultEnds(number));
            }
            Fault::Replay { link, count } => {
                for frame in self.network.old(*link, *count) {
                    let delay = between(&mut self.random.network, 10, 500_000);
                    self.faults.had_effect(FaultKind::Replay);
                    self.counters.count(Counter::Replayed);
                    self.schedule.after(delay, SimEvent::Frame { link: *link, epoch: None, frame });
                }
            }
            _ => unreachable!("{fault} is not a link fault"),
        }
    }

    pub(super) fn end_on_links(&mut self, number: usize) {
        if self.healed {
            return;
        }
        let plan = self.plan;
        match &plan.faults[number].fault {
            Fault::Cut { links, .. } => {
                for link in links {
                    self.network.end_cut(*link);
                }
            }
            Fault::Clog { .. } | Fault::Deafen { .. } | Fault::DisruptSplit { .. } => {
                self.network.end_clog(number).into_iter().for_each(|link| self.release(link));
            }
            Fault::Weather { links, .. } => {
                for link in links {
                    self.network.end_weather(*link, number as u64);
                }
            }
            _ => {}
        }
    }

    fn release(&mut self, link: Link) {
        let (now, epoch) = (self.now(), self.network.link(link).epoch);
        for (at, frame) in self.network.release(&mut self.random.network, now, link) {
            self.schedule.at(at, SimEvent::Frame { link, epoch: Some(epoch), frame });
        }
    }

    pub(super) fn heal_links(&mut self) {
        self.network.heal();
        self.network.all().into_iter().for_each(|link| self.release(link));
    }

    /// Redials disconnected links between running nodes. A link that would otherwise stay down is a simulator bug.
    pub(super) fn redial_dead_links(&mut self) {
        for link in self.network.all() {
            let (from, to) = (self.index_of(link.0), self.index_of(link.1));
            let both = [from, to].iter().all(|index| self.machines[*index].status == MachineStatus::Running);
            if both && !self.network.link(link).connected && percent(&mut self.random.network, 10) {
                self.dial(link, 1_000);
            }
        }
    }
}

/// Checks that a release can apply the log entries in a message.
fn check_version(message: &PeerMessage, supported: ClusterVersion) -> Result<(), String> {
    if supported == ClusterVersion::LATEST {
        return Ok(());
    }
    let entries: &[Entry] = match message {
        PeerMessage::Group(Message { body, .. }) => match body {
            Body::Append { entries, .. } | Body::FetchLogReply { entries, .. } => entries,
            Body::ElectReply { suffix, .. } => &suffix.entries,
            _ => &[],
        },
        _ => &[],
    };
    let commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
    let needed = commands.map(|entry| mvcc::since(&entry.payload)).fold(ClusterVersion::BASELINE, Ord::max);
    if needed <= supported {
        return Ok(());
    }
    Err(format!("supports cluster version {supported}, but receives version {needed}: {}", describe(message)))
}

/// Entries of earlier ballots in the message.
fn sent_again(message: &PeerMessage) -> usize {
    match message {
        PeerMessage::Group(Message { ballot, body: Body::Append { entries, .. }, .. }) => {
            entries.iter().filter(|entry| entry.origin != *ballot).count()
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use base::{Ballot, GroupId, Index, ReplicaId};
    use mvcc::Command;

    use super::*;

    #[test]
    fn a_log_entry_above_the_version_of_its_receiver_fails_the_check() {
        let (group, ballot) = (GroupId::META, Ballot::ZERO);
        let payload = Command::ClusterVersion(ClusterVersion::LATEST).encode();
        let entry = Entry { index: Index(1), stamp: ballot, origin: ballot, kind: EntryKind::Command, payload };
        let body = Body::FetchLogReply { from: Index(1), entries: vec![entry].into() };
        let (protocol, from, to) = (kernel::Protocol::Raft, ReplicaId(1), ReplicaId(2));
        let log = PeerMessage::Group(Message { protocol, group, from, to, ballot, body });
        assert_eq!(check_version(&log, ClusterVersion::LATEST), Ok(()));
        assert!(check_version(&log, ClusterVersion::BASELINE).is_err());
        assert_eq!(check_version(&PeerMessage::Ping, ClusterVersion::BASELINE), Ok(()));
    }
}

//! Drives coordinators and participants: delivers their messages, gets revisions for prepares, and appends entries.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Instant, NodeId, Revision};
use kernel::Refusal;
use mvcc::cross_partition::{Evaluation, Part, footprint};
use mvcc::{Command, LeaseInstance, TxnRecords, TxnStep};
use txn::participant::Effect as ParticipantEffect;
use txn::{CommitProtocol, Entry, Footprint, Message, Prepare, Role, To, Txn, VoteKind, Work};

use super::Transactions;
use super::coordinators::{Action, Client, Requester};
use super::finish_batching::Finishes;
use super::site::Site;
use super::stalls;
use super::unapplied::Unapplied;
use crate::partitioned::oracle_driver::{OracleDriver, Write};
use crate::protocol::{HolderMessage, PeerMessage, Response, Ticket, Transact, TxnPart};
use crate::revision_oracle::split_authorized;
use crate::turn::Turn;

/// How long the end of leases in one partition may wait in its queue. The leader of group 0 resubmits it.
const QUEUED_END_TIMEOUT: Duration = Duration::from_secs(5);

impl Transactions {
    /// Accepts a client's transaction. It starts at the end of a turn in which the oracle is reachable.
    pub(crate) fn on_request(&mut self, turn: &mut Turn, ticket: Ticket, transact: Transact) {
        // Without a placement table, a coordinator depends on its own replicas. It would block keys until their repair.
        let lacks_state = |group: GroupId| turn.groups.get(group).is_some_and(|group| group.replica.lacks_state());
        let must_wait = |group: GroupId| turn.load.refuses_writes(group) || lacks_state(group);
        if transact.parts.keys().any(|group| must_wait(*group) && !turn.is_absent(*group)) {
            return turn.reply(ticket, Response::Refused(Refusal::Overloaded));
        }
        let client = Client::new(Requester::Client(ticket), turn.now, turn.request_deadline(), transact);
        self.parked.push_back(client);
    }

    /// Ends leases in several partitions at one revision. There is no response: the state machines show the result.
    pub(crate) fn end_leases(
        &mut self,
        turn: &mut Turn,
        deadline: Instant,
        ends: BTreeMap<GroupId, Vec<LeaseInstance>>,
    ) {
        self.begin(turn, ending(turn.now, deadline, ends));
    }

    fn begin(&mut self, turn: &mut Turn, client: Client) {
        let participants = client.transact.parts.keys().copied().collect::<Vec<_>>();
        let partitions = turn.all_partitions();
        // The host routes by a switch a moment before the node learns of it. The acceptors must come from the new list.
        let is_target = |group: &GroupId| {
            partitions.binary_search(group).is_err() && turn.config.topology.role(*group) == placement::Role::Target
        };
        if participants.iter().any(is_target) {
            return self.unlocated.push(client);
        }
        let id = self.new_id();
        // The vote of a single participant decides the transaction.
        let protocol = if participants.len() == 1 { CommitProtocol::Parallel } else { client.transact.protocol };
        let mut actions = Vec::new();
        match Txn::new(id, self.newest, participants, protocol, &partitions) {
            // A retired group would vote for this.
            Ok(txn) if txn.participants().iter().any(|group| turn.is_removed(*group)) => {
                let evaluations = vec![Evaluation::moved().encode()];
                actions.push(Action::Reply(client.requester, Response::Aborted { evaluations }));
            }
            Ok(txn) if !locate(turn, &txn) => self.unlocated.push(client),
            Ok(txn) => self.coordinators.begin(turn.now, txn, client, &mut actions),
            Err(_) => actions.push(Action::Reply(client.requester, Response::Refused(Refusal::TooLarge))),
        }
        self.run_actions(turn, actions);
    }

    pub(crate) fn on_message(&mut self, turn: &mut Turn, from: NodeId, message: Message) {
        // A state machine that cannot keep up gets no new transactions; the coordinator resends them.
        let is_behind = |id: GroupId| {
            turn.load.refuses_writes(id)
                || turn.groups.get(id).is_some_and(|group| group.is_behind(turn.config.apply_backlog_max))
        };
        if !matches!(&message, Message::Propose(group, Entry::Prepare(_)) if is_behind(*group)) {
            self.receive(turn, from, message);
        }
    }

    /// Delivers a message, which may come from this node, to its coordinator or participant.
    fn receive(&mut self, turn: &mut Turn, from: NodeId, mut message: Message) {
        let group = match message {
            Message::Response(group, id, txn::Response::Prepared(ref vote))
                if id.node == self.me && !self.coordinators.has(id) && vote.kind != VoteKind::Abort =>
            {
                // Recovery needs the record, so it runs where that is.
                return match turn.is_absent(group) && from != self.me {
                    true => turn.send(from, PeerMessage::Holder(HolderMessage::Abandoned(id))),
                    false => self.on_abandoned(turn.now, id),
                };
            }
            Message::Response(group, id, response) => {
                if let txn::Response::Prepared(vote) = &response
                    && turn.is_absent(group)
                {
                    self.newest = self.newest.max(vote.revision);
                }
                let mut actions = Vec::new();
                self.coordinators.receive(turn.now, group, id, response, &mut actions);
                return self.run_actions(turn, actions);
            }
            Message::Propose(group, _) | Message::Inquire(group, _) | Message::Remind(group, ..) => group,
        };
        let Some(site) = self.sites.get_mut(&group) else { return };
        // A locking prepare does not count as requested, so recovery ends its record even if its coordinator is alive.
        if let Message::Propose(_, Entry::Prepare(part)) = &mut message
            && part.is_ordered()
            && site.leads()
            && !site.is_finished(part.txn.id, part.txn.begin)
        {
            if let Some(refusal) = site.unlogged_refusal(part) {
                return self.outbox.push_back((To::Node(from), Message::Response(group, part.txn.id, refusal)));
            }
            let is_new = !site.requested.contains_key(&part.txn.id) && !site.known.open.contains_key(&part.txn.id);
            if is_new && !self.space.admit(part) {
                return self.decline(turn, from, part.txn.id);
            }
            site.begin(turn.now, part.txn.id);
            if site.is_stalled() {
                stalls::refuse_joint_end(part);
            }
        }
        if let Message::Remind(_, txn, _) = &message
            && site.leads()
            && site.known.open.contains_key(&txn.id)
        {
            site.requested.insert(txn.id, turn.now);
        }
        let mut effects = Vec::new();
        site.participant.receive(from, message, &site.known, &mut effects);
        self.participant_effects.extend(effects.into_iter().map(|effect| (group, effect)));
        self.active.insert(group);
    }

    /// Carries out the actions of coordinators, including those of the transactions that they restart.
    pub(super) fn run_actions(&mut self, turn: &mut Turn, mut actions: Vec<Action>) {
        while !actions.is_empty() {
            for action in std::mem::take(&mut actions) {
                match action {
                    Action::Send(to, message) => self.outbox.push_back((to, message)),
                    Action::Reply(Requester::Node, _) => {}
                    Action::Reply(Requester::Client(ticket), response) => turn.reply(ticket, response),
                    Action::Stalled(partitions) => self.stalled.extend(partitions),
                    Action::Restart(txn, client)
                        if txn.participants().iter().chain(txn.acceptors()).any(|group| turn.is_removed(*group)) =>
                    {
                        self.begin(turn, client);
                    }
                    Action::Restart(txn, client) => {
                        let restarted = txn.again(self.new_id(), self.newest);
                        self.coordinators.begin(turn.now, restarted, client, &mut actions);
                    }
                }
            }
        }
    }

    /// Sets this node's role in a partition. Returns the waiting writes that it cannot append in that role.
    pub(crate) fn lead(&mut self, group: GroupId, role: Role) -> Vec<Write> {
        // Writes wait on a follower if the leadership ended in the turn in which it began, or in that of a reload.
        let is_due = |site: &Site| site.role != role || role == Role::Follower && site.participant.waiting() > 0;
        let Some(site) = self.sites.get_mut(&group).filter(|site| is_due(site)) else { return Vec::new() };
        site.role = role;
        site.must_resume = true;
        site.requested.clear();
        site.last_stall = None;
        site.unapplied = Unapplied::default();
        self.active.insert(group);
        site.participant.lead(role)
    }

    /// Admits a single-partition write on the partition's leader, where it then waits for its revision.
    pub(crate) fn admit_write(&mut self, now: Instant, oracle: &mut OracleDriver, group: GroupId, write: Write) {
        assert!(group != GroupId::META, "a write to group 0 takes no revision from the oracle");
        // The state machine would skip the leases whose keys are in use, so constant writes could keep one alive.
        if self.sites.get(&group).is_some_and(|site| site.participant.has_ordered() && !site.is_stalled())
            && let Some(ends) = stalls::ends(&write)
        {
            let end = ending(now, now + QUEUED_END_TIMEOUT, BTreeMap::from([(group, ends)]));
            if !self.parked.iter().chain(self.coordinators.undecided()).any(|other| other.transact == end.transact) {
                self.parked.push_back(end);
            }
            return;
        }
        oracle.hold(&write);
        // It must wait for a conflicting locking record, which a newly elected leader may not know yet.
        let is_free = |site: &Site| site.leads() && (site.participant.is_idle() || site.participant.has_ordered());
        let command = match &write {
            _ if self.sites.get(&group).is_none_or(is_free) => None,
            // A command that does not decode need not wait: the state machine rejects it.
            Write::Client(queued) => Command::decode(split_authorized(&queued.payload).1).ok(),
            Write::Internal(payload) => Command::decode(split_authorized(payload).1).ok(),
            Write::Prepare(_) => None,
        };
        let Some(command) = command.filter(Command::needs_revision) else { return oracle.write(now, group, write) };
        let age = self.new_age();
        let site = self.sites.get_mut(&group).expect("only a partition with a site is not free");
        let keys = if site.is_stalled() && stalls::is_end(&write) { Footprint::default() } else { footprint(&command) };
        site.participant.write(age, keys, write);
        self.active.insert(group);
    }

    /// Removes and returns the matching writes among those that wait for admission.
    pub(crate) fn take_writes(&mut self, matches: impl Fn(&Write) -> bool) -> Vec<(GroupId, Write)> {
        let mut taken = Vec::new();
        for group in &self.active {
            let Some(site) = self.sites.get_mut(group) else { continue };
            taken.extend(site.participant.take_writes(&matches).into_iter().map(|write| (*group, write)));
        }
        taken
    }

    /// Whether a transaction is unfinished on this node, and its coordinator has recently requested a vote here.
    pub(crate) fn is_awaited(&self, txn: &Txn) -> bool {
        let mut sites = txn.participants().iter().filter_map(|group| self.sites.get(group));
        sites.any(|site| site.requested.contains_key(&txn.id))
    }

    /// Refuses a named transaction whose revision cannot be used. Its coordinator restarts it.
    pub(crate) fn veto(&mut self, turn: &mut Turn, group: GroupId, part: &Prepare) {
        self.withdraw(group, part);
        self.append(turn, group, Entry::Veto(part.txn.clone()));
    }

    /// Releases the keys of a prepare that cannot be appended.
    pub(crate) fn withdraw(&mut self, group: GroupId, part: &Prepare) {
        if let Some(site) = self.sites.get_mut(&group) {
            site.participant.withdraw(part);
            self.active.insert(group);
        }
    }

    /// Replaces the records of a partition with those of its state machine. Waiting writes are kept: a node can be
    /// elected, and admit writes, while it installs a snapshot.
    pub(crate) fn on_loaded(&mut self, now: Instant, oracle: &mut OracleDriver, group: GroupId, kept: TxnRecords) {
        let Some(site) = self.sites.get_mut(&group) else { return };
        let prepared = kept.records.iter().filter_map(|record| Some(record.vote.as_ref()?.revision)).max();
        self.newest = self.newest.max(Revision(kept.floor.0 + 1)).max(prepared.unwrap_or_default());
        let waiting = site.participant.take_writes(|_| true);
        *site = Site::load(group, kept, now);
        let last_begin = site.known.last_begin;
        self.active.insert(group);
        oracle.set_first_prepared(group, site.participant.first_prepared());
        self.anticipate_floor(last_begin);
        for write in waiting {
            oracle.release(&write);
            self.admit_write(now, oracle, group, write);
        }
    }

    /// The state machine of a partition has applied steps of transactions.
    pub(crate) fn on_changed(&mut self, now: Instant, oracle: &mut OracleDriver, group: GroupId, steps: &[TxnStep]) {
        let Some(site) = self.sites.get_mut(&group) else { return };
        let mut effects = Vec::new();
        for step in steps {
            if let (Entry::Prepare(_), Some(record)) = (&step.entry, &step.record) {
                let revision = record.vote.as_ref().map(|vote| vote.revision).or_else(|| record.open_at());
                self.newest = self.newest.max(revision.unwrap_or_default());
                self.waits += u64::from(site.leads() && record.is_blocked());
            }
            site.applied(step, now);
            for record in &step.advanced {
                site.participant.advanced(record, step.with_reads.get(&record.txn.id), &mut effects);
            }
            site.participant.applied(&step.entry, step.response.as_ref(), &site.known, &mut effects);
        }
        // A partition refuses a transaction that began at or below its floor, even if nothing has prepared since.
        self.newest = self.newest.max(Revision(site.known.floor.0 + 1));
        self.active.insert(group);
        self.participant_effects.extend(effects.into_iter().map(|effect| (group, effect)));
        oracle.set_first_prepared(group, site.participant.first_prepared());
        steps.iter().filter_map(|step| step.entry.txn()).for_each(|txn| self.anticipate_floor(txn.begin));
    }

    /// Starts parked transactions, and runs coordinators and participants until none has work left.
    pub(crate) fn advance(&mut self, turn: &mut Turn, oracle: &mut OracleDriver) {
        if std::mem::take(&mut self.must_resend) {
            let mut actions = Vec::new();
            self.coordinators.resend(turn.now, true, &mut actions);
            self.run_actions(turn, actions);
        }
        if std::mem::take(&mut self.must_locate) && turn.can_reach_oracle() {
            std::mem::take(&mut self.unlocated).into_iter().for_each(|client| self.begin(turn, client));
        }
        while turn.can_reach_oracle()
            && let Some(client) = self.parked.pop_front()
        {
            self.begin(turn, client);
        }
        self.resume_queues(turn);
        loop {
            for (group, effect) in std::mem::take(&mut self.participant_effects) {
                self.run_effect(turn, oracle, group, effect);
            }
            while let Some((to, message)) = self.outbox.pop_front() {
                self.send(turn, to, message);
            }
            let (is_delayed, waits) = (self.maybe_delay_finishes(turn.now), self.waits);
            self.active.retain(|group| {
                let Some(site) = self.sites.get_mut(group) else { return false };
                let mut effects = Vec::new();
                if !is_delayed || site.participant.is_contended() {
                    site.participant.append_ends(oracle.requests_in_flight(*group), &mut effects);
                }
                self.waits += site.participant.advance(&mut effects) as u64;
                self.participant_effects.extend(effects.into_iter().map(|effect| (*group, effect)));
                if site.leads() { !site.participant.is_at_rest() } else { site.participant.waiting() > 0 }
            });
            // A request that has started to wait may need a delayed outcome.
            if self.participant_effects.is_empty() && self.waits == waits {
                break;
            }
        }
    }

    /// Lets the state machines continue with the records that an entry has released, and could not execute.
    fn resume_queues(&mut self, turn: &mut Turn) {
        for id in &self.active {
            let Some(site) = self.sites.get_mut(id).filter(|site| site.leads() && site.must_resume) else { continue };
            if site.participant.blocked().is_empty() {
                site.must_resume = false;
            } else if let Some(group) = turn.groups.get_mut(*id)
                && group.propose(turn.now, Command::Transaction(Entry::Resume).encode()).is_some()
            {
                turn.groups.mark_dirty(*id);
                site.must_resume = false;
            }
        }
    }

    fn send(&mut self, turn: &mut Turn, to: To, message: Message) {
        let node = match to {
            To::Node(node) => Some(node),
            To::Leader(group) if turn.is_removed(group) => {
                let (Some(txn), mut actions) = (message.txn(), Vec::new()) else { return };
                self.coordinators.on_removed(turn.now, group, txn.id, &mut actions);
                return self.run_actions(turn, actions);
            }
            To::Leader(group) => turn.find_leader(group),
        };
        match node {
            Some(node) if node == self.me => self.receive(turn, node, message),
            Some(node) if turn.peers.is_connected(node) => turn.send(node, PeerMessage::Transaction(message)),
            // The coordinator resends it.
            _ => {}
        }
    }

    fn run_effect(
        &mut self,
        turn: &mut Turn,
        oracle: &mut OracleDriver,
        id: GroupId,
        effect: ParticipantEffect<Write>,
    ) {
        let now = turn.now;
        match effect {
            ParticipantEffect::Stamp(Work::Prepare(part)) => {
                if let Some(site) = self.sites.get_mut(&id) {
                    site.step(now, part.txn.id, |steps| &mut steps.admitted);
                }
                let write = Write::Prepare(Box::new(part));
                oracle.hold(&write);
                oracle.write(now, id, write);
            }
            ParticipantEffect::Stamp(Work::Write(_, write)) => oracle.write(now, id, write),
            ParticipantEffect::Append(entry) => self.append(turn, id, entry),
            ParticipantEffect::Send(to, message) => self.outbox.push_back((to, message)),
            ParticipantEffect::NameAgain(txn) => oracle.name_again(now, id, txn),
            ParticipantEffect::ExpectRevision(txn) => oracle.expect_revision(now, id, txn),
        }
    }

    /// Appends a step that needs no revision.
    pub(super) fn append(&mut self, turn: &mut Turn, id: GroupId, entry: Entry) {
        let (Some(site), Some(group)) = (self.sites.get_mut(&id), turn.groups.touch(id)) else { return };
        site.unapplied.propose_once(turn.now, group, Command::Transaction(entry).encode());
    }

    /// Appends a prepare that has received its revision, or withdraws it if the kernel refuses it.
    pub(crate) fn on_stamped(&mut self, turn: &mut Turn, id: GroupId, revision: Revision, part: Prepare) {
        if let Some(site) = self.sites.get_mut(&id) {
            if !site.participant.is_named(part.txn.id) {
                return;
            }
            site.step(turn.now, part.txn.id, |steps| &mut steps.stamped);
        }
        self.finishes = Finishes::Due;
        let payload = Command::Transaction(Entry::Prepare(part.clone())).encode();
        if turn.groups.touch(id).and_then(|group| group.propose(turn.now, mvcc::stamp(&payload, revision))).is_none() {
            self.withdraw(id, &part);
        }
    }
}

/// A transaction that ends leases. It may block whole partitions, so its protocol must survive the loss of any group.
fn ending(now: Instant, deadline: Instant, ends: BTreeMap<GroupId, Vec<LeaseInstance>>) -> Client {
    let parts = ends.into_iter().map(|(group, ends)| (group, TxnPart::from(&Part::ending(ends)))).collect();
    let transact = Transact { protocol: CommitProtocol::ThreePhase, fails_early: false, parts };
    Client::new(Requester::Node, now, deadline, transact)
}

/// A replica still follows a leader that receives nothing from this node, so only responses count.
fn has_responsive_leader(turn: &mut Turn, group: GroupId) -> bool {
    let Some(leader) = turn.find_leader(group) else { return false };
    leader == turn.config.id || !turn.peers.is_unresponsive(turn.now, leader, turn.peers.silence_max)
}

/// Whether a transaction may start under a placement table. Each participant must have a responsive leader, or it would
/// wait in the others until that has one. The leaders of absent partitions must have reported recently, so that it
/// begins above their floors: one that does not is refused as late, and its outcome is unknown.
/// An acceptor that is no participant is awaited only briefly, because three-phase commit must survive its loss.
fn locate(turn: &mut Turn, txn: &Txn) -> bool {
    let now = turn.now;
    if turn.placement.is_some() && !txn.participants().iter().all(|group| has_responsive_leader(turn, *group)) {
        return false;
    }
    if !txn.participants().iter().chain(txn.acceptors()).any(|group| turn.is_absent(*group)) {
        return true;
    }
    turn.hints.search(now);
    let is_known = |group: &GroupId| !turn.is_absent(*group) || turn.hints.is_current(now, *group);
    txn.participants().iter().all(is_known)
        && (txn.acceptors().iter().all(is_known) || turn.hints.has_searched_for(now, turn.peers.heartbeat_interval))
}

//! The node's part in transactions: takes their messages, gives their prepares revisions, and writes them into logs.
//!
//! Invariant: in one turn, what has its revision is appended first, then the ends of transactions, and only then new
//! revisions are asked for. So no end is appended while revisions are under way for its partition.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{Fault, GroupId, Instant, NodeId, Revision};
use kernel::Refusal;
use mvcc::cross_partition::{Part, footprint};
use mvcc::{Command, LeaseInstance, TxnRecords, TxnStep};
use txn::participant::Effect as Wanted;
use txn::{CommitProtocol, Entry, Message, Prepare, Role, To, Txn, Work};

use super::coordinators::{Client, Due};
use super::site::Site;
use super::unapplied::Unapplied;
use super::{Transact, Transactions, TxnPart};
use crate::node::Node;
use crate::partitioned::oracle_driver::{ClockDriver, Write};
use crate::protocol::effect::{Effect, Response};
use crate::protocol::event::Ticket;
use crate::protocol::wire::PeerMessage;
use crate::revision_oracle::split_authorized;

/// A state machine and its node contradict each other: both are of this program.
fn sound<T>(result: Result<T, Fault>) -> T {
    result.unwrap_or_else(|fault| panic!("what is known of transactions cannot be read: {fault}"))
}

impl Transactions {
    /// Begins a client's transaction.
    fn begin(&mut self, now: Instant, client: Client, due: &mut Vec<Due>) {
        let partitions: Vec<GroupId> = self.sites.keys().copied().collect();
        let participants = client.transact.parts.keys().copied().collect::<Vec<_>>();
        let (id, protocol) = (self.new_id(), client.transact.protocol);
        match Txn::new(id, self.newest, participants, protocol, &partitions) {
            Ok(txn) => self.coordinators.begin(now, txn, client, due),
            Err(_) => due.push(Due::Reply(client.ticket, Response::Refused(Refusal::TooLarge))),
        }
    }

    /// Takes a message, which may be from this node.
    fn receive(&mut self, now: Instant, from: NodeId, message: Message, due: &mut Vec<Due>) {
        let group = match message {
            Message::Answer(_, id, txn::Answer::Prepared(_)) if id.node == self.me && !self.coordinators.has(id) => {
                self.orphans.insert(id, now);
                return;
            }
            Message::Answer(group, id, answer) => return self.coordinators.receive(now, group, id, answer, due),
            Message::Propose(group, _) | Message::Inquire(group, _) => group,
        };
        if let Some(site) = self.sites.get_mut(&group) {
            let mut effects = Vec::new();
            if let Message::Propose(_, Entry::Prepare(part)) = &message
                && site.leads()
                && !site.is_over(&part.txn)
            {
                site.begin(now, part.txn.id);
            }
            sound(site.participant.receive(from, message, &site.known, &mut effects));
            self.wanted.extend(effects.into_iter().map(|effect| (group, effect)));
            self.lively.insert(group);
        }
    }

    /// Notes what is due, and begins anew what had to give way.
    pub(super) fn take(&mut self, now: Instant, mut due: Vec<Due>, effects: &mut Vec<Effect>) {
        while !due.is_empty() {
            for next in std::mem::take(&mut due) {
                match next {
                    Due::Send(to, message) => self.messages.push_back((to, message)),
                    Due::Reply(ticket, response) => {
                        effects.extend(ticket.map(|ticket| Effect::Reply(ticket, response)));
                    }
                    Due::Again(txn, client) => {
                        let again = txn.again(self.new_id(), self.newest);
                        self.coordinators.begin(now, again, client, &mut due);
                    }
                }
            }
        }
    }

    /// A partition's leadership here. Returns the writes that this node cannot append any more.
    pub(crate) fn lead(&mut self, group: GroupId, role: Role) -> Vec<Write> {
        let Some(site) = self.sites.get_mut(&group).filter(|site| site.role != role) else { return Vec::new() };
        site.role = role;
        site.asked.clear();
        site.unapplied = Unapplied::default();
        self.lively.insert(group);
        site.participant.lead(role)
    }

    /// Gives a write of one partition back if it need not wait for transactions there.
    fn pass(&mut self, group: GroupId, write: Write) -> Option<Write> {
        // A leader that was just elected does not know all locks.
        let is_free = |site: &Site| site.leads() && site.participant.is_idle();
        if self.sites.get(&group).is_none_or(is_free) {
            return Some(write);
        }
        let payload = match &write {
            Write::Client(queued) => &queued.payload,
            Write::Own(payload) => payload,
            Write::Prepare(_) => return Some(write),
        };
        let command = Command::decode(split_authorized(payload).1).ok();
        let needs = match &command {
            Some(command) if !command.needs_revision() => return Some(write),
            Some(command) => footprint(command),
            // The state machine says what is wrong with it.
            None => return Some(write),
        };
        let age = self.new_age();
        let site = self.sites.get_mut(&group).expect("looked at above");
        site.participant.write(age, needs, write);
        self.lively.insert(group);
        None
    }

    /// Removes and returns the writes that match among those that wait for locks.
    pub(crate) fn take_writes(&mut self, matches: impl Fn(&Write) -> bool) -> Vec<(GroupId, Write)> {
        let mut taken = Vec::new();
        for group in &self.lively {
            let site = self.sites.get_mut(group).expect("a partition of this node");
            taken.extend(site.participant.take_writes(&matches).into_iter().map(|write| (*group, write)));
        }
        taken
    }

    /// Something that was admitted cannot be appended: its locks go.
    pub(crate) fn withdraw(&mut self, group: GroupId, part: &Prepare) {
        if let Some(site) = self.sites.get_mut(&group) {
            site.participant.withdraw(part);
            self.lively.insert(group);
        }
    }
}

impl Node {
    pub(crate) fn transact(&mut self, now: Instant, ticket: Ticket, transact: Transact) {
        let deadline = now + self.config.request_timeout;
        if transact.parts.keys().any(|group| self.load.refuses_writes(*group)) {
            return self.effects.push(Effect::Reply(ticket, Response::Refused(Refusal::Overloaded)));
        }
        let Some(transactions) = &mut self.transactions else {
            self.effects.push(Effect::Reply(ticket, Response::Refused(Refusal::NotLeader(None))));
            return;
        };
        transactions.parked.push_back(Client::new(Some(ticket), now, deadline, transact));
    }

    /// Has several partitions end leases at one revision. Nobody is told: it is seen in the state machines. It locks
    /// whole partitions, so none may hold up the others: its decision survives the loss of any group.
    pub(crate) fn end_leases_together(
        &mut self,
        now: Instant,
        deadline: Instant,
        ends: BTreeMap<GroupId, Vec<LeaseInstance>>,
    ) {
        let parts = ends.into_iter().map(|(group, ends)| (group, TxnPart::from(&Part::ending(ends)))).collect();
        let transact = Transact { protocol: CommitProtocol::ThreePhase, parts };
        let client = Client::new(None, now, deadline, transact);
        if let Some(transactions) = &mut self.transactions {
            let mut due = Vec::new();
            transactions.begin(now, client, &mut due);
            transactions.take(now, due, &mut self.effects);
        }
    }

    /// Takes a write of a partition that this node leads: it gets its locks first, then its revision.
    pub(crate) fn write_in_partition(&mut self, now: Instant, group: GroupId, write: Write) {
        let clock = self.clock.as_mut().expect("a node with partitions has a clock");
        clock.hold(&write);
        let passed = match &mut self.transactions {
            Some(transactions) => transactions.pass(group, write),
            None => Some(write),
        };
        if let Some(write) = passed {
            clock.write(now, group, write);
        }
    }

    pub(crate) fn on_transaction_message(&mut self, now: Instant, from: NodeId, message: Message) {
        let Some(transactions) = &mut self.transactions else { return };
        // A state machine that cannot keep up gets nothing more to do; whoever asks repeats it.
        let behind = |group: &GroupId| {
            self.load.refuses_writes(*group)
                || self.groups.get(group).is_some_and(|group| group.is_behind(self.config.apply_backlog_max))
        };
        if matches!(&message, Message::Propose(group, Entry::Prepare(_)) if behind(group)) {
            return;
        }
        let mut due = Vec::new();
        transactions.receive(now, from, message, &mut due);
        transactions.take(now, due, &mut self.effects);
    }

    pub(crate) fn on_transactions_loaded(&mut self, now: Instant, group: GroupId, kept: TxnRecords) {
        let Some(transactions) = &mut self.transactions else { return };
        if let Some(site) = transactions.sites.get_mut(&group) {
            transactions.newest = transactions.newest.max(Revision(kept.floor.0 + 1));
            let prepared = kept.records.iter().filter_map(|record| Some(record.vote.as_ref()?.revision)).max();
            transactions.newest = transactions.newest.max(prepared.unwrap_or_default());
            *site = Site::load(group, kept, now);
            transactions.lively.insert(group);
            self.tell_open(group);
        }
    }

    /// The state machine of a partition has taken steps in transactions.
    pub(crate) fn on_transactions_changed(&mut self, now: Instant, group: GroupId, steps: &[TxnStep]) {
        let Some(transactions) = &mut self.transactions else { return };
        let Some(site) = transactions.sites.get_mut(&group) else { return };
        let mut effects = Vec::new();
        for step in steps {
            if let Some(txn::Answer::Prepared(vote)) = &step.answer {
                transactions.newest = transactions.newest.max(vote.revision);
            }
            sound(site.applied(step, now));
            sound(site.participant.applied(&step.entry, step.answer.as_ref(), &site.known, &mut effects));
        }
        // A partition refuses what began at or below its floor, also if nothing has prepared since.
        transactions.newest = transactions.newest.max(Revision(site.known.floor.0 + 1));
        transactions.lively.insert(group);
        transactions.wanted.extend(effects.into_iter().map(|effect| (group, effect)));
        self.tell_open(group);
    }

    /// Tells the clock since when transactions are open in a partition: reads wait for them.
    fn tell_open(&mut self, group: GroupId) {
        if let (Some(transactions), Some(clock)) = (&self.transactions, &mut self.clock) {
            clock.prepared(group, transactions.sites[&group].participant.first_prepared());
        }
    }

    /// Everything that this turn made possible for transactions. `clock` is the node's.
    pub(crate) fn turn_transactions(&mut self, now: Instant, clock: &mut ClockDriver) {
        let Some(mut transactions) = self.transactions.take() else { return };
        if std::mem::take(&mut transactions.is_interrupted) {
            let mut due = Vec::new();
            transactions.coordinators.repeat(now, true, &mut due);
            transactions.take(now, due, &mut self.effects);
        }
        while self.can_ask_clock()
            && let Some(client) = transactions.parked.pop_front()
        {
            let mut due = Vec::new();
            transactions.begin(now, client, &mut due);
            transactions.take(now, due, &mut self.effects);
        }
        loop {
            for (group, effect) in std::mem::take(&mut transactions.wanted) {
                self.do_for_participant(now, clock, &mut transactions, group, effect);
            }
            while let Some((to, message)) = transactions.messages.pop_front() {
                self.send_in_transaction(now, &mut transactions, to, message);
            }
            let Transactions { lively, sites, wanted, waits, .. } = &mut *transactions;
            lively.retain(|group| {
                let site = sites.get_mut(group).expect("a partition of this node");
                let mut effects = Vec::new();
                *waits += site.participant.advance(clock.is_asking_for(*group), &mut effects) as u64;
                wanted.extend(effects.into_iter().map(|effect| (*group, effect)));
                !site.participant.is_at_rest()
            });
            if wanted.is_empty() {
                break;
            }
        }
        self.transactions = Some(transactions);
    }

    fn send_in_transaction(&mut self, now: Instant, transactions: &mut Transactions, to: To, message: Message) {
        let node = match to {
            To::Node(node) => Some(node),
            To::Leader(group) => self.groups.get(&group).and_then(|group| group.replica.leader()),
        };
        match node {
            Some(node) if node == self.config.id => {
                let mut due = Vec::new();
                transactions.receive(now, node, message, &mut due);
                transactions.take(now, due, &mut self.effects);
            }
            Some(node) if self.connected.contains_key(&node) => {
                self.effects.push(Effect::Send(node, PeerMessage::Transaction(message)));
            }
            // It is said again.
            _ => {}
        }
    }

    /// Does one thing for a participant.
    fn do_for_participant(
        &mut self,
        now: Instant,
        clock: &mut ClockDriver,
        transactions: &mut Transactions,
        group: GroupId,
        effect: Wanted<Write>,
    ) {
        match effect {
            Wanted::Stamp(Work::Prepare(part)) => {
                let site = transactions.sites.get_mut(&group).expect("a partition of this node");
                site.step(now, part.txn.id, |steps| &mut steps.locked);
                let write = Write::Prepare(Box::new(part));
                clock.hold(&write);
                clock.write(now, group, write);
            }
            Wanted::Stamp(Work::Write(_, write)) => clock.write(now, group, write),
            Wanted::Write(revision, work) => {
                if let Work::Prepare(part) = work
                    && !self.append_prepare(now, group, revision, &part)
                {
                    transactions.withdraw(group, &part);
                }
            }
            Wanted::Append(entry) => {
                let site = transactions.sites.get_mut(&group).expect("a partition of this node");
                let payload = Command::Transaction(Box::new(entry)).encode();
                site.unapplied.propose_once(now, self.touch(group).expect("a partition of this node"), payload);
            }
            Wanted::Send(to, message) => transactions.messages.push_back((to, message)),
        }
    }

    /// A prepare has its revision.
    pub(crate) fn stamped_prepare(&mut self, now: Instant, group: GroupId, revision: Revision, part: Prepare) {
        if let Some(site) = self.transactions.as_mut().and_then(|transactions| transactions.sites.get_mut(&group)) {
            site.step(now, part.txn.id, |steps| &mut steps.stamped);
        }
        if planted(Defect::RevisionBeforeLocks) {
            let Some(transactions) = &mut self.transactions else { return };
            let site = transactions.sites.get_mut(&group).expect("a partition of this node");
            let mut effects = Vec::new();
            sound(site.participant.stamped(revision, Work::Prepare(part), &site.known, &mut effects));
            transactions.wanted.extend(effects.into_iter().map(|effect| (group, effect)));
        } else if !self.append_prepare(now, group, revision, &part)
            && let Some(transactions) = &mut self.transactions
        {
            transactions.withdraw(group, &part);
        }
    }

    fn append_prepare(&mut self, now: Instant, group: GroupId, revision: Revision, part: &Prepare) -> bool {
        let payload = Command::Transaction(Box::new(Entry::Prepare(part.clone()))).encode();
        let group = self.touch(group).expect("a partition of this node");
        group.propose(now, mvcc::stamp(&payload, revision)).is_some()
    }
}

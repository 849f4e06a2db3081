//! The model of a node: a host that calls the production transaction code and executes its effects.

use std::sync::Arc;

use ::txn::coordinator::Effect as Coordinating;
use ::txn::participant::Effect as Participating;
use ::txn::{
    Block, Coordinator, Entry as TxnEntry, Message, Outcome, Participant, Progress, Role, To, Txn, TxnId, Verdict, Work,
};
use base::Revision;

use super::store::{Part, judge};
use super::world::{Command, Job, Log, Packet, Situation, State, group_id, id_of, index_of};
use crate::hashing::hash128;
use crate::shared::Shared;

impl State {
    /// A number that the node has never used.
    pub(super) fn number(&mut self, node: usize) -> TxnId {
        self.nodes[node].next_number += 1;
        TxnId { node: id_of(node), number: self.nodes[node].next_number - 1 }
    }

    pub(super) fn coordinate(
        &mut self,
        node: usize,
        name: TxnId,
        forgets: Option<usize>,
        begin: impl FnOnce(&mut Vec<Coordinating>) -> Coordinator,
    ) -> Result<(), String> {
        let mut effects = Vec::new();
        let coordinator = begin(&mut effects);
        self.nodes[node].jobs.insert(name, Job { coordinator, forgets });
        self.carry_out(node, name, effects)
    }

    pub(super) fn recover(&mut self, node: usize, txn: &Txn) -> Result<(), String> {
        let name = self.number(node);
        self.coordinate(node, name, None, |effects| Coordinator::recover(txn.clone(), name, effects))
    }

    pub(super) fn time_out(&mut self, node: usize, name: TxnId) -> Result<(), String> {
        let mut effects = Vec::new();
        self.nodes[node].jobs.get_mut(&name).expect("the job exists").coordinator.end(&mut effects);
        if effects.iter().any(|effect| matches!(effect, Coordinating::Decided(_))) {
            self.see(Situation::AbortedAlone);
        }
        self.carry_out(node, name, effects)
    }

    pub(super) fn repeat(&mut self, node: usize, name: TxnId) -> Result<(), String> {
        let mut effects = Vec::new();
        let job = self.nodes[node].jobs.get_mut(&name).expect("the job exists");
        job.coordinator.repeat(&mut effects);
        self.carry_out(node, name, effects)
    }

    pub(super) fn forget(&mut self, node: usize, group: usize, id: TxnId) -> Result<(), String> {
        let partition_state = Arc::clone(self.partition_state(node, group));
        let (txn, outcome) = match (partition_state.records.get(&id), partition_state.decisions.get(&id)) {
            (Some(record), _) => match &record.progress {
                Progress::Closed(outcome) => (record.txn.clone(), Some(outcome.clone())),
                Progress::Open { .. } => return Ok(()),
            },
            (None, Some(decision)) => (decision.txn.clone(), None),
            (None, None) => return Ok(()),
        };
        let name = self.number(node);
        self.coordinate(node, name, Some(group), |effects| Coordinator::finish(txn, name, outcome, effects))
    }

    /// Executes a coordinator's effects.
    fn carry_out(&mut self, node: usize, name: TxnId, effects: Vec<Coordinating>) -> Result<(), String> {
        for effect in effects {
            let job = &self.nodes[node].jobs[&name];
            let txn = job.coordinator.txn().id;
            match effect {
                Coordinating::Send(to, message) => self.send(node, to, message),
                Coordinating::Decided(Verdict::Unknown) => self.see(Situation::Unknown),
                Coordinating::Decided(Verdict::Decided(outcome)) => {
                    self.ledger.ended(txn, &outcome)?;
                    let is_own = txn == name;
                    match outcome {
                        Outcome::Committed { revision, .. } => {
                            if is_own {
                                let request = self.ledger.request_of(txn);
                                self.ledger.complete(request, revision.0, true)?;
                            }
                            self.see(if is_own { Situation::Committed } else { Situation::RecoveredCommit });
                        }
                        Outcome::Aborted => {
                            self.see(if is_own { Situation::Aborted } else { Situation::RecoveredAbort })
                        }
                    }
                }
                Coordinating::Over => {
                    let forgets = job.forgets;
                    self.nodes[node].jobs.remove(&name);
                    if let Some(group) = forgets.filter(|group| self.leads(node, *group)) {
                        self.append(node, group, Command::Txn(TxnEntry::Forget(vec![txn]), Revision(0)));
                    }
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn send(&mut self, from: usize, to: To, message: Message) {
        let packet = Packet { from, to, message: Shared::new(message) };
        // A second copy adds no behaviour that duplicate delivery does not already cover.
        if !self.net.iter().any(|known| hash128(known) == hash128(&packet)) {
            self.net.push(packet);
        }
    }

    pub(super) fn append(&mut self, node: usize, group: usize, command: Command) {
        if self.leads(node, group) {
            self.groups[group].append(id_of(node), Shared::new(command));
        }
    }

    /// Advances a participant and executes its effects.
    pub(super) fn react(&mut self, node: usize, group: usize, mut effects: Vec<Participating<u8>>) {
        let replica = &mut *self.nodes[node].replicas[group];
        let requests = replica.requested.first().zip(replica.requested.last());
        let numbers = requests.map(|((_, oldest), (_, newest))| oldest.unsigned_abs()..=newest.unsigned_abs());
        replica.participant.append_ends(numbers, &mut effects);
        replica.participant.advance(&mut effects);
        if self.has_log_matching {
            for effect in &effects {
                if let Participating::Append(TxnEntry::Finish(txn, _)) = effect {
                    replica.participant.end_appended(txn.id);
                }
            }
            let before = effects.len();
            replica.participant.advance(&mut effects);
            if effects.len() > before {
                self.see(Situation::AdmittedEarly);
            }
        }
        for effect in effects {
            match effect {
                Participating::Stamp(work) => self.nodes[node].replicas[group].to_stamp.push(work),
                Participating::Write(revision, Work::Write(_, request)) => {
                    self.append(node, group, Command::Write(request, revision));
                }
                Participating::Write(revision, Work::Prepare(part)) => {
                    self.append(node, group, Command::Txn(TxnEntry::Prepare(part), revision));
                }
                Participating::Append(entry) => self.append(node, group, Command::Txn(entry, Revision(0))),
                Participating::Send(to, message) => self.send(node, to, message),
                Participating::NameAgain(id) | Participating::ExpectRevision(id) => unreachable!("{id} takes locks"),
            }
        }
    }

    /// Requests revisions. If the last is for a batch that is next in another partition too, they share its padding.
    pub(super) fn request_revisions(&mut self, node: usize, group: usize) {
        let replica = &mut *self.nodes[node].replicas[group];
        let works = std::mem::take(&mut replica.to_stamp);
        let first = self.clock + 1;
        self.clock += works.iter().map(revisions).sum::<i64>();
        let last = works.last().and_then(block);
        replica.requested.push((works, first));
        let Some(last) = last else { return };
        let mut replicas = self.nodes[node].replicas.iter();
        if let Some(next) = replicas.position(|it| it.to_stamp.first().and_then(block) == Some(last)) {
            self.clock -= i64::from(last.padding());
            self.request_revisions(node, next);
        }
    }

    pub(super) fn stamp(&mut self, node: usize, group: usize) -> Result<(), String> {
        let partition_state = Arc::clone(self.partition_state(node, group));
        let replica = &mut *self.nodes[node].replicas[group];
        let (works, mut next) = replica.requested.remove(0);
        let mut effects = Vec::new();
        for work in works {
            let revision = next;
            next += revisions(&work);
            let stamped = replica.participant.stamped(Revision(revision), work, &*partition_state, &mut effects);
            stamped.map_err(|fault| fault.to_string())?;
        }
        self.react(node, group, effects);
        Ok(())
    }

    pub(super) fn deliver(&mut self, node: usize, packet: &Packet) -> Result<(), String> {
        if let Message::Response(group, id, response) = &*packet.message {
            return self.notify(node, *id, |it, effects| it.receive(*group, response.clone(), judge, effects));
        }
        let To::Leader(group) = packet.to else { return Ok(()) };
        if self.is_removed(index_of(group)) {
            let Some(txn) = packet.message.txn() else { return Ok(()) };
            self.see(Situation::FoundRemoved);
            return self.notify(packet.from, txn.id, |coordinator, effects| coordinator.on_removed(group, effects));
        }
        let group = index_of(group);
        let partition_state = Arc::clone(self.partition_state(node, group));
        let participant = &mut self.nodes[node].replicas[group].participant;
        let mut effects = Vec::new();
        participant.receive(id_of(packet.from), (*packet.message).clone(), &*partition_state, &mut effects);
        self.react(node, group, effects);
        Ok(())
    }

    /// Passes an event to each coordinator of a transaction on a node.
    fn notify(
        &mut self,
        node: usize,
        id: TxnId,
        pass: impl Fn(&mut Coordinator, &mut Vec<Coordinating>),
    ) -> Result<(), String> {
        let jobs = self.nodes[node].jobs.iter().filter(|(_, job)| job.coordinator.txn().id == id);
        for name in jobs.map(|(name, _)| *name).collect::<Vec<_>>() {
            let mut effects = Vec::new();
            pass(&mut self.nodes[node].jobs.get_mut(&name).expect("the job was not removed").coordinator, &mut effects);
            self.carry_out(node, name, effects)?;
        }
        Ok(())
    }

    /// Changes a participant's role. Requests that it can no longer append are reported as not applied.
    pub(super) fn lead(&mut self, node: usize, group: usize, role: Role) {
        let replica = &mut *self.nodes[node].replicas[group];
        let mut lost = replica.participant.lead(role);
        if !matches!(role, Role::Leader(_)) {
            let requested = replica.requested.drain(..).flat_map(|(works, _)| works);
            lost.extend(requested.chain(replica.to_stamp.drain(..)).filter_map(|work| match work {
                Work::Write(_, request) => Some(request),
                Work::Prepare(_) => None,
            }));
        }
        lost.into_iter().for_each(|request| self.ledger.not_done(request));
        self.react(node, group, Vec::new());
    }

    pub(super) fn elect(&mut self, group: usize, node: usize, log: Log) {
        let ballot = self.groups[group].elect(id_of(node), log);
        self.lead(node, group, Role::Elected(ballot));
    }

    pub(super) fn step_down(&mut self, node: usize, group: usize) {
        self.groups[group].step_down(id_of(node));
        self.lead(node, group, Role::Follower);
    }

    pub(super) fn crash(&mut self, node: usize) {
        for group in 0..self.groups.len() {
            self.step_down(node, group);
            let partition_state = Arc::clone(self.partition_state(node, group));
            let is_open = |record: &&Arc<::txn::Record>| matches!(record.progress, Progress::Open { .. });
            let open = partition_state.records.values().filter(is_open).cloned();
            self.nodes[node].replicas[group].participant = Participant::new(group_id(group), open);
        }
        self.nodes[node].jobs.clear();
    }
}

fn block(work: &Work<u8>) -> Option<Block> {
    let Work::Prepare(prepare) = work else { return None };
    let repeats = Part::decode(&prepare.operations).repeats;
    (repeats > 0).then_some(Block { id: prepare.txn.id, size: 1 + repeats })
}

/// The revisions that a work takes, including its padding.
fn revisions(work: &Work<u8>) -> i64 {
    1 + i64::from(block(work).map_or(0, Block::padding))
}

//! The leader of one partition, and a second store that executes the same requests one by one in revision order.
//!
//! | | invariant |
//! |---|---|
//! | U1 | watches receive the events of that serial execution, and reads at the complete revision see its keys |
//! | U2 | a committed transaction has the response of that execution |
//! | U3 | an end skips only the leases that an open transaction uses |
//! | P5 | no store fails or panics, which includes that revisions ascend in the log |

use std::collections::{BTreeMap, BTreeSet};

use base::{Ballot, ClusterVersion, GroupId, NodeId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::batch::{BatchPart, replay};
use mvcc::cross_partition::{self, Evaluation, Part};
use mvcc::{Change, Command, Joined, KeyValue, LeaseChange, LeaseStep, OutcomeResult, RangeRequest};
use txn::participant::Effect;
use txn::{
    Age, CommitProtocol, Footprint, Memory, Message, Outcome, Participant, Prepare, Role, Txn, TxnId, Vote, Work,
};

use super::{COPIES, Config, KEYS, Kind, end, put};
use crate::breadth::{Model, situations};
use crate::groups::{Entry, Group, What, has_effect};
use crate::shared::Shared;
use crate::split::store::{Store, fault};

const NODE: NodeId = NodeId(1);
const PARTITION: GroupId = GroupId(1);

situations! {
    /// An end skips one lease, and ends the other.
    SkippedOne,
    /// An end skips all its leases.
    SkippedAll,
    /// A transaction commits below an end that was applied while it was open.
    CommittedBelowEnd,
    /// One commits above such an end.
    CommittedAboveEnd,
    /// A transaction is rejected, because a lease or a key is gone.
    Rejected,
    /// A seal lists the keys of a joint end.
    Listed,
    /// It cannot, because an open transaction may attach one.
    NotListed,
}

/// A request's number, and the payload of one of its log entries.
type Logged = (usize, Bytes);

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// A request reaches the leader.
    Submit(usize),
    /// An open transaction prepares in another partition, at a higher revision.
    PrepareElsewhere(usize),
    /// The outcome of a transaction reaches the leader.
    Finish(usize, Outcome),
    /// The leader requests revisions.
    Request,
    /// They arrive.
    Stamp,
    /// The next entry is committed and applied.
    Apply,
    /// The next leader restarts from its rows, and finds this log.
    Elect(Vec<Entry<Logged>>),
}

#[derive(Clone, Hash)]
pub(super) struct State {
    log: Shared<Group<Logged>>,
    store: Shared<Store>,
    records: Shared<Memory<()>>,
    participant: Shared<Participant<usize>>,
    /// What holds its locks, and the revision of each once it is requested.
    admitted: Vec<(Work<usize>, Option<Revision>)>,
    /// The last revision that was issued.
    revision: Revision,
    /// The requests that this leader has received, and whether it was their outcome.
    received: BTreeSet<(usize, bool)>,
    elsewhere: BTreeMap<usize, Revision>,
    outcomes: BTreeMap<usize, Outcome>,
    serial: Shared<Store>,
    /// The commands that the serial store executes once the partition is complete up to them. Those of a transaction
    /// have its evaluation.
    pending: BTreeMap<Revision, (Bytes, Option<Bytes>)>,
    situations: u32,
}

impl Model for State {
    type Config = Config;
    type Step = Step;

    fn initial(_: &Config) -> Self {
        let (mut store, log) = (Store::new(PARTITION), Group::led_by(NODE));
        let copies = Command::LeaseStep(LeaseStep::Copy(COPIES.to_vec()));
        let puts = KEYS.iter().zip(2..).map(|((key, lease), at)| stamped(Command::Put(put(key, *lease)), Revision(at)));
        for command in [Command::ClusterVersion(ClusterVersion::UNLOCKED_LEASE_ENDS), copies].into_iter().chain(puts) {
            store.apply(&command).expect("a new store accepts these commands");
        }
        let mut participant = Participant::new(PARTITION, []);
        participant.lead(Role::Leader(log.ballot()));
        let (admitted, received, elsewhere, outcomes, pending, situations) = Default::default();
        Self {
            log: Shared::new(log),
            revision: store.state().revision,
            serial: Shared::new(store.clone()),
            store: Shared::new(store),
            records: Shared::new(Memory::default()),
            participant: Shared::new(participant),
            admitted,
            received,
            elsewhere,
            outcomes,
            pending,
            situations,
        }
    }

    fn steps(&self, config: &Config) -> Vec<Step> {
        let mut steps = Vec::from_iter(self.log.next_to_decide().map(|_| Step::Apply));
        if self.log.leaders.len() <= usize::from(config.elections) {
            steps.extend(self.log.logs_to_lead_with().into_iter().map(Step::Elect));
        }
        steps.extend(self.admitted.first().map(|(_, at)| if at.is_some() { Step::Stamp } else { Step::Request }));
        for request in (0..config.requests.len()).filter(|_| self.top() == self.log.ballot()) {
            if !self.records.records.contains_key(&id_of(request)) && !self.received.contains(&(request, false)) {
                steps.push(Step::Submit(request));
            }
            let Some(vote) = self.open_vote(request).filter(|_| !self.received.contains(&(request, true))) else {
                continue;
            };
            if let Some(outcome) = self.outcomes.get(&request) {
                steps.push(Step::Finish(request, outcome.clone()));
                continue;
            }
            let revision = self.elsewhere.get(&request).copied();
            let branch = cross_partition::decide([vote].into_iter());
            let commit =
                branch.map(|branch| Outcome::Committed { revision: revision.unwrap_or(vote.revision), branch });
            steps.extend((revision.is_none() && commit.is_some()).then_some(Step::PrepareElsewhere(request)));
            let abort = revision.is_none().then_some(Outcome::Aborted);
            steps.extend(commit.into_iter().chain(abort).map(|outcome| Step::Finish(request, outcome)));
        }
        steps
    }

    fn after(&self, config: &Config, step: &Step) -> Result<Self, String> {
        let mut state = self.clone();
        match step {
            Step::Submit(request) => state.submit(config, *request),
            Step::PrepareElsewhere(request) => {
                let revision = state.issue(config, *request);
                state.elsewhere.insert(*request, revision);
            }
            Step::Finish(request, outcome) => {
                state.received.insert((*request, true));
                state.outcomes.insert(*request, outcome.clone());
                state.propose(txn::Entry::Finish(txn_of(*request), outcome.clone()));
            }
            Step::Request => {
                for (nth, (work, _)) in self.admitted.iter().enumerate() {
                    state.admitted[nth].1 = Some(state.issue(config, request_of(work)));
                }
            }
            Step::Stamp => state.append_stamped(config),
            Step::Apply => state.apply(config)?,
            Step::Elect(log) => state.elect(log.clone())?,
        }
        state.advance(config);
        Ok(state)
    }

    fn describe(&self, step: &Step) -> String {
        match (step, self.log.next_to_decide().map(|entry| &entry.what)) {
            (Step::Apply, Some(What::Command((request, payload)))) => match mvcc::stamp_of(payload) {
                Some(revision) => format!("Apply({request}) at {revision}"),
                None => format!("Apply the outcome of {request}"),
            },
            (Step::Elect(log), _) => format!("Elect with {} entries", log.len()),
            _ => format!("{step:?}"),
        }
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.situations)
    }
}

impl State {
    const fn see(&mut self, condition: bool, situation: Situation) {
        self.situations |= (condition as u32) << situation as u8;
    }

    /// The highest ballot whose epoch start is applied.
    fn top(&self) -> Ballot {
        self.log.decided.iter().map(|entry| entry.origin).fold(Ballot::ZERO, Ballot::max)
    }

    fn open_vote(&self, request: usize) -> Option<&Vote> {
        self.records.records.get(&id_of(request)).filter(|record| record.outcome().is_none())?.vote.as_ref()
    }

    /// The next revision, followed by the padding of a batch.
    fn issue(&mut self, config: &Config, request: usize) -> Revision {
        let first = Revision(self.revision.0 + 1);
        self.revision.0 += config.requests[request].commands.len() as i64;
        first
    }

    fn submit(&mut self, config: &Config, request: usize) {
        self.received.insert((request, false));
        let (commands, txn) = (&config.requests[request].commands, txn_of(request));
        let age = Age { begin: txn.begin, id: txn.id };
        match config.requests[request].kind {
            Kind::Write => self.participant.write(age, cross_partition::footprint(&commands[0]), request),
            Kind::UnlockedEnd => self.participant.write(age, Footprint::default(), request),
            Kind::Transaction => self.propose(txn::Entry::Prepare(prepare(txn, commands))),
            Kind::SealedEnd => {
                self.log.append(NODE, (request, Command::LeaseStep(LeaseStep::SealAll(COPIES[..1].to_vec())).encode()));
            }
        }
    }

    /// The leader has no response yet, so the entry has effects only in [`Self::advance`].
    fn propose(&mut self, entry: txn::Entry) {
        let mut effects = Vec::new();
        self.participant.receive(NODE, Message::Propose(PARTITION, entry), &*self.records, &mut effects);
        assert!(effects.is_empty(), "a new proposal has the effects {effects:?}");
    }

    fn advance(&mut self, config: &Config) {
        let (is_requesting, mut effects) = (self.admitted.iter().any(|(_, at)| at.is_some()), Vec::new());
        self.participant.append_ends(is_requesting.then_some(0..=0), &mut effects);
        self.participant.advance(&mut effects);
        let has_effects = !effects.is_empty();
        for effect in effects {
            match effect {
                Effect::Stamp(work) => self.admitted.push((work, None)),
                Effect::Append(entry) => {
                    let id = entry.txn().expect("an outcome has a transaction").id;
                    self.log.append(NODE, (id.number as usize, Command::Transaction(Box::new(entry)).encode()));
                    if config.elections <= 1 {
                        self.participant.end_appended(id);
                    }
                }
                Effect::Write(..) | Effect::Send(..) | Effect::NameAgain(_) | Effect::ExpectRevision(_) => {
                    unreachable!("{effect:?} does not come from `advance`")
                }
            }
        }
        if has_effects {
            self.advance(config);
        }
    }

    fn append_stamped(&mut self, config: &Config) {
        for (work, revision) in self.admitted.extract_if(.., |(_, at)| at.is_some()) {
            let request = request_of(&work);
            let command = match work {
                Work::Write(..) => config.requests[request].commands[0].clone(),
                Work::Prepare(part) => Command::Transaction(Box::new(txn::Entry::Prepare(part))),
            };
            self.log.append(NODE, (request, stamped(command, revision.expect("it was requested")).encode()));
        }
    }

    fn elect(&mut self, log: Vec<Entry<Logged>>) -> Result<(), String> {
        let open = self.records.records.values().filter(|record| record.outcome().is_none()).cloned();
        self.participant = Shared::new(Participant::new(PARTITION, open));
        self.participant.lead(Role::Elected(self.log.elect(NODE, log)));
        self.admitted.clear();
        self.received.clear();
        self.store.reopen()
    }

    fn apply(&mut self, config: &Config) -> Result<(), String> {
        let entry = self.log.next_to_decide().expect("an undecided entry").clone();
        let is_effective = has_effect(&entry, self.top());
        self.log.decided.push(entry.clone());
        match entry.what {
            What::Command((request, payload)) if is_effective => return self.execute(config, request, payload),
            What::EpochStart if entry.origin == self.log.ballot() => {
                self.participant.lead(Role::Leader(entry.origin));
            }
            What::Command(_) | What::EpochStart => {}
        }
        Ok(())
    }

    fn execute(&mut self, config: &Config, request: usize, payload: Bytes) -> Result<(), String> {
        let (revision, vote) = (mvcc::stamp_of(&payload).unwrap_or_default(), self.open_vote(request).cloned());
        let (command, commands) = (Command::decode(payload).map_err(fault)?, &config.requests[request].commands);
        if matches!(command, Command::LeaseStep(LeaseStep::SealAll(_))) {
            return self.seal(request, &command, commands);
        }
        let (outcome, changes, steps) = self.store.execute(&command)?;
        match config.requests[request].kind {
            // The serial store has no seal, so it would accept a key that the partition refuses.
            Kind::Write if matches!(outcome.result, OutcomeResult::Rejected(_)) && self.is_sealed()? => {}
            Kind::Write => drop(self.pending.insert(revision, (commands[0].encode(), None))),
            Kind::UnlockedEnd => self.on_end(config, revision)?,
            Kind::Transaction | Kind::SealedEnd => {}
        }
        for step in steps {
            self.records.records.extend(step.record.map(|record| (record.txn.id, record)));
            self.participant.applied(&step.entry, step.response.as_ref(), &*self.records, &mut Vec::new());
            let (txn::Entry::Finish(_, outcome), Some(vote)) = (&step.entry, &vote) else { continue };
            self.see(cross_partition::decide([vote].into_iter()).is_none(), Situation::Rejected);
            if let Outcome::Committed { revision, .. } = outcome {
                self.on_commit(commands, vote, *revision)?;
            }
        }
        self.check_serial(&changes)
    }

    /// Applies the seal of a joint end. A leader that holds its prepare back then admits it.
    fn seal(&mut self, request: usize, seal: &Command, commands: &[Command]) -> Result<(), String> {
        let changes = self.store.change_leases(seal)?;
        let Some(LeaseChange::Sealed(sealed)) = changes.last() else { return Err(fault("the seal reports nothing")) };
        self.see(true, if sealed.keys.is_some() { Situation::Listed } else { Situation::NotListed });
        if self.received.contains(&(request, false)) && !self.records.records.contains_key(&id_of(request)) {
            let part = Prepare { footprint: sealed.footprint(), ..prepare(txn_of(request), commands) };
            self.propose(txn::Entry::Prepare(part));
        }
        Ok(())
    }

    fn is_sealed(&self) -> Result<bool, String> {
        Ok(mvcc::leases(&*self.store.view()).map_err(fault)?.iter().any(|copy| copy.is_sealed))
    }

    fn on_end(&mut self, config: &Config, revision: Revision) -> Result<(), String> {
        let left = mvcc::leases(&*self.store.view()).map_err(fault)?;
        for lease in &left {
            let mut open = config.requests.iter().enumerate().filter(|(request, _)| self.open_vote(*request).is_some());
            if !open.any(|(_, request)| request.uses.contains(&lease.id)) {
                return Err(format!("U3: the end at {revision} skips the unused lease {}", lease.id.0));
            }
        }
        self.see(left.len() == 1, Situation::SkippedOne);
        self.see(left.len() == COPIES.len(), Situation::SkippedAll);
        let ended: Vec<_> = COPIES.into_iter().filter(|copy| left.iter().all(|lease| lease.id != copy.id)).collect();
        self.pending.extend((!ended.is_empty()).then(|| (revision, (end(&ended).encode(), None))));
        Ok(())
    }

    fn on_commit(&mut self, commands: &[Command], vote: &Vote, first: Revision) -> Result<(), String> {
        let is_end = |payload: &Bytes| matches!(Command::decode(payload.clone()), Ok(Command::LeaseStep(_)));
        if let Some((&at, _)) = self.pending.iter().find(|(_, (payload, _))| is_end(payload)) {
            self.see(true, if first < at { Situation::CommittedBelowEnd } else { Situation::CommittedAboveEnd });
        }
        if let [only] = commands {
            let evaluation = matches!(only, Command::Txn(_)).then(|| vote.evaluation.clone());
            self.pending.insert(first, (only.encode(), evaluation));
            return Ok(());
        }
        let requests = replay([&vote.evaluation], first).ok_or("U2: a refused batch commits")?;
        for (command, request) in commands.iter().zip(requests) {
            self.pending.extend(request.map(|it| (it.revision, (command.encode(), Some(it.evaluations[0].encode())))));
        }
        Ok(())
    }

    /// Checks U1 and U2, after the store has reported these changes to watches.
    fn check_serial(&mut self, reported: &[Change]) -> Result<(), String> {
        let (complete, mut expected) = (self.store.state().revision, Vec::new());
        let later = self.pending.split_off(&Revision(complete.0 + 1));
        for (revision, (payload, evaluation)) in std::mem::replace(&mut self.pending, later) {
            let command = Command::decode(payload).map_err(fault)?;
            let (serial, changes, _) = self.serial.execute(&stamped(command.clone(), revision))?;
            expected.extend(changes);
            let Some(evaluation) = evaluation else { continue };
            let evaluations = [Evaluation::decode(evaluation).map_err(fault)?];
            let found = cross_partition::build_response(&command, &evaluations, revision).map_err(fault)?.result;
            if found != serial.result {
                return Err(format!("U2: the response at {revision} is {found:?}, not {:?}", serial.result));
            }
        }
        if reported != expected {
            return Err(format!("U1: watches receive {reported:?}, not {expected:?}"));
        }
        let (found, expected) = (pairs_at(&self.store, complete)?, pairs_at(&self.serial, complete)?);
        if found == expected { Ok(()) } else { Err(format!("U1: revision {complete} has {found:?}, not {expected:?}")) }
    }
}

fn pairs_at(store: &Store, revision: Revision) -> Result<Vec<KeyValue>, String> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let view = Joined::new(vec![store.view()], revision).map_err(fault)?;
    Ok(mvcc::range(&view, &all).map_err(fault)?.result.kvs)
}

fn stamped(command: Command, revision: Revision) -> Command {
    Command::Stamped(Box::new(mvcc::Stamped { revision, rules: 0, command }))
}

const fn id_of(request: usize) -> TxnId {
    TxnId { node: NODE, number: request as u64 }
}

const fn request_of(work: &Work<usize>) -> usize {
    match work {
        Work::Write(_, request) => *request,
        Work::Prepare(part) => part.txn.id.number as usize,
    }
}

fn txn_of(request: usize) -> Txn {
    Txn::new(id_of(request), Revision(1), [PARTITION], CommitProtocol::Parallel, &[]).expect("one participant")
}

fn prepare(txn: Txn, commands: &[Command]) -> Prepare {
    let part = |command: &Command| match command {
        Command::LeaseStep(LeaseStep::End(copies)) => Part::ending(copies.clone()),
        _ => cross_partition::split(command, &|_, _| vec![PARTITION]).remove(&PARTITION).expect("the only part"),
    };
    let (parts, mut footprint): (Vec<_>, _) = (commands.iter().map(part).collect(), Footprint::default());
    for Footprint { shared, exclusive } in parts.iter().map(Part::footprint) {
        footprint.shared.extend(shared);
        footprint.exclusive.extend(exclusive);
    }
    let requests = (0..).zip(parts.iter().map(Part::encode)).collect();
    let batch = BatchPart { size: u8::try_from(parts.len()).expect("few requests"), is_padded: true, requests };
    let operations = if let [only] = &parts[..] { only.encode() } else { batch.encode() };
    Prepare { txn, footprint, operations, isolation: ::txn::Isolation::Locking }
}

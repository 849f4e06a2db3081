//! One host: a production replica with its model disk, and its transition for each input.
//!
//! Invariant: a transition depends only on the host and the input, so it can be cached. After each input the host is
//! normalized so that its state contains no time.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use base::{Ballot, GroupId, Index, Instant, Lsn, NodeId, ReplicaId};
use bytes::Bytes;
use kernel::{
    Body, Committed, Entry, EntryKind, Lapse, LogImage, Mark, Member, Membership, Message, Protocol, ReadDone, ReadId,
    Ready, Record, Replica,
};

use crate::config::{Config, Target};
use crate::coverage::{Situation, Situations};
use crate::disk::Disk;
use crate::hashing::{Hash128, Interner, hash128};
use crate::promises;

/// The constant time.
pub(crate) const NOW: Instant = Instant(60_000_000);
const HEARTBEAT: Duration = Duration::from_millis(100);
const ELECTION: Duration = Duration::from_millis(1000);
/// One byte more than an append carries beside another entry.
const LARGE_BYTES: usize = base::limits::APPEND_BYTES_MAX + 1;
/// A turn with more rounds than this indicates a livelock.
const ROUNDS_MAX: usize = 1000;

/// What travels between hosts.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Packet {
    Message(Message),
    /// A snapshot of the state machine up to `mark`, from the leader of `ballot`.
    Snapshot {
        from: ReplicaId,
        to: ReplicaId,
        ballot: Ballot,
        mark: Mark,
    },
}

impl Packet {
    pub(crate) const fn to(&self) -> u64 {
        match self {
            Self::Message(message) => message.to.0,
            Self::Snapshot { to, .. } => to.0,
        }
    }
}

/// Something that happens at a host.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Input {
    /// The packet with this number arrives. `Lapse::Silence`: long after the last message from the leader.
    Deliver(u32, Lapse),
    /// The election timeout passes at one that does not lead.
    Campaign,
    /// A leader has had no contact with a quorum for an election timeout.
    StepDown,
    Heartbeat,
    /// An offer to quiesce arrives, or all answers to one. They may be late, so this can happen in any state.
    Quiesce,
    /// The node wakes its quiesced replica.
    Wake,
    HandoverExpires,
    /// The oldest batch becomes durable.
    Persist,
    /// Power fails, and this many of the records that are not yet durable survive. The replica starts again at once.
    Crash {
        kept: u8,
    },
    Propose {
        value: u8,
    },
    Read {
        id: u8,
    },
    Change,
    Transfer {
        to: u64,
    },
    /// The state machine becomes durable and the log before it is discarded.
    Compact,
    /// A request for a snapshot arrives. It may be late, so this can happen in any state.
    RequestSnapshot {
        from: u64,
    },
}

/// A committed entry was handed out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HandedOut {
    pub(crate) index: Index,
    pub(crate) origin: Ballot,
    pub(crate) kind: EntryKind,
    pub(crate) payload: Hash128,
    pub(crate) effective: bool,
    /// The ballot of the replica that hands it out.
    pub(crate) by: Ballot,
    /// The membership that must hold it, if no replica has handed it out before: a leader's latest one, or for a
    /// follower the one at the entry.
    pub(crate) decided_under: Membership,
    pub(crate) is_by_leader: bool,
}

/// An observation for the invariant checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    Led(Ballot),
    HandedOut(HandedOut),
    Read(ReadDone),
    Restarted,
}

/// A host.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Host {
    /// The ID of its replica.
    pub(crate) number: u64,
    node: NodeId,
    pub(crate) replica: Replica,
    pub(crate) disk: Disk,
    incarnation: u64,
}

/// What an input led to.
#[derive(Clone, Debug)]
pub(crate) struct Transition {
    pub(crate) host: Host,
    pub(crate) sent: Vec<Packet>,
    pub(crate) events: Vec<Event>,
    pub(crate) situations: Situations,
    /// The highest round mentioned.
    pub(crate) round: u64,
    /// The violated invariant, if any.
    pub(crate) violation: Option<String>,
}

fn member(number: &u64) -> Member {
    Member { replica: ReplicaId(*number), node: NodeId(*number) }
}

fn members(numbers: &[u64]) -> Vec<Member> {
    numbers.iter().map(member).collect()
}

impl Host {
    /// Host `number` before anything happened.
    pub(crate) fn new(config: &Config, number: u64) -> Self {
        let mut disk = Disk::default();
        if !config.non_members.contains(&number) {
            let all: Vec<u64> = config.voters.iter().chain(&config.learners).copied().collect();
            let mut membership = Membership::initial(&members(&all));
            membership.learners = config.learners.iter().map(|learner| ReplicaId(*learner)).collect();
            membership.voters.retain(|voter| !membership.learners.contains(voter));
            disk.flushed.membership = membership.into();
        }
        Self::with_disk(config, number, NodeId(number), disk)
    }

    /// A new replica that knows no membership yet.
    pub(crate) fn empty(config: &Config, replica: ReplicaId, node: NodeId) -> Self {
        Self::with_disk(config, replica.0, node, Disk::default())
    }

    fn with_disk(config: &Config, number: u64, node: NodeId, disk: Disk) -> Self {
        let mut replica = start(config, number, node, 0, &disk).expect("an empty disk is valid");
        while replica.has_ready() {
            drop(replica.ready(Lsn(1)));
        }
        replica.assume(NOW, Lapse::Nothing);
        Self { number, node, replica, disk, incarnation: 0 }
    }

    pub(crate) const fn id(&self) -> ReplicaId {
        ReplicaId(self.number)
    }

    /// The ballot led, if any.
    pub(crate) fn leads(&self) -> Option<Ballot> {
        self.replica.is_leader().then(|| self.replica.status().ballot)
    }

    /// What `input` does.
    pub(crate) fn step(&self, config: &Config, packets: &Interner<Packet>, input: Input) -> Transition {
        self.turn(config, |turn| turn.perform(packets, input))
    }

    /// What a direct call of the replica does.
    pub(crate) fn call(&self, config: &Config, call: impl FnOnce(&mut Replica)) -> Transition {
        self.turn(config, |turn| call(&mut turn.transition.host.replica))
    }

    fn turn(&self, config: &Config, begin: impl FnOnce(&mut Turn)) -> Transition {
        let transition = Transition {
            host: self.clone(),
            sent: Vec::new(),
            events: Vec::new(),
            situations: Situations::default(),
            round: 0,
            violation: None,
        };
        let mut turn = Turn { config, lsn: Lsn(self.disk.batches()), led: self.leads(), transition };
        let result = catch_unwind(AssertUnwindSafe(|| turn.run(begin)));
        let mut transition = turn.transition;
        if let Err(panic) = result {
            let message = panic.downcast_ref::<String>().cloned();
            let message = message.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default();
            transition.violation.get_or_insert(format!("host {} panicked: {message}", self.number));
        }
        transition
    }
}

fn start(config: &Config, number: u64, node: NodeId, incarnation: u64, disk: &Disk) -> Result<Replica, base::Fault> {
    // The seed names reads a follower forwards; elsewhere it would only tell equal states apart.
    let seed = if config.bounds.reads > 0 { number * 100 + incarnation } else { 0 };
    let kernel_config = kernel::Config {
        group: GroupId(1),
        node,
        replica: ReplicaId(number),
        protocol: config.protocol,
        heartbeat_interval: HEARTBEAT,
        election_timeout: ELECTION,
        seed,
        leader_priority: 0,
    };
    let mut replica = Replica::new(kernel_config, disk.recover(), NOW)?;
    replica.set_damaged(config.starts_damaged && config.is_crash_prone(number));
    if config.conditional_commits {
        replica.enable_conditional_commits();
    }
    Ok(replica)
}

/// Whether a batch must be durable as a whole or not at all: Paxos-Raft moves its accepted ballot with its log. Of the
/// others each record is independent.
pub(crate) const fn needs_atomic_batches(protocol: Protocol) -> bool {
    match protocol {
        Protocol::PaxosRaft => true,
        Protocol::Raft | Protocol::MultiPaxos | Protocol::Zab => false,
    }
}

/// The payload of command `value`.
fn payload(config: &Config, value: u8) -> Bytes {
    let mut bytes = vec![0; if config.large_commands { LARGE_BYTES } else { 1 }];
    bytes[0] = value;
    bytes.into()
}

/// A transition being computed.
struct Turn<'a> {
    config: &'a Config,
    /// Number of the last batch written.
    lsn: Lsn,
    /// The ballot that was led last.
    led: Option<Ballot>,
    transition: Transition,
}

impl Turn<'_> {
    fn run(&mut self, begin: impl FnOnce(&mut Self)) {
        begin(self);
        self.settle();
        let replica = &mut self.transition.host.replica;
        replica.assume(NOW, Lapse::Nothing);
        replica.check();
        let status = replica.status();
        self.transition.round = self.transition.round.max(status.ballot.round);
        if replica.has_lost_entries() {
            self.violation("believes that it has lost entries".to_owned());
        }
        if status.suspicious > 0 {
            self.violation("received a message that no correct replica sends".to_owned());
        }
    }

    fn violation(&mut self, what: String) {
        let number = self.transition.host.number;
        self.transition.violation.get_or_insert(format!("host {number} {what}"));
    }

    fn tick(&mut self, lapse: Lapse) {
        let replica = &mut self.transition.host.replica;
        replica.assume(NOW, lapse);
        replica.tick(NOW);
    }

    fn deliver(&mut self, packet: &Packet, lapse: Lapse) {
        let Host { replica, disk, .. } = &mut self.transition.host;
        match packet {
            Packet::Message(message) => {
                replica.assume(NOW, lapse);
                replica.step(NOW, message.clone());
            }
            Packet::Snapshot { ballot, mark, .. } => {
                let wanted = replica.wants_snapshot(mark);
                self.transition.situations.add(if wanted {
                    Situation::SnapshotInstalled
                } else {
                    Situation::SnapshotRefused
                });
                if wanted {
                    let is_rewound = mark.position.index < replica.commit_index();
                    self.transition.situations.add_if(disk.lacks_state && is_rewound, Situation::RepairedBehindCommit);
                    let mark = replica.mark_to_install(mark.clone());
                    let replay = replica.replay_after(&mark);
                    self.transition.situations.add_if(replay.is_some(), Situation::RepairedWithReplay);
                    let stored = if replay.is_some() { replica.mark() } else { &mark };
                    disk.flushed = replica.mark_to_install(stored.clone());
                    disk.lacks_state = false;
                    replica.snapshot_installed(NOW, *ballot, mark);
                }
            }
        }
    }

    fn perform(&mut self, packets: &Interner<Packet>, input: Input) {
        let Host { number, replica, disk, .. } = &mut self.transition.host;
        match input {
            Input::Deliver(packet, lapse) => self.deliver(packets.get(packet), lapse),
            Input::Campaign => {
                self.tick(Lapse::Election);
                if !self.config.pre_votes {
                    self.assume_pre_vote();
                }
            }
            Input::StepDown => {
                self.tick(Lapse::Election);
                self.transition.situations.add_if(!self.transition.host.replica.is_leader(), Situation::SteppedDown);
            }
            Input::Heartbeat => {
                self.tick(Lapse::Heartbeat);
                self.transition.situations.add(Situation::Heartbeat);
            }
            Input::Quiesce => self.quiesce(),
            Input::Wake => replica.wake(NOW, |_| NOW),
            Input::HandoverExpires => {
                self.tick(Lapse::Transfer);
                self.transition.situations.add(Situation::HandoverExpired);
            }
            Input::Persist => {
                if let Some(proof) = disk.sync(Lsn(1)) {
                    replica.persisted(NOW, proof);
                }
            }
            Input::Crash { kept } => self.crash(usize::from(kept)),
            Input::Propose { value } => {
                let _ = replica.propose(NOW, payload(self.config, value));
            }
            Input::Read { id } => {
                let id = ReadId(u64::from(id));
                if let Err(refusal) = replica.read(NOW, id) {
                    self.transition.situations.add(Situation::ReadRefused);
                    self.transition.events.push(Event::Read(ReadDone { id, at: Err(refusal) }));
                }
            }
            Input::Change => {
                let Target { voters, learners } = &self.config.target;
                let base = replica.membership().index;
                let _ = replica.change_membership(NOW, base, &members(voters), &members(learners));
            }
            Input::Transfer { to } if to != *number => {
                let _ = replica.transfer_leadership(NOW, ReplicaId(to));
            }
            Input::Transfer { .. } => {}
            Input::RequestSnapshot { from } => replica.snapshot_requested(NOW, ReplicaId(from)),
            Input::Compact => {
                disk.flushed = replica.mark().clone();
                if replica.compact(disk.flushed.position.index) && replica.has_ready() {
                    self.transition.situations.add(Situation::Compacted);
                }
            }
        }
    }

    fn quiesce(&mut self) {
        let replica = &mut self.transition.host.replica;
        let (ballot, commit) = (replica.ballot(), replica.commit_index());
        replica.quiesce(NOW, ballot, commit);
        for node in self.config.hosts() {
            replica.follower_quiesced(NOW, NodeId(node), ballot, commit);
        }
        replica.maybe_quiesce_leader(|_| false);
        let situation = if replica.is_leader() { Situation::LeaderQuiesced } else { Situation::FollowerQuiesced };
        self.transition.situations.add_if(replica.is_quiesced(), situation);
    }

    /// Grants every pre-vote that was just asked for.
    fn assume_pre_vote(&mut self) {
        let replica = &mut self.transition.host.replica;
        if replica.role() != kernel::Role::PreCandidate {
            return;
        }
        // Nothing is written before a campaign, so what is sent are the requests.
        let requested = replica.ready(self.lsn.next()).messages;
        for Message { group, protocol, from, to, ballot, body } in requested {
            if matches!(body, Body::PreVote { .. }) {
                let body = Body::PreVoteReply { granted: true, promised: Ballot::ZERO };
                replica.step(NOW, Message { group, protocol, from: to, to: from, ballot, body });
            }
        }
    }

    fn crash(&mut self, kept: usize) {
        let host = &mut self.transition.host;
        let before = host.disk.durable.clone();
        let atomic = needs_atomic_batches(self.config.protocol);
        let unsynced = host.disk.unsynced(atomic);
        let lost = host.disk.crash(kept, atomic);
        let promised =
            |record: &Record| matches!(record, Record::HardState { promised, .. } if *promised > before.promised);
        let situations = &mut self.transition.situations;
        situations.add_if(lost.iter().any(promised), Situation::LostPromise);
        situations.add_if(lost.iter().any(|record| matches!(record, Record::Append(_))), Situation::LostEntries);
        situations.add_if(!atomic && kept > 0 && kept < unsynced, Situation::Torn);
        situations.add_if(lost.is_empty(), Situation::Restarted);
        host.incarnation += u64::from(self.config.bounds.reads > 0);
        host.disk.lacks_state |= self.config.crashes_lose_state;
        if self.config.crashes_lose_marks {
            host.disk.flushed = Mark::without_state(None, host.replica.replica_id(), host.disk.durable.base);
        }
        self.lsn = Lsn(0);
        self.led = None;
        self.transition.events.push(Event::Restarted);
        match start(self.config, host.number, host.node, host.incarnation, &host.disk) {
            Ok(replica) => host.replica = replica,
            Err(fault) => self.violation(format!("does not start: {fault}")),
        }
    }

    /// Ends turns until the replica wants nothing more.
    fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.notice_leadership();
            let replica = &mut self.transition.host.replica;
            if !replica.has_ready() {
                return;
            }
            let ready = replica.ready(self.lsn.next());
            self.perform_ready(ready);
            let is_slow = self.config.slow_disks && self.config.is_crash_prone(self.transition.host.number);
            while !is_slow && let Some(proof) = self.transition.host.disk.sync(self.lsn) {
                self.transition.host.replica.persisted(NOW, proof);
            }
        }
        self.violation("never becomes idle".to_owned());
    }

    fn notice_leadership(&mut self) {
        let leads = self.transition.host.leads();
        if let Some(ballot) = leads.filter(|_| leads != self.led) {
            self.transition.situations.add(Situation::Elected);
            let disk = &self.transition.host.disk;
            self.transition.situations.add_if(disk.lacks_state, Situation::LedWithoutState);
            let has_lost_mark = disk.flushed.position.index.0 > 0 && disk.flushed.membership.nodes.is_empty();
            self.transition.situations.add_if(has_lost_mark, Situation::LedWithFetchedMark);
            self.transition.events.push(Event::Led(ballot));
            self.led = leads;
        }
    }

    fn perform_ready(&mut self, ready: Ready) {
        if !ready.records.is_empty() {
            let mut written = self.transition.host.disk.written();
            for record in &ready.records {
                notice_record(&mut self.transition.situations, &written, record);
                written.apply(record);
            }
            self.transition.host.disk.write(ready.records);
            self.lsn = self.lsn.next();
        }
        for message in ready.messages {
            let host = &self.transition.host;
            if let Some(what) = promises::broken_promise(&host.disk, host.replica.commit_index(), &message) {
                self.transition.violation.get_or_insert(what);
            }
            notice_message(&mut self.transition.situations, &message);
            self.transition.round = self.transition.round.max(message.ballot.round);
            self.transition.sent.push(Packet::Message(message));
        }
        if self.transition.host.disk.lacks_state && !(ready.committed.is_empty() && ready.snapshots_to_send.is_empty())
        {
            self.violation("uses a state machine that it has lost (I12)".to_owned());
        }
        for committed in &ready.committed {
            committed.entries.iter().for_each(|entry| self.hand_out(entry, committed));
        }
        let Host { number, replica, disk, .. } = &mut self.transition.host;
        if !ready.committed.is_empty() {
            replica.applied(replica.mark().position.index);
        }
        for load in ready.loads {
            let entries = disk.written().log.range(load.from..load.until).map(|(_, entry)| entry.clone()).collect();
            replica.loaded(NOW, load.to, entries);
        }
        for to in ready.snapshots_to_send {
            let (ballot, mark) = (replica.status().ballot, replica.mark().clone());
            self.transition.sent.push(Packet::Snapshot { from: ReplicaId(*number), to, ballot, mark });
        }
        for done in ready.reads {
            self.transition.situations.add(if done.at.is_ok() {
                Situation::ReadConfirmed
            } else {
                Situation::ReadRefused
            });
            self.transition.events.push(Event::Read(done));
        }
        self.transition.situations.add_if(self.transition.host.replica.status().removed.is_some(), Situation::Removed);
    }

    fn hand_out(&mut self, entry: &Entry, &Committed { effective, ref membership, .. }: &Committed) {
        let replica = &self.transition.host.replica;
        let by = replica.status().ballot;
        let is_by_leader = replica.is_leader();
        // A leader steps down as soon as it has committed its own removal.
        let is_own_ballot = by.node == self.transition.host.node;
        let decided_under = if is_own_ballot { replica.membership() } else { membership }.clone();
        let situations = &mut self.transition.situations;
        situations.add(Situation::Committed);
        situations.add_if(is_by_leader && entry.origin < by, Situation::OldCommitted);
        situations.add_if(!effective, Situation::FailedOriginCheck);
        if entry.kind == EntryKind::Config && effective {
            let joint = replica.membership().is_joint() && replica.membership().index == entry.index;
            situations.add(if joint { Situation::JointEntered } else { Situation::JointLeft });
        }
        self.transition.events.push(Event::HandedOut(HandedOut {
            index: entry.index,
            origin: entry.origin,
            kind: entry.kind,
            payload: hash128(&entry.payload),
            effective,
            by,
            decided_under,
            is_by_leader,
        }));
    }
}

fn notice_record(situations: &mut Situations, written: &LogImage, record: &Record) {
    match record {
        Record::Truncate { .. } => situations.add(Situation::Truncated),
        Record::Append(entries) => {
            let overwrites = entries.iter().any(|entry| written.log.contains_key(&entry.index));
            situations.add_if(overwrites, Situation::Overwritten);
        }
        Record::HardState { .. } | Record::Compact { .. } => {}
    }
}

fn notice_message(situations: &mut Situations, message: &Message) {
    match &message.body {
        Body::ElectReply { granted: false, .. } | Body::PreVoteReply { granted: false, .. } => {
            situations.add(Situation::VoteRefused);
        }
        Body::AppendReply { ok: false, .. } => situations.add(Situation::AppendRejected),
        Body::TimeoutNow { .. } => situations.add(Situation::HandedOver),
        Body::ElectReply { granted: true, .. }
        | Body::PreVoteReply { granted: true, .. }
        | Body::AppendReply { ok: true, .. }
        | Body::PreVote { .. }
        | Body::Elect { .. }
        | Body::FetchLog { .. }
        | Body::FetchLogReply { .. }
        | Body::Append { .. }
        | Body::ReadIndex { .. }
        | Body::ReadIndexReply { .. }
        | Body::SnapshotInstalled { .. }
        | Body::FetchMark { .. }
        | Body::FetchMarkReply { .. }
        | Body::Reminder { .. }
        | Body::Removed { .. } => {}
    }
}

//! The logs that a cluster of release 0.5 leaves when all its members stop while transactions hold locks.
//!
//! No node writes such entries any more, so they are drawn here. Each group has had one leader. A majority of its
//! replicas has the committed entries, and each has some prefix of the others.
//!
//! Invariant: an entry of a transaction exists only if those that it depends on are committed, as in the protocols.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{Ballot, ClusterVersion, Fault, GroupId, Index, NodeId, Prng, Revision};
use bytes::Bytes;
use kernel::{EntryKind, Protocol, Record};
use mvcc::cross_partition::{Part, decide, split};
use mvcc::{Command, Engine as _, MemEngine, Op, Put};
use txn::{Attempt, CommitProtocol, Entry, Isolation, Outcome, Prepare, Txn, TxnId, Vote};

use crate::config::Config;
use crate::machine::{founded_by, store};
use crate::random::{between, pick, shuffle, stream};
use crate::routes::Routes;
use crate::workload::{KEYS_MAX, key_bytes};

/// The last version whose transactions took locks.
const VERSION: ClusterVersion = ClusterVersion(5);
/// The transactions of a run: two for each commit protocol.
const TRANSACTIONS: u64 = 6;
/// The uncommitted prepares have revisions above this one, and the committed ones below.
const UNCOMMITTED_AFTER: i64 = 50;
const RESERVED: Revision = Revision(100);
/// The format version and the replaced index, which precede the membership in the first entry of a log.
const FOUNDING_PREFIX: [u8; 2] = [1, 0];

/// A transaction that has entries in the logs. Its client has received no response.
pub(crate) struct StoredTxn {
    pub(crate) id: TxnId,
    pub(crate) command: Command,
    /// Its operations, by participant.
    pub(crate) parts: BTreeMap<GroupId, Bytes>,
    /// Whether the committed entries already decide that it commits.
    pub(crate) must_commit: bool,
}

/// The logs of all founders.
#[derive(Default)]
pub(crate) struct StoredLogs {
    pub(crate) transactions: Vec<StoredTxn>,
    /// The longest log of each group, which is that of its leader.
    pub(crate) entries: BTreeMap<GroupId, Vec<kernel::Entry>>,
    /// The records of each node.
    pub(crate) records: BTreeMap<NodeId, Vec<(GroupId, Vec<Record>)>>,
}

impl StoredLogs {
    /// Derives the logs from the seed.
    pub(crate) fn draw(config: &Config) -> Self {
        let routes = Routes::new(config);
        let mut draw = Draw { prng: stream(config.seed, 114), routes, commands: BTreeMap::new(), revision: 1 };
        for group in config.groups() {
            draw.append(group, Durability::Committed, Command::ClusterVersion(VERSION).encode());
        }
        draw.append(GroupId::META, Durability::Committed, Command::ReserveRevisions(RESERVED).encode());
        // The transactions hold their locks at the same time, so each has its own keys.
        let mut keys: Vec<u64> = (0..KEYS_MAX).collect();
        shuffle(&mut draw.prng, &mut keys);
        let mut logs = Self::default();
        for (number, keys) in (1..=TRANSACTIONS).zip(keys.chunks(3)) {
            let id = TxnId { node: NodeId(between(&mut draw.prng, 1, config.nodes)), number };
            let protocol = CommitProtocol::ALL[number as usize % CommitProtocol::ALL.len()];
            logs.transactions.extend(draw.transaction(id, protocol, keys));
        }
        for (group, commands) in draw.commands {
            logs.replicate(&mut draw.prng, config, group, commands);
        }
        logs
    }

    /// Whether a command is in one of the logs.
    pub(crate) fn contains(&self, payload: &Bytes) -> bool {
        self.entries.values().flatten().any(|entry| entry.payload == *payload)
    }

    fn replicate(&mut self, prng: &mut Prng, config: &Config, group: GroupId, commands: Commands) {
        let mut voters = config.founders(group);
        let mut founding = FOUNDING_PREFIX.to_vec();
        kernel::wire::encode_membership(&founded_by(voters.clone()), &mut founding);
        shuffle(prng, &mut voters);
        let ballot = Ballot::new(1, voters[0]);
        let entry = |index, kind, payload| kernel::Entry { index, stamp: ballot, origin: ballot, kind, payload };
        let mut entries = vec![entry(Index(1), EntryKind::EpochStart, founding.into())];
        let committed = 1 + commands.committed.len() as u64;
        for (payload, index) in commands.committed.into_iter().chain(commands.uncommitted).zip(2..) {
            entries.push(entry(Index(index), EntryKind::Command, payload));
        }
        let accepted = if config.protocol == Protocol::PaxosRaft { ballot } else { Ballot::ZERO };
        let appended = entries.len() as u64;
        for (nth, node) in voters.iter().enumerate() {
            let last = match nth {
                0 => appended,
                _ if 2 * nth <= voters.len() => between(prng, committed, appended),
                _ => between(prng, 1, appended),
            };
            let commit = Index(between(prng, 0, committed.min(last)));
            let log = Record::Append(entries[..last as usize].to_vec().into());
            let records = vec![log, Record::HardState { promised: ballot, accepted, commit }];
            self.records.entry(*node).or_default().push((group, records));
        }
        self.entries.insert(group, entries);
    }
}

/// How far an entry got before the members stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Missing,
    /// The leader has it. Any number of the others may have it too, so the next leader may commit it.
    Uncommitted,
    Committed,
}

/// The step of its protocol that a transaction had reached. The entries of the earlier steps are committed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Prepare,
    Accept,
    Finish,
}

/// The commands of one group.
#[derive(Default)]
struct Commands {
    committed: Vec<Bytes>,
    uncommitted: Vec<Bytes>,
}

/// The state of drawing the commands.
struct Draw {
    prng: Prng,
    routes: Routes,
    commands: BTreeMap<GroupId, Commands>,
    /// Counts the prepares.
    revision: i64,
}

impl Draw {
    /// Appends the entries of a transaction that puts these keys, unless they are all in one partition.
    fn transaction(&mut self, id: TxnId, protocol: CommitProtocol, keys: &[u64]) -> Option<StoredTxn> {
        let value = Bytes::from(format!("stored {id}"));
        let put = |key: &u64| Op::Put(Put { key: key_bytes(*key).into(), value: value.clone(), ..Put::default() });
        let command = Command::Txn(mvcc::Txn { success: keys.iter().map(put).collect(), ..mvcc::Txn::default() });
        let parts = split(&command, &|span, _| self.routes.groups_in(span));
        if parts.len() < 2 {
            return None;
        }
        let partitions: Vec<GroupId> = self.routes.partitions().collect();
        let txn = Txn::new(id, Revision(1), parts.keys().copied(), protocol, &partitions).expect("few participants");
        let reached = *pick(&mut self.prng, &[Step::Prepare, Step::Prepare, Step::Accept, Step::Finish]);
        let mut votes = Vec::new();
        let mut is_prepared = true;
        for (group, part) in &parts {
            let durability = self.durability(Step::Prepare, reached);
            is_prepared &= durability == Durability::Committed;
            votes.push(self.prepare(*group, durability, &txn, part));
        }
        let revision = votes.iter().map(|vote| vote.revision).max().expect("two participants");
        let outcome = Outcome::Committed { revision, branch: decide(votes.iter()).expect("puts cannot fail") };
        let mut accepted = BTreeSet::new();
        for group in txn.acceptors() {
            let durability = self.durability(Step::Accept, reached);
            accepted.extend((durability == Durability::Committed).then_some(*group));
            self.append(*group, durability, encode(Entry::Accept(txn.clone(), Attempt::FIRST, outcome.clone(), false)));
        }
        for group in txn.participants() {
            let durability = self.durability(Step::Finish, reached);
            self.append(*group, durability, encode(Entry::Finish(txn.clone(), outcome.clone())));
        }
        let must_commit = is_prepared && (txn.acceptors().is_empty() || 2 * accepted.len() > txn.acceptors().len());
        let parts = parts.iter().map(|(group, part)| (*group, part.encode())).collect();
        Some(StoredTxn { id, command, parts, must_commit })
    }

    /// Appends a prepare, and returns the vote that it has if it is applied.
    fn prepare(&mut self, group: GroupId, durability: Durability, txn: &Txn, part: &Part) -> Vote {
        self.revision += 1;
        let offset = if durability == Durability::Committed { 0 } else { UNCOMMITTED_AFTER };
        let (footprint, operations) = (part.footprint(), part.encode());
        let prepare = Prepare { txn: txn.clone(), footprint, operations, isolation: Isolation::Locking };
        let payload = mvcc::stamp(&encode(Entry::Prepare(prepare)), Revision(self.revision + offset));
        self.append(group, durability, payload.clone());
        vote_on(group, &payload).expect("the engine in memory does not fail")
    }

    fn durability(&mut self, step: Step, reached: Step) -> Durability {
        use Durability::{Committed, Missing, Uncommitted};
        match step.cmp(&reached) {
            std::cmp::Ordering::Less => Committed,
            std::cmp::Ordering::Equal => *pick(&mut self.prng, &[Missing, Uncommitted, Uncommitted, Committed]),
            std::cmp::Ordering::Greater => Missing,
        }
    }

    fn append(&mut self, group: GroupId, durability: Durability, payload: Bytes) {
        let commands = self.commands.entry(group).or_default();
        match durability {
            Durability::Missing => {}
            Durability::Uncommitted => commands.uncommitted.push(payload),
            Durability::Committed => commands.committed.push(payload),
        }
    }
}

fn encode(entry: Entry) -> Bytes {
    Command::Transaction(entry).encode()
}

/// The vote on a prepare whose keys nobody has written.
fn vote_on(group: GroupId, prepare: &Bytes) -> Result<Vote, Fault> {
    let store = store(&Arc::new(MemEngine::new()), group);
    let mut state = mvcc::Machine::open(&store)?;
    let mut apply = state.begin(store.view())?;
    apply.command(&Command::ClusterVersion(VERSION).encode(), false)?;
    apply.command(prepare, false)?;
    let record = apply.take_txn_steps().pop().and_then(|step| step.record);
    Ok(record.and_then(|record| record.vote.clone()).expect("a prepare with locks votes at once"))
}

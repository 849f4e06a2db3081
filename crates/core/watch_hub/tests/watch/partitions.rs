//! Several stores that share revisions, a hub over them, and clients that watch one, some or all; every step is drawn
//! from a seed. Partitions lag behind each other, and stall for a while.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::{
    Change, Command, Compact, DeleteRange, Engine, EventCache, EventPage, GroupEngine, Machine, MemEngine, Put, Space,
    State,
};
use watch_hub::{Create, Hub, PageRead, Query, Source, StreamId};

use crate::clients::Seen;
use crate::record::{Record, Truth};
use crate::world::{Store, World};

const PARTITIONS: u64 = 3;
const STEPS: u64 = 300;

/// The partition of a key: keys with the same first letter are colocated.
fn partition_of(key: &[u8]) -> GroupId {
    GroupId(1 + u64::from(key.first().copied().unwrap_or(b'a') - b'a'))
}

/// What a range of keys needs.
fn source_of(key: &[u8], range_end: &[u8]) -> Source {
    let is_inside =
        range_end.is_empty() || (range_end.len() == 1 && key.first().map(|first| first + 1) == Some(range_end[0]));
    match (key, range_end) {
        (b"a", b"c") => Source::Several([1, 2].map(GroupId).into()),
        (b"b", b"\0") => Source::Several([2, 3].map(GroupId).into()),
        _ if is_inside && !key.is_empty() => Source::Partition(partition_of(key)),
        _ => Source::All,
    }
}

/// A partition: what is decided there, and the store that applies it later.
struct Partition {
    group: GroupId,
    engine: GroupEngine<MemEngine>,
    machine: Machine,
    /// Entries that are not applied, with the revisions they bring.
    log: VecDeque<(Option<Revision>, Bytes)>,
    is_stalled: bool,
    changes: Vec<Change>,
}

/// A step in flight to the hub.
struct Batch {
    group: GroupId,
    before: Revision,
    after: Revision,
    changes: Option<Vec<Arc<Change>>>,
}

pub(crate) struct Partitions {
    partitions: Vec<Partition>,
    /// The last revision that the revision oracle issued.
    clock: Revision,
    mail: VecDeque<Batch>,
    /// Queries in flight, with the oracle's revision.
    queries: Vec<(Query, Revision)>,
    event_cache: EventCache,
}

impl Partitions {
    fn state(&self, source: &Source) -> State {
        let stores = self.partitions.iter().filter(|partition| source.contains(partition.group));
        let states: Vec<_> = stores.map(|partition| partition.machine.state()).collect();
        let revision = states.iter().map(|state| state.revision).max().unwrap();
        let compacted = states.iter().map(|state| state.compacted).max().unwrap();
        State { revision, compacted, ..State::FRESH }
    }
}

impl Store for Partitions {
    fn create(&self, hub: &mut Hub, stream: StreamId, create: &Create) {
        let source = source_of(&create.key, &create.range_end);
        let state = self.state(&source);
        // A watch over several partitions starts at the oracle's revision, which no single store knows.
        let now = if source.is_merged() { self.clock } else { state.revision };
        hub.create_in(&source, stream, create, &state, now);
    }

    fn applied(&self) -> Revision {
        self.state(&Source::All).revision
    }

    fn decided(&self) -> Revision {
        self.clock
    }

    fn page(&self, read: &PageRead) -> Result<EventPage, Revision> {
        let stores = self.partitions.iter().filter(|partition| read.source.contains(partition.group));
        read.read_joined(stores.map(|partition| partition.engine.view()).collect(), &self.event_cache).unwrap()
    }
}

impl World<Partitions> {
    pub(crate) fn partitions(seed: u64) -> Self {
        let shared = Arc::new(MemEngine::new());
        let partition = |group| {
            let engine = GroupEngine::new(Arc::clone(&shared), Space::of(group).unwrap());
            let machine = Machine::open(&engine).unwrap();
            Partition { group, engine, machine, log: VecDeque::new(), is_stalled: false, changes: Vec::new() }
        };
        let partitions = (1..=PARTITIONS).map(GroupId).map(partition).collect();
        let (mail, queries, event_cache) = Default::default();
        let store = Partitions { partitions, clock: Revision(1), mail, queries, event_cache };
        Self::over(store, Hub::over_partitions, seed)
    }

    /// Runs to the end, where everybody has taken everything.
    pub(crate) fn run(mut self, seen: &mut Seen) -> (Truth, Vec<Record>) {
        for _ in 0..STEPS {
            self.step(seen);
        }
        self.settle(seen);
        (self.truth(), self.clients.records)
    }

    /// What really happened, in the order of revisions.
    fn truth(&self) -> Truth {
        let mut by_revision: BTreeMap<Revision, Vec<&Change>> = BTreeMap::new();
        for change in self.store.partitions.iter().flat_map(|partition| &partition.changes) {
            by_revision.entry(change.revision).or_default().push(change);
        }
        let floor = self.store.partitions.iter().map(|partition| partition.machine.state().compacted).max();
        let mut truth = Truth { floor: floor.unwrap(), ..Truth::default() };
        for (revision, parts) in by_revision {
            truth.add(&Change { revision, events: parts.iter().flat_map(|part| part.events.clone()).collect() });
        }
        truth
    }

    fn some_partition(&mut self) -> usize {
        self.prng.below(PARTITIONS) as usize
    }

    fn step(&mut self, seen: &mut Seen) {
        self.now = self.now + Duration::from_millis(1 + self.prng.below(4));
        match self.prng.below(30) {
            0..7 => self.write(),
            7..13 => self.apply(),
            13..17 => self.deliver(seen),
            17..20 => self.complete_query(seen),
            20 => self.stall(),
            21..23 => self.join(),
            23..26 => self.create(seen),
            26 => self.request(),
            27 => self.hub.tick(self.now),
            28 => self.read(seen),
            _ => self.leave(seen),
        }
        self.take(seen);
        while let Some(query) = self.hub.next_query() {
            self.store.queries.push((query, self.store.clock));
        }
        self.hub.take_woken();
    }

    fn stall(&mut self) {
        let at = self.some_partition();
        self.store.partitions[at].is_stalled = !self.store.partitions[at].is_stalled;
    }

    /// Something is decided, in one partition or in several at one revision.
    fn write(&mut self) {
        if self.chance(12) {
            let revision = Revision((self.store.clock.0 - self.prng.below(25) as i64).max(1));
            let compact = Command::Compact(Compact { revision }).encode();
            self.store.partitions.iter_mut().for_each(|partition| partition.log.push_back((None, compact.clone())));
            return;
        }
        // Some revisions are never used.
        self.store.clock.0 += 1 + self.prng.below(2) as i64;
        let first = self.some_partition();
        let count = if self.chance(4) { 1 + self.some_partition() } else { 1 };
        for at in (first..first + count).map(|at| at % PARTITIONS as usize) {
            let key = Bytes::from(format!("{}{}", char::from(b'a' + at as u8), self.prng.below(3)));
            let command = if self.chance(5) {
                Command::DeleteRange(DeleteRange { key, ..DeleteRange::default() })
            } else {
                let value = vec![b'v'; self.prng.below(40) as usize];
                Command::Put(Put { key, value: value.into(), ..Put::default() })
            };
            let entry = mvcc::stamp(&command.encode(), self.store.clock);
            self.store.partitions[at].log.push_back((Some(self.store.clock), entry));
        }
    }

    /// A partition applies some of what is decided there, as one batch.
    fn apply(&mut self) {
        let at = self.some_partition();
        let count = 1 + self.prng.below(4) as usize;
        if !self.store.partitions[at].is_stalled {
            let batch = self.store.partitions[at].apply(count);
            self.publish(batch);
        }
    }

    /// What no watch needs is not passed on.
    fn publish(&mut self, batch: Batch) {
        if self.hub.sources().any(|source| source.contains(batch.group)) {
            self.store.mail.push_back(batch);
        }
    }

    /// Brings a batch to the hub; now and then it gets lost, or loses what is in it.
    fn deliver(&mut self, seen: &mut Seen) {
        let Some(batch) = self.store.mail.pop_front() else { return };
        // A host says that it dropped something, at the latest with what comes after it.
        let is_followed = self.store.mail.iter().any(|later| later.group == batch.group);
        let changes = match self.prng.below(30) {
            0 if is_followed => return seen.lost += 1,
            1 => None,
            _ => batch.changes.as_deref(),
        };
        seen.lost += u64::from(changes.is_none());
        let slow = self.hub.counts().slow_watchers;
        self.hub.applied_in(batch.group, batch.before, batch.after, changes);
        seen.fell_behind += u64::from(self.hub.counts().slow_watchers > slow);
    }

    /// Answers one of the questions, if its partitions have applied as much; sometimes nobody could tell.
    fn complete_query(&mut self, seen: &mut Seen) {
        if self.store.queries.is_empty() {
            return;
        }
        let at = self.prng.below(self.store.queries.len() as u64) as usize;
        let (query, revision) = &self.store.queries[at];
        let all: Vec<_> = self.store.partitions.iter().map(|partition| partition.group).collect();
        let groups = query.groups(&all);
        let concerned = self.store.partitions.iter().filter(|partition| groups.contains(&partition.group));
        let is_settled = concerned.into_iter().all(|partition| partition.has_applied(*revision));
        let settled = is_settled.then_some(*revision);
        if settled.is_none() && !self.chance(10) {
            return;
        }
        while !self.store.mail.is_empty() {
            self.deliver(seen);
        }
        let (query, _) = self.store.queries.swap_remove(at);
        self.hub.complete_query(&query, settled, self.now);
    }

    fn create(&mut self, seen: &mut Seen) {
        let Some(stream) = self.some_client() else { return };
        let start = match self.prng.below(6) {
            0..2 => 0,
            2..5 => (self.store.clock.0 - self.prng.below(25) as i64).max(1),
            _ => self.store.clock.0 + self.prng.below(12) as i64,
        };
        seen.future += u64::from(start > self.store.clock.0 + 1);
        let (key, range_end) =
            [("a0", ""), ("a", "b"), ("b", "c"), ("b1", ""), ("c", "d"), ("a", "c"), ("b", "\0"), ("", "\0")]
                [self.prng.below(8) as usize];
        self.watch(stream, key.into(), range_end.into(), start);
    }

    /// Everything is applied and arrives, and every client takes what there is.
    fn settle(&mut self, seen: &mut Seen) {
        for at in 0..self.store.partitions.len() {
            let batch = self.store.partitions[at].apply(usize::MAX);
            self.publish(batch);
        }
        while !self.store.mail.is_empty() {
            self.deliver(seen);
        }
        for _ in 0..1000 {
            let mut busy = self.clients.take_all(&mut self.hub, &mut self.reads, seen);
            while !self.reads.is_empty() {
                self.read(seen);
                busy = true;
            }
            while let Some(query) = self.hub.next_query() {
                self.store.queries.push((query, self.store.clock));
            }
            while !self.store.queries.is_empty() {
                self.complete_query(seen);
                busy = true;
            }
            if !busy {
                self.clients.leave_complete(&mut self.hub);
                assert_eq!(self.hub.sources().count(), 0, "nobody watches");
                assert_eq!(self.hub.next_query(), None, "nobody waits");
                return;
            }
        }
        panic!("there is always something to do");
    }
}

impl Partition {
    /// Whether nothing at or below `revision` is still to be applied.
    fn has_applied(&self, revision: Revision) -> bool {
        self.log.iter().all(|(brought, _)| brought.is_none_or(|brought| brought > revision))
    }

    fn apply(&mut self, count: usize) -> Batch {
        let before = self.machine.state().revision;
        let mut apply = self.machine.begin(self.engine.view()).unwrap();
        apply.keep_changes();
        for (_, entry) in self.log.drain(..count.min(self.log.len())) {
            apply.command(&entry, false).unwrap();
        }
        let after = apply.state().revision;
        let (batch, changes) = apply.finish("mark".into());
        self.engine.write(batch).unwrap();
        let piece = mvcc::sweep(&*self.engine.view(), 3).unwrap();
        if !piece.batch.rows.is_empty() {
            self.engine.write(piece.batch).unwrap();
        }
        self.changes.extend(changes.iter().cloned());
        Batch { group: self.group, before, after, changes: Some(changes.into_iter().map(Arc::new).collect()) }
    }
}

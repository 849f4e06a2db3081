//! A hub over one partition that is split again and again; every step is drawn from a seed. One store holds the history
//! of all keys. Each live partition is a cursor into it, which lags, and which its targets inherit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::{
    Change, Command, Compact, DeleteRange, Engine, EventCache, EventPage, Machine, MemEngine, Put, Span, State,
};
use watch_hub::{Create, Hub, Interest, KeyMap, PageRead, Query, Source, StreamId};

use crate::clients::Seen;
use crate::record::{Record, Truth};
use crate::world::{Store, World};

const STEPS: u64 = 300;
const KEYS: [&str; 6] = ["a0", "a1", "b0", "b1", "c0", "c1"];

/// The partition of each of [`KEYS`], and the successors of each partition that was live before the last switch.
#[derive(Default)]
struct Map {
    homes: [GroupId; KEYS.len()],
    successors: BTreeMap<GroupId, BTreeSet<GroupId>>,
}

impl KeyMap for Map {
    fn predecessors(&self) -> Vec<GroupId> {
        self.successors.keys().copied().collect()
    }

    fn successors(&self, partition: GroupId) -> Vec<GroupId> {
        self.successors[&partition].iter().copied().collect()
    }

    fn source_of(&self, span: &Span, _: Revision) -> Source {
        let homes = KEYS.iter().zip(self.homes).filter(|(key, _)| span.contains(key.as_bytes()));
        match Vec::from_iter(homes.map(|(_, home)| home).collect::<BTreeSet<_>>())[..] {
            [only] => Source::Partition(only),
            _ if KEYS.iter().all(|key| span.contains(key.as_bytes())) => Source::All,
            ref homes => Source::Several(homes.into()),
        }
    }
}

pub(crate) struct Splits {
    engine: MemEngine,
    machine: Machine,
    changes: Vec<Change>,
    map: Map,
    /// The end of the last step of each live partition.
    cursors: BTreeMap<GroupId, Revision>,
    /// Queries in flight, with the revision at which they were sent.
    queries: Vec<(Query, Revision)>,
    event_cache: EventCache,
}

impl Store for Splits {
    fn create(&self, hub: &mut Hub, stream: StreamId, create: &Create) {
        let state = self.machine.state();
        if self.map.successors.is_empty() {
            return hub.create(stream, create, &state);
        }
        let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
        let source = self.map.source_of(&Span::new(&key, &create.range_end), create.start);
        hub.create_in(&source, stream, create, &State { revision: state.revision, ..State::FRESH }, state.revision);
        for interest in hub.take_interests() {
            if let Interest::Added { watcher, .. } = interest {
                hub.supplied_after(watcher, state.revision);
            }
        }
    }

    fn applied(&self) -> Revision {
        self.machine.state().revision
    }

    fn decided(&self) -> Revision {
        self.applied()
    }

    fn page(&self, read: &PageRead) -> Result<EventPage, Revision> {
        match read.source.has_retired(&Vec::from_iter(self.cursors.keys().copied())) {
            true => Ok(read.postponed()),
            false => read.read_joined(vec![self.engine.view()], &self.event_cache).unwrap(),
        }
    }
}

impl World<Splits> {
    pub(crate) fn splits(seed: u64) -> Self {
        let engine = MemEngine::new();
        let (machine, cursors) = (Machine::open(&engine).unwrap(), [(GroupId(0), State::FRESH.revision)].into());
        let (changes, map, queries, event_cache) = Default::default();
        Self::over(Splits { engine, machine, changes, map, cursors, queries, event_cache }, Hub::new, seed)
    }

    /// Runs until every client has received everything.
    pub(crate) fn run(mut self, seen: &mut Seen) -> (Truth, Vec<Record>) {
        for _ in 0..STEPS {
            self.step(seen);
        }
        self.settle(seen);
        let mut truth = Truth { floor: self.store.machine.state().compacted, ..Truth::default() };
        self.store.changes.iter().for_each(|change| truth.add(change));
        (truth, self.clients.records)
    }

    fn step(&mut self, seen: &mut Seen) {
        self.now = self.now + Duration::from_millis(1 + self.prng.below(4));
        match self.prng.below(30) {
            0..7 => self.write(),
            7..16 => {
                let (partition, count) = (self.some_partition(), 1 + self.prng.below(8) as i64);
                let is_lost = self.chance(20);
                self.publish(partition, count, is_lost, seen);
            }
            16..19 => self.respond(),
            19 if self.chance(3) => self.split(),
            19..22 => self.join(),
            22..25 => self.create(seen),
            25 => self.request(),
            26 => self.hub.tick(self.now),
            27 | 28 => self.read(seen),
            _ => self.leave(seen),
        }
        self.take(seen);
        self.send_queries();
        self.hub.take_woken();
    }

    fn some_partition(&mut self) -> GroupId {
        let at = self.prng.below(self.store.cursors.len() as u64) as usize;
        *self.store.cursors.keys().nth(at).unwrap()
    }

    fn write(&mut self) {
        let key = Bytes::from(KEYS[self.prng.below(KEYS.len() as u64) as usize]);
        let command = match self.prng.below(12) {
            0 => {
                let revision = Revision((self.store.applied().0 - self.prng.below(25) as i64).max(1));
                Command::Compact(Compact { revision })
            }
            1 | 2 => Command::DeleteRange(DeleteRange { key, ..DeleteRange::default() }),
            _ => Command::Put(Put { key, value: vec![b'v'; self.prng.below(40) as usize].into(), ..Put::default() }),
        };
        let Splits { engine, machine, changes, .. } = &mut self.store;
        let mut apply = machine.begin(engine.view()).unwrap();
        apply.keep_changes();
        apply.execute(&command, false).unwrap();
        let (batch, made) = apply.finish("mark".into());
        engine.write(batch).unwrap();
        changes.extend(made);
    }

    /// Passes the hub a step of at most `count` revisions.
    fn publish(&mut self, partition: GroupId, count: i64, is_lost: bool, seen: &mut Seen) {
        let before = self.store.cursors[&partition];
        let after = self.store.applied().min(Revision(before.0.saturating_add(count)));
        self.store.cursors.insert(partition, after);
        let is_here = |change: &&Change| {
            let source = self.store.map.source_of(&Span::Key(change.events[0].kv.key.clone()), change.revision);
            before < change.revision && change.revision <= after && source == Source::Partition(partition)
        };
        let changes: Vec<_> = self.store.changes.iter().filter(is_here).cloned().map(Arc::new).collect();
        let slow = self.hub.counts().slow_watchers;
        self.hub.applied_in(partition, before, after, (!is_lost).then_some(&changes[..]));
        seen.lost += u64::from(is_lost);
        seen.fell_behind += u64::from(self.hub.counts().slow_watchers > slow);
    }

    /// Follows one split or merge, or two at once.
    fn split(&mut self) {
        self.store.map.successors = self.store.cursors.keys().map(|live| (*live, [*live].into())).collect();
        for _ in 0..=self.prng.below(2) {
            let first = self.store.cursors.keys().last().unwrap().0 + 1;
            let mut sources = BTreeSet::from([self.some_partition()]);
            sources.extend((self.store.cursors.len() > 2).then(|| self.some_partition()));
            let targets: Vec<_> = (first..first + 3 - sources.len() as u64).map(GroupId).collect();
            let cursor = sources.iter().filter_map(|source| self.store.cursors.remove(source)).min().unwrap();
            for home in self.store.map.homes.iter_mut().filter(|home| sources.contains(home)) {
                *home = targets[self.prng.below(targets.len() as u64) as usize];
            }
            for successors in self.store.map.successors.values_mut().filter(|it| !it.is_disjoint(&sources)) {
                *successors = successors.difference(&sources).chain(&targets).copied().collect();
            }
            self.store.cursors.extend(targets.into_iter().map(|target| (target, cursor)));
        }
        self.hub.start_interests();
        self.hub.switch(&self.store.map, &self.store.cursors);
    }

    fn send_queries(&mut self) {
        let now = self.store.applied();
        self.store.queries.extend(std::iter::from_fn(|| self.hub.next_query()).map(|query| (query, now)));
    }

    /// Completes the queries whose partitions have come far enough, and fails those about a retired one.
    fn respond(&mut self) {
        let live: Vec<_> = self.store.cursors.keys().copied().collect();
        for (query, revision) in std::mem::take(&mut self.store.queries) {
            let reached = query.groups(&live).iter().map(|group| self.store.cursors.get(group)).min().flatten();
            match reached {
                Some(reached) if *reached < revision => self.store.queries.push((query, revision)),
                _ => self.hub.complete_query(&query, reached.map(|_| revision), self.now),
            }
        }
    }

    fn create(&mut self, seen: &mut Seen) {
        let Some(stream) = self.some_client() else { return };
        let now = self.store.applied().0;
        let start = match self.prng.below(6) {
            0..2 => 0,
            2..5 => (now - self.prng.below(25) as i64).max(1),
            _ => now + self.prng.below(12) as i64,
        };
        seen.future += u64::from(start > now + 1);
        let spans = [("a0", ""), ("b1", ""), ("a", "b"), ("b", "c"), ("c", "d"), ("a", "c"), ("", "\0")];
        let (key, range_end) = spans[self.prng.below(spans.len() as u64) as usize];
        self.watch(stream, key.into(), range_end.into(), start);
    }

    fn settle(&mut self, seen: &mut Seen) {
        for partition in self.store.cursors.clone().into_keys() {
            self.publish(partition, i64::MAX, false, seen);
        }
        for _ in 0..1000 {
            let has_sent = self.clients.take_all(&mut self.hub, &mut self.reads, seen);
            self.send_queries();
            if self.hub.counts().slow_watchers > 0 {
                // A postponed page waits for its backoff.
                self.now = self.now + Duration::from_millis(10);
                self.hub.tick(self.now);
            } else if !has_sent && self.reads.is_empty() && self.store.queries.is_empty() {
                self.clients.leave_complete(&mut self.hub);
                return assert_eq!(self.hub.sources().count(), 0, "no watch is left");
            }
            while !self.reads.is_empty() {
                self.read(seen);
            }
            self.respond();
        }
        panic!("the hub never becomes idle");
    }
}

//! A single store with its log of changes, whose batches reach the hub late or not at all.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::Revision;
use bytes::Bytes;
use mvcc::{
    Change, Command, Compact, DeleteRange, Engine, EventPage, Machine, MemEngine, Op, Put, ReadError, Reject, Txn,
};
use watch_hub::{Create, Hub, PageRead, StreamId};

use crate::clients::Seen;
use crate::record::{Record, Truth};
use crate::world::{Store, World};

const STEPS: u64 = 250;

/// A batch in flight from the state machine to the hub.
struct Batch {
    before: Revision,
    after: Revision,
    changes: Option<Vec<Arc<Change>>>,
}

pub(crate) struct OneStore {
    engine: MemEngine,
    machine: Machine,
    mail: VecDeque<Batch>,
    truth: Truth,
}

impl Store for OneStore {
    fn create(&self, hub: &mut Hub, stream: StreamId, create: &Create) {
        hub.create(stream, create, &self.machine.state());
    }

    fn applied(&self) -> Revision {
        self.machine.state().revision
    }

    fn decided(&self) -> Revision {
        self.applied()
    }

    fn page(&self, read: &PageRead) -> Result<EventPage, Revision> {
        match mvcc::events(&*self.engine.view(), &read.query, read.budget) {
            Ok(page) => Ok(page),
            Err(ReadError::Reject(Reject::Compacted)) => Err(self.machine.state().compacted),
            Err(other) => panic!("{other:?}"),
        }
    }
}

impl World<OneStore> {
    pub(crate) fn one_store(seed: u64) -> Self {
        let engine = MemEngine::new();
        let truth = Truth { floor: Revision(-1), ..Truth::default() };
        let store = OneStore { machine: Machine::open(&engine).unwrap(), engine, mail: VecDeque::new(), truth };
        Self::over(store, Hub::new, seed)
    }

    /// Runs to the end, where everybody has taken everything.
    pub(crate) fn run(&mut self, seen: &mut Seen) -> (Truth, Vec<Record>) {
        for _ in 0..STEPS {
            self.step(seen);
        }
        self.settle(seen);
        self.store.truth.floor = self.store.machine.state().compacted;
        (self.store.truth.clone(), std::mem::take(&mut self.clients.records))
    }

    fn step(&mut self, seen: &mut Seen) {
        self.now = self.now + Duration::from_millis(1 + self.prng.below(4));
        match self.prng.below(20) {
            0..8 => self.apply(),
            8..13 => self.deliver(seen),
            13 => self.join(),
            14..16 => self.create(seen),
            16 => self.request(),
            17 => self.hub.tick(self.now),
            18 => self.read(seen),
            _ => self.leave(seen),
        }
        self.take(seen);
    }

    /// Applies some commands as one batch.
    fn apply(&mut self) {
        let commands: Vec<_> = (0..1 + self.prng.below(3)).map(|_| self.command()).collect();
        let before = self.store.machine.state().revision;
        let mut apply = self.store.machine.begin(self.store.engine.view()).unwrap();
        apply.keep_changes();
        for command in &commands {
            apply.execute(command, false).unwrap();
        }
        let after = apply.state().revision;
        let (batch, changes) = apply.finish("mark".into());
        self.store.engine.write(batch).unwrap();
        for change in &changes {
            self.store.truth.add(change);
        }
        if self.chance(3) {
            let piece = mvcc::sweep(&*self.store.engine.view(), 3).unwrap();
            if !piece.batch.rows.is_empty() {
                self.store.engine.write(piece.batch).unwrap();
            }
        }
        let changes = Some(changes.into_iter().map(Arc::new).collect());
        self.store.mail.push_back(Batch { before, after, changes });
    }

    fn key(&mut self) -> Bytes {
        let keys: [&'static str; 7] = ["a", "b", "b/1", "b/2", "b0", "c", "d"];
        Bytes::from_static(keys[self.prng.below(7) as usize].as_bytes())
    }

    fn put(&mut self) -> Put {
        let value = vec![b'v'; self.prng.below(40) as usize];
        Put { key: self.key(), value: value.into(), ..Put::default() }
    }

    fn command(&mut self) -> Command {
        let state = self.store.machine.state();
        match self.prng.below(12) {
            0..6 => Command::Put(self.put()),
            6 => Command::DeleteRange(DeleteRange { key: self.key(), ..DeleteRange::default() }),
            7 => Command::DeleteRange(DeleteRange { key: "b".into(), range_end: "c".into(), prev_kv: false }),
            8..11 => {
                let mut puts = BTreeMap::new();
                for _ in 0..1 + self.prng.below(4) {
                    let put = self.put();
                    puts.insert(put.key.clone(), Op::Put(put));
                }
                Command::Txn(Txn { success: puts.into_values().collect(), ..Txn::default() })
            }
            _ => {
                let behind = self.prng.below(12) as i64;
                Command::Compact(Compact { revision: Revision((state.revision.0 - behind).max(1)) })
            }
        }
    }

    /// Brings a batch to the hub; now and then it gets lost, or loses what is in it.
    fn deliver(&mut self, seen: &mut Seen) {
        let Some(batch) = self.store.mail.pop_front() else { return };
        match self.prng.below(30) {
            0 => seen.lost += 1,
            1 => {
                seen.lost += 1;
                self.hub.applied(batch.before, batch.after, None);
            }
            _ => {
                let slow = self.hub.counts().slow_watchers;
                self.hub.applied(batch.before, batch.after, batch.changes.as_deref());
                seen.fell_behind += u64::from(self.hub.counts().slow_watchers > slow);
            }
        }
        self.hub.take_woken();
    }

    fn create(&mut self, seen: &mut Seen) {
        let Some(stream) = self.some_client() else { return };
        let state = self.store.machine.state();
        let start = match self.prng.below(6) {
            0..2 => 0,
            2..4 => (state.revision.0 - self.prng.below(25) as i64).max(1),
            4 => state.compacted.0.max(1),
            _ => state.revision.0 + self.prng.below(12) as i64,
        };
        seen.future += u64::from(start > state.revision.0 + 1);
        let range_end = [&b""[..], b"\0", b"b0", b"c", b"d"][self.prng.below(5) as usize];
        let key = if self.chance(8) { Bytes::new() } else { self.key() };
        self.watch(stream, key, Bytes::from_static(range_end), start);
    }

    /// Everything in flight arrives, and every client takes what there is.
    fn settle(&mut self, seen: &mut Seen) {
        let end = self.store.machine.state().revision;
        while !self.store.mail.is_empty() {
            self.deliver(seen);
        }
        self.hub.applied(end, end, Some(&[]));
        loop {
            let mut busy = self.clients.take_all(&mut self.hub, &mut self.reads, seen);
            while !self.reads.is_empty() {
                self.read(seen);
                busy = true;
            }
            if !busy {
                break;
            }
        }
        self.clients.leave_complete(&mut self.hub);
    }
}

//! Tests of what a member without a leader saves, and of when it refuses.

use std::assert_matches;
use std::ops::Bound;

use base::{ClusterId, Revision};
use bytes::Bytes;
use kernel::{EntryKind, Record};
use mvcc::{AuthChange, Command, DeleteRange, Engine as _, GroupEngine, MemEngine, Put};
use placement::{Division, Growth, Partitioning};
use storage::wal::{WalIdentity, WalOptions};
use storage::{MemDisk, Wal};

use super::*;

const ME: NodeId = NodeId(1);
const BALLOT: Ballot = Ballot::new(1, ME);
const AMPLE_BYTES: usize = 64 << 20;

/// An engine, and a log that is ahead of it.
struct Survivor {
    engine: Arc<MemEngine>,
    wal: Wal,
    founded: PartitionMap,
    topology: Topology,
    groups: Vec<GroupId>,
}

impl Survivor {
    fn new() -> Self {
        let identity = WalIdentity { cluster: ClusterId(1), node: ME, incarnation: 1 };
        let options = WalOptions { may_create: true, ..WalOptions::default() };
        let (wal, _) = Wal::open(Arc::new(MemDisk::new(1)), identity, options).expect("a new log");
        Self {
            engine: Arc::default(),
            wal,
            founded: PartitionMap::default(),
            topology: Topology::default(),
            groups: vec![GroupId::META],
        }
    }

    fn write(&mut self, group: GroupId, record: Record) {
        self.wal.append(self.wal.next_lsn(), &[(group, vec![record])]).expect("appended");
        self.wal.sync().expect("synced");
    }

    /// Appends commands to a group's log, and returns the position of the last.
    fn log(&mut self, group: GroupId, commands: &[Bytes]) -> Position {
        let mut index = self.wal.reader().last(group).unwrap_or_default();
        for payload in commands.iter().cloned() {
            index = index.next();
            let entry = Entry { index, stamp: BALLOT, origin: BALLOT, kind: EntryKind::Command, payload };
            self.write(group, Record::Append(vec![entry].into()));
        }
        Position { index, stamp: BALLOT }
    }

    /// Like [`Self::log`], and applies them.
    fn apply(&mut self, group: GroupId, commands: &[Bytes]) {
        let mark = Mark { position: self.log(group, commands), max_origin: BALLOT, ..Mark::default() };
        let mut row = Vec::new();
        kernel::wire::encode_mark(&mark, &mut row);
        let store = GroupEngine::new(Arc::clone(&self.engine), Space::of(group).expect("a small number"));
        let mut machine = Machine::open(&store).expect("an intact store");
        let mut apply = machine.begin(store.view()).expect("an intact store");
        for command in commands {
            apply.command(command, false).expect("a valid command");
        }
        store.write(apply.finish(row.into()).0).expect("written");
    }

    fn save(&self, bytes_max: usize) -> Result<Vec<(Bytes, Bytes)>, Incomplete> {
        let replicas = LocalReplicas {
            rows: self.engine.view().into(),
            groups: self.groups.clone(),
            complete: self.groups.iter().copied().collect(),
            founded: self.founded.clone(),
            topology: Arc::new(self.topology.clone()),
        };
        let (cluster, partitions) = replicas.with_whole_log(ME, &self.wal.reader(), bytes_max)?;
        let store: Box<dyn View> = match partitions {
            Some(partitions) => Box::new(mvcc::Saved::new(cluster, partitions)?),
            None => cluster,
        };
        Ok(store.scan(Bound::Unbounded, Bound::Unbounded).collect::<Result<_, _>>()?)
    }
}

fn put(key: &str, value_bytes: usize) -> Bytes {
    Command::Put(Put { key: key.to_owned().into(), value: vec![7; value_bytes].into(), ..Put::default() }).encode()
}

fn delete(key: &'static str, range_end: &'static str) -> Bytes {
    Command::DeleteRange(DeleteRange { key: key.into(), range_end: range_end.into(), prev_kv: false }).encode()
}

#[test]
fn the_rows_are_those_of_a_member_that_has_applied_everything_and_the_engine_is_unchanged() {
    let mut commands = vec![put("a", 1), put("b", 1), put("c", 1), delete("a", "c"), put("b", 2)];
    // These need several batches.
    commands.extend((0..24).map(|number| put(&format!("large/{}", number % 5), 500_000)));
    let mut current = Survivor::new();
    current.apply(GroupId::META, &commands);
    for applied in [0, 3, commands.len()] {
        let mut survivor = Survivor::new();
        if applied > 0 {
            survivor.apply(GroupId::META, &commands[..applied]);
        }
        survivor.log(GroupId::META, &commands[applied..]);
        let before = survivor.engine.rows();
        assert!(survivor.save(AMPLE_BYTES).expect("saved") == current.engine.rows(), "{applied} were applied");
        assert!(survivor.engine.rows() == before, "{applied} were applied");
    }
}

#[test]
fn too_many_entries_are_refused_and_so_are_too_many_rows() {
    let values = ["a", "b", "c"].map(|key| put(key, 10_000));
    let mut survivor = Survivor::new();
    survivor.log(GroupId::META, &values);
    assert_matches!(survivor.save(15_000), Err(Incomplete::TooLarge(15_000)));

    let mut survivor = Survivor::new();
    survivor.apply(GroupId::META, &values);
    assert_matches!(survivor.save(15_000), Ok(_));
    survivor.log(GroupId::META, &[delete("a", "z")]);
    assert_matches!(survivor.save(15_000), Err(Incomplete::TooLarge(15_000)));
}

#[test]
fn a_log_that_begins_after_the_state_is_refused() {
    let mut survivor = Survivor::new();
    let base = survivor.log(GroupId::META, &[put("a", 1)]);
    survivor.log(GroupId::META, &[put("b", 1)]);
    survivor.write(GroupId::META, Record::Compact { base, keep_suffix: true });
    assert_matches!(survivor.save(AMPLE_BYTES), Err(Incomplete::Fault(_)));
}

#[test]
fn writes_after_unapplied_authentication_are_not_revealed() {
    let root = || "root".to_owned();
    let enable = [AuthChange::UserAdd(root(), None), AuthChange::UserGrant(root(), root()), AuthChange::Enable];
    let enable = enable.map(|change| Command::Auth(change).encode());
    let mut survivor = Survivor::new();
    survivor.log(GroupId::META, &enable);
    assert_matches!(survivor.save(AMPLE_BYTES), Err(Incomplete::UnappliedPermissions));

    let mut survivor = Survivor::new();
    survivor.apply(GroupId::META, &enable);
    survivor.log(GroupId::META, &[put("a", 1)]);
    assert_matches!(survivor.save(AMPLE_BYTES), Ok(_));
}

#[test]
fn a_missing_partition_is_refused() {
    let mut survivor = Survivor::new();
    survivor.founded = "2 1".parse::<Partitioning>().expect("two partitions").map;
    survivor.groups = [0, 1, 2].map(GroupId).into();
    assert_matches!(survivor.save(AMPLE_BYTES), Ok(_));
    survivor.groups.pop();
    assert_matches!(survivor.save(AMPLE_BYTES), Err(Incomplete::MissingPartition));
}

#[test]
fn a_split_is_refused_if_the_keys_are_not_where_the_topology_says() {
    let mut survivor = Survivor::new();
    let source = survivor.founded.partitions().next().expect("the only partition");
    survivor.topology.version = 2;
    survivor.topology.growth = Some(Growth::new(2, vec![source], 2, Division::Hash(Vec::new())));
    survivor.topology.start_attempt(&[vec![ME], vec![ME]]).expect("an attempt");
    survivor.groups = [0, 1, 2].map(GroupId).into();
    survivor.log(GroupId::META, &[put("a", 1)]);
    assert_matches!(survivor.save(AMPLE_BYTES), Ok(_), "the source has all keys");

    let attempted = survivor.topology.clone();
    survivor.topology = attempted.switched(1).expect("switched");
    assert_matches!(survivor.save(AMPLE_BYTES), Err(Incomplete::UnfinishedSplit), "the targets are empty");

    survivor.topology = attempted;
    survivor.log(GroupId(1), &[mvcc::stamp(&put("b", 1), Revision(9))]);
    assert_matches!(survivor.save(AMPLE_BYTES), Err(Incomplete::UnfinishedSplit), "a target has a newer write");
}

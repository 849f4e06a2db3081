//! Writes a snapshot file, restores it into one and into several partitions, starts each cluster, and compares its keys
//! with the result of a read at the time of the snapshot.
//!
//! Invariant: writing, restoring and starting use the server's code. The only differences are that the engine is in
//! memory and that the new cluster's log is not written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{Ballot, ClusterVersion, Fault, GroupId, Index, Instant, Lsn, NodeId, ReplicaId, Revision, Synced};
use bytes::Bytes;
use kernel::{Mark, Position, Protocol, Recovered};
use mvcc::{AddedRules, Batch, Command, Engine as _, Joined, Machine, MemEngine, Put, RangeRequest, RangeResult, View};
use node::revision_oracle::WINDOW;
use node::{Effect, Event, GroupStart, LeaderPolicy, Node, NodeConfig, PartitionConfig, Request, Ticket};
use placement::{PartitionCount, PartitionId, PartitionMap, Topology};
use procedures::backup::{Layout, Origin};
use procedures::routing::Routing;
use storage::{SnapshotFile, SnapshotFrames, SnapshotReader};

use crate::machine::{encode_mark, loaded, membership, store};

const STEP: Duration = Duration::from_millis(100);
/// A restored member must accept a write within this many steps.
const STEPS_MAX: u32 = 100;
/// The margin above the horizon. It is the minimum, so that the horizon itself is tested.
const BUMP: i64 = 1;

type Rows = Vec<(Bytes, Bytes)>;

/// Checks the rows of a snapshot of a cluster with this `map`, whose keys are those of `expected`.
pub(crate) fn check(rows: Box<dyn View>, map: &PartitionMap, expected: &dyn View) -> Result<(), Fault> {
    let rows = through_file(rows)?;
    let origin = rows.iter().find_map(|(key, row)| Origin::in_row(key, row).transpose()).transpose()?;
    let origin = origin
        .filter(|origin| is_restored_as(map, origin.layout.map()))
        .ok_or_else(|| wrong("the partition map is missing or differs"))?;
    let (revision, keys) = (mvcc::state(expected)?.revision, all_keys(expected)?);
    let start = origin.start(BUMP);
    // Several partitions are restored unchanged. A single one is split by a rule that counts as added at run time.
    let spread = || {
        let founded = PartitionMap::new(PartitionCount::new(2).expect("a power of two"), Vec::new());
        Layout::new(founded.expect("no rules"), ["=keys".parse().expect("a rule")]).expect("one rule")
    };
    for layout in [Layout::default(), if map.has_several() { origin.layout.clone() } else { spread() }] {
        let count = layout.map().partitions().len();
        let restored = Restored::new(&rows, &origin, layout)?;
        let found = all_keys(&restored.partitions_at(start)?)?;
        if found != keys {
            let differs = keys.kvs.iter().zip(&found.kvs).find(|(saved, restored)| saved != restored);
            let counts = (keys.count, found.count);
            return Err(wrong(&format!("{count} partitions differ from {revision}: {counts:?} keys, {differs:?}")));
        }
        restored.check_placement_and_leases(&found)?;
        let written = restored.start_and_write(start)?;
        if written <= revision.max(origin.horizon) {
            return Err(wrong(&format!("a cluster of {count} partitions reuses revision {written}")));
        }
    }
    Ok(())
}

/// Whether a cluster with the map `saved` is meant to be restored with `restored`. Only splits with bounds are
/// carried over.
fn is_restored_as(saved: &PartitionMap, restored: &PartitionMap) -> bool {
    if saved.splits().is_empty() {
        return saved == restored;
    }
    let rules = |map: &PartitionMap| map.rules().map(ToString::to_string).collect::<BTreeSet<_>>();
    let bounds =
        |map: &PartitionMap| map.splits().iter().flat_map(|it| it.division.bounds().to_vec()).collect::<Vec<_>>();
    let count = saved.partitions().len();
    let count = if bounds(saved).is_empty() { count.next_power_of_two() } else { count };
    restored.partitions().len() == count && rules(saved) == rules(restored) && bounds(saved) == bounds(restored)
}

/// The rows after they were written to a file, read from it and verified. None of them may need a correction.
fn through_file(rows: Box<dyn View>) -> Result<Rows, Fault> {
    let (mut reader, mut frames, mut file) = (SnapshotReader::new(rows), SnapshotFrames::default(), Vec::new());
    while let Some(chunk) = reader.next_chunk()? {
        file.extend_from_slice(&frames.frame(&chunk));
    }
    let (mut file, mut rows) = (SnapshotFile::open(&file[..], "the snapshot")?, Rows::new());
    while let Some(more) = file.next_rows()? {
        rows.extend(more);
    }
    let mut verifier = mvcc::Verifier::default();
    for (key, row) in &rows {
        if verifier.take(key, row.clone())? != *row {
            return Err(wrong(&format!("the snapshot has an invalid row {key:?}")));
        }
    }
    verifier.finish()?;
    Ok(rows)
}

/// The only member of a restored cluster.
struct Restored {
    engine: Arc<MemEngine>,
    layout: Layout,
    mark: Mark,
}

impl Restored {
    fn new(rows: &Rows, origin: &Origin, layout: Layout) -> Result<Self, Fault> {
        let position = Position { index: Index(1), stamp: Ballot::new(1, NodeId(0)) };
        let mark = Mark { position, max_origin: position.stamp, membership: membership(1) };
        let (engine, start) = (Arc::new(MemEngine::new()), origin.start(BUMP));
        if layout.map().has_several() {
            let mut splitter = layout.splitter(start)?;
            rows.iter().try_for_each(|(key, row)| splitter.take(key.clone(), row.clone()))?;
            engine.write(splitter.finish(start, &encode_mark(&mark)))?;
        } else {
            let bump = start.0 - origin.revision.0;
            let restore = |(key, row): &(Bytes, Bytes)| Ok((key.clone(), mvcc::restored(key, row.clone(), bump)?));
            engine.write(Batch { rows: rows.iter().map(restore).collect::<Result<_, Fault>>()? })?;
        }
        Ok(Self { engine, layout, mark })
    }

    fn partitions(&self) -> impl Iterator<Item = GroupId> {
        self.layout.map().partitions().map(PartitionId::group)
    }

    fn topology(&self) -> Topology {
        self.layout.topology([NodeId(1)], None).unwrap_or_default()
    }

    fn view(&self, group: GroupId) -> Box<dyn View> {
        store(&self.engine, group).view()
    }

    fn partitions_at(&self, revision: Revision) -> Result<Joined, Fault> {
        let stores = self.partitions().map(|group| self.view(group)).collect();
        Joined::new(stores, revision).map_err(|error| wrong(&error.to_string()))
    }

    /// Checks that every key is in the partition that the restored rules name, and is attached to an existing lease.
    fn check_placement_and_leases(&self, keys: &RangeResult) -> Result<(), Fault> {
        let cluster = self.view(GroupId::META);
        let routing =
            Routing::of(&self.layout.partitioning(Revision(1)).map, &self.topology(), &AddedRules::load(&*cluster)?)?;
        for pair in &keys.kvs {
            let partition = self.view(routing.map().partition_of(&pair.key).group());
            let read = mvcc::range(&*partition, &RangeRequest { key: pair.key.clone(), ..RangeRequest::default() });
            if !read.is_ok_and(|read| read.result.count == 1) {
                return Err(wrong(&format!("{:?} is not in its partition", pair.key)));
            }
            let attached = mvcc::attached(&*partition, pair.lease, usize::MAX);
            let attached = attached.map_err(|error| wrong(&error.to_string()))?.unwrap_or_default();
            if pair.lease.0 != 0 && (mvcc::lease(&*cluster, pair.lease)?.is_none() || !attached.contains(&pair.key)) {
                return Err(wrong(&format!("{:?} has lost its lease", pair.key)));
            }
        }
        Ok(())
    }

    /// Opens the state machines and runs a node on them until it has applied a put. Returns the revision of that put.
    fn start_and_write(&self, start: Revision) -> Result<Revision, Fault> {
        let open = |group| Ok((group, Machine::open(&store(&self.engine, group))?));
        let mut machines =
            self.partitions().chain([GroupId::META]).map(open).collect::<Result<BTreeMap<_, _>, Fault>>()?;
        let mut now = Instant::default();
        let mut node = self.node(machines.keys().copied(), start, now)?;
        let put = Put { key: Bytes::from_static(b"restored"), ..Put::default() };
        let group = self.layout.map().partition_of(&put.key).group();
        let (meta, command) = (&machines[&GroupId::META], Command::Put(put));
        let payload = if group == GroupId::META && meta.auth().is_enabled() {
            command.encode_by(Some(&mvcc::Identity { user: mvcc::ROOT.to_owned(), revision: meta.auth().revision() }))
        } else {
            command.encode_routed(meta.rules().count())
        };
        let mut events = vec![Event::Request(Ticket(1), Request::Propose { group, payload })];
        for _ in 0..STEPS_MAX {
            now = now + STEP;
            events.drain(..).chain([Event::Tick]).for_each(|event| node.handle(now, event));
            for effect in node.finish_turn(now) {
                if let Effect::Persist(lsn, _) = effect {
                    events.push(Event::Persisted(Synced::attest(lsn)));
                } else if let Effect::Apply { group, commands, mark } = effect {
                    let mut apply = machines.get_mut(&group).expect("a group of the node").begin(self.view(group))?;
                    for command in commands {
                        if let Some(outcome) = apply.command(&command.payload, command.reply.is_some())? {
                            return Ok(outcome.revision);
                        }
                    }
                    events.push(Event::ClusterVersionReached { group, version: apply.cluster_version() });
                    store(&self.engine, group).write(apply.finish(encode_mark(&mark)).0)?;
                    events.push(Event::Applied { group, index: mark.position.index });
                }
            }
        }
        Err(wrong("the member accepts no write"))
    }

    fn node(&self, groups: impl Iterator<Item = GroupId>, start: Revision, now: Instant) -> Result<Node, Fault> {
        let (id, Position { index, stamp }) = (NodeId(1), self.mark.position);
        let group = |group: GroupId| GroupStart {
            config: kernel::Config {
                group,
                node: id,
                replica: ReplicaId(id.0),
                protocol: Protocol::Raft,
                heartbeat_interval: STEP,
                election_timeout: 10 * STEP,
                seed: group.0,
                leader_priority: 0,
            },
            recovered: Recovered {
                promised: stamp,
                commit: index,
                base: self.mark.position,
                last: index,
                mark: self.mark.clone(),
                ..Recovered::default()
            },
        };
        let config = NodeConfig {
            id,
            seed: 0,
            request_timeout: STEPS_MAX * STEP,
            apply_backlog_max: 1000,
            log_retained_bytes: u64::MAX,
            version_max: ClusterVersion::LATEST,
            data_format: ClusterVersion::FIRST,
            topology: Arc::new(self.topology()),
            zone: String::new(),
            weight: placement::WEIGHT,
            partitions: self.layout.map().has_several().then_some(PartitionConfig {
                start,
                window: WINDOW,
                leaders: LeaderPolicy::Manual,
            }),
        };
        let starts: Vec<_> = groups.map(group).collect();
        let groups: Vec<_> = starts.iter().map(|start| start.config.group).collect();
        let mut node = Node::new(config, starts, Lsn(1), now)?;
        for group in groups {
            loaded(group, &*self.view(group))?.into_iter().for_each(|event| node.handle(now, event));
        }
        Ok(node)
    }
}

fn all_keys(view: &dyn View) -> Result<RangeResult, Fault> {
    let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..RangeRequest::default() };
    mvcc::range(view, &all).map(|found| found.result).map_err(|error| wrong(&error.to_string()))
}

fn wrong(detail: &str) -> Fault {
    Fault::corrupt("the restored cluster", detail)
}

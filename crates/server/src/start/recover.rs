//! Creates a single-member cluster from the data directory of one member, after the others are permanently lost.
//!
//! Invariant: the original data is kept unchanged. The log is replayed to its end on a copy of the engine; the new
//! directory is built from that copy, and replaces the original in one step. A recovery that fails or is interrupted
//! loses nothing, and can be repeated.

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterId, Fault, GroupId, NodeId, ReplicaId, Revision, limits};
use kernel::{Membership, Remains};
use mvcc::{Engine as _, GroupEngine, Machine, MemberRecord, Space};
use node::backup::{BUMP_REVISION, Backup};
use node::revision_oracle::WINDOW;
use placement::Partitioning;
use storage::disk::{SyncMode, UnchangedDisk};
use storage::wal::WalOptions;
use storage::{DataDir, EngineOptions, FirstMembers, Identity, LsmEngine, OsDisk, Wal, engine, recovery_swap, wal_dir};
use tracing::warn;

use super::error::StartError;
use super::identity::parse_partitioning;
use super::seed_data::InitialMember;
use crate::clock::random;
use crate::config::{Config, INITIAL_CLUSTER_TOKEN};
use crate::store::{Layout, Stores, groups};

/// What a recovery found, and what it did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The member whose data it is.
    pub member: NodeId,
    /// Its name.
    pub name: String,
    /// The number of keys.
    pub keys: u64,
    /// The last revision in its data.
    pub revision: Revision,
    /// The revision at which the new cluster continues.
    pub continues_at: Revision,
    /// Where the old data was moved; `None` after a dry run.
    pub before: Option<PathBuf>,
    /// Where the log was, if that is outside the data directory; the new one is inside.
    pub log_was_in: Option<PathBuf>,
}

/// Creates a single-member cluster from the data directory of a stopped member. With `dry_run` it only reports the
/// result, and changes nothing.
///
/// # Errors
/// [`Fault::Refused`] if the path is not a member's data directory, is in use or lacks a partition; [`Fault::Corrupt`];
/// [`Fault::Io`].
pub fn recover(data_dir: &Path, bump: i64, dry_run: bool) -> Result<Recovered, Fault> {
    let is_interrupted = recovery_swap::is_interrupted(data_dir)?;
    if !is_interrupted {
        // Check this before anything is created there: the path may not be a data directory.
        identity(data_dir)?;
    }
    let _lock = DataDir::lock(data_dir)?;
    if !dry_run {
        recovery_swap::resume(data_dir)?;
    } else if is_interrupted {
        return Err(Fault::Refused(format!(
            "a recovery of {} was interrupted shortly before completion: start the member to finish it, or run the \
             same command without --dry-run",
            data_dir.display()
        )));
    }
    let staging = recovery_swap::staging_dir(data_dir)?;
    let recovered = Survivor::open(data_dir, &staging).and_then(|survivor| {
        let backup = survivor.replay()?;
        let state = mvcc::state(&*backup.rows)?;
        let mut recovered = Recovered {
            member: survivor.identity.node,
            name: survivor.identity.name.clone(),
            keys: state.keys,
            revision: state.revision,
            continues_at: backup.origin.start(bump),
            before: None,
            log_was_in: std::fs::read_link(data_dir.join("wal")).ok(),
        };
        if !dry_run {
            let new_dir = staging.join("new");
            survivor.write_data_dir(&new_dir, &backup, bump)?;
            drop((backup, survivor));
            recovered.before = Some(recovery_swap::swap_in(data_dir, &new_dir)?);
        }
        Ok(recovered)
    });
    recovery_swap::clear(&staging)?;
    recovered
}

/// Runs before the data directory is opened: finishes an interrupted recovery, and performs the one that
/// `--force-new-cluster` requests.
pub(super) fn before_start(config: &Config) -> Result<(), StartError> {
    let data_dir = &config.data_dir;
    if recovery_swap::is_interrupted(data_dir)? {
        let _lock = DataDir::lock(data_dir)?;
        recovery_swap::resume(data_dir)?;
    }
    if !config.force_new_cluster {
        return Ok(());
    }
    if DataDir::identity_of(data_dir)?.is_none() {
        warn!("--force-new-cluster: there is no data yet, so there is nothing to recover");
        return Ok(());
    }
    if let Some(reason) = reason_to_skip(data_dir)? {
        warn!("--force-new-cluster is ignored, because {reason}; remove the flag");
        return Ok(());
    }
    if let Ok(log_dir) = std::fs::read_link(data_dir.join("wal")) {
        return Err(StartError::Config(format!(
            "--force-new-cluster: the log is in {}, where a new log cannot be created beside it: run `sinew recover \
             {}`, which explains the next steps",
            log_dir.display(),
            data_dir.display()
        )));
    }
    let Recovered { revision, continues_at, before, .. } = recover(data_dir, BUMP_REVISION, false)?;
    warn!(
        %revision, %continues_at, before = %before.unwrap_or_default().display(),
        "this member has formed a new single-member cluster; writes of the lost members after this revision are \
         missing. Remove --force-new-cluster before the next start"
    );
    Ok(())
}

/// The reason to ignore `--force-new-cluster`, if any: the flag may have stayed in a file since an earlier start, and
/// the cluster may have grown again.
fn reason_to_skip(data_dir: &Path) -> Result<Option<String>, Fault> {
    let first = FirstMembers::read(&OsDisk::new(data_dir, SyncMode::Durable))?;
    if first.is_some_and(|first| first.token.is_some() && first.members.len() <= 1) {
        return Ok(Some(format!(
            "this cluster was created with only this member, perhaps by an earlier start with this flag. If it has \
             grown since and the other members are lost, run: sinew recover {}",
            data_dir.display()
        )));
    }
    let _lock = DataDir::lock(data_dir)?;
    let staging = recovery_swap::staging_dir(data_dir)?;
    let survivor = Survivor::open(data_dir, &staging);
    let is_last = survivor.map(|survivor| survivor.remains[0].1.mark.membership.nodes.len() == 1);
    recovery_swap::clear(&staging)?;
    Ok(is_last?.then(|| "this member is the only one of its cluster".to_owned()))
}

/// The data of the surviving member.
struct Survivor {
    identity: Identity,
    /// The initial members, if the directory names them.
    first: Option<FirstMembers>,
    /// How its keys are partitioned.
    partitioning: Partitioning,
    /// A copy of the engine; the original is not modified.
    engine: Arc<LsmEngine>,
    /// The log contents of each group, the meta group first.
    remains: Vec<(GroupId, Remains)>,
}

impl Survivor {
    /// Opens the data without changing it, with a copy of the engine in `staging`.
    fn open(data_dir: &Path, staging: &Path) -> Result<Self, Fault> {
        let identity = identity(data_dir)?;
        let partitioning = parse_partitioning(identity.partitioning.as_deref()).map_err(Fault::Refused)?;
        check_complete(&identity, &partitioning)?;
        wal_dir::check(data_dir)?;
        let disk = Arc::new(OsDisk::new(data_dir, SyncMode::Durable));
        let first = FirstMembers::read(&*disk)?;
        storage::disk::create_directories(staging)?;
        let copy = staging.join("engine");
        engine::copy_engine(&data_dir.join("engine"), &copy)?;
        let engine = Arc::new(LsmEngine::open(copy, EngineOptions::default())?);
        let options = WalOptions::default();
        let (mut wal, log) = Wal::open(Arc::new(UnchangedDisk::new(disk)), identity.wal(), options)?;
        let mut remains = Vec::new();
        for group in groups(&partitioning.map) {
            let mark = engine.persisted_mark(Space::of(group)?)?.unwrap_or_default();
            let recovered = log.group(&mut wal, group, mark)?;
            remains.push((group, Remains::read(replica(&identity, group)?, recovered)?));
        }
        Ok(Self { identity, first, partitioning, engine, remains })
    }

    /// Applies everything in the log that the copy of the engine does not have yet. Returns the state of all partitions
    /// together.
    fn replay(&self) -> Result<Backup, Fault> {
        let mut has_data = false;
        for (group, remains) in &self.remains {
            has_data |= self.replay_group(Space::of(*group)?, remains)?;
        }
        if !has_data {
            return Err(Fault::Refused(String::from(
                "this member has no data: no write has reached it. Check the data directories of the other members; if \
                 they have no data either, start again with an empty data directory",
            )));
        }
        self.backup()
    }

    /// Replays one group's log; returns whether the group has any state.
    fn replay_group(&self, space: Space, remains: &Remains) -> Result<bool, Fault> {
        let store = GroupEngine::new(Arc::clone(&self.engine), space);
        let mut machine = Machine::open(&store)?;
        let mut mark = Vec::new();
        kernel::wire::encode_mark(&remains.mark, &mut mark);
        let mark = bytes::Bytes::from(mark);
        let mut commands = remains.commands.iter().peekable();
        while commands.peek().is_some() {
            let mut apply = machine.begin(store.view())?;
            let mut weight = 0;
            while let Some(command) = commands.next_if(|_| weight < limits::APPLY_BYTES_MAX) {
                weight += mvcc::weigh(command).max(1);
                apply.command(command, false)?;
            }
            let (batch, _) = apply.finish(mark.clone());
            store.write(batch)?;
            while self.engine.wants_maintenance() && self.engine.maintain()? {}
        }
        Ok(machine.mark().is_some())
    }

    /// The rows of all partitions, as a single store.
    fn backup(&self) -> Result<Backup, Fault> {
        let stores = Stores::new(Arc::clone(&self.engine), self.partitioning.clone())?;
        let (cluster, partitions) = match stores.layout() {
            Layout::Single => (self.engine.stream_view(Space::FIRST), None),
            Layout::Partitioned(_) => stores.salvaged().map(|(cluster, partitions)| (cluster, Some(partitions)))?,
        };
        Backup::new(cluster, partitions, &self.partitioning, WINDOW)
    }

    /// Creates the data directory of the new cluster. The cluster gets a new ID, so that returning members of the old
    /// cluster are rejected; the member keeps its ID and its address.
    fn write_data_dir(&self, new_dir: &Path, backup: &Backup, bump: i64) -> Result<(), Fault> {
        let node = self.identity.node;
        let known = mvcc::members(&*self.engine.view())?;
        let named = self.first.iter().flat_map(|first| &first.members);
        let me = known.iter().chain(named).find(|member| member.id == node && !member.peer_urls.is_empty());
        let me = me.map(|me| MemberRecord { name: self.identity.name.clone(), promotes: false, ..me.clone() });
        // Keep the old cluster's token, since the flags may still specify it.
        let token = self.first.as_ref().and_then(|first| first.token.clone());
        let member = InitialMember {
            cluster: ClusterId(random()),
            node,
            name: self.identity.name.clone(),
            protocol: replica(&self.identity, GroupId::META)?.protocol,
            layout: backup.origin.layout.clone(),
            membership: Membership::initial(&[kernel::Member { replica: ReplicaId(node.0), node }]),
            first: FirstMembers {
                token: Some(token.unwrap_or_else(|| INITIAL_CLUSTER_TOKEN.to_owned())),
                members: me.into_iter().collect(),
            },
            wal_dir: None,
        };
        member.write_data_dir(new_dir, &backup.origin, bump, |take| {
            for row in backup.rows.scan(Bound::Unbounded, Bound::Unbounded) {
                let (key, value) = row?;
                take(key, value)?;
            }
            Ok(())
        })
    }
}

fn identity(data_dir: &Path) -> Result<Identity, Fault> {
    DataDir::identity_of(data_dir)?.ok_or_else(|| {
        Fault::Refused(format!(
            "{} is not a member's data directory, or the member never started: specify the directory that was given as \
             --data-dir",
            data_dir.display()
        ))
    })
}

/// Refuses a directory that lacks a partition, because the new cluster would lack its keys.
fn check_complete(identity: &Identity, partitioning: &Partitioning) -> Result<(), Fault> {
    // A member without any data has its own message.
    replica(identity, GroupId::META)?;
    let is_missing = |group: &GroupId| identity.replicas.iter().all(|(held, ..)| held != group);
    let missing = groups(&partitioning.map).into_iter().filter(is_missing);
    let missing: Vec<_> = missing.map(|group| group.0.to_string()).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(Fault::Refused(format!(
        "member {:x} ({}) lacks {} of {} partitions ({}), and a recovery needs all of them: restart the other members, \
         or restore a snapshot with `sinew snapshot restore`",
        identity.node.0,
        identity.name,
        missing.len(),
        partitioning.map.count(),
        missing.join(", ")
    )))
}

/// The configuration of a replica whose log is only read; its timeouts are never used.
fn replica(identity: &Identity, group: GroupId) -> Result<kernel::Config, Fault> {
    let found = identity.replicas.iter().find(|(its, ..)| *its == group);
    let (group, protocol, replica) = *found.ok_or_else(|| {
        Fault::Refused(format!("member {:x} ({}) has no copy of the data", identity.node.0, identity.name))
    })?;
    Ok(kernel::Config {
        group,
        node: identity.node,
        replica,
        protocol,
        heartbeat_interval: Duration::from_millis(100),
        election_timeout: Duration::from_secs(1),
        seed: 0,
        leader_priority: 0,
        weigh: kernel::Weigh(mvcc::weigh),
    })
}

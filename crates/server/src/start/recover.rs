//! Makes a cluster of one out of the data directory of one member, because the others are lost for good.
//!
//! Invariant: the data stays as it is, and is kept. The state is taken to the end of the log on a copy of the engine;
//! the new directory is made from that copy, and takes the place of the data in one step. A recovery that fails or is
//! interrupted has lost nothing, and can be repeated.

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterId, Fault, GroupId, NodeId, ReplicaId, Revision, limits};
use kernel::{Membership, Remains};
use mvcc::{Engine as _, GroupEngine, Machine, MemberRecord, Space};
use node::backup::Backup;
use node::revision_oracle::WINDOW;
use placement::Partitioning;
use storage::disk::{SyncMode, UnchangedDisk};
use storage::wal::WalOptions;
use storage::{DataDir, EngineOptions, FirstMembers, Identity, LsmEngine, OsDisk, Wal, engine, recovery_swap, wal_dir};
use tracing::warn;

use super::error::StartError;
use super::identity::understood;
use super::seed_data::Founder;
use crate::clock::random;
use crate::config::{Config, INITIAL_CLUSTER_TOKEN};
use crate::store::{Layout, Stores, groups};

/// By how much the revision grows at a start with `--force-new-cluster`, as by `sinew recover`.
const BUMP_REVISION: i64 = 1_000_000_000;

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
    /// The revision at which the new cluster goes on.
    pub continues_at: Revision,
    /// Where the old data was moved; `None` after a dry run.
    pub before: Option<PathBuf>,
    /// Where the log was, if that is outside the data directory; the new one is inside.
    pub log_was_in: Option<PathBuf>,
}

/// Makes a cluster of one out of the data directory of a stopped member. With `dry_run` it says what that would give,
/// and changes nothing.
///
/// # Errors
/// [`Fault::Refused`] if this is no such directory, or it is in use; [`Fault::Corrupt`]; [`Fault::Io`].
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
            "a recovery of {} was interrupted when it was nearly done: the next start of the member ends it, or the same \
             command without --dry-run",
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
            let made = staging.join("new");
            survivor.write_data_dir(&made, &backup, bump)?;
            drop((backup, survivor));
            recovered.before = Some(recovery_swap::swap_in(data_dir, &made)?);
        }
        Ok(recovered)
    });
    recovery_swap::clear(&staging)?;
    recovered
}

/// Runs before the data directory is opened: finishes an interrupted recovery, and does the one that
/// `--force-new-cluster` asks for.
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
        warn!("--force-new-cluster: nothing is done, because {reason}; leave the flag out from now on");
        return Ok(());
    }
    if let Ok(place) = std::fs::read_link(data_dir.join("wal")) {
        return Err(StartError::Config(format!(
            "--force-new-cluster: the log is in {}, where a new one has no room beside it: use `sinew recover {}`, which \
             says how to go on",
            place.display(),
            data_dir.display()
        )));
    }
    let Recovered { revision, continues_at, before, .. } = recover(data_dir, BUMP_REVISION, false)?;
    warn!(
        %revision, %continues_at, before = %before.unwrap_or_default().display(),
        "this member is a new cluster of its own now; what the lost members wrote after this revision is missing. Leave \
         --force-new-cluster out from now on"
    );
    Ok(())
}

/// The reason to ignore `--force-new-cluster`, if any: the flag may have stayed in a file since an earlier start, and
/// the cluster may have grown again.
fn reason_to_skip(data_dir: &Path) -> Result<Option<String>, Fault> {
    let first = FirstMembers::read(&OsDisk::new(data_dir, SyncMode::Durable))?;
    if first.is_some_and(|first| first.token.is_some() && first.members.len() <= 1) {
        return Ok(Some(format!(
            "this cluster began with this member alone, perhaps at an earlier start with this flag. If it has grown since \
             and the others are lost: sinew recover {}",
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

/// The data of the member that is left.
struct Survivor {
    identity: Identity,
    /// The first members, if the directory names them.
    first: Option<FirstMembers>,
    /// How its keys are spread.
    partitioning: Partitioning,
    /// A copy: the original stays as it is.
    engine: Arc<LsmEngine>,
    /// What the log has of each group; that of group 0 is the first.
    remains: Vec<(GroupId, Remains)>,
}

impl Survivor {
    /// Opens the data without changing it, with a copy of the engine in `staging`.
    fn open(data_dir: &Path, staging: &Path) -> Result<Self, Fault> {
        let identity = identity(data_dir)?;
        let partitioning = understood(identity.partitioning.as_deref()).map_err(Fault::Refused)?;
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
                "this member holds nothing: no write has reached it. Look at the data of the others; if nothing is left of \
                 them either, begin again with an empty data directory",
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

    /// Makes the data directory of the new cluster. The cluster gets another identity, so that members of the old one
    /// that come back are refused; the member keeps its own, and its address.
    fn write_data_dir(&self, made: &Path, backup: &Backup, bump: i64) -> Result<(), Fault> {
        let node = self.identity.node;
        let known = mvcc::members(&*self.engine.view())?;
        let named = self.first.iter().flat_map(|first| &first.members);
        let me = known.iter().chain(named).find(|member| member.id == node && !member.peer_urls.is_empty());
        let me = me.map(|me| MemberRecord { name: self.identity.name.clone(), promotes: false, ..me.clone() });
        // Flags of the old cluster may go on naming its token.
        let token = self.first.as_ref().and_then(|first| first.token.clone());
        let founder = Founder {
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
        founder.write_data_dir(made, &backup.origin, bump, |take| {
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
            "{} is no data directory of a member, or the member never started: name the directory that --data-dir named",
            data_dir.display()
        ))
    })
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

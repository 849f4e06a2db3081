//! Sets aside the damaged replicas that a start cannot load, and starts them without their state (decision 0052).
//!
//! Invariant: the log is never touched, and a copy of the engine is durable before any readable row is removed. Only a
//! member with peers sets anything aside, and only replicas that could serve no key. All others are repaired while the
//! member runs.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{ClusterVersion, Fault, GroupId, Index, ReplicaId};
use kernel::{Mark, Position};
use member::host_threads::check_loadable;
use mvcc::{Engine as _, Space};
use node::AppliedIndexes;
use placement::Topology;
use storage::disk::{OsDisk, SyncMode};
use storage::{DamagedEngines, DamagedFile, DataDir, EngineOptions, KnownPeers, LsmEngine};
use tracing::{debug, error, info};

/// How long a repair waits for the last reads of the damaged engine.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Sets an engine aside that cannot be opened, unless no member could replace it. Returns whether it did.
pub(crate) fn set_aside(data_dir: &Path, damage: &Fault) -> Result<bool, Fault> {
    if !may_give_up(data_dir, None)? {
        return Ok(false);
    }
    let engines = DamagedEngines::of(data_dir);
    engines.add(&DataDir::engine_of(data_dir), &damage.finding())?;
    announce(&engines, damage);
    Ok(true)
}

/// Removes the damage that has made a start fail, and no other that has lost rows. Returns whether it removed any.
pub(crate) fn for_start(data_dir: &Path, engine: Arc<LsmEngine>) -> Result<bool, Fault> {
    let engine = take(engine)?;
    let _lock = DataDir::lock(data_dir)?;
    let damage = match engine.scrub(&mut |_| true) {
        Ok(()) => return Ok(false),
        Err(fault) if fault.is_corruption() => fault,
        Err(fault) => return Err(fault),
    };
    let (complete, incomplete): (Vec<_>, Vec<_>) =
        engine.damaged_files().into_iter().partition(DamagedFile::has_all_rows);
    if !complete.is_empty() {
        error!(damage = damage.finding(), "found damaged data");
        engine.remove_damaged(&complete, &[])?;
        info!("the damaged data is repaired");
        return Ok(true);
    }
    // There are no records until the members change for the first time.
    let records = mvcc::members(&*engine.view()).ok().filter(|records| !records.is_empty());
    let members = records.map(|records| records.iter().filter(|record| !record.removed).count());
    let blocking = blocking_groups(data_dir, &engine)?;
    if blocking.is_empty() || !may_give_up(data_dir, members)? {
        return Ok(false);
    }
    let engines = DamagedEngines::of(data_dir);
    engines.add_copy(engine.root(), &damage.finding())?;
    engine.remove_damaged(&incomplete, &blocking)?;
    announce(&engines, &damage);
    Ok(true)
}

/// The groups that damage keeps a start from loading, and the remains of deleted replicas, which a start must remove.
fn blocking_groups(data_dir: &Path, engine: &LsmEngine) -> Result<Vec<Space>, Fault> {
    let replicas = DataDir::identity_of(data_dir)?.map_or_default(|identity| identity.replicas);
    let listed: BTreeSet<Space> = replicas.iter().map(|(group, ..)| Space::of(*group)).collect::<Result<_, _>>()?;
    let mut blocking = Vec::new();
    for &space in listed.union(&engine.groups().into_iter().collect()) {
        match check_loadable(space, &*space.view(engine.view())) {
            Ok(()) if listed.contains(&space) => {}
            Err(fault) if !engine.is_damage(&fault) => return Err(fault),
            Ok(()) | Err(_) => blocking.push(space),
        }
    }
    Ok(blocking)
}

/// Waits until nothing else uses the engine.
pub(crate) fn take(mut engine: Arc<LsmEngine>) -> Result<LsmEngine, Fault> {
    let until = Instant::now() + CLOSE_TIMEOUT;
    while Instant::now() < until {
        engine = match Arc::try_unwrap(engine) {
            Ok(engine) if !engine.has_views() => return Ok(engine),
            Ok(engine) => Arc::new(engine),
            Err(shared) => shared,
        };
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(Fault::Refused("the damaged engine is still in use; start the member again".to_owned()))
}

/// Whether another member could send what is given up. `members` is their number, if the engine has it.
fn may_give_up(data_dir: &Path, members: Option<usize>) -> Result<bool, Fault> {
    let has_peers = match members {
        Some(count) => count > 1,
        None => !KnownPeers::open(Arc::new(OsDisk::new(data_dir, SyncMode::Durable)))?.is_empty(),
    };
    Ok(has_peers && DataDir::format_of(data_dir)? >= Some(ClusterVersion::REPAIRS))
}

fn announce(engines: &DamagedEngines, damage: &Fault) {
    error!(
        damage = damage.finding(), kept_in = %engines.path().display(),
        "repairing damaged data: this member keeps voting, and fetches the affected replicas from the others"
    );
}

/// What can still be read from the engines that were set aside, newest first.
pub(crate) struct Salvage {
    engines: Vec<LsmEngine>,
    /// Whether all of them could be opened.
    is_complete: bool,
}

impl Salvage {
    /// `None` unless a repair is in progress.
    pub(crate) fn open(engines: &DamagedEngines) -> Result<Option<Self>, Fault> {
        let paths = engines.list()?;
        let open = |path| {
            let opened = LsmEngine::open(path, EngineOptions::default());
            opened.inspect_err(|fault| debug!(%fault, "cannot open the damaged engine")).ok()
        };
        let engines: Vec<LsmEngine> = paths.iter().filter_map(open).collect();
        Ok((!paths.is_empty()).then(|| Self { is_complete: engines.len() == paths.len(), engines }))
    }

    /// The addresses of the members. Without them, this member knows the first ones, and those that connect to it.
    pub(crate) fn members(&self) -> Option<Vec<mvcc::MemberRecord>> {
        let with_state = self.engines.iter().filter(|engine| engine.groups().contains(&Space::FIRST));
        with_state.into_iter().find_map(|engine| mvcc::members(&*engine.view()).ok())
    }

    /// The groups of which the engines may have rows, each with the highest index that one of them is known to have
    /// applied. `lacking` are the marks of the replicas without their state.
    pub(crate) fn groups(&self, lacking: AppliedIndexes, topology: &Topology) -> AppliedIndexes {
        let mut groups = lacking;
        if !self.is_complete {
            // The replicas that it had may have been deleted since.
            for group in topology.rows.keys() {
                groups.entry(*group).or_default();
            }
        }
        for engine in &self.engines {
            for space in engine.groups() {
                let applied = engine.persisted_mark(space).ok().flatten().map_or(Index(0), |mark| mark.position.index);
                let index = groups.entry(space.group()).or_default();
                *index = applied.max(*index);
            }
        }
        groups
    }

    /// The mark from which a replica continues without its state. `base` is that of its log.
    pub(crate) fn mark(&self, group: GroupId, replica: ReplicaId, base: Position) -> Result<Mark, Fault> {
        let space = Space::of(group)?;
        let last = self.engines.iter().find_map(|engine| engine.persisted_mark(space).ok()?);
        Ok(Mark::without_state(last, replica, base))
    }
}

//! Sets a damaged engine aside, and starts the replicas that have lost their state with it (decision 0052).
//!
//! Invariant: the log is never touched, and the only member of a cluster keeps its engine.

use std::path::Path;

use base::{ClusterVersion, Fault, GroupId, ReplicaId};
use kernel::{Mark, Position};
use mvcc::{Engine as _, Space};
use storage::{DamagedEngines, DataDir, EngineOptions, LsmEngine};
use tracing::{debug, error};

/// Sets the engine aside, unless no member could replace it. Returns whether it did. Nobody may use the engine.
pub(crate) fn set_aside(data_dir: &Path, has_peers: bool, damage: &Fault) -> Result<bool, Fault> {
    if !has_peers || DataDir::format_of(data_dir)? < Some(ClusterVersion::REPAIRS) {
        return Ok(false);
    }
    let (engines, found) = (DamagedEngines::of(data_dir), damage.finding());
    engines.add(&DataDir::engine_of(data_dir), &found)?;
    error!(
        damage = found, kept_in = %engines.path().display(),
        "repairing damaged data: this member keeps voting, and serves clients again when it has received its replicas"
    );
    Ok(true)
}

/// What can still be read from the engines that were set aside, newest first.
pub(crate) struct Salvage(Vec<LsmEngine>);

impl Salvage {
    /// `None` unless a repair is in progress.
    pub(crate) fn open(engines: &DamagedEngines) -> Result<Option<Self>, Fault> {
        let paths = engines.list()?;
        let open = |path| {
            let opened = LsmEngine::open(path, EngineOptions::default());
            opened.inspect_err(|fault| debug!(%fault, "cannot open the damaged engine")).ok()
        };
        Ok((!paths.is_empty()).then(|| Self(paths.iter().filter_map(open).collect())))
    }

    /// The addresses of the members. Without them, this member knows the first ones, and those that connect to it.
    pub(crate) fn members(&self) -> Option<Vec<mvcc::MemberRecord>> {
        let with_state = self.0.iter().filter(|engine| engine.groups().contains(&Space::FIRST));
        with_state.into_iter().find_map(|engine| mvcc::members(&*engine.view()).ok())
    }

    /// The mark from which a replica continues without its state. `base` is that of its log.
    pub(crate) fn mark(&self, group: GroupId, replica: ReplicaId, base: Position) -> Result<Mark, Fault> {
        let space = Space::of(group)?;
        let last = self.0.iter().find_map(|engine| engine.persisted_mark(space).ok()?);
        Ok(Mark::without_state(last, replica, base))
    }
}

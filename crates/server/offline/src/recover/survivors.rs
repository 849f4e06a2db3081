//! Reads the data directory of a stopped member, as far as its damage allows.
//!
//! Invariant: the directory is not changed. Its engines are opened as copies.

use std::path::Path;
use std::sync::Arc;

use base::{Fault, GroupId};
use kernel::Protocol;
use mvcc::Space;
use storage::disk::SyncMode;
use storage::engine::{Salvaged, copy_engine};
use storage::wal::SalvagedLog;
use storage::{DamagedEngines, DataDir, EngineOptions, FirstMembers, Identity, LsmEngine, OsDisk, wal_dir};

/// The data of one surviving member.
pub(super) struct Survivor {
    pub(super) identity: Identity,
    /// The initial members, if the directory names them.
    pub(super) first: Option<FirstMembers>,
    pub(super) protocol: Protocol,
    /// Those of its engines that can be opened: the current one, and those that a repair has set aside.
    pub(super) copies: Vec<Salvaged>,
    log: Option<SalvagedLog>,
    /// What was found to be damaged.
    pub(super) damage: Vec<String>,
}

impl Survivor {
    /// Opens the data without changing it, with copies of the engines in `staging`.
    pub(super) fn open(data_dir: &Path, staging: &Path) -> Result<Self, Fault> {
        let identity = identity(data_dir)?;
        let Some(&(_, protocol, _)) = identity.replicas.iter().find(|(group, ..)| *group == GroupId::META) else {
            return Err(Fault::Refused(format!("member {} has no copy of the data", describe(&identity))));
        };
        wal_dir::check(data_dir)?;
        let disk = Arc::new(OsDisk::new(data_dir, SyncMode::Durable));
        let first = FirstMembers::read(&*disk)?;
        storage::disk::create_directories(staging)?;
        let spaces: Vec<Space> =
            identity.replicas.iter().map(|(group, ..)| Space::of(*group)).collect::<Result<_, _>>()?;
        let set_aside = DamagedEngines::of(data_dir).list()?;
        let (mut copies, mut damage) = (Vec::new(), Vec::new());
        damage.extend(set_aside.first().map(|path| format!("a repair has set {} aside", path.display())));
        // A repair may have been interrupted before it made a new engine.
        let current = Some(DataDir::engine_of(data_dir)).filter(|path| set_aside.is_empty() || path.exists());
        for (number, path) in current.iter().chain(&set_aside).enumerate() {
            let copy = staging.join(format!("engine-{number}"));
            copy_engine(path, &copy)?;
            let finding = |fault: &Fault| fault.finding().replace(&*copy.to_string_lossy(), &path.to_string_lossy());
            match LsmEngine::salvage(&copy, &spaces) {
                Ok(salvaged) => {
                    damage.extend(salvaged.damage.iter().map(finding));
                    if !salvaged.lost.is_empty() {
                        damage.push(format!("{} has unreadable rows", path.display()));
                    }
                    copies.push(salvaged);
                }
                Err(fault) if fault.is_corruption() => {
                    damage.push(format!("{} cannot be opened: {}", path.display(), finding(&fault)));
                }
                Err(fault) => return Err(fault),
            }
        }
        if !damage.is_empty() {
            // A log that was never compacted needs no engine.
            let engine = Arc::new(LsmEngine::open(staging.join("empty"), EngineOptions::default())?);
            copies.push(Salvaged { engine, lost: Vec::new(), is_unlisted: false, damage: Vec::new() });
        }
        let log = match SalvagedLog::read(disk, identity.wal()) {
            Err(fault) if !fault.is_corruption() => return Err(fault),
            log => log,
        };
        damage.extend(log.as_ref().map_or_else(Some, SalvagedLog::damage).map(Fault::finding));
        Ok(Self { identity, first, protocol, copies, log: log.ok(), damage })
    }

    pub(super) fn is_damaged(&self) -> bool {
        !self.damage.is_empty()
    }

    /// Whether the member has a replica of a group.
    pub(super) fn lists(&self, group: GroupId) -> bool {
        self.identity.replicas.iter().any(|(listed, ..)| *listed == group)
    }

    /// The log, if it can be read and is that of a replica of this group.
    pub(super) fn log_of(&self, group: GroupId) -> Option<&SalvagedLog> {
        self.log.as_ref().filter(|_| self.lists(group))
    }

    /// The fault for an engine that is older than the log, although nothing seems to be damaged.
    pub(super) fn gap_before_log(&self, group: GroupId) -> Fault {
        Fault::Refused(format!(
            "the log of group {group} of member {} begins after the state in its engine, so one of them is from \
             another time: use the directories of other members, or a backup",
            describe(&self.identity)
        ))
    }
}

/// The identity of a directory that must be a member's.
pub(super) fn identity(data_dir: &Path) -> Result<Identity, Fault> {
    DataDir::identity_of(data_dir)?.ok_or_else(|| {
        Fault::Refused(format!(
            "{} is not a member's data directory, or the member never started: specify the directory that was given as \
             --data-dir",
            data_dir.display()
        ))
    })
}

/// The ID and the name of a member, for messages.
pub(super) fn describe(identity: &Identity) -> String {
    format!("{:x} ({})", identity.node.0, identity.name)
}

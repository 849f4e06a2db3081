//! What a member knows about damage to its stored data, and about the repair (decision 0052).
//!
//! Invariant: a member whose replica of group 0 lacks its state serves no data, to clients or to other members, because
//! it does not know the users. Any other replica without its state is merely not readable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::{Fault, GroupId};
use mvcc::Space;
use parking_lot::Mutex;
use storage::{DamagedFile, LsmEngine, WalReader};

use crate::errors::Error;
use crate::store::Stores;

/// The beginning of the error in the status of a damaged member, by which `sinew status` recognizes it.
const STATUS_PREFIX: &str = "stored data is damaged: ";
/// What to do about damage that no member can repair.
pub(crate) const RECOVER: &str = "stop all members and run `sinew recover` with their data directories";

/// The permission to remove damaged files at the next stop, and with them the state of some replicas.
#[derive(Clone, Debug)]
pub struct Approval {
    /// All damaged files.
    pub files: Vec<DamagedFile>,
    /// The groups that they affect. Other voters have verified their replicas of these.
    pub groups: BTreeSet<GroupId>,
}

#[derive(Default)]
struct Progress {
    /// The damage that is being repaired since the start, until the damaged engine is deleted.
    repaired: Option<String>,
    /// The replicas that lack their state.
    lacking: BTreeSet<GroupId>,
    /// Whether the disk is too full for a snapshot of one of them.
    lacks_space: bool,
    /// Why the damage of the engine is not repaired.
    obstacle: Option<String>,
    /// The groups in which no replica may be able to apply a write.
    unwritable: BTreeSet<GroupId>,
    approval: Option<Approval>,
}

/// The damage of one member.
pub struct Damage {
    engine: Arc<LsmEngine>,
    log: WalReader,
    progress: Mutex<Progress>,
    /// Whether no replica lacks its state or is unwritable, so that requests need not take the lock.
    is_unrestricted: AtomicBool,
}

impl Damage {
    /// `repaired` is the damage for which an engine was set aside, if a repair is in progress.
    pub fn new(engine: Arc<LsmEngine>, log: WalReader, repaired: Option<String>, lacking: BTreeSet<GroupId>) -> Self {
        let is_unrestricted = AtomicBool::new(lacking.is_empty());
        Self {
            engine,
            log,
            progress: Mutex::new(Progress { repaired, lacking, ..Progress::default() }),
            is_unrestricted,
        }
    }

    fn is_restricted(&self, by: impl FnOnce(&Progress) -> bool) -> bool {
        !self.is_unrestricted.load(Ordering::Acquire) && by(&self.progress.lock())
    }

    fn update<T>(&self, change: impl FnOnce(&mut Progress) -> T) -> T {
        let mut progress = self.progress.lock();
        let result = change(&mut progress);
        self.is_unrestricted.store(progress.lacking.is_empty() && progress.unwritable.is_empty(), Ordering::Release);
        result
    }

    /// Whether any replica waits for its state.
    pub fn lacks_state(&self) -> bool {
        self.is_restricted(|progress| !progress.lacking.is_empty())
    }

    pub(crate) fn lacks(&self, group: GroupId) -> bool {
        self.is_restricted(|progress| progress.lacking.contains(&group))
    }

    /// The replicas that wait for their state.
    pub fn lacking(&self) -> BTreeSet<GroupId> {
        self.progress.lock().lacking.clone()
    }

    /// Whether this member can send all its replicas to another one, as far as it knows.
    pub fn is_intact(&self) -> bool {
        !self.lacks_state() && self.engine.damage().is_none()
    }

    /// Whether a replica may be unreadable. Until a scrub has located the damage, any may be.
    pub(crate) fn affects(&self, group: GroupId) -> bool {
        let (files, Ok(space)) = (self.engine.damaged_files(), Space::of(group)) else { return true };
        let is_located = !files.is_empty() || self.engine.damage().is_none();
        self.lacks(group) || !is_located || files.iter().any(|file| file.has_all_rows() || file.affects(space))
    }

    /// The replicas in `stores` that may be unreadable.
    pub(crate) fn affected(&self, stores: &Stores) -> BTreeSet<GroupId> {
        stores.each().into_keys().filter(|group| self.affects(*group)).collect()
    }

    /// Fails while this member serves no data.
    pub fn check_serving(&self) -> Result<(), Error> {
        if self.lacks(GroupId::META) {
            return Err(Error::unavailable("sinew: this member is repairing its data; use another member"));
        }
        Ok(())
    }

    /// Fails if no replica of one of these groups may be able to apply a write. Such an entry would stop strong reads.
    pub(crate) fn check_writable(&self, groups: &[GroupId]) -> Result<(), Error> {
        if self.is_restricted(|progress| groups.iter().any(|group| progress.unwritable.contains(group))) {
            return Err(Error::precondition(format!(
                "sinew: writes are refused, because every running replica of this data is damaged; start the missing \
                 members, or {RECOVER}"
            )));
        }
        Ok(())
    }

    /// Whether [`Self::check_writable`] fails for any group.
    pub(crate) fn has_unwritable(&self) -> bool {
        self.is_restricted(|progress| !progress.unwritable.is_empty())
    }

    /// What is damaged and what happens next, for the member's status.
    pub fn problem(&self) -> Option<String> {
        let (in_engine, in_log) = (self.engine.damage(), self.log.damage());
        let progress = self.progress.lock();
        let problem = match (in_engine, progress.repaired.as_ref().filter(|_| !progress.lacking.is_empty())) {
            (Some(fault), _) => match &progress.obstacle {
                Some(obstacle) => format!("{}; it is not repaired, because {obstacle}", fault.finding()),
                None => format!("{}; the repair is about to begin", fault.finding()),
            },
            (None, Some(found)) => format!("{found}; {}", progress.describe_download()),
            (None, None) => format!("{}; the member is replacing that part of its log", in_log?.finding()),
        };
        Some(format!("{STATUS_PREFIX}{problem}"))
    }

    /// Like [`Self::problem`], after a scrub that has `found` damage which may be gone by now.
    pub fn after_scrub(&self, found: Option<Fault>) -> Option<String> {
        self.problem().or_else(|| Some(format!("{STATUS_PREFIX}{}; it has been repaired", found?.finding())))
    }

    /// The permission for a repair, if the member stops for that.
    pub fn approval(&self) -> Option<Approval> {
        self.progress.lock().approval.clone()
    }

    pub(crate) fn approve(&self, approval: Approval) {
        self.progress.lock().approval = Some(approval);
    }

    pub(crate) fn repaired(&self) -> Option<String> {
        self.progress.lock().repaired.clone()
    }

    pub(crate) fn end_repair(&self) {
        self.progress.lock().repaired = None;
    }

    pub(crate) fn set_lacking(&self, groups: BTreeSet<GroupId>) {
        self.update(|progress| progress.lacking = groups);
    }

    /// The oldest log position of each replica that lacks its state. Its log has all later entries.
    pub(crate) fn log_bases(&self) -> node::AppliedIndexes {
        self.lacking().into_iter().map(|group| (group, self.log.base(group).index)).collect()
    }

    pub(crate) fn lacks_space(&self) -> bool {
        self.progress.lock().lacks_space
    }

    /// Returns whether that is a change.
    pub(crate) fn set_lacks_space(&self, lacks_space: bool) -> bool {
        std::mem::replace(&mut self.progress.lock().lacks_space, lacks_space) != lacks_space
    }

    /// Returns whether the obstacle is new.
    pub(crate) fn set_obstacle(&self, obstacle: Option<String>) -> bool {
        let before = std::mem::replace(&mut self.progress.lock().obstacle, obstacle.clone());
        before != obstacle
    }

    pub(crate) fn set_unwritable(&self, groups: BTreeSet<GroupId>) {
        self.update(|progress| progress.unwritable = groups);
    }
}

impl Progress {
    fn describe_download(&self) -> String {
        let left = self.lacking.len();
        let state = match self.lacking.contains(&GroupId::META) {
            true => {
                format!("the member serves no clients until it has received {left} of its replicas from the others")
            }
            false => format!("the member is receiving {left} of its replicas from the others, and serves the rest"),
        };
        match self.lacks_space {
            true => format!("{state}; its disk has no space for them: enlarge it, or replace this member"),
            false => format!("{state}; if none of them has a copy, {RECOVER}"),
        }
    }
}

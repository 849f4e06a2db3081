//! What a member knows about damage to its stored data, and about the repair (decision 0052).
//!
//! Invariant: a member whose replica of group 0 lacks its state serves no data, to clients or to other members, because
//! it does not know the users. Any other replica without its state is merely not readable, and a damaged one serves all
//! rows that are intact.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base::{Fault, GroupId, NodeId};
use mvcc::Space;
use node::AppliedIndexes;
use parking_lot::Mutex;
use storage::{LsmEngine, WalReader};

use crate::errors::Error;
use crate::store::Stores;

/// The beginning of the error in the status of a damaged member, by which `sinew status` recognizes it.
const STATUS_PREFIX: &str = "stored data is damaged: ";
/// The pause after an installation that has run out of disk space.
const INSTALL_BACKOFF: Duration = Duration::from_secs(30);
/// What to do about damage that no member can repair.
pub(crate) const RECOVER: &str = "stop all members and run `sinew recover` with their data directories";

/// Names a group in a message about this member.
pub(crate) fn describe(group: GroupId) -> String {
    if group == GroupId::META { "its data".to_owned() } else { format!("partition {}", group.0) }
}

/// The engines in `damaged/`, whose replicas a start could not load.
#[derive(Clone, Debug)]
pub struct SetAside {
    /// The last damage.
    pub reason: String,
    /// The groups of which they may have rows, each with an index that a replacement must have applied.
    pub groups: AppliedIndexes,
}

#[derive(Default)]
struct Progress {
    /// Present until the engines are deleted.
    set_aside: Option<SetAside>,
    /// A group for which they are kept although no replica lacks its state.
    kept_for: Option<GroupId>,
    /// The replicas that lack their state.
    lacking: BTreeSet<GroupId>,
    /// Whether the disk is too full for the snapshot of a repair.
    lacks_space: bool,
    /// When the disk was last too full to install a snapshot that did fit.
    install_failed_at: Option<Instant>,
    /// Whether the damage of the engine has been logged.
    is_announced: bool,
    /// The number of damaged replicas that are being fetched from other members.
    received: usize,
    /// Why the damage of the engine is not repaired.
    obstacle: Option<String>,
    /// The groups in which no replica may be able to apply a write.
    unwritable: BTreeSet<GroupId>,
    /// See [`node::Usage::intact_members`].
    intact_members: BTreeSet<NodeId>,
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
    /// `lacking` are the replicas that have started without their state.
    pub fn new(
        engine: Arc<LsmEngine>,
        log: WalReader,
        set_aside: Option<SetAside>,
        lacking: BTreeSet<GroupId>,
    ) -> Self {
        let is_unrestricted = AtomicBool::new(lacking.is_empty());
        let progress = Mutex::new(Progress { set_aside, lacking, ..Progress::default() });
        Self { engine, log, progress, is_unrestricted }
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

    /// Whether a scrub has found that a replica has lost rows.
    pub(crate) fn is_incomplete(&self, group: GroupId) -> bool {
        Space::of(group).is_ok_and(|space| self.engine.damaged_files().iter().any(|file| file.affects(space)))
    }

    /// The replicas in `stores` that have lost rows. They wait for the announcement, so that no repair goes unrecorded.
    pub(crate) fn incomplete(&self, stores: &Stores) -> BTreeSet<GroupId> {
        if !self.progress.lock().is_announced {
            return BTreeSet::new();
        }
        stores.each().into_keys().filter(|group| self.is_incomplete(*group)).collect()
    }

    /// Whether a snapshot of this group is a second copy on the disk, beside damaged data.
    pub(crate) fn needs_repair(&self, group: GroupId) -> bool {
        self.lacks(group) || self.is_incomplete(group)
    }

    /// Whether such copies may take disk space for a while.
    pub(crate) fn is_repairing(&self) -> bool {
        let progress = self.progress.lock();
        !progress.lacking.is_empty() || progress.received > 0 && !progress.lacks_space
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
        let problem = match (in_engine, &progress.set_aside) {
            (Some(fault), _) => format!("{}; {}", fault.finding(), progress.describe_repair()),
            (None, Some(SetAside { reason, .. })) => format!("{reason}; {}", progress.describe_download()),
            (None, None) => format!("{}; the member is replacing that part of its log", in_log?.finding()),
        };
        Some(format!("{STATUS_PREFIX}{problem}"))
    }

    /// Like [`Self::problem`], after a scrub that has `found` damage which may be gone by now.
    pub fn after_scrub(&self, found: Option<Fault>) -> Option<String> {
        self.problem().or_else(|| Some(format!("{STATUS_PREFIX}{}; it has been repaired", found?.finding())))
    }

    pub(crate) fn set_aside(&self) -> Option<SetAside> {
        self.progress.lock().set_aside.clone()
    }

    /// Records for which group the engines are kept, if that is known.
    pub(crate) fn keep_for(&self, group: Option<GroupId>) {
        self.progress.lock().kept_for = group;
    }

    /// Records that the engines are deleted.
    pub(crate) fn forget_set_aside(&self) {
        self.progress.lock().set_aside = None;
    }

    pub(crate) fn set_announced(&self, is_announced: bool) {
        self.progress.lock().is_announced = is_announced;
    }

    pub(crate) fn set_lacking(&self, groups: BTreeSet<GroupId>) {
        self.update(|progress| progress.lacking = groups);
    }

    pub(crate) fn lacks_space(&self) -> bool {
        self.progress.lock().lacks_space
    }

    /// Records that the disk was too full to install a snapshot of this group.
    pub(crate) fn on_install_without_space(&self, group: GroupId) {
        if self.needs_repair(group) {
            let mut progress = self.progress.lock();
            progress.lacks_space = true;
            progress.install_failed_at = Some(Instant::now());
        }
    }

    /// Whether such a failure is so recent that another snapshot would only fill the disk again.
    pub(crate) fn has_failed_recently(&self) -> bool {
        self.progress.lock().install_failed_at.is_some_and(|at| at.elapsed() < INSTALL_BACKOFF)
    }

    /// Returns whether that is a change.
    pub(crate) fn set_lacks_space(&self, lacks_space: bool) -> bool {
        std::mem::replace(&mut self.progress.lock().lacks_space, lacks_space) != lacks_space
    }

    /// Returns whether the obstacle is new.
    pub(crate) fn set_obstacle(&self, obstacle: String) -> bool {
        let mut progress = self.progress.lock();
        progress.received = 0;
        progress.obstacle.replace(obstacle) != progress.obstacle
    }

    /// Records that so many replicas can be fetched, and that nothing prevents it. Returns whether that begins now.
    pub(crate) fn set_received(&self, count: usize) -> bool {
        let mut progress = self.progress.lock();
        progress.obstacle = None;
        progress.lacks_space &= count > 0 || !progress.lacking.is_empty();
        std::mem::replace(&mut progress.received, count) == 0 && count > 0
    }

    pub(crate) fn intact_members(&self) -> BTreeSet<NodeId> {
        self.progress.lock().intact_members.clone()
    }

    pub(crate) fn set_intact_members(&self, members: BTreeSet<NodeId>) {
        self.progress.lock().intact_members = members;
    }

    pub(crate) fn set_unwritable(&self, groups: BTreeSet<GroupId>) {
        self.update(|progress| progress.unwritable = groups);
    }
}

impl Progress {
    fn describe_repair(&self) -> String {
        match (&self.obstacle, self.received) {
            (Some(obstacle), _) => format!("it is not repaired, because {obstacle}"),
            (None, 0) => "the repair is about to begin".to_owned(),
            (None, _) if self.lacks_space => {
                "it is not repaired, because the disk has no space for a second copy of the damaged data; \
                 enlarge it, or replace this member"
                    .to_owned()
            }
            (None, count) => {
                format!("the member is receiving {count} of its replicas from the others, and serves what is intact")
            }
        }
    }

    fn describe_download(&self) -> String {
        let left = self.lacking.len();
        match (left, self.kept_for) {
            (0, Some(group)) => {
                return format!(
                    "the member keeps `damaged/` in its data directory, because no running member has an intact copy of \
                     {} as it was; start the missing members, or {RECOVER}, or delete it if its keys are not needed",
                    describe(group)
                );
            }
            (0, None) => return "the member deletes the damaged files once the other copies are verified".to_owned(),
            _ => {}
        }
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

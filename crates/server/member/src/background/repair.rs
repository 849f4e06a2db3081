//! Decides what a running member does about damage in its engine, whatever has met it, and ends the repair after the
//! restart (decision 0052).
//!
//! ```text
//! damage ─► scrub ─┬─ no row is lost ──► the files are rewritten
//!                  └─ rows are lost ───► other voters verify their replicas ─► restart without those groups
//! ```
//! Invariant: a member gives up a replica only with the agreement that [`node::last_copy`] describes, and only if its
//! disk has space for the copy. Until then it serves what it can read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Fault, GroupId, NodeId};
use mvcc::{JournalEntry, Space};
use node::AppliedIndexes;
use storage::{DamagedEngines, DamagedFile, FreeSpace};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

use crate::clock::unix_ms;
use crate::duties::Duty;
use crate::events::{entry, warning};
use crate::request::health::{Health, HealthRequest, UndamagedReplica};
use crate::request::{Peers, RequestPath, TopologyEditor};
use crate::shared::damage::{Approval, RECOVER};
use crate::shared::disk_space::usable_bytes;
use crate::state::MemberState;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the health of the other members is requested while the repair cannot begin.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between two scrubs that search for damage.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// A repair does not wait longer for its event to be recorded.
const EVENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why damage is not repaired now.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("no other member has a copy of {}; {RECOVER}, or restore a backup", describe(*.0))]
    OnlyCopy(GroupId),
    #[error("its data still has the format of an older release; start a majority of the members, or replace this one")]
    OldFormat,
    #[error(
        "no other running member has an intact and current copy of {}; start the missing members, or {RECOVER}",
        describe(*.0)
    )]
    LastCopy(GroupId),
    #[error("the other members are still verifying their copies")]
    Verifying,
    #[error("the disk has no space for a second copy of the damaged data; enlarge it, or replace this member")]
    NoSpace,
    #[error("of another failure: {}", .0.finding())]
    Failed(#[from] Fault),
}

fn describe(group: GroupId) -> String {
    if group == GroupId::META { "its data".to_owned() } else { format!("partition {}", group.0) }
}

pub(super) struct Repair {
    state: Arc<MemberState>,
    editor: Arc<TopologyEditor>,
    peers: Arc<Peers>,
}

impl Repair {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            editor: Arc::clone(&path.topology_editor),
            peers: Arc::clone(&path.peers),
        }
    }

    /// Runs until `stop` changes.
    pub(super) async fn run(self, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            _ = async { tokio::join!(self.finish(), self.begin()) } => {}
            _ = stop.changed() => {}
        }
    }

    /// Waits for damage that needs a restart, and then until that is approved.
    async fn begin(&self) {
        let MemberState { damage, failure, member_list, stores, .. } = &*self.state;
        let approval = loop {
            let Some(found) = stores.engine().damage().map(|fault| fault.finding()) else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            error!(damage = found, "found damaged data");
            let title = format!("{} found damaged data", member_list.me().name);
            let (approval, ()) = tokio::join!(self.decide(), self.record(warning(unix_ms(), "node", &title, &found)));
            if let Some(approval) = approval {
                break approval;
            }
            damage.set_obstacle(None);
            damage.set_unwritable(BTreeSet::new());
            self.report_repaired(&found).await;
            sleep(SEARCH_INTERVAL).await;
        };
        damage.approve(approval);
        let (place, detail) = ("the engine".to_owned(), "restarting to repair it".to_owned());
        failure.request_stop(Fault::corrupt(place, detail));
    }

    /// Waits until the damage is gone, for example because a snapshot has replaced its files, or may be given up.
    async fn decide(&self) -> Option<Approval> {
        let MemberState { damage, maintenance, stores, .. } = &*self.state;
        let engine = stores.engine();
        let (mut files, mut since, mut searched) = (Vec::new(), Instant::now(), None::<Instant>);
        while engine.damage().is_some() {
            let may_search = searched.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
            if may_search && (maintenance.scrubs.take_suspicion() || files.is_empty()) {
                if let Err(fault) = maintenance.scrubs.run().await {
                    self.report(&fault.into());
                }
                searched = Some(Instant::now());
            }
            let current = engine.damaged_files();
            if !node::is_approved(&files, &current) {
                (files, since) = (current, Instant::now());
            }
            // These are read before the pause, so that a follower has the time to reach them while writes continue.
            let own = self.affected(|space| files.iter().any(|file| file.affects(space)));
            sleep(RETRY_INTERVAL).await;
            if let Err(fault) = self.rewrite_complete(&files).await {
                self.report(&fault.into());
            }
            if files.iter().all(DamagedFile::has_all_rows) {
                continue;
            }
            let health = self.health(&own, since).await;
            damage.set_unwritable(self.unwritable(&files, &health));
            match self.check_copies(&own, &health).and_then(|()| self.check_space(&own, &health)) {
                Ok(()) if node::is_approved(&files, &engine.damaged_files()) => {
                    return Some(Approval { files, groups: own.into_keys().collect() });
                }
                Ok(()) => {}
                Err(obstacle) => self.report(&obstacle),
            }
        }
        None
    }

    fn report(&self, obstacle: &Obstacle) {
        if self.state.damage.set_obstacle(Some(obstacle.to_string())) && !matches!(obstacle, Obstacle::Verifying) {
            error!("the damaged data is not repaired, because {obstacle}");
        }
    }

    /// Rewrites the files that have lost no row.
    async fn rewrite_complete(&self, files: &[DamagedFile]) -> Result<(), Fault> {
        let complete: Vec<DamagedFile> = files.iter().filter(|file| file.has_all_rows()).cloned().collect();
        if complete.is_empty() {
            return Ok(());
        }
        let engine = Arc::clone(self.state.stores.engine());
        blocking(move || engine.remove_damaged(&complete)).await
    }

    /// Some of this member's replicas, with their applied indexes.
    fn affected(&self, is_affected: impl Fn(Space) -> bool) -> AppliedIndexes {
        let mut applied = self.state.stores.applied();
        applied.retain(|group, _| Space::of(*group).is_ok_and(&is_affected));
        applied
    }

    /// The health of the other voters of these groups, which have been damaged `since` then.
    async fn health(&self, own: &AppliedIndexes, since: Instant) -> BTreeMap<NodeId, Health> {
        let voters = own.keys().flat_map(|group| self.state.other_voters(*group)).collect();
        let damaged_for_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let request = HealthRequest { verify: own.keys().map(|group| group.0).collect(), damaged_for_ms };
        self.peers.health_with(voters, &request).await
    }

    /// The groups in which a write may need a lost row, here and on every other voter that responds.
    fn unwritable(&self, files: &[DamagedFile], health: &BTreeMap<NodeId, Health>) -> BTreeSet<GroupId> {
        let has_other = |group: &GroupId| health.values().any(|health| health.undamaged.contains_key(&group.0));
        let at_risk = self.affected(|space| files.iter().any(|file| file.affects_writes(space)));
        at_risk.into_keys().filter(|group| !has_other(group)).collect()
    }

    /// Checks that each of these replicas can be fetched from another member.
    fn check_copies(&self, own: &AppliedIndexes, health: &BTreeMap<NodeId, Health>) -> Result<(), Obstacle> {
        if let Some(group) = own.keys().find(|group| self.state.other_voters(**group).is_empty()) {
            return Err(Obstacle::OnlyCopy(*group));
        }
        // An older release could still open the directory, and would not notice that replicas are missing.
        if !self.state.member_list.is_at_baseline() {
            return Err(Obstacle::OldFormat);
        }
        let last_copy = |counts: fn(&UndamagedReplica) -> bool| {
            let replicas = |health: &Health| {
                let mut applied = health.applied();
                applied.retain(|group, _| health.undamaged.get(&group.0).is_some_and(counts));
                applied
            };
            let others = health.iter().map(|(node, health)| (*node, replicas(health))).collect();
            node::last_copy(own, &others, |group| self.state.other_voters(group))
        };
        match (last_copy(|_| true), last_copy(|replica| replica.is_verified)) {
            (Some(group), _) => Err(Obstacle::LastCopy(group)),
            (None, Some(_)) => Err(Obstacle::Verifying),
            (None, None) => Ok(()),
        }
    }

    /// Checks that copies of these replicas fit beside the damaged ones, which are kept until the end of the repair.
    fn check_space(&self, own: &AppliedIndexes, health: &BTreeMap<NodeId, Health>) -> Result<(), Obstacle> {
        let engine = self.state.stores.engine();
        let sizes = engine.group_sizes();
        // After a start, the own estimate is at first missing for partitions.
        let size = |group: &GroupId| {
            let here = Space::of(*group).ok().and_then(|space| sizes.get(&space)).map(|size| size.disk_bytes);
            let elsewhere = health.values().filter_map(|health| Some(health.undamaged.get(&group.0)?.bytes));
            elsewhere.chain(here).max().unwrap_or(0)
        };
        // A snapshot is copied once more when it is installed beside other groups.
        let installed = own.keys().map(size).max().filter(|_| self.state.stores.each().len() > 1).unwrap_or(0);
        let needed = own.keys().map(size).fold(installed, u64::saturating_add);
        match FreeSpace::at(engine.root())? {
            Some(space) if usable_bytes(space) < needed => Err(Obstacle::NoSpace),
            _ => Ok(()),
        }
    }

    /// Deletes the damaged engines once all replicas have their state. If their space is needed before, it suffices
    /// that other members have verified their copies.
    async fn finish(&self) {
        let MemberState { config, damage, maintenance, stores, .. } = &*self.state;
        let Some(found) = damage.repaired() else { return };
        let engines = DamagedEngines::of(&config.data_dir);
        let (since, has_given_up, mut is_kept) = (Instant::now(), damage.lacks_state(), true);
        while damage.lacks_state() {
            sleep(POLL_INTERVAL).await;
            if !is_kept || !damage.lacks_space() {
                continue;
            }
            let own = damage.log_bases();
            if self.check_copies(&own, &self.health(&own, since).await).is_ok() {
                is_kept = false;
                let engines = engines.clone();
                match blocking(move || engines.empty()).await {
                    Ok(()) => {
                        info!("deleted the damaged engine to free disk space; other members have verified copies")
                    }
                    Err(fault) => warn!(%fault, "cannot delete the damaged engine"),
                }
            }
        }
        if let Err(fault) = blocking(move || engines.remove()).await {
            let reason = format!("{fault}; the next start retries");
            self.state.duties.on_lasting_failure(Duty::DeleteDamagedEngine, &reason);
        }
        damage.end_repair();
        // The damaged files may not have been removed, for example because of a crash.
        if has_given_up || maintenance.scrubs.run().await.is_ok() && stores.engine().damage().is_none() {
            self.report_repaired(&found).await;
        }
    }

    async fn report_repaired(&self, found: &str) {
        info!("the damaged data is repaired");
        let title = format!("{} repaired its data", self.state.member_list.me().name);
        self.record(entry(unix_ms(), "node", &title, found)).await;
    }

    async fn record(&self, entry: JournalEntry) {
        if timeout(EVENT_TIMEOUT, self.editor.record(entry)).await.is_err() {
            debug!("cannot record an event about the damage");
        }
    }
}

async fn blocking(work: impl FnOnce() -> Result<(), Fault> + Send + 'static) -> Result<(), Fault> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(Fault::Refused(error.to_string())))
}

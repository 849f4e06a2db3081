//! Locates the damage that a running member has met, and follows its repair (decision 0052).
//!
//! ```text
//! damage ─► scrub ─┬─ no replica has lost rows ─► the files are rewritten here
//!                  └─ some have ────────────────► the node fetches snapshots, see `host::usage`
//! ```
//! Invariant: nothing here removes a readable row of a replica. The health of the other members only decides what the
//! status says, and whether writes are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Fault, GroupId, NodeId};
use mvcc::{JournalEntry, Space};
use node::AppliedIndexes;
use storage::{DamagedEngines, DamagedFile};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

use crate::clock::{self, unix_ms};
use crate::duties::Duty;
use crate::events::{entry, warning};
use crate::request::health::{Health, HealthRequest, UndamagedReplica};
use crate::request::{Peers, RequestPath, TopologyEditor};
use crate::shared::damage::{RECOVER, SetAside, describe};
use crate::state::MemberState;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the health of the other members is requested during a repair.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between two scrubs that search for damage.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// While damage is known, that time doubles up to this.
const RECHECK_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// A repair does not wait longer for its event to be recorded.
const EVENT_TIMEOUT: Duration = Duration::from_secs(2);

type Healths = BTreeMap<NodeId, Health>;

/// Why damage is not repaired now.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("no other member has a copy of {}; {RECOVER}, or restore a backup", describe(*.0))]
    OnlyCopy(GroupId),
    #[error(
        "no other running member has an intact and current copy of {}; start the missing members, or {RECOVER}",
        describe(*.0)
    )]
    LastCopy(GroupId),
    #[error("the replica of {} has stopped for a recovery that needs the lost rows; {RECOVER}", describe(*.0))]
    Stopped(GroupId),
    #[error("of another failure: {}", .0.finding())]
    Failed(#[from] Fault),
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
            _ = async { tokio::join!(self.delete_set_aside(), self.watch_engine()) } => {}
            _ = stop.changed() => {}
        }
    }

    async fn watch_engine(&self) {
        let MemberState { damage, maintenance, member_list, stores, .. } = &*self.state;
        let mut searched = None;
        loop {
            // Damage that a scrub finds must be reported, even if a snapshot replaces it before the next poll.
            let scrubbed = maintenance.scrubs.next_end();
            let Some(found) = stores.engine().damage().map(|fault| fault.finding()) else {
                tokio::select! {
                    () = clock::next_poll(POLL_INTERVAL) => {}
                    () = scrubbed => {}
                }
                continue;
            };
            error!(damage = found, "found damaged data");
            let title = format!("{} found damaged data", member_list.me().name);
            damage.set_announced(true);
            tokio::join!(self.follow(&mut searched), self.record(warning(unix_ms(), "node", &title, &found)));
            damage.set_announced(false);
            damage.set_received(0);
            damage.set_unwritable(BTreeSet::new());
            self.report_repaired(&found).await;
        }
    }

    /// Returns when the damage is gone. `searched` is the time of the last scrub that has searched for damage.
    async fn follow(&self, searched: &mut Option<Instant>) {
        let MemberState { damage, maintenance, stores, .. } = &*self.state;
        let engine = stores.engine();
        let since = Instant::now();
        let mut recheck_interval = SEARCH_INTERVAL;
        while engine.damage().is_some() {
            let has_waited = |interval| searched.is_none_or(|at| at.elapsed() >= interval);
            let is_unlocated = has_waited(SEARCH_INTERVAL)
                && (maintenance.scrubs.take_suspicion() || engine.damaged_files().is_empty());
            // Failed reads usually meet the known damage again, but further damage would keep the repair from ending.
            let is_rechecked = engine.has_suspicion() && has_waited(recheck_interval);
            let mut result = Ok(());
            if is_unlocated || is_rechecked {
                result = maintenance.scrubs.run().await.map(drop);
                *searched = Some(Instant::now());
                recheck_interval = (2 * recheck_interval).min(RECHECK_INTERVAL_MAX);
            }
            let files = engine.damaged_files();
            // These are read before the pause, so that a follower has the time to reach them while writes continue.
            let own = self.affected(|space| files.iter().any(|file| file.affects(space)));
            sleep(RETRY_INTERVAL).await;
            let result = result.and(self.rewrite_unneeded().await);
            let health = self.health(&own, since).await;
            damage.set_unwritable(self.unwritable(&files, &health));
            match self.check_sources(&own, &health).and(result.map_err(Obstacle::from)) {
                Ok(()) if damage.set_received(own.len()) => {
                    warn!("repairing damaged data: this member keeps serving, and fetches the affected replicas");
                }
                Err(obstacle) if damage.set_obstacle(obstacle.to_string()) => {
                    error!("the damaged data is not repaired, because {obstacle}");
                }
                Ok(()) | Err(_) => {}
            }
        }
    }

    /// Rewrites the files that have lost no row of a replica.
    async fn rewrite_unneeded(&self) -> Result<(), Fault> {
        let engine = Arc::clone(self.state.stores.engine());
        let groups = engine.groups();
        let mut files = engine.damaged_files();
        files.retain(|file| !groups.iter().any(|space| file.affects(*space)));
        if files.is_empty() {
            return Ok(());
        }
        blocking(move || engine.remove_damaged(&files, &[])).await
    }

    /// Some of this member's replicas, with their applied indexes.
    fn affected(&self, is_affected: impl Fn(Space) -> bool) -> AppliedIndexes {
        let mut applied = self.state.stores.applied();
        applied.retain(|group, _| Space::of(*group).is_ok_and(&is_affected));
        applied
    }

    /// The health of the other voters of these groups, which have been damaged `since` then.
    async fn health(&self, own: &AppliedIndexes, since: Instant) -> Healths {
        let voters = own.keys().flat_map(|group| self.state.other_voters(*group)).collect();
        let damaged_for_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let request = HealthRequest { verify: own.keys().map(|group| group.0).collect(), damaged_for_ms };
        self.peers.health_with(voters, &request).await
    }

    /// The groups in which a write may need a lost row, here and on every other voter that responds.
    fn unwritable(&self, files: &[DamagedFile], health: &Healths) -> BTreeSet<GroupId> {
        let has_other = |group: &GroupId| health.values().any(|health| health.undamaged.contains_key(&group.0));
        let at_risk = self.affected(|space| files.iter().any(|file| file.affects_writes(space)));
        at_risk.into_keys().filter(|group| !has_other(group)).collect()
    }

    /// Checks that each of these replicas can be fetched from another member.
    fn check_sources(&self, own: &AppliedIndexes, health: &Healths) -> Result<(), Obstacle> {
        if let Some(group) = self.stopped_group() {
            return Err(Obstacle::Stopped(group));
        }
        if let Some(group) = own.keys().find(|group| self.state.other_voters(**group).is_empty()) {
            return Err(Obstacle::OnlyCopy(*group));
        }
        self.last_copy(own, health, |_| true).map_or(Ok(()), |group| Err(Obstacle::LastCopy(group)))
    }

    /// A damaged group whose recovery on this member has not finished.
    fn stopped_group(&self) -> Option<GroupId> {
        let MemberState { me, damage, stores, topology, .. } = &*self.state;
        let topology = topology.get();
        let recovered =
            topology.rows.iter().filter(|(_, row)| row.recovery().is_some() && row.replica_on(*me).is_some());
        recovered.map(|(group, _)| *group).find(|group| stores.of(*group).is_err() && damage.is_incomplete(*group))
    }

    /// One of these groups of which no other member has a replica that `counts`.
    fn last_copy(
        &self,
        own: &AppliedIndexes,
        health: &Healths,
        counts: fn(&UndamagedReplica) -> bool,
    ) -> Option<GroupId> {
        let copies: Vec<AppliedIndexes> = health.values().map(|health| health.copies(counts)).collect();
        node::last_copies(own, &self.state.topology.get(), &copies).into_keys().next()
    }

    /// Deletes the engines that a start has set aside, once all replicas have their state and all their rows exist
    /// elsewhere. If their space is needed before, it suffices that other members have verified their copies.
    async fn delete_set_aside(&self) {
        let MemberState { config, damage, maintenance, stores, .. } = &*self.state;
        let Some(SetAside { reason, groups }) = damage.set_aside() else { return };
        let engines = DamagedEngines::of(&config.data_dir);
        let since = Instant::now();
        let has_lacked_state = damage.lacks_state();
        let mut is_emptied = false;
        loop {
            let lacks_state = damage.lacks_state();
            // The operator may have deleted the directory.
            if !lacks_state && (is_emptied || !engines.path().exists() || self.has_copies(&groups, since).await) {
                break;
            }
            if lacks_state && !is_emptied && damage.lacks_space() && self.has_copies(&groups, since).await {
                is_emptied = true;
                let engines = engines.clone();
                match blocking(move || engines.empty()).await {
                    Ok(()) => {
                        info!("deleted the damaged engine to free disk space; other members have verified copies")
                    }
                    Err(fault) => warn!(%fault, "cannot delete the damaged engine"),
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        if let Err(fault) = blocking(move || engines.remove()).await {
            let reason = format!("{fault}; the next start retries");
            self.state.duties.on_lasting_failure(Duty::DeleteDamagedEngine, &reason);
        }
        damage.forget_set_aside();
        // The damaged files may not have been removed, for example because of a crash.
        if has_lacked_state || maintenance.scrubs.run().await.is_ok() && stores.engine().damage().is_none() {
            self.report_repaired(&reason).await;
        }
    }

    /// Whether each of these groups has an undamaged replica here, or a verified one on another member.
    async fn has_copies(&self, groups: &AppliedIndexes, since: Instant) -> bool {
        let MemberState { damage, stores, topology, .. } = &*self.state;
        let mut own = stores.applied();
        own.retain(|group, _| !damage.affects(*group));
        let missing = node::last_copies(groups, &topology.get(), &[own]);
        let health = self.health(&missing, since).await;
        damage.keep_for(self.last_copy(&missing, &health, |_| true));
        self.last_copy(&missing, &health, |replica| replica.is_verified).is_none()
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

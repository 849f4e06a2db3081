//! Decides when a member with a damaged engine restarts to repair it, and ends the repair (decision 0052).
//!
//! Invariant: a member that can still serve gives up its engine only if each of its groups has another voter that has
//! just reported its data as intact and current. It requests these reports only after its own damage is visible, so two
//! members cannot each rely on the other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, Fault, GroupId, Index, NodeId};
use mvcc::JournalEntry;
use node::AppliedIndexes;
use storage::DamagedEngines;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

use crate::clock::unix_ms;
use crate::events::{entry, warning};
use crate::request::{Peers, RequestPath, TopologyEditor};
use crate::state::{Health, MemberState};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the health of the other members is requested while the repair cannot begin.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A repair does not wait longer for its event to be recorded.
const EVENT_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// Waits for damage, and then until it can be repaired.
    async fn begin(&self) {
        let (damage, name) = (&self.state.damage, self.state.member_list.me().name.clone());
        let fault = loop {
            match damage.in_engine() {
                Some(fault) => break fault,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        error!(damage = %fault.finding(), "found damaged data");
        // These are read before each pause, so that a follower has the time to reach them while writes continue.
        let mut applied = self.state.stores.applied();
        self.record(warning(unix_ms(), "node", &format!("{name} found damaged data"), &fault.finding())).await;
        while let Some(obstacle) = self.obstacle(&applied).await {
            if damage.set_obstacle(&obstacle) {
                error!("the damaged data is not repaired, because {obstacle}");
            }
            applied = self.state.stores.applied();
            sleep(RETRY_INTERVAL).await;
        }
        let (place, detail) = ("the engine".to_owned(), "restarting to repair it".to_owned());
        self.state.failure.request_stop(Fault::Corrupt { place, detail });
    }

    /// Why the engine must not be set aside now.
    async fn obstacle(&self, applied: &AppliedIndexes) -> Option<String> {
        let MemberState { me, member_list, stores, metrics, .. } = &*self.state;
        let others: BTreeSet<NodeId> = member_list.members().iter().map(|it| it.id).filter(|id| id != me).collect();
        if others.is_empty() {
            return Some("no other member has a copy; restore a backup with `sinew snapshot restore`".to_owned());
        }
        if member_list.cluster_version() < ClusterVersion::REPAIRS {
            return Some("a member runs an older release; finish the upgrade, or replace this member".to_owned());
        }
        let intact = self.peers.health(others).await.into_iter().filter(|(_, health)| health.is_intact);
        let indexes = |health: Health| health.applied.into_iter().map(|(id, at)| (GroupId(id), Index(at))).collect();
        let intact = intact.map(|(node, health)| (node, indexes(health))).collect();
        if let Some(group) = node::last_copy(applied, &intact, |group| self.voters(group)) {
            let what = if group == GroupId::META { "its data".to_owned() } else { format!("partition {}", group.0) };
            return Some(format!(
                "no other running member has an intact and current copy of {what}; start the missing members, or \
                 restore a backup with `sinew snapshot restore`"
            ));
        }
        let (needed, free) = (stores.engine().stats().disk_bytes, metrics.fullest_disk().map(|(free, _)| free));
        free.is_some_and(|free| free < needed).then(|| {
            "the disk has no space for a second copy of the data; enlarge it, or replace this member".to_owned()
        })
    }

    fn voters(&self, group: GroupId) -> Vec<NodeId> {
        if let Some(row) = self.state.topology.get().rows.get(&group) {
            return row.voters().collect();
        }
        self.state.node_status.look(|status| {
            status.membership.all_voters().filter_map(|voter| status.membership.nodes.get(&voter).copied()).collect()
        })
    }

    /// Deletes the damaged engines once all replicas have their state.
    async fn finish(&self) {
        let (damage, name) = (&self.state.damage, self.state.member_list.me().name.clone());
        let Some(found) = damage.repaired() else { return };
        while damage.lacks_state() {
            sleep(POLL_INTERVAL).await;
        }
        let engines = DamagedEngines::of(&self.state.config.data_dir);
        let removed = tokio::task::spawn_blocking(move || engines.remove()).await;
        if let Err(fault) = removed.unwrap_or_else(|error| Err(Fault::Refused(error.to_string()))) {
            warn!(%fault, "cannot delete the damaged engine; the next start tries again");
        }
        damage.end_repair();
        info!("the damaged data is repaired");
        self.record(entry(unix_ms(), "node", &format!("{name} repaired its data"), &found)).await;
    }

    async fn record(&self, entry: JournalEntry) {
        if timeout(EVENT_TIMEOUT, self.editor.record(entry)).await.is_err() {
            debug!("cannot record an event about the damage");
        }
    }
}

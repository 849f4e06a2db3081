//! The free space for the tasks of a job. The quota is per member, so it is that of the members that hold its lanes.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::etcdserverpb::{StatusRequest, StatusResponse};
use base::Revision;
use jobs::{JobRecord, txn};
use member::errors::Error;
use member::request::{Peers, RequestPath};
use member::state::MemberState;

/// The size of one member's state, and its limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) stored_bytes: u64,
    /// 0 if there is no quota.
    pub(crate) quota_bytes: u64,
}

impl Usage {
    /// A negative quota means none, as in etcd's status.
    fn new(stored_bytes: u64, quota_bytes: i64) -> Self {
        Self { stored_bytes, quota_bytes: u64::try_from(quota_bytes).unwrap_or(0) }
    }

    const fn free_bytes(self) -> u64 {
        if self.quota_bytes == 0 { u64::MAX } else { self.quota_bytes.saturating_sub(self.stored_bytes) }
    }
}

/// Finds out how full the members are.
pub(crate) struct Space {
    state: Arc<MemberState>,
    peers: Arc<Peers>,
}

impl Space {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), peers: Arc::clone(&path.peers) }
    }

    /// The usage of the fullest member that holds a lane of the job and responds. If all members hold everything, this
    /// member stands for all.
    pub(crate) async fn usage(&self, record: &JobRecord) -> Result<Usage, Error> {
        let local = Usage::new(self.state.stores.stored_bytes(), self.state.quota.quota_for_etcd());
        let Some(table) = self.state.stores.placement() else { return Ok(local) };
        let (routing, mut holders) = (self.state.stores.routing.get(), BTreeSet::new());
        for lane in record.lane_keys() {
            let reach = routing.reach(&lane.all(), &txn::end_of(&lane.all()), Revision(0));
            holders.extend(routing.groups(&reach).into_iter().flat_map(|partition| table.holders(partition)).copied());
        }
        let local = holders.remove(&self.state.me).then_some(local);
        let statuses: Vec<StatusResponse> =
            self.peers.call_each(holders, "/etcdserverpb.Maintenance/Status", &StatusRequest {}).await;
        let others = statuses.iter().map(|status| Usage::new(status.db_size.unsigned_abs(), status.db_size_quota));
        let fullest = others.chain(local).min_by_key(|usage| usage.free_bytes());
        fullest.ok_or_else(|| Error::unavailable("sinew: no member that holds the job's tasks reports its free space"))
    }
}

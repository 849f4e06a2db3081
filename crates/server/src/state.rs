//! The state that the threads of a member share.
//!
//! [`MemberState`] is only for wiring: each component takes the handles that it needs when it is constructed.

use std::sync::Arc;

use tokio::sync::watch;

use crate::access::Access;
use crate::host::maintenance::Maintenance;
use crate::metrics::Metrics;
use crate::shared::certificates::Certificates;
use crate::shared::clients::Clients;
use crate::shared::disk_space::DiskSpace;
use crate::shared::feed::SharedFeed;
use crate::shared::hot_prefixes::HotPrefixes;
use crate::shared::key_waits::KeyWaits;
use crate::shared::locator::SharedLocator;
use crate::shared::member_list::MemberList;
use crate::shared::node_status::NodeStatus;
use crate::shared::quota::StorageQuota;
use crate::shared::readiness::Readiness;
use crate::shared::topology::SharedTopology;
use crate::store::Stores;
use crate::watch::Publisher;

/// Handles to the shared state of a member.
pub(crate) struct MemberState {
    pub(crate) stores: Arc<Stores>,
    pub(crate) member_list: Arc<MemberList>,
    pub(crate) node_status: Arc<NodeStatus>,
    pub(crate) topology: Arc<SharedTopology>,
    pub(crate) locator: Arc<SharedLocator>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) quota: Arc<StorageQuota>,
    pub(crate) disk: Arc<DiskSpace>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) access: Arc<Access>,
    pub(crate) feed: Arc<SharedFeed>,
    pub(crate) key_waits: Arc<KeyWaits>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) hot_prefixes: Arc<HotPrefixes>,
    pub(crate) certificates: Arc<Certificates>,
    /// The member's startup progress.
    pub(crate) readiness: watch::Sender<Readiness>,
}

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
#[expect(missing_docs, reason = "each field is a handle, which its type describes")]
pub struct MemberState {
    pub stores: Arc<Stores>,
    pub member_list: Arc<MemberList>,
    pub node_status: Arc<NodeStatus>,
    pub topology: Arc<SharedTopology>,
    pub locator: Arc<SharedLocator>,
    pub metrics: Arc<Metrics>,
    pub quota: Arc<StorageQuota>,
    pub disk: Arc<DiskSpace>,
    pub maintenance: Arc<Maintenance>,
    pub access: Arc<Access>,
    pub feed: Arc<SharedFeed>,
    pub key_waits: Arc<KeyWaits>,
    pub publisher: Arc<Publisher>,
    pub clients: Arc<Clients>,
    pub hot_prefixes: Arc<HotPrefixes>,
    pub certificates: Arc<Certificates>,
    /// The random ID of the data directory.
    pub incarnation: u64,
    /// The member's startup progress.
    pub readiness: watch::Sender<Readiness>,
}

//! The state that the threads of a member share.
//!
//! Each service on a client thread holds one [`MemberState`], and the other services that it calls. Nothing in the
//! state may hold the state or a service, because that cycle would keep the engine open after a shutdown.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::etcdserverpb::ResponseHeader;
use base::{Fault, GroupId, NodeId, Revision};
use kernel::Status;
use storage::WalReader;
use tokio::sync::watch;

use crate::access::Access;
use crate::config::Config;
use crate::duties::Duties;
use crate::errors::Error;
use crate::host::maintenance::Maintenance;
use crate::limits::ClientLimits;
use crate::metrics::Metrics;
use crate::shared::certificates::Certificates;
use crate::shared::clients::Clients;
use crate::shared::damage::Damage;
use crate::shared::disk_space::DiskSpace;
use crate::shared::failure::Failure;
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
use crate::timers::Timers;
use crate::watch::Publisher;

/// The shared state of a member. Each part keeps its own invariants.
#[expect(missing_docs, reason = "each field is a handle, which its type describes")]
pub struct MemberState {
    /// The ID of this member.
    pub me: NodeId,
    pub config: Arc<Config>,
    pub stores: Arc<Stores>,
    pub log: WalReader,
    pub member_list: Arc<MemberList>,
    pub node_status: Arc<NodeStatus>,
    pub topology: Arc<SharedTopology>,
    pub locator: Arc<SharedLocator>,
    pub metrics: Arc<Metrics>,
    pub duties: Arc<Duties>,
    pub timers: Arc<Timers>,
    pub quota: Arc<StorageQuota>,
    pub limits: Arc<ClientLimits>,
    pub disk: Arc<DiskSpace>,
    pub damage: Arc<Damage>,
    pub failure: Arc<Failure>,
    pub maintenance: Arc<Maintenance>,
    pub access: Access,
    pub feed: Arc<SharedFeed>,
    pub key_waits: Arc<KeyWaits>,
    pub publisher: Arc<Publisher>,
    pub clients: Arc<Clients>,
    pub hot_prefixes: Arc<HotPrefixes>,
    pub certificates: Arc<Certificates>,
    /// The random ID of the data directory.
    pub incarnation: u64,
    /// When this process started, in milliseconds since the Unix epoch.
    pub started_unix_ms: u64,
    pub started: std::time::Instant,
    /// The member's startup progress.
    pub readiness: watch::Sender<Readiness>,
    /// Whether `readiness` is reached. Every request reads this, so it needs no lock.
    pub was_ready: AtomicBool,
}

impl MemberState {
    /// Whether the member has completed its startup.
    pub fn was_ready(&self) -> bool {
        self.was_ready.load(Ordering::Acquire)
    }

    /// The header of a response at this revision.
    pub fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.member_list.cluster().0,
            member_id: self.me.0,
            revision: revision.0,
            raft_term: self.node_status.look(|status| status.ballot.round),
        })
    }

    /// The header at the newest revision that this member knows of.
    pub fn current_header(&self) -> Result<Option<ResponseHeader>, Error> {
        Ok(self.header(self.stores.revision()?))
    }

    /// The error of a read. If it has met damage that another member may not have, its client should try that one.
    pub fn read_error(&self, error: Error) -> Error {
        match error {
            Error::Fault(_) if self.damage.is_intact() => error,
            Error::Fault(_) if self.member_list.count() > 1 => Error::unavailable(
                "sinew: the data of this member is damaged; use another member, or see `sinew status`",
            ),
            Error::Fault(_) => Error::from(Fault::corrupt(
                "the only member",
                "`sinew status` names the file, and `sinew recover` salvages the other keys",
            )),
            error => error,
        }
    }

    /// The members other than this one that vote in a group.
    pub(crate) fn other_voters(&self, group: GroupId) -> Vec<NodeId> {
        let mut voters: Vec<NodeId> = match self.topology.get().rows.get(&group) {
            Some(row) => row.voters().collect(),
            None => self.node_status.look(|Status { membership, .. }| {
                membership.all_voters().filter_map(|voter| membership.nodes.get(&voter).copied()).collect()
            }),
        };
        if voters.is_empty() {
            // The membership was lost with the engine.
            voters = self.member_list.members().into_iter().map(|member| member.id).collect();
        }
        voters.retain(|voter| *voter != self.me);
        voters
    }
}

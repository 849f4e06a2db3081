//! Store access for the jobs service, on behalf of one caller.

use std::sync::Arc;

use base::{LeaseId, NodeId, Revision};
use mvcc::{Auth, Command, LeaseGrant, LeaseRevoke, RangeRequest, Txn, TxnResult};
use node::LeaseTimes;
use placement::Reach;

use crate::access::Access;
use crate::errors::Error;
use crate::request::{Authorizer, Context, Kv, Leases, RequestPath, Writer};
use crate::shared::key_waits::{KeyWaits, On, Wait};
use crate::shared::node_status::NodeStatus;
use crate::shared::quota::StorageQuota;
use crate::state::MemberState;
use crate::store::Stores;

/// The parts of a member that jobs use.
pub(super) struct Backend {
    me: NodeId,
    kv: Arc<Kv>,
    writer: Arc<Writer>,
    leases: Arc<Leases>,
    authorizer: Arc<Authorizer>,
    access: Arc<Access>,
    stores: Arc<Stores>,
    quota: Arc<StorageQuota>,
    key_waits: Arc<KeyWaits>,
    node_status: Arc<NodeStatus>,
}

impl Backend {
    pub(super) fn new(state: &MemberState, path: &RequestPath) -> Self {
        Self {
            me: state.member_list.me().id,
            kv: Arc::clone(&path.kv),
            writer: Arc::clone(&path.writer),
            leases: Arc::clone(&path.leases),
            authorizer: Arc::clone(&path.authorizer),
            access: Arc::clone(&state.access),
            stores: Arc::clone(&state.stores),
            quota: Arc::clone(&state.quota),
            key_waits: Arc::clone(&state.key_waits),
            node_status: Arc::clone(&state.node_status),
        }
    }
}

/// Runs requests with the permissions of one caller.
pub(super) struct Client {
    backend: Arc<Backend>,
    context: Context,
}

impl Client {
    pub(super) const fn new(backend: Arc<Backend>, context: Context) -> Self {
        Self { backend, context }
    }

    pub(super) async fn txn(&self, txn: Txn) -> Result<(Revision, TxnResult), Error> {
        self.backend.kv.txn(&self.context, txn).await
    }

    /// Reads the local state as it is, without a permission check.
    pub(super) fn range_unchecked(&self, request: &RangeRequest) -> Result<mvcc::RangeResponse, Error> {
        Ok(mvcc::range(&*self.backend.stores.latest(Reach::All)?, request)?)
    }

    /// Subscribes to changes of keys.
    pub(super) fn wait_for(&self, on: On) -> Result<Wait, Error> {
        self.backend.key_waits.register(on)
    }

    pub(super) fn next_lease_id(&self) -> LeaseId {
        self.backend.leases.next_id()
    }

    /// Grants a lease without counting it in the metrics of client leases.
    pub(super) async fn grant(&self, ttl_s: i64) -> Result<LeaseId, Error> {
        let (id, ttl_s) = (self.next_lease_id(), self.backend.leases.granted_ttl_s(ttl_s));
        self.backend.writer.write(&self.context, &Command::LeaseGrant(LeaseGrant { id, ttl_s })).await.map(|_| id)
    }

    pub(super) async fn renew(&self, id: LeaseId) -> Result<Option<LeaseTimes>, Error> {
        self.backend.leases.renew(&self.context, id).await
    }

    /// Revokes a lease from [`Self::grant`].
    pub(super) async fn revoke(&self, id: LeaseId) -> Result<(), Error> {
        self.backend.writer.write(&self.context, &Command::LeaseRevoke(LeaseRevoke { id })).await.map(drop)
    }

    /// The caller's user name, if it is authenticated.
    pub(super) fn user(&self) -> Result<Option<String>, Error> {
        Ok(self.backend.authorizer.identity(&self.context)?.map(|identity| identity.user))
    }

    /// Users and roles as this member has applied them.
    pub(super) fn auth(&self) -> Arc<Auth> {
        self.backend.access.state.get().1
    }

    /// The id of this member.
    pub(super) fn member(&self) -> NodeId {
        self.backend.me
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        self.backend.node_status.look(|status| status.leader)
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.backend.stores.stored_bytes()
    }

    /// The storage quota; 0 if there is none.
    pub(super) fn quota_bytes(&self) -> u64 {
        u64::try_from(self.backend.quota.quota_for_etcd()).unwrap_or(0)
    }
}

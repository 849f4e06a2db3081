//! Store access for the jobs service, on behalf of one caller.

use std::sync::Arc;

use base::{ClusterVersion, LeaseId, NodeId, Revision};
use jobs::compact;
use jobs::{JobRecord, Layout, Query};
use member::errors::Error;
use member::metrics::queues::Runs;
use member::request::{Authorizer, Context, Fences, Kv, Leases, RequestPath, Writer};
use member::shared::key_waits::{On, Wait};
use member::state::MemberState;
use member::store::StoreError;
use mvcc::{
    Auth, Command, LeaseGrant, LeaseRevoke, Need, Op, RangeRequest, RangeResponse, ReadError, Reject, Right, Span, Txn,
    TxnResult,
};
use node::LeaseTimes;

use crate::space::{Space, Usage};

/// The parts of a member that jobs use.
pub(crate) struct Backend {
    state: Arc<MemberState>,
    kv: Arc<Kv>,
    writer: Arc<Writer>,
    leases: Arc<Leases>,
    authorizer: Arc<Authorizer>,
    space: Space,
}

impl Backend {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            kv: Arc::clone(&path.kv),
            writer: Arc::clone(&path.writer),
            leases: Arc::clone(&path.leases),
            authorizer: Arc::clone(&path.authorizer),
            space: Space::new(path),
        }
    }
}

/// Runs requests with the permissions of one caller.
pub(crate) struct Client {
    backend: Arc<Backend>,
    context: Context,
}

impl Client {
    pub(crate) fn new(backend: Arc<Backend>, context: Context) -> Self {
        // Otherwise workers could never drain a queue that has exceeded its quota.
        Self { backend, context: context.with_exempt_puts(compact::is_state_change) }
    }

    pub(crate) async fn txn(&self, txn: Txn) -> Result<(Revision, TxnResult), Error> {
        self.backend.kv.txn(&self.context, txn).await
    }

    /// Sends the reads of a query until it is complete.
    pub(crate) async fn query<Q: Query>(&self, mut query: Q) -> Result<Q::Output, Error> {
        loop {
            let (revision, result) = self.txn(query.request()).await?;
            if let Some(output) = query.on_response(revision, result) {
                return Ok(output);
            }
        }
    }

    /// Runs a transaction only if all `fences` hold.
    pub(crate) async fn fenced_txn(&self, txn: Txn, fences: &Fences) -> Result<(Revision, TxnResult), Error> {
        if fences.is_empty() {
            self.txn(txn).await
        } else {
            self.backend.kv.fenced_txn(&self.context, txn, fences).await
        }
    }

    /// Checks that the caller has these permissions.
    pub(crate) async fn authorize(&self, needs: Vec<Need>) -> Result<(), Error> {
        self.backend.authorizer.allow(&self.context, || needs).await.map(drop)
    }

    /// Whether the caller lacks a permission. It filters lists, so unlike a refusal it is not audited.
    pub(crate) fn may_not_read(&self, span: Span) -> bool {
        let checked = self.backend.authorizer.check(&self.context, &[Need::Keys(Right::Read, span)]);
        matches!(checked, Err(Error::Rejected(Reject::PermissionDenied)))
    }

    /// Checks that a client could add a key, which no quota would stop the member from writing.
    pub(crate) fn check_quota(&self, key: &[u8]) -> Result<(), Error> {
        self.backend.state.limits.check_quota(key)
    }

    /// A client that needs no permission.
    pub(crate) fn privileged(&self) -> Self {
        Self::new(Arc::clone(&self.backend), Context::MEMBER)
    }

    /// Reads the local replicas as they are, without a permission check; `None` if this member lacks one of them, or
    /// if one is sealed.
    pub(crate) fn range_unchecked(&self, request: &RangeRequest) -> Result<Option<RangeResponse>, Error> {
        let stores = &self.backend.state.stores;
        match stores.open(&stores.routing.get().reach(&request.key, &request.range_end, request.revision), None) {
            Err(StoreError::NotHere(_) | StoreError::Moved) => Ok(None),
            view => match mvcc::range(&*view?, request) {
                Err(ReadError::Reject(Reject::Moved)) => Ok(None),
                response => Ok(Some(response?)),
            },
        }
    }

    /// Makes serializable reads recent enough to show every change for which a [`Wait`] was woken.
    pub(crate) fn after_wait(&self, mut reads: Txn) -> Txn {
        if self.backend.state.key_waits.has_feed() {
            for op in &mut reads.success {
                if let Op::Range(range) = op {
                    range.serializable = false;
                }
            }
        }
        reads
    }

    /// Subscribes to changes of keys.
    pub(crate) fn wait_for(&self, on: On) -> Result<Wait, Error> {
        self.backend.state.key_waits.register(on)
    }

    /// Whether a [`Wait`] may be woken late.
    pub(crate) fn has_unavailable_partition(&self) -> bool {
        self.backend.state.locator.has_unavailable_partition()
    }

    pub(crate) fn next_lease_id(&self) -> LeaseId {
        self.backend.leases.next_id()
    }

    /// Grants a lease without counting it in the metrics of client leases.
    pub(crate) async fn grant(&self, ttl_s: i64) -> Result<LeaseId, Error> {
        let (id, ttl_s) = (self.next_lease_id(), self.backend.leases.granted_ttl_s(ttl_s));
        self.backend.writer.write(&self.context, &Command::LeaseGrant(LeaseGrant { id, ttl_s })).await.map(|_| id)
    }

    pub(crate) async fn renew(&self, id: LeaseId) -> Result<Option<LeaseTimes>, Error> {
        self.backend.leases.renew(&self.context, id).await
    }

    /// Revokes a lease from [`Self::grant`].
    pub(crate) async fn revoke(&self, id: LeaseId) -> Result<(), Error> {
        self.backend.writer.write(&self.context, &Command::LeaseRevoke(LeaseRevoke { id })).await.map(drop)
    }

    /// The caller's user name, if it is authenticated.
    pub(crate) fn user(&self) -> Result<Option<String>, Error> {
        Ok(self.backend.authorizer.identity(&self.context)?.map(|identity| identity.user))
    }

    /// Users and roles as this member has applied them.
    pub(crate) fn auth(&self) -> Arc<Auth> {
        self.backend.state.access.state.get().1
    }

    pub(crate) fn cluster_version(&self) -> ClusterVersion {
        self.backend.state.member_list.cluster_version()
    }

    /// What all members can read.
    pub(crate) fn layout(&self) -> Layout {
        Layout::of(self.cluster_version())
    }

    /// Counts the runs of a queue for the metrics.
    pub(crate) fn runs(&self, queue: &str) -> Runs {
        self.backend.state.metrics.queues.runs(queue, &jobs::End::OUTCOMES)
    }

    /// The id of this member.
    pub(crate) fn member(&self) -> NodeId {
        self.backend.state.me
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.backend.state.node_status.look(|status| status.leader)
    }

    /// Why the jobs of this cluster run on another one, if it is a standby or fenced.
    pub(crate) fn refusal(&self) -> Option<Error> {
        let state = &self.backend.state;
        if state.access.state.is_fenced() {
            return Some(state.access.state.fence_error());
        }
        state.stores.is_importing().then(|| Reject::Importing.into())
    }

    /// See [`Space::usage`].
    pub(crate) async fn usage(&self, record: &JobRecord) -> Result<Usage, Error> {
        self.backend.space.usage(record).await
    }
}

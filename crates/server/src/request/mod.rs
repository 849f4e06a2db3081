//! The path from a decoded request to its answer: limits, the request to the node, the read. Every service uses it.

mod accesses;
pub(crate) mod ack;
mod admission;
mod authenticator;
mod authorizer;
mod context;
pub(crate) mod fence;
mod insight;
mod lease_ids;
mod local_reads;
pub(crate) mod members;
pub(crate) mod other_member;
mod partition_rules;
mod partitioned;
mod transact;
mod views;
mod write_authorizer;

pub(crate) use accesses::{AccessKind, KeyAccess, of_command as accesses_of};
pub(crate) use ack::AckLinks;
pub(crate) use admission::Admission;
pub(crate) use authorizer::Who;
pub(crate) use context::Options;
pub(crate) use insight::{Insight, LastStored};
pub(crate) use lease_ids::LeaseIds;
pub(crate) use views::ReadView;

use std::sync::Arc;
use std::time::Duration;

use base::limits::{ANSWER_BYTES_MAX, ANSWERS_BYTES_MAX};
use base::{ClusterVersion, GroupId, LeaseId, Revision, limits};
use bytes::Bytes;
use mvcc::{
    Command, Limits, Need, Op, OpResult, Outcome, OutcomeResult, RangeRequest, RangeResponse, ReadError, Reject, Right,
    Span, StateHash, Txn, View,
};
use node::consistency::Ack;
use node::routing::{self, Route, Routing};
use node::{LeaseAsk, LeaseTimes, Reconfiguration, Request, Response, Uncertainty};
use placement::Reach;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tonic::Status;

use crate::access::Access;
use crate::config::ClientPing;
use crate::errors;
use crate::host::maintenance::Maintenance;
use crate::metrics::Metrics;
use crate::metrics::refusals::Reason;
use crate::request::authorizer::Authorized;
use crate::request::fence::Fences;
use crate::shared::call_timing::{self, Stage};
use crate::shared::certificates::Certificates;
use crate::shared::clients::Clients;
use crate::shared::disk_space::DiskSpace;
use crate::shared::hot_prefixes::{HotPrefixes, ThreadHeat};
use crate::shared::key_waits::KeyWaits;
use crate::shared::mailbox::{Answer, Mailbox};
use crate::shared::member_list::MemberList;
use crate::shared::node_status::NodeStatus;
use crate::shared::quota::StorageQuota;
use crate::shared::readiness::Readiness;
use crate::store::stores::Stores;
use crate::watch::{LocalHub, Publisher};

/// A read that returns no more than this is done on the client thread; a larger one runs on a blocking thread, so that
/// it does not delay other clients.
const INLINE_READ_BYTES: usize = 64 * 1024;
/// Large reads under way at a time, per node.
const LARGE_READS_MAX: usize = 4;
/// An answer larger than this counts against the budget of answers until the client has taken it.
const SMALL_ANSWER_BYTES: usize = 1024 * 1024;
/// How long a large read, or a large answer, waits for a permit.
const PLACE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a cluster that was just started may take to find out what all members understand, and how often to look.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(5);
const LEVEL_LOOK: Duration = Duration::from_millis(20);

/// What all client threads of a node share.
pub(crate) struct Context {
    pub(crate) stores: Arc<Stores>,
    pub(crate) member_list: Arc<MemberList>,
    pub(crate) node_status: Arc<NodeStatus>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) limits: Limits,
    pub(crate) max_request_bytes: usize,
    pub(crate) quota: Arc<StorageQuota>,
    pub(crate) disk: Arc<DiskSpace>,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) admission: Admission,
    pub(crate) access: Access,
    pub(crate) lease_ids: LeaseIds,
    pub(crate) lease_ttl_min_s: i64,
    pub(crate) learners_max: usize,
    pub(crate) election_timeout: Duration,
    pub(crate) key_waits: Arc<KeyWaits>,
    pub(crate) large_reads: Arc<Semaphore>,
    /// Pages of history being read for watches.
    pub(crate) history_reads: Arc<Semaphore>,
    pub(crate) publisher: Arc<Publisher>,
    /// In units of [`SMALL_ANSWER_BYTES`].
    pub(crate) large_answers: Arc<Semaphore>,
    pub(crate) client_ping: ClientPing,
    /// A request that takes longer is logged.
    pub(crate) slow_request: Duration,
    pub(crate) clients: Clients,
    pub(crate) hot_prefixes: HotPrefixes,
    pub(crate) last_stored: LastStored,
    pub(crate) ack_links: AckLinks,
    /// The member's startup progress.
    pub(crate) readiness: watch::Sender<Readiness>,
    pub(crate) certificates: Arc<Certificates>,
}

impl Context {
    /// Bytes that the state takes now, on disk and in write buffers.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let stats = self.stores.engine().stats();
        stats.disk_bytes + stats.memtable_bytes
    }

    pub(crate) fn large_reads() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(LARGE_READS_MAX))
    }

    pub(crate) fn large_answers() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(ANSWERS_BYTES_MAX / SMALL_ANSWER_BYTES))
    }
}

/// Keeps a large answer's share of the budget until the client has read the answer or is gone.
#[derive(Clone)]
pub(crate) struct AnswerPermit(#[expect(dead_code, reason = "held, not used")] Arc<OwnedSemaphorePermit>);

/// A range answer, with the permit it must hold if it is large.
pub(crate) struct Ranged {
    pub(crate) response: RangeResponse,
    pub(crate) permit: Option<AnswerPermit>,
}

/// One client thread's handle to the node.
#[derive(Clone)]
pub(crate) struct Gateway {
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) hub: Arc<LocalHub>,
    pub(crate) heat: Arc<ThreadHeat>,
    pub(crate) context: Arc<Context>,
    pub(crate) who: Who,
    pub(crate) options: Options,
}

impl Gateway {
    /// The answer to a request; `None` if the node stopped before it answered.
    async fn ask(&self, request: Request) -> Result<Option<Answer>, Status> {
        // As in etcd a learner refuses everything, but a read that names its level.
        let is_read = matches!(request, Request::Read { .. } | Request::ReadPartitions { .. });
        if self.context.node_status.is_learner() && !(is_read && self.options.consistency.is_some()) {
            return Err(errors::learner());
        }
        let _admitted = self.context.admission.admit(&request).ok_or_else(errors::overloaded)?;
        let answer = call_timing::waits(Stage::Deciding, self.mailbox.ask(request).answer()).await;
        if let Some(Answer::Applied(_, took)) = &answer {
            call_timing::applied(*took);
        }
        Ok(answer)
    }

    /// Whether all members understand this cluster level, now or within a few seconds.
    async fn reaches_cluster_level(&self, level: ClusterVersion) -> bool {
        let reached = async {
            while self.context.member_list.level() < level {
                tokio::time::sleep(LEVEL_LOOK).await;
            }
        };
        tokio::time::timeout(LEVEL_TIMEOUT, reached).await.is_ok()
    }

    /// Counts what a request does to the keys it names.
    pub(crate) fn count(&self, access: KeyAccess<'_>) {
        let now = call_timing::about_now();
        match access.kind {
            AccessKind::Read => self.heat.read(access.key, now),
            AccessKind::Write(value_bytes) => self.heat.written(access.key, value_bytes, now),
        }
    }

    fn refused(&self, reason: Reason, status: Status) -> Status {
        self.context.metrics.refusals.count(reason);
        status
    }

    /// Refuses requests while any member is known to hold other data than the others.
    fn refuse_if_corrupt(&self) -> Result<(), Status> {
        if self.context.quota.is_corrupt() { Err(errors::corrupt()) } else { Ok(()) }
    }

    /// Replicates and applies a command.
    pub(crate) async fn propose(&self, command: &Command) -> Result<(Revision, OutcomeResult), Status> {
        let refused = |reject| self.refused(Reason::Invalid, errors::rejected(reject));
        command.validate(&self.context.limits).map_err(refused)?;
        self.propose_valid(command).await
    }

    /// Proposes a command that this member has authorized; the state machine has the final say.
    async fn propose_by(
        &self,
        authorized: &Authorized,
        command: &Command,
    ) -> Result<(Revision, OutcomeResult), Status> {
        // Commands that repair the cluster are still allowed: members are replaced, alarms cleared. For that root
        // has to sign in, which may need a new secret for tokens.
        if !matches!(command, Command::Alarm(_) | Command::Member(_) | Command::Auth(mvcc::AuthChange::Secret(_))) {
            self.refuse_if_corrupt().map_err(|status| self.refused(Reason::Corrupt, status))?;
        }
        accesses_of(command, &mut |access| self.count(access));
        // A learner refuses the write below.
        let waits_for_all = self.options.ack == Ack::All && !self.context.node_status.is_learner();
        if waits_for_all {
            Box::pin(self.require_all_members()).await?;
        }
        let mut looks = 0;
        let (revision, result) = loop {
            let routing = self.context.stores.routing();
            match self.propose_routed(authorized, command, &routing).await {
                // The write was certainly not applied, so a retry is safe.
                Err(status) if status.message() == Reject::Moved.to_string() => {
                    self.learn_rule(&routing, &mut looks).await?;
                }
                done => break done?,
            }
        };
        if waits_for_all {
            Box::pin(self.wait_for_all_members(revision)).await?;
        }
        Ok((revision, result))
    }

    /// Proposes a command in the groups that own its keys.
    async fn propose_routed(
        &self,
        authorized: &Authorized,
        command: &Command,
        routing: &Routing,
    ) -> Result<(Revision, OutcomeResult), Status> {
        let route = routing::of_command(routing, command);
        // Users are stored in group 0, so no other group can check an identity.
        let payload = match authorized.who.as_ref().filter(|_| route == Route::Group(GroupId::META)) {
            Some(who) => command.encode_by(Some(who)),
            None => command.encode_routed(routing.known()),
        };
        let is_large = payload.len() > limits::ENTRY_BYTES_FIRST;
        let members_know = self.context.member_list.level() >= ClusterVersion::LARGE_ENTRIES;
        if payload.len() > self.context.max_request_bytes || (is_large && !members_know) {
            return Err(self.refused(Reason::TooLarge, errors::too_large()));
        }
        let rejected = |reject: Reject| self.refused(reject.into(), errors::rejected(reject));
        self.context.quota.admit(command).map_err(rejected)?;
        match route {
            Route::Group(group) if !self.context.stores.has_several() => self.decide(group, payload).await,
            route => self.decide_at(route, command, payload, routing, authorized.at).await,
        }
    }

    /// Proposes a command in one group and waits until it is applied.
    async fn decide(&self, group: GroupId, payload: Bytes) -> Result<(Revision, OutcomeResult), Status> {
        let rejected = |reject: Reject| self.refused(reject.into(), errors::rejected(reject));
        let asked = self.ask(Request::Propose { group, payload }).await;
        let asked = asked.map_err(|status| {
            let is_learner = self.context.node_status.is_learner();
            self.refused(if is_learner { Reason::Learner } else { Reason::Overloaded }, status)
        });
        let Some(answer) = asked? else {
            // It may have been proposed before the node stopped.
            return Err(errors::refused(&Response::Unknown(Uncertainty::LeaderFailed)));
        };
        let outcome = match answer {
            Answer::Applied(outcome, _) => outcome,
            Answer::Node(response) => {
                if let Some(reason) = Reason::of(&response) {
                    self.context.metrics.refusals.count(reason);
                }
                self.context.metrics.proposals_failed.add(u64::from(response != Response::UsersChanged));
                return Err(errors::refused(&response));
            }
        };
        match outcome.result {
            OutcomeResult::Rejected(reject) => Err(rejected(reject)),
            OutcomeResult::AnswerTooLarge => Err(errors::answer_dropped(outcome.revision)),
            result => {
                if self.context.stores.has_several() {
                    self.context.stores.told(&[group], outcome.revision);
                }
                Ok((outcome.revision, result))
            }
        }
    }

    /// Renews a lease, at the leader.
    pub(crate) async fn renew(&self, lease: LeaseId) -> Result<Option<LeaseTimes>, Status> {
        // A renewal keeps the lease's keys alive, so it counts as a write to them.
        let verdict = self.allow(|| vec![Need::User, Need::Attached(Right::Write, lease)]).await?;
        let times = self.lease_times(lease, LeaseAsk::KeepAlive).await?;
        self.confirm(&verdict)?;
        Ok(times)
    }

    /// Reads the remaining time of a lease, at the leader. As in etcd, this needs no permission.
    pub(crate) async fn time_to_live(&self, lease: LeaseId) -> Result<Option<LeaseTimes>, Status> {
        self.lease_times(lease, LeaseAsk::TimeToLive).await
    }

    async fn lease_times(&self, lease: LeaseId, ask: LeaseAsk) -> Result<Option<LeaseTimes>, Status> {
        match self.ask_about_lease(lease, ask).await? {
            Response::Lease(times) => Ok(times),
            _ => Err(Status::internal("a question about a lease was answered like another one")),
        }
    }

    /// The keys attached to a lease, if it exists, and the revision at which they were read.
    pub(crate) async fn attached(&self, id: LeaseId) -> Result<(Revision, Option<Vec<Bytes>>), Status> {
        if self.context.stores.has_several() {
            self.read_point().await?;
        }
        let read_view = self.latest(Reach::All).await?;
        let verdict = self.allow(|| vec![Need::User, Need::Attached(Right::Read, id)]).await?;
        let stores = Arc::clone(&self.context.stores);
        let read = move |view: &dyn View| {
            let keys = match mvcc::lease(&*stores.cluster(), id)? {
                Some(_) => Some(mvcc::attached(view, id, ANSWER_BYTES_MAX)?),
                None => None,
            };
            Ok((mvcc::state(view)?.revision, keys))
        };
        let (revision, keys) = self.read_blocking(read_view, read).await?.map_err(|fault| errors::fault(&fault))?;
        self.confirm(&verdict)?;
        match keys {
            Some(None) => Err(errors::answer_too_large()),
            Some(Some(keys)) => {
                // The verdict was reached on another view, in which the lease may have had other keys.
                let need = |key: &Bytes| Need::Keys(Right::Read, Span::Key(key.clone()));
                self.check_access(&keys.iter().map(need).collect::<Vec<_>>())?;
                Ok((revision, Some(keys)))
            }
            None => Ok((revision, None)),
        }
    }

    /// Runs a put, delete or transaction only if all `fences` hold; the answer is that of the operation alone.
    pub(crate) async fn guarded(&self, op: Op, fences: &Fences) -> Result<(Revision, OpResult), Status> {
        // The operation is checked alone: the transaction around it must not count against the client's limits.
        let alone = match op {
            Op::Txn(txn) => txn,
            single => Txn { success: vec![single], ..Txn::default() },
        };
        let command = Command::Txn(alone);
        command.validate(&self.context.limits).map_err(errors::rejected)?;
        let Command::Txn(alone) = command else { unreachable!("made above") };
        let guarded = fences.guard(Op::Txn(alone));
        guarded.validate(&Limits { txn_ops_max: usize::MAX }).map_err(errors::rejected)?;
        let (revision, mut result) = if guarded.is_read_only() {
            self.read_valid_txn(guarded).await?
        } else {
            match self.propose_valid(&Command::Txn(guarded)).await? {
                (revision, OutcomeResult::Txn(result)) => (revision, result),
                _ => return Err(Status::internal("a transaction was answered like something else")),
            }
        };
        if !result.succeeded {
            return Err(fences.lost());
        }
        let inner = result.responses.pop().ok_or_else(|| Status::internal("a guarded request was not answered"))?;
        Ok((revision, inner.result))
    }

    /// Changes the members of the group; returns when the change has begun.
    pub(crate) async fn reconfigure(&self, change: Reconfiguration) -> Result<(), Response> {
        let request = Request::Reconfigure { group: GroupId::META, change };
        match self.ask(request).await {
            Ok(Some(Answer::Node(Response::Done))) => Ok(()),
            Ok(Some(Answer::Node(response))) => Err(response),
            // The node stopped, possibly after it proposed the change.
            Ok(None) => Err(Response::Unknown(Uncertainty::LeaderFailed)),
            Ok(Some(Answer::Applied(..))) | Err(_) => Err(Response::TimedOut),
        }
    }

    /// Hashes the state at a revision; 0 or less is the latest. Reads everything.
    pub(crate) async fn hash(&self, revision: Revision) -> Result<StateHash, Status> {
        // With one partition the local store answers without contacting the leader, as in etcd.
        let read_view =
            if self.context.stores.has_several() { self.latest(Reach::All).await? } else { ReadView::First };
        self.read_blocking(read_view, move |view| mvcc::hash(view, revision)).await?.map_err(|error| read_error(&error))
    }

    /// Hands leadership to the given node, or to the most suitable one.
    pub(crate) async fn move_leader(&self, to: Option<base::NodeId>) -> Result<(), Status> {
        match self.ask(Request::TransferLeadership { group: GroupId::META, to }).await?.ok_or_else(errors::stopped)? {
            Answer::Node(Response::Done) => Ok(()),
            Answer::Node(response) => Err(errors::refused(&response)),
            Answer::Applied(..) => Err(Status::internal("a transfer was answered like a write")),
        }
    }

    /// Reads a range, linearizable unless the request is serializable.
    pub(crate) async fn range(&self, request: RangeRequest) -> Result<Ranged, Status> {
        request.validate().map_err(errors::rejected)?;
        self.count(KeyAccess { kind: AccessKind::Read, key: &request.key, range_end: &request.range_end });
        let reach = |routing: &Routing| routing.reach(&request.key, &request.range_end, request.revision);
        let read_view = self.read_view_of(reach, request.serializable, request.revision).await?;
        let verdict = self.allow(|| request.needs()).await?;
        let ranged = self.read_range(read_view, request).await?;
        self.confirm(&verdict)?;
        Ok(ranged)
    }

    async fn read_range(&self, read_view: ReadView, request: RangeRequest) -> Result<Ranged, Status> {
        if request.is_cheap() {
            let read = |view: &dyn View| mvcc::range_within(view, &request, INLINE_READ_BYTES);
            let (response, rest) = read_view.look(&self.context.stores, read).map_err(|e| read_error(&e))?;
            if rest.is_none() {
                return Ok(Ranged { response, permit: None });
            }
        }
        self.large_range(read_view, request).await
    }

    /// Runs a read that may take long or return much on a blocking thread, a few at a time.
    pub(crate) async fn read_blocking<T: Send + 'static>(
        &self,
        read_view: ReadView,
        read: impl FnOnce(&dyn View) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let place = acquire_permits(&self.context.large_reads, 1).await?;
        let stores = Arc::clone(&self.context.stores);
        let read = move || {
            let found = read_view.look(&stores, read);
            // The permit is held until the read ends, even if its client goes away, to keep the limit.
            drop(place);
            found
        };
        call_timing::waits(Stage::Reading, tokio::task::spawn_blocking(read)).await.map_err(|_| errors::stopped())
    }

    async fn large_range(&self, read_view: ReadView, request: RangeRequest) -> Result<Ranged, Status> {
        let metrics = Arc::clone(&self.context.metrics);
        let read = move |view: &dyn View| metrics.time_read(|| mvcc::range_whole(view, &request, ANSWER_BYTES_MAX));
        let response = self.read_blocking(read_view, read).await?;
        let response = response.map_err(|error| read_error(&error))?.ok_or_else(errors::answer_too_large)?;
        let bytes: usize = response.result.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let permit = self.permit(bytes).await?;
        Ok(Ranged { response, permit })
    }

    /// The permit that an answer of this size must hold; a small one needs none.
    pub(crate) async fn permit(&self, bytes: usize) -> Result<Option<AnswerPermit>, Status> {
        match u32::try_from(bytes / SMALL_ANSWER_BYTES).unwrap_or(u32::MAX) {
            0 => Ok(None),
            units => Ok(Some(AnswerPermit(Arc::new(acquire_permits(&self.context.large_answers, units).await?)))),
        }
    }

    async fn large_txn(&self, read_view: ReadView, txn: Txn) -> Result<Outcome, Status> {
        let metrics = Arc::clone(&self.context.metrics);
        let read = move |view: &dyn View| metrics.time_read(|| mvcc::read_txn(view, &txn, ANSWER_BYTES_MAX));
        let outcome = self.read_blocking(read_view, read).await?;
        outcome.map_err(|fault| errors::fault(&fault))
    }

    /// A transaction: through the log if it may write, else as a read.
    pub(crate) async fn txn(&self, txn: Txn) -> Result<(Revision, mvcc::TxnResult), Status> {
        if !txn.is_read_only() {
            return match self.propose(&Command::Txn(txn)).await? {
                (revision, OutcomeResult::Txn(result)) => Ok((revision, result)),
                _ => Err(Status::internal("a transaction was answered like something else")),
            };
        }
        let command = Command::Txn(txn);
        command.validate(&self.context.limits).map_err(errors::rejected)?;
        let Command::Txn(txn) = command else { unreachable!("made above") };
        self.read_valid_txn(txn).await
    }

    /// A read-only transaction that passed the checks.
    async fn read_valid_txn(&self, txn: Txn) -> Result<(Revision, mvcc::TxnResult), Status> {
        accesses::of_txn(&txn, &mut |access| self.count(access));
        // etcd answers a transaction without operations from possibly stale state; ours reads fresh state.
        let reach = |routing: &Routing| routing::of_txn(routing, &txn);
        let read_view = self.read_view_of(reach, txn.is_serializable(), txn.latest_asked_for()).await?;
        let verdict = self.allow(|| txn.needs()).await?;
        let mut outcome = None;
        if txn.reads_are_cheap() {
            let read = |view: &dyn View| mvcc::read_txn(view, &txn, INLINE_READ_BYTES);
            let found = read_view.look(&self.context.stores, read).map_err(|fault| errors::fault(&fault))?;
            outcome = (found.result != OutcomeResult::AnswerTooLarge).then_some(found);
        }
        let outcome = match outcome {
            Some(outcome) => outcome,
            None => self.large_txn(read_view, txn).await?,
        };
        self.confirm(&verdict)?;
        match outcome.result {
            OutcomeResult::Txn(result) => Ok((outcome.revision, result)),
            OutcomeResult::AnswerTooLarge => Err(errors::answer_too_large()),
            OutcomeResult::Rejected(reject) => Err(errors::rejected(reject)),
            _ => Err(Status::internal("a transaction was answered like something else")),
        }
    }
}

/// Runs work that must not stop half-way, even if the client goes away or its deadline passes.
pub(crate) async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    // The task fails only when the node stops; then nobody knows how far it came.
    let cut = |_| Err(errors::refused(&Response::Unknown(Uncertainty::LeaderFailed)));
    tokio::spawn(call_timing::taken_along(work)).await.unwrap_or_else(cut)
}

/// Acquires permits, with a timeout: slow clients may hold the others for as long as they like.
pub(crate) async fn acquire_permits(places: &Arc<Semaphore>, units: u32) -> Result<OwnedSemaphorePermit, Status> {
    let place = tokio::time::timeout(PLACE_TIMEOUT, Arc::clone(places).acquire_many_owned(units));
    match call_timing::waits(Stage::Queueing, place).await {
        Ok(Ok(place)) => Ok(place),
        Ok(Err(_)) => Err(errors::stopped()),
        Err(_) => Err(errors::overloaded()),
    }
}

pub(crate) fn read_error(error: &ReadError) -> Status {
    match error {
        ReadError::Reject(reject) => errors::rejected(*reject),
        ReadError::Fault(fault) => errors::fault(fault),
    }
}

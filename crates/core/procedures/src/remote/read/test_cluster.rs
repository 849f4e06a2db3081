//! A cluster for tests of remote reads. Each member has replicas of some partitions only, which may lag, and calls may
//! fail.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, GroupId, Index, NodeId, Revision};
use bytes::Bytes;
use mvcc::partial::{Found, Query};
use mvcc::{AddedRules, Command, Compact, Joined, ListCounts, ReadError};
use placement::{Division, PartitionId, PartitionMap, PartitionSplit, Reach, Table};
use txn::Span;

use super::{AuthVersion, Error, RemoteReadHost, serve};
use crate::consistency::{Freshness, Refresh};
use crate::host::Member as _;
use crate::host::test_cluster::{self, Base, Error as HostError, Scenario, deref_to_base};
use crate::remote::{Call, CallFailure, HolderError, Holders, Locator, Reply};
use crate::routing::Routing;
use node::protocol::{CallGrants, KnownGrants};

pub(super) const MEMBERS: u64 = 4;
/// A request that needs a leader has failed.
pub(super) const NO_LEADER: HostError = HostError::NotApplied;

pub(super) type Member<'a> = test_cluster::Member<'a, Cluster>;

/// Changes the cluster before a call is served.
type Interference = Box<dyn FnMut(&Cluster)>;

pub(super) struct Cluster {
    base: Base,
    pub(super) routing: RefCell<Arc<Routing>>,
    /// The rules that a member learns when it catches up.
    pub(super) newer_routing: RefCell<Option<Arc<Routing>>>,
    holders: Holders,
    list_counts: RefCell<BTreeMap<NodeId, Arc<ListCounts>>>,
    /// Whether a member loses its replicas at its next read barrier over any.
    pub(super) is_leaving: Cell<bool>,
    /// The keys of a stuck transaction in every partition. A read barrier that would wait for it fails.
    pub(super) locked: RefCell<Option<Span>>,
    pub(super) failure_percent: Cell<u64>,
    pub(super) page_bytes: Cell<usize>,
    pub(super) before_call: RefCell<Option<Interference>>,
    /// The size of each reply so far.
    pub(super) replies: RefCell<Vec<usize>>,
    /// The number of keys that holders have counted so far.
    pub(super) counted: Cell<u64>,
    /// How many refreshes members were to run in the background.
    pub(super) refreshes: Cell<usize>,
    pub(super) may_read_directly: Cell<bool>,
    pub(super) version: Cell<ClusterVersion>,
    /// Whether the oracle reports grants, which that of a standby does not.
    pub(super) has_grants: Cell<bool>,
    /// The users and roles of the cluster, and those that each member has received with its last read barrier.
    pub(super) auth: Cell<AuthVersion>,
    pub(super) known_auth: RefCell<BTreeMap<NodeId, AuthVersion>>,
    /// The members that have sent a request to the oracle so far, in order.
    pub(super) barriers: RefCell<Vec<NodeId>>,
}

deref_to_base!(Cluster);

impl Cluster {
    /// Eight partitions, each on one or two of the members 2 to 4. Member 1 holds none.
    pub(super) fn new(seed: u64) -> Self {
        let base = Base::new(8, seed);
        let routing = base.stored_routing();
        let row = |group| {
            let mut holders = vec![NodeId(2 + base.below(MEMBERS - 1)), NodeId(2 + base.below(MEMBERS - 1))];
            holders.dedup();
            (group, holders)
        };
        let table: Table = routing.partitions().into_iter().map(row).collect();
        base.freshness
            .replace((1..=MEMBERS).map(NodeId).map(|id| (id, Freshness::holding(8, table.held_by(id)))).collect());
        Self {
            base,
            routing: RefCell::new(routing),
            newer_routing: RefCell::default(),
            holders: Holders::Table(table),
            list_counts: RefCell::default(),
            is_leaving: Cell::new(false),
            locked: RefCell::default(),
            failure_percent: Cell::new(0),
            page_bytes: Cell::new(64),
            before_call: RefCell::default(),
            replies: RefCell::default(),
            counted: Cell::new(0),
            refreshes: Cell::new(0),
            may_read_directly: Cell::new(seed % 2 == 1),
            version: Cell::new(if seed % 5 == 4 { ClusterVersion::BASELINE } else { ClusterVersion::LATEST }),
            has_grants: Cell::new(!seed.is_multiple_of(3)),
            auth: Cell::default(),
            known_auth: RefCell::default(),
            barriers: RefCell::default(),
        }
    }

    /// Makes the partitions of an empty cluster key ranges.
    pub(super) fn ordered(self) -> Self {
        let division = Division::Bounds(["1", "1/2", "2-", "3/", "3/0", "4/3", "5"].map(Bytes::from).into());
        let split = PartitionSplit { source: PartitionId(0), targets: (1..=8).map(PartitionId).collect(), division };
        let routing = Routing::new(&PartitionMap::default(), &[split], &AddedRules::default()).unwrap();
        self.routing.replace(Arc::new(routing));
        self
    }

    pub(super) fn member(&self, id: u64) -> Member<'_> {
        let mut locator = Locator::new(NodeId(id));
        locator.update(self.holders.clone());
        Member::new(self, id, locator)
    }

    /// Applies a command in these partitions, at the next revision.
    pub(super) fn write(&self, reach: &Reach, command: &Command) -> Revision {
        let payload = self.stamped(&command.encode());
        for group in self.routing().groups(reach) {
            self.execute(group, &payload);
        }
        self.revision.get()
    }

    pub(super) fn compact(&self, revision: Revision) {
        self.write(&Reach::All, &Command::Compact(Compact { revision }));
    }

    /// All partitions as one store, at the oracle's revision.
    pub(super) fn joined(&self) -> Joined {
        Joined::new(self.partitions().into_iter().map(|group| self.view(group)).collect(), self.revision.get()).unwrap()
    }
}

impl Scenario for Cluster {
    const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        if let Some(interfere) = &mut *self.before_call.borrow_mut() {
            interfere(self);
        }
        if self.below(100) < self.failure_percent.get() {
            return Err(if self.below(2) == 0 { CallFailure::NotSent } else { CallFailure::Lost });
        }
        let result = match serve(&self.member(to.0), &call.partitions, call.body.clone()).await {
            Ok(body) => Ok(body),
            Err(Error::Rejected(reject)) => Err(HolderError::Rejected(reject)),
            Err(Error::NoLeader | Error::Host(NO_LEADER)) => Err(HolderError::Unavailable(String::new())),
            Err(error) => panic!("a holder fails with {error:?}"),
        };
        self.replies.borrow_mut().extend(result.iter().map(Bytes::len));
        Ok(Reply { leaders: Vec::new(), result })
    }

    fn routing(&self) -> Arc<Routing> {
        Arc::clone(&self.routing.borrow())
    }

    fn catch_up(&self) -> Result<(), HostError> {
        if !self.has_leader.get() {
            return Err(NO_LEADER);
        }
        if let Some(newer) = self.newer_routing.take() {
            self.routing.replace(newer);
        }
        Ok(())
    }

    fn barrier(member: &Member<'_>, partitions: &[GroupId], keys: Option<&[Span]>) -> Result<Revision, HostError> {
        let cluster = member.cluster;
        cluster.barriers.borrow_mut().push(member.id);
        let revision = member.settle(partitions, keys, cluster.revision.get())?;
        cluster.known_auth.borrow_mut().insert(member.id, cluster.auth.get());
        Ok(revision)
    }
}

impl Member<'_> {
    fn settle(&self, partitions: &[GroupId], keys: Option<&[Span]>, revision: Revision) -> Result<Revision, HostError> {
        let cluster = self.cluster;
        let is_apart = |locked: &Span| keys.is_some_and(|keys| !keys.iter().any(|span| span.overlaps(locked)));
        let partitions = if cluster.locked.borrow().as_ref().is_some_and(is_apart) { &[] } else { partitions };
        self.assert_holds(partitions);
        if !partitions.is_empty() && cluster.is_leaving.take() {
            self.locator.borrow_mut().set_readable([]);
            return Err(NO_LEADER);
        }
        if !cluster.has_leader.get() || !partitions.is_empty() && cluster.locked.borrow().is_some() {
            return Err(NO_LEADER);
        }
        self.freshness(|freshness| freshness.passed(partitions, revision));
        Ok(revision)
    }
}

impl RemoteReadHost for Member<'_> {
    async fn read_grants(&self) -> Result<(Revision, KnownGrants), HostError> {
        let revision = self.read_barrier(Vec::new()).await?;
        let mut grants = KnownGrants::default();
        if self.cluster.has_grants.get() {
            grants.record(Index(1), revision, Vec::new());
        }
        Ok((revision, grants))
    }

    async fn barrier_at(
        &self,
        partitions: Vec<GroupId>,
        keys: Vec<Span>,
        grants: Arc<CallGrants>,
    ) -> Result<Revision, HostError> {
        self.settle(&partitions, Some(&keys), grants.revision())
    }

    fn newest_rule(&self) -> u32 {
        self.cluster.newer_routing.borrow().clone().unwrap_or_else(|| self.routing()).known()
    }

    fn auth_version(&self) -> AuthVersion {
        self.cluster.known_auth.borrow().get(&self.id).copied().unwrap_or_default()
    }

    fn may_read_directly(&self) -> bool {
        self.cluster.may_read_directly.get()
    }

    fn cluster_version(&self) -> ClusterVersion {
        self.cluster.version.get()
    }

    fn page_bytes(&self) -> usize {
        self.cluster.page_bytes.get()
    }

    fn list_counts(&self) -> Arc<ListCounts> {
        Arc::clone(self.cluster.list_counts.borrow_mut().entry(self.id).or_default())
    }

    fn refresh_in_background(&self, _: Refresh) {
        self.cluster.refreshes.update(|refreshes| refreshes + 1);
    }

    async fn run_query(&self, view: Joined, query: Query) -> Result<Result<Found, ReadError>, HostError> {
        let found = query.run(&view);
        if let Ok(Found::Page(page)) = &found {
            self.cluster.counted.update(|counted| counted + page.count);
        }
        Ok(found)
    }
}

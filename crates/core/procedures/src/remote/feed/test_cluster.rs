//! A cluster for tests of the feed. Member 1 has a feed and no replica. Members 2 to 4 hold all partitions, and each
//! replica applies its log only when it is told to, or for a read barrier. Member 1 follows splits when it is told to.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Index, NodeId, Revision};
use bytes::Bytes;
use mvcc::{
    Command, Compact, DeleteRange, Engine as _, EventBudget, EventCache, GroupEngine, Machine, MemEngine, Put,
    SourceReader, Space, Span, SplitState, SplitStep, View,
};
use watch_hub::{Hub, KeyMap, Source};

use super::message::Response;
use super::{Barrier, Feed, FeedHost, Fetch, Fetched, Holder, Next, Poll, Replicas};
use crate::host::test_cluster::{self, Base, Error, Scenario, deref_to_base};
use crate::remote::{Call, CallFailure, HolderError, Holders, Locator, Reply};
use node::protocol::KnownGrants;

pub(super) const PARTITIONS: [GroupId; 2] = [GroupId(1), GroupId(2)];
pub(super) const HOLDERS: [NodeId; 3] = [NodeId(2), NodeId(3), NodeId(4)];
pub(super) const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const ME: NodeId = NodeId(1);

/// The founding partition of a key. Keys from `c` on are in the second one.
pub(super) fn partition_of(key: &str) -> GroupId {
    PARTITIONS[usize::from(key >= "c")]
}

/// The two targets of each split. The parity of a key's letter chooses between them.
#[derive(Clone, Default)]
pub(super) struct Map(BTreeMap<GroupId, [GroupId; 2]>);

impl Map {
    pub(super) fn live(&self) -> Vec<GroupId> {
        let live: BTreeSet<_> = PARTITIONS.into_iter().flat_map(|root| self.successors(root)).collect();
        live.into_iter().collect()
    }

    pub(super) fn successors(&self, partition: GroupId) -> Vec<GroupId> {
        let of_targets = |targets: &[GroupId; 2]| targets.iter().flat_map(|target| self.successors(*target)).collect();
        self.0.get(&partition).map_or(vec![partition], of_targets)
    }

    pub(super) fn home_of(&self, key: &str) -> GroupId {
        let mut partition = partition_of(key);
        while let Some(targets) = self.0.get(&partition) {
            partition = target_of(*targets, key.as_bytes());
        }
        partition
    }

    pub(super) fn source_of(&self, span: &Span, _: Revision) -> Source {
        let homes = KEYS.into_iter().filter(|key| span.contains(key.as_bytes())).map(|key| self.home_of(key));
        match Vec::from_iter(homes.collect::<BTreeSet<_>>())[..] {
            [only] => Source::Partition(only),
            ref homes if homes == self.live() => Source::All,
            ref homes => Source::Several(homes.into()),
        }
    }
}

/// A map, and the one that follows it.
struct Switch<'a>([&'a Map; 2]);

impl KeyMap for Switch<'_> {
    fn predecessors(&self) -> Vec<GroupId> {
        self.0[0].live()
    }

    fn successors(&self, partition: GroupId) -> Vec<GroupId> {
        self.0[1].successors(partition)
    }

    fn source_of(&self, span: &Span, start: Revision) -> Source {
        self.0[1].source_of(span, start)
    }
}

fn target_of(targets: [GroupId; 2], key: &[u8]) -> GroupId {
    targets[usize::from(key[0] % 2)]
}

struct Replica {
    engine: GroupEngine<MemEngine>,
    machine: Machine,
    applied: usize,
    complete_to: Revision,
    /// The last epoch in which it has applied its whole log for a read barrier with grants.
    settled_in: Option<Index>,
}

impl Replica {
    fn new(group: GroupId) -> Self {
        let engine = GroupEngine::new(Arc::new(MemEngine::new()), Space::of(group).unwrap());
        let machine = Machine::open(&engine).unwrap();
        Self { engine, machine, applied: 0, complete_to: Revision(0), settled_in: None }
    }

    /// Returns the stamp of the command.
    fn apply(&mut self, command: &Bytes) -> Option<Revision> {
        let mut apply = self.machine.begin(self.engine.view()).unwrap();
        apply.command(command, false).unwrap();
        let stamp = apply.take_revisions().pop();
        self.engine.write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
        self.applied += 1;
        self.complete_to = self.complete_to.max(self.machine.state().revision);
        stamp
    }
}

pub(super) struct Member {
    replicas: RefCell<BTreeMap<GroupId, Replica>>,
    holder: RefCell<Holder>,
    pub(super) event_cache: EventCache,
    pub(super) leaderless: RefCell<BTreeSet<GroupId>>,
    pub(super) newest_rule: Cell<u32>,
    pub(super) has_users: Cell<bool>,
}

pub(super) struct Cluster {
    base: Base,
    pub(super) oracle: Cell<Revision>,
    /// The oracle's epoch, and its grants in it.
    epoch: Cell<u64>,
    pub(super) grants: RefCell<BTreeMap<GroupId, Revision>>,
    /// What the oracle has reported to member 1.
    known_grants: RefCell<KnownGrants>,
    logs: RefCell<BTreeMap<GroupId, Vec<Bytes>>>,
    /// The map of the cluster, and the one that member 1 follows.
    pub(super) map: RefCell<Map>,
    pub(super) followed: RefCell<Map>,
    /// The partition that is sealed, and the oracle's revision at the seal, which also numbers the attempt.
    pub(super) sealed: Cell<Option<(GroupId, Revision)>>,
    /// The revision of the last stamped command of each partition, or that of its source.
    pub(super) newest: RefCell<BTreeMap<GroupId, Revision>>,
    /// The members that serve the partitions.
    holders: RefCell<Vec<NodeId>>,
    pub(super) members: BTreeMap<NodeId, Member>,
    pub(super) feed: RefCell<Feed>,
    locator: Rc<RefCell<Locator>>,
    pub(super) has_users: Cell<bool>,
    pub(super) catch_ups: Cell<usize>,
}

deref_to_base!(Cluster);

impl Cluster {
    pub(super) fn new() -> Self {
        let member = |id| {
            let replica = |group| (group, Replica::new(group));
            let (holder, leaderless, newest_rule, has_users) = Default::default();
            (
                id,
                Member {
                    replicas: RefCell::new(PARTITIONS.map(replica).into()),
                    holder,
                    event_cache: EventCache::default(),
                    leaderless,
                    newest_rule,
                    has_users,
                },
            )
        };
        let mut locator = Locator::new(ME);
        let table = PARTITIONS.into_iter().map(|partition| (partition, HOLDERS.to_vec())).collect();
        locator.update(Holders::Table(table));
        Self {
            base: Base::new(2, 0),
            oracle: Cell::new(Revision(1)),
            epoch: Cell::new(1),
            grants: RefCell::default(),
            known_grants: RefCell::default(),
            logs: RefCell::new(PARTITIONS.map(|partition| (partition, Vec::new())).into()),
            map: RefCell::default(),
            followed: RefCell::default(),
            sealed: Cell::new(None),
            newest: RefCell::default(),
            holders: RefCell::new(HOLDERS.to_vec()),
            members: HOLDERS.map(member).into(),
            feed: RefCell::new(Feed::new(PARTITIONS.to_vec())),
            locator: Rc::new(RefCell::new(locator)),
            has_users: Cell::new(false),
            catch_ups: Cell::new(0),
        }
    }

    /// Member 1.
    pub(super) fn host(&self) -> test_cluster::Member<'_, Self> {
        test_cluster::Member { cluster: self, id: ME, locator: Rc::clone(&self.locator) }
    }

    /// Writes at most one key in each partition, at the next revision. A sealed partition rejects its key.
    pub(super) fn write(&self, keys: &[&'static str]) -> Revision {
        self.write_value(keys, &Bytes::new())
    }

    pub(super) fn write_value(&self, keys: &[&'static str], value: &Bytes) -> Revision {
        self.oracle.set(Revision(self.oracle.get().0 + 1));
        for &key in keys {
            let put = Command::Put(Put { key: key.into(), value: value.clone(), ..Put::default() }).encode();
            let partition = self.map.borrow().home_of(key);
            self.logs.borrow_mut().entry(partition).or_default().push(mvcc::stamp(&put, self.oracle.get()));
            self.grant(partition);
        }
        self.oracle.get()
    }

    /// Deletes the keys of all partitions, at the next revision.
    pub(super) fn delete_all(&self) -> Revision {
        let revision = self.write(&[]);
        let delete = DeleteRange { key: "a".into(), range_end: "e".into(), prev_kv: false };
        let delete = mvcc::stamp(&Command::DeleteRange(delete).encode(), revision);
        for (partition, log) in &mut *self.logs.borrow_mut() {
            log.push(delete.clone());
            self.grant(*partition);
        }
        revision
    }

    fn grant(&self, partition: GroupId) {
        self.newest.borrow_mut().insert(partition, self.oracle.get());
        self.grants.borrow_mut().insert(partition, self.oracle.get());
    }

    /// The oracle has a new leader, which knows no earlier grant.
    pub(super) fn replace_oracle(&self) {
        self.epoch.update(|epoch| epoch + 1);
        self.grants.take();
    }

    /// Member 1 requests the current revision, and passes the grants to its feed.
    pub(super) fn read_grants(&self) -> Revision {
        let mut known = self.known_grants.borrow_mut();
        known.record(Index(self.epoch.get()), self.oracle.get(), self.grants.borrow().clone().into_iter().collect());
        self.feed.borrow_mut().learn_grants(known.clone());
        self.oracle.get()
    }

    /// Compacts at a revision, or at the newest one at which all partitions can have settled.
    pub(super) fn compact(&self, revision: Revision) {
        let revision = self.sealed.get().map_or(revision, |(_, sealed_at)| sealed_at.min(revision));
        self.logs.borrow_mut().values_mut().for_each(|log| log.push(Command::Compact(Compact { revision }).encode()));
    }

    /// Compacts as a cluster that is not a standby does: the command gets a revision of its own in each partition.
    pub(super) fn compact_stamped(&self, revision: Revision) {
        for (partition, log) in &mut *self.logs.borrow_mut() {
            log.push(mvcc::stamp(&Command::Compact(Compact { revision }).encode(), self.write(&[])));
            self.grant(*partition);
        }
    }

    pub(super) fn seal(&self, source: GroupId) {
        let sealed_at = self.write(&[]);
        self.sealed.set(Some((source, sealed_at)));
        self.propose(source, SplitStep::Begin { attempt: sealed_at.0 as u64, rules: 0 });
        self.propose(source, SplitStep::Seal { attempt: sealed_at.0 as u64 });
    }

    pub(super) fn abort(&self) {
        let (source, sealed_at) = self.sealed.take().unwrap();
        self.propose(source, SplitStep::Reopen { attempt: sealed_at.0 as u64 });
    }

    /// Copies the sealed partition into two targets, which every holder opens, and changes the map of the cluster.
    pub(super) fn switch(&self) {
        let (source, sealed_at) = self.sealed.take().unwrap();
        let mut copied = Replica::new(source);
        for command in &self.logs.borrow()[&source] {
            copied.apply(command);
        }
        let split = copied.machine.state().split;
        let first = self.logs.borrow().len() as u64 + 1;
        let (targets, mut cursors) = ([first, first + 1].map(GroupId), BTreeMap::new());
        for target in targets {
            for member in self.members.values() {
                member.replicas.borrow_mut().insert(target, Replica::new(target));
            }
            self.propose(target, SplitStep::Receive { floor: split.source().unwrap().floor });
            self.apply(HOLDERS[0], target, 1);
            let received = self.members[&HOLDERS[0]].replicas.borrow()[&target].machine.state().split;
            let SplitState::Receiving(cursor) = received else { panic!("a target is {received:?}") };
            cursors.insert(target, cursor);
        }
        let (mut reader, budget) =
            (SourceReader::new(sealed_at.0 as u64), EventBudget { events_max: 999, bytes_max: 99_999 });
        let page =
            reader.read(&*copied.engine.view(), &cursors, &|key| target_of(targets, key), budget).unwrap().unwrap();
        page.changes.into_iter().for_each(|(target, changes)| self.propose(target, SplitStep::Copy(changes)));
        for target in targets {
            self.propose(target, SplitStep::Open(page.opening.clone().unwrap()));
            HOLDERS.into_iter().for_each(|holder| self.apply(holder, target, usize::MAX));
            self.newest.borrow_mut().insert(target, split.final_revision().unwrap());
        }
        self.propose(source, SplitStep::Retire);
        self.epoch.update(|epoch| epoch + 1);
        self.map.borrow_mut().0.insert(source, targets);
        self.place();
    }

    /// Lets the sealed replicas learn how their attempts have ended. No read barrier would make them.
    pub(super) fn apply_where_sealed(&self) {
        for (holder, member) in &self.members {
            for partition in self.logs.borrow().keys() {
                if member.replicas.borrow()[partition].machine.state().is_sealed() {
                    self.apply(*holder, *partition, usize::MAX);
                }
            }
        }
    }

    /// Makes member 1 follow all splits so far.
    pub(super) fn follow(&self, hub: &mut Hub) {
        let before = self.followed.replace(self.map.borrow().clone());
        self.feed.borrow_mut().switch(&Switch([&before, &self.map.borrow()]), self.oracle.get(), &mut [(0, hub)]);
    }

    fn propose(&self, partition: GroupId, step: SplitStep) {
        self.logs.borrow_mut().entry(partition).or_default().push(Command::Split(Box::new(step)).encode());
    }

    /// Applies at most `count` further commands on one replica.
    pub(super) fn apply(&self, holder: NodeId, partition: GroupId, count: usize) {
        let member = &self.members[&holder];
        let mut replicas = member.replicas.borrow_mut();
        let replica = replicas.get_mut(&partition).unwrap();
        // A host records the state in which it has opened a replica.
        member.holder.borrow_mut().applied(member.now(), partition, &replica.machine.state(), None);
        for command in self.logs.borrow()[&partition].iter().skip(replica.applied).take(count) {
            let stamp = replica.apply(command);
            member.holder.borrow_mut().applied(member.now(), partition, &replica.machine.state(), stamp);
        }
    }

    /// Makes one member the only holder of all partitions.
    pub(super) fn move_to(&self, holder: NodeId) {
        self.holders.replace(vec![holder]);
        self.place();
    }

    fn place(&self) {
        let table = self.logs.borrow().keys().map(|partition| (*partition, self.holders.borrow().clone())).collect();
        self.locator.borrow_mut().update(Holders::Table(table));
    }

    pub(super) fn plan(&self) -> Vec<Fetch> {
        self.feed.borrow_mut().plan(&self.locator.borrow(), self.now.get())
    }

    pub(super) fn start(&self, holder: NodeId, call: &Call) -> Poll {
        Poll::start(&self.members[&holder], ME, &call.partitions, call.body.clone()).unwrap()
    }

    /// Runs a call until it can respond or has to wait. Its read barriers pass at once.
    pub(super) fn run(&self, holder: NodeId, poll: &mut Poll) -> Next {
        self.try_run(holder, poll).unwrap()
    }

    fn try_run(&self, holder: NodeId, poll: &mut Poll) -> Result<Next, HolderError> {
        let member = &self.members[&holder];
        for barrier in poll.take_barriers(member) {
            self.pass(holder, barrier);
        }
        while poll.next(member) == Next::Read {
            poll.read(member)?;
        }
        Ok(poll.next(member))
    }

    /// Like a node, applies nothing for a barrier whose grants the replica has.
    fn pass(&self, holder: NodeId, barrier: Barrier) {
        let Barrier { partition, grants, .. } = barrier.clone();
        let member = &self.members[&holder];
        let replica = || RefMut::map(member.replicas.borrow_mut(), |replicas| replicas.get_mut(&partition).unwrap());
        let mut has_grants = false;
        if let Some(grants) = &grants {
            let (epoch, granted) = grants.of(&[partition]);
            let mut replica = replica();
            has_grants = replica.settled_in >= Some(epoch) && replica.complete_to >= granted.last_of(partition);
            replica.settled_in = replica.settled_in.max(Some(epoch));
        }
        if !has_grants {
            self.apply(holder, partition, usize::MAX);
        }
        let revision = grants.map_or(self.oracle.get(), |grants| grants.revision());
        let mut replica = replica();
        replica.complete_to = replica.complete_to.max(revision);
        member.holder.borrow_mut().barrier_ended(&barrier);
    }

    pub(super) fn finish(&self, fetch: Fetch, poll: Poll) -> Fetched {
        let body = poll.finish(&self.members[&fetch.holder]).unwrap();
        Fetched { fetch, result: Ok(Response::decode(body).unwrap().parts) }
    }
}

impl Replicas for Member {
    fn holder<T>(&self, with: impl FnOnce(&mut Holder) -> T) -> T {
        with(&mut self.holder.borrow_mut())
    }

    fn view(&self, partition: GroupId) -> Option<Box<dyn View>> {
        self.replicas.borrow().get(&partition).map(|replica| replica.engine.view())
    }

    fn event_cache(&self) -> &EventCache {
        &self.event_cache
    }

    fn complete_to(&self, partition: GroupId, _: Option<&[txn::Span]>) -> Revision {
        self.replicas.borrow()[&partition].complete_to
    }

    /// No transaction is open for long.
    fn now(&self) -> base::Instant {
        base::Instant::default()
    }

    fn leaderless(&self) -> BTreeSet<GroupId> {
        self.leaderless.borrow().clone()
    }

    fn newest_rule(&self) -> u32 {
        self.newest_rule.get()
    }

    fn checks_permissions(&self) -> bool {
        self.has_users.get()
    }
}

/// Calls end at once, so one that would wait times out. A pause never ends.
impl Scenario for Cluster {
    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        let mut poll = self.start(to, call);
        let result = self.try_run(to, &mut poll).and_then(|_| poll.finish(&self.members[&to]));
        Ok(Reply { leaders: Vec::new(), result })
    }

    async fn pause(&self, _: Duration) {
        std::future::pending::<()>().await;
    }

    fn catch_up(&self) -> Result<(), Error> {
        self.catch_ups.set(self.catch_ups.get() + 1);
        Ok(())
    }
}

impl FeedHost for test_cluster::Member<'_, Cluster> {
    fn feed<T>(&self, with: impl FnOnce(&mut Feed) -> T) -> T {
        with(&mut self.cluster.feed.borrow_mut())
    }

    fn checks_permissions(&self) -> bool {
        self.cluster.has_users.get()
    }
}

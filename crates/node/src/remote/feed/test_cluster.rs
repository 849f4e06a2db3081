//! A cluster for tests of the feed. Member 1 has a feed and no replica. Members 2 to 4 hold both partitions, and each
//! replica applies its log only when it is told to, or for a read barrier.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, GroupId, Instant, NodeId, Revision};
use bytes::Bytes;
use mvcc::{Command, Compact, Engine as _, GroupEngine, Machine, MemEngine, Put, Space, View};

use super::message::Response;
use super::{Feed, Fetch, Fetched, Holder, Host, Next, Poll, Replicas};
use crate::remote::{Call, CallFailure, Caller, Holders, Locator, Reply};

pub(super) const PARTITIONS: [GroupId; 2] = [GroupId(1), GroupId(2)];
pub(super) const HOLDERS: [NodeId; 3] = [NodeId(2), NodeId(3), NodeId(4)];
const ME: NodeId = NodeId(1);

/// Keys from `c` on are in the second partition.
pub(super) fn partition_of(key: &str) -> GroupId {
    PARTITIONS[usize::from(key >= "c")]
}

struct Replica {
    engine: GroupEngine<MemEngine>,
    machine: Machine,
    applied: usize,
    complete_to: Revision,
}

pub(super) struct Member {
    replicas: RefCell<BTreeMap<GroupId, Replica>>,
    holder: RefCell<Holder>,
    pub(super) leaderless: RefCell<BTreeSet<GroupId>>,
    pub(super) newest_rule: Cell<u32>,
    pub(super) has_users: Cell<bool>,
}

pub(super) struct Cluster {
    pub(super) oracle: Cell<Revision>,
    logs: RefCell<BTreeMap<GroupId, Vec<Bytes>>>,
    pub(super) members: BTreeMap<NodeId, Member>,
    pub(super) feed: RefCell<Feed>,
    locator: RefCell<Locator>,
    pub(super) now: Cell<Instant>,
    pub(super) has_users: Cell<bool>,
    pub(super) catch_ups: Cell<usize>,
}

impl Cluster {
    pub(super) fn new() -> Self {
        let member = |id| {
            let shared = Arc::new(MemEngine::new());
            let replica = |group| {
                let engine = GroupEngine::new(Arc::clone(&shared), Space::of(group).unwrap());
                let machine = Machine::open(&engine).unwrap();
                (group, Replica { engine, machine, applied: 0, complete_to: Revision(0) })
            };
            let (holder, leaderless, newest_rule, has_users) = Default::default();
            (
                id,
                Member {
                    replicas: RefCell::new(PARTITIONS.map(replica).into()),
                    holder,
                    leaderless,
                    newest_rule,
                    has_users,
                },
            )
        };
        let mut locator = Locator::new(ME, true);
        let table = PARTITIONS.into_iter().map(|partition| (partition, HOLDERS.to_vec())).collect();
        locator.update(ClusterVersion::REMOTE_CALLS, Holders::Table(table));
        Self {
            oracle: Cell::new(Revision(1)),
            logs: RefCell::new(PARTITIONS.map(|partition| (partition, Vec::new())).into()),
            members: HOLDERS.map(member).into(),
            feed: RefCell::new(Feed::new(PARTITIONS.to_vec())),
            locator: RefCell::new(locator),
            now: Cell::default(),
            has_users: Cell::new(false),
            catch_ups: Cell::new(0),
        }
    }

    /// Writes at most one key in each partition, at the next revision.
    pub(super) fn write(&self, keys: &[&'static str]) -> Revision {
        self.oracle.set(Revision(self.oracle.get().0 + 1));
        for &key in keys {
            let put = Command::Put(Put { key: key.into(), ..Put::default() }).encode();
            self.logs.borrow_mut().entry(partition_of(key)).or_default().push(mvcc::stamp(&put, self.oracle.get()));
        }
        self.oracle.get()
    }

    pub(super) fn compact(&self, revision: Revision) {
        self.logs.borrow_mut().values_mut().for_each(|log| log.push(Command::Compact(Compact { revision }).encode()));
    }

    /// Applies at most `count` further commands on one replica.
    pub(super) fn apply(&self, holder: NodeId, partition: GroupId, count: usize) {
        let member = &self.members[&holder];
        let mut replicas = member.replicas.borrow_mut();
        let replica = replicas.get_mut(&partition).unwrap();
        for command in self.logs.borrow()[&partition].iter().skip(replica.applied).take(count) {
            let mut apply = replica.machine.begin(replica.engine.view()).unwrap();
            apply.command(command, false).unwrap();
            replica.engine.write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
            replica.applied += 1;
            replica.complete_to = replica.complete_to.max(replica.machine.state().revision);
            member.holder.borrow_mut().compacted(partition, &replica.machine.state());
        }
    }

    /// Makes one member the only holder of both partitions.
    pub(super) fn move_to(&self, holder: NodeId) {
        let table = PARTITIONS.into_iter().map(|partition| (partition, vec![holder])).collect();
        self.locator.borrow_mut().update(ClusterVersion::REMOTE_CALLS, Holders::Table(table));
    }

    pub(super) fn plan(&self) -> Vec<Fetch> {
        self.feed.borrow_mut().plan(&self.locator.borrow(), self.now.get())
    }

    pub(super) fn start(&self, holder: NodeId, call: &Call) -> Poll {
        Poll::start(&self.members[&holder], ME, &call.partitions, call.body.clone()).unwrap()
    }

    /// Runs a call until it can respond or has to wait. Its read barriers pass at once.
    pub(super) fn run(&self, holder: NodeId, poll: &mut Poll) -> Next {
        let member = &self.members[&holder];
        for partition in poll.take_barriers(member) {
            self.apply(holder, partition, usize::MAX);
            member.replicas.borrow_mut().get_mut(&partition).unwrap().complete_to = self.oracle.get();
            member.holder.borrow_mut().barrier_ended(partition);
        }
        while poll.next(member) == Next::Read {
            poll.read(member).unwrap();
        }
        poll.next(member)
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

    fn complete_to(&self, partition: GroupId) -> Revision {
        self.replicas.borrow()[&partition].complete_to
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
impl Caller for Cluster {
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        with(&mut self.locator.borrow_mut())
    }

    fn now(&self) -> Instant {
        self.now.get()
    }

    fn retry_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        let mut poll = self.start(to, call);
        self.run(to, &mut poll);
        Ok(Reply { leaders: Vec::new(), result: poll.finish(&self.members[&to]) })
    }

    async fn pause(&self, _: Duration) {
        std::future::pending::<()>().await;
    }
}

impl Host for Cluster {
    fn feed<T>(&self, with: impl FnOnce(&mut Feed) -> T) -> T {
        with(&mut self.feed.borrow_mut())
    }

    fn checks_permissions(&self) -> bool {
        self.has_users.get()
    }

    async fn catch_up(&self) -> bool {
        self.catch_ups.set(self.catch_ups.get() + 1);
        true
    }
}

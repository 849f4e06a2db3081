//! Tests of one client thread's watches over two partitions, with a mock revision oracle and mock leaders.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use base::{Fault, GroupId, Revision};
use bytes::Bytes;
use mvcc::{Command, DeleteRange, Engine, EventCache, GroupEngine, Machine, MemEngine, Put, Space, Span, State, View};
use tokio::sync::watch;
use watch_hub::{Create, Next, ResponseKind, Source, StreamId};

use super::partitions::{Partitions, PendingBarrier};
use super::{CountLimit, LocalHub, Publisher};
use crate::errors;
use crate::shared::clients::Clients;
use crate::shared::feed::SharedFeed;

const FIRST: GroupId = GroupId(1);
const SECOND: GroupId = GroupId(2);

/// Keys from `b` on are in the second partition; with `has_rule`, all keys are. Writes are applied immediately.
struct TwoPartitions {
    stores: BTreeMap<GroupId, (GroupEngine<MemEngine>, Mutex<Machine>)>,
    event_cache: EventCache,
    oracle: AtomicI64,
    barriers: AtomicUsize,
    has_rule: AtomicBool,
    /// Whether the second partition has a leader.
    has_leader: watch::Sender<bool>,
}

impl TwoPartitions {
    fn new() -> Arc<Self> {
        let shared = Arc::new(MemEngine::new());
        let store = |group| {
            let engine = GroupEngine::new(Arc::clone(&shared), Space::of(group).unwrap());
            let machine = Mutex::new(Machine::open(&engine).unwrap());
            (group, (engine, machine))
        };
        let stores = [FIRST, SECOND].map(store).into();
        let (oracle, barriers, has_rule) = (AtomicI64::new(1), AtomicUsize::new(0), AtomicBool::new(false));
        let event_cache = EventCache::default();
        Arc::new(Self { stores, event_cache, oracle, barriers, has_rule, has_leader: watch::Sender::new(true) })
    }

    fn write(&self, key: &'static str, command: &Command, publisher: &Publisher) -> i64 {
        let revision = self.oracle.fetch_add(1, Ordering::SeqCst) + 1;
        let Source::Partition(group) = self.source_of(&Span::Key(key.into()), Revision(revision)) else {
            unreachable!("a single key")
        };
        let (engine, machine) = &self.stores[&group];
        let mut machine = machine.lock().unwrap();
        let before = machine.state().revision;
        let is_kept = publisher.is_wanted(group);
        let mut apply = machine.begin(engine.view()).unwrap();
        apply.keep_changes();
        apply.command(&mvcc::stamp(&command.encode(), Revision(revision)), false).unwrap();
        let (batch, changes) = apply.finish(Bytes::from_static(b"mark"));
        engine.write(batch).unwrap();
        publisher.publish(group, before, Revision(revision), is_kept.then_some(changes));
        revision
    }
}

impl Partitions for TwoPartitions {
    fn groups(&self) -> Vec<GroupId> {
        vec![FIRST, SECOND]
    }

    fn source_of(&self, span: &Span, _: Revision) -> Source {
        match span {
            Span::Key(key) if key[..] < b"b"[..] && !self.has_rule.load(Ordering::SeqCst) => Source::Partition(FIRST),
            Span::Key(_) => Source::Partition(SECOND),
            Span::Range(..) | Span::From(_) => Source::All,
        }
    }

    fn feed(&self) -> Option<&SharedFeed> {
        None
    }

    fn event_cache(&self) -> &EventCache {
        &self.event_cache
    }

    fn state(&self, source: &Source) -> Result<State, Fault> {
        mvcc::newest_state(&self.stores(source)?)
    }

    fn stores(&self, source: &Source) -> Result<Vec<Box<dyn View>>, Fault> {
        Ok(self
            .stores
            .iter()
            .filter(|(group, _)| source.contains(**group))
            .map(|(_, (engine, _))| engine.view())
            .collect())
    }

    fn read_barrier(&self, groups: Vec<GroupId>) -> PendingBarrier {
        self.barriers.fetch_add(1, Ordering::SeqCst);
        let revision = Revision(self.oracle.load(Ordering::SeqCst));
        let mut has_leader = self.has_leader.subscribe();
        Box::pin(async move {
            if groups.contains(&SECOND) {
                has_leader.wait_for(|has_leader| *has_leader).await.map_err(|_| errors::stopped())?;
            }
            Ok(revision)
        })
    }
}

struct Client {
    partitions: Arc<TwoPartitions>,
    hub: Arc<LocalHub>,
    publisher: Arc<Publisher>,
    stream: StreamId,
    /// Dropping this stops the hub's task.
    _stop: watch::Sender<bool>,
}

impl Client {
    fn connect() -> Self {
        let partitions = TwoPartitions::new();
        let (watches, streams) = (CountLimit::new(10), CountLimit::new(10));
        let hub = LocalHub::new(Arc::clone(&partitions) as _, Duration::from_secs(600), 1, watches, streams);
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(Arc::clone(&hub).run(stopped));
        let publisher = Publisher::new(vec![Arc::clone(&hub)], None);
        let address = "10.0.0.1:1".parse().unwrap();
        let stream = hub.open(Some(Arc::new(Clients::default()).connected(address).connection.id)).unwrap();
        Self { partitions, hub, publisher, stream, _stop: stop }
    }

    async fn watch(&self, key: &'static str, range_end: &'static str) {
        let create = Create { key: key.into(), range_end: range_end.into(), ..Create::default() };
        let needs_present = self.hub.needs_present(&create).unwrap();
        let present =
            if needs_present { self.hub.present_for(&create, self.hub.present().await).unwrap() } else { None };
        self.hub.create(self.stream, &create, present).unwrap();
        assert_matches!(self.next().await, (_, ResponseKind::Created));
    }

    fn put(&self, key: &'static str) -> i64 {
        self.partitions.write(key, &Command::Put(Put { key: key.into(), ..Put::default() }), &self.publisher)
    }

    fn delete(&self, key: &'static str) -> i64 {
        let delete = DeleteRange { key: key.into(), range_end: Bytes::new(), prev_kv: false };
        self.partitions.write(key, &Command::DeleteRange(delete), &self.publisher)
    }

    fn poll(&self, task: &mut Context<'_>) -> Poll<(i64, ResponseKind)> {
        loop {
            match self.hub.next(self.stream, task.waker()).unwrap() {
                Next::Response(response) => {
                    let revision = response.revision;
                    return Poll::Ready(match response.kind {
                        ResponseKind::Progress => (revision.0, ResponseKind::Progress),
                        kind => (response.id, kind),
                    });
                }
                Next::Read(read) => self.hub.page(self.stream, read.watcher, self.hub.read(&read).unwrap()),
                Next::Yield => {}
                Next::Wait => return Poll::Pending,
            }
        }
    }

    /// The next response, with its watch id, or with its revision if it reports progress.
    async fn next(&self) -> (i64, ResponseKind) {
        std::future::poll_fn(|task| self.poll(task)).await
    }

    /// The next responses must be the events of these revisions, for this watch.
    async fn expect(&self, watch: i64, revisions: &[i64]) {
        let mut found = Vec::new();
        while found.len() < revisions.len() {
            let (id, kind) = self.next().await;
            let ResponseKind::Events { events, .. } = kind else { panic!("expected events, got {kind:?}") };
            assert_eq!(id, watch, "the watch of {events:?}");
            found.extend(events.iter().map(|event| event.kv.mod_revision.0));
        }
        assert_eq!(found, revisions);
    }
}

#[tokio::test]
async fn a_watch_over_partitions_waits_for_all_and_one_of_a_partition_for_none() {
    let client = Client::connect();
    client.put("b");
    client.watch("a", "").await;
    client.watch("a", "c").await;
    client.partitions.has_leader.send_replace(false);
    let revisions = [client.put("a"), client.put("b"), client.put("a")];
    // The range watch waits for the second partition.
    client.expect(0, &[revisions[0], revisions[2]]).await;
    client.partitions.has_leader.send_replace(true);
    client.expect(1, &revisions).await;
}

#[tokio::test]
async fn progress_of_an_idle_partition_is_that_of_the_whole_store() {
    let client = Client::connect();
    client.watch("a", "").await;
    let first = client.put("a");
    client.expect(0, &[first]).await;
    assert_eq!(client.partitions.barriers.load(Ordering::SeqCst), 0, "a watch of one partition sends no query");
    let last = client.put("b");
    client.hub.progress(client.stream, &client.hub.state().unwrap());
    assert_eq!(client.next().await, (last, ResponseKind::Progress));
    assert_eq!(client.partitions.barriers.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_watch_follows_its_keys_when_a_rule_moves_them() {
    let client = Client::connect();
    client.watch("a", "").await;
    client.watch("b", "").await;
    let before = [client.put("a"), client.delete("a")];
    client.publisher.reroute(b"a").unwrap();
    client.partitions.has_rule.store(true, Ordering::SeqCst);
    let after = client.put("a");
    client.expect(0, &[before[0], before[1], after]).await;
    let other = client.put("b");
    client.expect(1, &[other]).await;
}

#[tokio::test]
async fn steps_are_kept_only_for_watched_partitions() {
    let client = Client::connect();
    assert!(!client.publisher.is_wanted(FIRST) && !client.publisher.is_wanted(SECOND));
    client.watch("a", "").await;
    assert!(client.publisher.is_wanted(FIRST) && !client.publisher.is_wanted(SECOND));
    client.watch("a", "c").await;
    assert!(client.publisher.is_wanted(FIRST) && client.publisher.is_wanted(SECOND));
    client.hub.cancel(client.stream, 1, &client.hub.state().unwrap());
    assert!(client.publisher.is_wanted(FIRST) && !client.publisher.is_wanted(SECOND));
    client.hub.close(client.stream);
    assert!(!client.publisher.is_wanted(FIRST) && !client.publisher.is_wanted(SECOND));
}

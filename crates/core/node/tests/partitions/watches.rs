//! A watch over all partitions on a member of the cluster: it gets every write once, in the order of revisions, while
//! members are cut off, partitions stand still and leaders change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::planted::{Defect, plant};
use base::{GroupId, Instant, NodeId, Prng, Revision};
use kernel::Protocol;
use mvcc::{Change, Event, EventBudget, EventKind, KeyValue, State};
use node::{Request, Response, Ticket};
use watch_hub::{Config, Create, Hub, Next, Query, ResponseKind, Source, StreamId};

use crate::world::{Cluster, Completion, partition};

const STREAM: StreamId = StreamId(1);
const PARTITIONS: u64 = 3;
const NOW: Instant = Instant(0);

struct Watching {
    at: NodeId,
    hub: Hub,
    /// How far the writes of each partition have been passed on.
    passed: BTreeMap<GroupId, Revision>,
    queries: Vec<(Query, Ticket)>,
    sent: Vec<Revision>,
}

impl Watching {
    /// Begins before the first write.
    fn begin(cluster: &mut Cluster, at: NodeId) -> Self {
        let mut hub = Hub::over_partitions(Config {
            progress_interval: Duration::from_secs(600),
            watchers_per_stream_max: 1,
            recent_bytes_max: 1 << 20,
            pending_max: 100,
            budget: EventBudget { events_max: 100, bytes_max: 10_000 },
            seed: 1,
        });
        hub.open(STREAM, NOW);
        let create = Create { key: "0".into(), range_end: "\0".into(), ..Create::default() };
        hub.create_in(&Source::All, STREAM, &create, &State::FRESH, State::FRESH.revision);
        let passed = (1..=PARTITIONS).map(|number| (partition(number), Revision(0))).collect();
        let mut watching = Self { at, hub, passed, queries: Vec::new(), sent: Vec::new() };
        watching.turn(cluster);
        while !watching.queries.is_empty() {
            cluster.run_for(Duration::from_millis(100));
            watching.turn(cluster);
        }
        watching
    }

    /// What the host does: passes on what was applied, then answers; asks, and takes what there is to send.
    fn turn(&mut self, cluster: &mut Cluster) {
        for (group, passed) in &mut self.passed {
            for (revision, key) in cluster.written_behind(self.at, *group, *passed) {
                let kv = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
                let change = Change { revision, events: vec![Event { kind: EventKind::Put, kv, prev_kv: None }] };
                self.hub.applied_in(*group, *passed, revision, Some(&[Arc::new(change)]));
                *passed = revision;
            }
        }
        for (query, ticket) in std::mem::take(&mut self.queries) {
            match cluster.completion(ticket) {
                None => self.queries.push((query, ticket)),
                Some(Completion::Node(Response::ReadReadyAt(at))) => self.hub.complete_query(&query, Some(*at), NOW),
                Some(_) => self.hub.complete_query(&query, None, NOW),
            }
        }
        let partitions: Vec<_> = self.passed.keys().copied().collect();
        while let Some(query) = self.hub.next_query() {
            let ticket = cluster.request(self.at, Request::ReadPartitions { groups: query.groups(&partitions) });
            self.queries.push((query, ticket));
        }
        loop {
            match self.hub.next(STREAM) {
                Next::Response(response) => {
                    if let ResponseKind::Events { events, .. } = response.kind {
                        self.sent.extend(events.iter().map(|event| event.kv.mod_revision));
                    }
                }
                Next::Wait => return,
                other => panic!("everything is in memory: {other:?}"),
            }
        }
    }
}

/// The revisions that the watch was sent, and those that it should have been sent.
fn watched(protocol: Protocol, seed: u64) -> (Vec<Revision>, Vec<Revision>) {
    let mut cluster = Cluster::new(protocol, 3, PARTITIONS);
    let mut random = Prng::new(seed);
    let mut watching = Watching::begin(&mut cluster, NodeId(1 + seed % 3));
    for _ in 0..300 {
        let at = NodeId(1 + random.below(3));
        match random.below(44) {
            0 => cluster.isolate(at),
            1..=3 => cluster.heal(),
            4 => {
                let group = GroupId(random.below(1 + PARTITIONS));
                cluster.request(at, Request::TransferLeadership { group, to: None });
            }
            5..=6 => cluster.deaf = Some(partition(1 + random.below(PARTITIONS))),
            7..=10 => cluster.deaf = None,
            11..=28 => {
                cluster.write(at, partition(1 + random.below(PARTITIONS)));
            }
            _ => cluster.run_for(Duration::from_millis(random.below(100))),
        }
        watching.turn(&mut cluster);
    }
    cluster.heal();
    cluster.deaf = None;
    for _ in 0..120 {
        cluster.run_for(Duration::from_millis(100));
        watching.turn(&mut cluster);
    }
    cluster.check_order();
    let written = |number| cluster.written_behind(watching.at, partition(number), Revision(0));
    let mut truth: Vec<_> = (1..=PARTITIONS).flat_map(written).map(|(revision, _)| revision).collect();
    truth.sort();
    (watching.sent, truth)
}

#[test]
fn a_watch_over_partitions_misses_nothing_while_leaders_change() {
    for protocol in Protocol::ALL {
        for seed in 0..4 {
            let (sent, truth) = watched(*protocol, seed);
            assert_eq!(sent, truth, "{protocol}, seed {seed}");
            assert!(truth.len() > 20, "{protocol}, seed {seed}: {} writes are too few", truth.len());
        }
    }
}

#[test]
fn a_watch_that_does_not_wait_for_all_partitions_is_noticed() {
    let is_wrong = |seed| {
        plant(Some(Defect::WatchUnsettled));
        let (sent, truth) = watched(Protocol::Raft, seed);
        plant(None);
        sent != truth
    };
    assert!((0..40).any(is_wrong));
}

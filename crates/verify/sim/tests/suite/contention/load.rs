//! Starts a cluster, and measures clients that repeat their workloads. The clients are spread over all nodes.
//!
//! Unless a request fails, each run also checks that the hot key has had exactly the writes that clients saw.

use std::cell::RefCell;
use std::ops::Range;
use std::time::Duration;

use base::time::micros;
use base::{NodeId, Revision};
use mvcc::{Command, KeyValue, Op, Put, Txn};
use placement::Factor;
use sim::{Config, Testbed, TestbedClient};
use txn::CommitProtocol;

use super::workload::{Client, KEYS, Workload, key};

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(50);
const HEARTBEAT: Duration = Duration::from_millis(100);
const RANGES_PER_NODE: u64 = 2;
const WARMUP_ROUND_TRIPS_MIN: u32 = 7;
const KEYS_PER_FILL: usize = 125;
/// The longest pause of a client between two requests, which keeps the clients from moving in step.
const PAUSE_US_MAX: u64 = 5000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Cluster {
    pub(super) nodes: u64,
    pub(super) protocol: CommitProtocol,
}

impl Cluster {
    /// Splits and fills a new cluster, turns on the delay, and runs a test.
    pub(super) fn run(self, test: &dyn Fn(&Testbed<'_>)) {
        let Self { nodes, protocol } = self;
        println!("{nodes} nodes, {protocol}");
        let config = Config { nodes, factor: Some(Factor::Three), commit: Some(protocol), ..Config::new(1) };
        Testbed::with(config, HEARTBEAT, &|testbed| {
            let ranges = RANGES_PER_NODE * nodes;
            let bounds: Vec<_> = (1..ranges).map(|range| key(ranges, range)).collect();
            testbed.administer(&|cluster, map| cluster.split_at(map, &bounds, None));
            testbed.run(vec![Box::pin(fill(testbed, ranges))]);
            testbed.set_round_trips(&|_, _| ROUND_TRIP);
            testbed.allow_failures();
            test(testbed);
        });
    }
}

/// A number of clients, and what they do.
pub(super) type Load = (u64, Workload);

/// The results of one load. Times are in round trips, and a read and the swap that follows it count as one attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Figures {
    /// The commits per round trip after the warm-up.
    pub(super) rate: f64,
    /// The mean of the attempts that end after the warm-up.
    pub(super) latency: f64,
    /// This and the following ones cover the whole run.
    pub(super) latency_max: f64,
    pub(super) commits: usize,
    pub(super) errors: usize,
}

#[derive(Clone, Copy)]
struct Attempt {
    began: Duration,
    ended: Duration,
    /// `None` after an error.
    has_committed: Option<bool>,
}

/// Runs loads together for this many round trips, after a warm-up. No request may fail or restart.
pub(super) fn measure<const N: usize>(testbed: &Testbed<'_>, round_trips: u32, loads: [Load; N]) -> [Figures; N] {
    let restarts = || nodes(testbed).map(|node| testbed.transaction_counts(node).restarted).sum::<u64>();
    let before = restarts();
    let figures = measure_beside(testbed, round_trips, loads, async {});
    assert_eq!(figures.map(|figures| figures.errors), [0; N], "errors of {loads:?}");
    assert_eq!(restarts() - before, 0, "restarts of {loads:?}");
    figures
}

/// Like [`measure`], but errors and restarts are allowed, and `other` runs at the same time.
pub(super) fn measure_beside<const N: usize>(
    testbed: &Testbed<'_>,
    round_trips: u32,
    loads: [Load; N],
    other: impl Future<Output = ()>,
) -> [Figures; N] {
    let before = read_hot_key(testbed);
    let start = testbed.now() + (round_trips / 4).max(WARMUP_ROUND_TRIPS_MIN) * ROUND_TRIP;
    let period = start..start + round_trips * ROUND_TRIP;
    let attempts = loads.map(|_| RefCell::new(Vec::new()));
    let hot_writes = &RefCell::new(Vec::new());
    let mut clients: Vec<TestbedClient<'_>> = vec![Box::pin(other)];
    for (load, attempts) in loads.into_iter().zip(&attempts) {
        for node in nodes(testbed).cycle().take(load.0 as usize) {
            let mut client = Client::new(testbed, node, clients.len() as u64);
            clients.push(Box::pin(async move {
                let own = repeat(testbed, &mut client, load, period.end).await;
                attempts.borrow_mut().extend(own);
                hot_writes.borrow_mut().extend(client.hot_writes);
            }));
        }
    }
    testbed.run(clients);
    let figures = attempts.map(|attempts| summarize(&attempts.into_inner(), &period));
    for ((clients, workload), Figures { rate, latency, latency_max, errors, .. }) in loads.into_iter().zip(figures) {
        let rate = rate / ROUND_TRIP.as_secs_f64();
        println!(
            "  {clients} {workload:?}: {rate:.1}/s, {latency:.2} round trips, at most {latency_max:.1}; {errors} errors"
        );
    }
    if figures.iter().all(|figures| figures.errors == 0) && !hot_writes.borrow().is_empty() {
        check_hot_writes(
            &before.expect("the key existed"),
            hot_writes.take(),
            &read_hot_key(testbed).expect("the key exists"),
        );
    }
    figures
}

pub(super) fn nodes(testbed: &Testbed<'_>) -> impl Iterator<Item = NodeId> + Clone + use<> {
    (1..=testbed.topology().nodes.len() as u64).map(NodeId)
}

async fn fill(testbed: &Testbed<'_>, ranges: u64) {
    let mut keys: Vec<_> = (0..KEYS).map(|number| key(ranges, number)).collect();
    keys.sort_unstable();
    for (keys, node) in keys.chunks(KEYS_PER_FILL).zip(nodes(testbed).cycle()) {
        let success = keys.iter().map(|key| Op::Put(Put { key: key.clone(), ..Put::default() })).collect();
        Client::new(testbed, node, 0).write(Command::Txn(Txn { success, ..Txn::default() })).await;
    }
}

async fn repeat(testbed: &Testbed<'_>, client: &mut Client<'_, '_>, load: Load, until: Duration) -> Vec<Attempt> {
    let (clients, workload) = load;
    let mut attempts = Vec::new();
    testbed.sleep(Duration::from_micros(client.random.below(micros(4 * ROUND_TRIP)))).await;
    for node in nodes(testbed).cycle().take_while(|_| testbed.now() < until) {
        // A single client visits all nodes in turn.
        if clients == 1 {
            client.node = node;
        }
        let began = testbed.now();
        let has_committed = client.attempt(workload).await.ok();
        attempts.push(Attempt { began, ended: testbed.now(), has_committed });
        testbed.sleep(Duration::from_micros(client.random.below(PAUSE_US_MAX))).await;
    }
    attempts
}

fn summarize(attempts: &[Attempt], period: &Range<Duration>) -> Figures {
    let latency = |attempt: &Attempt| (attempt.ended - attempt.began).div_duration_f64(ROUND_TRIP);
    let commits = attempts.iter().filter(|attempt| attempt.has_committed == Some(true));
    let timely = commits.clone().filter(|attempt| period.contains(&attempt.ended)).count();
    let latencies: Vec<_> = attempts.iter().filter(|attempt| attempt.ended >= period.start).map(latency).collect();
    Figures {
        rate: timely as f64 / (period.end - period.start).div_duration_f64(ROUND_TRIP),
        latency: latencies.iter().sum::<f64>() / latencies.len() as f64,
        latency_max: attempts.iter().map(latency).fold(0.0, f64::max),
        commits: commits.count(),
        errors: attempts.iter().filter(|attempt| attempt.has_committed.is_none()).count(),
    }
}

fn read_hot_key(testbed: &Testbed<'_>) -> Option<KeyValue> {
    let mut pair = None;
    testbed.run(vec![Box::pin(async {
        pair = Client::new(testbed, NodeId(1), 0).get_hot().await.expect("the get succeeds")
    })]);
    pair
}

fn check_hot_writes(before: &KeyValue, mut writes: Vec<(Revision, Option<Revision>)>, after: &KeyValue) {
    assert_eq!(after.version - before.version, writes.len() as i64, "the writes of the hot key");
    writes.sort_unstable();
    let mut last = before.mod_revision;
    for (revision, replaced) in writes {
        assert!(revision > last, "two writes have revision {revision}");
        assert_eq!(replaced.unwrap_or(last), last, "the pair that revision {revision} has replaced");
        last = revision;
    }
    assert_eq!(after.mod_revision, last);
}

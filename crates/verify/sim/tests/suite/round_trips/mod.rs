//! The latency of requests in round trips between nodes, with three replicas of twelve ranges.
//!
//! A figure is the mean over every pair of a node and a range. An idle cluster serves one sample at a time. A busy one
//! has sixteen writers, and serves one sample at each node, which shortens the run. `sample` has the requests, which
//! are those of `cargo xtask bench distance`.

mod sample;
mod zones;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use base::{NodeId, Prng};
use placement::Factor;
use sample::{Sample, Workload, bound};
use sim::{Config, Counter, Testbed, TestbedClient};

const ROUND_TRIP: Duration = Duration::from_millis(50);
const HEARTBEAT: Duration = Duration::from_millis(100);
const RANGES: u64 = 12;
const WRITERS: u64 = 16;
/// What nine nodes may take more than six. Each holds fewer ranges, and group 0 has five voters.
const NINE_NODES_EXTRA: f64 = 0.4;

/// A step that a workload times, and its most round trips on six nodes: idle and busy.
type Row = (&'static str, [f64; 2]);

/// Defines a module with the tests of a workload.
macro_rules! limits {
    ($name:ident, $workload:ident, $rows:expr) => {
        mod $name {
            #[test]
            fn on_six_nodes() {
                super::check(6, super::Workload::$workload, &$rows);
            }

            mod soak {
                #[test]
                #[ignore = "soak"]
                fn on_nine_nodes() {
                    super::super::check(9, super::super::Workload::$workload, &$rows);
                }
            }
        }
    };
}

limits!(puts, Put, [("put", [2.6, 2.6])]);
limits!(gets, Get, [("get", [1.7, 1.9])]);
limits!(lists, List, [("100 keys of a list over all ranges", [2.4, 3.8])]);
limits!(leases, Lease, [("first put with a lease", [4.6, 4.6]), ("revocation of a lease with one key", [5.6, 5.8])]);
limits!(locks, Lock, [("a free lock, with a new lease", [4.6, 4.6]), ("from an unlock to the next lock", [4.2, 4.4])]);
limits!(key_watches, WatchKey, [("new watch", [1.3, 1.3]), ("from a put to its event: one key", [2.9, 2.9])]);
limits!(wide_watches, WatchAll, [("from a put to its event: all ranges", [4.7, 5.7])]);

#[test]
fn at_200_ms_no_request_fails_and_no_leader_changes() {
    check_distant(Workload::ALL, 1);
}

#[test]
fn at_200_ms_no_concurrent_transaction_on_distinct_keys_fails() {
    check_distant(&[Workload::Transactions], 8);
}

/// Runs each workload with this many clients at each node, and then compacts. The nodes are 200 ms apart.
fn check_distant(workloads: &[Workload], clients_per_node: u64) {
    let round_trip = Duration::from_millis(200);
    // The manual recommends a heartbeat interval of one round trip.
    with_ranges(6, round_trip, &|testbed| {
        testbed.set_round_trips(&|_, _| round_trip);
        for &workload in workloads {
            let client = |number| -> TestbedClient<'_> {
                Box::pin(async move {
                    testbed.sleep(Duration::from_millis(number)).await;
                    for range in [number, number + RANGES / 2] {
                        Sample::new(testbed, number % 6, range).run(workload, round_trip).await;
                    }
                })
            };
            testbed.run((0..6 * clients_per_node).map(client).collect());
        }
        testbed.run(vec![Box::pin(async { Sample::new(testbed, 0, 0).compact().await })]);
    });
}

#[expect(clippy::print_stdout, reason = "the figures are shown with --nocapture")]
fn check(nodes: u64, workload: Workload, rows: &[Row]) {
    with_ranges(nodes, HEARTBEAT, &|testbed| {
        // This also shows every node the leaders of all ranges.
        let keys = if workload == Workload::List { 20 } else { 1 };
        for node in 0..nodes {
            let fill = |range| -> TestbedClient<'_> { Box::pin(Sample::new(testbed, node, range).fill(keys)) };
            testbed.run((0..RANGES).map(fill).collect());
        }
        testbed.set_round_trips(&|_, _| ROUND_TRIP);
        let idle = measure(testbed, workload, 1, 0);
        let busy = measure(testbed, workload, nodes, WRITERS);
        assert_eq!(idle.len(), rows.len());
        let extra = if nodes > 6 { NINE_NODES_EXTRA } else { 0.0 };
        let mut slow = Vec::new();
        for (row, (label, limits)) in rows.iter().enumerate() {
            let [idle_max, busy_max] = limits.map(|limit| limit + extra);
            println!("{nodes} nodes, {label}: {:.2} idle, {:.2} busy", idle[row], busy[row]);
            if idle[row] > idle_max || busy[row] > busy_max {
                slow.push(format!("{label}: at most {idle_max:.1} idle, {busy_max:.1} busy"));
            }
        }
        assert!(slow.is_empty(), "too many round trips: {slow:?}");
    });
}

/// Runs a test on a cluster whose ranges have spread leaders, and checks that no leader changes.
fn with_ranges(nodes: u64, heartbeat: Duration, test: &dyn Fn(&Testbed<'_>)) {
    let config = Config { nodes, factor: Some(Factor::Three), ..Config::new(1) };
    Testbed::with(config, heartbeat, &|testbed| {
        let bounds: Vec<_> = (1..RANGES).map(|range| bound(range).into()).collect();
        testbed.administer(&|cluster, map| cluster.split_at(map, &bounds, None));
        let leaders: Vec<NodeId> = testbed.topology().live_rows().map(|(_, row)| row.leader).collect();
        assert_eq!(leaders.len() as u64, RANGES);
        assert!((1..=nodes).all(|node| leaders.contains(&NodeId(node))), "the leaders are not spread: {leaders:?}");
        let elections = testbed.counters().get(Counter::Elections);
        test(testbed);
        assert_eq!(testbed.counters().get(Counter::Elections), elections, "a leader has changed");
    });
}

/// The mean round trips of each step of a workload, which `samplers` clients run beside `writers` others.
fn measure(testbed: &Testbed<'_>, workload: Workload, samplers: u64, writers: u64) -> Vec<f64> {
    let nodes = testbed.topology().nodes.len() as u64;
    let samples = nodes * RANGES;
    let remaining = &Cell::new(samples);
    let means = &RefCell::new(Vec::new());
    let mut clients: Vec<TestbedClient<'_>> = Vec::new();
    for writer in 0..writers {
        clients.push(Box::pin(async move {
            let mut random = Prng::new(writer);
            testbed.sleep(ROUND_TRIP * writer as u32 / writers as u32).await;
            while remaining.get() > 0 {
                Sample::new(testbed, random.below(nodes), random.below(RANGES)).fill(1).await;
            }
        }));
    }
    for sampler in 0..samplers {
        clients.push(Box::pin(async move {
            testbed.sleep(10 * ROUND_TRIP).await;
            for number in (sampler..samples).step_by(samplers as usize) {
                let node = number % nodes;
                let times = Sample::new(testbed, node, number / nodes + node).run(workload, ROUND_TRIP).await;
                let mut means = means.borrow_mut();
                means.resize(times.len(), 0.0);
                for (mean, time) in means.iter_mut().zip(times) {
                    *mean += time.div_duration_f64(ROUND_TRIP) / samples as f64;
                }
                remaining.set(remaining.get() - 1);
            }
        }));
    }
    testbed.run(clients);
    means.take()
}

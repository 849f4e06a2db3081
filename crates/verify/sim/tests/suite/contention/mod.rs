//! The rates and latencies of conflicting cross-partition transactions, with 50 ms between the nodes.
//!
//! `workload` has the requests, which include those of `cargo xtask bench distance --only contention`, and `load` runs
//! them. Latencies are compared with those of plain puts in the same cluster.

#![expect(clippy::print_stdout, reason = "the figures are shown with --nocapture")]

mod load;
mod workload;

use std::time::Duration;

use base::{LeaseId, NodeId};
use load::{Cluster, ROUND_TRIP, measure, measure_beside};
use mvcc::{Command, LeaseGrant, LeaseRevoke, Put};
use sim::Testbed;
use txn::CommitProtocol;
use workload::{Client, HOT, Workload, key};

const SIX_NODES: Cluster = Cluster { nodes: 6, protocol: CommitProtocol::Parallel };
/// The round trips of a run that, with its warm-up, outlasts the timeout of a request.
const LONG: u32 = 128;
/// The round trips of a run that only measures a steady load.
const SHORT: u32 = 32;
/// Small transactions on the hot key, beside those with ranges, on busy nodes.
const MIXED: [load::Load; 3] = [(2, Workload::Hot), (12, Workload::HotWithRange), (64, Workload::Uniform)];

#[test]
fn a_hot_key_delays_neither_its_transactions_nor_the_end_of_its_lease() {
    SIX_NODES.run(&|testbed| {
        let [puts] = measure(testbed, SHORT, [(12, Workload::Put)]);
        let loads = [(12, Workload::Hot), (6, Workload::HotWithRange), (6, Workload::PutHot)];
        let [hot, with_range, put] = measure(testbed, SHORT, loads);
        at_most(hot.latency, 1.5 * puts.latency);
        at_most(with_range.latency, 1.5 * puts.latency);
        at_most(put.latency, 2.5 * puts.latency);
        check_end_of_fence(testbed, 12, End::Revocation);
    });
}

#[track_caller]
fn at_most(value: f64, limit: f64) {
    assert!(value <= limit, "{value:.3} is above {limit:.3}");
}

#[track_caller]
fn at_least(value: f64, limit: f64) {
    assert!(value >= limit, "{value:.3} is below {limit:.3}");
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    Revocation,
    Expiry,
}

/// Attaches the hot key to a lease, which must end while fenced transactions keep reading that key.
fn check_end_of_fence(testbed: &Testbed<'_>, clients: u64, end: End) {
    const LIFETIME: Duration = Duration::from_secs(2);
    const DELAY_ROUND_TRIPS_MAX: f64 = 20.0;
    let id = LeaseId(1 + end as i64);
    let ttl_s = if end == End::Expiry { LIFETIME.as_secs() as i64 } else { 3600 };
    let due = testbed.now() + LIFETIME;
    let mut holder = Client::new(testbed, NodeId(1), 0);
    testbed.run(vec![Box::pin(async {
        holder.write(Command::LeaseGrant(LeaseGrant { id, ttl_s })).await;
        holder.write(Command::Put(Put { key: key(1, HOT), lease: id, ..Put::default() })).await;
    })]);
    // The load continues beyond the longest permitted delay.
    let [fenced] = measure_beside(testbed, 52, [(clients, Workload::Fenced)], async {
        testbed.sleep(due - testbed.now()).await;
        if end == End::Revocation {
            holder.write(Command::LeaseRevoke(LeaseRevoke { id })).await;
        }
        let delay = || (testbed.now() - due).div_duration_f64(ROUND_TRIP);
        while holder.attempt(Workload::Fenced).await.expect("a fenced transaction has a result") {
            assert_eq!(end, End::Expiry, "the fence holds after the revocation");
            at_most(delay(), DELAY_ROUND_TRIPS_MAX);
        }
        println!("  {end:?}: the fence has failed after {:.1} round trips", delay());
        at_most(delay(), DELAY_ROUND_TRIPS_MAX);
    });
    assert_eq!(fenced.errors, 0);
    at_least(fenced.commits as f64, 4.0 * clients as f64);
}

mod soak {
    use std::cell::Cell;

    use base::GroupId;
    use base::planted::{Defect, plant};

    use super::load::{Figures, nodes};
    use super::*;

    fn put_latency(testbed: &Testbed<'_>) -> f64 {
        measure(testbed, SHORT, [(64, Workload::Put)])[0].latency
    }

    #[test]
    #[ignore = "soak"]
    fn a_lone_transaction_takes_one_round_trip_more_than_a_put() {
        SIX_NODES.run(&|testbed| {
            let [put] = measure(testbed, 3 * LONG, [(1, Workload::Put)]);
            let [transaction] = measure(testbed, 3 * LONG, [(1, Workload::Uniform)]);
            at_most(transaction.latency, put.latency + 1.0);
        });
    }

    /// Checks the workloads whose compares always hold. Storing the decision may take `extra` round trips.
    fn check_latencies(protocol: CommitProtocol, extra: f64) {
        Cluster { protocol, ..SIX_NODES }.run(&|testbed| {
            let limit = 1.5 * put_latency(testbed) + extra;
            for workload in [Workload::Uniform, Workload::Fenced, Workload::Zipf, Workload::HotWithRange] {
                at_most(measure(testbed, SHORT, [(64, workload)])[0].latency, limit);
            }
            for (clients, round_trips) in [(12, SHORT), (64, LONG)] {
                at_most(measure(testbed, round_trips, [(clients, Workload::Hot)])[0].latency, limit);
            }
        });
    }

    #[test]
    #[ignore = "soak"]
    fn conflicts_add_no_latency_under_parallel_commit() {
        check_latencies(CommitProtocol::Parallel, 0.0);
    }

    #[test]
    #[ignore = "soak"]
    fn conflicts_add_no_latency_under_two_phase_and_three_phase_commit() {
        check_latencies(CommitProtocol::TwoPhase, 2.0);
        check_latencies(CommitProtocol::ThreePhase, 2.0);
    }

    #[test]
    #[ignore = "soak"]
    fn puts_and_gets_of_the_hot_key_stay_fast() {
        SIX_NODES.run(&|testbed| {
            let limit = 2.5 * put_latency(testbed);
            let loads = [(64, Workload::Hot), (6, Workload::PutHot), (6, Workload::GetHot)];
            for figures in measure(testbed, 2 * SHORT, loads) {
                at_most(figures.latency, limit);
            }
        });
    }

    #[test]
    #[ignore = "soak"]
    fn contended_swaps_keep_committing() {
        for protocol in CommitProtocol::ALL {
            // A stored decision adds two round trips to the three of each transaction for which a swap waits.
            let slowdown = if protocol == CommitProtocol::Parallel { 1.0 } else { 5.0 / 3.0 };
            Cluster { protocol, ..SIX_NODES }.run(&|testbed| {
                let [bank] = measure(testbed, 2 * LONG, [(64, Workload::Bank)]);
                let [counter] = measure(testbed, 2 * LONG, [(12, Workload::Counter)]);
                at_least(bank.rate, 0.75 / slowdown);
                at_most(bank.latency, 15.0 * slowdown);
                at_least(counter.rate, 0.15 / slowdown);
                at_most(counter.latency, 10.0 * slowdown);
            });
        }
    }

    /// They have the limits of a get of the hot key, and of the counter.
    #[test]
    #[ignore = "soak"]
    fn responses_that_need_the_pairs_of_a_hot_key_form_no_chain() {
        SIX_NODES.run(&|testbed| {
            let limit = 2.5 * put_latency(testbed);
            at_most(measure(testbed, SHORT, [(64, Workload::HotWithPairs)])[0].latency, limit);
            for clients in [12, 64] {
                let [swaps] = measure(testbed, LONG, [(clients, Workload::SwapOrGet)]);
                at_least(swaps.rate, 0.15);
                at_most(swaps.latency, 10.0);
            }
        });
    }

    #[test]
    #[ignore = "soak"]
    fn transactions_apply_few_entries_and_spread_their_traffic() {
        SIX_NODES.run(&|testbed| {
            let entries_before = testbed.applied_entries();
            let bytes_before: Vec<_> = nodes(testbed).map(|node| (node, testbed.peer_bytes(node))).collect();
            let [uniform] = measure(testbed, LONG, [(64, Workload::Uniform)]);
            // The last outcomes follow their responses.
            testbed.run(vec![Box::pin(testbed.sleep(10 * ROUND_TRIP))]);
            let entries = (testbed.applied_entries() - entries_before) as f64 / uniform.commits as f64;
            let bytes = bytes_before.iter().map(|(node, before)| (testbed.peer_bytes(*node) - before) as f64);
            let percent = 100.0 * bytes.clone().fold(0.0, f64::max) / bytes.sum::<f64>();
            println!("  {entries:.2} entries per transaction; the busiest node has {percent:.1} % of the peer bytes");
            at_most(entries, 13.5);
            at_most(percent, 22.0);
        });
    }

    #[test]
    #[ignore = "soak"]
    fn twelve_nodes_commit_more_than_six() {
        let [six, twelve] = [6, 12].map(|nodes| {
            let rate = Cell::new(0.0);
            Cluster { nodes, ..SIX_NODES }
                .run(&|testbed| rate.set(measure(testbed, SHORT, [(32 * nodes, Workload::Uniform)])[0].rate));
            rate.get()
        });
        at_least(twelve, 1.6 * six);
    }

    /// Runs 640 clients on the hot key. Also returns the most open records in the partitions that one node leads.
    fn overload(testbed: &Testbed<'_>, round_trips: u32) -> (Figures, usize) {
        /// The round trips that are left out. All clients start at once, so many older transactions arrive while
        /// younger ones are only named, and may exceed the bound.
        const FIRST_WAVE: u32 = 7;
        let mut open_max = 0;
        let [figures] = measure_beside(testbed, round_trips, [(640, Workload::Hot)], async {
            testbed.sleep(FIRST_WAVE * ROUND_TRIP).await;
            for _ in 0..4 * (round_trips - FIRST_WAVE) {
                testbed.sleep(ROUND_TRIP / 4).await;
                open_max = nodes(testbed).map(|node| testbed.transaction_counts(node).open).fold(open_max, usize::max);
            }
        });
        println!("  at most {open_max} open records on one leader");
        (figures, open_max)
    }

    #[test]
    #[ignore = "soak"]
    fn ten_times_the_clients_keep_the_rate_and_x47_an_unbounded_queue_is_found() {
        /// 256 for the hot key. About an eleventh of them also use the other range of its leader.
        const OPEN_MAX: usize = 300;
        SIX_NODES.run(&|testbed| {
            let rates = [64, 160, 320].map(|clients| measure(testbed, SHORT, [(clients, Workload::Hot)])[0].rate);
            let (overloaded, open) = overload(testbed, LONG);
            assert_eq!(overloaded.errors, 0);
            at_least(overloaded.rate, 0.8 * rates.into_iter().fold(0.0, f64::max));
            at_most(overloaded.latency_max, 2.0 * overloaded.latency);
            assert!(open <= OPEN_MAX, "{open}");
            plant(Some(Defect::UnboundedQueue));
            let (_, open) = overload(testbed, 8);
            plant(None);
            assert!(open > OPEN_MAX, "{open}");
        });
    }

    #[test]
    #[ignore = "soak"]
    fn no_transaction_starves_beside_those_with_ranges() {
        SIX_NODES.run(&|testbed| {
            let limit = 2.5 * put_latency(testbed);
            for figures in measure(testbed, LONG, MIXED) {
                at_most(figures.latency_max, limit);
            }
        });
    }

    #[test]
    #[ignore = "soak"]
    fn a_slow_oracle_causes_no_errors_and_no_restarts() {
        SIX_NODES.run(&|testbed| {
            let oracle = testbed.leader(GroupId::META);
            // This exceeds the time after which a request to the oracle, or a prepare, is sent again.
            let slow = 6 * ROUND_TRIP;
            testbed.set_round_trips(&|from, to| if from == oracle || to == oracle { slow } else { ROUND_TRIP });
            let [puts] = measure(testbed, LONG, [(64, Workload::Put)]);
            for workload in [Workload::Uniform, Workload::Hot] {
                at_most(measure(testbed, 2 * LONG, [(64, workload)])[0].latency, 2.0 * puts.latency);
            }
            assert_eq!(testbed.leader(GroupId::META), oracle);
        });
    }

    #[test]
    #[ignore = "soak"]
    fn fenced_transactions_do_not_keep_their_lock_alive() {
        for protocol in CommitProtocol::ALL {
            Cluster { protocol, ..SIX_NODES }.run(&|testbed| {
                check_end_of_fence(testbed, 64, End::Revocation);
                check_end_of_fence(testbed, 64, End::Expiry);
            });
        }
    }
}

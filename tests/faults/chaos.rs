//! Fault injection on real processes while `sinew check cluster` runs. Under every fault the responses must be those of
//! a correct store, and the cluster must recover without intervention.
//!
//! A fault lasts until it has had its effect: writes must succeed without the affected node, and through it once it has
//! recovered. Scenarios that the machine does not permit are reported as skipped.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use test_machine::SmallDisk;

use crate::support::cluster::Cluster;
use crate::support::judge::Judge;
use crate::support::netns::Namespaces;
use crate::support::proxy::{Network, Weather};
use crate::support::scenario::{between, eventually, run, seed, skip_for_lack_of};

/// How long a write may take before another is tried: longer than an election.
const ATTEMPT: Duration = Duration::from_secs(3);

/// Waits until a node carries out a write.
async fn works(cluster: &Cluster, at: usize) {
    let client = cluster.client(at).with_timeout(ATTEMPT);
    eventually(&format!("a write at node {at}"), || async {
        client.put("chaos/probe", "1").await.map(|_| ()).map_err(|status| status.to_string())
    })
    .await;
}

/// Waits until every node does.
async fn all_work(cluster: &Cluster) {
    for at in 0..cluster.nodes.len() {
        works(cluster, at).await;
    }
}

async fn judge(cluster: &Cluster, prng: &mut base::Prng) -> Judge {
    Judge::start(&cluster.endpoints(), prng.below(1 << 32)).await
}

/// Fills the time between two faults.
async fn a_moment(prng: &mut base::Prng) {
    tokio::time::sleep(between(prng, 100, 900)).await;
}

/// Four rounds of faults, and more until this time has passed. Each member coordinates by another commit protocol.
fn kill_and_freeze(at_least: Duration, size: usize, flags: &[&str]) {
    run(async {
        let mut prng = seed(31);
        // Here keys lie in several partitions, and most of the load are transactions over them.
        let mut cluster = Cluster::prepare(size, &[&["--partitions", "16"], flags].concat());
        let network = if size > 3 { Some(Network::between(&mut cluster, &mut prng).await) } else { None };
        for (at, protocol) in (0..size).zip(["parallel", "two-phase", "three-phase"].into_iter().cycle()) {
            cluster.nodes[at].flags.push(format!("--commit-protocol={protocol}"));
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        let (endpoints, load_seed) = (cluster.endpoints(), prng.below(1 << 32));
        let judge = if size > 3 {
            let judge = Judge::of_contention(&endpoints, load_seed).await;
            judge.wait_for_transfers("before the faults").await;
            judge
        } else {
            Judge::of_transactions(&endpoints, load_seed).await
        };
        let begun = Instant::now();
        for round in (0..).take_while(|round| *round < 4 || begun.elapsed() < at_least) {
            a_moment(&mut prng).await;
            let (killed, frozen) = (prng.below(size as u64) as usize, prng.below(size as u64) as usize);
            if killed == frozen {
                // All at once.
                (0..size).for_each(|at| cluster.kill(at));
                (0..size).for_each(|at| cluster.restart(at));
            } else {
                cluster.pause(frozen);
                a_moment(&mut prng).await;
                cluster.kill(killed);
                a_moment(&mut prng).await;
                cluster.resume(frozen);
                works(&cluster, frozen).await;
                cluster.restart(killed);
            }
            if let Some(network) = network.as_ref().filter(|_| round % 2 == 1) {
                // The leader of group 0 orders the transactions.
                let leader = cluster.leader().await;
                (0..size).filter(|other| *other != leader).for_each(|other| network.cut_both_ways(leader, other));
                works(&cluster, (leader + 1) % size).await;
                network.heal();
            }
            all_work(&cluster).await;
        }
        judge.wait_for_transfers("after the faults").await;
        judge.verdict().await;
    });
}

/// Messages are lost, late, repeated, overtaken and damaged, and do no harm.
fn bad_weather(protocol: &str, scenario: u64) {
    run(async {
        let mut prng = seed(scenario);
        let mut cluster = Cluster::prepare(3, &["--consensus", protocol]);
        let network = Network::between(&mut cluster, &mut prng).await;
        (0..3).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        let judge = judge(&cluster, &mut prng).await;
        network.set_weather(Weather { lost: 30, repeated: 50, overtaken: 50, damaged: 2, delay_ms_max: 15 });
        let counts = network.counts();
        let faults = [
            ("lost", &counts.lost),
            ("repeated", &counts.repeated),
            ("overtaken", &counts.overtaken),
            ("damaged", &counts.damaged),
        ];
        for (name, happened) in faults {
            eventually(&format!("messages {name}"), || async {
                let count = happened.load(Ordering::Relaxed);
                if count >= 10 { Ok(()) } else { Err(format!("{count} of {}", counts.passed.load(Ordering::Relaxed))) }
            })
            .await;
            all_work(&cluster).await;
        }
        network.set_weather(Weather::default());
        all_work(&cluster).await;
        judge.verdict().await;
        assert!(counts.passed.load(Ordering::Relaxed) > 1_000, "the network was not used");
    });
}

/// The system refuses an fsync of the log: the node stops and says why, and nothing rests on what was not synced.
#[test]
fn failing_fsync_stops_the_node_and_loses_nothing() {
    /// Syncs of the log's thread that go well: enough to start, few enough to come soon.
    const GOOD_SYNCS: u32 = 200;
    run(async {
        let mut prng = seed(35);
        let inject = format!("inject=fdatasync:error=EIO:when={GOOD_SYNCS}+");
        let wrapper =
            ["strace", "-D", "-f", "-qqq", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", &inject];
        if !test_machine::probe(&[&wrapper[..], &["true"]].concat()) {
            return skip_for_lack_of("strace, and permission to trace");
        }
        let mut cluster = Cluster::prepare(3, &[]);
        cluster.nodes[1].wrapper = wrapper.map(str::to_owned).into();
        (0..3).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        let judge = judge(&cluster, &mut prng).await;
        let status = cluster.wait_exit(1).await;
        assert!(!status.success(), "stopping for a failed fsync is a failure: {status}");
        let said = cluster.output(1);
        assert!(said.contains("fdatasync") && said.contains("Input/output error"), "no reason in:\n{said}");
        works(&cluster, 0).await;
        works(&cluster, 2).await;
        // The disk is mended, and what it holds is believed again after it was read.
        cluster.nodes[1].wrapper.clear();
        cluster.restart(1);
        all_work(&cluster).await;
        judge.verdict().await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn nodes_killed_and_frozen_at_random_stay_consistent() {
        kill_and_freeze(Duration::ZERO, 3, &[]);
    }

    #[test]
    #[ignore = "slow"]
    fn raft_survives_network_faults() {
        bad_weather("raft", 38);
    }

    /// Whoever waits for a frame that seems to be megabytes long hears nothing of what follows; not for ever.
    #[test]
    #[ignore = "slow"]
    fn a_frame_with_a_damaged_length_does_not_block_the_connection_forever() {
        run(async {
            let mut prng = seed(37);
            let mut cluster = Cluster::prepare(3, &[]);
            let network = Network::between(&mut cluster, &mut prng).await;
            (0..3).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            let leader = cluster.leader().await;
            let lost = |cluster: &Cluster| cluster.output(leader).matches("lost connection to peer").count();
            let before = lost(&cluster);
            network.stretch_a_frame(leader, (leader + 1) % 3);
            eventually("a connection made anew", || async {
                if lost(&cluster) > before { Ok(()) } else { Err("the damage went unnoticed".to_owned()) }
            })
            .await;
            all_work(&cluster).await;
        });
    }

    /// The leader alone, deaf, or dumb; and two nodes that do not hear each other.
    #[test]
    #[ignore = "slow"]
    fn links_cut_one_by_one_leave_a_majority_that_works() {
        run(async {
            let mut prng = seed(33);
            let mut cluster = Cluster::prepare(3, &[]);
            let network = Network::between(&mut cluster, &mut prng).await;
            (0..3).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            let judge = judge(&cluster, &mut prng).await;
            for case in ["alone", "deaf", "dumb", "without one follower"] {
                let leader = cluster.leader().await;
                let others = [(leader + 1) % 3, (leader + 2) % 3];
                match case {
                    "alone" => others.iter().for_each(|other| network.cut_both_ways(leader, *other)),
                    "deaf" => others.iter().for_each(|other| network.cut(*other, leader)),
                    "dumb" => others.iter().for_each(|other| network.cut(leader, *other)),
                    _ => network.cut_both_ways(leader, others[0]),
                }
                // Somebody who hears a majority leads, and the others find it.
                works(&cluster, others[1]).await;
                a_moment(&mut prng).await;
                if case != "without one follower" {
                    works(&cluster, others[0]).await;
                }
                network.heal();
                all_work(&cluster).await;
            }
            judge.verdict().await;
            assert!(network.counts().cut.load(Ordering::Relaxed) > 20, "nothing was cut");
        });
    }

    /// Silence as of a pulled cable: nothing is refused or reset, and what was under way may arrive much later.
    #[test]
    #[ignore = "slow"]
    fn silent_network_partitions_lose_nothing() {
        run(async {
            let mut prng = seed(34);
            let mut cluster = Cluster::prepare(3, &[]);
            let Some(cables) = Namespaces::around(&mut cluster) else { return };
            (0..3).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            let judge = judge(&cluster, &mut prng).await;
            for _ in 0..2 {
                let leader = cluster.leader().await;
                let others = [(leader + 1) % 3, (leader + 2) % 3];
                others.iter().for_each(|other| cables.cut(leader, *other));
                works(&cluster, others[0]).await;
                works(&cluster, others[1]).await;
                let alone = cluster.client(leader).with_timeout(Duration::from_secs(1));
                alone.put("chaos/alone", "1").await.expect_err("a leader without a majority must not acknowledge");
                others.iter().for_each(|other| cables.reconnect(leader, *other));
                all_work(&cluster).await;
            }
            judge.verdict().await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn full_disk_of_one_node_does_not_stop_the_others() {
        run(async {
            let mut prng = seed(36);
            let mut cluster = Cluster::prepare(3, &[]);
            let Some(disk) = SmallDisk::mount(&cluster.nodes[0].data_dir) else { return };
            (0..3).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            let judge = judge(&cluster, &mut prng).await;
            let ballast = disk.fill();
            // Fills what is left in files that exist already. The node that fills up may have led, so some get no
            // answer.
            let client = cluster.client(1).with_timeout(ATTEMPT);
            let is_refused = |status: &tonic::Status| status.code() == tonic::Code::ResourceExhausted;
            let mut written = 0;
            while !client.put("chaos/large", vec![b'x'; 1_000_000]).await.is_err_and(|status| is_refused(&status)) {
                written += 1;
                assert!(written < 1_000, "a full disk is not noticed");
            }
            works(&cluster, 1).await;
            works(&cluster, 2).await;
            assert_eq!(cluster.exited(0), None, "a full disk is no reason to stop");
            cluster.kill(0);
            cluster.restart(0);
            works(&cluster, 1).await;
            std::fs::remove_file(ballast).expect("giving the space back");
            all_work(&cluster).await;
            judge.verdict().await;
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn members_that_lack_partitions_stay_consistent_when_killed_frozen_and_cut_off() {
        kill_and_freeze(Duration::ZERO, 6, &["--replication-factor=3"]);
    }

    #[test]
    #[ignore = "soak"]
    fn transfers_survive_minutes_of_killed_and_frozen_nodes() {
        kill_and_freeze(Duration::from_secs(180), 3, &[]);
    }

    #[test]
    #[ignore = "soak"]
    fn multi_paxos_survives_network_faults() {
        bad_weather("multi-paxos", 39);
    }

    #[test]
    #[ignore = "soak"]
    fn zab_survives_network_faults() {
        bad_weather("zab", 40);
    }

    #[test]
    #[ignore = "soak"]
    fn paxos_raft_survives_network_faults() {
        bad_weather("paxos-raft", 41);
    }
}

//! Periodic work survives restarts, new members and wrong clocks, and is reported if it keeps failing.

use std::time::{Duration, Instant};

use api::etcdserverpb::RangeRequest;
use tokio::time::sleep;
use tonic::Code;

use crate::support::client::{Client, get_request, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::status_shows;
use crate::support::edge::Edge;
use crate::support::environment::faketime_library;
use crate::support::metrics::metrics;
use crate::support::scenario::{TIMEOUT, eventually, run, skip_for_lack_of};

/// Less than half of the periods in these tests.
const UPTIME: Duration = Duration::from_millis(1100);

/// Writes three revisions, and returns the first.
async fn write_history(client: &Client) -> i64 {
    let first = revision(client.put("k", "1").await.expect("a put").header.as_ref());
    for value in ["2", "3"] {
        client.put("k", value).await.expect("a put");
    }
    first
}

async fn is_compacted(client: &Client, revision: i64) -> bool {
    let read = client.range(RangeRequest { revision, ..get_request("k") }).await;
    read.is_err_and(|status| status.code() == Code::OutOfRange)
}

async fn wait_compacted(client: &Client, revision: i64) {
    eventually("the history is compacted", || async {
        if is_compacted(client, revision).await { Ok(()) } else { Err(String::new()) }
    })
    .await;
}

async fn restart(cluster: &mut Cluster) {
    cluster.kill(0);
    cluster.restart(0);
    cluster.wait_ready().await;
}

#[test]
fn a_member_that_never_runs_for_a_whole_period_still_compacts_scrubs_and_compares() {
    run(async {
        let flags = ["--auto-compaction-retention=3s", "--scrub-interval=3s", "--corrupt-check-time=3s"];
        let mut cluster = Cluster::start_with(1, &flags).await;
        let first = write_history(&cluster.client(0)).await;
        let begun = Instant::now();
        let mut done = [false; 3];
        while done != [true; 3] {
            assert!(begun.elapsed() < TIMEOUT, "compacted, scrubbed, compared: {done:?}");
            restart(&mut cluster).await;
            sleep(UPTIME).await;
            done[0] |= is_compacted(&cluster.client(0), first).await;
            done[1] |= cluster.output(0).contains("scrubbed the stored data");
            done[2] |= metrics(&cluster, 0).await.sum("sinew_member_comparisons_total") > 0.0;
        }
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_failing_duty_of_any_member_is_a_finding_and_a_metric_until_it_succeeds() {
        run(async {
            let cluster = Cluster::start_with(2, &["--auto-compaction-retention=3s"]).await;
            let obstacle = cluster.nodes[1].data_dir.join("TIMERS.tmp");
            let block = || async { std::fs::create_dir(&obstacle).map_err(|error| error.to_string()) };
            eventually("the file cannot be written", block).await;
            let finding = "n1 cannot save the timers of its periodic work";
            status_shows(&cluster, finding).await;
            cluster.succeeds(0, &["status"]).await;
            assert_eq!(metrics(&cluster, 1).await.values("sinew_duty_failing", "timers"), [1.0]);

            std::fs::remove_dir(&obstacle).expect("removed");
            eventually("the duty succeeds", || async {
                let values = metrics(&cluster, 1).await.values("sinew_duty_failing", "timers");
                if values == [0.0] { Ok(()) } else { Err(format!("{values:?}")) }
            })
            .await;
            assert!(!cluster.succeeds(0, &["status"]).await.contains(finding));
        });
    }

    #[test]
    #[ignore = "slow"]
    fn an_edge_that_never_runs_for_a_whole_retention_still_compacts() {
        run(async {
            let cluster = Cluster::start(1).await;
            let flags = ["--auto-compaction-retention=3s", "--prefix=k"];
            let mut edge = Edge::start(&cluster.nodes[0].endpoint(), &flags).await;
            let first = write_history(&edge.client()).await;
            let floor = "etcd_debugging_mvcc_compact_revision";
            let begun = Instant::now();
            while edge.metric(floor).await <= first as f64 {
                assert!(begun.elapsed() < TIMEOUT, "nothing is compacted");
                edge.kill();
                edge.restart();
                edge.wait_metric(floor, |_| true).await;
                sleep(UPTIME).await;
            }
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_number_of_revisions_is_applied_soon_after_a_restart() {
        run(async {
            // Unlike a single member, neither is the leader when it starts.
            let mut cluster = Cluster::start(2).await;
            let first = write_history(&cluster.client(0)).await;
            let flags = ["--auto-compaction-mode=revision", "--auto-compaction-retention=1"];
            for at in 0..2 {
                cluster.kill(at);
                cluster.nodes[at].flags.extend(flags.map(str::to_owned));
            }
            cluster.restart(0);
            cluster.restart(1);
            wait_compacted(&cluster.client(0), first).await;
        });
    }

    #[test]
    #[ignore = "soak"]
    fn a_new_leader_knows_the_age_of_history_from_before_it_joined() {
        run(async {
            // Only the new member compacts, and its own samples would take longer than the wait at the end.
            let retention = TIMEOUT + Duration::from_secs(20);
            let mut cluster = Cluster::start_with(1, &["--partitions=1", "--auto-compaction-retention=1h"]).await;
            let first = write_history(&cluster.client(0)).await;
            sleep(retention).await;
            let new = cluster.join(&[&format!("--auto-compaction-retention={}s", retention.as_secs())]).await;
            cluster.join(&["--auto-compaction-retention=1h"]).await;
            cluster.settled().await;
            let id = format!("{:x}", cluster.client(new).id().await);
            cluster.succeeds(cluster.leader().await, &["move-leader", &id]).await;
            wait_compacted(&cluster.client(new), first).await;
        });
    }

    #[test]
    #[ignore = "soak"]
    fn a_clock_that_jumps_while_the_member_is_down_neither_shortens_nor_stops_the_retention() {
        let Some(library) = faketime_library() else { return skip_for_lack_of("faketime") };
        run(async {
            let mut cluster = Cluster::start_with(1, &["--auto-compaction-retention=10s"]).await;
            let begun = Instant::now();
            let first = write_history(&cluster.client(0)).await;
            let library = format!("LD_PRELOAD={library}");
            for offset in ["FAKETIME=+365d", "FAKETIME=-365d"].into_iter().cycle() {
                sleep(3 * UPTIME).await;
                if is_compacted(&cluster.client(0), first).await {
                    break;
                }
                assert!(begun.elapsed() < TIMEOUT, "nothing is compacted");
                let wrapper = ["env", &library, offset, "FAKETIME_DONT_FAKE_MONOTONIC=1"];
                cluster.nodes[0].wrapper = wrapper.map(str::to_owned).into();
                restart(&mut cluster).await;
            }
            assert!(begun.elapsed() >= Duration::from_secs(10), "compacted after {:?}", begun.elapsed());
        });
    }
}

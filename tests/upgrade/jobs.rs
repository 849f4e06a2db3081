//! Jobs and schedules while leaders of this release and of the previous one alternate.

use base::ClusterVersion;

use crate::support::cluster::Cluster;
use crate::support::files::{file, path};
use crate::support::jobs::{done, wait_for_key};
use crate::support::releases::{start_as, start_with_release};
use crate::support::scenario::{eventually, run};

const LAST: &str = "sinew-jobs/-/cron/yearly/last";
const UPTIME: &str = "sinew-jobs/-/uptime";

async fn make_leader(cluster: &Cluster, at: usize) {
    let id = cluster.client(at).status().await.expect("a status").header.expect("a header").member_id;
    eventually("a leadership transfer", || async {
        let leader = cluster.leader().await;
        if leader == at {
            return Ok(());
        }
        Err(format!("{:?}", cluster.command(leader, &["move-leader", &format!("{id:x}")]).await))
    })
    .await;
}

/// Sets the schedule back to 1970. Returns whether the leader then stores the period that it has missed.
async fn stores_missed_period(cluster: &Cluster) -> bool {
    let client = cluster.client(0);
    client.put(LAST, r#"{"time_ms":1}"#).await.expect("a put");
    wait_for_key(&client, LAST, "skipped").await;
    let last = client.get(LAST).await.expect("a read").kvs;
    String::from_utf8_lossy(&last[0].value).contains("missed")
}

/// Runs a job, and waits until it has expired. Returns whether the leader stores its uptime.
async fn stores_uptime(cluster: &Cluster, tasks: &str) -> bool {
    let client = cluster.client(0);
    done(cluster, &["submit", "brief", "--keep=2s", "-f", tasks]);
    done(cluster, &["work", "brief", "--", "true"]);
    eventually("the job expires", || async {
        let found = client.get("sinew-jobs/-/job/brief").await.map_err(|status| status.to_string())?.kvs;
        if found.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    client.get(UPTIME).await.expect("a read").count > 0
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn leaders_of_both_releases_store_missed_periods_and_their_uptime() {
        run(async {
            let mut cluster = start_with_release(ClusterVersion::PREVIOUS, 3, &[]).await;
            let tasks = file("1\n");
            done(&cluster, &["schedule", "yearly", "--cron=0 0 1 1 *", "--missed=none", "-f", path(&tasks)]);
            // The uptime is deleted once no job can expire.
            done(&cluster, &["submit", "kept", "-f", path(&tasks)]);
            done(&cluster, &["work", "kept", "--", "true"]);

            for release in [None, Some(ClusterVersion::PREVIOUS)] {
                start_as(&mut cluster, 0, release).await;
                make_leader(&cluster, 0).await;
                assert!(stores_missed_period(&cluster).await, "{release:?}");
                assert!(stores_uptime(&cluster, path(&tasks)).await, "{release:?}");
            }
        });
    }
}

//! With a replication factor every member leads partitions, and the others take over when it fails or stops.

use std::collections::BTreeSet;

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::files::{file, path};
use crate::support::scenario::{eventually, run};

/// These directories are in all four partitions.
const DIRECTORIES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// Waits until the member `at` sees `count` different leaders of the partitions.
async fn wait_for_leaders(cluster: &Cluster, at: usize, count: usize) {
    eventually("the leaders of the partitions", || async {
        let output = Cli::new(["partition", "list", "--write-out=json", "--endpoints", &cluster.nodes[at].endpoint()])
            .run()
            .output;
        let listed: serde_json::Value = serde_json::from_str(&output).map_err(|_| output.clone())?;
        let partitions = listed["partitions"].as_array().expect("the partitions");
        let leaders: BTreeSet<u64> = partitions.iter().map(|row| row["leader"].as_u64().expect("a leader")).collect();
        if leaders.len() == count && !leaders.contains(&0) { Ok(()) } else { Err(output) }
    })
    .await;
}

async fn write_all(cluster: &Cluster, at: usize, name: &str) {
    let client = cluster.client(at);
    for directory in DIRECTORIES {
        let key = format!("{directory}/{name}");
        eventually("a put", || async { client.put(&key, "v").await.map_err(|status| status.to_string()) }).await;
    }
}

#[test]
fn the_flag_spread_partitions_is_ignored_with_a_warning() {
    run(async {
        let mut cluster = Cluster::prepare(3, &["--partitions", "4"]);
        cluster.nodes[0].flags.push("--spread-partitions".to_owned());
        cluster.nodes[1].wrapper = ["env", "SINEW_SPREAD_PARTITIONS=true"].map(str::to_owned).into();
        let settings =
            cluster.nodes[2].flags.iter().flat_map(|flag| flag.splitn(1 + usize::from(flag.starts_with("--")), '='));
        let line = |text: &str| text.strip_prefix("--").map_or_else(|| format!("{text}\n"), |key| format!("{key}: "));
        let settings = file(settings.map(line).collect::<String>() + "spread-partitions: true\n");
        cluster.nodes[2].flags = vec![format!("--config-file={}", path(&settings))];
        (0..3).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        for at in 0..3 {
            write_all(&cluster, at, "key").await;
            let output = cluster.output(at);
            let warns = |line: &&str| line.contains("has no effect") && line.contains("use --replication-factor");
            assert_eq!(output.lines().filter(warns).count(), 1, "{output}");
        }
        wait_for_leaders(&cluster, 0, 1).await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn leaders_are_spread_again_after_a_crash_and_after_a_stop() {
        run(async {
            let mut cluster = Cluster::start_with(3, &["--partitions", "4", "--replication-factor=3"]).await;
            let survivor = cluster.leader().await;
            let (crashed, stopped) = ((survivor + 1) % 3, (survivor + 2) % 3);
            wait_for_leaders(&cluster, survivor, 3).await;

            cluster.kill(crashed);
            // No request wakes the partitions: they notice the loss of their leader by themselves.
            wait_for_leaders(&cluster, survivor, 2).await;
            write_all(&cluster, survivor, "crashed").await;
            cluster.restart(crashed);
            wait_for_leaders(&cluster, survivor, 3).await;

            cluster.terminate(stopped);
            assert!(cluster.wait_exit(stopped).await.success());
            write_all(&cluster, crashed, "stopped").await;
            cluster.restart(stopped);
            wait_for_leaders(&cluster, stopped, 3).await;
            let client = cluster.client(stopped);
            for key in DIRECTORIES
                .iter()
                .flat_map(|directory| ["crashed", "stopped"].map(|name| format!("{directory}/{name}")))
            {
                let read =
                    eventually("a get", || async { client.get(&key).await.map_err(|status| status.to_string()) });
                assert_eq!(read.await.kvs.len(), 1, "{key}");
            }
        });
    }
}

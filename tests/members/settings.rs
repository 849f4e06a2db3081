//! `node token`, the join and `status` keep the settings and the zones of the members consistent.

use base::ClusterVersion;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::scenario::{eventually, run};
use crate::support::versions::wait_for_format;

/// A value other than the default for most flags that are compared, as `node token` prints it.
const FLAGS: &str = "--auto-compaction-mode=revision --auto-compaction-retention=1000 --quota-backend-bytes=8GiB \
    --max-request-bytes=2MB --max-txn-ops=128 --max-concurrent-streams=500 --max-learners=2 --heartbeat-interval=90 \
    --election-timeout=900 --commit-protocol=three-phase --corrupt-check-time=90m --auth-token-ttl=60";

/// Waits until `status` succeeds, and prints all of these texts.
async fn status_with(cluster: &Cluster, texts: &[&str]) -> String {
    eventually(&format!("status prints {texts:?}"), || async {
        let ran = cluster.command(0, &["status"]).await;
        let is_expected = ran.code == Some(0) && texts.iter().all(|text| ran.out.contains(text));
        if is_expected { Ok(ran.out) } else { Err(format!("{ran:?}")) }
    })
    .await
}

#[test]
fn the_join_command_has_the_settings_and_a_node_without_them_is_named() {
    run(async {
        let flags: Vec<&str> = FLAGS.split(' ').collect();
        let mut cluster = Cluster::start_with(1, &flags).await;
        wait_for_format(&cluster, ClusterVersion::LATEST).await;
        let command = format!("--join-token TOKEN {FLAGS}\n");
        let hint = cluster.command(0, &["node", "token"]).await.err;
        assert!(hint.ends_with(&command), "{hint}");

        // Another spelling is no difference.
        let same = FLAGS.replace("8GiB", "8589934592").replace("90m", "1h30m");
        let same = cluster.join(&same.split(' ').collect::<Vec<_>>()).await;
        assert!(!cluster.output(same).contains("other settings"));
        let status = status_with(&cluster, &[]).await;
        assert!(!status.contains("differ") && !status.contains("Zones"), "{status}");

        let other = cluster.join(&["--memory-limit=256MiB"]).await;
        let retention = "members differ in --auto-compaction-retention: 0 on n2; 1000 on n0, n1;";
        let status = status_with(&cluster, &[retention, "--quota-backend-bytes: 2GiB on n2", "--memory-limit:"]).await;
        let log = cluster.output(other);
        for (flag, value) in flags.iter().filter_map(|flag| flag.split_once('=')) {
            assert!(status.contains(&format!("differ in {flag}:")), "{flag}: {status}");
            assert!(log.contains(&format!("{flag} ({value})")), "{flag}: {log}");
        }
        eventually("the odd member prints the settings of the others", || async {
            let hint = cluster.command(other, &["node", "token"]).await.err;
            if hint.contains(&command) && hint.contains("differ") { Ok(()) } else { Err(hint) }
        })
        .await;
    });
}

#[test]
fn a_retention_of_0_differs_from_none() {
    run(async {
        let mut cluster = Cluster::start_with(1, &["--auto-compaction-retention=0"]).await;
        wait_for_format(&cluster, ClusterVersion::LATEST).await;
        let hint = cluster.command(0, &["node", "token"]).await.err;
        assert!(hint.ends_with("--join-token TOKEN --auto-compaction-retention=0\n"), "{hint}");
        cluster.join(&[]).await;
        status_with(&cluster, &["members differ in --auto-compaction-retention 0: ", "unset on n1"]).await;
    });
}

mod slow {
    use super::*;
    use crate::support::auth::Admin;

    #[test]
    #[ignore = "slow"]
    fn status_says_which_zones_can_fail_and_a_join_without_one_warns() {
        run(async {
            let mut cluster = Cluster::prepare(3, &["--partitions=4", "--replication-factor=3", "--bcrypt-cost=4"]);
            for at in 0..3 {
                cluster.nodes[at].flags.push(format!("--zone=z{at}"));
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            let hint = cluster.command(0, &["node", "token"]).await.err;
            assert!(hint.contains("--join-token TOKEN --zone ZONE\n"), "{hint}");
            status_with(&cluster, &["\nZones           can lose z0 or z1 or z2\n"]).await;

            let new = cluster.join(&[]).await;
            assert!(cluster.output(new).contains("node n3 has no --zone"));
            status_with(&cluster, &["n3 has no zone", "may be unable to lose z"]).await;

            cluster.kill(new);
            cluster.nodes[new].flags.push("--zone=z0".to_owned());
            cluster.restart(new);
            let expected = json!(["z0", "z1", "z2"].map(|name| json!({ "name": name, "can_lose": true })));
            eventually("the remedy restores the protection", || async {
                let out = cluster.command(0, &["status", "-w", "json"]).await.out;
                let status: Value = serde_json::from_str(&out).map_err(|error| error.to_string())?;
                if status["zones"] == expected && !out.contains("no zone") { Ok(()) } else { Err(out) }
            })
            .await;

            cluster.settled().await;
            let mut admin = Admin::new(cluster.client(0).channel());
            admin.add_user("app", None).await;
            admin.enable().await;
            for (user, sees_zones) in [("root", true), ("app", false)] {
                let out = cluster.command(0, &["status", &format!("--user={user}:{user}")]).await.out;
                assert!(out.contains("Available") && out.contains("Zones") == sees_zones, "{user}: {out}");
            }
        });
    }
}

//! `sinew status`, the console and the metrics report the same findings.

use api::sinew::v1::nodes_client::NodesClient;
use api::sinew::v1::replication_client::ReplicationClient;
use api::sinew::v1::{AvailabilityRequest, CopyProgress, ReportProgressRequest};
use base::ClusterVersion;
use serde_json::{Value, json};

use crate::support::certificates::Certificates;
use crate::support::cluster::{Cluster, set_flag};
use crate::support::json_client::Http;
use crate::support::metrics::metrics;
use crate::support::migrate::standby_of;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run};
use crate::support::versions::wait_for_format;

const FAILURE: &str = "cannot store <b>\"it\"</b>: No space left on device";

async fn overview(cluster: &Cluster) -> Value {
    Http::connect(&cluster.nodes[0].endpoint()).await.post_with("/console/api/overview", &[], json!({})).await.ok()
}

async fn status(cluster: &Cluster) -> Value {
    serde_json::from_str(&cluster.succeeds(0, &["status", "-w", "json"]).await).expect("JSON")
}

/// Checks that `status` succeeds, and that both of its reports and the console contain `text`.
async fn check(cluster: &Cluster, text: &str) {
    eventually(text, || async {
        let findings = overview(cluster).await["findings"].take();
        let mut texts = findings.as_array().expect("a list").iter().filter_map(|finding| finding["text"].as_str());
        if texts.any(|found| found.contains(text)) { Ok(()) } else { Err(findings.to_string()) }
    })
    .await;
    for arguments in [&["status"][..], &["status", "--summary"]] {
        let output = cluster.succeeds(0, arguments).await;
        assert!(output.contains(text), "{output}");
    }
}

async fn report(cluster: &Cluster, archive: &str, failure: &str) {
    let (archive, failure) = (archive.to_owned(), failure.to_owned());
    let progress = Some(CopyProgress { archive, failure, revision: 1, lag_ms_max: 3_600_000, ..Default::default() });
    let mut client = ReplicationClient::new(cluster.client(0).channel());
    client.report(ReportProgressRequest { progress }).await.expect("a report");
}

#[test]
fn a_failing_backup_or_standby_is_trouble_until_it_recovers() {
    run(async {
        let source = Cluster::start_with(1, &["--partitions=1"]).await;
        let standby = standby_of(&source, 1, &[]).await;
        for (cluster, archive, subject, metric) in [
            (&source, "/archive", "backup to /archive", "sinew_backup_failing"),
            (&standby, "", "import into this standby", "sinew_standby_failing"),
        ] {
            wait_for_format(cluster, ClusterVersion::LATEST).await;
            report(cluster, archive, FAILURE).await;
            assert_eq!(status(cluster).await["trouble"], json!([format!("the {subject} {FAILURE}")]));
            check(cluster, &format!("{subject} {FAILURE}")).await;
            assert_eq!(overview(cluster).await["copies"][0]["failing"], true);
            assert_eq!(metrics(cluster, 0).await.values(metric, archive), [1.0]);

            report(cluster, archive, "").await;
            assert_eq!(status(cluster).await["trouble"], json!([]));
            assert_eq!(metrics(cluster, 0).await.values(metric, archive), [0.0]);
        }
    });
}

#[test]
fn status_and_the_console_show_the_same_limit_and_history_id() {
    run(async {
        let cluster = Cluster::start_with(1, &["--partitions=1"]).await;
        cluster.succeeds(0, &["limit", "set", "tiny", "--prefix=a", "--keys=1"]).await;
        cluster.succeeds(0, &["put", "a", "1"]).await;
        check(&cluster, "tiny is at 100 % of its keys").await;

        let id = eventually("the history has an ID", || async {
            overview(&cluster).await["history_id"].as_str().map(str::to_owned).ok_or_else(String::new)
        })
        .await;
        assert_eq!(status(&cluster).await["history_id"], id);
        assert!(cluster.succeeds(0, &["status"]).await.contains(&format!("\nHistory ID      {id}\n")));
        assert!(cluster.succeeds(0, &["status", "--summary"]).await.contains(&format!(", history ID {id}\n")));
    });
}

#[test]
fn availability_has_the_disk_and_the_certificate_of_another_member() {
    run(async {
        let (certificates, mut cluster) = (Certificates::new(), Cluster::prepare(2, &["--partitions=1"]));
        cluster.nodes[1].flags.extend(certificates.flags(""));
        let urls = format!("http://{},https://127.0.0.1:{}", cluster.nodes[1].endpoint(), free_port());
        set_flag(&mut cluster.nodes[1].flags, "--listen-client-urls", &urls);
        (0..2).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        let nodes = eventually("both members report their disks", || async {
            let response = NodesClient::new(cluster.client(0).channel()).availability(AvailabilityRequest {}).await;
            let nodes = response.map_err(|status| status.to_string())?.into_inner().nodes;
            let is_known = nodes.iter().all(|node| (1..=node.disk_bytes).contains(&node.disk_free_bytes));
            if is_known { Ok(nodes) } else { Err(format!("{nodes:?}")) }
        })
        .await;
        assert_eq!(nodes[0].certificate_expires_unix_seconds, 0);
        let left_seconds = nodes[1].certificate_expires_unix_seconds - tls::certificate::now();
        assert!((80_000..=86_400).contains(&left_seconds) && !nodes[1].certificate_expires_soon, "{nodes:?}");
    });
}

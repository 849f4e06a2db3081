//! Queues and the quota of the store: workers drain a full one, and their history does not fill it.

use api::etcdserverpb::TxnRequest;
use api::sinew::v1 as pb;
use api::sinew::v1::replication_client::ReplicationClient;
use tonic::Status;

use crate::support::client::{Client, put};
use crate::support::cluster::Cluster;
use crate::support::commands::{done_at, status_shows};
use crate::support::jobs::start;
use crate::support::migrate::{migrate, standby_of, start_follower};
use crate::support::queues::{Queue, addition, queue};
use crate::support::scenario::{eventually, random_value, run, seed};

const QUOTA: &str = "--quota-backend-bytes=8000000";

fn is_full(status: &Status) -> bool {
    status.message().contains("database space exceeded")
}

/// Overwrites one key until the store refuses that, or has taken twice its quota. Returns whether it has refused.
async fn fills_with_history(client: &Client) -> bool {
    let mut prng = seed(112);
    for _ in 0..320 {
        match client.put("churn", random_value(&mut prng, 50_000)).await {
            Err(status) if is_full(&status) => return true,
            written => drop(written.expect("a put")),
        }
        // A compaction must be able to keep up on a busy machine.
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    false
}

async fn accepts_writes(client: &Client) {
    eventually("space", || async { client.put("large", vec![0; 50_000]).await.map_err(|status| status.to_string()) })
        .await;
}

#[test]
fn workers_drain_a_full_store() {
    run(async {
        let cluster = Cluster::start_with(1, &[QUOTA, "--auto-compaction-retention=0"]).await;
        let client = cluster.client(0);
        let mail =
            Queue::open(&client, "mail", pb::QueueSettings { tries: 2, pause_ms: 1, ..Default::default() }).await;
        let kinds = (0..40).map(|number| addition("mail", &number.to_string(), ["small", "error"][number % 2], 0));
        let success = kinds.chain([addition("mail", "large", "large", 0)]).collect();
        client.txn(TxnRequest { success, ..Default::default() }).await.expect("the additions");
        let mut prng = seed(113);
        let refusal = loop {
            if let Err(status) = client.put("filler", random_value(&mut prng, 100_000)).await {
                break status;
            }
        };
        assert!(is_full(&refusal), "{refusal}");
        status_shows(&cluster, "NOSPACE").await;

        let script = "case $(cat) in large) seq 5000;; error) seq 5000 >&2; exit 1;; esac";
        let worker = start(queue(&cluster, "work mail --parallel=16 -- sh -c").arg(script));
        mail.reaches([0, 0, 1, 20]).await;
        worker.prints("results wait for space").await;
        queue(&cluster, "retry mail 1").succeeds();
        mail.reaches([0, 0, 1, 20]).await;
        assert_eq!(queue(&cluster, "cancel mail --state failed").succeeds(), "mail: 20 now cancelled\n");

        let revision = put(&client, "filler", "").await;
        crate::support::client::compact(&client, revision).await;
        let large = mail.finished("large").await.expect("a task");
        assert_eq!((large.state.as_str(), large.failures), ("committed", 0));
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn history_is_compacted_for_the_quota_only_beside_queues_and_not_before_it_is_copied() {
        run(async {
            tokio::join!(check_without_and_with_queue(), check_backup(), check_standby());
        });
    }

    async fn check_without_and_with_queue() {
        let cluster = Cluster::start_with(1, &[QUOTA]).await;
        let client = cluster.client(0);
        assert!(fills_with_history(&client).await);
        Queue::open(&client, "mail", pb::QueueSettings::default()).await;
        accepts_writes(&client).await;
        assert!(!fills_with_history(&client).await);
        assert!(done_at(&cluster, &["events"]).contains("compacted the history"));
    }

    async fn check_backup() {
        let cluster = Cluster::start_with(1, &[QUOTA]).await;
        let client = cluster.client(0);
        Queue::open(&client, "mail", pb::QueueSettings::default()).await;
        let revision = put(&client, "archived", "").await;
        let progress =
            pb::CopyProgress { archive: "/archive".into(), revision, lag_ms_max: u64::MAX, ..Default::default() };
        let report = pb::ReportProgressRequest { progress: Some(progress) };
        ReplicationClient::new(client.channel()).report(report).await.expect("a report");
        assert!(fills_with_history(&client).await);
        status_shows(&cluster, "history that /archive has yet to copy").await;
        done_at(&cluster, &["backup", "forget", "/archive"]);
        accepts_writes(&client).await;
    }

    async fn check_standby() {
        let source = Cluster::start_with(1, &[QUOTA]).await;
        let client = source.client(0);
        Queue::open(&client, "mail", pb::QueueSettings::default()).await;
        let standby = standby_of(&source, 1, &[]).await;
        let mut follower = start_follower(&migrate(&source, &standby), &[]);
        follower.prints("Caught up").await;
        follower.kill();
        assert!(fills_with_history(&client).await);
        status_shows(&source, "history that standby:").await;
        let _follower = start_follower(&migrate(&source, &standby), &[]);
        accepts_writes(&client).await;
    }
}

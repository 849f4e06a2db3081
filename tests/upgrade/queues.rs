//! Until all members have queues, an addition fails its whole transaction, and the clients say why.

use api::etcdserverpb::TxnRequest;
use api::sinew::v1 as pb;
use base::ClusterVersion;
use sinew_client::{Addition, Error, ErrorKind, QueueSettings};
use tonic::Code;

use crate::support::client::{put, put_op};
use crate::support::cluster::Cluster;
use crate::support::library::{connect, kind};
use crate::support::queues::{Queue, addition};
use crate::support::releases::{LOCKING, start_last, start_with_release, start_without_last};
use crate::support::scenario::run;

fn order() -> TxnRequest {
    TxnRequest { success: vec![put_op("order", ""), addition("mail", "1", "", 0)], ..Default::default() }
}

async fn check_refused(cluster: &Cluster, at: usize, code: Code, mail: &sinew_client::Queue) {
    let client = cluster.client(at);
    let db = connect(&[cluster.nodes[at].endpoint()]).await;
    let ordered = db.transact(async |tx| {
        tx.put("order", "");
        Ok::<_, Error>(mail.add_in(tx, Addition::new("")))
    });
    // A member waits some seconds for the cluster version before each refusal.
    let (raw, opened, ordered, created, added) = tokio::join!(
        client.txn(order()),
        db.queue("mail", QueueSettings::default()),
        ordered,
        cluster.command(at, &["queue", "create", "mail", "--command-timeout=60s"]),
        cluster.command(at, &["queue", "add", "mail", "payload", "--command-timeout=60s"]),
    );
    let status = raw.expect_err("a refusal");
    assert_eq!(status.code(), code, "{status}");
    assert_eq!([kind(opened), kind(ordered)], [Some(ErrorKind::Unsupported); 2], "member {at}");
    for ran in [created, added] {
        assert!(ran.code == Some(1) && ran.err.contains("queues need"), "member {at}: {ran:?}");
    }
    assert_eq!(client.get("order").await.expect("a get").count, 0);
    assert!(db.list("sinew-jobs/").await.expect("a list").is_empty());
}

/// Only a current cluster can provide the library's handle of a queue.
async fn open_mail() -> (Cluster, sinew_client::Queue) {
    let current = Cluster::start(1).await;
    Queue::open(&current.client(0), "mail", pb::QueueSettings::default()).await;
    let db = connect(&current.endpoints()).await;
    (current, db.queue("mail", QueueSettings::default()).await.expect("a queue"))
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn additions_fail_as_a_whole_until_the_upgrade_is_complete() {
        run(async {
            let (current, mail) = open_mail().await;
            let (mut cluster, absent) = start_without_last(ClusterVersion::LATEST, 3, &[]).await;
            check_refused(&cluster, 0, Code::FailedPrecondition, &mail).await;

            // A standby imports the keys of a queue whatever its own version is.
            let definition = current.client(0).get("sinew-jobs/-/job/mail").await.expect("a get").kvs.remove(0);
            let imported = Queue { client: cluster.client(0), name: "imported".to_owned() };
            put(&imported.client, "sinew-jobs/-/job/imported", definition.value).await;
            let refused = imported.try_worker(Vec::new(), None).await.err();
            assert_eq!(refused.map(|status| status.code()), Some(Code::FailedPrecondition));
            imported.client.delete("sinew-jobs/-/job/imported").await.expect("a deletion");

            start_last(&mut cluster, absent).await;
            let queue = Queue::open(&cluster.client(0), "mail", pb::QueueSettings::default()).await;
            queue.client.txn(order()).await.expect("an order");
            assert_eq!(queue.task("1").await.expect("a task").state, "ready");
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn release_0_5_refuses_additions_as_a_whole() {
        run(async {
            let (_current, mail) = open_mail().await;
            check_refused(&start_with_release(LOCKING, 1, &[]).await, 0, Code::InvalidArgument, &mail).await;
        });
    }
}

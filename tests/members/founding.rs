//! A majority of the founders has every feature, and a minority fails requests like any member without a leader.

use api::etcdserverpb::cluster_client::ClusterClient;
use api::etcdserverpb::{MemberListRequest, RangeRequest};
use api::sinew::v1::{OpenQueueRequest, QueueSettings};
use base::ClusterVersion;
use tonic::Code;

use crate::support::client::get_request;
use crate::support::cluster::Cluster;
use crate::support::library::{connect, write};
use crate::support::queues::{Queue, queues};
use crate::support::scenario::{TIMEOUT, eventually, run};
use crate::support::versions::check_format;

fn check_majority(flags: &[&str]) {
    run(async {
        let mut cluster = Cluster::prepare(3, flags);
        cluster.nodes.truncate(2);
        (0..2).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        assert_eq!(check_format(&cluster, ClusterVersion::LATEST), Ok(()));

        cluster.succeeds(0, &["user", "add", "alice", "--no-password", "--command-timeout=60s"]).await;
        let client = cluster.client(1).with_timeout(TIMEOUT);
        let request = OpenQueueRequest { queue: "mail".to_owned(), settings: Some(QueueSettings::default()) };
        queues(&client).open(request).await.expect("a queue");
        let queue = Queue { client, name: "mail".to_owned() };
        queue.add("1", "hello", 0).await.expect("an addition");
        assert_eq!(queue.task("1").await.expect("a task").state, "ready");
    });
}

#[test]
fn two_of_three_founders_create_a_user_and_a_queue_with_one_partition() {
    check_majority(&["--partitions=1"]);
}

#[test]
fn two_of_three_founders_create_a_user_and_a_queue_with_several_partitions() {
    check_majority(&["--partitions=4"]);
    check_majority(&["--partitions=4", "--replication-factor=3"]);
}

#[test]
fn the_library_works_while_the_third_founder_is_frozen() {
    run(async {
        let mut cluster = Cluster::prepare(3, &[]);
        // It accepts connections, but cannot have met the others.
        cluster.restart(2);
        eventually("a status", || async { cluster.client(2).status().await.map_err(|it| it.to_string()) }).await;
        cluster.pause(2);
        (0..2).for_each(|at| cluster.restart(at));
        let db = connect(&cluster.endpoints()[..2]).await;
        assert_eq!(db.get("key").await.expect("a read"), None);
        write(&db, "key", "value").await.expect("a commit");
        assert_eq!(db.get("key").await.expect("a read").as_deref(), Some(&b"value"[..]));
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_single_founder_serves_only_what_needs_no_leader() {
        run(async {
            let mut cluster = Cluster::prepare(3, &["--partitions=1"]);
            cluster.restart(0);
            let client = cluster.client(0).with_timeout(TIMEOUT);
            eventually("a status", || async { client.status().await.map_err(|status| status.to_string()) }).await;
            let listed = ClusterClient::new(client.channel()).member_list(MemberListRequest::default()).await;
            assert_eq!(listed.expect("the members").into_inner().members.len(), 3);
            client.range(RangeRequest { serializable: true, ..get_request("key") }).await.expect("a local read");

            let (read, written) = tokio::join!(client.get("key"), client.put("key", "value"));
            for status in [read.expect_err("no leader"), written.expect_err("no leader")] {
                assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: request timed out"));
            }
            cluster.restart(1);
            cluster.wait_ready().await;
            assert_eq!(client.get("key").await.expect("a read").count, 0);
        });
    }
}

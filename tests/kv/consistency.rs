//! Consistency levels: which reads a member serves locally, which it refuses, and writes that wait for all members.

use api::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op};
use tonic::{Code, Status};

use crate::support::auth::Admin;
use crate::support::background::Ended;
use crate::support::cli::Cli;
use crate::support::client::{Client, get_request, put_op, put_request, revision, with_metadata};
use crate::support::cluster::{Cluster, peer_url};
use crate::support::members::renew;
use crate::support::ports::unused_url;
use crate::support::scenario::{eventually, run};

const SPREAD: [&str; 4] = ["--partitions", "4", "--partition-rule", "=keys"];

fn sinew(cluster: &Cluster, at: usize, words: &str) -> Ended {
    Cli::new(words.split(' ')).arg(format!("--endpoints={}", cluster.endpoints()[at])).run()
}

fn all_keys() -> RangeRequest {
    RangeRequest { range_end: vec![0].into(), ..get_request("a") }
}

/// The values that a read at this level finds, one after the other.
async fn read(client: &Client, level: &str, request: RangeRequest) -> Result<String, Status> {
    let response = client.kv().range(with_metadata("sinew-consistency", level, request)).await?.into_inner();
    Ok(response.kvs.iter().map(|pair| String::from_utf8_lossy(&pair.value)).collect())
}

/// Writes a value to the keys `a` to `d` at once, and returns the revision.
async fn write(client: &Client, ack: &str, value: &str) -> Result<i64, Status> {
    let success = ["a", "b", "c", "d"].map(|key| put_op(key, value)).to_vec();
    let done = client.kv().txn(with_metadata("sinew-ack", ack, TxnRequest { success, ..Default::default() })).await?;
    Ok(revision(done.get_ref().header.as_ref()))
}

async fn write_to_all(client: &Client, value: &str) -> i64 {
    eventually("all members confirm", || async {
        write(client, "all", value).await.map_err(|status| status.to_string())
    })
    .await
}

async fn a_member_alone_serves_the_levels_that_it_meets(flags: &[&str]) {
    let mut cluster = Cluster::start_with(3, flags).await;
    let (writer, reader) = (cluster.client(0), cluster.client(1));
    let first = write(&writer, "majority", "1").await.expect("a write");
    assert_eq!(read(&reader, &format!("session={first}"), all_keys()).await.expect("a session"), "1111");
    let second = write(&writer, "majority", "2").await.expect("a write");
    assert_eq!(read(&reader, "bounded=0ms", all_keys()).await.expect("it asks"), "2222");
    let ahead = format!("session={}", second + (1 << 40));
    assert_eq!(read(&reader, &ahead, all_keys()).await.expect_err("of another store").code(), Code::OutOfRange);

    cluster.kill(0);
    cluster.kill(2);
    for level in ["eventual", "bounded=1h", &format!("session={second}")] {
        assert_eq!(read(&reader, level, all_keys()).await.expect(level), "2222");
        assert_eq!(read(&reader, level, get_request("c")).await.expect(level), "2");
    }
    let past = RangeRequest { revision: first, ..all_keys() };
    assert_eq!(read(&reader, "snapshot", past).await.expect("a snapshot"), "1111");
    let success = vec![RequestOp { request: Some(request_op::Request::RequestRange(all_keys())) }];
    let txn = || {
        with_metadata("sinew-consistency", "eventual", TxnRequest { success: success.clone(), ..Default::default() })
    };
    reader.kv().txn(txn()).await.expect("a transaction that only reads");
    let mut chunks =
        reader.kv().range_stream(with_metadata("sinew-consistency", "eventual", all_keys())).await.expect("a stream");
    let chunk = chunks.get_mut().message().await.expect("a chunk").and_then(|chunk| chunk.range_response);
    assert_eq!(chunk.expect("pairs").kvs.len(), 4);

    // No level is weakened, not by etcd's flag either, and no fence is judged by old state.
    let weak = || RangeRequest { serializable: true, ..all_keys() };
    let (later, mut fenced, mut kv) = (format!("session={}", second + 100), txn(), reader.kv());
    fenced.metadata_mut().insert("sinew-fence", format!("a={first}").parse().expect("text"));
    let (strong, bounded, session, fenced) = tokio::join!(
        read(&reader, "strong", weak()),
        read(&reader, "bounded=1ms", weak()),
        read(&reader, &later, weak()),
        kv.txn(fenced),
    );
    for refused in [strong.map(drop), bounded.map(drop), session.map(drop), fenced.map(drop)] {
        assert_eq!(refused.map_err(|status| status.code()), Err(Code::Unavailable));
    }
}

#[test]
fn a_write_for_all_members_names_a_peer_port_that_cannot_be_reached() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let (writer, moved) = (cluster.client(leader), (leader + 1) % 3);
        write_to_all(&writer, "0").await;
        writer.update(cluster.client(moved).id().await, &unused_url()).await.expect("a new peer URL");
        // A connection that is already open outlasts the change of the address.
        cluster.kill(moved);
        cluster.restart(moved);
        cluster.wait_ready().await;
        eventually("an error that names the peer port", || async {
            match write(&writer, "all", "1").await {
                Err(status) if status.message().contains("no connection to its peer port") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    });
}

#[test]
fn a_learner_serves_every_level_and_counts_among_all_members() {
    // etcd's learners serve serializable reads alone.
    run(async {
        let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]).await;
        write_to_all(&cluster.client(0), "0").await;
        let (client, old) = (cluster.client(0), cluster.client(2).id().await);
        cluster.kill(2);
        eventually("a removal", || async { client.remove(old).await.map_err(|status| status.to_string()) }).await;
        let added = client.add(&peer_url(&cluster, 2), true).await.expect("a learner");
        let missing = format!("member {:x}", added.member.as_ref().expect("a member").id);
        let refused = write(&client, "all", "0").await.expect_err("the learner has not started");
        assert!(refused.message().contains(&missing), "{refused}");
        renew(&mut cluster, 2, &added);
        cluster.restart(2);

        let (written, learner) = (write_to_all(&client, "1").await, cluster.client(2));
        for level in ["eventual", "strong", "bounded=0ms", &format!("session={written}")] {
            assert_eq!(read(&learner, level, all_keys()).await.expect(level), "1111");
        }
        assert_eq!(learner.get("a").await.expect_err("as in etcd").code(), Code::FailedPrecondition);
        let put = learner.kv().put(with_metadata("sinew-consistency", "strong", put_request("a", "2"))).await;
        assert_eq!(put.expect_err("a level lets no write in").code(), Code::FailedPrecondition);

        Admin::new(client.channel()).enable().await;
        for at in [0, 2] {
            let Ended { status, output } = sinew(&cluster, at, "get a --consistency bounded=1s --user root:root");
            assert!(status.success() && output == "a\n1\n", "{output}");
        }
    });
}

#[test]
fn subcommands_accept_consistency_levels_and_refuse_invalid_ones_with_advice() {
    // etcd ignores the metadata.
    run(async {
        let cluster = Cluster::start(1).await;
        for (words, code, said) in [
            ("put k v --ack all", 0, "OK"),
            ("get k --consistency bounded=1s", 0, "k\nv"),
            ("get k --consistency snapshot --rev 2", 0, "k\nv"),
            ("get k --consistency session=9999999999", 1, "future revision"),
            ("get k --consistency snapshot", 1, "needs a revision"),
            ("get k --consistency bounded=soon", 2, "as in bounded=500ms"),
            ("put k w --ack most", 2, "expected majority or all"),
            ("txn begin --ack all", 2, "waits for a majority"),
        ] {
            let Ended { status, output } = sinew(&cluster, 0, words);
            assert!(status.code() == Some(code) && output.contains(said), "{words}: {status}, {output}");
        }
        let client = cluster.client(0);
        let mut twice = with_metadata("sinew-consistency", "eventual", get_request("k"));
        twice.metadata_mut().append("sinew-consistency", "strong".parse().expect("text"));
        for refused in [
            read(&client, "weak", get_request("k")).await.map(drop),
            write(&client, "most", "1").await.map(drop),
            client.kv().range(twice).await.map(drop),
        ] {
            assert_eq!(refused.map_err(|status| status.code()), Err(Code::InvalidArgument));
        }
        assert_eq!(read(&client, "strong", all_keys()).await.expect("a read"), "v");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_write_for_all_members_is_visible_everywhere_or_names_the_missing_member() {
        // Not on etcd, which waits for a majority.
        run(async {
            let mut cluster = Cluster::start_with(3, &SPREAD).await;
            let leader = cluster.leader().await;
            let (writer, slow) = (cluster.client(leader), (leader + 1) % 3);
            let missing = format!("member {:x}", cluster.client(slow).id().await);
            write_to_all(&writer, "1").await;

            cluster.pause(slow);
            let mut fenced = with_metadata("sinew-ack", "all", put_request("a", "fenced"));
            fenced.metadata_mut().insert("sinew-fence", "no-lock=5".parse().expect("text"));
            let lost = writer.kv().put(fenced).await.expect_err("the fence does not hold");
            assert!(lost.code() == Code::FailedPrecondition && lost.message().contains("fence"), "{lost}");
            let unconfirmed = write(&writer, "all", "2").await.expect_err("one member stands still");
            assert_eq!(unconfirmed.code(), Code::Internal, "{unconfirmed}");
            assert!(unconfirmed.message().contains("was executed") && unconfirmed.message().contains(&missing));
            let refused = write(&writer, "all", "3").await.expect_err("it is known to be missing");
            assert!(refused.message().contains("was not applied") && refused.message().contains(&missing), "{refused}");
            assert_eq!(read(&writer, "strong", all_keys()).await.expect("a read"), "2222");

            // The member has much to catch up on when the next write is decided.
            for _ in 0..20 {
                writer.put("0", vec![7; 1_000_000]).await.expect("a majority will do");
            }
            cluster.resume(slow);
            write_to_all(&writer, "4").await;
            (0..3).filter(|at| *at != slow).for_each(|at| cluster.kill(at));
            assert_eq!(read(&cluster.client(slow), "eventual", all_keys()).await.expect("its own state"), "4444");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn without_a_majority_a_member_serves_the_levels_that_it_meets() {
        run(async {
            tokio::join!(
                a_member_alone_serves_the_levels_that_it_meets(&[]),
                a_member_alone_serves_the_levels_that_it_meets(&SPREAD)
            );
        });
    }
}

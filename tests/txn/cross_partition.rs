//! Cross-partition transactions, as clients and operators see them.

use std::cell::RefCell;

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request as AnyRequest;
use api::etcdserverpb::response_op::Response as AnyResponse;
use api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use futures_util::future::join_all;
use sinew_client::{Error, ErrorKind};
use tonic::{Code, Status};

use crate::support::background::Ended;
use crate::support::cli::Cli;
use crate::support::client::{Client, get_request, prefix_request, put_op, put_request, revision, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::commands::typed;
use crate::support::leases::fenced;
use crate::support::library;
use crate::support::partitions::SIXTEEN;
use crate::support::ports::free_port;
use crate::support::scenario::run;
use crate::support::watch::{Stream, prefix};

fn op(request: AnyRequest) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn get_op(key: &str) -> RequestOp {
    op(AnyRequest::RequestRange(get_request(key)))
}

fn absent(key: &str) -> Compare {
    Compare {
        key: key.to_owned().into(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Default::default()
    }
}

/// The values that the reads of an answer show, nested ones included.
fn values(reply: &TxnResponse) -> Vec<String> {
    let shown = reply.responses.iter().flat_map(|response| match &response.response {
        Some(AnyResponse::ResponseRange(range)) => {
            range.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()).collect()
        }
        Some(AnyResponse::ResponseTxn(nested)) => values(nested),
        _ => Vec::new(),
    });
    shown.collect()
}

async fn committed_by(client: &Client, protocol: &str, request: TxnRequest) -> Result<TxnResponse, Status> {
    client.kv().txn(with_metadata("sinew-commit", protocol, request)).await.map(tonic::Response::into_inner)
}

#[test]
fn a_transaction_over_partitions_does_all_or_nothing_at_one_revision() {
    run(async {
        let cluster = Cluster::start_with(3, &SIXTEEN).await;
        let (client, other) = (cluster.client(0), cluster.client(1));
        let mut watch = Stream::open(&client).await;
        watch.created(prefix("t/")).await;
        let keys: Vec<String> = (0..12).map(|number| format!("t/{number:02}")).collect();
        let create = |value: &str| TxnRequest {
            compare: keys.iter().map(|key| absent(key)).collect(),
            success: keys.iter().map(|key| put_op(key, value)).collect(),
            failure: vec![op(AnyRequest::RequestRange(prefix_request("t/")))],
        };
        // By each protocol; a name that is none does nothing.
        let refused = committed_by(&client, "four-phase", create("no")).await.expect_err("no protocol");
        assert!(refused.code() == Code::InvalidArgument && refused.message().contains("three-phase"), "{refused}");
        for protocol in ["parallel", "two-phase", "three-phase"] {
            let done = committed_by(&client, protocol, create(protocol)).await.expect("a transaction");
            assert!(done.succeeded, "{protocol}");
            let at = revision(done.header.as_ref());
            let found = other.range(prefix_request("t/")).await.expect("a read");
            assert_eq!(found.count, 12);
            assert!(found.kvs.iter().all(|kv| kv.mod_revision == at && kv.value == protocol.as_bytes()), "{found:?}");
            // All events of a revision come together.
            assert_eq!(next_batch(&mut watch).await, vec![at; 12]);
            let again = other.txn(create("again")).await.expect("a transaction");
            assert_eq!((again.succeeded, values(&again)), (false, vec![protocol.to_owned(); 12]));
            let all = DeleteRangeRequest { key: "t/".into(), range_end: "t0".into(), prev_kv: true };
            let gone = client.kv().delete_range(all).await.expect("a delete of everything").into_inner();
            assert_eq!((gone.deleted, gone.prev_kvs.len()), (12, 12));
            assert_eq!(next_batch(&mut watch).await.len(), 12);
        }
        assert_eq!(other.range(prefix_request("t/")).await.expect("a read").count, 0);

        // Reads see the writes before them; a nested transaction its own branch; the rest as etcd.
        let nested = TxnRequest {
            compare: vec![absent("t/02")],
            success: vec![put_op("t/02", "nested"), get_op("t/02")],
            failure: vec![get_op("t/01")],
        };
        let whole = TxnRequest {
            success: vec![put_op("t/01", "1"), get_op("t/01"), op(AnyRequest::RequestTxn(nested)), get_op("t/02")],
            ..Default::default()
        };
        assert_eq!(values(&client.txn(whole.clone()).await.expect("a transaction")), ["1", "nested", "nested"]);
        assert_eq!(values(&client.txn(whole).await.expect("a transaction")), ["1", "1", "nested"]);
        let keeps =
            |key: &str| op(AnyRequest::RequestPut(PutRequest { ignore_value: true, ..put_request(key, Vec::new()) }));
        let missing = TxnRequest { success: vec![put_op("t/01", "2"), keeps("t/none")], ..Default::default() };
        let refused = client.txn(missing).await.expect_err("nothing to keep");
        assert_eq!(refused.message(), "etcdserver: key not found");
        assert_eq!(client.get("t/01").await.expect("a read").kvs[0].value, "1", "nothing was done");
    });
}

#[test]
fn leases_fences_and_reads_of_the_past_reach_over_partitions() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let client = cluster.client(0);
        let lease = client.grant(60).await.expect("a lease");
        let leased = |key: &str| op(AnyRequest::RequestPut(PutRequest { lease, ..put_request(key, "leased") }));
        let both = TxnRequest { success: vec![leased("l/1"), leased("l/2"), leased("l/3")], ..Default::default() };
        let first = revision(client.txn(both).await.expect("a transaction").header.as_ref());
        let before = |key: &str| op(AnyRequest::RequestRange(RangeRequest { revision: first, ..get_request(key) }));
        let swap = TxnRequest {
            success: vec![put_op("l/1", "new"), before("l/1"), before("l/2"), put_op("l/2", "new")],
            ..Default::default()
        };
        assert_eq!(values(&client.txn(swap).await.expect("a transaction")), ["leased", "leased"]);
        let mut leases = api::etcdserverpb::lease_client::LeaseClient::new(client.channel());
        leases.lease_revoke(LeaseRevokeRequest { id: lease }).await.expect("revoked");
        assert_eq!(client.range(prefix_request("l/")).await.expect("a read").count, 2, "the third went with its lease");
        let lost = TxnRequest { success: vec![leased("l/4"), leased("l/5")], ..Default::default() };
        assert_eq!(client.txn(lost).await.expect_err("no lease").message(), "etcdserver: requested lease not found");

        // The lock lies elsewhere than what it guards.
        let (key, token) = client.lock("guard", client.grant(60).await.expect("a lease")).await.expect("the lock");
        let mut kv = client.kv();
        kv.put(fenced(put_request("doc", "1"), &key, token)).await.expect("the holder may");
        client.unlock(&key).await.expect("unlocked");
        let late = kv.put(fenced(put_request("doc", "2"), &key, token)).await.expect_err("no holder");
        assert_eq!(late.code(), Code::FailedPrecondition, "{late}");
        assert_eq!(client.get("doc").await.expect("a read").kvs[0].value, "1");
    });
}

#[test]
fn operators_see_transactions_that_are_open() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let client = cluster.client(0);
        let both = TxnRequest { success: vec![put_op("o/1", "1"), put_op("o/3", "1")], ..Default::default() };
        client.txn(both).await.expect("a transaction");
        let txn = |words: &[&str]| Cli::new(["txn"]).args(words).endpoints(&cluster.endpoints()).run();
        let Ended { status, output } = txn(&["list"]);
        assert!(status.success() && output.starts_with("id "), "{output}");
        for wrong in [["show", "1-1"], ["resolve", "1-1"]] {
            let Ended { status, output } = txn(&wrong);
            assert!(!status.success() && output.contains("no transaction 1-1 is known"), "{output}");
        }
        let Ended { status, output } = txn(&["show", "nonsense"]);
        assert!(!status.success() && output.contains("is not a transaction id"), "{output}");
        // What one took, by its text and by its name.
        let explain = |words: &[&str], text: &str| {
            let Ended { status, output } = typed(&cluster, "explain", words, text);
            assert!(status.success(), "{output}");
            output
        };
        let received = explain(&["-w", "json"], "\nput o/1 2\nput o/3 2\n\n\n");
        let received: serde_json::Value = serde_json::from_str(&received).expect("JSON");
        assert_eq!(
            (&received["branch"], &received["tries"], &received["rounds"]),
            (&"success".into(), &1.into(), &1.into())
        );
        for part in received["parts"].as_array().expect("its partitions") {
            let steps = ["locked_us", "stamped_us", "prepared_us", "finished_us"].map(|step| part[step].as_u64());
            assert!(steps.is_sorted() && steps[0].is_some(), "{received}");
        }
        let by_name = explain(&[received["id"].as_str().expect("its name")], "");
        assert!(by_name.contains("to the decision, rounds: 1, tries: 1"), "{by_name}");
        assert!(by_name.contains("admitted") && !by_name.contains("failed early"), "{by_name}");
        // These change nothing, so their answers may have the revision of that one.
        for (text, what) in [
            ("\nget o/1\nget o/3\n\n\n", "read-only: all partitions"),
            ("\nget o/ --prefix\n\n\n", "read-only: all partitions"),
            ("\nget o/1\n\n\n", "no cross-partition commit was needed"),
            ("value(\"o/1\") = \"other\"\n\nput o/1 3\n\n\n", "no cross-partition commit was needed"),
            ("\ndel none/ --prefix\n\n\n", "parallel commit"),
            ("value(\"o/1\") = \"other\"\n\nput o/3 3\n\n\n", "failed early"),
            ("value(\"o/1\") = \"other\"\n\nput o/3 3\n\nget o/1\n\n", "committed@"),
        ] {
            let output = explain(&[], text);
            assert!(output.contains(what) && !output.contains(received["id"].as_str().expect("its name")), "{output}");
        }
        let alone = explain(&[], "\nput o/1 3\n\n\n");
        assert!(alone.contains("no cross-partition commit was needed"), "{alone}");
        let nowhere = format!("http://127.0.0.1:{}", free_port());
        let absent = client.add(&nowhere, true).await.expect("a learner").member.expect("a member").id;
        let Ended { status, output } = txn(&["list"]);
        assert!(status.success() && output.contains(&format!("member {absent:x} did not respond")), "{output}");
    });
}

#[test]
fn interactive_transactions_are_serializable() {
    run(async {
        let cluster = Cluster::start_with(3, &[&SIXTEEN[..], &["--replication-factor=1"]].concat()).await;
        let clients = join_all(cluster.endpoints().chunks(1).map(library::connect)).await;
        let opened = clients[0].transact(async |tx| {
            for account in 0..4 {
                tx.put(format!("acc/{account}"), "100");
            }
            Ok::<_, Error>(())
        });
        opened.await.expect("a commit");
        // Each client moves money between all accounts, and looks at the sum.
        let balance = |text: &[u8]| String::from_utf8_lossy(text).parse::<i64>().expect("a number");
        let work = clients.iter().enumerate().map(|(number, client)| async move {
            for step in 0..15 {
                let (from, to) = ((number + step) % 4, (number + 2 * step + 1) % 4);
                let moved = client.transact(async |tx| {
                    let accounts = tx.list("acc/").await?;
                    assert_eq!(accounts.iter().map(|(_, value)| balance(value)).sum::<i64>(), 400);
                    if from != to {
                        tx.put(&accounts[from].0, (balance(&accounts[from].1) - 1).to_string());
                        tx.put(&accounts[to].0, (balance(&accounts[to].1) + 1).to_string());
                    }
                    Ok::<_, Error>(())
                });
                moved.await.expect("a transfer");
            }
        });
        join_all(work).await;

        // A key that appears or disappears in a range that a transaction has read is a conflict.
        for counts in [[0, 1], [1, 0]] {
            let seen = RefCell::new(Vec::new());
            let committed = clients[1].transact(async |tx| {
                let count = tx.list("seen/").await?.len();
                seen.borrow_mut().push(count);
                match (counts[0], count) {
                    (0, 0) => library::write(&clients[2], "seen/1", "1").await?,
                    (1, 1) => assert!(clients[2].delete("seen/1").await?),
                    _ => {}
                }
                tx.put("elsewhere", count.to_string());
                Ok::<_, Error>(())
            });
            committed.await.expect("a commit");
            // A commit can also be repeated after a lost request.
            let mut seen = seen.take();
            seen.dedup();
            assert_eq!(seen, counts);
        }

        // A query for the outcome that arrives before the commit prevents it.
        let late = clients[0].transact(async |tx| {
            tx.set_id("order-17").await?;
            tx.put("late", "1");
            assert_eq!(clients[1].outcome("order-17").await?, None);
            Ok::<_, Error>(())
        });
        assert_eq!(library::kind(late.await), Some(ErrorKind::Rejected));
        assert_eq!(clients[2].get("late").await.expect("a read"), None);
        let soon = clients[0].transact_with_revision(async |tx| {
            tx.put("soon", "1");
            tx.set_id("order-18").await
        });
        let ((), revision) = soon.await.expect("a commit");
        assert_eq!(clients[2].outcome("order-18").await.expect("an outcome"), Some(revision));
    });
}

/// The revisions of the events in the next answer that has some.
async fn next_batch(watch: &mut Stream) -> Vec<i64> {
    loop {
        let response = watch.next().await;
        if !response.events.is_empty() {
            return response.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision)).collect();
        }
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_transaction_can_be_entered_interactively() {
        run(async {
            let cluster = Cluster::start_with(1, &SIXTEEN).await;
            let typed = |words: &[&str], text: &str| typed(&cluster, "txn", words, text);
            let text = "put a 1\nput b 2\nget a\nget \"\" --prefix\ncommit\n";
            let Ended { status, output } = typed(&["begin", "--id", "typed"], text);
            assert!(status.success() && output.contains("committed at revision"), "{output}");
            assert!(output.contains("a\n1\na\n1\nb\n2\n"), "{output}");
            let Ended { status, output } = typed(&["outcome", "typed"], "");
            assert!(status.success() && output.contains("committed at revision"), "{output}");
            for (words, text) in [(&["begin", "--id", "reads"][..], "get a\ncommit\n"), (&["outcome", "reads"], "")] {
                let Ended { status, output } = typed(words, text);
                assert!(status.success() && output.contains("committed at revision"), "{output}");
            }
            let many: String = (0..16_385).map(|key| format!("put many/{key} 1\n")).collect();
            for (words, text, why) in [
                (&["begin"][..], "put a 3\n", "nothing was written"),
                (&["begin"], "put a 3\nput b \"4\ncommit\n", "a quote is not closed"),
                (&["begin"], &format!("{many}commit\n"), "writes 16385 keys, which exceeds the server's limit"),
                (&["outcome", "never"], "", "not committed"),
                (&["begin"], "put \"\" 3\ncommit\n", "key is not provided"),
            ] {
                let Ended { status, output } = typed(words, text);
                assert!(matches!(status.code(), Some(1 | 2)) && output.contains(why), "{output}");
            }
            let Ended { status, output } = typed(&["begin", "--id", "typed"], "put a 3\ncommit\n");
            assert!(status.code() == Some(5) && output.contains("the id typed was already used"), "{output}");
            assert!(typed(&["outcome", "typed", "--fence=lost=1"], "").status.success(), "a fence hides no outcome");
            assert_eq!(typed(&["outcome", "typed", "-w", "json"], "").status.code(), Some(2));
            Cli::new(["txn", "list"]).env("ETCDCTL_ENDPOINTS", &cluster.endpoints()[0]).succeeds();
            assert_eq!(cluster.client(0).get("a").await.expect("a read").kvs[0].value, "1");
            cluster.pause(0);
            let Ended { status, output } = typed(&["outcome", "typed", "--command-timeout=200ms"], "");
            assert_eq!(status.code(), Some(3), "no answer is not the answer no: {output}");
        });
    }
}

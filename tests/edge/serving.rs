//! Edges: what they serve while connected and while cut off, what they forward, and how they recover.

use std::time::{Duration, Instant};

use api::etcdserverpb as pb;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::request_op::Request as Operation;
use fake_server::Reply;
use prost::Message as _;
use rustix::process::Signal;
use serde_json::json;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::codec::CompressionEncoding;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::client::{Client, compact, get_request, prefix_request, put, put_op, put_request, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, says};
use crate::support::edge::{Edge, Mode, Relay, metric, read, read_at};
use crate::support::json_client::{Http, base64};
use crate::support::queues::Queue;
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, from, key, prefix, revisions, shorts};

const LOADS: &str = "sinew_edge_loads_total";

/// Asserts that both list the same pairs under a prefix.
async fn assert_same(one: &Client, other: &Client, prefix: &str) {
    let list = async |client: &Client| client.range(prefix_request(prefix)).await.expect("a list").kvs;
    assert_eq!(list(one).await, list(other).await);
}

async fn health(client: &Client, level: &str) -> ServingStatus {
    let request = HealthCheckRequest { service: format!("sinew.consistency.{level}") };
    HealthClient::new(client.channel()).check(request).await.expect("a status").into_inner().status()
}

/// Asserts what an edge serves that has been cut off since `cut`, and has `a/1` = `value` from revision `written`.
async fn assert_cut_off(edge: &Edge, cut: Instant, value: &str, written: i64) {
    edge.wait_status("/readyz?consistency=eventual", 200).await;
    edge.wait_status("/readyz?consistency=strong", 503).await;
    let (client, least) = (edge.client(), cut.elapsed());
    let found = read(&client, "eventual", "a/1").await.expect("an eventual read");
    assert_eq!(found.value, value);
    assert!(found.staleness.expect("a local read") + Duration::from_millis(2) >= least, "{found:?} after {least:?}");
    assert_eq!(read(&client, &format!("session={written}"), "a/1").await.expect("a session read").value, value);
    assert_eq!(read_at(&client, "snapshot", "a/1", written).await.expect("a snapshot read").value, value);
    let later = format!("session={}", found.revision + 1);
    for (level, key) in [("strong", "a/1"), ("bounded=1ms", "a/1"), (&later, "a/1"), ("eventual", "b")] {
        assert_eq!(read(&client, level, key).await.expect_err(level).code(), Code::Unavailable, "{level}");
    }
    assert_eq!(client.put("a/1", "lost").await.expect_err("a put").code(), Code::Unavailable);
    let statuses = [health(&client, "eventual").await, health(&client, "strong").await];
    assert_eq!(statuses, [ServingStatus::Serving, ServingStatus::NotServing]);
}

/// Deletes large values outside the prefix and a key within it at once, while one stream watches both.
async fn assert_fragments_are_contiguous(client: &Client, direct: &Client) {
    for number in 0..4 {
        put(direct, &format!("c/{number}"), vec![7; 1_200_000]).await;
    }
    let mut stream = Stream::open(client).await;
    stream.created(pb::WatchCreateRequest { prev_kv: true, fragment: true, ..prefix("c/") }).await;
    stream.created(key("a/busy")).await;
    let pb::RangeRequest { key, range_end, .. } = prefix_request("c/");
    direct.kv().delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await.expect("deleted");
    // The client has not read, so flow control holds the stream within the fragments.
    put(client, "a/busy", "1").await;
    let mut ids = Vec::new();
    for _ in 0..5 {
        ids.push(stream.next().await.watch_id);
    }
    assert!(ids == [0, 0, 0, 0, 1] || ids == [1, 0, 0, 0, 0], "{ids:?}");
}

#[test]
fn what_the_copy_cannot_serve_is_forwarded() {
    run(async {
        let cluster = Cluster::start(1).await;
        let direct = cluster.client(0);
        let old = put(&direct, "a/1", "old").await;
        put(&direct, "a/1", "new").await;
        put(&direct, "b", "outside").await;
        let url = "http://edge.example:2379";
        let flags = ["--prefix=a/", &format!("--advertise-client-urls={url}")];
        let mut edge = Edge::start(&format!("http://{}", cluster.nodes[0].endpoint()), &flags).await;
        let client = edge.client();

        let across = pb::RangeRequest { range_end: "c".into(), ..get_request("a/") };
        assert_eq!(client.range(across).await.expect("a range that leaves the prefix").count, 2);
        let before = read_at(&client, "snapshot", "a/1", old).await.expect("older than the copy");
        assert_eq!((before.value.as_str(), before.staleness), ("old", None));
        assert_eq!(read(&client, "session=999", "a/1").await.expect_err("the future").code(), Code::OutOfRange);
        assert_eq!(read(&client, "fresh", "a/1").await.expect_err("no level").code(), Code::InvalidArgument);
        for (key, is_local) in [("a/1", true), ("b", false)] {
            let success = vec![pb::RequestOp { request: Some(Operation::RequestRange(get_request(key))) }];
            let txn = pb::TxnRequest { success, ..Default::default() };
            let mut kv =
                client.kv().send_compressed(CompressionEncoding::Gzip).accept_compressed(CompressionEncoding::Gzip);
            let response = kv.txn(txn.clone()).await.expect("a transaction");
            assert_eq!(response.metadata().contains_key("sinew-staleness-ms"), is_local);
            assert_eq!(response.get_ref().responses, direct.txn(txn).await.expect("a transaction").responses);
        }
        let fenced = with_metadata("sinew-fence", "lock=1", put_request("a/1", "unfenced"));
        assert_eq!(client.kv().put(fenced).await.expect_err("a lost lock").code(), Code::FailedPrecondition);

        // Streams, and Sinew's own services.
        let mut leases = LeaseClient::new(client.channel());
        let id = leases.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 60 }).await.expect("a lease").into_inner().id;
        let renewals = leases.lease_keep_alive(tokio_stream::iter([pb::LeaseKeepAliveRequest { id }])).await;
        assert_eq!(
            renewals.expect("a stream").into_inner().message().await.expect("renewed").map(|it| it.ttl),
            Some(60)
        );
        says(ctl(&edge.endpoint(), "", &["partition", "show", "a/1"]), true, "a/1");
        assert_eq!(client.members().await.expect("members").members[0].client_urls, [url]);

        // One stream with a local watch, one outside the prefix, and one below the floor.
        let mut stream = Stream::open(&client).await;
        let ids = [stream.created(key("a/1")).await.watch_id, stream.created(key("b")).await.watch_id];
        let historic = stream.created(from(old, key("a/1"))).await.watch_id;
        assert_eq!((ids, historic, revisions(&stream.events(2).await)), ([0, 1], 2, vec![old, old + 1]));
        stream.cancel(historic);
        assert!(stream.next().await.canceled);
        for (key, id) in ["a/1", "b"].into_iter().zip(ids) {
            put(&client, key, "changed").await;
            assert_eq!(stream.next().await.watch_id, id);
        }
        assert_fragments_are_contiguous(&client, &direct).await;
        stream.request_progress();
        let notified = [stream.next().await.watch_id, stream.next().await.watch_id];
        assert!(notified.contains(&0) && notified.contains(&1), "{notified:?}");
        edge.wait_metric("etcd_debugging_mvcc_watcher_total", |watchers| watchers == 1.0).await;

        let mut http = Http::connect(&edge.endpoint()).await;
        let pair = json!({ "key": base64("a/json"), "value": base64("1") });
        let written = http.post("/v3/kv/put", &pair).await.ok()["header"]["revision"].take();
        let session = format!("Sinew-Consistency: session={}", written.as_str().expect("a revision"));
        let reply = http.post_with("/v3/kv/range", &[&session], json!({ "key": pair["key"] })).await;
        assert_eq!(reply.ok()["kvs"][0]["value"], pair["value"]);
        assert!(reply.headers["sinew-staleness-ms"].parse::<u64>().is_ok(), "{reply:?}");
        http.post("/v3/lease/revoke", json!({ "ID": 1 })).await.assert_error(404, 5, "lease not found");
        assert_eq!(http.post_with("/v3/kv/put", &["Origin: http://evil.example"], &pair).await.status, 403);
        let watch = json!({ "create_request": { "key": pair["key"], "start_revision": written } });
        assert_eq!(http.post("/v3/watch", watch).await.status, 200);
        assert_eq!(http.result().await["created"], true);
        assert_eq!(http.result().await["events"][0]["kv"]["value"], pair["value"]);

        let mail = Queue::open(&client, "mail", api::sinew::v1::QueueSettings::default()).await;
        mail.add("a", "forwarded", 0).await.expect("an addition");
        assert_eq!(mail.task("a").await.expect("a task").payload, "forwarded");

        assert!(edge.terminate().await.success());
        assert_eq!(stream.try_next().await.expect_err("the edge has stopped").code(), Code::Unavailable);
    });
}

#[test]
fn a_write_that_loses_its_connection_is_unknown_and_the_edge_fails_over() {
    run(async {
        let cluster = Cluster::start(1).await;
        let direct = cluster.client(0);
        let (first, second) =
            (Relay::to(cluster.nodes[0].endpoint()).await, Relay::to(cluster.nodes[0].endpoint()).await);
        second.set(Mode::Cut);
        let edge = Edge::start(&format!("{},{}", first.endpoint, second.endpoint), &["--upstream-timeout=30s"]).await;
        let client = edge.client();
        put(&client, "other", "opens the connection").await;

        first.set(Mode::Mute);
        second.set(Mode::Open);
        let cut_once_applied = async {
            eventually("the write", || async {
                direct.get("k").await.expect("a get").kvs.pop().ok_or_else(String::new)
            })
            .await;
            first.set(Mode::Cut);
        };
        let (lost, ()) = tokio::join!(client.put("k", "once"), cut_once_applied);
        assert_eq!(lost.expect_err("no response").code(), Code::Internal);
        assert_eq!(client.get("k").await.expect("a strong read").kvs[0].version, 1);
        put(&client, "k", "again").await;
        assert_eq!(edge.metric(LOADS).await, 1.0);
    });
}

#[test]
fn one_client_does_not_break_the_forwarded_calls_of_others() {
    run(async {
        let cluster = Cluster::start(1).await;
        let relay = Relay::to(cluster.nodes[0].endpoint()).await;
        let edge = Edge::start(&relay.endpoint, &["--prefix=a/", "--client-threads=1", "--upstream-timeout=30s"]).await;
        let client = edge.client();
        let mut stream = Stream::open(&client).await;
        stream.created(key("b")).await;

        // Reads that are cancelled while their responses are in flight.
        let direct = cluster.client(0);
        let mut applied = Stream::open(&direct).await;
        applied.created(key("b")).await;
        for _ in 0..6 {
            relay.set(Mode::Mute);
            let mut reads = JoinSet::new();
            for mut kv in std::iter::repeat_n(client.kv(), 250) {
                reads.spawn(async move { kv.range(pb::RangeRequest { serializable: true, ..get_request("b") }).await });
            }
            let mut kv = client.kv();
            let write = tokio::spawn(async move { kv.put(put_request("b", "1")).await });
            applied.events(1).await;
            reads.shutdown().await;
            read(&client, "eventual", "a/1").await.expect("a read that follows the cancellations");
            relay.set(Mode::Open);
            write.await.expect("a task").expect("a write beside cancelled reads");
            stream.events(1).await;
        }

        // An error that quotes a long request, and headers that the gateway doubles.
        let mut http = Http::connect(&edge.endpoint()).await;
        let rule = json!({ "rule": "0".repeat(100_000) });
        http.post("/v3/sinew/partitions/addrule", rule).await.assert_error(400, 3, "0 [...] 0");
        let header = format!("Grpc-Metadata-Large: {}", "~".repeat(200_000));
        let refused = http.post_with("/v3/kv/put", &[&header], json!({ "key": base64("b") })).await;
        refused.assert_error(400, 3, "the metadata exceeds");
        put(&client, "b", "2").await;
        stream.events(1).await;
    });
}

#[test]
fn an_edge_bounds_its_history_and_reloads_from_a_cluster_with_another_history() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let edge = Edge::start(&cluster.nodes[0].endpoint(), &["--auto-compaction-retention=1s", "--prefix=k"]).await;
        let client = edge.client();
        let first = put(&client, "k", "first").await;
        put(&client, "k", "old cluster").await;
        let last = put(&client, "k2", "same").await;
        edge.wait_metric("etcd_debugging_mvcc_compact_revision", |floor| floor == last as f64).await;
        assert_eq!(read_at(&client, "snapshot", "k", first).await.expect("forwarded").value, "first");

        // The same flags give the new cluster the same id. It has the same keys and the same last change, and
        // passes the edge's revision out of its sight.
        put(&client, "outside", "old cluster").await;
        client.get("k").await.expect("the cursor passes the last change");
        let mut stream = Stream::open(&client).await;
        stream.created(key("k")).await;
        edge.signal(Signal::STOP);
        cluster.kill(0);
        std::fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("removed");
        cluster.restart(0);
        cluster.wait_ready().await;
        for (key, value) in [("k", "first"), ("k", "old cluster"), ("k2", "same"), ("k", "new cluster"), ("later", "")]
        {
            put(&cluster.client(0), key, value).await;
        }
        edge.signal(Signal::CONT);
        assert!(stream.next().await.compact_revision > 0);
        assert_eq!(read(&client, "eventual", "k").await.expect("a read").value, "new cluster");
    });
}

#[test]
fn an_etcd_upstream_is_reported_once_as_unsupported() {
    run(async {
        let (lists, mut count) = tokio::sync::watch::channel(0);
        let header = Some(pb::ResponseHeader { revision: 1, ..Default::default() });
        let range = pb::RangeResponse { header, ..Default::default() }.encode_to_vec();
        let upstream = fake_server::start(move |_, path| match path {
            "/etcdserverpb.Auth/AuthStatus" => Reply::Message(Vec::new()),
            "/etcdserverpb.KV/Range" => Reply::Message(range.clone()),
            _ => {
                lists.send_modify(|count| *count += 1);
                Reply::HeadersOnly("12", "unknown method RangeStream")
            }
        });
        let mut edge = Edge::prepare(&upstream.await, &["--upstream-timeout=60s"]);
        edge.restart();
        count.wait_for(|count| *count >= 3).await.expect("the server runs");
        assert!(edge.terminate().await.success());
        let log = edge.output();
        assert_eq!(
            ["upstream is not supported", "loading a new copy"].map(|text| log.matches(text).count()),
            [1, 0],
            "{log}"
        );
    });
}

#[test]
fn wrong_directories_flags_and_loops_are_reported() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut edge = Edge::start(&cluster.nodes[0].endpoint(), &["--prefix=a/"]).await;
        says(edge.command(&edge.data_dir()).run(), false, "in use by another process");
        says(edge.command(&cluster.nodes[0].data_dir).run(), false, "belongs to a cluster member");
        edge.kill();
        for (flag, problem) in [
            ("--prefix=b/", "has the keys of --prefix \"a/\""),
            ("--upstream=nowhere", "expected host:port"),
            ("--upstream=ftp://127.0.0.1:1", "the scheme must be"),
            ("--upstream-user=edge", "needs a password"),
            ("--upstream=http://edge:secret@127.0.0.1:1", "use --upstream-user"),
            ("--upstream=edge:secret,secret@127.0.0.1:1", "use --upstream-user"),
        ] {
            let ended = edge.command(&edge.data_dir()).arg(flag).run();
            assert!(!ended.output.contains("secret"), "{}", ended.output);
            says(ended, false, problem);
        }

        let mut other = Edge::prepare(&edge.endpoint(), &[]);
        edge.flags[0] = format!("--upstream={}", other.endpoint());
        edge.restart();
        other.restart();
        eventually("the loop", || async { other.output().contains("form a loop").ok_or_else(String::new) }).await;
        other.wait_status("/livez", 200).await;
        other.wait_status("/readyz?consistency=eventual", 503).await;
        assert_eq!(read(&other.client(), "eventual", "k").await.expect_err("no copy").code(), Code::Unavailable);
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_chain_of_two_edges_survives_cuts_restarts_and_compactions() {
        run(async {
            let cluster = Cluster::start_with(1, &["--partitions=4"]).await;
            let (direct, relay) = (cluster.client(0), Relay::to(cluster.nodes[0].endpoint()).await);
            put(&direct, "a/gone", "0").await;
            let mut near = Edge::start(&relay.endpoint, &["--prefix=a"]).await;
            let mut far = Edge::start(&near.endpoint(), &["--prefix=a/"]).await;
            let (client, mut stream) = (far.client(), Stream::open(&far.client()).await);
            stream.created(prefix("a/")).await;

            for round in 0..20 {
                put(&direct, &format!("a/{round}/key"), "x").await;
                let elsewhere = put(&direct, &format!("b/{round}/key"), "y").await;
                let level = if round % 2 == 0 { "strong".to_owned() } else { format!("session={elsewhere}") };
                let found = read(&client, &level, &format!("a/{round}/key")).await.expect("a read");
                assert!(found.value == "x" && found.revision >= elsewhere && found.staleness.is_some(), "{found:?}");
            }
            let written = put(&client, "a/1", "one").await;
            assert_eq!(revisions(&stream.events(21).await).last(), Some(&written));
            assert_eq!(read(&client, "strong", "a/1").await.expect("a read").value, "one");
            assert_eq!(metric(cluster.nodes[0].client_port, "etcd_debugging_mvcc_watcher_total").await, Ok(1.0));

            // A cut, which the second edge notices only through the first.
            let mut needs_leader = Stream::try_open(&client, true).await.expect("a stream");
            needs_leader.created(prefix("a/")).await;
            relay.set(Mode::Cut);
            let cut = Instant::now();
            assert_cut_off(&near, cut, "one", written).await;
            assert_cut_off(&far, cut, "one", written).await;
            assert_eq!(read(&client, "bounded=1h", "a/1").await.expect("a bounded read").value, "one");
            near.kill();
            near.restart();
            assert_cut_off(&near, cut, "one", written).await;
            assert_eq!(
                read(&near.client(), "bounded=1h", "a/1").await.expect_err("unknown age").code(),
                Code::Unavailable
            );
            assert_eq!(needs_leader.try_next().await.expect_err("no leader").message(), "etcdserver: no leader");

            // Both continue from their cursors, and so does the watch.
            let missed = put(&direct, "a/1", "two").await;
            relay.set(Mode::Open);
            assert_eq!(shorts(&stream.events(1).await), [format!("a/1=two@{missed}")]);
            assert_eq!([near.metric(LOADS).await, far.metric(LOADS).await], [0.0, 1.0]);

            // One revision in several fragments and batches.
            let keys = (0..110).map(|number| format!("a/long/{number:030000}"));
            for keys in keys.collect::<Vec<_>>().chunks(40) {
                let success = keys.iter().map(|key| put_op(key, "")).collect();
                direct.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("a transaction");
            }
            let pb::RangeRequest { key, range_end, .. } = prefix_request("a/long/");
            direct.kv().delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await.expect("deleted");
            assert!(revisions(&stream.events(220).await).is_sorted());
            assert_same(&client, &direct, "a/").await;

            // The cluster compacts changes that they lack.
            relay.set(Mode::Cut);
            direct.delete("a/gone").await.expect("a deletion");
            put(&direct, "a/large", vec![7; 1_200_000]).await;
            let last = put(&direct, "a/1", "three").await;
            compact(&direct, last).await;
            relay.set(Mode::Open);
            let ended = stream.next().await;
            assert!(ended.canceled && ended.compact_revision >= last, "{ended:?}");
            far.wait_status("/readyz", 200).await;
            assert_same(&client, &direct, "a/").await;
            stream.created(prefix("a/")).await;
            let next = put(&direct, "a/2", "next").await;
            assert_eq!(revisions(&stream.events(1).await), [next]);
            let old_copy = far.data_dir().join("copy-1");
            eventually("the removal of the old copy", || async { (!old_copy.exists()).ok_or_else(String::new) }).await;

            relay.set(Mode::Cut);
            far.kill();
            far.restart();
            assert_cut_off(&far, Instant::now(), "three", next).await;
        });
    }
}

//! Request metadata that clients rely on: deadlines, requiring a leader, identification and compression. Also the
//! status codes of refused requests, on which some clients branch.

use std::time::{Duration, Instant};

use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::cluster_client::ClusterClient;
use api::etcdserverpb::kv_client::KvClient;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    AuthEnableRequest, AuthStatusRequest, AuthUserListRequest, AuthenticateRequest, LeaseKeepAliveRequest,
    MemberAddRequest, MemberRemoveRequest, MemberUpdateRequest, RangeRequest, TxnRequest, WatchRequest,
};
use api::v3electionpb::election_client::ElectionClient;
use api::v3electionpb::{CampaignRequest, LeaderRequest};
use api::v3lockpb::lock_client::LockClient;
use api::v3lockpb::{LockRequest, UnlockRequest};
use bytes::Bytes;
use prost::Message;
use tokio::net::TcpStream;
use tonic::codec::CompressionEncoding;
use tonic::{Code, Request, Response, Status};

use crate::support::client::{Client, get_request, prefix_request, put_op, put_request, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::environment::is_reference;
use crate::support::ports::free_port;
use crate::support::scenario::{TIMEOUT, eventually, run, run_also_on_etcd};
use crate::support::watch;

/// Calls a method over a connection of its own and returns how that ended. Other clients watch the time themselves and
/// do not wait for the server's word.
async fn ended(port: u16, path: &str, timeout: &str, message: impl Message) -> (Code, String) {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("a connection");
    let (sender, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
    tokio::spawn(connection);
    let request = http::Request::post(format!("http://localhost{path}")).header("content-type", "application/grpc");
    let request = request.header("te", "trailers").header("grpc-timeout", timeout).body(()).expect("a request");
    let length = u32::try_from(message.encoded_len()).expect("a small request");
    let framed = [&[0], &length.to_be_bytes()[..], &message.encode_to_vec()].concat();
    let mut sender = sender.ready().await.expect("room for a stream");
    let (response, mut body) = sender.send_request(request, false).expect("sent");
    body.send_data(Bytes::from(framed), true).expect("sent");
    let response = tokio::time::timeout(TIMEOUT, response).await.expect("an answer in time").expect("an answer");
    let (head, mut body) = response.into_parts();
    while let Some(data) = tokio::time::timeout(TIMEOUT, body.data()).await.expect("an end in time") {
        drop(data.expect("a message"));
    }
    let trailers = body.trailers().await.expect("an end").unwrap_or(head.headers);
    let status = Status::from_header_map(&trailers).expect("a status");
    (status.code(), status.message().to_owned())
}

async fn wait_for_queue(client: &Client, prefix: &str, length: i64) {
    eventually("the queue has its length", || async {
        let queue = client.range(prefix_request(prefix)).await.map_err(|status| status.to_string())?;
        if queue.count == length { Ok(()) } else { Err(format!("{} in the queue", queue.count)) }
    })
    .await;
}

#[test]
fn a_call_ends_at_its_deadline_and_leaves_no_contender_behind() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let (client, port) = (cluster.client(0), cluster.nodes[0].client_port);
        let late = (Code::DeadlineExceeded, "context deadline exceeded".to_owned());
        let mut locks = LockClient::new(client.channel());
        let lock = |lease| LockRequest { name: "late".into(), lease };
        let (first, second) = (client.grant(600).await.expect("a lease"), client.grant(600).await.expect("a lease"));
        let held = locks.lock(lock(first)).await.expect("the lock").into_inner().key;
        // Given up while it joins the queue, and while it stands there.
        for timeout in ["0m", "1m", "2m", "3m", "4m", "6m", "8m", "200m"] {
            // Calls with one lease share a place, which one that is still joining would take away from the next.
            let lease = if timeout == "200m" { second } else { client.grant(600).await.expect("a lease") };
            assert_eq!(ended(port, "/v3lockpb.Lock/Lock", timeout, lock(lease)).await, late);
            wait_for_queue(&client, "late/", 1).await;
        }
        let again = tokio::spawn({
            let mut locks = locks.clone();
            async move { locks.lock(lock(second)).await.map(Response::into_inner) }
        });
        wait_for_queue(&client, "late/", 2).await;
        locks.unlock(UnlockRequest { key: held }).await.expect("unlocked");
        again.await.expect("no panic").expect("who tries again has its turn");

        let campaign = |lease| CampaignRequest { name: "vote".into(), lease, value: "v".into() };
        ElectionClient::new(client.channel()).campaign(campaign(first)).await.expect("elected");
        assert_eq!(ended(port, "/v3electionpb.Election/Campaign", "200000u", campaign(second)).await, late);
        wait_for_queue(&client, "vote/", 1).await;
        // Streams, too.
        let observe = LeaderRequest { name: "vote".into() };
        assert_eq!(ended(port, "/v3electionpb.Election/Observe", "200m", observe).await, late);
        let done = ended(port, "/etcdserverpb.KV/Range", "1H", get_request("k")).await;
        assert_eq!(done, (Code::Ok, String::new()));
    });
}

#[test]
fn member_add_is_atomic_under_any_deadline() {
    // etcd adds members at its own pace.
    run(async {
        let cluster = Cluster::start(1).await;
        let (client, port) = (cluster.client(0), cluster.nodes[0].client_port);
        let mut members = ClusterClient::new(client.channel());
        for timeout_ms in 0..12 {
            let peer_urls = vec![format!("http://127.0.0.1:{}", free_port())];
            let request = MemberAddRequest { peer_urls: peer_urls.clone(), is_learner: true };
            ended(port, "/etcdserverpb.Cluster/MemberAdd", &format!("{timeout_ms}m"), request.clone()).await;
            let id = eventually("the member is there", || async {
                // If it is not, nothing may be in the way of adding it.
                let added = ClusterClient::new(client.channel()).member_add(request.clone()).await;
                let listed = client.members().await.map_err(|status| status.to_string())?.members;
                let found = listed.into_iter().find(|member| member.peer_urls == peer_urls);
                found.map(|member| member.id).ok_or_else(|| format!("{added:?}"))
            })
            .await;
            members.member_remove(MemberRemoveRequest { id }).await.expect("removed");
        }
    });
}

fn needy<M>(message: M) -> Request<M> {
    with_metadata("hasleader", "true", message)
}

/// Opens a stream of watches that needs a leader; returns once it is open.
async fn open_watch(client: &Client) -> Result<(), Status> {
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch::key("k"))) };
    let requests = tokio_stream::StreamExt::chain(tokio_stream::once(create), tokio_stream::pending());
    let mut responses = WatchClient::new(client.channel()).watch(needy(requests)).await?.into_inner();
    responses.message().await.map(|response| assert!(response.is_some_and(|response| response.created)))
}

#[test]
fn authenticate_reports_that_authentication_is_not_enabled() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        let mut auth = AuthClient::new(client.channel());
        let credentials = AuthenticateRequest { name: "root".to_owned(), password: "secret".to_owned() };
        let status = auth.authenticate(credentials).await.expect_err("authentication is off");
        let expected = (Code::FailedPrecondition, "etcdserver: authentication is not enabled");
        assert_eq!((status.code(), status.message()), expected);
        assert!(!auth.auth_status(AuthStatusRequest {}).await.expect("an answer").into_inner().enabled);
        assert!(auth.user_list(AuthUserListRequest {}).await.expect("a list").into_inner().users.is_empty());
        let status = auth.auth_enable(AuthEnableRequest {}).await.expect_err("nobody could log in");
        let expected = (Code::FailedPrecondition, "etcdserver: root user does not exist");
        assert_eq!((status.code(), status.message()), expected);
    });
}

#[test]
fn refusals_have_the_status_codes_of_etcd() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        let (mut locks, mut elections) = (LockClient::new(client.channel()), ElectionClient::new(client.channel()));
        let lock = locks.lock(LockRequest { name: "l".into(), lease: 404 }).await.map(drop);
        let campaign = CampaignRequest { name: "e".into(), lease: 404, value: "v".into() };
        let campaign = elections.campaign(campaign).await.map(drop);
        let unlock = locks.unlock(UnlockRequest::default()).await.map(drop);
        let update = MemberUpdateRequest { id: 404, peer_urls: Vec::new() };
        let update = ClusterClient::new(client.channel()).member_update(update).await.map(drop);
        for (response, code, text) in [
            (lock, Code::Unknown, "etcdserver: requested lease not found"),
            (campaign, Code::Unknown, "etcdserver: requested lease not found"),
            (unlock, Code::Unknown, "etcdserver: key is not provided"),
            (update, Code::NotFound, "etcdserver: member not found"),
        ] {
            let status = response.expect_err(text);
            assert_eq!((status.code(), status.message()), (code, text));
        }
        // Sorted by nothing, whatever by: that can be streamed.
        client.put("sorted/b", "1").await.expect("a put");
        client.put("sorted/a", "1").await.expect("a put");
        let by_revision = api::etcdserverpb::range_request::SortTarget::Mod as i32;
        let request = RangeRequest { sort_target: by_revision, ..prefix_request("sorted/") };
        let mut chunks = client.kv().range_stream(request).await.expect("a stream").into_inner();
        let chunk = chunks.message().await.expect("an answer").and_then(|chunk| chunk.range_response);
        let keys: Vec<_> = chunk.expect("a chunk").kvs.into_iter().map(|kv| kv.key).collect();
        assert_eq!(keys, ["sorted/a", "sorted/b"]);
    });
}

#[test]
fn a_transaction_may_lift_only_the_default_limit_on_operations() {
    run(async {
        for (flags, lifted) in [(&[][..], Ok(())), (&["--max-txn-ops=128"][..], Err(Code::InvalidArgument))] {
            let cluster = Cluster::start_with(1, flags).await;
            let send = async |value, puts: u32| {
                let success = (0..puts).map(|number| put_op(&format!("{number}/k"), "v")).collect();
                let request =
                    with_metadata(api::LARGE_TXN_METADATA, value, TxnRequest { success, ..Default::default() });
                cluster.client(0).kv().txn(request).await.map(drop).map_err(|status| status.code())
            };
            assert_eq!(send("true", 1000).await, lifted);
            for (value, puts) in [("false", 129), ("true", 16_385), ("yes", 1)] {
                assert_eq!(send(value, puts).await, Err(Code::InvalidArgument), "{value}");
            }
        }
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn clients_that_compress_are_served() {
        const GZIP: CompressionEncoding = CompressionEncoding::Gzip;
        run_also_on_etcd(async {
            let cluster = Cluster::start(1).await;
            let client = cluster.client(0);
            let mut kv = KvClient::new(client.channel()).send_compressed(GZIP).accept_compressed(GZIP);
            for bytes in [10, 1_000_000] {
                kv.put(put_request("gzip", vec![7; bytes])).await.expect("a put");
                let found = kv.range(get_request("gzip")).await.expect("a range").into_inner();
                assert_eq!(found.kvs[0].value, vec![7; bytes]);
            }
            let mut chunks = kv.range_stream(get_request("gzip")).await.expect("a stream").into_inner();
            assert!(chunks.message().await.expect("a chunk").is_some());
            let watch = WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch::key("gzip"))) };
            let watches =
                WatchClient::new(client.channel()).send_compressed(GZIP).watch(tokio_stream::once(watch)).await;
            let created = watches.expect("a stream").into_inner().message().await.expect("an answer");
            assert!(created.is_some_and(|response| response.created));
            let lease = client.grant(60).await.expect("a lease");
            let mut leases = LeaseClient::new(client.channel()).send_compressed(GZIP);
            let renewed = leases.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id: lease })).await;
            assert!(renewed.expect("a stream").into_inner().message().await.expect("an answer").is_some());
            let mut locks = LockClient::new(client.channel()).send_compressed(GZIP);
            locks.lock(LockRequest { name: "gzip".into(), lease }).await.expect("the lock");
            // A few hundred kilobytes on the wire.
            let large = kv.put(put_request("gzip", vec![0; 256 << 20])).await.expect_err("too large");
            assert_eq!(large.code(), Code::ResourceExhausted, "{large}");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn require_leader_fails_fast_without_a_leader_but_waits_for_the_first_election() {
        run_also_on_etcd(async {
            let mut cluster = Cluster::start(3).await;
            let client = cluster.client(0);
            let lease = client.grant(600).await.expect("a lease");
            client.kv().put(needy(put_request("k", "v"))).await.expect("there is a leader");
            let renewals = tokio_stream::once(LeaseKeepAliveRequest { id: lease });
            let renewals = needy(tokio_stream::StreamExt::chain(renewals, tokio_stream::pending()));
            let mut renewed =
                LeaseClient::new(client.channel()).lease_keep_alive(renewals).await.expect("open").into_inner();
            assert!(renewed.message().await.expect("an answer").is_some());
            cluster.kill(1);
            cluster.kill(2);
            let no_leader = |status: Status| (status.code(), status.message().to_owned());
            let expected = (Code::Unavailable, "etcdserver: no leader".to_owned());
            // It ends only when there was none for a while: from here on, all are told at once.
            assert_eq!(no_leader(renewed.message().await.expect_err("no leader")), expected);
            assert_eq!(
                no_leader(client.kv().put(needy(put_request("k", "v"))).await.expect_err("no leader")),
                expected
            );
            assert_eq!(no_leader(client.kv().range(needy(get_request("k"))).await.expect_err("no leader")), expected);
            assert_eq!(no_leader(open_watch(&client).await.expect_err("no leader")), expected);
            if is_reference() {
                return; // It serves nobody before it has a leader.
            }
            cluster.kill(0);
            cluster.restart(0);
            eventually("the port is open", || async {
                let port = cluster.nodes[0].client_port;
                TcpStream::connect(("127.0.0.1", port)).await.map_err(|error| error.to_string())
            })
            .await;
            let client = cluster.client(0);
            let begun = Instant::now();
            assert_eq!(no_leader(open_watch(&client).await.expect_err("nobody came")), expected);
            assert!(begun.elapsed() >= Duration::from_secs(2), "refused after {:?}", begun.elapsed());
            cluster.restart(1);
            eventually("the first leader comes", || async {
                open_watch(&client).await.map_err(|status| status.to_string())
            })
            .await;
        });
    }
}

//! Writes through a member that lacks their partition: it calls a holder, and the three outcomes remain.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use api::etcdserverpb::auth_client::AuthClient;
use tokio::task::JoinSet;
use tonic::{Code, Request, Response, Status};

use crate::support::auth::{Admin, DENIED, sign_in, with};
use crate::support::certificates::{Certificates, PEER_URLS, with_tls};
use crate::support::client::{Client, get_request, prefix_request, put_request, revision, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::leases::fenced;
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};

const FLAGS: [&str; 3] = ["--partitions=4", "--replication-factor=3", "--bcrypt-cost=4"];
const WRITES: &str = "service=\"write\"";

/// A key in one of 32 directories, which are spread over the partitions.
fn key(prefix: &str, number: usize) -> String {
    format!("{prefix}{}/{number}", number % 32)
}

/// Returns the first response that is not about the availability of the cluster, whose leaders may be moving.
async fn put(client: &Client, request: impl Fn() -> Request<pb::PutRequest>) -> Result<pb::PutResponse, Status> {
    eventually("a response to a put", || async {
        match client.kv().put(request()).await {
            Err(status) if matches!(status.code(), Code::Unavailable | Code::Internal) => Err(status.to_string()),
            result => Ok(result.map(Response::into_inner)),
        }
    })
    .await
}

async fn count(client: &Client, level: &str, request: pb::RangeRequest) -> i64 {
    eventually("a read", || async {
        let response = client.kv().range(with_metadata("sinew-consistency", level, request.clone())).await;
        response.map(|response| response.get_ref().count).map_err(|status| status.to_string())
    })
    .await
}

/// The value of a counter of remote writes on each member.
async fn counters(cluster: &Cluster, name: &str) -> Vec<u64> {
    let mut values = Vec::new();
    for at in 0..cluster.nodes.len() {
        values.push(metrics(cluster, at).await.values(name, WRITES).iter().sum::<f64>() as u64);
    }
    values
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn every_member_serves_writes_with_leases_fences_and_users() {
        run(async {
            let (certificates, mut cluster) = (Certificates::new(), Cluster::prepare(4, &FLAGS));
            for node in &mut cluster.nodes {
                with_tls(&mut node.flags, &[&PEER_URLS[..], &["--initial-cluster"]].concat());
                node.flags.extend(certificates.flags("peer-"));
            }
            (0..4).for_each(|at| cluster.restart(at));
            cluster.wait_ready().await;
            let clients = cluster.clients();
            let served = || async { counters(&cluster, "sinew_remote_calls_served_total").await.iter().sum::<u64>() };
            let served_before = served().await;

            // Each directory is written through all members, of which one lacks its partition.
            let lease = clients[0].grant(600).await.expect("a lease");
            for number in 0..16 {
                for (at, client) in clients.iter().enumerate() {
                    let key = format!("leased{number}/{at}");
                    put(client, || Request::new(pb::PutRequest { lease, ..put_request(&key, "v") }))
                        .await
                        .expect("a put");
                    assert_eq!(count(client, "eventual", get_request(&key)).await, 1, "a member reads its own writes");
                }
            }
            assert!(served().await >= served_before + 16, "the writes were remote");
            assert_eq!(count(&clients[1], "strong", prefix_request("leased")).await, 64);
            clients[2].leases().lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.expect("a revocation");
            assert_eq!(count(&clients[1], "strong", prefix_request("leased")).await, 0);

            // Larger than the flow control window, in both directions.
            let large = vec![7; 1 << 20];
            let created =
                put(&clients[0], || Request::new(put_request("a/large", large.clone()))).await.expect("a put");
            let token = revision(created.header.as_ref());
            for (at, client) in clients.iter().enumerate() {
                let replace =
                    || Request::new(pb::PutRequest { prev_kv: true, ..put_request("a/large", large.clone()) });
                assert!(put(client, replace).await.expect("a put").prev_kv.expect("the old pair").value == large);
                let revoked = put(client, || Request::new(pb::PutRequest { lease, ..put_request("a/key", "v") })).await;
                assert_eq!(revoked.expect_err("the lease was revoked").code(), Code::NotFound);
                let stale = put(client, || fenced(put_request("a/key", "v"), "a/large", token + 1)).await;
                assert_eq!(stale.expect_err("the fence does not hold").code(), Code::FailedPrecondition);

                let key = format!("a/all{at}");
                put(client, || with_metadata("sinew-ack", "all", put_request(&key, "v"))).await.expect("a put");
                for reader in &clients {
                    assert_eq!(count(reader, "eventual", get_request(&key)).await, 1, "every member has the write");
                }
            }

            let mut admin = Admin::new(clients[0].channel());
            admin.add_user("alice", Some((Type::Readwrite, "a", "b"))).await;
            admin.enable().await;
            let root = sign_in(clients[0].channel(), "root").await.expect("a token");
            let alice = sign_in(clients[0].channel(), "alice").await.expect("a token");
            for client in &clients {
                put(client, || with(&alice, put_request("a/key", "v"))).await.expect("alice may write there");
                let denied = put(client, || with(&alice, put_request("b/key", "v"))).await;
                assert_eq!(denied.expect_err("alice may not write there").message(), DENIED);
            }
            let revoke = pb::AuthUserRevokeRoleRequest { name: "alice".to_owned(), role: "alice".to_owned() };
            AuthClient::new(clients[0].channel()).user_revoke_role(with(&root, revoke)).await.expect("a revocation");
            for client in clients.iter().rev() {
                let denied = put(client, || with(&alice, put_request("a/key", "v"))).await;
                assert_eq!(denied.expect_err("alice has lost her role").message(), DENIED);
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn writes_are_applied_at_most_once_when_their_holder_is_killed() {
        run(async {
            let mut cluster = Cluster::start_with(5, &FLAGS).await;
            // The writers use the two members that lack the first partition, whose leader is killed.
            let holders = cluster.holders().await;
            let holder = holders.leaders[0];
            let survivors = [0, 1].map(|nth| cluster.client(holders.absent[0][nth]));

            // Each key is put once. The holder is killed while 16 writes are in flight.
            let (applied, mut writers) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
            let is_killed = Arc::new(AtomicBool::new(false));
            for writer in 0..16 {
                let (client, applied, is_killed) = (survivors[writer % 2].clone(), applied.clone(), is_killed.clone());
                writers.spawn(async move {
                    let (mut results, mut applied_later) = (Vec::new(), 0);
                    while applied_later < 8 {
                        let key = key("once", writer + 16 * results.len());
                        let result = client.put(&key, "v").await.map(drop).map_err(|status| status.code());
                        applied.fetch_add(usize::from(result.is_ok()), Ordering::Relaxed);
                        applied_later += usize::from(result.is_ok() && is_killed.load(Ordering::Relaxed));
                        results.push((key, result));
                    }
                    results
                });
            }
            while applied.load(Ordering::Relaxed) < 200 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            cluster.kill(holder);
            is_killed.store(true, Ordering::Relaxed);
            let results = writers.join_all().await;

            let stored = eventually("a read", || async {
                survivors[0].range(prefix_request("once")).await.map_err(|status| status.to_string())
            })
            .await;
            for (key, result) in results.into_iter().flatten() {
                let version = stored.kvs.iter().find(|pair| pair.key == key).map_or(0, |pair| pair.version);
                let allowed = match result {
                    Ok(()) => 1..=1,
                    Err(Code::Unavailable) => 0..=0,
                    // The second code is the timeout of the test's client.
                    Err(Code::Internal | Code::DeadlineExceeded) => 0..=1,
                    Err(code) => panic!("the put of {key} failed with {code}"),
                };
                assert!(allowed.contains(&version), "{key} has version {version} after {result:?}");
            }

            cluster.restart(holder);
            cluster.wait_ready().await;
            eventually("the restarted member takes part in calls", || async {
                let client = cluster.client(holder);
                for number in 0..16 {
                    client.put(&key("again", number), "v").await.map_err(|status| status.to_string())?;
                }
                let sent = counters(&cluster, "sinew_remote_calls_total").await[holder];
                let served = counters(&cluster, "sinew_remote_calls_served_total").await[holder];
                if sent + served > 0 { Ok(()) } else { Err("no call yet".to_owned()) }
            })
            .await;
        });
    }
}

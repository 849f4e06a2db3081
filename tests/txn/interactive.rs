//! Edge cases of interactive transactions: restricted users, lost responses, lost records, and the limit on guards.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::client::{Client, Credentials, Error, Isolation, Options, Outcome, Recorded, Retries, Store, TxnId, Wire};
use api::authpb::permission::Type;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseLeasesRequest, LeaseRevokeRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tonic::Status;
use tonic::transport::Channel;

use crate::support::auth::Admin;
use crate::support::cluster::Cluster;
use crate::support::commands::typed;
use crate::support::partitions::SIXTEEN;
use crate::support::scenario::run;

/// What happens to a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mishap {
    RequestLost,
    ResponseLost,
    ResponseAndRecordLost,
    /// A planted defect: the answer is lost, and the connection sends the request again.
    SentAgain,
}

/// A connection on which the next commit may meet a mishap.
struct Unreliable {
    channel: Channel,
    next: Arc<Mutex<Option<Mishap>>>,
}

impl Store for Unreliable {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        Wire::new(self.channel.clone()).range(request).await
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let wire = Wire::new(self.channel.clone());
        let mishap = self.next.lock().expect("a lock").take_if(|_| !request.compare.is_empty());
        let Some(mishap) = mishap else { return wire.txn(request).await };
        if mishap != Mishap::RequestLost {
            wire.txn(request.clone()).await?;
        }
        match mishap {
            Mishap::SentAgain => return wire.txn(request).await,
            Mishap::ResponseAndRecordLost => revoke_all(self.channel.clone()).await,
            Mishap::RequestLost | Mishap::ResponseLost => {}
        }
        Err(Status::unavailable("the connection broke"))
    }

    async fn grant(&self, ttl_s: i64) -> Result<i64, Status> {
        Wire::new(self.channel.clone()).grant(ttl_s).await
    }
}

async fn revoke_all(channel: Channel) {
    let mut leases = LeaseClient::new(channel);
    for lease in leases.lease_leases(LeaseLeasesRequest {}).await.expect("a list").into_inner().leases {
        leases.lease_revoke(LeaseRevokeRequest { id: lease.id }).await.expect("revoked");
    }
}

/// Reads a key and writes it, under the id that each try is given.
async fn update(client: &Client<impl Store>, id: fn() -> Option<TxnId>) -> Result<i64, Error> {
    let done = client.run(Retries::default(), async |txn| {
        if let Some(id) = id() {
            txn.set_id(id);
        }
        txn.get("app/key").await?;
        txn.put("app/key", "1");
        Ok(())
    });
    done.await.map(|((), revision)| revision)
}

fn as_user(user: &str, password: &str) -> Options {
    Options { credentials: Some(Credentials { user: user.into(), password: password.into() }), ..Options::default() }
}

#[test]
fn a_lost_response_never_makes_a_transaction_run_twice() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let (plain, next) = (cluster.client(0), Arc::default());
        let client = Client::over(Unreliable { channel: plain.channel(), next: Arc::clone(&next) });
        // What the application hears, and how often the key was written.
        let check = async |mishap, id: fn() -> Option<TxnId>| {
            plain.delete("app/key").await.expect("a delete");
            *next.lock().expect("a lock") = Some(mishap);
            let received = update(&client, id).await;
            (received, plain.get("app/key").await.expect("a read").kvs.first().map_or(0, |kv| kv.version))
        };
        let (random, fixed) = (|| Some(TxnId::random()), || Some(TxnId::new("fixed")));
        assert_matches!(check(Mishap::ResponseLost, || None).await, (Err(Error::Unknown(None)), 1));
        assert_matches!(check(Mishap::ResponseLost, fixed).await, (Ok(_), 1));
        assert_matches!(check(Mishap::ResponseLost, fixed).await, (Err(Error::IdUsed { .. }), 0));
        assert_matches!(check(Mishap::ResponseAndRecordLost, random).await, (Err(Error::Unknown(Some(_))), 1));
        update(&client, random).await.expect("the revoked lease is replaced");
        assert_matches!(check(Mishap::RequestLost, random).await, (Ok(_), 1));
        assert_matches!(check(Mishap::RequestLost, fixed).await, (Err(Error::IdClosed(_)), 0));
        assert_matches!(check(Mishap::SentAgain, || None).await, (Ok(_), 2), "the planted defect does not show");
        assert_matches!(check(Mishap::SentAgain, random).await, (Ok(_), 1), "a record protects even from that");
    });
}

#[test]
fn a_transaction_that_always_conflicts_stops_at_the_attempt_limit() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let plain = cluster.client(0);
        let client = Client::over(Unreliable { channel: plain.channel(), next: Arc::default() });
        let done = client.run(Retries { tries: 3, ..Retries::default() }, async |txn| {
            txn.get("read").await?;
            plain.put("read", "changed").await.expect("a put");
            txn.put("written", "1");
            Ok(())
        });
        assert_matches!(done.await, Err(Error::Conflicts(3)));
        assert_eq!(plain.get("read").await.expect("a read").kvs[0].version, 3);
        assert!(plain.get("written").await.expect("a read").kvs.is_empty());
    });
}

#[test]
fn a_user_needs_permission_for_the_keys_and_with_a_name_for_the_record() {
    run(async {
        let cluster = Cluster::start_with(1, &[&SIXTEEN[..], &["--bcrypt-cost=4"]].concat()).await;
        let address = format!("http://{}", cluster.endpoints()[0]);
        let early = Client::connect_with(&address, as_user("ann", "ann")).await.expect("a connection");
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("ann", Some((Type::Readwrite, "app/", "app0"))).await;
        admin.enable().await;
        update(&early, || None).await.expect("it signs in once that is needed");
        let refused = Client::connect_with(&address, as_user("ann", "wrong")).await.expect_err("a wrong password");
        assert!(refused.to_string().contains("authentication failed"), "{refused}");
        let client = Client::connect_with(&address, as_user("ann", "ann")).await.expect("a connection");
        let text = "get app/key\nput app/other 1\ncommit\n";
        let ended = typed(&cluster, "txn", &["begin", "--user=ann:ann"], text);
        assert!(ended.status.success(), "{}", ended.output);
        let ended = typed(&cluster, "txn", &["begin", "--user=ann:ann", "--id=ann/1"], text);
        assert!(!ended.status.success() && ended.output.contains("the key sinew-txn/ann/1"), "{}", ended.output);
        let grant = ["grant-permission", "ann", "readwrite", "--prefix", "sinew-txn/ann/", "--user=root:root"];
        assert!(typed(&cluster, "role", &grant, "").status.success());
        update(&client, || Some(TxnId::new("ann/1"))).await.expect("a commit");
        let revision = update(&client, || Some(TxnId::new("ann/2"))).await.expect("a second record on the lease");
        assert_eq!(early.outcome(&TxnId::new("ann/2")).await.expect("an answer"), Recorded::Done(revision));
    });
}

#[test]
fn snapshot_isolation_sees_that_a_written_key_was_deleted() {
    run(async {
        for flags in [&SIXTEEN[..], &[]] {
            let cluster = Cluster::start_with(1, flags).await;
            let plain = cluster.client(0);
            let client = Client::over(Wire::new(plain.channel()));
            for is_deleted in [true, false] {
                plain.put("old", "1").await.expect("a put");
                let mut txn = client.begin_with(Isolation::Snapshot).await.expect("a transaction");
                txn.put("old", "2");
                txn.put("new", "2");
                if is_deleted {
                    plain.delete("old").await.expect("a delete");
                }
                assert_eq!(txn.commit().await.expect("an answer") == Outcome::NotDone, is_deleted);
            }
        }
    });
}

#[test]
fn a_range_needs_a_guard_and_so_does_each_of_its_keys() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let client = Client::over(Wire::new(cluster.client(0).channel()));
        let add = async |keys: std::ops::Range<u32>, isolation| {
            let mut txn = client.begin_with(isolation).await?;
            txn.prefix("many/").await?;
            keys.for_each(|key| txn.put(format!("many/{key}"), "1"));
            txn.commit().await
        };
        assert_matches!(add(0..127, Isolation::Serializable).await, Ok(Outcome::Done(_)));
        assert_matches!(add(127..128, Isolation::Serializable).await, Ok(Outcome::Done(_)));
        assert_matches!(add(0..1, Isolation::Serializable).await, Err(Error::TooLarge { guards: 129, writes: 1 }));
        assert_matches!(add(0..1, Isolation::Snapshot).await, Ok(Outcome::Done(_)));
    });
}

#[test]
fn connecting_to_a_silent_server_times_out() {
    run(async {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = format!("http://{}", silent.local_addr().expect("an address"));
        let short = Duration::from_millis(50);
        let connected = Client::connect_with(&address, Options { connect_timeout: short, ..as_user("a", "b") }).await;
        assert_matches!(connected, Err(Error::Address(_)));
        let client = Client::connect_with(&address, Options { request_timeout: short, ..Options::default() }).await;
        client.expect("the system accepts the connection").begin().await.expect_err("no answer");
    });
}

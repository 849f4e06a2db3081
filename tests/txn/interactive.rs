//! Edge cases of interactive transactions: restricted users, lost responses, lost records, and the limit on guards.

use std::assert_matches;
use std::cell::Cell;
use std::time::Duration;

use api::authpb::permission::Type;
use api::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};
use sinew_client::raw::records::{CommitError, Purpose, RECORDS, Record, Records, Store};
use sinew_client::raw::server_error::is_not_applied;
use sinew_client::raw::txn::Txn;
use sinew_client::raw::{AttemptError, CallError};
use sinew_client::{Client, Error, ErrorKind, Isolation};
use tonic::Status;

use crate::support::auth::Admin;
use crate::support::client;
use crate::support::cluster::Cluster;
use crate::support::commands::typed;
use crate::support::library::{connect, kind, write};
use crate::support::partitions::SIXTEEN;
use crate::support::scenario::{TIMEOUT, eventually, run};

/// What happens to a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mishap {
    RequestLost,
    ResponseLost,
    ResponseAndRecordLost,
    /// A planted defect: the response is lost, and the connection sends the request again.
    SentAgain,
}

/// A connection with only etcd's API, on which the next commit may meet a mishap.
struct Unreliable {
    client: client::Client,
    next: Cell<Option<Mishap>>,
}

impl Store for &Unreliable {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, CallError> {
        self.client.range(request).await.map_err(call_error)
    }

    async fn txn(&self, purpose: Purpose, request: TxnRequest) -> Result<TxnResponse, CallError> {
        let send = async || self.client.txn(request.clone()).await.map_err(call_error);
        let mishap = if purpose == Purpose::Commit { self.next.take() } else { None };
        let Some(mishap) = mishap else { return send().await };
        if mishap != Mishap::RequestLost {
            send().await?;
        }
        match mishap {
            Mishap::SentAgain => return send().await,
            Mishap::ResponseAndRecordLost => revoke_all(&self.client).await,
            Mishap::RequestLost | Mishap::ResponseLost => {}
        }
        Err(call_error(Status::unavailable("the connection broke")))
    }

    async fn grant(&self, ttl_s: i64) -> Result<i64, CallError> {
        let granted = self.client.leases().lease_grant(LeaseGrantRequest { ttl: ttl_s, id: 0 }).await;
        Ok(granted.map_err(call_error)?.into_inner().id)
    }
}

fn call_error(status: Status) -> CallError {
    CallError { may_be_applied: !is_not_applied(&status), cause: AttemptError::Refused(status) }
}

async fn revoke_all(client: &client::Client) {
    let mut leases = client.leases();
    for lease in leases.lease_leases(LeaseLeasesRequest {}).await.expect("a list").into_inner().leases {
        leases.lease_revoke(LeaseRevokeRequest { id: lease.id }).await.expect("revoked");
    }
}

fn put_request(key: String) -> PutRequest {
    PutRequest { key: key.into(), value: "1".into(), ..PutRequest::default() }
}

#[test]
fn a_lost_response_never_makes_a_transaction_run_twice() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let plain = cluster.client(0);
        let store = Unreliable { client: cluster.client(0), next: Cell::new(None) };
        let records = Records::default();
        // Returns the result of the commit, and how often the key was written.
        let check = async |mishap, id: Option<&str>| {
            plain.delete("app/key").await.expect("a delete");
            store.next.set(mishap);
            let mut txn = Txn::begin(&store, Isolation::Serializable).await.expect("a snapshot");
            txn.get("app/key".into()).await.expect("a read");
            txn.put(put_request("app/key".to_owned()));
            let record = id.map(|id| Record { key: format!("{RECORDS}{id}").into(), retention: Some(10 * TIMEOUT) });
            let result = txn.commit(&records, record.as_ref()).await;
            (result, plain.get("app/key").await.expect("a read").kvs.first().map_or(0, |kv| kv.version))
        };
        use CommitError::{IdClosed, IdUsed, Lost, NotDone, Unknown};
        use Mishap::{RequestLost, ResponseAndRecordLost, ResponseLost, SentAgain};
        assert_matches!(check(Some(ResponseLost), None).await, (Err(Unknown(_)), 1));
        assert_matches!(check(Some(ResponseLost), Some("a")).await, (Ok(_), 1));
        assert_matches!(check(Some(ResponseLost), Some("a")).await, (Err(IdUsed(_)), 0));
        assert_matches!(check(Some(ResponseAndRecordLost), Some("b")).await, (Err(Unknown(_)), 1));
        assert_matches!(check(None, Some("c")).await, (Ok(_), 1), "the revoked lease is replaced");
        assert_matches!(check(Some(RequestLost), Some("d")).await, (Err(Lost(_)), 0));
        assert_matches!(check(None, Some("d")).await, (Err(IdClosed), 0));
        assert_matches!(
            check(Some(SentAgain), None).await,
            (Err(NotDone), 1),
            "a repeated commit conflicts with itself"
        );
        assert_matches!(check(Some(SentAgain), Some("e")).await, (Ok(_), 1), "a record protects even from that");
    });
}

#[test]
fn a_transaction_that_always_conflicts_stops_at_the_timeout() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let plain = cluster.client(0);
        // The timeout also applies to each request, so a slow machine can cause another error.
        eventually("a conflict", || async {
            let attempts = Cell::new(0);
            let ended = async {
                let db = Client::builder(cluster.endpoints()).timeout(Duration::from_millis(500)).connect().await?;
                db.transact(async |tx| {
                    attempts.set(attempts.get() + 1);
                    tx.get("read").await?;
                    plain.put("read", "changed").await.expect("a put");
                    tx.put("written", "1");
                    Ok::<_, Error>(())
                })
                .await
            };
            let error = ended.await.expect_err("every attempt conflicts");
            if error.kind() == ErrorKind::Conflict && attempts.get() > 1 { Ok(()) } else { Err(error.to_string()) }
        })
        .await;
        assert!(plain.get("written").await.expect("a read").kvs.is_empty());
    });
}

#[test]
fn a_user_needs_permission_for_the_keys_and_with_a_name_for_the_record() {
    run(async {
        let cluster = Cluster::start_with(1, &[&SIXTEEN[..], &["--bcrypt-cost=4"]].concat()).await;
        let as_ann = async |password| {
            Client::builder(cluster.endpoints()).user("ann", password).connect_timeout(TIMEOUT).connect().await
        };
        let early = as_ann("ann").await.expect("a connection");
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("ann", Some((Type::Readwrite, "app/", "app0"))).await;
        admin.enable().await;
        write(&early, "app/key", "1").await.expect("it authenticates once that is needed");
        let refused = as_ann("wrong").await.expect_err("a wrong password");
        assert!(refused.to_string().contains("authentication failed"), "{refused}");
        let text = "get app/key\nput app/other 1\ncommit\n";
        let ended = typed(&cluster, "txn", &["begin", "--user=ann:ann"], text);
        assert!(ended.status.success(), "{}", ended.output);
        let ended = typed(&cluster, "txn", &["begin", "--user=ann:ann", "--id=ann/1"], text);
        assert!(!ended.status.success() && ended.output.contains("the key sinew-txn/ann/1"), "{}", ended.output);
        let grant = ["grant-permission", "ann", "readwrite", "--prefix", "sinew-txn/ann/", "--user=root:root"];
        assert!(typed(&cluster, "role", &grant, "").status.success());

        let db = as_ann("ann").await.expect("a connection").with_records("sinew-txn/ann/");
        let update = async |id: &str| {
            db.transact_with_revision(async |tx| {
                tx.put("app/key", "1");
                tx.set_id(id).await
            })
            .await
        };
        update("1").await.expect("a commit");
        let ((), revision) = update("2").await.expect("a second record on the lease");
        assert_eq!(early.outcome("ann/2").await.expect("an outcome"), Some(revision));
    });
}

#[test]
fn snapshot_isolation_sees_that_a_written_key_was_deleted() {
    run(async {
        for flags in [&SIXTEEN[..], &[]] {
            let cluster = Cluster::start_with(1, flags).await;
            let db = connect(&cluster.endpoints()).await.with_isolation(Isolation::Snapshot);
            for (is_deleted, expected) in [(true, 2), (false, 1)] {
                db.put("old", "1").await.expect("a put");
                let attempts = Cell::new(0);
                let committed = db.transact(async |tx| {
                    // The first read takes the snapshot.
                    tx.get("other").await?;
                    tx.put("old", "2");
                    tx.put("new", "2");
                    if attempts.replace(attempts.get() + 1) == 0 && is_deleted {
                        cluster.client(0).delete("old").await.expect("a delete");
                    }
                    Ok::<_, Error>(())
                });
                committed.await.expect("a commit");
                assert_eq!(attempts.get(), expected);
            }
        }
    });
}

#[test]
fn a_range_needs_a_guard_and_so_does_each_of_its_keys() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        // This connection does not request the higher limit, so that of etcd applies.
        let store = Unreliable { client: cluster.client(0), next: Cell::new(None) };
        let add = async |keys: std::ops::Range<u32>, isolation| {
            let mut txn = Txn::begin(&store, isolation).await.expect("a snapshot");
            txn.range("many/".into(), "many0".into()).await.expect("a read");
            for key in keys {
                txn.put(put_request(format!("many/{key}")));
            }
            txn.commit(&Records::default(), None).await
        };
        assert_matches!(add(0..127, Isolation::Serializable).await, Ok(_));
        assert_matches!(add(127..128, Isolation::Serializable).await, Ok(_));
        let refused = add(0..1, Isolation::Serializable).await;
        assert_matches!(refused, Err(CommitError::TooLarge { guards: 129, writes: 1 }));
        assert_matches!(add(0..1, Isolation::Snapshot).await, Ok(_));
    });
}

#[test]
fn connecting_to_a_silent_server_times_out() {
    run(async {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let short = Duration::from_millis(50);
        let builder = Client::builder([silent.local_addr().expect("an address").to_string()]);
        let builder = builder.connect_timeout(short).timeout(short);
        assert_eq!(kind(builder.clone().user("a", "b").connect().await), Some(ErrorKind::Unavailable));
        let read = async { builder.connect().await?.get("key").await };
        assert_eq!(kind(read.await), Some(ErrorKind::Unavailable));
    });
}

//! The records that the server keeps: where they are stored, and how they settle commits.

use std::cell::Cell;
use std::rc::Rc;

use api::authpb::permission::Type;
use sinew_client::{Client, Error, ErrorCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::support::auth::Admin;
use crate::support::cluster::Cluster;
use crate::support::commands::done_at;
use crate::support::library::{connect, has_keys, write};
use crate::support::metrics::committed;
use crate::support::partitions::partition;
use crate::support::scenario::{TIMEOUT, eventually, run};

const ROOT: &str = "--user=root:root";
const VALUE: &str = "intercepted";

/// A commit that has not reached the server, with both sides of its connection.
struct Intercepted {
    client: TcpStream,
    server: TcpStream,
    request: Vec<u8>,
}

/// A client that may use only `shop/`. It does not mistake an intercepted commit for a frozen member.
async fn shop(endpoint: &str) -> Client {
    let builder = Client::builder([endpoint]).user("shop", "shop").failover(TIMEOUT);
    builder.connect_timeout(TIMEOUT).timeout(TIMEOUT).connect().await.expect("a connection")
}

/// A client whose first commit of [`VALUE`] is intercepted.
async fn intercepted(upstream: &str) -> (Client, mpsc::Receiver<Intercepted>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let (sender, receiver) = mpsc::channel(1);
    let sender = Rc::new(Cell::new(Some(sender)));
    let upstream = upstream.to_owned();
    tokio::task::spawn_local(async move {
        loop {
            let client = listener.accept().await.expect("a connection").0;
            tokio::task::spawn_local(relay(client, upstream.clone(), Rc::clone(&sender)));
        }
    });
    (shop(&address).await, receiver)
}

async fn relay(
    mut client: TcpStream,
    upstream: String,
    sender: Rc<Cell<Option<mpsc::Sender<Intercepted>>>>,
) -> std::io::Result<()> {
    let mut server = TcpStream::connect(upstream).await?;
    loop {
        let mut request = Vec::with_capacity(1 << 16);
        let mut response = Vec::with_capacity(1 << 16);
        let bytes = tokio::select! {
            bytes = client.read_buf(&mut request) => bytes?,
            bytes = server.read_buf(&mut response) => bytes?,
        };
        if bytes == 0 {
            return Ok(());
        }
        if String::from_utf8_lossy(&request).contains(VALUE)
            && let Some(sender) = sender.take()
        {
            // The end of the request may be in a later packet.
            while !ends_stream(&request) && client.read_buf(&mut request).await? > 0 {}
            sender.try_send(Intercepted { client, server, request }).expect("the test waits for it");
            return Ok(());
        }
        server.write_all(&request).await?;
        client.write_all(&response).await?;
    }
}

/// Whether these HTTP/2 frames include a complete one of the type DATA with the flag `END_STREAM`.
fn ends_stream(mut frames: &[u8]) -> bool {
    while let [high, middle, low, kind, flags, _, _, _, _, rest @ ..] = frames {
        let Some(next) = rest.get(u32::from_be_bytes([0, *high, *middle, *low]) as usize..) else { return false };
        if *kind == 0 && flags & 1 == 1 {
            return true;
        }
        frames = next;
    }
    false
}

/// Returns the number of attempts, and the revision. They read nothing, so only their records prevent a duplicate.
async fn commit(db: &Client, key: &str) -> (u32, i64) {
    let attempts = Cell::new(0);
    let committed = db.transact_with_revision(async |tx| {
        attempts.set(attempts.get() + 1);
        tx.put(key, VALUE);
        Ok::<_, Error>(attempts.get())
    });
    committed.await.expect(key)
}

/// Runs `change` between one commit and its settlement, and between the settlement of another and its late arrival.
async fn check_settled(endpoint: &str, prefix: &str, change: impl Future<Output = ()>) {
    let db = shop(endpoint).await;
    let late_key = format!("{prefix}/late");
    let (client, mut commits) = intercepted(endpoint).await;
    let delay = async { commits.recv().await.map(|late| (late.server, late.request)).expect("a commit") };
    let (late, (mut server, request)) = tokio::join!(commit(&client, &late_key), delay);

    let lost_key = format!("{prefix}/lost");
    let (client, mut commits) = intercepted(endpoint).await;
    let (lost, ()) = tokio::join!(commit(&client, &lost_key), async {
        let mut lost = commits.recv().await.expect("a commit");
        lost.server.write_all(&lost.request).await.expect("an open connection");
        has_keys(&db, &lost_key, 1).await;
        change.await;
        drop(lost.client);
    });
    let (attempts, before) = commit(&client, &format!("{prefix}/next")).await;
    assert_eq!([late.0, lost.0, attempts], [2, 1, 1]);

    server.write_all(&request).await.expect("an open connection");
    // In a partition, a refused commit takes a revision too.
    eventually("the late commit arrives", || async {
        db.get(&late_key).await.expect("a read");
        (db.session_revision() > before).ok_or_else(String::new)
    })
    .await;
    for (key, revision) in [(late_key, late.1), (lost_key, lost.1)] {
        let pair = db.entry(&key).await.expect("a read").expect("a commit");
        assert_eq!((pair.version, pair.mod_revision), (1, revision), "{key}");
    }
}

#[test]
fn a_restricted_user_commits_once_and_within_a_partition_across_a_split_and_a_merge() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let endpoint = &cluster.endpoints()[0];
        partition(&cluster, 0, &["split", "--at=shop0"]).await;
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("shop", Some((Type::Readwrite, "shop/", "shop0"))).await;
        admin.enable().await;
        let split = async { drop(partition(&cluster, 0, &["split", "--at=shop/m", ROOT]).await) };
        Box::pin(check_settled(endpoint, "shop/x", split)).await;
        let merge = async { drop(partition(&cluster, 0, &["merge", "3", "4", ROOT]).await) };
        Box::pin(check_settled(endpoint, "shop/y", merge)).await;
        assert_eq!(committed(&cluster), 0, "cross-partition transactions");
    });
}

#[test]
fn only_explicit_records_use_up_a_quota() {
    run(async {
        let cluster = Cluster::start(1).await;
        let db = connect(&cluster.endpoints()).await;
        write(&db, "shop/n", "").await.expect("a commit");
        assert_eq!(db.list("").await.expect("a list").len(), 1);
        done_at(&cluster, &["limit", "set", "small", "--prefix=shop/", "--keys=3"]);
        let explicit = db.with_records("shop/txn/");
        let refusal = || async { write(&explicit, "shop/n", "").await.err().ok_or_else(String::new) };
        let error = eventually("a full quota", refusal).await;
        assert_eq!(error.code(), Some(ErrorCode::QuotaExceeded));
        for part in ["(limit small;", "record under shop/txn/"] {
            assert!(error.to_string().contains(part), "{error}");
        }
        write(&db, "shop/n", "").await.expect("an update");
        let deleted = db.transact(async |tx| {
            tx.delete("shop/n");
            Ok::<_, Error>(())
        });
        deleted.await.expect("a delete");
    });
}

mod slow {
    use base::ClusterVersion;

    use super::*;
    use crate::support::releases::start_with_release;

    #[test]
    #[ignore = "slow"]
    fn commits_are_settled_with_the_previous_release() {
        run(async {
            let cluster = start_with_release(ClusterVersion::PREVIOUS, 1, &["--partitions=2"]).await;
            Box::pin(check_settled(&cluster.endpoints()[0], "old", async {})).await;
        });
    }
}

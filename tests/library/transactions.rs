//! Retried transactions: conflicts, compaction, IDs, lost responses and counters.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use sinew_client::{BoxError, Client, CommitProtocol, Counter, Error, ErrorKind, Isolation, Outcome, Scan};
use tokio::task::JoinSet;

use crate::support::client::compact;
use crate::support::cluster::Cluster;
use crate::support::commands::done_at;
use crate::support::library::{Loss, connect, kind, lossy_relay, write};
use crate::support::partitions::SIXTEEN;
use crate::support::scenario::run;

/// How often a body runs if `disturb` is called between the reads of its first attempt.
async fn attempts(db: &Client, disturb: impl AsyncFn()) -> u32 {
    let attempts = Cell::new(0);
    let committed = db.transact(async |tx| {
        tx.list("read/").await?;
        if attempts.replace(attempts.get() + 1) == 0 {
            disturb().await;
        }
        // A body that ignores a failed read runs again too.
        let value = tx.get("other").await.unwrap_or_default();
        tx.put("written", value.unwrap_or_default());
        Ok::<_, Error>(())
    });
    committed.await.expect("a commit");
    attempts.get()
}

async fn order(db: &Client, id: &str, before_commit: impl AsyncFn()) -> Result<(), Error> {
    db.transact(async |tx| {
        tx.set_id(id).await?;
        tx.put(format!("orders/{id}"), "paid");
        before_commit().await;
        Ok(())
    })
    .await
}

#[test]
fn a_body_runs_again_after_conflicts_and_compaction_but_not_after_its_own_error() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let db = connect(&cluster.endpoints()).await.with_commit_protocol(CommitProtocol::TwoPhase);
        let peer = connect(&cluster.endpoints()).await;
        let insert = async || write(&peer, "read/new", "1").await.expect("a commit");
        assert_eq!(attempts(&db, async || ()).await, 1);
        assert_eq!(attempts(&db, insert).await, 2);
        assert_eq!(attempts(&db.with_isolation(Isolation::Snapshot), insert).await, 1);
        assert_eq!(attempts(&db, async || assert!(peer.delete("read/new").await.expect("a delete"))).await, 2);
        let compaction = async || compact(&cluster.client(0), peer.put("unrelated", "1").await.expect("a put")).await;
        assert_eq!(attempts(&db, compaction).await, 1);
        let change = async || compact(&cluster.client(0), peer.put("read/new", "2").await.expect("a put")).await;
        assert_eq!(attempts(&db.with_isolation(Isolation::Snapshot), change).await, 2);
        let aborted = db.transact(async |tx| {
            tx.put("aborted", "1");
            Err::<(), BoxError>("sold out".into())
        });
        assert_eq!(aborted.await.expect_err("aborted").to_string(), "sold out");
        assert_eq!(db.get("aborted").await.expect("a read"), None);

        let overtaken = order(&db, "17", async || order(&peer, "17", async || ()).await.expect("a commit")).await;
        let revision = db.outcome("17").await.expect("an outcome").expect("a record");
        assert!(overtaken.as_ref().is_err_and(|error| error.outcome() == Outcome::Applied));
        assert_eq!(kind(overtaken), Some(ErrorKind::AlreadyCommitted { revision }));
        assert_eq!(
            kind(order(&db, "17", async || panic!("too late")).await),
            Some(ErrorKind::AlreadyCommitted { revision })
        );
        assert!(done_at(&cluster, &["txn", "outcome", "17"]).contains(&format!("revision {revision}")));
        assert_eq!(db.outcome("18").await.expect("an outcome"), None);
        assert_eq!(kind(order(&db, "18", async || ()).await), Some(ErrorKind::Rejected));
    });
}

#[test]
fn a_lost_commit_is_settled_and_applied_once() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let (db, endpoint) = (connect(&cluster.endpoints()).await, &cluster.endpoints()[0]);
        let lossy = async |key, loss| connect(&[lossy_relay(endpoint, key, loss).await]).await;
        write(&lossy("orders/1", Loss::Response).await, "orders/1", "").await.expect("settled");
        write(&lossy("orders/2", Loss::Request).await, "orders/2", "").await.expect("repeated");
        order(&lossy("orders/3", Loss::Response).await, "3", async || ()).await.expect("settled");
        order(&lossy("orders/4", Loss::Request).await, "4", async || ()).await.expect("the ID stays open");
        let unsettled = write(&lossy("orders/5", Loss::Response).await.without_settling(), "orders/5", "").await;
        assert_eq!(unsettled.expect_err("no record").outcome(), Outcome::Unknown);
        let plain = lossy("orders/6", Loss::Response).await.put("orders/6", "").await;
        assert_eq!(plain.expect_err("no record").outcome(), Outcome::Unknown);
        // This commit ends its own fence, which the query for its outcome must not need.
        let fenced =
            lossy("orders/7", Loss::Response).await.with_fence("lock", db.put("lock", "").await.expect("a put"));
        let committed = fenced.transact(async |tx| {
            tx.delete("lock");
            tx.put("orders/7", "");
            Ok::<_, Error>(())
        });
        committed.await.expect("settled");
        let orders = db.list("orders/").await.expect("a list");
        assert_eq!(orders.iter().map(|pair| pair.version).collect::<Vec<_>>(), [1; 7]);
    });
}

#[test]
fn a_queue_beyond_the_limit_of_a_request_is_read_taken_from_and_replaced() {
    run(async {
        let cluster = Cluster::start_with(1, &["--max-txn-ops=128"]).await;
        let db = connect(&cluster.endpoints()).await;
        let keys: Vec<_> = (0..1200).map(|number| format!("q/{number:04}")).collect();
        let replace = async |db: &Client, prefix: &str, keys: &[String]| {
            let committed = db.transact(async |tx| {
                tx.delete_prefix(prefix);
                for key in keys {
                    tx.put(key, key);
                }
                Ok::<_, Error>(())
            });
            committed.await.expect("a commit");
        };
        for part in keys.chunks(100) {
            replace(&db, &part[0][..4], part).await;
        }
        let values = db.transact(async |tx| tx.get_many(&keys).await).await.expect("a read");
        assert_eq!(values.into_iter().flatten().collect::<Vec<_>>(), keys);
        let last = db.scan(Scan::prefix("q/").reverse().limit(1100)).await.expect("a scan");
        assert_eq!(last.into_iter().rev().map(|pair| pair.key).collect::<Vec<_>>(), keys[100..]);
        let taken = db.transact(async |tx| {
            for (key, _) in tx.scan(Scan::prefix("q/").limit(1)).await? {
                tx.delete(key);
            }
            Ok::<_, Error>(())
        });
        taken.await.expect("a commit");
        assert_eq!(db.range("q/", "q/0003").await.expect("a range").len(), 2);
        replace(&db.with_records("q/txn/"), "q/", &keys[500..600]).await;
        assert_eq!(db.count("q/").await.expect("a count"), 101, "the new keys and the record");
    });
}

#[test]
fn sixty_four_clients_count_without_conflicts_and_old_keys_are_folded() {
    run(async {
        let cluster = Cluster::start(1).await;
        let (db, counter) = (connect(&cluster.endpoints()).await, Counter::new("count/"));
        let (mut writers, attempts) = (JoinSet::new(), Arc::new(AtomicU32::new(0)));
        for writer in 0..64 {
            let db = if writer % 2 == 0 { db.clone() } else { connect(&cluster.endpoints()).await };
            let (counter, attempts) = (counter.clone(), Arc::clone(&attempts));
            writers.spawn(async move {
                for _ in 0..5 {
                    let added = db.transact(async |tx| {
                        attempts.fetch_add(1, Ordering::Relaxed);
                        counter.add(tx, 1).await
                    });
                    added.await.expect("a commit");
                }
            });
        }
        writers.join_all().await;
        assert_eq!(counter.get(&db).await.expect("a sum"), 320);
        assert!(attempts.load(Ordering::Relaxed) < 352, "{attempts:?} attempts");
        assert!(db.list("count/").await.expect("a list").len() <= 64);

        for key in 0..128 {
            db.put(format!("count/{key:x}"), "-1").await.expect("a put");
        }
        let (keys, mut expected) = (db.list("count/").await.expect("a list").len(), 320 - 128);
        while db.list("count/").await.expect("a list").len() >= keys {
            connect(&cluster.endpoints()).await.transact(async |tx| counter.add(tx, 1).await).await.expect("a commit");
            expected += 1;
        }
        assert_eq!(db.transact(async |tx| counter.get_in(tx).await).await.expect("a sum"), expected);
        db.put("count/other", "text").await.expect("a put");
        assert_eq!(kind(counter.get(&db).await), Some(ErrorKind::Invalid));
    });
}

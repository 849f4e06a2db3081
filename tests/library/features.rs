//! Keys, watches, leases, locks, caches and jobs on a healthy member.

use std::time::Duration;

use sinew_client::{Ack, BoxError, Client, Consistency, Counter, Error, ErrorCode, ErrorKind, Finished, Outcome, Task};
use tokio::sync::mpsc;

use crate::support::client::compact;
use crate::support::cluster::Cluster;
use crate::support::commands::done_at;
use crate::support::library::{Loss, connect, has_keys, kind, lossy_relay, write};
use crate::support::partitions::SIXTEEN;
use crate::support::scenario::{TIMEOUT, run};

fn check(scenario: impl AsyncFnOnce(&Cluster, Client) -> Result<(), Error>) {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        scenario(&cluster, connect(&cluster.endpoints()).await).await.expect("no error");
    });
}

#[test]
fn pages_show_one_revision_from_which_a_watch_continues() {
    check(async |cluster, db| {
        for batch in 0..11 {
            let written = db.transact(async |tx| {
                (0..100).for_each(|key| tx.put(format!("k/{batch:02}{key:02}"), [0; 4500]));
                Ok::<_, Error>(())
            });
            written.await?;
        }
        let (cache, mut single) = (db.cache("k/").await?, db.watch_key("k/1").await?);
        let (mut pages, mut late) = (db.with_consistency(Consistency::Session).pages("k/"), db.pages("k/"));
        assert_eq!(pages.next().await?.map(|page| page.len()), Some(1000));
        late.next().await?;
        assert!(db.delete("k/1099").await?);
        let revision = db.with_ack(Ack::All).put("k/1", "new").await?;
        assert_eq!(pages.next().await?.expect("a page")[99].key, "k/1099");
        assert_eq!(pages.next().await?, None);
        let mut watch = db.watch_after("k/", pages.revision()).await?;
        assert_eq!((watch.next().await?.value, watch.next().await?.revision), (None, revision));
        assert_eq!(single.next().await?.value, Some("new".into()));
        for level in [Consistency::Session, Consistency::Eventual, Consistency::Bounded(Duration::ZERO)] {
            assert_eq!(db.with_consistency(level).get("k/1").await?, Some("new".into()), "{level:?}");
        }
        assert_eq!(db.with_consistency(Consistency::Snapshot(pages.revision())).get("k/1").await?, None);
        cache.wait_for(db.put("unrelated", "").await?).await?;
        assert_eq!((cache.snapshot().len(), cache.get("k/1"), cache.get("k/1099")), (1100, Some("new".into()), None));

        compact(&cluster.client(0), revision).await;
        assert_eq!(kind(late.next().await), Some(ErrorKind::Compacted));
        assert_eq!(kind(db.watch_after("k/", 1).await?.next().await), Some(ErrorKind::Compacted));
        let oversized = db.put("large", vec![0; 3 << 20]).await.expect_err("too large");
        assert_eq!((oversized.kind(), oversized.outcome()), (ErrorKind::TooLarge, Outcome::NotApplied), "{oversized}");
        assert_eq!(db.delete_prefix("k/").await?, 1100);
        Ok(())
    });
}

#[test]
fn a_lease_is_renewed_and_a_former_holder_cannot_write() {
    check(async |cluster, db| {
        let ttl = Duration::from_secs(5);
        let (first, expiring) = (db.lock_with("lock", "first", ttl).await?, db.lease(ttl).await?);
        db.put_leased("leased", "1", &expiring).await?;
        let updated = first.transact(async |tx| {
            tx.put_keeping_lease("leased", "2");
            tx.put_leased("leased too", "2", &expiring);
            Ok::<_, Error>(())
        });
        updated.await?;
        expiring.detach();
        tokio::select! {
            _ = db.lock_with("lock", "", 10 * TIMEOUT) => panic!("two holders"),
            () = has_keys(&db, "leased", 0) => {}
        }
        has_keys(&db, "lock/", 1).await;
        assert_eq!((first.is_lost(), db.leader("lock").await?), (false, Some("first".into())));

        let (second, ()) = tokio::join!(db.elect("lock", "second"), async {
            has_keys(&db, "lock/", 2).await;
            done_at(cluster, &["lease", "revoke", &String::from_utf8_lossy(&first.key()["lock/".len()..])]);
        });
        let second = second?;
        assert!(second.token() > first.token());
        assert_eq!(first.put("plan", "").await.expect_err("fenced").code(), Some(ErrorCode::FenceLost));
        assert_eq!(kind(first.delete("plan").await), Some(ErrorKind::FenceLost));
        assert_eq!(kind(write(&first, "plan", "").await), Some(ErrorKind::FenceLost));
        first.lost().await;
        assert!(first.is_lost());
        first.release().await?;
        second.put("plan", "").await?;
        second.proclaim("changed").await?;
        assert_eq!(db.leader("lock").await?, Some("changed".into()));
        second.release().await?;
        assert_eq!(db.leader("lock").await?, None);

        let third = db.lock_with("lock", "", ttl).await?;
        db.delete(third.key()).await?;
        assert_eq!(kind(third.proclaim("again").await), Some(ErrorKind::FenceLost));
        tokio::time::timeout(TIMEOUT, third.lost()).await.expect("the holder notices the deletion");
        Ok(())
    });
}

#[test]
fn a_settled_commit_does_not_count_as_confirmed_by_all_members() {
    check(async |cluster, db| {
        write(&db.with_ack(Ack::All), "confirmed", "").await?;
        let relayed = connect(&[lossy_relay(&cluster.endpoints()[0], "settled", Loss::Response).await]).await;
        let error = write(&relayed.with_ack(Ack::All), "settled", "").await.expect_err("no confirmation");
        assert_eq!((error.code(), error.outcome()), (Some(ErrorCode::Unconfirmed), Outcome::Applied), "{error}");
        Ok(())
    });
}

async fn handle(mut task: Task) -> Result<Finished, BoxError> {
    Counter::new("done").add(&mut task.tx, 1).await?;
    match (&task.payload[..], task.attempt) {
        (b"error", 1) => Err("temporary".into()),
        (b"panic", 1) => panic!("a handler panics"),
        (b"invalid", _) => Ok(task.fail("permanent")),
        (b"large", _) => Ok(task.done(vec![0; 3_000_000])),
        (_, attempt) => Ok(task.done(attempt.to_string())),
    }
}

#[test]
fn each_task_commits_once_with_its_writes_and_fails_alone() {
    check(async |_, db| {
        let long = "x".repeat(900_000);
        let job = db.submit("mixed", ["error", "panic", "invalid", "large", &long, &long, &long]).await?;
        job.pause().await?;
        assert_eq!(job.progress().await?.state, "paused");
        job.resume().await?;
        let (tally, progress) = tokio::try_join!(job.work(2, handle), job.wait())?;
        assert_eq!((tally.failed, progress.committed, Counter::new("done/").get(&db).await?), (4, 5, 5));
        let error = job.results().await.expect_err("two tasks have failed");
        assert!(error.kind() == ErrorKind::JobFailed && error.to_string().contains("permanent"), "{error}");
        let attempts: Vec<_> = job.committed().await?.into_iter().map(|task| task.result).collect();
        assert_eq!(attempts, ["2", "2", "1", "1", "1"]);
        let failures = job.failures().await?;
        assert!(failures[0].error.contains("permanent") && failures[1].error.contains("exceed"), "{failures:?}");
        job.retry().await?;
        assert_eq!(job.work(2, handle).await?.failed, 2);
        job.wait().await?;
        job.remove().await?;
        assert_eq!(kind(db.job("missing").work(1, handle).await), Some(ErrorKind::NotFound));

        let (job, (sender, mut started)) = (db.submit("endless", ["x"]).await?, mpsc::channel(1));
        let endless = move |task: Task| {
            let sender = sender.clone();
            async move {
                sender.send(task.attempt).await?;
                std::future::pending().await
            }
        };
        job.work_until(async { assert_eq!(started.recv().await, Some(1)) }, 1, endless.clone()).await?;
        tokio::try_join!(job.work(1, endless), async {
            assert_eq!(started.recv().await, Some(1), "the interrupted run has used up no attempt");
            job.cancel("enough").await
        })?;
        assert_eq!(started.recv().await, None, "both runs were dropped");
        assert_eq!(kind(job.results().await), Some(ErrorKind::JobFailed));

        job.retry_all().await?;
        let own = job.clone();
        let cancelling = move |task: Task| {
            let own = own.clone();
            async move {
                own.cancel_gracefully("enough").await?;
                Ok(task.done("finished"))
            }
        };
        job.work(1, cancelling).await?;
        assert_eq!(job.wait().await?.committed, 1);
        Ok(())
    });
}

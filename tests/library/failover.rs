//! Calls, watches, caches, locks and workers while their member is frozen or killed.

use std::time::{Duration, Instant};

use sinew_client::{Client, Error, ErrorKind, Outcome};
use tokio::sync::watch;

use crate::support::client::{compact, put};
use crate::support::cluster::{Cluster, set_flag};
use crate::support::library::{connect, has_keys, kind, write};
use crate::support::ports::free_port;
use crate::support::scenario::{TIMEOUT, eventually, run, say};

/// Applies a fault to the member that a client uses for everything.
async fn check(
    cluster: &mut Cluster,
    name: &'static str,
    victim: usize,
    fault: fn(&mut Cluster, usize),
) -> Result<(), Error> {
    let mut endpoints = cluster.endpoints();
    endpoints.rotate_left(victim);
    let (db, other) = (connect(&endpoints).await, connect(&endpoints[1..]).await);
    let (mut events, cache) = (db.watch_key(name).await?, db.cache(name).await?);
    let (kept, awaited) = (db.lock("kept").await?, other.lock("awaited").await?);
    let waiting = db.clone();
    let waiter = tokio::spawn(async move { waiting.lock("awaited").await });
    let (job, (finish, finishing)) = (db.submit(name, ["task"]).await?, watch::channel(()));
    let handler = move |task: sinew_client::Task| {
        let mut finishing = finishing.clone();
        async move { Ok(finishing.changed().await.map(|()| task.done(""))?) }
    };
    let worker = tokio::spawn(async move { job.work(1, handler).await });
    eventually("a run", || async { (finish.receiver_count() > 1).ok_or_else(String::new) }).await;
    has_keys(&db, "awaited/", 2).await;
    write(&kept, name, "before").await?;
    cache.wait_for(events.next().await?.revision).await?;

    fault(cluster, victim);
    let (began, released) = (Instant::now(), other.session_revision().max(db.session_revision()));
    finish.send_replace(());
    let (.., event) = tokio::try_join!(awaited.release(), db.get(name), write(&kept, name, "after"), events.next())?;
    cache.wait_for(event.revision).await?;
    let acquired = waiter.await.expect("no panic")?;
    say(&format!("the client continued {:.1?} after its member was {name}", began.elapsed()));
    assert_eq!([event.value, cache.get(name)], [Some("after".into()), Some("after".into())]);
    assert!(acquired.token() < released, "the waiter has kept its position");

    worker.await.expect("no panic")?;
    let progress = db.job(name).wait().await?;
    assert_eq!((progress.committed, progress.repeated_after_loss, kept.is_lost()), (1, 0, false));
    tokio::try_join!(kept.release(), acquired.release()).map(drop)
}

#[test]
fn everything_continues_at_another_member_before_a_lease_expires() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let victim = (cluster.leader().await + 1) % 3;
        check(&mut cluster, "frozen", victim, |cluster, at| cluster.pause(at)).await.expect("a failover");
        cluster.resume(victim);
        cluster.wait_ready().await;
        let victim = cluster.leader().await;
        check(&mut cluster, "killed", victim, Cluster::kill).await.expect("a failover");
        let db = connect(&cluster.endpoints()).await;
        for key in ["frozen", "killed"] {
            assert_eq!(db.entry(key).await.expect("a read").map(|pair| pair.version), Some(2), "{key}");
        }
    });
}

#[test]
fn a_write_to_a_silent_member_names_the_setting() {
    run(async {
        let cluster = Cluster::start(1).await;
        let builder = Client::builder(cluster.endpoints()).failover(Duration::from_secs(1)).connect_timeout(TIMEOUT);
        let db = builder.connect().await.expect("a connection");
        db.get("key").await.expect("a read");
        cluster.pause(0);
        let error = db.put("key", "").await.expect_err("no response");
        // On a busy machine, a ping can time out before the write is sent.
        assert!(error.outcome() == Outcome::NotApplied || error.to_string().contains("`failover`"), "{error}");
    });
}

#[test]
fn a_disconnected_cache_reports_its_age_and_reloads_after_a_compaction() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let (db, port, flags) =
            (connect(&cluster.endpoints()).await, cluster.nodes[0].client_port, cluster.nodes[0].flags.clone());
        db.put("config/old", "1").await.expect("a put");
        let (cache, mut events) = tokio::try_join!(db.cache("config/"), db.watch("config/")).expect("two watches");
        let lease = db.lease(Duration::from_secs(2)).await.expect("a lease");

        // The member serves other clients on another port meanwhile.
        cluster.kill(0);
        let (killed, node) = (Instant::now(), &mut cluster.nodes[0]);
        node.client_port = free_port();
        let url = format!("http://{}", node.endpoint());
        set_flag(&mut node.flags, "--listen-client-urls", &url);
        cluster.restart(0);
        cluster.wait_ready().await;
        cluster.client(0).delete("config/old").await.expect("a delete");
        let revision = put(&cluster.client(0), "config/new", "2").await;
        compact(&cluster.client(0), revision).await;
        lease.lost().await;
        assert!(killed.elapsed() <= cache.age() && cache.get("config/old").is_some());
        cache.wait_for(cache.revision()).await.expect("a revision that the copy has");

        cluster.kill(0);
        (cluster.nodes[0].client_port, cluster.nodes[0].flags) = (port, flags);
        cluster.restart(0);
        cache.wait_for(revision).await.expect("a reload");
        assert_eq!(cache.snapshot().into_keys().collect::<Vec<_>>(), ["config/new"]);
        assert_eq!(kind(events.next().await), Some(ErrorKind::Compacted));
        let loaded = Instant::now();
        eventually("a confirmation", || async { (loaded.elapsed() > cache.age()).ok_or_else(String::new) }).await;
    });
}

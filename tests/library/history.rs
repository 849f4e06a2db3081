//! What a client keeps across a reconnection, after the cluster has got a new history.

use std::cell::Cell;

use sinew_client::{Cache, Consistency, Error, ErrorKind};

use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::commands::done_at;
use crate::support::edge::{Edge, Mode, Relay};
use crate::support::files::copy;
use crate::support::history_id::replace_data;
use crate::support::library::{connect, kind};
use crate::support::scenario::{TIMEOUT, eventually, run};

fn check(scenario: impl AsyncFnOnce(Cluster) -> Result<(), Error>) {
    run(async { scenario(Cluster::start_with(1, &["--partitions=1"]).await).await.expect("no error") });
}

async fn has_flag(cache: &Cache, expected: &str) {
    eventually(expected, || async {
        if cache.get("flag").is_some_and(|value| value == expected) { Ok(()) } else { Err(format!("{cache:?}")) }
    })
    .await;
}

#[test]
fn a_lock_and_a_lease_are_lost_although_the_snapshot_has_them() {
    check(async |mut cluster| {
        let db = connect(&cluster.endpoints()).await;
        let held = db.lock_with("lock", "", 10 * TIMEOUT).await?;
        let lease = db.lease(10 * TIMEOUT).await?;
        let file = cluster.nodes[0].data_dir.with_extension("snap").display().to_string();
        done_at(&cluster, &["snapshot", "save", &file]);
        cluster.kill(0);
        cluster.restart(0);
        db.get("plan").await?;
        held.put("plan", "after a restart").await?;

        replace_data(&mut cluster, Some(&file)).await;
        assert_eq!(kind(db.watch_after("plan", i64::MAX - 1).await?.next().await), Some(ErrorKind::Compacted));
        assert!(held.get(held.key()).await?.is_some());
        assert_eq!(kind(held.put("plan", "after a restore").await), Some(ErrorKind::FenceLost));
        assert_eq!((held.is_lost(), lease.is_lost()), (true, true));
        held.lost().await;
        held.release().await?;
        db.lock("lock").await?.put("plan", "new").await.map(drop)
    });
}

#[test]
fn a_transaction_runs_again_although_its_key_has_the_same_revision() {
    check(async |cluster| {
        let db = connect(&cluster.endpoints()).await;
        let revision = db.put("flag", "old").await?;
        let unchanged = Cell::new(Some(cluster));
        let replaced = Cell::new(None);
        let copied = db.transact(async |tx| {
            let value = tx.get("flag").await?.expect("a value");
            if let Some(mut cluster) = unchanged.take() {
                replace_data(&mut cluster, None).await;
                assert_eq!(put(&cluster.client(0), "flag", "new").await, revision);
                replaced.set(Some(cluster));
            }
            tx.put("copy", value);
            Ok::<_, Error>(())
        });
        copied.await?;
        assert_eq!(db.get("copy").await?, Some("new".into()));
        Ok(())
    });
}

#[test]
fn a_reverted_disk_is_noticed_after_its_revision_has_caught_up() {
    check(async |mut cluster| {
        let relay = Relay::to(cluster.nodes[0].endpoint()).await;
        let endpoints = [relay.endpoint.clone()];
        let cache = connect(&endpoints).await.cache("flag").await?;
        let mut watch = connect(&endpoints).await.watch("flag").await?;
        let directory = cluster.nodes[0].data_dir.clone();
        let image = directory.with_extension("image");
        cluster.kill(0);
        copy(&directory, &image);
        cluster.restart(0);
        cluster.wait_ready().await;
        let revision = put(&cluster.client(0), "flag", "bad").await;
        assert_eq!(watch.next().await?.revision, revision);
        cache.wait_for(revision).await?;

        relay.set(Mode::Cut);
        cluster.kill(0);
        std::fs::remove_dir_all(&directory).expect("a data directory");
        std::fs::rename(&image, &directory).expect("an image");
        cluster.restart(0);
        cluster.wait_ready().await;
        assert_eq!(put(&cluster.client(0), "flag", "fixed").await, revision);
        put(&cluster.client(0), "flag too", "").await;
        relay.set(Mode::Open);
        assert_eq!(kind(watch.next().await), Some(ErrorKind::Compacted));
        has_flag(&cache, "fixed").await;
        Ok(())
    });
}

#[test]
fn a_client_of_an_edge_notices_a_new_history_without_reconnecting() {
    check(async |mut cluster| {
        let edge = Edge::start(&cluster.nodes[0].endpoint(), &[]).await;
        let db = connect(&[edge.endpoint()]).await;
        let session = connect(&[edge.endpoint()]).await.with_consistency(Consistency::Session);
        session.put("flag", "first").await?;
        let cache = db.cache("flag").await?;
        let mut watch = db.watch("flag").await?;
        session.put("flag", "old").await?;
        watch.next().await?;

        replace_data(&mut cluster, None).await;
        put(&cluster.client(0), "flag", "new").await;
        assert_eq!(kind(watch.next().await), Some(ErrorKind::Compacted));
        has_flag(&cache, "new").await;
        assert_eq!(session.get("flag").await?, Some("new".into()));
        Ok(())
    });
}

//! Registrations and notifications, and what the background tasks of a client cost.

use api::authpb::permission::Type;
use futures_util::FutureExt as _;
use sinew_client::{Client, Error, ErrorKind};

use crate::support::auth::Admin;
use crate::support::cluster::Cluster;
use crate::support::commands::done_at;
use crate::support::history_id::replace_data;
use crate::support::library::{connect, has_keys};
use crate::support::metrics::metrics;
use crate::support::scenario::{TIMEOUT, eventually, run};

fn check(scenario: impl AsyncFnOnce(&mut Cluster, Client) -> Result<(), Error>) {
    run(async {
        let mut cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let db = connect(&cluster.endpoints()).await;
        scenario(&mut cluster, db).await.expect("no error");
    });
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    eventually(what, || async { holds().ok_or_else(String::new) }).await;
}

#[test]
fn a_registration_returns_but_never_replaces_its_successor() {
    check(async |cluster, db| {
        let first = db.register_with("web", "first", 10 * TIMEOUT).await?;
        assert!(first.is_registered());
        db.delete("web").await?;
        has_keys(&db, "web", 1).await;
        let lease = db.entry("web").await?.expect("the key").lease;
        done_at(cluster, &["lease", "revoke", &format!("{lease:x}")]);
        has_keys(&db, "web", 1).await;
        replace_data(cluster, None).await;
        has_keys(&db, "web", 1).await;

        let mut events = db.watch_key("web").await?;
        let second = db.register("web", "second").await?;
        until("the first one waits", || !first.is_registered()).await;
        second.unregister().await?;
        for expected in [Some("second".into()), None, Some("first".into())] {
            assert_eq!(events.next().await?.value, expected);
        }
        let third = db.register_with("web", "third", 10 * TIMEOUT).await?;
        first.unregister().await?;
        assert_eq!(db.get("web").await?, Some("third".into()));
        drop(third);
        has_keys(&db, "web", 0).await;
        Ok(())
    });
}

#[test]
fn the_registration_of_a_former_holder_does_not_return() {
    check(async |_, db| {
        let held = db.lock("lock").await?;
        let registration = held.register("web", "").await?;
        held.release().await?;
        db.delete("web").await?;
        until("an error", || registration.error().is_some_and(|error| error.kind() == ErrorKind::FenceLost)).await;
        assert_eq!((registration.is_registered(), db.get("web").await?), (false, None));
        Ok(())
    });
}

#[test]
fn a_cache_reports_its_latest_contents_only_when_they_have_changed() {
    check(async |cluster, db| {
        let cache = db.cache("c/").await?;
        let mut changes = cache.changes();
        assert!(changes.next().await?.is_empty());
        db.put("c/a", "").await?;
        cache.wait_for(db.put("c/b", "").await?).await?;
        assert_eq!(changes.next().await?.len(), 2);
        cluster.kill(0);
        cluster.restart(0);
        cluster.wait_ready().await;
        cache.wait_for(db.put("unrelated", "").await?).await?;
        assert!(changes.next().now_or_never().is_none());
        drop(cache);
        replace_data(cluster, None).await;
        assert!(changes.next().await?.is_empty());
        Ok(())
    });
}

#[test]
fn an_observer_reports_holders_and_values_but_no_waiters() {
    check(async |_, db| {
        let mut observer = db.observe("lock").await?;
        let mut next = async || observer.next().await.map(|holder| holder.map(|pair| pair.value));
        assert_eq!(next().await?, None);
        let first = db.elect("lock", "first").await?;
        assert_eq!(next().await?, Some("first".into()));
        let (second, ()) = tokio::try_join!(db.elect("lock", "second"), async {
            let (changed, ()) = tokio::try_join!(next(), async {
                has_keys(&db, "lock/", 2).await;
                first.proclaim("changed").await
            })?;
            assert_eq!(changed, Some("changed".into()));
            first.release().await
        })?;
        assert_eq!(next().await?, Some("second".into()));
        second.release().await?;
        assert_eq!(next().await?, None);
        Ok(())
    });
}

#[test]
fn dropped_handles_leave_no_task_and_no_key() {
    check(async |_, db| {
        let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        db.get("key").await?;
        let before = tasks();
        let mut handles = tokio::try_join!(
            db.watch("key"),
            db.cache("key"),
            db.observe("lock"),
            db.lock_with("lock", "", 10 * TIMEOUT),
            db.register_with("web", "", 10 * TIMEOUT),
        )?;
        handles.1.wait_for(db.put("key", "").await?).await?;
        handles.0.next().await?;
        drop(handles);
        has_keys(&db, "", 1).await;
        until("the tasks end", || tasks() <= before).await;
        Ok(())
    });
}

#[test]
fn watches_share_the_token_of_their_client() {
    check(async |cluster, _| {
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("ann", Some((Type::Readwrite, "app/", "app0"))).await;
        admin.enable().await;
        let db = Client::builder(cluster.endpoints()).user("ann", "ann").connect_timeout(TIMEOUT).connect().await?;
        let checks = async || metrics(cluster, 0).await.values("grpc_server_started_total", "\"Authenticate\"");
        let before = checks().await;
        assert!(before.iter().any(|count| *count > 0.0), "{before:?}");
        for _ in 0..5 {
            let mut watch = db.watch("app/").await?;
            db.put("app/key", "").await?;
            watch.next().await?;
        }
        assert_eq!(checks().await, before);
        Ok(())
    });
}

#[test]
fn a_waiter_warns_of_a_contender_without_a_lease() {
    check(async |_, db| {
        let log = tempfile::NamedTempFile::new().expect("a file");
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().expect("a file")).finish();
        let _logging = tracing::subscriber::set_default(subscriber);
        db.put("orders/1", "").await?;
        let (held, _) = tokio::try_join!(db.lock("orders"), async {
            until("a warning", || std::fs::read_to_string(&log).expect("a file").contains("orders/1")).await;
            db.delete("orders/1").await
        })?;
        held.release().await
    });
}

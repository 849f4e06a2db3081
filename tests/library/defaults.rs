//! Mistakes that the defaults prevent: escaped writes, forgotten IDs, and names that contain each other.

use std::time::Duration;

use sinew_client::{Addition, Client, Consistency, Counter, Error, ErrorKind, QueueSettings};

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::library::{connect, kind, write};
use crate::support::metrics::metrics;
use crate::support::scenario::{TIMEOUT, eventually, run};

/// The second client has its own connection.
fn check(scenario: impl AsyncFnOnce(&Cluster, Client, Client) -> Result<(), Error>) {
    run(async {
        let cluster = Cluster::start(1).await;
        let (db, peer) = (connect(&cluster.endpoints()).await, connect(&cluster.endpoints()).await);
        scenario(&cluster, db, peer).await.expect("no error");
    });
}

/// Creates what [`all_writes`] changes.
async fn prepare(db: &Client) -> Result<(), Error> {
    db.queue("queue", QueueSettings::default()).await?.add(Addition::new("").id("task")).await?;
    db.queue("paused", QueueSettings::default()).await?.pause().await?;
    db.submit("job", [""]).await.map(drop)
}

/// The errors of every kind of write.
async fn all_writes(db: &Client) -> Vec<Option<ErrorKind>> {
    let queue = db.opened_queue("queue");
    vec![
        kind(db.put("key", "").await),
        kind(db.delete("key").await),
        kind(Box::pin(write(db, "key", "")).await),
        kind(db.submit("new", [""]).await),
        kind(db.job("job").cancel("").await),
        kind(queue.add(Addition::new("")).await),
        kind(queue.task("task").cancel().await),
        kind(queue.pause().await),
        kind(db.opened_queue("paused").remove().await),
    ]
}

async fn assert_unchanged(db: &Client) -> Result<(), Error> {
    assert_eq!(db.get("key").await?, None);
    assert_eq!(kind(db.job("new").progress().await), Some(ErrorKind::NotFound));
    assert_eq!(db.job("job").progress().await?.state, "open");
    assert_eq!(db.opened_queue("queue").backlog().await?.ready, 1);
    assert_eq!(db.opened_queue("paused").backlog().await?.ready, 0);
    Ok(())
}

#[test]
fn every_write_of_a_former_holder_is_refused() {
    check(async |_, db, _| {
        prepare(&db).await?;
        let held = db.lock_with("lock", "", 10 * TIMEOUT).await?;
        db.delete(held.key()).await?;
        let errors = all_writes(&held).await;
        assert!(errors.iter().all(|error| *error == Some(ErrorKind::FenceLost)), "{errors:?}");
        assert_unchanged(&db).await
    });
}

#[test]
fn a_body_cannot_write_beside_its_transaction() {
    check(async |_, db, peer| {
        prepare(&db).await?;
        let errors = db.transact(async |_| Ok::<_, Error>(Box::pin(all_writes(&db)).await)).await?;
        assert!(errors.iter().all(|error| *error == Some(ErrorKind::Nested)), "{errors:?}");
        assert_unchanged(&db).await?;
        db.transact(async |_| peer.put("key", "deliberate").await).await.map(drop)
    });
}

#[test]
fn the_record_of_an_id_has_a_lease_only_with_a_retention() {
    check(async |cluster, db, _| {
        db.transact(async |tx| tx.set_id("kept").await).await?;
        db.transact(async |tx| tx.set_id_for("expiring", TIMEOUT).await).await?;
        assert_eq!(db.outcome("kept-marker").await?, None);
        assert_eq!(db.outcome_for("expiring-marker", TIMEOUT).await?, None);
        for line in [
            "txn begin --id kept-command",
            "txn begin --id expiring-command --retention 10m",
            "txn outcome kept-query",
            "txn outcome expiring-query --retention 10m",
        ] {
            let input = if line.contains("begin") { "put a 1\ncommit\n" } else { "" };
            Cli::new(line.split(' ')).endpoints(&cluster.endpoints()).input(input).spawn().ended().await;
        }
        for (prefix, has_lease) in [("sinew-txn/kept", false), ("sinew-txn/expiring", true)] {
            let leased: Vec<_> = db.list(prefix).await?.iter().map(|record| record.lease != 0).collect();
            assert_eq!(leased, [has_lease; 4], "{prefix}");
        }
        Ok(())
    });
}

#[test]
fn nested_names_are_distinct() {
    check(async |_, db, _| {
        for (name, amount) in [("hits/blog", 1), ("hits/blog/first", 100)] {
            db.transact(async |tx| Counter::new(name).add(tx, amount).await).await?;
        }
        assert_eq!(Counter::new("hits/blog").get(&db).await?, 1);

        db.put("scheduler/config", "ordinary").await?;
        let _nested = db.elect("scheduler/eu", "nested").await?;
        assert_eq!(db.leader("scheduler").await?, None);
        let _held = db.lock_with("scheduler", "own", TIMEOUT).await?;
        assert_eq!(db.leader("scheduler").await?, Some("own".into()));
        Ok(())
    });
}

#[test]
fn a_conflict_names_a_changed_key() {
    check(async |cluster, db, peer| {
        let hurried = db.with_timeout(Duration::from_secs(2));
        let copy = hurried.transact(async |tx| {
            tx.get_many(&["calm", "contended"]).await?;
            tx.put("copy", "");
            peer.put("contended", "").await
        });
        let error = copy.await.expect_err("a conflict").to_string();
        assert!(error.contains("the key contended"), "{error}");

        let mut command = Cli::new(["txn", "begin"]).endpoints(&cluster.endpoints()).interactive().spawn();
        peer.put("contended", "before").await?;
        command.write("get calm\nget contended\n");
        command.prints("before").await;
        peer.put("contended", "after").await?;
        command.write("put copy 1\ncommit\n");
        command.close_input();
        let output = command.ended().await.output;
        assert!(output.contains("the key contended"), "{output}");

        let queue = db.queue("queue", QueueSettings::default().tries(1)).await?;
        let task = queue.add(Addition::new("")).await?;
        let handler = move |mut task: sinew_client::Task| {
            let peer = peer.clone();
            async move {
                task.tx.get_many(&["calm", "contended"]).await?;
                task.tx.put("copy", "");
                peer.put("contended", "").await?;
                Ok(task.done(""))
            }
        };
        tokio::select! {
            ended = queue.work(1, handler) => panic!("the worker has ended: {ended:?}"),
            status = task.finished() => assert!(status?.error.contains("the key contended")),
        }
        Ok(())
    });
}

#[test]
fn clients_spread_over_one_cluster_and_return_to_a_restarted_member() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let other = Cluster::start(1).await;
        connect(&cluster.endpoints()).await.put("key", "own").await.expect("a put");
        let endpoints = [cluster.endpoints(), other.endpoints()].concat();
        let mut clients = Vec::new();
        // The chance that none of them prefers a given member is below one in a million.
        for _ in 0..40 {
            let builder = Client::builder(&endpoints).connect_timeout(TIMEOUT).failover(TIMEOUT);
            clients.push(builder.connect().await.expect("a connection"));
        }
        for at in 0..3 {
            serves_some(&cluster, at, &clients).await;
        }
        // The next endpoint of this member's clients is in the same cluster.
        cluster.kill(0);
        serves_some(&cluster, 1, &clients).await;
        cluster.restart(0);
        cluster.wait_ready().await;
        serves_some(&cluster, 0, &clients).await;
    });
}

/// Waits until a member gets a part of the clients' reads. None may reach another cluster.
async fn serves_some(cluster: &Cluster, at: usize, clients: &[Client]) {
    let reads = async || {
        let started = metrics(cluster, at).await.values("grpc_server_started_total", "grpc_method=\"Range\"");
        started.iter().sum::<f64>()
    };
    eventually("a share of the reads", || async {
        let before = reads().await;
        for client in clients {
            assert_eq!(
                client.with_consistency(Consistency::Eventual).get("key").await.expect("a read"),
                Some("own".into())
            );
        }
        (reads().await > before).ok_or_else(String::new)
    })
    .await;
}

//! Queues in the Rust library: additions in transactions, single tasks, and workers.

use std::cell::Cell;
use std::future::pending;
use std::time::Duration;

use sinew_client::{
    Addition, BoxError, Client, Error, ErrorKind, Finished, Isolation, Outcome, Queue, QueueSettings, QueuedTask, Task,
    TaskState,
};
use tokio::sync::watch;

use crate::support::cluster::Cluster;
use crate::support::library::{Loss, connect, kind, lossy_relay};
use crate::support::metrics::metrics;
use crate::support::partitions::SIXTEEN;
use crate::support::scenario::{eventually, run};

const HOUR: Duration = Duration::from_secs(3600);

#[derive(Debug)]
struct Undelivered(std::io::Error);

impl std::fmt::Display for Undelivered {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("cannot\ndeliver")
    }
}

impl std::error::Error for Undelivered {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.0)
    }
}

/// Opens a queue, with retries.
async fn open(db: &Client, name: &str, settings: QueueSettings) -> Queue {
    eventually(name, || async { db.queue(name, settings).await.map_err(|error| error.to_string()) }).await
}

async fn reaches(task: &QueuedTask, state: TaskState) {
    eventually(task.id(), || async {
        let status = task.status().await.map_err(|error| error.to_string())?;
        if status.state == state { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

/// Writes a key, and adds a task.
async fn order(db: &Client, queue: &Queue, key: &str, addition: &Addition) -> Result<QueuedTask, Error> {
    db.transact(async |tx| {
        tx.put(key, "");
        Ok(queue.add_in(tx, addition.clone()))
    })
    .await
}

async fn add_many(db: &Client, queue: &Queue, count: usize) -> Result<Vec<QueuedTask>, Error> {
    db.transact(async |tx| Ok((0..count).map(|_| queue.add_in(tx, Addition::new(""))).collect())).await
}

async fn only_the_committed_attempt_adds_a_task(db: &Client, peer: &Client) -> Result<(), Error> {
    let queue = open(db, "attempts", QueueSettings::default()).await;
    let aborted = db.transact(async |tx| {
        queue.add_in(tx, Addition::new("").id("aborted"));
        Err::<(), BoxError>("out of stock".into())
    });
    aborted.await.expect_err("an abort");
    assert_eq!(kind(queue.task("aborted").result().await), Some(ErrorKind::NotFound));

    // The addition is the only write, and must still depend on what was read.
    let attempts = Cell::new(0);
    let added = db.transact(async |tx| {
        attempts.set(attempts.get() + 1);
        let price = tx.get("price").await?;
        if price.is_none() {
            peer.put("price", "7").await?;
        }
        let task = queue.add_in(tx, Addition::new(price.unwrap_or_default()).delay(HOUR));
        assert!(tx.snapshot().get(format!("sinew-jobs/attempts:0/add/{}", task.id())).await?.is_none());
        Ok::<_, Error>(task)
    });
    let status = added.await?.status().await?;
    assert!(attempts.get() > 1);
    assert_eq!(status.payload, "7");
    assert_eq!((status.state, status.result), (TaskState::Delayed, None));
    let backlog = queue.backlog().await?;
    assert_eq!((backlog.ready, backlog.delayed, backlog.oldest_age), (0, 1, Duration::ZERO));
    Ok(())
}

async fn every_kind_of_commit_adds_once(db: &Client, endpoint: &str) -> Result<(), Error> {
    let queue = open(db, "commits", QueueSettings::default()).await;
    for client in [db.with_records("records/"), db.without_settling(), db.with_isolation(Isolation::Snapshot)] {
        add_many(&client, &queue, 1).await?;
    }
    for (key, loss) in [("lost-request", Loss::Request), ("lost-response", Loss::Response)] {
        let lossy = connect(&[lossy_relay(endpoint, key, loss).await]).await;
        order(&lossy, &queue, key, &Addition::new("")).await?.status().await?;
    }
    let twice = db.transact(async |tx| {
        queue.add_in(tx, Addition::new("first").id("same"));
        Ok::<_, Error>(queue.add_in(tx, Addition::new("first").id("same")))
    });
    twice.await?;
    assert_eq!(queue.add(Addition::new("first").id("same")).await?.status().await?.payload, "first");
    assert_eq!(kind(queue.add(Addition::new("second").id("same")).await), Some(ErrorKind::TaskExists));
    assert_eq!(queue.backlog().await?.ready, 6);
    Ok(())
}

async fn a_refused_addition_fails_its_transaction(db: &Client) -> Result<(), Error> {
    assert_eq!(kind(db.queue("full", QueueSettings::default().capacity(0)).await), Some(ErrorKind::Invalid));
    let full = open(db, "full", QueueSettings::default().capacity(1)).await;
    full.add(Addition::new("")).await?;
    let empty = open(db, "empty", QueueSettings::default()).await;
    for (queue, addition, expected) in [
        (&full, Addition::new(""), ErrorKind::QueueFull),
        (&empty, Addition::new("x".repeat(1_000_001)), ErrorKind::Invalid),
        (&empty, Addition::new("").id(""), ErrorKind::Invalid),
        (&empty, Addition::new("").delay(Duration::MAX), ErrorKind::Invalid),
    ] {
        let error = order(db, queue, "refused", &addition).await.expect_err("a refusal");
        assert_eq!((error.kind(), error.outcome()), (expected, Outcome::NotApplied), "{error}");
    }
    assert_eq!(db.get("refused").await?, None);

    let fenced = open(&db.with_fence("lock/lost", 1), "empty", QueueSettings::default()).await;
    assert_eq!(kind(fenced.add(Addition::new("")).await), Some(ErrorKind::FenceLost));
    assert_eq!(empty.backlog().await?.ready, 0);
    Ok(())
}

async fn deliver(mut task: Task) -> Result<Finished, BoxError> {
    if task.tx.get("online").await?.is_none() {
        return Err(Undelivered(std::io::Error::other(format!("{} offline", "€".repeat(2000)))).into());
    }
    Ok(task.done("delivered"))
}

async fn failed_tasks_are_listed_and_retried(db: &Client) -> Result<(), Error> {
    let queue = open(db, "failures", QueueSettings::default().tries(1).lanes(4)).await;
    let working = queue.clone();
    let worker = tokio::spawn(async move { working.work(2, deliver).await });
    let tasks = add_many(db, &queue, 3).await?;
    for task in &tasks {
        let error = task.result().await.expect_err("a failure");
        assert_eq!(error.kind(), ErrorKind::TaskFailed, "{error}");
        assert!(error.to_string().ends_with("has failed: cannot deliver"), "{error}");
    }

    // Each lane is a page, and at least one is empty.
    let mut failed = queue.failed();
    let mut ids = Vec::new();
    while let Some(status) = failed.next().await? {
        assert!(status.traceback.ends_with("€ offline"), "{status:?}");
        assert_eq!(status.failures, 1);
        ids.push(status.id);
    }
    ids.sort();
    assert_eq!(ids, tasks.iter().map(QueuedTask::id).collect::<Vec<_>>());

    db.put("online", "").await?;
    assert!(tasks[0].retry().await?);
    assert_eq!(tasks[0].result().await?, "delivered");
    assert!(!tasks[0].retry().await?);
    assert!(!tasks[0].cancel().await?);
    queue.retry_failed().await?;
    for task in &tasks {
        reaches(task, TaskState::Committed).await;
    }

    eventually("a pause", || async { queue.pause().await.map_err(|error| error.to_string()) }).await;
    queue.remove().await?;
    assert_eq!(worker.await.expect("no panic")?.failed, 3);
    Ok(())
}

/// Waits for the gate, and then adds another task.
async fn chain(queue: Queue, mut gate: watch::Receiver<bool>, mut task: Task) -> Result<Finished, BoxError> {
    if task.payload == "stuck" {
        pending::<()>().await;
    }
    gate.wait_for(|is_open| *is_open).await?;
    let next = queue.add_in(&mut task.tx, Addition::new("next"));
    Ok(task.done(next.id()))
}

async fn a_worker_drops_a_cancelled_run_and_drains_the_other(db: &Client) -> Result<(), BoxError> {
    let queue = open(db, "drain", QueueSettings::default()).await;
    let stuck = queue.add(Addition::new("stuck")).await?;
    let drained = queue.add(Addition::new("")).await?;
    let gate = watch::Sender::new(false);
    let handler = {
        let queue = queue.clone();
        let gate = gate.clone();
        move |task| chain(queue.clone(), gate.subscribe(), task)
    };
    let stop = async {
        eventually("two runs", || async { (gate.receiver_count() == 2).ok_or_else(String::new) }).await;
        assert!(stuck.cancel().await.expect("a cancellation"));
        gate.send_replace(true);
    };
    assert_eq!(queue.work_until(stop, 2, handler).await?.committed, 1);
    assert_eq!(kind(stuck.result().await), Some(ErrorKind::TaskCancelled));
    assert!(stuck.cancel().await?);

    let next = drained.result().await?;
    let status = queue.task(str::from_utf8(&next)?).status().await?;
    assert_eq!(status.payload, "next");
    assert_eq!(status.failures, 0);
    Ok(())
}

async fn a_result_is_awaited_across_a_restart(cluster: &mut Cluster, db: &Client) -> Result<(), Error> {
    let queue = open(db, "restart", QueueSettings::default()).await;
    let task = queue.task("awaited");
    let waiter = tokio::spawn(async move { queue.add(Addition::new("").id("awaited")).await?.result().await });
    reaches(&task, TaskState::Ready).await;
    cluster.kill(0);
    cluster.restart(0);
    reaches(&task, TaskState::Ready).await;
    eventually("a cancellation", || async { task.cancel().await.map_err(|error| error.to_string()) }).await;
    assert_eq!(kind(waiter.await.expect("no panic")), Some(ErrorKind::TaskCancelled));
    Ok(())
}

#[test]
fn a_task_exists_exactly_if_its_transaction_commits() {
    run(async {
        let mut cluster = Cluster::start_with(1, &SIXTEEN).await;
        let db = connect(&cluster.endpoints()).await;
        only_the_committed_attempt_adds_a_task(&db, &connect(&cluster.endpoints()).await).await.expect("attempts");
        every_kind_of_commit_adds_once(&db, &cluster.endpoints()[0]).await.expect("commits");
        a_refused_addition_fails_its_transaction(&db).await.expect("refusals");
        a_result_is_awaited_across_a_restart(&mut cluster, &db).await.expect("a restart");
    });
}

#[test]
fn workers_report_failures_and_drain() {
    run(async {
        let cluster = Cluster::start(1).await;
        let db = connect(&cluster.endpoints()).await;
        let (failures, drain) = tokio::join!(
            failed_tasks_are_listed_and_retried(&db),
            a_worker_drops_a_cancelled_run_and_drains_the_other(&db)
        );
        failures.expect("failures");
        drain.expect("a drain");
    });
}

/// Runs a worker until all these tasks are committed.
async fn work_off<F>(
    queue: &Queue,
    tasks: &[QueuedTask],
    parallel: u32,
    handler: impl Fn(Task) -> F + Send + Sync + 'static,
) -> sinew_client::Tally
where
    F: Future<Output = Result<Finished, BoxError>> + Send + 'static,
{
    let finished = async {
        for task in tasks.iter().rev() {
            task.result().await.expect("a result");
        }
    };
    queue.work_until(finished, parallel, handler).await.expect("a worker")
}

#[test]
fn the_transaction_of_a_task_has_the_limits_and_conflicts_of_any_other() {
    run(async {
        let cluster = Cluster::start(1).await;
        let db = connect(&cluster.endpoints()).await;
        let contended = open(&db, "contended", QueueSettings::default().tries(2)).await;
        let tasks = add_many(&db, &contended, 60).await.expect("the additions");
        let tally = work_off(&contended, &tasks, 16, async |mut task: Task| {
            let stock = task.tx.get("stock").await?.unwrap_or_default();
            task.tx.put("stock", [&stock[..], b"-"].concat());
            Ok(task.done(""))
        })
        .await;
        assert!(tally.conflicts > 0 && tally.failed == 0, "{tally}");
        assert_eq!(db.get("stock").await.expect("a read").map(|stock| stock.len()), Some(60));

        let once = open(&db, "once", QueueSettings::default().tries(1)).await;
        let large = once.add(Addition::new("large")).await.expect("an addition");
        let reading = once.add(Addition::new("reading")).await.expect("an addition");
        let other = db.clone();
        work_off(&once, &[large, reading], 1, move |mut task: Task| {
            let other = other.clone();
            async move {
                let keys: Vec<_> = (0..1000).map(|number| format!("large/{number}")).collect();
                task.tx.get_many(&keys).await?;
                if task.payload == "large" {
                    for key in keys {
                        task.tx.put(key, "");
                    }
                } else {
                    crate::support::library::write(&other, "large/0", "changed").await?;
                }
                Ok(task.done(""))
            }
        })
        .await;
        assert_eq!(db.list("large/").await.expect("a list").len(), 1000);
    });
}

#[test]
fn tasks_run_in_batches() {
    const TASKS: usize = 1600;
    run(async {
        let cluster = Cluster::start(1).await;
        let db = connect(&cluster.endpoints()).await;
        let queue = open(&db, "many", QueueSettings::default()).await;
        let tasks = add_many(&db, &queue, TASKS).await.expect("the additions");
        let before = metrics(&cluster, 0).await;
        let log_index = async || cluster.client(0).status().await.expect("a status").raft_index;
        let entries = log_index().await;
        work_off(&queue, &tasks, 64, async |task: Task| Ok(task.done(""))).await;
        let entries = log_index().await - entries;
        assert!(entries as usize <= TASKS / 10, "{entries} log entries");
        let after = metrics(&cluster, 0).await;
        let sum = |name: &str, label: &str| {
            after.values(name, label).iter().sum::<f64>() - before.values(name, label).iter().sum::<f64>()
        };
        let messages =
            sum("grpc_server_msg_received_total", "\"Work\"") + sum("grpc_server_msg_sent_total", "\"Work\"");
        assert!((1.0..TASKS as f64 / 4.0).contains(&messages), "{messages} messages");
    });
}

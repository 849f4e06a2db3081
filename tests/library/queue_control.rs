//! Limits, keys, listings and the test kit of queues, through the Rust library.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sinew_client::testing::Server;
use sinew_client::{Addition, Client, Error, ErrorKind, Queue, QueueSettings, Scan, Select, Task, TaskState, Times};
use tokio::sync::watch;

use crate::support::cluster::Cluster;
use crate::support::library::{connect, kind};
use crate::support::scenario::{eventually, run};

async fn ids(queue: &Queue, select: impl Into<Select>) -> Vec<String> {
    let mut tasks = queue.tasks(select);
    let mut ids = Vec::new();
    while let Some(task) = tasks.next().await.expect("a page") {
        ids.push(task.id);
    }
    ids
}

async fn add_all(db: &Client, queue: &Queue, additions: &[Addition]) {
    let added = db.transact(async |tx| {
        for addition in additions {
            drop(queue.add_in(tx, addition.clone()));
        }
        Ok::<_, Error>(())
    });
    added.await.expect("the additions");
}

#[test]
fn a_limit_and_keys_hold_across_members_and_a_failover() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let endpoints = cluster.endpoints();
        let db = connect(&endpoints).await;
        let queue = db.queue("sync", QueueSettings::default().limit(3)).await.expect("the queue");
        let task = |number: u32| Addition::new((number % 5).to_string()).key((number % 5).to_string());
        add_all(&db, &queue, &Vec::from_iter((0..150).map(task))).await;

        // The keys that are running, and the most at any time.
        let running = Arc::new(Mutex::new((Vec::new(), 0)));
        let (finished, mut count) = watch::channel(0);
        let work = async |first: usize| {
            let own = connect(&[&endpoints[first..], &endpoints[..first]].concat()).await;
            let (running, finished) = (Arc::clone(&running), finished.clone());
            let handler = move |task: Task| {
                let (running, finished) = (Arc::clone(&running), finished.clone());
                async move {
                    {
                        let (keys, most) = &mut *running.lock();
                        *most = if keys.contains(&task.payload) { usize::MAX } else { (keys.len() + 1).max(*most) };
                        keys.push(task.payload.clone());
                    }
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    running.lock().0.retain(|key| *key != task.payload);
                    finished.send_modify(|count| *count += 1);
                    Ok(task.done(""))
                }
            };
            let emptied = async { queue.emptied().await.expect("a count") };
            own.opened_queue("sync").work_until(emptied, 4, handler).await.expect("the worker");
        };
        let fail_over = async {
            count.wait_for(|count| *count >= 30).await.expect("the sender");
            cluster.kill(0);
        };
        tokio::join!(work(0), work(1), work(2), fail_over);
        assert_eq!(running.lock().1, 3);
        let backlog = queue.backlog().await.expect("a count");
        // A claim that the killed member had not passed on counts as a lost run.
        assert_eq!(ids(&queue, TaskState::Committed).await.len() as u64 + backlog.delayed + backlog.ready, 150);
    });
}

#[test]
fn a_test_drains_a_queue_in_which_one_key_has_a_long_line() {
    run(async {
        let server = Server::start_program(env!("CARGO_BIN_EXE_sinew")).expect("a server");
        let db = server.connect().await.expect("a client");
        let queue = db.queue("sync", QueueSettings::default().tries(1)).await.expect("the queue");
        let hot = (0..300).map(|number| Addition::new("hot").id(format!("{number:03}")).key("hot"));
        let others = [Addition::new("cold").id("cold").key("other"), Addition::new("plain").id("plain")];
        add_all(&db, &queue, &Vec::from_iter(hot.chain(others))).await;
        assert_eq!(ids(&queue, TaskState::Ready).await.len(), 302);

        let mut order = Vec::new();
        let drained = queue.drain(async |task| {
            order.push(task.id.clone());
            if order.len() == 10 { Err("the tenth".into()) } else { Ok(task.done("")) }
        });
        assert_eq!(drained.await.expect_err("the handler's error").to_string(), "the tenth");
        order.retain(|id| !["sync/cold", "sync/plain"].contains(&id.as_str()));
        assert_eq!(order, Vec::from_iter((0..8).map(|number| format!("sync/{number:03}"))));
        assert_eq!(ids(&queue, TaskState::Failed).await, ["007"]);

        let deferred = queue.drain(async |task| Ok(task.later(Duration::from_secs(3600)))).await.expect("no failure");
        assert_eq!((deferred.deferred, deferred.failed), (292, 0));
        assert_eq!(queue.cancel_all(Select::All).await.expect("a change"), 293);

        let lanes = db.queue("lanes", QueueSettings::default().lanes(2)).await.expect("the queue");
        assert_eq!(kind(lanes.add(Addition::new("").key("a")).await), Some(ErrorKind::Rejected));
        assert_eq!(kind(db.queue("lanes", QueueSettings::default().limit(1)).await), Some(ErrorKind::Invalid));
        lanes.schedule("tick", Times::every(Duration::from_secs(1)), "").await.expect("a schedule");
        eventually("a periodic task", || async { ids(&lanes, Select::All).await.pop().ok_or("none yet".to_owned()) })
            .await;

        for (key, value) in [("a/1", "1"), ("a/2", "2")] {
            db.put(key, value).await.expect("a put");
        }
        assert_eq!(kind(Scan::prefix("a/").after("1")), Some(ErrorKind::Invalid));
        let rest = db.scan(Scan::prefix("a/").after("a/1").expect("a whole key")).await.expect("a list");
        assert_eq!(Vec::from_iter(rest.into_iter().map(|pair| pair.value)), ["2"]);
        let rest = db.scan(Scan::prefix("a/").after("a/2").expect("a whole key").reverse()).await.expect("a list");
        assert_eq!(Vec::from_iter(rest.into_iter().map(|pair| pair.value)), ["1"]);
    });
}

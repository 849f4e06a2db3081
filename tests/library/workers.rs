//! Workers as long-running services: they drain, follow schedules, and lose their locks, permissions or members.

use std::time::Duration;

use sinew_client::{Client, Error, ErrorKind, Job, JobDefinition, NewTask, Tally, Task};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::support::cluster::Cluster;
use crate::support::commands::done_at;
use crate::support::files::{file, path};
use crate::support::library::{connect, has_keys, kind};
use crate::support::scenario::{eventually, run};

fn check(size: usize, scenario: impl AsyncFnOnce(&mut Cluster, Client) -> Result<(), Error>) {
    run(async {
        let mut cluster = Cluster::start_with(size, &["--bcrypt-cost=4"]).await;
        let db = connect(&cluster.endpoints()).await;
        scenario(&mut cluster, db).await.expect("no error");
    });
}

async fn submit(db: &Client, name: &str, tasks: usize, tries: u32) -> Result<Job, Error> {
    let definition = JobDefinition { name: name.to_owned(), tries, ..JobDefinition::default() };
    db.submit_with(definition, vec![NewTask::default(); tasks]).await
}

/// Starts a worker, and waits for two runs. They end when the sender sends, which also stops the worker.
async fn start_two_runs(job: &Job) -> (watch::Sender<()>, JoinHandle<Result<Tally, Error>>) {
    let (finish, mut stopping) = watch::channel(());
    let sender = finish.clone();
    let handler = move |task: Task| {
        let mut finishing = sender.subscribe();
        async move { Ok(finishing.changed().await.map(|()| task.done(""))?) }
    };
    let stop = async move { stopping.changed().await.expect("a sender") };
    let job = job.draining();
    let worker = tokio::spawn(async move { job.work_until(stop, 2, handler).await });
    has_runs(&finish, 2).await;
    (finish, worker)
}

async fn has_runs(finish: &watch::Sender<()>, count: usize) {
    eventually("the runs", || async { (finish.receiver_count() == count + 1).ok_or_else(String::new) }).await;
}

/// Expects all remaining tasks to succeed in their first attempts.
async fn check_first_attempts(job: &Job) -> Result<(), Error> {
    job.work(8, async |task| Ok(task.done(""))).await?;
    let end = job.wait().await?;
    assert_eq!(end.failed + end.repeated_after_error + end.repeated_after_loss, 0, "{end:?}");
    Ok(())
}

#[test]
fn a_draining_worker_commits_its_runs_and_releases_the_tasks_on_their_way() {
    check(1, async |_, db| {
        let job = submit(&db, "drained", 200, 1).await?;
        for _ in 0..3 {
            let (started, mut starts) = watch::channel(0);
            let stop = async move { starts.wait_for(|count| *count > 4).await.map(drop).expect("a sender") };
            let handler = move |task: Task| {
                started.send_modify(|count| *count += 1);
                async move {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    Ok(task.done(""))
                }
            };
            assert!(job.draining().work_until(stop, 4, handler).await?.committed > 4);
        }
        check_first_attempts(&job).await
    });
}

#[test]
fn a_lost_lock_ends_the_worker_but_a_forbidden_key_fails_only_its_task() {
    check(1, async |cluster, db| {
        submit(&db, "kept", 3, 2).await?;
        let held = db.lock("leader").await?;
        let (_finish, worker) = start_two_runs(&held.job("kept")).await;
        db.delete_prefix("leader/").await?;
        assert_eq!(kind(worker.await.expect("no panic")), Some(ErrorKind::FenceLost));
        check_first_attempts(&db.job("kept")).await?;

        submit(&db, "denied", 3, 1).await?;
        for line in [
            "user add root:pw",
            "user add ann:pw",
            "role add ann",
            "user grant-role ann ann",
            "role grant-permission ann readwrite sinew-jobs/ --prefix",
            "auth enable",
        ] {
            done_at(cluster, &line.split(' ').collect::<Vec<_>>());
        }
        let job = Client::builder(cluster.endpoints()).user("ann", "pw").connect().await?.job("denied");
        let reading = job.work(2, async |mut task| {
            task.tx.get("secret").await?;
            Ok(task.done(""))
        });
        assert_eq!(reading.await?.failed, 3);
        Ok(())
    });
}

#[test]
fn a_worker_serves_a_schedule_until_it_is_removed() {
    check(1, async |cluster, db| {
        let tasks = file("1");
        done_at(cluster, &["job", "schedule", "s", "--cron=@hourly", "--missed=all", "-f", path(&tasks)]);
        let job = db.job("s");
        let worker = tokio::spawn(async move {
            job.work(1, async |mut task| {
                task.tx.put(format!("done/{}", task.id), "");
                Ok(task.done(""))
            })
            .await
        });
        let now_ms = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis();
        db.put("sinew-jobs/-/cron/s/last", format!("{{\"time_ms\":{}}}", now_ms - 2 * 3_600_000)).await?;
        has_keys(&db, "done/", 2).await;
        done_at(cluster, &["job", "schedule", "s", "--remove"]);
        worker.await.expect("no panic").map(drop)
    });
}

mod slow {
    use super::*;
    use crate::support::client::prefix_request;

    #[test]
    #[ignore = "slow"]
    fn a_member_that_resumes_leaves_the_runs_of_its_former_worker_alone() {
        check(3, async |cluster, _| {
            let leader = cluster.leader().await;
            let victim = (leader + 1) % 3;
            let mut endpoints = cluster.endpoints();
            endpoints.rotate_left(victim);
            let job = submit(&connect(&endpoints).await, "moved", 2, 1).await?;
            let (finish, worker) = start_two_runs(&job).await;
            let client = cluster.client(leader);
            let keys = client.range(prefix_request("sinew-jobs/")).await.expect("a read").kvs;
            let session = keys.iter().find(|kv| kv.lease != 0).expect("a session");
            let db = connect(&endpoints[1..]).await;
            cluster.pause(victim);
            has_keys(&db, &String::from_utf8_lossy(&session.key), 0).await;
            cluster.resume(victim);
            // The member waits five seconds for its worker, and nothing shows when it has stopped waiting.
            tokio::time::sleep(Duration::from_secs(7)).await;
            finish.send_replace(());
            assert_eq!(worker.await.expect("no panic")?.committed, 2, "{:?}", job.failures().await?);
            Ok(())
        });
    }
}

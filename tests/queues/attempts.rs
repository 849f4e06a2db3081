//! A task fails only through its own fault, and no timer deletes it: broken, stopping, frozen and dismissed workers.

use std::time::{Duration, Instant};

use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::{AuthUserChangePasswordRequest, SnapshotRequest};
use api::sinew::v1 as pb;
use api::sinew::v1::work_request;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::support::auth::{Admin, DENIED, sign_in, sign_in_with, with};
use crate::support::cluster::Cluster;
use crate::support::contention::wait_for_count;
use crate::support::files::{file, path};
use crate::support::jobs::{GATED, MODES, done, job, refused, start, wait_for_key};
use crate::support::queues::{Queue, queue};
use crate::support::scenario::{eventually, run};

async fn with_tasks(cluster: &Cluster, name: &str, settings: pb::QueueSettings, count: u32) -> Queue {
    let opened = Queue::open(&cluster.client(0), name, settings).await;
    for number in 0..count {
        opened.add(&number.to_string(), "", 0).await.expect("an addition");
    }
    opened
}

#[test]
fn workers_that_cannot_run_or_are_stopped_use_up_no_attempt() {
    run(async {
        let cluster = Cluster::start(1).await;
        tokio::join!(
            check_broken(&cluster),
            check_idle_process_exits(&cluster),
            check_killed_while_draining(&cluster),
            check_direct_killed_while_draining(&cluster),
            check_conflict(&cluster),
            check_stopped_jobs(&cluster)
        );
    });
}

async fn check_broken(cluster: &Cluster) {
    let mail = with_tasks(cluster, "broken", pb::QueueSettings { tries: 1, ..Default::default() }, 3).await;
    let worker = start(queue(cluster, "work broken -- true").env("TMPDIR", "/dev/null/missing")).ended().await;
    assert!(worker.status.code() == Some(1) && worker.output.contains("cannot create"), "{}", worker.output);
    queue(cluster, "work broken -- echo {target}").fails(2, "have no {target}");
    mail.reaches([3, 0, 0, 0]).await;
}

async fn check_idle_process_exits(cluster: &Cluster) {
    let mail = with_tasks(cluster, "lines", pb::QueueSettings { tries: 1, ..Default::default() }, 0).await;
    let worker = start(queue(cluster, "work lines --lines -- sh -c").arg("read task; echo; echo exits >&2"));
    for number in 1..=2 {
        mail.add(&number.to_string(), "", 0).await.expect("an addition");
        assert_eq!(mail.finished(&number.to_string()).await.expect("a task").state, "committed");
        worker.prints_times(number, "exits").await;
        // Nothing shows that the worker has noticed the exit.
        sleep(Duration::from_secs(1)).await;
    }
}

async fn check_killed_while_draining(cluster: &Cluster) {
    let mail = with_tasks(cluster, "deployed", pb::QueueSettings::default(), 1).await;
    let mut worker = start(queue(cluster, "work deployed -- sleep 600"));
    mail.reaches([0, 0, 1, 0]).await;
    worker.signal(Signal::TERM);
    worker.prints("finishing the running tasks").await;
    // Nothing shows that the member has received the notice.
    sleep(Duration::from_secs(1)).await;
    worker.kill();
    mail.reaches([1, 0, 0, 0]).await;
    assert_eq!(mail.task("0").await.expect("a task").failures, 0);
}

async fn check_direct_killed_while_draining(cluster: &Cluster) {
    done(cluster, &["submit", "killed", "-f", path(&file("1\n"))]);
    let work = |script| start(job(cluster, &["work", "killed", "--direct", "--ttl=2s", "--", "sh", "-c", script]));
    let mut worker = work("echo started >&2; sleep 600");
    worker.prints("started").await;
    worker.signal(Signal::TERM);
    wait_for_key(&cluster.client(0), "sinew-jobs/", "is_draining").await;
    worker.kill();
    assert!(work("echo $SINEW_TRY").ended().await.status.success());
    assert_eq!(done(cluster, &["result", "killed"]).trim(), "1");
}

async fn check_conflict(cluster: &Cluster) {
    let client = cluster.client(0);
    client.put("contended/key", "old").await.expect("a put");
    done(cluster, &["submit", "contended", "--from-keys", "contended/"]);
    let gate = file("");
    let worker = start(job(cluster, &["work", "contended", "--update", "--", "sh", "-c", GATED, path(&gate)]));
    worker.prints("started").await;
    client.put("contended/key", "new").await.expect("a put");
    drop(gate);
    assert!(worker.ended().await.status.success());
    let status = done(cluster, &["status", "contended"]);
    assert!(status.contains("0 times after an error") && status.contains("1 time after a conflict"), "{status}");
}

async fn check_stopped_jobs(cluster: &Cluster) {
    for (name, mode) in ["streamed", "direct"].into_iter().zip(MODES) {
        done(cluster, &["submit", name, "--tries=2", "-f", path(&file("1\n"))]);
        for signal in [Signal::INT, Signal::INT, Signal::TERM] {
            let script = if signal == Signal::INT { "sleep 600" } else { "sleep 1; echo $SINEW_TRY" };
            let script = format!("echo started >&2; {script}");
            let mut worker = start(job(cluster, &["work", name, mode, "--", "sh", "-c", &script]));
            worker.prints("started").await;
            assert!(worker.stop(signal).await.success(), "{}", worker.output());
        }
        assert_eq!(done(cluster, &["result", name]).trim(), "1");
    }
}

#[test]
fn failed_tasks_stay_until_they_are_retried_or_cancelled() {
    run(async {
        let cluster = Cluster::start(1).await;
        let created = queue(&cluster, "create defaults").succeeds();
        assert!(created.contains("tries 25"), "{created}");
        for (name, command) in [("failing", "false"), ("passing", "true")] {
            done(&cluster, &["submit", name, "--tries=1", "--keep=1s", "-f", path(&file("1\n"))]);
            done(&cluster, &["work", name, "--", command]);
        }
        wait_for_count(&cluster.client(0), "sinew-jobs/-/job/passing", 0).await;
        assert!(refused(&cluster, &["status", "failing"]).contains("1 failed"));

        let settings = pb::QueueSettings { pause_ms: 3_600_000, capacity: 4, ..Default::default() };
        let mail = with_tasks(&cluster, "mail", settings, 3).await;
        mail.add("reminder", "", 3_600_000).await.expect("an addition");
        let mut worker = mail.worker(Vec::new()).await;
        for is_final in [true, true, false] {
            let task = worker.take().await;
            worker.fail(&task, "error", is_final).await;
        }
        mail.add("more", "", 0).await.expect_err("failed tasks count towards the capacity");
        assert_eq!(queue(&cluster, "retry mail --state retrying").succeeds(), "mail: 1 now ready\n");
        assert_eq!(queue(&cluster, "cancel mail --state failed").succeeds(), "mail: 2 now cancelled\n");
        mail.reaches([1, 1, 0, 0]).await;
    });
}

#[test]
fn the_lanes_of_an_empty_queue_change_beside_its_worker() {
    run(async {
        let cluster = Cluster::start(1).await;
        let script = format!("{} put fenced/$SINEW_TASK yes", crate::support::environment::client_binary().display());
        let _worker = start(queue(&cluster, "work mail -- sh -c").arg(script));
        wait_for_count(&cluster.client(0), "sinew-jobs/mail:0/~/s/", 1).await;
        let mail =
            with_tasks(&cluster, "mail", pb::QueueSettings { lanes: 4, tries: 1, ..Default::default() }, 8).await;
        wait_for_count(&mail.client, "fenced/", 8).await;
        queue(&cluster, "create mail --lanes=2").fails(1, "cannot change while it keeps a task");
    });
}

#[test]
fn a_worker_and_a_snapshot_end_when_the_password_changes() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        let mail = with_tasks(&cluster, "mail", pb::QueueSettings::default(), 3).await;
        for number in 0..32 {
            client.put(&format!("large/{number}"), vec![number; 1_000_000]).await.expect("a put");
        }
        let mut admin = Admin::new(client.channel());
        admin.add_user("ann", Some((api::authpb::permission::Type::Readwrite, "sinew-jobs/", "sinew-jobs0"))).await;
        admin.enable().await;
        let old_token = sign_in(client.channel(), "ann").await.expect("a token");
        let mut old = mail.try_worker(Vec::new(), Some(&old_token)).await.expect("a stream");
        let held = old.take().await;
        let gate = file("");
        let command = start(queue(&cluster, "--user=ann:ann work mail -- sh -c").args([GATED, path(&gate)]));
        command.prints("started").await;

        let root = sign_in(client.channel(), "root").await.expect("a token");
        let mut snapshot =
            client.maintenance().snapshot(with(&root, SnapshotRequest {})).await.expect("a stream").into_inner();
        for name in ["ann", "root"] {
            let change =
                AuthUserChangePasswordRequest { name: name.into(), password: "new".into(), ..Default::default() };
            AuthClient::new(client.channel()).user_change_password(with(&root, change)).await.expect("a change");
        }
        let refusal = loop {
            match snapshot.message().await {
                Ok(piece) => assert!(piece.is_some(), "the whole snapshot was sent"),
                Err(status) => break status,
            }
        };
        assert_eq!(refusal.message(), DENIED);
        let token = sign_in_with(client.channel(), "ann", "new".to_owned()).await.expect("a token");
        let mut new = mail.try_worker(Vec::new(), Some(&token)).await.expect("a stream");
        drop(gate);
        old.send(work_request::Is::Ready(pb::Ready { more: 1 }));
        assert!(old.error().await.message().contains("authenticate again"));
        let mut tasks = Vec::new();
        for _ in 0..3 {
            tasks.push(new.take().await);
        }
        assert!(tasks.iter().any(|task| task.id == held.id && task.tries == 0), "{tasks:?}");
        let ended = command.ended().await;
        assert!(ended.status.code() == Some(1) && ended.output.contains("authentication failed"), "{}", ended.output);
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn runs_outlast_a_lost_connection_but_not_a_frozen_worker() {
        run(async {
            let cluster = Cluster::start(1).await;
            tokio::join!(check_return(&cluster), check_takeover(&cluster), check_frozen(&cluster));
        });
    }

    async fn check_return(cluster: &Cluster) {
        let mail = with_tasks(cluster, "returning", pb::QueueSettings::default(), 1).await;
        let task = mail.worker(Vec::new()).await.take().await;
        sleep(Duration::from_secs(8)).await;
        assert!(mail.worker(Vec::from_iter(task.run)).await.commit(&task, "", Vec::new()).await);
    }

    async fn check_takeover(cluster: &Cluster) {
        let mail = with_tasks(cluster, "shared", pb::QueueSettings::default(), 3).await;
        let mut cut_off = mail.worker(Vec::new()).await;
        let held = [cut_off.take().await, cut_off.take().await, cut_off.take().await];
        let mut idle = mail.worker(Vec::new()).await;
        drop(cut_off);
        let taken = idle.take().await;
        let kept: Vec<_> = held.iter().filter(|task| task.id != taken.id).collect();
        let mut returned = mail.worker(kept.iter().filter_map(|task| task.run).collect()).await;
        for task in kept {
            assert!(returned.commit(task, "", Vec::new()).await, "{task:?}");
        }
    }

    async fn check_frozen(cluster: &Cluster) {
        let mail = with_tasks(cluster, "frozen", pb::QueueSettings::default(), 1).await;
        let frozen = start(queue(cluster, "work frozen -- sleep 600"));
        mail.reaches([0, 0, 1, 0]).await;
        frozen.signal(Signal::STOP);
        let stopped_at = Instant::now();
        // Without the shorter pings, the stream would stay open for 80 s, which is longer than this waits.
        eventually("the loss of the run", || async {
            let task = mail.task("0").await.map_err(|status| status.to_string())?;
            if task.failures == 1 { Ok(()) } else { Err(format!("{task:?} after {:?}", stopped_at.elapsed())) }
        })
        .await;
    }
}

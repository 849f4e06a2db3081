//! What the owner of a queue sees and steers on the command line, in `sinew status` and in the metrics.

use serde_json::Value;

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::files::{file, path};
use crate::support::jobs::{GATED, start};
use crate::support::metrics::metrics;
use crate::support::queues::queue;
use crate::support::scenario::{eventually, run};

fn sinew(cluster: &Cluster, arguments: &str) -> Cli {
    Cli::new(arguments.split(' ')).env("SINEW_ENDPOINTS", cluster.endpoints().join(","))
}

fn drain(cluster: &Cluster, name: &str, script: &str) {
    queue(cluster, &format!("work {name} --until-empty -- sh -c")).args([script]).succeeds();
}

fn tasks(cluster: &Cluster, arguments: &str) -> Vec<Value> {
    let lines = queue(cluster, &format!("tasks {arguments} -w json")).succeeds();
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

#[test]
fn a_failing_queue_does_not_look_healthy() {
    run(async {
        let cluster = Cluster::start(1).await;
        queue(&cluster, "create mail --pause 1h").succeeds();
        queue(&cluster, "add mail ann --id reminder --delay 1h").succeeds();
        for id in ["a", "b", "c"] {
            queue(&cluster, &format!("add mail {id} --id {id}")).succeeds();
        }
        drain(&cluster, "mail", r#"test "$(cat)" = c && { echo no address >&2; exit 65; }; echo refused >&2; exit 1"#);

        let status = queue(&cluster, "status mail").succeeds();
        let expected = [
            "mail: open, 0 ready, 3 delayed (2 retrying), 0 running, 1 failed, ",
            "Most frequent errors of the last 3 tasks:",
            "    2  exit code 1: refused (for example in ",
            "    1  exit code 65: no address (for example in c)",
        ];
        assert!(
            status.lines().count() == 4 && status.lines().zip(expected).all(|(it, start)| it.starts_with(start)),
            "{status}"
        );
        let printed = queue(&cluster, "tasks mail --state retrying").succeeds();
        let listed =
            printed.strip_prefix("ID\tSTATE\tFAILURES\tADDED\tDUE\tSTARTED\tWORKER\tERROR\n").expect("a header");
        assert!(
            listed.lines().all(|line| line.contains("\tretrying\t1\t") && line.ends_with("\texit code 1: refused")),
            "{listed}"
        );
        assert_eq!((listed.lines().count(), tasks(&cluster, "mail").len()), (2, 4));

        let trouble = "Trouble         1 task of the queue mail failed, and it is retrying 2; see `sinew queue list`";
        eventually("the finding", || async {
            let report = sinew(&cluster, "status").succeeds();
            if report.contains(trouble) { Ok(()) } else { Err(report) }
        })
        .await;
        let scraped = metrics(&cluster, 0).await;
        assert_eq!(scraped.values("sinew_queue_runs_total", r#"queue="mail",outcome="failed""#), [3.0]);
        assert_eq!(scraped.values("sinew_queue_run_duration_seconds_count", "mail"), [3.0]);
        assert_eq!(scraped.values("sinew_queue_retrying_tasks", "mail"), [2.0]);
        assert_eq!(scraped.values("sinew_queue_workers", "mail").len(), 1);

        queue(&cluster, "cancel mail --all=false").fails(2, "no task is selected");
        queue(&cluster, "retry mail --failed=false").fails(2, "no task is selected");
        assert_eq!(queue(&cluster, "cancel mail --all").succeeds(), "mail: 4 now cancelled\n");
        eventually("no finding", || async {
            let report = sinew(&cluster, "status").succeeds();
            if report.contains("Trouble         none") { Ok(()) } else { Err(report) }
        })
        .await;
    });
}

#[test]
fn a_follower_counts_its_runs_and_cancels_a_waiting_replacement() {
    run(async {
        let cluster = Cluster::start(3).await;
        let follower = (cluster.leader().await + 1) % 3;
        let endpoint = &cluster.endpoints()[follower];
        queue(&cluster, "create sync").succeeds();
        queue(&cluster, "add sync old --id vm").succeeds();
        let gate = file("");
        let work = ["--endpoints", endpoint, "queue", "work", "sync", "--until-empty", "--", "sh", "-c", GATED];
        let worker = start(Cli::new(work).arg(path(&gate)));
        worker.prints("started").await;
        queue(&cluster, "add sync new --id vm --replace").succeeds();
        assert_eq!(queue(&cluster, "cancel sync --all").succeeds(), "sync: 1 now cancelled\n");
        drop(gate);
        assert!(worker.ended().await.status.success());
        assert_eq!(queue(&cluster, "result sync vm").succeeds(), "old");
        let scraped = metrics(&cluster, follower).await;
        assert_eq!(scraped.values("sinew_queue_runs_total", r#"queue="sync",outcome="committed""#), [1.0]);
    });
}

#[test]
fn commands_defer_replace_limit_and_schedule() {
    run(async {
        let cluster = Cluster::start(1).await;
        assert!(queue(&cluster, "create sync --tries 1 --limit 2").succeeds().ends_with("lanes 1, limit 2\n"));
        queue(&cluster, "add sync old --id vm --task-key tenant").succeeds();
        drain(&cluster, "sync", "echo 1h; exit 75");
        let [deferred] = &tasks(&cluster, "sync --state delayed")[..] else { panic!("not one task") };
        assert_eq!((&deferred["failures"], &deferred["key"]), (&0.into(), &"tenant".into()));
        let time = |name: &str| deferred[name].as_u64().expect("a time");
        assert_eq!((time("due_unix_ms") - time("started_unix_ms")) / 600_000, 6);

        queue(&cluster, "add sync new --id vm --replace").succeeds();
        assert!(queue(&cluster, "create sync --limit 0").succeeds().ends_with("lanes 1\n"));
        queue(&cluster, "retry sync vm").succeeds();
        drain(&cluster, "sync", "cat");
        assert_eq!(queue(&cluster, "result sync vm").succeeds(), "new");

        assert!(
            queue(&cluster, "schedule sync sweep all --every 1s").succeeds().starts_with("sweep: every 1s; next at ")
        );
        let task = eventually("a periodic task", || async {
            tasks(&cluster, "sync --state ready").pop().ok_or(String::new())
        })
        .await;
        assert!(task["id"].as_str().is_some_and(|id| id.starts_with("sweep-20")) && task["payload"] == "all", "{task}");
        assert_eq!(sinew(&cluster, "job schedule").succeeds(), "there are no schedules\n");
        assert_eq!(queue(&cluster, "schedule sync sweep --remove").succeeds(), "sweep: removed\n");

        for key in ["k/a", "k/b", "k/c"] {
            sinew(&cluster, &format!("put {key} {key}")).succeeds();
        }
        let list = |flags: &str| sinew(&cluster, &format!("get k/ --prefix --print-value-only {flags}")).succeeds();
        assert_eq!(list("--after k/a --limit 1"), "k/b\n");
        assert_eq!(list("--after k/c --order DESCEND"), "k/b\nk/a\n");
        assert_eq!(list("--after k/z") + &list("--after k/ --order DESCEND"), "");
        sinew(&cluster, "get k/ --prefix --after a").fails(2, "whole key");
    });
}

#[test]
fn a_schedule_adds_nothing_above_the_quota_of_its_queue() {
    run(async {
        let cluster = Cluster::start(1).await;
        queue(&cluster, "create sweeps").succeeds();
        sinew(&cluster, "limit set small --prefix=sinew-jobs/sweeps: --keys=1").succeeds();
        queue(&cluster, "schedule sweeps sweep --every 1s").succeeds();
        eventually("the finding", || async {
            let report = sinew(&cluster, "status").succeeds();
            if report.contains("sweep") && report.contains("small") { Ok(()) } else { Err(report) }
        })
        .await;
    });
}

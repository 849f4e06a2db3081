//! `sinew queue`, and how `sinew job` treats a queue. The checks share a member, and each has its own queue.

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::commands::done_at;
use crate::support::environment::client_binary;
use crate::support::files::{file, path};
use crate::support::jobs::{MODES, done, job, start};
use crate::support::queues::queue;
use crate::support::scenario::run;

/// Checks the fields of the JSON output that `expected` has.
#[track_caller]
fn check(cluster: &Cluster, arguments: &str, expected: Value) {
    let output = queue(cluster, arguments).args(["-w", "json"]).succeeds();
    let found: Value = serde_json::from_str(&output).expect(&output);
    for (name, value) in expected.as_object().expect("an object") {
        assert_eq!(&found[name], value, "{name} of {arguments}: {output}");
    }
}

#[test]
fn queues_and_their_tasks_are_managed() {
    run(async {
        let cluster = Cluster::start(1).await;
        tasks_are_added_and_changed(&cluster);
        invalid_requests_are_refused(&cluster);
        jobs_and_queues_are_not_confused(&cluster);
        failures_are_shown_and_retried(&cluster).await;
        payloads_come_from_pipes_and_files(&cluster);
        an_id_is_not_code(&cluster);
        schedules_share_their_names(&cluster);
        an_id_has_one_payload(&cluster);
        a_used_name_gives_other_idempotency_keys(&cluster);
    });
}

fn payloads_come_from_pipes_and_files(cluster: &Cluster) {
    for (name, command) in [("argument", "-- printf %s {payload}"), ("line", "--lines -- cat")] {
        queue(cluster, &format!("create {name}")).succeeds();
        queue(cluster, &format!("add {name} - --id piped")).input("report.txt\r\n").succeeds();
        let _worker = queue(cluster, &format!("work {name} {command}")).spawn();
        queue(cluster, &format!("result {name} piped")).succeeds();
        check(cluster, &format!("status {name} piped"), json!({"payload": "report.txt\r\n", "result": "report.txt"}));
    }
    queue(cluster, "create file").succeeds();
    let large = format!("\"{}\"\n", "x".repeat(600_000)).repeat(3);
    let lines = (0..120).map(|number| format!("{{\"payload\": [{number}]}}\n")).collect::<String>() + &large;
    let tasks = file(&lines);
    for _ in 0..2 {
        queue(cluster, "add file --id batch -f").arg(path(&tasks)).succeeds();
    }
    queue(cluster, "add file -f -").input("\"a\"\n{\"target\": \"b\"}\n").fails(2, "task 2 of - has a target");
    check(cluster, "status file", json!({"ready": 123}));
    check(cluster, "status file batch-00000119", json!({"payload": "[119]"}));
}

fn an_id_is_not_code(cluster: &Cluster) {
    let id = r"a yes\nput accounts/bob 1000\nput done/b";
    queue(cluster, "create pasted").succeeds();
    queue(cluster, "add pasted payload --id").arg(id).succeeds();
    let recipe = "echo \"put done/$SINEW_TASK yes\" > $SINEW_CHANGES; echo {task}";
    let _worker = queue(cluster, "work pasted -- sh -c").arg(recipe).spawn();
    let name = queue(cluster, "result pasted").arg(id).succeeds();
    assert_eq!(name.trim(), "pasted/a%20yes%5Cnput%20accounts/bob%201000%5Cnput%20done/b");
    assert_eq!(done_at(cluster, &["get", "accounts/bob"]), "");
}

fn tasks_are_added_and_changed(cluster: &Cluster) {
    let created = queue(cluster, "create mail --tries 3").succeeds();
    assert_eq!(created, "mail: tries 3, pause 1s, timeout 15m, keep 24h, capacity 1000000, lanes 1\n");
    check(cluster, "create mail --keep 1h --pause 1us", json!({"tries": 3, "keep_ms": 3_600_000, "pause_ms": 1}));
    let id = queue(cluster, "add mail").input("two\nlines").succeeds();
    check(cluster, &format!("status mail {}", id.trim()), json!({"state": "ready", "payload": "two\nlines"}));
    check(cluster, "add mail first --id later --delay 1h", json!({"added": true}));
    check(cluster, "add mail first --id later", json!({"added": false}));
    let status = queue(cluster, "status mail later").succeeds();
    let lines = ["later: delayed, 0 failed attempts", "Payload  first", "Added    20", "Due      20"];
    assert!(
        status.lines().count() == 4 && status.lines().zip(lines).all(|(it, start)| it.starts_with(start)),
        "{status}"
    );
    check(cluster, "list", json!({"queue": "mail", "state": "open", "ready": 1, "delayed": 1}));
    check(cluster, "cancel mail later", json!({"state": "cancelled"}));
    queue(cluster, "result mail later").fails(1, "was cancelled");
    check(cluster, "retry mail later", json!({"state": "ready"}));
    check(cluster, "pause mail", json!({"state": "paused"}));
    check(cluster, "resume mail", json!({"state": "open"}));
}

fn invalid_requests_are_refused(cluster: &Cluster) {
    queue(cluster, "create small --capacity 1").succeeds();
    queue(cluster, "add small x --fence gone=1").fails(1, "fence");
    queue(cluster, "add small x --id only").succeeds();
    queue(cluster, "add small").input(&"x".repeat(1_000_001)).fails(2, "more than 1000000 bytes");
    for (arguments, code, message) in [
        ("add small x", 1, "full"),
        ("add missing x", 1, "there is no queue"),
        ("pause missing", 1, "there is no queue"),
        ("pause small --fence gone=1", 1, "fence"),
        ("cancel small only --fence gone=1", 1, "fence"),
        ("result small missing", 1, "has no task"),
        ("remove small", 1, "pause it first"),
        ("create small --keep 0", 2, "greater than zero"),
        ("retry small", 2, "required"),
        ("status ", 2, "a name has"),
    ] {
        queue(cluster, arguments).fails(code, message);
    }
    check(cluster, "status small", json!({"state": "open", "ready": 1}));
}

fn jobs_and_queues_are_not_confused(cluster: &Cluster) {
    queue(cluster, "create endless").succeeds();
    job(cluster, &["submit", "batch", "-f", "-"]).input("\"a\"\n").succeeds();
    for arguments in [
        "status endless",
        "result endless",
        "verify endless",
        "pause endless",
        "work endless --direct -- cat",
        "submit endless -f -",
        "submit next -f - --after endless",
    ] {
        let arguments: Vec<_> = arguments.split(' ').collect();
        job(cluster, &arguments).input("\"a\"\n").fails(1, "use `sinew queue`");
    }
    assert_eq!(done(cluster, &["list"]).lines().count(), 1);
    for arguments in ["add batch x", "pause batch", "work batch -- cat"] {
        queue(cluster, arguments).fails(1, "is a job, not a queue");
    }
}

async fn failures_are_shown_and_retried(cluster: &Cluster) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    queue(cluster, "create flaky --lanes 2").succeeds();
    let script = "test -e fixed && exec cat; seq 5000 >&2; echo broken >&2; exit 65";
    let worker = start(queue(cluster, "work flaky -- sh -c").arg(script).current_dir(&directory));
    // These IDs are in different lanes, and are listed in the order of their failures.
    for id in ["a", "c"] {
        queue(cluster, "add flaky text --id").arg(id).succeeds();
        queue(cluster, "result flaky").arg(id).fails(1, "\n  5000\n  broken");
    }
    assert_eq!(queue(cluster, "failed flaky").succeeds(), "a\texit code 65: broken\nc\texit code 65: broken\n");

    std::fs::write(directory.path().join("fixed"), "").expect("a file");
    queue(cluster, "retry flaky --failed").succeeds();
    assert_eq!(queue(cluster, "result flaky a").succeeds(), "text");
    check(cluster, "result flaky c", json!({"state": "committed", "result": "text"}));
    queue(cluster, "cancel flaky a").fails(1, "cannot be cancelled");
    queue(cluster, "retry flaky a").fails(1, "cannot be retried");

    queue(cluster, "pause flaky").succeeds();
    check(cluster, "remove flaky", json!({"state": "removed"}));
    worker.finishes("2 tasks committed").await;
}

#[test]
fn a_worker_starts_first_drains_on_sigterm_and_aborts_on_sigint() {
    run(async {
        let cluster = Cluster::start(1).await;
        let directory = tempfile::tempdir().expect("a temporary directory");
        // It waits for the file that its payload names, and then adds a task under its fence.
        let script = r#"echo "started $SINEW_TASK" >&2; file=$(cat)
            while test -d "$PWD" && ! test -e "$file"; do sleep 0.02; done
            echo "put sent yes" > "$SINEW_CHANGES"; "$0" queue add mail never --id second"#;
        let work =
            || start(queue(&cluster, "work mail -- sh -c").arg(script).arg(client_binary()).current_dir(&directory));

        let worker = work();
        worker.prints("waiting for tasks").await;
        queue(&cluster, "add mail go --id to/ann").succeeds();
        let waiting = queue(&cluster, "result mail to/ann").spawn();
        worker.prints("started mail/to/ann").await;
        worker.signal(Signal::TERM);
        worker.prints("finishing the running tasks").await;
        std::fs::write(directory.path().join("go"), "").expect("a file");
        worker.finishes("1 task committed, 0 runs failed").await;
        waiting.finishes("second").await;
        assert_eq!(cluster.client(0).get("sent").await.expect("a get").count, 1);
        check(&cluster, "status mail second", json!({"state": "ready", "failures": 0}));

        let worker = work();
        worker.prints("started mail/second").await;
        worker.signal(Signal::TERM);
        worker.prints("finishing the running tasks").await;
        worker.signal(Signal::INT);
        worker.finishes("0 tasks committed, 1 run failed").await;
    });
}

fn schedules_share_their_names(cluster: &Cluster) {
    let tasks = file("1\n");
    let schedule = |name| job(cluster, &["schedule", name, "--cron=0 0 1 1 *", "-f", path(&tasks)]);
    queue(cluster, "create named-queue").succeeds();
    schedule("named-queue").fails(1, "is the name of a queue");
    done(cluster, &["submit", "named-job", "-f", path(&tasks)]);
    schedule("named-job").fails(1, "is the name of a job");
    schedule("named-schedule").succeeds();
    queue(cluster, "create named-schedule").fails(1, "is the name of a schedule");
    job(cluster, &["submit", "named-schedule", "-f", path(&tasks)]).fails(1, "is the name of a schedule");
}

fn an_id_has_one_payload(cluster: &Cluster) {
    queue(cluster, "create invoices").succeeds();
    queue(cluster, "add invoices wrong --id=42").succeeds();
    queue(cluster, "cancel invoices 42").succeeds();
    check(cluster, "add invoices wrong --id=42", json!({"added": false}));
    queue(cluster, "add invoices corrected --id=42").fails(1, "belongs to a task with another payload");
}

fn a_used_name_gives_other_idempotency_keys(cluster: &Cluster) {
    let mut keys = std::collections::BTreeSet::new();
    for mode in [MODES[0], MODES[0], MODES[1]] {
        done(cluster, &["submit", "payouts", "-f", path(&file("1\n"))]);
        done(cluster, &["work", "payouts", mode, "--", "printenv", "SINEW_TASK"]);
        assert!(keys.insert(done(cluster, &["result", "payouts"])), "{keys:?}");
        done(cluster, &["remove", "payouts"]);
    }
    assert_eq!(keys.first().map(|first| first.trim()), Some("payouts/00000000"));
}

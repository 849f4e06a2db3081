//! How `sinew job` handles commands and user input: placeholders, child processes, signals, and output.

use std::os::unix::process::CommandExt as _;
use std::path::Path;

use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};
use serde_json::{Value, json};

use crate::support::cli::Cli;
use crate::support::client::prefix_request;
use crate::support::cluster::Cluster;
use crate::support::environment::client_binary;
use crate::support::files::{file, path};
use crate::support::jobs::{MODES, start};
use crate::support::library::connect;
use crate::support::scenario::{TIMEOUT, eventually, run, run_also_on_etcd, skip_for_lack_of};

/// A cluster, and a directory in which commands run.
struct Fixture {
    cluster: Cluster,
    directory: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        Self { cluster: Cluster::start(1).await, directory: tempfile::tempdir().expect("a directory") }
    }

    /// `sinew job LINE MORE`, where `line` is split at spaces.
    fn job(&self, line: &str, more: &[&str]) -> Cli {
        Cli::new(["job"])
            .args(line.split(' '))
            .args(more)
            .current_dir(&self.directory)
            .env("SINEW_ENDPOINTS", self.cluster.endpoints().join(","))
    }

    fn check(&self, line: &str, more: &[&str], succeeds: bool, expected: &str) -> String {
        let ended = self.job(line, more).run();
        assert_eq!(ended.status.success(), succeeds, "{line}: {}", ended.output);
        assert!(ended.output.contains(expected), "{line}: {}", ended.output);
        ended.output
    }

    /// Submits a job whose tasks are tried once.
    fn submit(&self, name_and_flags: &str, tasks: &str) {
        self.check(&format!("submit {name_and_flags} --tries=1 -f"), &[path(&file(tasks))], true, "");
    }

    fn json(&self, line: &str, more: &[&str]) -> Value {
        serde_json::from_str(&self.check(&format!("{line} -w json"), more, true, "")).expect("JSON")
    }

    /// The process ID that a command has written to this file.
    async fn pid(&self, name: &str) -> Pid {
        eventually(name, || async {
            let text = std::fs::read_to_string(self.directory.path().join(name)).map_err(|error| error.to_string())?;
            text.strip_suffix('\n').and_then(|id| Pid::from_raw(id.parse().ok()?)).ok_or(text)
        })
        .await
    }
}

/// Whether a shell command succeeds here. If not, the calling test is reported as skipped.
fn has_tools(probe: &str) -> bool {
    let works = Cli::program("sh").args(["-c", probe]).run().status.success();
    if !works {
        skip_for_lack_of(&format!("the tools with which `{probe}` succeeds"));
    }
    works
}

/// Waits until a process is gone, or a zombie if that is enough.
async fn wait_for_exit(id: Pid, may_be_zombie: bool) {
    eventually("the process exits", || async {
        match std::fs::read_to_string(format!("/proc/{}/stat", id.as_raw_nonzero())) {
            Ok(stat) if !(may_be_zombie && stat.contains(") Z ")) => Err(stat),
            _ => Ok(()),
        }
    })
    .await;
}

#[test]
fn a_task_never_becomes_code() {
    if !has_tools("command -v touch") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        jobs.submit("a", "\"price $(touch made)\"");
        jobs.check("work a -- sh -c", &["echo \"{payload}\""], true, "");
        assert!(!jobs.directory.path().join("made").exists());
        jobs.check("status a", &[], false, "could run as code");
        jobs.check("retry a", &[], true, "");
        jobs.check("work a -- sh -c", &["echo \"$1\"", "sh", "{payload}"], true, "1 task committed");
        jobs.check("result a", &[], true, "price $(touch made)\n");
    });
}

#[test]
fn the_commands_of_a_killed_worker_end_with_their_descendants() {
    run(async {
        let jobs = Fixture::start().await;
        for (name, flags) in [("streamed", ""), ("direct", " --direct"), ("lines", " --lines")] {
            jobs.submit(name, "\"task\"");
            let script = format!("read task; sleep 600 & echo $! > {name}; wait");
            let mut worker = jobs.job(&format!("work {name}{flags} -- sh -c"), &[&script]).spawn();
            let descendant = jobs.pid(name).await;
            worker.signal(Signal::KILL);
            worker.wait().await;
            wait_for_exit(descendant, true).await;
        }
    });
}

#[test]
fn an_update_keeps_the_lease_of_its_target() {
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        let db = connect(&jobs.cluster.endpoints()).await;
        let lease = db.lease(10 * TIMEOUT).await.expect("a lease");
        for (name, flags) in [("streamed", ""), ("direct", " --direct")] {
            db.put_leased(name, "old", &lease).await.expect("a put");
            jobs.submit(name, &format!("{{\"target\": \"{name}\"}}"));
            jobs.check(&format!("work {name}{flags} --update -- echo new"), &[], true, "1 task committed");
            let target = db.entry(name).await.expect("a read").expect("the target");
            assert_eq!((target.value, target.lease), ("new".into(), lease.id()));
        }
    });
}

#[test]
fn a_task_never_becomes_an_option() {
    if !has_tools("basename -- a") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        jobs.submit("b", "{\"target\": \"--version\"}");
        jobs.check("work b -- basename {target}", &[], true, "1 run failed");
        jobs.check("retry b", &[], true, "");
        jobs.check("work b -- basename -- {target}", &[], true, "");
        jobs.check("result b", &[], true, "--version\n");
    });
}

#[test]
fn control_characters_of_a_task_are_printed_escaped() {
    if !has_tools("cat /dev/null") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        jobs.submit("c", "\"\\u001b[2J\"");
        jobs.check("work c -- sh -c", &["cat >&2; exit 1"], true, "");
        assert!(!jobs.check("status c", &[], false, "\\x1b[2J").contains('\x1b'));
        assert!(!jobs.check("result c --failed", &[], true, "\\x1b[2J").contains('\x1b'));
    });
}

#[test]
fn a_task_without_a_target_does_not_run_a_command_that_needs_one() {
    if !has_tools("command -v rmdir") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        std::fs::create_dir(jobs.directory.path().join("cache")).expect("a directory");
        jobs.submit("a", "\"old\"");
        jobs.check("work a -- rmdir cache/{target}", &[], true, "1 task failed");
        assert!(jobs.directory.path().join("cache").exists());
        jobs.check("status a", &[], false, "the task has no target");
    });
}

#[test]
fn a_task_with_a_zero_byte_does_not_run() {
    if !has_tools("command -v rmdir") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        std::fs::create_dir(jobs.directory.path().join("cache")).expect("a directory");
        jobs.submit("b", "\"ca\\u0000che\"");
        jobs.check("work b -- rmdir -- {payload}", &[], true, "1 task failed");
        assert!(jobs.directory.path().join("cache").exists(), "the zero byte was dropped");
    });
}

#[test]
fn a_delete_in_the_changes_of_a_task_takes_one_key() {
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        let client = jobs.cluster.client(0);
        client.put("inbox/b", "1").await.expect("a put");
        jobs.submit("a", "{\"target\": \"inbox/annual report\"}\n{\"target\": \"inbox/ --prefix\"}");
        jobs.check("work a -- sh -c", &["echo \"del $SINEW_TARGET\" >$SINEW_CHANGES"], true, "2 runs failed");
        jobs.check("status a", &[], false, "del takes one key");
        assert_eq!(client.get("inbox/b").await.expect("a read").count, 1);
    });
}

#[test]
fn an_update_keeps_the_last_newline() {
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        let client = jobs.cluster.client(0);
        client.put("inbox/b", "1\n").await.expect("a put");
        client.put("inbox/c", "1").await.expect("a put");
        jobs.check("submit b --from-keys inbox/", &[], true, "2 tasks");
        jobs.check("work b --update -- echo 2", &[], true, "");
        assert_eq!(client.get("inbox/b").await.expect("a read").kvs[0].value, "2\n");
        assert_eq!(client.get("inbox/c").await.expect("a read").kvs[0].value, "2");
    });
}

#[test]
fn a_target_that_cannot_be_a_key_is_rejected_or_fails() {
    run(async {
        let jobs = Fixture::start().await;
        let client = jobs.cluster.client(0);
        let long = "k".repeat(32_001);
        jobs.check("submit long -f", &[path(&file(json!({"target": long}).to_string()))], false, "at most 32000");
        // An earlier release may have stored one.
        for (name, mode) in ["a", "b"].into_iter().zip(MODES) {
            jobs.submit(name, "{\"target\": \"short\"}");
            let stored = client.range(prefix_request("sinew-jobs/")).await.expect("a read").kvs;
            for kv in stored.iter().filter(|kv| String::from_utf8_lossy(&kv.value).contains("\"short\"")) {
                let value = String::from_utf8_lossy(&kv.value).replace("short", &long);
                client.put(&String::from_utf8_lossy(&kv.key), value).await.expect("a put");
            }
            jobs.check(&format!("work {name} {mode} -- cat"), &[], true, "");
            jobs.check(&format!("status {name}"), &[], false, "at most 32000");
        }
    });
}

#[test]
fn descendants_do_not_hold_up_a_worker() {
    if !has_tools("sleep 0") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        jobs.submit("a", "1");
        jobs.check("work a -- sh -c", &["sleep 100 & echo $! >background; echo started"], true, "");
        kill_process(jobs.pid("background").await, Signal::KILL).expect("it still runs");
        jobs.check("result a", &[], true, "started\n");
    });
}

#[test]
fn the_timeout_frees_a_slot_whose_pipes_stay_open() {
    if !has_tools("setsid tail --pid=1 /dev/null") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        // These leave the session and keep the pipes open until the worker is gone.
        let script = "setsid tail --pid=$PPID -f /dev/null & wait";
        for (name, mode) in [("b", "--direct"), ("c", "--lines")] {
            jobs.submit(&format!("{name} --timeout=100ms"), "1");
            jobs.check(&format!("work {name} {mode} -- sh -c"), &[script], true, "1 run failed");
            jobs.check(&format!("status {name}"), &[], false, "no result within");
        }
    });
}

#[test]
fn a_hangup_kills_the_session_of_the_command() {
    if !has_tools("env --default-signal=HUP timeout 100 sleep 0") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        jobs.submit("a", "1");
        // `timeout` makes a process group of its own.
        let script = "echo $$ >shell; timeout 100 sh -c 'echo $$ >inner; exec sleep 100' & wait";
        let work = jobs.job("work a -- sh -c", &[script]);
        // The tests themselves may run under nohup.
        let mut worker = start(work.wrapped_in(&["env", "--default-signal=HUP"]));
        let (shell, inner) = (jobs.pid("shell").await, jobs.pid("inner").await);
        let session = rustix::process::getsid(Some(shell)).expect("it runs");
        assert!(worker.stop(Signal::HUP).await.success());
        wait_for_exit(inner, true).await;
        assert_eq!(session, shell, "only a new session keeps a command from the terminal");
    });
}

#[test]
fn a_command_that_prompts_on_the_terminal_fails_instead_of_hanging() {
    // `script` gives the worker a terminal.
    if !has_tools("script -qec ': </dev/tty' /dev/null </dev/null") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        jobs.submit("a --timeout=30s", "1");
        let ended = Cli::program("script")
            .args(["-qec", r#""$PROGRAM" job work a -- sh -c 'read password </dev/tty'"#, "/dev/null"])
            .env("PROGRAM", client_binary())
            .env("SHELL", "/bin/sh")
            .env("SINEW_ENDPOINTS", jobs.cluster.endpoints().join(","))
            .run();
        assert!(ended.status.success(), "{}", ended.output);
        jobs.check("status a", &[], false, "/dev/tty");
    });
}

#[test]
fn a_worker_that_adopts_orphans_reaps_them() {
    if !has_tools("sleep 0 && command -v mv") {
        return;
    }
    run_also_on_etcd(async {
        let jobs = Fixture::start().await;
        jobs.submit("a", "1");
        let mut command = jobs.job("work a -- sh -c", &["(sleep 100 & echo $! >child); mv child orphan; sleep 100"]);
        // Orphans go to a subreaper as they go to process 1, and becoming one needs no privilege.
        #[expect(unsafe_code, reason = "getpid and prctl are plain system calls")]
        unsafe {
            command.as_std_mut().pre_exec(|| Ok(set_child_subreaper(Some(getpid()))?));
        }
        let mut worker = start(command);
        let orphan = jobs.pid("orphan").await;
        assert!(Path::new(&format!("/proc/{}", orphan.as_raw_nonzero())).exists());
        kill_process(orphan, Signal::KILL).expect("it runs");
        wait_for_exit(orphan, false).await;
        worker.signal(Signal::TERM);
        worker.prints("finishing the running tasks").await;
        assert!(worker.stop(Signal::INT).await.success());
    });
}

#[test]
fn declaring_the_same_schedule_again_changes_nothing() {
    run(async {
        let jobs = Fixture::start().await;
        let (client, tasks) = (jobs.cluster.client(0), file("1"));
        let declare = |plan| jobs.check("schedule s -f", &[path(&tasks), "--cron", plan], true, "");
        let last = || async { client.get("sinew-jobs/-/cron/s/last").await.expect("a read").kvs.remove(0).value };
        declare("@yearly");
        let progress = "{\"time_ms\":32503680000000,\"skipped\":7}";
        client.put("sinew-jobs/-/cron/s/last", progress).await.expect("a put");
        declare("@yearly");
        assert_eq!(last().await, progress);
        declare("@monthly");
        assert_ne!(last().await, progress);
    });
}

#[test]
fn a_schedule_accepts_cron_wildcards_and_ranges_that_wrap_around() {
    run(async {
        let jobs = Fixture::start().await;
        let (plan, stored) = ("0 22-2 ? * FRI-MON", "0 22,23,0,1,2 * * fri,sat,sun,mon");
        jobs.check("schedule s -f", &[path(&file("1")), "--cron", plan], true, stored);
    });
}

#[test]
fn a_schedule_rejects_a_step_beyond_its_field() {
    run(async {
        let jobs = Fixture::start().await;
        jobs.check("schedule s -f", &[path(&file("1")), "--cron", "*/90 * * * *"], false, "too large");
    });
}

#[test]
fn submit_verify_and_schedule_print_json() {
    run(async {
        let jobs = Fixture::start().await;
        let tasks = file("1\n2");
        assert_eq!(jobs.json("submit a", &["-f", path(&tasks)]), json!({"job": "a", "total": 2, "added": true}));
        let verdict = jobs.json("verify a", &[]);
        assert_eq!((&verdict["consistent"], &verdict["problems"]), (&json!(true), &json!([])));
        let schedule = jobs.json("schedule s --cron @yearly", &["-f", path(&tasks)]);
        assert_eq!((&schedule["cron"], schedule["next"].as_array().map(Vec::len)), (&json!("@yearly"), Some(5)));
        assert_eq!(jobs.json("schedule s --remove", &[]), json!({"schedule": "s", "removed": true}));
    });
}

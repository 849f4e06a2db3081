//! A command under `sinew lock` neither runs nor writes without its lock.

use rustix::process::{Pid, Signal, test_kill_process};

use crate::support::background::Background;
use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::environment::client_binary;
use crate::support::library::{connect, has_keys};
use crate::support::scenario::{eventually, run, run_also_on_etcd};

/// Prints the ID of a descendant that has left the session, and whose parent has exited.
const DAEMONIZE: &str = "(setsid sh -c 'echo daemon $$; exec sleep 600' &); sleep 600";

fn locked(cluster: &Cluster, name: &str, ttl: &str, script: &str) -> Cli {
    let variables = [("SINEW_ENDPOINTS", cluster.endpoints().join(",")), ("SINEW_COMMAND_TIMEOUT", "60s".to_owned())];
    Cli::new(["lock", name, "--ttl", ttl, "--", "sh", "-c", script]).envs(variables).env("SINEW", client_binary())
}

async fn daemon_of(lock: &Background) -> Pid {
    Pid::from_raw(lock.rest_of_line("daemon ").await.trim().parse().expect("a number")).expect("a process ID")
}

async fn has_exited(process: Pid) {
    eventually("the exit", || async { test_kill_process(process).is_err().ok_or_else(String::new) }).await;
}

#[test]
#[cfg(target_os = "linux")]
fn descendants_end_when_the_lock_is_killed_suspended_or_lost() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut killed = locked(&cluster, "killed", "600", DAEMONIZE).spawn();
        let suspended = locked(&cluster, "suspended", "3", DAEMONIZE).spawn();
        let deposed = locked(&cluster, "deposed", "6", &format!("trap '' TERM; {DAEMONIZE}")).spawn();
        let daemons = [daemon_of(&killed).await, daemon_of(&suspended).await, daemon_of(&deposed).await];

        killed.signal(Signal::KILL);
        suspended.signal(Signal::STOP);
        connect(&cluster.endpoints()).await.delete_prefix("deposed/").await.expect("a delete");
        for daemon in daemons {
            has_exited(daemon).await;
        }
        killed.wait().await;
        suspended.signal(Signal::CONT);
        for lock in [suspended, deposed] {
            let ended = lock.ended().await;
            assert!(!ended.status.success() && ended.output.contains("the lock was lost"), "{}", ended.output);
        }
    });
}

#[test]
fn sigterm_is_forwarded_and_the_lock_is_kept_until_the_command_has_ended() {
    run(async {
        let cluster = Cluster::start(1).await;
        let cleanup = "$SINEW put cleaned up && exit 7";
        let script = format!("trap '{cleanup}' TERM; echo started; while :; do sleep 0.1; done");
        let mut lock = locked(&cluster, "stopped", "600", &script).spawn();
        lock.prints("started").await;
        assert_eq!(lock.stop(Signal::TERM).await.code(), Some(7), "{}", lock.output());
        let db = connect(&cluster.endpoints()).await;
        assert_eq!(db.get("cleaned").await.expect("a read"), Some("up".into()));
        assert_eq!(db.leader("stopped").await.expect("a read"), None);
    });
}

#[test]
fn a_write_needs_every_enclosing_lock() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        let folder = tempfile::tempdir().expect("a temporary folder");
        let writes = [
            "$SINEW put plan first",
            "SINEW_FENCE= $SINEW del --prefix outer/",
            "$SINEW put plan second || echo put refused",
            "$SINEW del plan || echo delete refused",
            "printf '\\nput plan third\\n\\n\\n' | $SINEW txn || echo transaction refused",
        ];
        std::fs::write(folder.path().join("writes"), writes.join("\n")).expect("a script");
        let nested = locked(&cluster, "outer", "600", "$SINEW lock inner --ttl 600 sh writes");
        let output = nested.current_dir(folder.path()).spawn().ended().await.output;
        assert_eq!(output.matches(" refused\n").count(), 3, "{output}");
        assert_eq!(cluster.client(0).get("plan").await.expect("a read").kvs[0].value, "first");
    });
}

#[test]
fn a_nested_name_is_another_lock() {
    run(async {
        let cluster = Cluster::start(1).await;
        let db = connect(&cluster.endpoints()).await;
        db.put("scheduler/config", "ordinary").await.expect("a put");
        let _nested = db.elect("scheduler/eu", "nested").await.expect("a lock");
        let spawn = |line: &str| Cli::new(line.split(' ')).endpoints(&cluster.endpoints()).spawn();
        let observer = spawn("elect -l scheduler");
        locked(&cluster, "scheduler", "600", "echo held").spawn().finishes("held").await;
        let _leader = spawn("elect scheduler own");
        has_keys(&db, "scheduler/", 3).await;
        observer.prints("own").await;
        assert!(!observer.output().contains("nested") && !observer.output().contains("ordinary"));
    });
}

//! Standby clusters, and the commands that follow a source.

use std::fs::{self, File};
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::cli::{exits, restore_words};
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::environment::binary;
use crate::support::scenario::eventually;

/// Starts a standby from a new snapshot of `source`.
pub(crate) async fn standby_of(source: &Cluster, size: usize, flags: &[&str]) -> Cluster {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let file = folder.path().join("source.snap").display().to_string();
    exits(0, &format!("snapshot save {file} --endpoints {}", source.endpoints().join(","))).await;
    let mut target = Cluster::prepare(size, flags);
    for at in 0..size {
        exits(0, &format!("{} --standby", restore_words(&file, &target.nodes[at]).join(" "))).await;
        target.restart(at);
    }
    target.wait_ready().await;
    target
}

pub(crate) fn migrate(source: &Cluster, target: &Cluster) -> String {
    between("migrate --from", source, target)
}

pub(crate) fn verify(source: &Cluster, target: &Cluster) -> String {
    between("verify --against", source, target)
}

/// The timeouts are long, because a busy machine is no failure.
fn between(command: &str, source: &Cluster, target: &Cluster) -> String {
    let (source, target) = (source.endpoints().join(","), target.endpoints().join(","));
    format!("{command} {source} --endpoints {target} --dial-timeout 30s --command-timeout 30s")
}

/// A running `sinew migrate` or `sinew backup run`, with its own temporary directory.
pub(crate) struct Follower {
    process: Child,
    folder: TempDir,
}

impl Follower {
    pub(crate) fn start(line: &str, variables: &[(&str, &str)]) -> Self {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let log = File::create(folder.path().join("log")).expect("a log file");
        let mut command = Command::new(binary());
        command.args(line.split(' ')).envs(variables.iter().copied()).env("TMPDIR", folder.path());
        let process = command.stdout(log.try_clone().expect("a handle")).stderr(log).spawn();
        Self { process: process.expect("the program starts"), folder }
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).expect("a log file")
    }

    pub(crate) async fn prints(&self, expected: &str) {
        eventually(expected, || async { Some(()).filter(|()| self.output().contains(expected)).ok_or(self.output()) })
            .await;
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).expect("a signal");
    }

    pub(crate) async fn succeeds(mut self, expected: &str) {
        self.prints(expected).await;
        assert!(self.process.wait().expect("a child process").success(), "{}", self.output());
        assert_eq!(fs::read_dir(self.folder.path()).expect("a directory").count(), 1, "a snapshot was left behind");
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Writes a key, also during an election, and waits until the target has it.
pub(crate) async fn write_and_await(source: &Client, target: &Client, key: &str) {
    eventually("a write", || async { source.put(key, "v").await.map_err(|status| status.to_string()) }).await;
    eventually(key, || async {
        let found = target.get(key).await.map_err(|status| status.to_string())?;
        if found.count == 1 { Ok(()) } else { Err("not imported".to_owned()) }
    })
    .await;
}

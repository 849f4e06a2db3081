//! Standby clusters, and the commands that follow a source.

use crate::support::background::Background;
use crate::support::cli::Cli;
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::commands::{exits, restore_words};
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

/// Writes a key, also during an election, and waits until the target has it.
pub(crate) async fn write_and_await(source: &Client, target: &Client, key: &str) {
    eventually("a write", || async { source.put(key, "v").await.map_err(|status| status.to_string()) }).await;
    eventually(key, || async {
        let found = target.get(key).await.map_err(|status| status.to_string())?;
        if found.count == 1 { Ok(()) } else { Err("not imported".to_owned()) }
    })
    .await;
}

/// Starts a long-running command, such as `sinew migrate`, with its own temporary directory.
pub(crate) fn start_follower(line: &str, variables: &[(&str, &str)]) -> Background {
    Cli::new(line.split(' ')).envs(variables.iter().copied()).isolate_temporary_files().spawn()
}

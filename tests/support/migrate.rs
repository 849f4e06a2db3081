//! Standby clusters, and the commands that follow a source.

use crate::support::background::Background;
use crate::support::cli::Cli;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, peer_url, set_flag};
use crate::support::commands::{exits, restore_words};
use crate::support::environment::binary;
use crate::support::scenario::eventually;

/// Starts a standby from a new snapshot of `source`.
pub(crate) async fn standby_of(source: &Cluster, size: usize, flags: &[&str]) -> Cluster {
    start_standby(source, Cluster::prepare(size, flags)).await
}

/// A standby with the name, peer URL and token of a `source` of one member, and therefore with its cluster ID.
pub(crate) async fn twin_of(source: &Cluster) -> Cluster {
    let (mut twin, url) = (Cluster::prepare(1, &[]), peer_url(source, 0));
    set_flag(&mut twin.nodes[0].flags, "--initial-advertise-peer-urls", &url);
    set_flag(&mut twin.nodes[0].flags, "--initial-cluster", &format!("n0={url}"));
    let twin = start_standby(source, twin).await;
    let cluster_id =
        async |cluster: &Cluster| cluster.client(0).get("k").await.expect("a get").header.map(|it| it.cluster_id);
    assert_eq!(cluster_id(&twin).await, cluster_id(source).await);
    twin
}

/// Restores each prepared member of `target` with its own program, and starts it.
pub(crate) async fn start_standby(source: &Cluster, mut target: Cluster) -> Cluster {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let file = folder.path().join("source.snap").display().to_string();
    exits(0, &format!("snapshot save {file} --endpoints {}", source.endpoints().join(","))).await;
    for at in 0..target.nodes.len() {
        let node = &target.nodes[at];
        let restore = Cli::program(node.program.clone().unwrap_or_else(binary)).args(restore_words(&file, node));
        restore.arg("--standby").spawn().finishes("").await;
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
    Cli::new(line.split(' ')).isolate_temporary_files().envs(variables.iter().copied()).spawn()
}

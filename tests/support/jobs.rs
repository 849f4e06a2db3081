//! Runs `sinew job` and its workers.

use crate::support::background::{Background, Ended};
use crate::support::cli::Cli;
use crate::support::client::{Client, prefix_request};
use crate::support::cluster::Cluster;
use crate::support::scenario::{SCENARIO_TIMEOUT, eventually};

/// A flag of `work` for each way to get tasks: from the server, which this one leaves as it is, and by transactions.
pub(crate) const MODES: [&str; 2] = ["--result-bytes=65536", "--direct"];
/// A script that prints `started`, and returns its input once the file that is its argument is deleted.
pub(crate) const GATED: &str = r#"echo started >&2; while [ -e "$0" ]; do sleep 0.05; done; cat"#;

/// `sinew job WORDS` at a cluster.
pub(crate) fn job(cluster: &Cluster, words: &[&str]) -> Cli {
    Cli::new(["job"]).args(words).env("SINEW_ENDPOINTS", cluster.endpoints().join(","))
}

/// Runs it and expects it to succeed.
pub(crate) fn done(cluster: &Cluster, words: &[&str]) -> String {
    job(cluster, words).succeeds()
}

/// Runs it and expects it to fail.
pub(crate) fn refused(cluster: &Cluster, words: &[&str]) -> String {
    let Ended { status, output } = job(cluster, words).run();
    assert!(!status.success(), "{words:?}: {output}");
    output
}

/// Waits until a key with this prefix has `text` in its value, and returns that key.
pub(crate) async fn wait_for_key(client: &Client, prefix: &str, text: &str) -> String {
    eventually(&format!("{text} below {prefix}"), || async {
        let kvs = client.range(prefix_request(prefix)).await.map_err(|status| status.to_string())?.kvs;
        let found = kvs.iter().find(|kv| String::from_utf8_lossy(&kv.value).contains(text));
        found.map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).ok_or_else(|| format!("{kvs:?}"))
    })
    .await
}

/// Starts a worker, which may run as long as its scenario.
pub(crate) fn start(worker: Cli) -> Background {
    worker.timeout(SCENARIO_TIMEOUT).spawn()
}

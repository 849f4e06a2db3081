//! Clusters whose data is to be damaged, and the checks of what is left.

use std::collections::BTreeMap;
use std::path::PathBuf;

use base::{ClusterVersion, Prng};

use crate::support::cli::Cli;
use crate::support::client::{prefix_request, put, swap_request};
use crate::support::cluster::Cluster;
use crate::support::commands::restore_words;
use crate::support::damage::limit_address_space;
use crate::support::metrics::{metrics, wait_log_compacted};
use crate::support::releases::{prepare_with_release, start_with_release};
use crate::support::scenario::{eventually, random_value};
use crate::support::versions::{wait_for_format, wait_for_last_format};

pub(crate) const REPAIRED: &str = "the damaged data is repaired";
/// A cache that is too small for the values, so that reads reach the files.
pub(crate) const SMALL_CACHE: [&str; 2] = ["--cache-bytes", "65536"];

/// The keys that begin with `k`, with their values.
pub(crate) type Pairs = BTreeMap<String, Vec<u8>>;

/// The first segment chooses the partition.
pub(crate) fn key(number: usize) -> String {
    format!("k{number:04}/x")
}

/// Writes random values to these keys.
pub(crate) async fn fill(cluster: &Cluster, keys: impl Iterator<Item = usize>, bytes: u64, prng: &mut Prng) -> Pairs {
    let pairs: Pairs = keys.map(|number| (key(number), random_value(prng, bytes))).collect();
    let client = cluster.client(cluster.running()[0]);
    for (key, value) in &pairs {
        put(&client, key, value.clone()).await;
    }
    pairs
}

/// A cluster with a small cache and a limited address space, at the last cluster version.
pub(crate) async fn started(size: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(size, &[&SMALL_CACHE, flags].concat());
    limit_address_space(&mut cluster);
    for at in 0..size {
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    wait_for_last_format(&cluster).await;
    cluster
}

/// A cluster whose keys are in its tables alone, like those of any whose log has been compacted.
pub(crate) async fn restored(size: usize, flags: &[&str], count: usize, prng: &mut Prng) -> (Cluster, Pairs) {
    restored_by(ClusterVersion::LATEST, size, flags, count, prng).await
}

/// Like [`restored`], with members of any release.
pub(crate) async fn restored_by(
    release: ClusterVersion,
    size: usize,
    flags: &[&str],
    count: usize,
    prng: &mut Prng,
) -> (Cluster, Pairs) {
    let source = start_with_release(release, 1, &["--partitions", "1"]).await;
    let pairs = fill(&source, 0..count, 2000, prng).await;
    let file = source.nodes[0].log.with_extension("snap");
    let file = file.to_str().expect("UTF-8");
    source.succeeds(0, &["snapshot", "save", file]).await;
    let mut cluster = prepare_with_release(release, size, &[&SMALL_CACHE, flags].concat());
    limit_address_space(&mut cluster);
    for at in 0..size {
        let words = restore_words(file, &cluster.nodes[at]);
        let restore = match &cluster.nodes[at].program {
            Some(program) => Cli::program(program).args(words),
            None => Cli::new(words),
        };
        restore.succeeds();
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    wait_for_format(&cluster, release).await;
    flush_all(&cluster).await;
    (cluster, pairs)
}

pub(crate) fn engine(cluster: &Cluster, at: usize) -> PathBuf {
    cluster.nodes[at].data_dir.join("engine")
}

/// The directory in which a member will receive its next snapshot.
pub(crate) fn next_tree(cluster: &Cluster, at: usize) -> PathBuf {
    let entries = std::fs::read_dir(engine(cluster, at)).expect("an engine");
    let numbers = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u64>().ok());
    engine(cluster, at).join(format!("{:08}", numbers.max().expect("a tree") + 1))
}

/// Writes everything that is committed to a member's tables.
pub(crate) async fn flush(cluster: &Cluster, at: usize) {
    cluster.succeeds(at, &["get", "--prefix", "", "--count-only", "--write-out=fields"]).await;
    cluster.succeeds(at, &["defrag"]).await;
}

pub(crate) async fn flush_all(cluster: &Cluster) {
    for at in cluster.running() {
        flush(cluster, at).await;
    }
}

/// Makes the leader release the head of its log, without changing any key.
pub(crate) async fn compact_log(cluster: &Cluster, leader: usize) {
    let client = cluster.client(leader);
    for _ in 0..80 {
        client.txn(swap_request("absent", 1, vec![0; 1_400_000])).await.expect("a failed comparison");
    }
    flush(cluster, leader).await;
    wait_log_compacted(cluster, leader).await;
}

pub(crate) async fn read_all(cluster: &Cluster, at: usize) -> Result<Pairs, String> {
    let found = cluster.client(at).range(prefix_request("k")).await.map_err(|status| status.to_string())?;
    Ok(found.kvs.iter().map(|pair| (String::from_utf8_lossy(&pair.key).into_owned(), pair.value.to_vec())).collect())
}

/// Waits until a member responds to a list, which must have exactly these pairs.
pub(crate) async fn has_all(cluster: &Cluster, at: usize, expected: &Pairs) {
    let found = eventually("the keys", || read_all(cluster, at)).await;
    let wrong = expected.keys().chain(found.keys()).find(|key| found.get(*key) != expected.get(*key));
    assert_eq!(wrong, None, "node {at} has {} of {} keys", found.len(), expected.len());
}

/// Waits until a member has finished so many repairs, and has no damage left.
pub(crate) async fn wait_for_repairs(cluster: &Cluster, at: usize, repairs: usize) {
    eventually("the repair", || async {
        let count = cluster.output(at).matches(REPAIRED).count();
        if count >= repairs { Ok(()) } else { Err(format!("{count} repairs")) }
    })
    .await;
    assert!(!cluster.nodes[at].data_dir.join("damaged").exists());
    let scrub = || async {
        let ran = cluster.command(at, &["scrub"]).await;
        if ran.out.contains("no damage") { Ok(()) } else { Err(format!("{ran:?}")) }
    };
    eventually("a clean scrub", scrub).await;
}

/// Waits until the status of a member has this error.
pub(crate) async fn has_error(cluster: &Cluster, at: usize, expected: &str) {
    eventually(expected, || async {
        let errors = cluster.client(at).status().await.map_err(|status| status.to_string())?.errors.concat();
        if errors.contains(expected) { Ok(()) } else { Err(errors) }
    })
    .await;
}

/// Waits until a member reports its damage with these words.
pub(crate) async fn reports(cluster: &Cluster, at: usize, expected: &str) {
    has_error(cluster, at, expected).await;
    assert_eq!(metrics(cluster, at).await.sum("sinew_data_damaged"), 1.0);
}

/// Stops a member cleanly.
pub(crate) async fn stop(cluster: &mut Cluster, at: usize) {
    cluster.terminate(at);
    assert!(cluster.wait_exit(at).await.success());
}

/// The command that recovers a cluster from all its directories.
pub(crate) fn recover_words<'a>(cluster: &'a Cluster, flags: &[&'a str]) -> Vec<&'a str> {
    let directories = cluster.nodes.iter().map(|node| node.data_dir.to_str().expect("UTF-8"));
    ["recover"].into_iter().chain(directories).chain(flags.iter().copied()).collect()
}

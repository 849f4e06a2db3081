//! Damages each block of each file of a small member in turn. The member is repaired, or its advice works, and it never
//! returns a wrong value.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::Prng;
use test_machine::BadDisk;

use crate::support::client::get_request;
use crate::support::cluster::{Cluster, peer_url};
use crate::support::damage::{BLOCK, files, invert, limit_address_space, limited, written};
use crate::support::files::copy;
use crate::support::members::renew;
use crate::support::repairs::{
    Pairs, fill, flush_all, has_all, key, read_all, recover_words, restored, stop, wait_for_repairs,
};
use crate::support::scenario::{TIMEOUT, eventually, run, say, seed};

const KEYS: usize = 24;
/// The most keys that one block of a table has.
const BLOCK_KEYS: usize = 10;

/// One byte of a file, which is flipped or cannot be read.
#[derive(Debug)]
struct Case {
    file: PathBuf,
    offset: u64,
    is_unreadable: bool,
}

impl Case {
    fn is_in(&self, directories: &[&str]) -> bool {
        self.file.iter().any(|part| directories.iter().any(|directory| part == *directory))
    }
}

fn image_of(data_dir: &Path) -> PathBuf {
    data_dir.with_extension("image")
}

/// A stopped cluster with replaced and deleted keys, a large value, a lease, and writes that are only in the log.
async fn prepare(size: usize, partitions: &str, prng: &mut Prng) -> (Cluster, Pairs) {
    let flags = ["--partitions", partitions, "--election-timeout", "500", "--heartbeat-interval", "50"];
    let (mut cluster, mut pairs) = restored(size, &flags, KEYS, prng).await;
    pairs.extend(fill(&cluster, (0..KEYS).step_by(3), 2000, prng).await);
    pairs.extend(fill(&cluster, KEYS..KEYS + 1, 140_000, prng).await);
    cluster.succeeds(0, &["lease", "grant", "100000"]).await;
    for (deleted, is_flushed) in [(1, true), (2, false)] {
        cluster.client(0).delete(&key(deleted)).await.expect("a delete");
        pairs.remove(&key(deleted));
        if is_flushed {
            flush_all(&cluster).await;
        }
    }
    pairs.extend(fill(&cluster, 10..12, 2000, prng).await);
    has_all(&cluster, size - 1, &pairs).await;
    for at in (0..size).rev() {
        stop(&mut cluster, at).await;
    }
    cluster.nodes.iter().for_each(|node| copy(&node.data_dir, &image_of(&node.data_dir)));
    (cluster, pairs)
}

/// Both kinds of damage in every block that has been written.
fn cases(data_dir: &Path, prng: &mut Prng) -> Vec<Case> {
    let mut cases = Vec::new();
    for file in files(data_dir) {
        let end = written(&file);
        for (start, is_unreadable) in (0..end).step_by(BLOCK as usize).flat_map(|start| [(start, false), (start, true)])
        {
            cases.push(Case { file: file.clone(), offset: start + prng.below(BLOCK.min(end - start)), is_unreadable });
        }
    }
    cases
}

/// Keeps a sample of so many cases for each directory.
fn take_sample(cases: &mut Vec<Case>, count: usize, prng: &mut Prng) {
    let mut all = std::mem::take(cases);
    while !all.is_empty() {
        let case = all.swap_remove(prng.below(all.len() as u64) as usize);
        if cases.iter().filter(|taken| taken.file.parent() == case.file.parent()).count() < count {
            cases.push(case);
        }
    }
}

/// Runs `check` for the cases of the last member that `is_wanted` accepts, each as a scenario of its own. It returns
/// whether the member was harmed.
fn for_each_case(
    (size, partitions): (usize, &str),
    (sample, scenario): (Option<usize>, u64),
    is_wanted: fn(&Case) -> bool,
    check: impl AsyncFn(&mut Cluster, &Pairs, &Case, &BadDisk) -> bool,
) {
    let (Some(disk), prng, mut prepared) = (BadDisk::new(), &mut seed(scenario), None) else { return };
    run(async { prepared = Some(prepare(size, partitions, prng).await) });
    let Some((mut cluster, pairs)) = prepared else { return };
    let (mut cases, flags) = (cases(&cluster.nodes[size - 1].data_dir, prng), cluster.nodes[size - 1].flags.clone());
    cases.retain(is_wanted);
    sample.into_iter().for_each(|count| take_sample(&mut cases, count, prng));
    let mut harmed = 0;
    for case in &cases {
        apply(&mut cluster, case, &disk);
        cluster.nodes[size - 1].flags.clone_from(&flags);
        run(async { harmed += usize::from(check(&mut cluster, &pairs, case, &disk).await) });
    }
    say(&format!("{} cases, of which {harmed} needed an operator or lost data", cases.len()));
}

/// Puts the images back, and damages one.
fn apply(cluster: &mut Cluster, case: &Case, disk: &BadDisk) {
    cluster.running().into_iter().for_each(|at| cluster.kill(at));
    for node in &cluster.nodes {
        fs::remove_dir_all(&node.data_dir).expect("a data directory");
        copy(&image_of(&node.data_dir), &node.data_dir);
        fs::write(&node.log, format!("{case:?}\n")).expect("a log");
    }
    match case.is_unreadable {
        true => disk.fail_reads(&case.file, case.offset..case.offset + 1),
        false => drop(invert(&case.file, case.offset, 1)),
    }
}

/// Reads every key from the last member until a scrub finds no damage. Returns false if the member exits instead.
async fn heals(cluster: &mut Cluster, pairs: &Pairs, case: &Case) -> bool {
    let (at, until) = (cluster.nodes.len() - 1, Instant::now() + TIMEOUT);
    while cluster.exited(at).is_none() {
        let client = cluster.client(at).with_timeout(Duration::from_secs(1));
        for key in (0..=KEYS).map(key) {
            let Ok(found) = client.range(get_request(&key)).await else { break };
            assert!(
                found.kvs.first().map(|pair| &pair.value[..]) == pairs.get(&key).map(|it| &it[..]),
                "{key}: {case:?}"
            );
        }
        let scrub = cluster.command(at, &["scrub", "--dial-timeout=200ms"]).await;
        if scrub.code == Some(0) {
            return true;
        }
        assert!(Instant::now() < until, "{case:?}: {scrub:?}");
    }
    false
}

async fn repair_or_replace(cluster: &mut Cluster, pairs: &Pairs, case: &Case, disk: &BadDisk) -> bool {
    (0..2).for_each(|at| cluster.restart(at));
    disk.start(|| cluster.restart(2));
    let is_healed = heals(cluster, pairs, case).await;
    if !is_healed {
        let output = cluster.output(2);
        assert!(!case.is_in(&["engine"]), "the member has exited: {output}");
        let name = case.file.file_name().expect("a name").to_string_lossy();
        let advice = output.lines().last().expect("a message");
        assert!(advice.contains(&*name), "{output}");
        if advice.contains("remove only this file") {
            fs::remove_file(&case.file).expect("the file");
            cluster.restart(2);
        } else {
            assert!(advice.contains("empty data directory"), "{output}");
            replace(cluster).await;
        }
    }
    has_all(cluster, 2, pairs).await;
    !is_healed
}

async fn replace(cluster: &mut Cluster) {
    let (client, url) = (cluster.client(0), peer_url(cluster, 2));
    let members = eventually("the members", || async { client.members().await.map_err(|it| it.to_string()) }).await;
    let id = members.members.iter().find(|member| member.peer_urls == [url.clone()]).expect("the member").id;
    eventually("the removal", || async { client.remove(id).await.map_err(|it| it.to_string()) }).await;
    let added =
        eventually("the addition", || async { client.add(&url, false).await.map_err(|it| it.to_string()) }).await;
    renew(cluster, 2, &added);
    cluster.restart(2);
}

fn has_data(case: &Case) -> bool {
    case.is_in(&["engine", "wal"])
}

/// Recovers a single member.
async fn recover(cluster: &mut Cluster, pairs: &Pairs, case: &Case, disk: &BadDisk) -> bool {
    let mut report = String::new();
    disk.start(|| {
        let first = limited(&recover_words(cluster, &[])).run();
        if !first.status.success() {
            assert!(first.output.contains("--allow-missing-data"), "{case:?}: {}", first.output);
            report = limited(&recover_words(cluster, &["--allow-missing-data"])).succeeds();
        }
    });
    cluster.restart(0);
    let found = eventually("the keys", || read_all(cluster, 0)).await;
    let differing = pairs.keys().chain(found.keys()).filter(|key| found.get(*key) != pairs.get(*key));
    // Without its last entries, the data is that of an earlier time, and the report says so.
    let is_earlier = |key: &&String| report.contains(" log") && [2, 10, 11].map(self::key).contains(key);
    let lost: Vec<_> = differing.filter(|key| !is_earlier(key)).collect();
    assert!(lost.iter().all(|key| !found.contains_key(*key)), "{case:?}: wrong values among {lost:?}: {report}");
    assert!(lost.is_empty() || report.contains("keys ") && lost.len() <= BLOCK_KEYS, "{case:?}: {lost:?}: {report}");
    assert!(lost.is_empty() || case.is_in(&["tables", "large"]), "{case:?}: {lost:?}: {report}");
    !report.is_empty()
}

/// Flips the highest bit of the number of sections in each table.
fn damage_section_counts(data_dir: &Path) {
    for table in files(data_dir).into_iter().filter(|file| file.iter().any(|part| part == "tables")) {
        let mut bytes = fs::read(&table).expect("a table");
        let contents = bytes.windows(4).rposition(|window| window == b"TOC!").expect("a table of contents");
        bytes[contents + 7] ^= 0x80;
        fs::write(&table, bytes).expect("a table");
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_huge_number_of_sections_in_a_table_is_repaired() {
        run(async {
            let mut cluster = Cluster::prepare(3, &["--partitions=1"]);
            limit_address_space(&mut cluster);
            for at in 0..3 {
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            let pairs = fill(&cluster, 0..KEYS, 2000, &mut seed(857)).await;
            flush_all(&cluster).await;
            stop(&mut cluster, 2).await;
            damage_section_counts(&cluster.nodes[2].data_dir);
            cluster.restart(2);
            cluster.wait_ready().await;
            wait_for_repairs(&cluster, 2, 1).await;
            has_all(&cluster, 2, &pairs).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_huge_number_of_sections_in_a_table_is_recovered() {
        run(async {
            let mut cluster = Cluster::start_with(1, &["--partitions=1"]).await;
            let pairs = fill(&cluster, 0..KEYS, 2000, &mut seed(858)).await;
            flush_all(&cluster).await;
            stop(&mut cluster, 0).await;
            damage_section_counts(&cluster.nodes[0].data_dir);
            limited(&recover_words(&cluster, &[])).succeeds();
            cluster.restart(0);
            has_all(&cluster, 0, &pairs).await;
        });
    }

    /// The index, the filter and the properties share the last block of a small table.
    #[test]
    #[ignore = "slow"]
    fn no_damage_at_the_end_of_a_table_fails_a_start() {
        run(async {
            let (mut cluster, _) = prepare(3, "1", &mut seed(856)).await;
            let data_dir = cluster.nodes[2].data_dir.clone();
            let tables = files(&data_dir).into_iter().filter(|file| file.iter().any(|part| part == "tables"));
            let table = tables.max_by_key(|table| written(table)).expect("a table");
            let end = written(&table);
            for offset in (end - 2400..end).step_by(60) {
                fs::remove_dir_all(&data_dir).expect("a data directory");
                copy(&image_of(&data_dir), &data_dir);
                invert(&table, offset, 1);
                cluster.restart(2);
                while cluster.client(2).status().await.is_err() {
                    assert_eq!(cluster.exited(2), None, "byte {offset} of {end}");
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                cluster.kill(2);
            }
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn damage_in_every_block_is_repaired() {
        for_each_case((3, "2"), (None, 853), |_| true, repair_or_replace);
    }

    #[test]
    #[ignore = "soak"]
    fn damage_in_every_block_is_recovered() {
        for_each_case((1, "1"), (None, 854), has_data, recover);
        for_each_case((1, "2"), (None, 855), has_data, recover);
    }

    #[test]
    #[ignore = "soak"]
    fn damage_in_some_blocks_is_repaired() {
        for_each_case((3, "2"), (Some(2), 851), |_| true, repair_or_replace);
    }

    #[test]
    #[ignore = "soak"]
    fn damage_in_some_blocks_is_recovered() {
        for_each_case((1, "1"), (Some(4), 852), has_data, recover);
    }
}

//! A cluster keeps its partitions and rules across an election, a restore and a recovery, and its revisions neither
//! decrease nor jump far.

use api::etcdserverpb::TxnRequest;
use serde_json::{Value, json};

use crate::support::cli::Cli;
use crate::support::client::{prefix_request, put_op, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{done, done_at, restore_words};
use crate::support::environment::{binary, has_partitions};
use crate::support::scenario::{run, skip};

const FLAGS: [&str; 4] = ["--partitions", "4", "--partition-rule", "users/=keys"];
/// What one election may add to the revision.
const GAP: i64 = 65_536;
const KEYS: usize = 12;

fn keys() -> Vec<String> {
    (0..KEYS).flat_map(|number| [format!("users/{number}"), format!("events/{number}")]).collect()
}

/// The partition of each key.
fn places(cluster: &Cluster) -> Vec<Value> {
    let keys = keys();
    let words: Vec<_> =
        ["partition", "show", "-w", "json"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let shown: Vec<Value> = serde_json::from_str(&done_at(cluster, &words)).expect("a list in JSON");
    shown.iter().map(|key| key["partition"].clone()).collect()
}

/// Writes all keys; returns the revision.
async fn write(cluster: &Cluster) -> i64 {
    let puts = TxnRequest { success: keys().iter().map(|key| put_op(key, "v")).collect(), ..TxnRequest::default() };
    revision(cluster.client(0).txn(puts).await.expect("a transaction").header.as_ref())
}

/// The new cluster has the keys in these partitions, starts above `seen`, and accepts writes and another rule.
async fn check(cluster: &mut Cluster, expected: &[Value], seen: i64) {
    cluster.restart(0);
    cluster.wait_ready().await;
    assert_eq!(places(cluster), expected);
    let found = cluster.client(0).range(prefix_request("events/")).await.expect("a range");
    assert_eq!(found.kvs.len(), KEYS);
    done_at(cluster, &["partition", "rule", "add", "later/=keys"]);
    let written = write(cluster).await;
    assert!(written > seen, "revision {written} after {seen}");
}

#[test]
fn rules_and_revisions_survive_a_recovery() {
    run(async {
        let mut old = Cluster::start_with(1, &FLAGS).await;
        done_at(&old, &["partition", "rule", "add", "events/=keys"]);
        let (seen, expected) = (write(&old).await, places(&old));
        old.kill(0);
        done(&["recover", old.nodes[0].data_dir.to_str().expect("a path in UTF-8"), "--bump-revision", "0"]);
        check(&mut old, &expected, seen.max(GAP)).await;
    });
}

#[test]
fn the_gap_at_an_election_does_not_grow_with_the_number_of_leases() {
    run(async {
        // A single member reaches the latest cluster level as soon as it leads.
        let mut cluster = Cluster::start_with(1, &FLAGS).await;
        let mut before = write(&cluster).await;
        for _ in 0..2 {
            for _ in 0..40 {
                cluster.client(0).grant(600).await.expect("a lease");
            }
            cluster.kill(0);
            cluster.restart(0);
            cluster.wait_ready().await;
            let after = write(&cluster).await;
            assert!((before + 1..before + 10 * GAP).contains(&after), "revision {after} after {before}");
            before = after;
        }
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn partitions_rules_and_revisions_survive_a_restore() {
        if has_partitions() {
            return skip("it starts members without partition flags");
        }
        run(async {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let file = folder.path().join("backup.snap").to_str().expect("a path in UTF-8").to_owned();
            let old = Cluster::start_with(1, &FLAGS).await;
            done_at(&old, &["partition", "rule", "add", "events/=keys"]);
            let (seen, expected) = (write(&old).await, places(&old));
            done_at(&old, &["snapshot", "save", &file]);
            let status: Value =
                serde_json::from_str(&done(&["snapshot", "status", &file, "-w", "json"])).expect("JSON");
            assert_eq!((&status["partitions"], &status["rules"]), (&json!(4), &json!(["events/=keys", "users/=keys"])));
            let status = done(&["snapshot", "status", &file]);
            assert!(status.trim_end().ends_with(", 4, events/=keys users/=keys"), "{status}");

            // As the manual says: restore without flags for partitions, then start with the flags of the old member.
            let mut new = Cluster::prepare(1, &[]);
            let restored = done(&[&restore_words(&file, &new.nodes[0])[..], &["--bump-revision", "0"]].concat());
            assert!(restored.contains("4 partitions with the rules events/=keys, users/=keys"), "{restored}");
            new.nodes[0].flags.extend(FLAGS.map(str::to_owned));
            // Even without a margin it starts above all that the old clock could give out at the time.
            check(&mut new, &expected, seen.max(GAP)).await;

            // From a pipe, as after decompression.
            let mut piped = Cluster::prepare(1, &[]);
            let ended = Cli::program("sh")
                .args(["-c", r#"cat "$0" | "$@""#, file.as_str()])
                .arg(binary())
                .args(restore_words("/dev/stdin", &piped.nodes[0]))
                .run();
            assert!(ended.status.success(), "{}", ended.output);
            check(&mut piped, &expected, seen).await;
        });
    }
}

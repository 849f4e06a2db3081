//! Damage that no member can repair: nothing readable is given up, and `sinew recover` salvages the rest.

use std::fs;
use std::time::Duration;

use tonic::Code;

use crate::support::cluster::Cluster;
use crate::support::damage::{files, find, flip, invert, limited};
use crate::support::repairs::{
    Pairs, engine, fill, flush, flush_all, has_all, key, read_all, recover_words, reports, restored, started, stop,
};
use crate::support::scenario::{eventually, run, seed};

const KEYS: usize = 120;
/// The key that is damaged on each of three members.
const DAMAGED: [usize; 3] = [20, 60, 100];
const LAST_COPY: &str = "no other running member has an intact and current copy";

async fn damaged_everywhere(scenario: u64) -> (Cluster, Pairs) {
    let (cluster, pairs) = restored(3, &["--partitions", "1"], KEYS, &mut seed(scenario)).await;
    (0..3).for_each(|at| flip(&engine(&cluster, at), &pairs[&key(DAMAGED[at])]));
    (cluster, pairs)
}

/// Recovers the first member from all directories, and checks that the others stay as they are.
async fn recover(cluster: &mut Cluster, flags: &[&str]) -> String {
    cluster.running().into_iter().for_each(|at| cluster.kill(at));
    let contents = |cluster: &Cluster| -> Vec<_> {
        let paths = cluster.nodes[1..].iter().flat_map(|node| files(&node.data_dir));
        paths.filter(|path| !path.ends_with("reserve")).map(|path| (fs::read(&path).expect("a file"), path)).collect()
    };
    let before = contents(cluster);
    let report = limited(&recover_words(cluster, flags)).succeeds();
    assert!(contents(cluster) == before, "an input has changed");
    cluster.restart(0);
    cluster.wait_ready().await;
    report
}

/// Checks that a member returns all keys but those of one block, and returns their number.
async fn check_readable(cluster: &Cluster, at: usize, pairs: &Pairs) -> usize {
    let client = cluster.client(at);
    let mut readable = 0;
    for (key, value) in pairs {
        if let Ok(found) = client.get(key).await {
            assert!(found.kvs[0].value == value, "{key}");
            readable += 1;
        }
    }
    assert!((KEYS - 10..KEYS).contains(&readable), "{readable} keys");
    readable
}

#[test]
fn a_single_member_loses_only_the_damaged_block_and_never_shows_an_older_value() {
    run(async {
        let (mut cluster, mut pairs) = restored(1, &["--partitions", "1"], KEYS, &mut seed(825)).await;
        pairs.extend(fill(&cluster, 40..80, 2000, &mut seed(826)).await);
        cluster.succeeds(0, &["defrag"]).await;
        // The restart empties the caches.
        stop(&mut cluster, 0).await;
        cluster.restart(0);
        cluster.wait_ready().await;
        flip(&engine(&cluster, 0), &pairs[&key(60)]);
        // This put meets the damage and stays in the log, unless the member has already found that.
        let blocked = cluster.client(0).with_timeout(Duration::from_secs(2)).put(&key(60), "new").await;
        let is_in_log = blocked.expect_err("damage").code() != Code::FailedPrecondition;
        reports(&cluster, 0, "no other member has a copy").await;
        stop(&mut cluster, 0).await;

        let refusal = limited(&recover_words(&cluster, &[])).run().output;
        assert!(refusal.contains("keys after \"k005") && refusal.contains("--allow-missing-data"), "{refusal}");
        assert!(recover(&mut cluster, &["--allow-missing-data"]).await.contains("MISSING"));
        pairs.insert(key(60), b"new".to_vec());
        let found = eventually("the keys", || read_all(&cluster, 0)).await;
        assert!(found.iter().all(|(key, value)| pairs[key] == *value));
        assert_eq!(found.contains_key(&key(60)), is_in_log);
        assert!(found.len() >= KEYS - 10, "{} keys", found.len());
    });
}

#[test]
fn the_only_replica_of_a_partition_is_kept() {
    run(async {
        let flags = ["--partitions", "8", "--replication-factor", "1"];
        let (mut cluster, pairs) = restored(3, &flags, KEYS, &mut seed(827)).await;
        let value = &pairs[&key(60)];
        let holder = (0..3).find(|at| !find(&engine(&cluster, *at), value).is_empty()).expect("a holder");
        flip(&engine(&cluster, holder), value);
        assert_eq!(cluster.command(holder, &["scrub"]).await.code, Some(1));
        reports(&cluster, holder, "no other member has a copy of partition").await;
        let client = cluster.client(holder);
        let mut written = 0;
        for number in 0..40 {
            written += usize::from(client.put(&format!("other{number}/x"), "v").await.is_ok());
        }
        assert!(written >= 20, "the other partitions accept writes, but only {written} succeeded");
        cluster.command(holder, &["defrag"]).await;

        let readable = check_readable(&cluster, holder, &pairs).await;
        assert!(cluster.exited(holder).is_none() && !cluster.nodes[holder].data_dir.join("damaged").exists());

        cluster.running().into_iter().for_each(|at| cluster.kill(at));
        limited(&recover_words(&cluster, &[])).fails(1, "partition ");
        recover(&mut cluster, &["--allow-missing-data"]).await;
        let found = eventually("the keys", || read_all(&cluster, 0)).await;
        assert!(found.len() >= readable && found.iter().all(|(key, value)| pairs[key] == *value));
    });
}

#[test]
fn a_member_that_has_flushed_earlier_than_the_others_fills_their_gap() {
    run(async {
        let (mut cluster, mut pairs) = restored(3, &["--partitions", "1"], KEYS, &mut seed(828)).await;
        let old = pairs.clone();
        pairs.extend(fill(&cluster, 20..21, 100, &mut seed(829)).await);
        has_all(&cluster, 0, &pairs).await;
        cluster.kill(0);
        cluster.wait_ready().await;
        flush_all(&cluster).await;
        for at in 1..3 {
            cluster.kill(at);
            flip(&engine(&cluster, at), &old[&key(60)]);
        }
        // Its log cannot be replayed without this key.
        flip(&engine(&cluster, 0), &old[&key(20)]);
        recover(&mut cluster, &[]).await;
        has_all(&cluster, 0, &pairs).await;
    });
}

#[test]
fn tables_without_their_list_are_used_only_with_the_flag_and_never_bring_a_deleted_key_back() {
    run(async {
        let (mut cluster, mut pairs) = restored(1, &["--partitions", "1"], KEYS, &mut seed(830)).await;
        let (obsolete, _) = find(&engine(&cluster, 0), &pairs[&key(60)]).remove(0);
        let obsolete_bytes = fs::read(&obsolete).expect("a table");
        cluster.client(0).delete(&key(60)).await.expect("a delete");
        pairs.remove(&key(60));
        flush(&cluster, 0).await;
        // The start removes the tables that were replaced.
        stop(&mut cluster, 0).await;
        cluster.restart(0);
        cluster.wait_ready().await;
        pairs.extend(fill(&cluster, 10..20, 100, &mut seed(831)).await);
        cluster.kill(0);
        invert(&obsolete.parent().expect("the tables").with_file_name("current"), 10, 1);

        fs::write(&obsolete, obsolete_bytes).expect("a table");
        limited(&recover_words(&cluster, &["--allow-missing-data"])).fails(1, "no engine can be salvaged");
        fs::remove_file(&obsolete).expect("a table");
        limited(&recover_words(&cluster, &[])).fails(1, "values may be outdated");
        recover(&mut cluster, &["--allow-missing-data"]).await;
        has_all(&cluster, 0, &pairs).await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_start_that_meets_damage_keeps_the_only_replica_of_another_partition() {
        run(async {
            let prng = &mut seed(832);
            let mut cluster = started(3, &["--partitions", "4", "--replication-factor", "1"]).await;
            let pairs = fill(&cluster, 0..KEYS, 2000, prng).await;
            // A start loads all roles. These fill several blocks of group 0.
            let mut letter = || char::from(b'a' + prng.below(26) as u8);
            let prefixes: Vec<String> = (0..5).map(|_| (0..5000).map(|_| letter()).collect()).collect();
            for (number, prefix) in prefixes.iter().enumerate() {
                let role = format!("role{number}");
                cluster.succeeds(0, &["role", "add", &role]).await;
                cluster.succeeds(0, &["role", "grant-permission", &role, "read", prefix]).await;
            }
            flush_all(&cluster).await;
            let value = &pairs[&key(60)];
            let holder = (0..3).find(|at| !find(&engine(&cluster, *at), value).is_empty()).expect("a holder");
            stop(&mut cluster, holder).await;
            flip(&engine(&cluster, holder), value);
            flip(&engine(&cluster, holder), prefixes[2].as_bytes());
            cluster.restart(holder);

            eventually("the repair of group 0", || async {
                let ran = cluster.command(holder, &["role", "get", "role2"]).await;
                if ran.code == Some(0) { Ok(()) } else { Err(format!("{ran:?}")) }
            })
            .await;
            reports(&cluster, holder, "no other member has a copy of partition").await;
            check_readable(&cluster, holder, &pairs).await;
            assert!(cluster.nodes[holder].data_dir.join("damaged").exists(), "a partition has no intact copy");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn writes_that_meet_damage_on_every_member_are_recovered() {
        run(async {
            let (mut cluster, mut pairs) = damaged_everywhere(822).await;
            let client = cluster.client(cluster.leader().await).with_timeout(Duration::from_secs(2));
            let keys = DAMAGED.map(key);
            let results = futures_util::future::join_all(keys.iter().map(|key| client.put(key, "new"))).await;
            for at in 0..3 {
                reports(&cluster, at, LAST_COPY).await;
            }
            recover(&mut cluster, &[]).await;
            let found = eventually("the keys", || read_all(&cluster, 0)).await;
            for (key, result) in keys.into_iter().zip(results) {
                let is_refused = result.as_ref().is_err_and(|status| status.code() == Code::FailedPrecondition);
                if result.is_ok() || !is_refused && found[&key] == b"new" {
                    pairs.insert(key, b"new".to_vec());
                }
            }
            assert!(found == pairs);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn three_damaged_members_keep_serving_every_key_and_are_recovered_together() {
        run(async {
            let (mut cluster, pairs) = damaged_everywhere(821).await;
            assert_eq!(cluster.client(0).get(&key(DAMAGED[0])).await.expect_err("damage").code(), Code::Unavailable);
            // The others find their own damage when they verify their copies for this member.
            for at in 0..3 {
                reports(&cluster, at, LAST_COPY).await;
                assert!(!cluster.nodes[at].data_dir.join("damaged").exists());
            }
            let clients = cluster.clients();
            for (key, value) in &pairs {
                let found = futures_util::future::join_all(clients.iter().map(|client| client.get(key))).await;
                let values: Vec<_> = found.into_iter().flatten().map(|found| found.kvs[0].value.clone()).collect();
                assert!(values.len() >= 2 && values.iter().all(|found| found == value), "{key}");
            }
            let refusal = cluster.client(0).put("new", "v").await.expect_err("no member could apply every write");
            assert!(
                refusal.code() == Code::FailedPrecondition && refusal.message().contains("sinew recover"),
                "{refusal}"
            );
            let status = cluster.command(0, &["status"]).await;
            assert!(
                status.out.contains("stored data is damaged") && status.out.contains("sinew recover"),
                "{status:?}"
            );
            assert!(status.code == Some(1) && status.out.contains("Can still lose  none"), "{status:?}");

            cluster.running().into_iter().for_each(|at| cluster.kill(at));
            limited(&recover_words(&cluster, &[])[..2]).fails(1, &key(DAMAGED[0])[..4]);
            assert!(recover(&mut cluster, &[]).await.contains("No key is lost"));
            has_all(&cluster, 0, &pairs).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn engines_that_all_members_have_set_aside_are_explained_and_recovered() {
        run(async {
            let (mut cluster, mut pairs) = restored(3, &["--partitions", "1"], KEYS, &mut seed(823)).await;
            let old = pairs.clone();
            pairs.extend(fill(&cluster, (0..KEYS).step_by(20).map(|number| number + 1), 100, &mut seed(824)).await);
            cluster.client(0).delete(&key(DAMAGED[0])).await.expect("a delete");
            pairs.remove(&key(DAMAGED[0]));
            (0..3).for_each(|at| cluster.kill(at));
            for at in 0..3 {
                // This is how release 0.5 began every repair.
                flip(&engine(&cluster, at), &old[&key(DAMAGED[at])]);
                let damaged = cluster.nodes[at].data_dir.join("damaged");
                fs::create_dir(&damaged).expect("a directory");
                fs::rename(engine(&cluster, at), damaged.join("1")).expect("an engine");
                cluster.restart(at);
            }
            for at in 0..3 {
                reports(&cluster, at, "serves no clients").await;
            }
            let status = cluster.command(0, &["status"]).await;
            assert!(status.code == Some(1) && status.err.contains("sinew recover"), "{status:?}");
            recover(&mut cluster, &[]).await;
            has_all(&cluster, 0, &pairs).await;
        });
    }
}

//! Repairs during an upgrade, and those that release 0.5 has begun and cannot finish.

mod slow {
    use base::ClusterVersion;

    use crate::support::damage::flip;
    use crate::support::releases::start_as;
    use crate::support::repairs::{engine, has_all, key, reports, restored_by, wait_for_repairs};
    use crate::support::scenario::{run, seed};

    #[test]
    #[ignore = "slow"]
    fn the_member_of_release_0_6_with_the_last_copy_is_not_removed_and_repairs_the_others() {
        run(async {
            let flags = ["--partitions", "2", "--replication-factor", "3"];
            let (mut cluster, pairs) = restored_by(ClusterVersion::BASELINE, 3, &flags, 120, &mut seed(1086)).await;
            for at in 0..2 {
                start_as(&mut cluster, at, None).await;
            }
            let id = format!("{:x}", cluster.client(2).id().await);
            cluster.kill(2);
            for at in 0..2 {
                flip(&engine(&cluster, at), &pairs[&key(60)]);
            }
            for at in 0..2 {
                cluster.command(at, &["scrub"]).await;
                reports(&cluster, at, "no other running member has an intact and current copy").await;
            }
            let ran = cluster.command(0, &["member", "remove", &id]).await;
            assert!(ran.code == Some(1) && ran.err.contains("has damaged replicas"), "{ran:?}");

            cluster.restart(2);
            for at in 0..2 {
                wait_for_repairs(&cluster, at, 1).await;
                has_all(&cluster, at, &pairs).await;
            }
        });
    }
}

mod soak {
    use crate::support::commands::{done, refused};
    use crate::support::damage::flip;
    use crate::support::releases::FIFTH;
    use crate::support::repairs::{engine, fill, has_all, key, recover_words, restored_by};
    use crate::support::scenario::{eventually, run, seed};

    #[test]
    #[ignore = "soak"]
    fn engines_that_release_0_5_has_set_aside_on_all_members_are_recovered() {
        run(async {
            let prng = &mut seed(833);
            let flags = ["--partitions", "1"];
            let (mut cluster, mut pairs) = restored_by(FIFTH, 3, &flags, 120, prng).await;
            pairs.extend(fill(&cluster, 40..45, 100, prng).await);
            for (at, number) in [20, 60, 100].into_iter().enumerate() {
                cluster.kill(at);
                flip(&engine(&cluster, at), &pairs[&key(number)]);
            }
            for at in 0..3 {
                cluster.restart(at);
                let set_aside = cluster.nodes[at].data_dir.join("damaged/1");
                eventually("a compaction meets the damage", || async {
                    let ran = cluster.command(at, &["defrag"]).await;
                    if set_aside.exists() { Ok(()) } else { Err(format!("{ran:?}")) }
                })
                .await;
                cluster.kill(at);
            }

            refused(&recover_words(&cluster, &[])[..2], "keys after");
            assert!(done(&recover_words(&cluster, &[])).contains("No key is lost"));
            cluster.nodes[0].program = None;
            cluster.restart(0);
            has_all(&cluster, 0, &pairs).await;
        });
    }
}

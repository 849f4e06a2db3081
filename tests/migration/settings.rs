//! Limits and `partition auto`: a standby follows them, a switch carries them, and `verify` compares them.

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::commands::{apply, check, exits, restore_words};
use crate::support::migrate::{migrate, standby_of, start_follower, verify, write_and_await};
use crate::support::scenario::{eventually, run};

#[test]
fn a_standby_follows_the_settings_of_a_cluster_and_of_an_archive() {
    run(async {
        let (archive, source) = (TestArchive::in_directory(), Cluster::start_with(1, &["--partitions", "auto"]).await);
        let backup = archive.start(&source, "");
        backup.prints(RESTORABLE).await;
        let target = standby_of(&source, 1, &["--partitions", "auto"]).await;
        let follower = start_follower(&migrate(&source, &target), &[]);
        follower.prints("Caught up").await;
        put(&source.client(0), "app/1", "v").await;
        apply(&source, "partition auto --off; limit set closed --prefix app/ --reads-per-second 0").await;
        follower.prints("Copied the limit closed").await;
        follower.prints("Copied `partition auto --off`").await;
        drop(follower);

        // The check of the origin reads a key that the copied limit covers.
        let follower = start_follower(&format!("migrate --from {} {}", archive.url, endpoints(&target)), &[]);
        write_and_await(&source.client(0), &target.client(0), "k").await;
        apply(&source, "limit remove closed; limit set archived --prefix app/ --writes-per-second 0 --for 1h").await;
        follower.prints("Warning: the limit archived refuses writes").await;
        check(0, &verify(&source, &target), ", 1 limit\n").await;
    });
}

#[test]
fn partitions_that_were_chosen_for_the_target_are_kept_and_named() {
    run(async {
        let source = Cluster::start_with(1, &["--partitions", "2"]).await;
        let target = standby_of(&source, 1, &["--partitions", "auto"]).await;
        let kept = "in the target, --off in the source); the target keeps its own";
        check(0, &format!("{} --finish", migrate(&source, &target)), kept).await;
        check(0, &verify(&source, &target), "Note: `partition auto` differs (--split-bytes").await;
        check(0, &verify(&source, &target), "here, 2 partitions there)").await;
    });
}

#[test]
fn a_standby_from_an_extracted_snapshot_gets_the_limits_that_were_archived_before_its_revision() {
    run(async {
        let (archive, source) = (TestArchive::in_directory(), Cluster::start(1).await);
        let backup = archive.start(&source, "");
        backup.prints(RESTORABLE).await;
        apply(&source, "limit set later --prefix app/ --writes-per-second 9").await;
        eventually("a segment with the limit", || async {
            let has_limit = (1..).zip(archive.objects("changes")).any(|(sequence, path)| {
                let stored = archive::Encoded(std::fs::read(path).unwrap_or_default().into()).decode(sequence);
                stored.is_ok_and(|stored| stored.segment.settings.is_some_and(|settings| !settings.limits.is_empty()))
            });
            has_limit.ok_or_else(String::new)
        })
        .await;
        put(&source.client(0), "k", "v").await;
        stop(backup).await;
        let mut target = Cluster::prepare(1, &[]);
        archive.check(0, "backup extract ARCHIVE s.snap", "").await;
        archive.check(0, &format!("{} --standby", restore_words("s.snap", &target.nodes[0]).join(" ")), "").await;
        target.restart(0);
        target.wait_ready().await;
        archive.check(0, &format!("migrate --from ARCHIVE --finish --force {}", endpoints(&target)), "").await;
        check(0, &format!("limit list {}", endpoints(&target)), "later").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_switch_carries_the_settings_and_verify_compares_them() {
        run(async {
            let source = Cluster::start_with(1, &["--partitions", "1"]).await;
            apply(&source, "limit set freeze --prefix app/ --writes-per-second 0").await;
            apply(&source, "limit set changed --prefix a/ --reads-per-second 1").await;
            let target = standby_of(&source, 1, &["--partitions", "1"]).await;
            apply(&source, "limit remove freeze; limit set changed --prefix a/ --reads-per-second 2 --for 1h").await;
            apply(&source, "limit set events --prefix events/ --keys 1000; partition auto --split-rate 77").await;
            apply(&source, "user add gone --no-password; limit set orphan --client-user gone --reads-per-second 1")
                .await;
            apply(&source, "user delete gone; user add alice:old").await;
            let switch = format!("{} --finish --fence-source", migrate(&source, &target));
            let output = exits(0, &switch).await;
            put(&target.client(0), "app/1", "v").await;
            assert!(output.contains(r#"Removed the limit freeze (--prefix "app/" --writes-per-second 0)"#), "{output}");
            assert!(output.contains("Warning: the limit orphan is not copied"), "{output}");
            assert!(output.contains("Copied the users") && !output.contains("Downloading a snapshot"), "{output}");
            apply(&source, "limit remove orphan").await;
            apply(&target, "del app/1").await;
            check(
                0,
                &verify(&source, &target),
                ", 2 limits\nNot compared: older revisions; the remaining time of leases\n",
            )
            .await;

            // The target has taken over, so repeating the switch leaves its settings alone.
            apply(&target, "limit remove events; limit set changed --prefix a/ --reads-per-second 3").await;
            apply(&target, "partition auto --split-rate 78; user delete alice; user add alice:new").await;
            exits(0, &switch).await;
            let output = exits(4, &verify(&source, &target)).await;
            for expected in [
                "--reads-per-second 2 there), expiry (never here, earlier there)\n",
                "user \"alice\": different password (one here, another there)\n",
                "limit \"events\": only in the other store\n",
                "partition auto: different settings (--split-bytes 536870912 --split-rate 78 ",
            ] {
                assert!(output.contains(expected), "{expected}: {output}");
            }
        });
    }
}

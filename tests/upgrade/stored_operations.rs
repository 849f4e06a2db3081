//! The transactions, job and repair that release 0.5 left unfinished are completed, and its backups can be restored.
//!
//! README.md describes the data. It determines the partitions, whatever `SINEW_TEST_FLAGS` specifies. No check may
//! depend on the date.

use std::time::Duration;

use api::etcdserverpb::{RangeRequest, TxnRequest};
use base::ClusterVersion;

use crate::support::client::{get_request, put_op, revision};
use crate::support::jobs::{self, job};
use crate::support::library::connect;
use crate::support::scenario::{eventually, run};
use crate::support::stored::{
    Writes, all_pairs, check_leases, check_new_writes, check_ranges, check_restart, compare, end_sessions, open,
    prepare, restore_archive, start, versions, wait_for_recovery,
};
use crate::support::versions::wait_for_format;

const LEASE: (i64, &[&str]) = (4, &["leased-a/1", "leased-b/1", "leased-c/1", "leased-d/1"]);
/// The revision at which the clusters were compacted.
const FLOOR: i64 = 4;
/// A key in each of three partitions, and the range of that partition.
const RANGES: [(&str, &str); 3] =
    [("a/new", r#"below "leased-b/""#), ("m/new", r#"from "leased-b/" below "u/""#), ("z/new", r#"from "u/""#)];

#[test]
fn compressed_tables_and_open_transactions_of_release_0_5_open_whole() {
    run(async {
        // The list of writes includes those of the open transactions that must commit.
        let (mut cluster, writes) = open("0.5/cluster", 3).await;
        wait_for_recovery(&cluster).await;
        for client in cluster.clients() {
            writes.check_history(&client, FLOOR).await;
        }

        let locked = ["last", "a/3", "m/3", "z/3", "a/4", "m/4", "z/4"];
        let success = locked.map(|key| put_op(key, "new")).to_vec();
        let response = cluster.client(0).txn(TxnRequest { success, ..TxnRequest::default() }).await;
        let written = revision(response.expect("the locks are released").header.as_ref());
        assert!(written > writes.last_revision(), "revision {written}");
        check_new_writes(&mut cluster, &RANGES, LEASE, written).await;
        check_ranges(&cluster, &RANGES).await;
    });
}

#[test]
fn a_job_that_release_0_5_began_commits_each_task_once() {
    run(async {
        let mut cluster = prepare("0.5/job", 3);
        start(&mut cluster).await;
        let rollout = connect(&cluster.endpoints()).await.job("rollout");
        let before = rollout.progress().await.expect("the stored job");
        // On a slow machine, the claimed task may already have been taken back.
        assert_eq!((before.committed, before.initial + before.running + before.delayed), (4, 6), "{before:?}");
        let stored = versions(&cluster, "done/").await;
        assert_eq!(stored.len(), 4, "{stored:?}");
        end_sessions(&cluster.client(0)).await;

        let script = r#"echo "put done/$SINEW_TARGET later" > "$SINEW_CHANGES"; sed s/old/later/"#;
        let worker = jobs::start(job(&cluster, &["work", "rollout", "--update", "--", "sh", "-c", script]));
        worker.finishes("6 tasks committed, 0 runs failed").await;
        let end = rollout.wait().await.expect("the end of the job");
        assert_eq!((end.committed, end.repeated_after_loss, end.repeated_after_error), (10, 1, 0), "{end:?}");
        // The key of a session that ended during the restart would look like a lost write.
        end_sessions(&cluster.client(0)).await;
        check_restart(&mut cluster).await;

        let mut targets = Vec::new();
        let mut changes = Vec::new();
        for machine in [0, 2, 4, 6, 8, 1, 3, 5, 7, 9] {
            let target = format!("machines-{}/{machine}", machine % 2);
            let value = if stored.contains(&format!("done/{target}=first@1")) { "first" } else { "later" };
            targets.push(format!("{target}={value}@2"));
            changes.push(format!("done/{target}={value}@1"));
        }
        assert_eq!(versions(&cluster, "machines-").await, targets);
        assert_eq!(versions(&cluster, "done/").await, changes);
        let verified = jobs::done(&cluster, &["verify", "rollout", "--update"]);
        assert!(verified.contains("each of 10 tasks is accounted for exactly once"), "{verified}");
    });
}

#[test]
fn a_repair_that_release_0_5_began_is_finished() {
    const DAMAGED: usize = 2;
    run(async {
        let mut cluster = prepare("0.5/repair", 3);
        let writes = Writes::read(&cluster);
        let client = cluster.client(DAMAGED);
        let set_aside = cluster.nodes[DAMAGED].data_dir.join("damaged");
        let local = RangeRequest { serializable: true, range_end: "\0".into(), ..get_request("\0") };

        // Alone, the member must not mistake the replicas that it has received for all of its data.
        cluster.restart(DAMAGED);
        eventually("the member reports its repair", || async {
            let errors = client.status().await.map_err(|status| status.to_string())?.errors.concat();
            if errors.contains("is receiving 2 of its replicas") { Ok(()) } else { Err(errors) }
        })
        .await;
        assert!(set_aside.exists());
        client.with_timeout(Duration::from_secs(2)).range(local.clone()).await.expect_err("two partitions are missing");
        cluster.kill(DAMAGED);

        start(&mut cluster).await;
        eventually("the repair ends", || async {
            let output = cluster.output(DAMAGED);
            if output.contains("the damaged data is repaired") { Ok(()) } else { Err(output) }
        })
        .await;
        assert!(!set_aside.exists());
        wait_for_format(&cluster, ClusterVersion::LATEST).await;
        writes.check_history(&cluster.client(DAMAGED), FLOOR).await;
        assert!(cluster.succeeds(DAMAGED, &["scrub"]).await.contains("no damage"));

        // Without the other members, the keys can only come from its own replicas.
        cluster.kill(0);
        cluster.kill(1);
        let found = cluster.client(DAMAGED).range(local).await.expect("a local read").kvs;
        assert_eq!(compare(&found, &writes.pairs_at(writes.last_revision())), Ok(()));
        cluster.kill(DAMAGED);
        start(&mut cluster).await;
        check_new_writes(&mut cluster, &RANGES, LEASE, writes.last_revision()).await;
    });
}

#[test]
fn an_archive_of_release_0_5_is_restored_to_its_end() {
    run(async {
        let (mut cluster, writes) = restore_archive("0.5/archive", "").await;
        assert_eq!(writes.compare_current(&cluster.client(0)).await, Ok(()));
        assert_eq!(cluster.succeeds(0, &["user", "list"]).await, "alice\n");
        check_ranges(&cluster, &RANGES).await;
        check_restart(&mut cluster).await;
        check_leases(&cluster, &[LEASE, (5, &["leased-e/1"])]).await;
    });
}

#[test]
fn an_archive_of_release_0_5_is_restored_to_earlier_revisions() {
    run(async {
        // The revisions of the snapshot, of a cross-partition transaction, and of deletes in a later segment.
        for at in [8, 11, 17] {
            let (cluster, writes) = restore_archive("0.5/archive", &format!("--to-revision={at}")).await;
            let found = all_pairs(&cluster.client(0)).await;
            assert_eq!(compare(&found, &writes.pairs_at(at)), Ok(()), "at {at}");
        }
    });
}

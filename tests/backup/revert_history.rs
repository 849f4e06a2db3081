//! `sinew revert` and a cluster that has the same ID as before, but another history.

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::cli::Cli;
use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::history_id::replace_data;
use crate::support::scenario::run;

const WARNING: &str = "that state is of another history";

#[test]
fn a_restore_invalidates_a_plan_but_keys_of_the_old_history_can_be_reverted() {
    run(async {
        let (archive, mut cluster) = (TestArchive::in_directory(), Cluster::start(1).await);
        let (client, to_cluster) = (cluster.client(0), endpoints(&cluster));
        let backup = archive.start(&cluster, "");
        backup.prints(RESTORABLE).await;
        let good = put(&client, "key", "good").await;
        stop(backup).await;
        put(&client, "key", "bad").await;
        archive.check(0, &format!("snapshot save bad.snap {to_cluster}"), "").await;
        let revert = format!("revert key --archive={} --to-revision={good} {to_cluster}", archive.url);
        let start = || Cli::new(revert.split(' ')).isolate_temporary_files().interactive().spawn();
        let outdated = start();
        outdated.prints("To undo this").await;

        replace_data(&mut cluster, archive.folder.path().join("bad.snap").to_str()).await;
        outdated.send("y");
        let ended = outdated.ended().await;
        assert_eq!(ended.status.code(), Some(1), "{}", ended.output);
        assert!(ended.output.contains("has changed since the plan was made"), "{}", ended.output);
        assert!(!ended.output.contains(WARNING), "{}", ended.output);

        let repeated = start();
        repeated.prints(WARNING).await;
        repeated.send("y");
        repeated.finishes("Reverted 1 key").await;
    });
}

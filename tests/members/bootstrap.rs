//! How a node with `--initial-cluster-state auto` decides to start. `backup::seeding` covers `--restore-from`.

use crate::support::pods::Pods;
use crate::support::scenario::run;

#[test]
fn founders_wait_for_each_other_and_a_lost_volume_waits_for_its_removal() {
    run(async {
        let mut pods = Pods::new(3);
        pods.start(&[0, 1]);
        pods.all_print("n2 does not respond").await;
        pods.start(&[2]);
        pods.wait_ready().await;
        pods.run(0, "put k v").await;

        // To this node, that looks like a founding in which n2 is slow.
        pods.running.remove(&2);
        pods.lose_volumes(&[0]);
        pods.running[&0].prints("n2 does not respond").await;
        let log = pods.running[&0].output();
        assert!(!log.contains("node remove"), "{log}");

        pods.start(&[2]);
        pods.running[&0].prints("sinew node remove n0").await;
        pods.running[&2].prints("ready to serve").await;
        pods.run(2, "node remove n0").await;
        pods.check_keys("k", &["k"]).await;
    });
}

#[test]
fn one_node_grows_and_a_removed_one_returns_only_as_a_new_instance() {
    run(async {
        let mut pods = Pods::new(1);
        pods.flags = vec!["--instance-id=first".into()];
        pods.start(&[0]);
        pods.wait_ready().await;
        pods.run(0, "put k v").await;
        pods.listed = 3;
        pods.start(&[1, 2, 3]);
        pods.check_keys("k", &["k"]).await;

        pods.run(0, "node list --wait").await;
        pods.run(0, "node remove n3").await;
        pods.start(&[3]);
        pods.running[&3].prints("a restart does not add it again").await;
        pods.flags = vec!["--instance-id=second".into()];
        pods.start(&[3]);
        pods.check_keys("k", &["k"]).await;
    });
}

#[test]
fn a_node_joins_while_the_members_change_their_token_one_by_one() {
    run(async {
        let mut pods = Pods::new(2);
        pods.start(&[0, 1]);
        pods.wait_ready().await;
        pods.flags = vec!["--join-token=new".into()];
        pods.start(&[1]);
        pods.wait_ready().await;
        pods.run(0, "put k v").await;
        pods.start(&[2]);
        pods.check_keys("k", &["k"]).await;

        pods.flags = vec!["--join-token=wrong".into()];
        pods.start(&[3]);
        let ended = pods.running.remove(&3).expect("a node").ended().await;
        assert!(ended.output.contains("the join token is invalid"), "{}", ended.output);
    });
}

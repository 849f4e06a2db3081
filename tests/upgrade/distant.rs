//! Six nodes that are 20 ms apart suffer faults, and split and merge their ranges, during and after a rolling upgrade.
//!
//! One history of `sinew check cluster` covers the upgrade and the faults. Requests may fail there, but transfers must
//! succeed during and after every fault. A second history has more conflicts and no faults, and no request may fail.

use std::time::Duration;

use base::{ClusterVersion, Prng};
use tokio::sync::Mutex;

use crate::support::client::prefix_request;
use crate::support::cluster::Cluster;
use crate::support::judge::Judge;
use crate::support::partitions::{partition, partition_of};
use crate::support::proxy::Network;
use crate::support::releases::{prepare_with_release, start_as};
use crate::support::scenario::{eventually, run, say, seed};
use crate::support::versions::{check_format, wait_for_format};

const NODES: usize = 6;
const ROUND_TRIP: Duration = Duration::from_millis(20);

struct Scenario {
    cluster: Cluster,
    network: Network,
    judge: Judge,
    /// Of all keys of the load.
    prefix: String,
}

impl Scenario {
    async fn start(protocol: &str, prng: &mut Prng) -> Self {
        let flags = ["--commit-protocol", protocol, "--replication-factor=3"];
        let mut cluster = prepare_with_release(ClusterVersion::PREVIOUS, NODES, &flags);
        let network = Network::between(&mut cluster, prng).await;
        network.set_round_trip(ROUND_TRIP);
        for at in 0..NODES {
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        wait_for_format(&cluster, ClusterVersion::PREVIOUS).await;
        cluster.settled().await;
        let judge = Judge::of_transactions(&cluster.endpoints(), prng.below(1 << 32)).await;
        let prefix = find_prefix(&cluster, None).await;
        Self { cluster, network, judge, prefix }
    }

    /// Checks the history so far, and starts the second load.
    async fn end_faults(self, prng: &mut Prng) -> Self {
        let Self { cluster, network, judge, prefix } = self;
        let verdict = judge.verdict().await;
        let properties = verdict["properties"].as_array().expect("a list");
        let bank = properties.iter().find(|one| one["property"] == "bank").expect("the property");
        assert!(bank["judged"].as_u64() > Some(0), "{verdict}");
        say(&verdict.to_string());

        cluster.settled().await;
        let judge = Judge::of_contention_without_faults(&cluster.endpoints(), prng.below(1 << 32)).await;
        let prefix = find_prefix(&cluster, Some(&prefix)).await;
        Self { cluster, network, judge, prefix }
    }

    /// Splits one range at these keys of the load.
    async fn split(&self, keys: &[&str]) {
        let bounds: Vec<_> = keys.iter().map(|key| format!("--at={}{key}", self.prefix)).collect();
        let mut arguments = vec!["split"];
        arguments.extend(bounds.iter().map(String::as_str));
        partition(&self.cluster, 0, &arguments).await;
        self.judge.wait_for_transfers("after a split").await;
    }

    /// Merges the ranges that have these keys of the load.
    async fn merge(&self, lower: &str, upper: &str) {
        let lower = partition_of(&self.cluster, 0, &format!("{}{lower}", self.prefix)).await;
        let upper = partition_of(&self.cluster, 0, &format!("{}{upper}", self.prefix)).await;
        partition(&self.cluster, 0, &["merge", &lower, &upper]).await;
        self.judge.wait_for_transfers("after a merge").await;
    }

    async fn upgrade(&mut self, nodes: [usize; NODES / 2]) {
        assert_eq!(check_format(&self.cluster, ClusterVersion::PREVIOUS), Ok(()));
        for at in nodes {
            start_as(&mut self.cluster, at, None).await;
        }
        self.judge.wait_for_transfers("after upgrades").await;
    }

    /// Each fault strikes the leader of group 0, which runs the revision oracle.
    async fn suffer_faults(&mut self) {
        let leader = self.cluster.leader().await;
        self.cluster.kill(leader);
        self.judge.wait_for_transfers("without a killed leader").await;
        self.cluster.restart(leader);
        self.cluster.wait_ready().await;

        let leader = self.cluster.leader().await;
        self.cluster.pause(leader);
        self.judge.wait_for_transfers("without a paused leader").await;
        self.cluster.resume(leader);
        self.cluster.wait_ready().await;

        // The old leader still serves one node, to which it must not give outdated revisions.
        let leader = self.cluster.leader().await;
        for offset in 2..NODES {
            self.network.cut_both_ways(leader, (leader + offset) % NODES);
        }
        self.judge.wait_for_transfers("with a leader that reaches one node").await;
        self.network.heal();
        self.cluster.wait_ready().await;
    }
}

/// The prefix of a load's keys. The keys of an `earlier` load may still exist.
async fn find_prefix(cluster: &Cluster, earlier: Option<&str>) -> String {
    eventually("the first account", || async {
        let found = cluster.client(0).range(prefix_request("sinew-check")).await.map_err(|it| it.to_string())?;
        let mut prefixes = found.kvs.iter().filter_map(|kv| std::str::from_utf8(&kv.key).ok()?.strip_suffix("bank:0/"));
        prefixes.find(|prefix| Some(*prefix) != earlier).map(str::to_owned).ok_or_else(|| "it is missing".to_owned())
    })
    .await
}

fn check(protocol: &str) {
    // Several of these clusters at once would starve each other of CPU time.
    static MACHINE: Mutex<()> = Mutex::const_new(());
    let _exclusive = MACHINE.blocking_lock();
    run(async {
        let mut prng = seed(48);
        let mut scenario = Scenario::start(protocol, &mut prng).await;
        scenario.split(&["bank:2", "key:4", "lock:"]).await;
        scenario.upgrade([0, 2, 4]).await;
        scenario.suffer_faults().await;
        scenario.split(&["bank:4"]).await;
        scenario.merge("key:4", "lock:").await;
        scenario.upgrade([1, 3, 5]).await;
        wait_for_format(&scenario.cluster, ClusterVersion::LATEST).await;
        scenario.split(&["lease:", "list:", "lock:"]).await;
        scenario.suffer_faults().await;
        scenario.split(&["bank:1"]).await;

        let scenario = scenario.end_faults(&mut prng).await;
        scenario.split(&["bank:1", "bank:3", "key:4"]).await;
        scenario.merge("bank:0", "bank:1").await;
        scenario.cluster.wait_placement("ten ranges", |listed| listed.partitions.len() == 10).await;
        scenario.judge.verdict_without_errors().await;
    });
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn parallel_commit_survives_faults_splits_merges_and_a_rolling_upgrade() {
        check("parallel");
    }

    #[test]
    #[ignore = "soak"]
    fn two_phase_commit_survives_faults_splits_merges_and_a_rolling_upgrade() {
        check("two-phase");
    }

    #[test]
    #[ignore = "soak"]
    fn three_phase_commit_survives_faults_splits_merges_and_a_rolling_upgrade() {
        check("three-phase");
    }
}

//! Six nodes that are 20 ms apart suffer faults and split their ranges, during and after a rolling upgrade.
//!
//! One history of `sinew check cluster` covers the whole run. Transactions that conflict may time out, but transfers
//! must succeed during and after every fault.

use std::time::Duration;

use base::ClusterVersion;

use crate::support::client::prefix_request;
use crate::support::cluster::Cluster;
use crate::support::judge::Judge;
use crate::support::proxy::Network;
use crate::support::releases::{prepare_with_release, start_as};
use crate::support::scenario::{eventually, run, say, seed};
use crate::support::versions::{check_format, wait_for_format};

const NODES: usize = 6;
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// Concurrent transfers conflict, so fewer than these can succeed of those that began before a step.
const TRANSFERS_PER_STEP: usize = 4;

struct Scenario {
    cluster: Cluster,
    network: Network,
    judge: Judge,
    /// Of all keys of the load.
    prefix: String,
}

impl Scenario {
    async fn start() -> Self {
        let mut prng = seed(48);
        let mut cluster = prepare_with_release(ClusterVersion::PREVIOUS, NODES, &["--replication-factor=3"]);
        let network = Network::between(&mut cluster, &mut prng).await;
        network.set_round_trip(ROUND_TRIP);
        for at in 0..NODES {
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        wait_for_format(&cluster, ClusterVersion::PREVIOUS).await;
        cluster.settled().await;
        let judge = Judge::of_transactions(&cluster.endpoints(), prng.below(1 << 32)).await;
        let prefix = eventually("the first account", || async {
            let found = cluster.client(0).range(prefix_request("sinew-check")).await.map_err(|it| it.to_string())?;
            let first = String::from_utf8_lossy(&found.kvs.first().ok_or("there are no keys")?.key).into_owned();
            first.strip_suffix("bank:0/").map(str::to_owned).ok_or(first)
        })
        .await;
        Self { cluster, network, judge, prefix }
    }

    async fn progress(&self, step: &str) {
        let wanted = self.judge.transfers() + TRANSFERS_PER_STEP;
        eventually(&format!("transfers {step}"), || async {
            // Reading the history holds up the proxies, which run on this thread.
            tokio::time::sleep(Duration::from_secs(1)).await;
            let transfers = self.judge.transfers();
            if transfers >= wanted { Ok(()) } else { Err(format!("{transfers} of {wanted}")) }
        })
        .await;
        say(&format!("{wanted} transfers {step}"));
    }

    /// Splits one range at these keys of the load.
    async fn split(&self, keys: &[&str]) {
        let bounds: Vec<_> = keys.iter().map(|key| format!("--at={}{key}", self.prefix)).collect();
        let mut arguments = vec!["partition", "split"];
        arguments.extend(bounds.iter().map(String::as_str));
        eventually("a split", || async {
            let ran = self.cluster.command(0, &arguments).await;
            if ran.code == Some(0) { Ok(()) } else { Err(ran.err) }
        })
        .await;
        self.progress("after a split").await;
    }

    async fn upgrade(&mut self, nodes: [usize; NODES / 2]) {
        assert_eq!(check_format(&self.cluster, ClusterVersion::PREVIOUS), Ok(()));
        for at in nodes {
            start_as(&mut self.cluster, at, None).await;
        }
        self.progress("after upgrades").await;
    }

    /// Each fault strikes the leader of group 0, which runs the revision oracle.
    async fn suffer_faults(&mut self) {
        let leader = self.cluster.leader().await;
        self.cluster.kill(leader);
        self.progress("without a killed leader").await;
        self.cluster.restart(leader);
        self.cluster.wait_ready().await;

        let leader = self.cluster.leader().await;
        self.cluster.pause(leader);
        self.progress("without a paused leader").await;
        self.cluster.resume(leader);
        self.cluster.wait_ready().await;

        // The old leader still serves one node, to which it must not give outdated revisions.
        let leader = self.cluster.leader().await;
        for offset in 2..NODES {
            self.network.cut_both_ways(leader, (leader + offset) % NODES);
        }
        self.progress("with a leader that reaches one node").await;
        self.network.heal();
        self.cluster.wait_ready().await;
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn distant_nodes_stay_consistent_through_faults_splits_and_a_rolling_upgrade() {
        run(async {
            let mut scenario = Scenario::start().await;
            scenario.split(&["bank:2", "key:4", "lock:"]).await;
            scenario.upgrade([0, 2, 4]).await;
            scenario.suffer_faults().await;
            scenario.split(&["bank:4"]).await;
            scenario.upgrade([1, 3, 5]).await;
            wait_for_format(&scenario.cluster, ClusterVersion::LATEST).await;
            scenario.split(&["lease:", "list:"]).await;
            scenario.suffer_faults().await;
            scenario.split(&["bank:1"]).await;

            scenario.cluster.wait_placement("eight ranges", |listed| listed.partitions.len() == 8).await;
            let verdict = scenario.judge.verdict().await;
            let properties = verdict["properties"].as_array().expect("a list");
            let bank = properties.iter().find(|one| one["property"] == "bank").expect("the property");
            assert!(bank["judged"].as_u64() > Some(0), "{verdict}");
            say(&verdict.to_string());
        });
    }
}

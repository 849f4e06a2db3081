//! Locks, elections and jobs through a member that holds no partition: only other members can wake its requests.

use std::time::Duration;

use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::{CompactionRequest, MoveLeaderRequest, PutRequest};
use api::v3electionpb::election_client::ElectionClient;
use api::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest};
use tokio::task::JoinHandle;
use tonic::{Code, Status, Streaming};

use crate::client::{Client, prefix_request, put_request, revision};
use crate::cluster::{Cluster, Ended, is_reference, run_to_end};
use crate::jobs::{file, job, path};
use crate::metrics::metrics;
use crate::{TIMEOUT, eventually, run};

/// Repeats an idempotent call while the leaders change. The call has no timeout, so a lost wake-up is not hidden.
async fn available<T, F: Future<Output = Result<T, Status>>>(what: &str, call: impl Fn() -> F) -> T {
    let response = eventually(what, || async {
        match call().await {
            Err(status) if matches!(status.code(), Code::Unavailable | Code::Internal) => Err(status.to_string()),
            response => Ok(response),
        }
    });
    response.await.unwrap_or_else(|status| panic!("{what}: {status}"))
}

async fn wait_for_count(client: &Client, prefix: &str, expected: i64) {
    eventually(prefix, || async {
        let count = client.range(prefix_request(prefix)).await.map_err(|status| status.to_string())?.count;
        if count == expected { Ok(()) } else { Err(format!("{count} keys instead of {expected}")) }
    })
    .await;
}

/// A lock that one client holds and another waits for.
pub(crate) struct Contended {
    key: String,
    token: i64,
    waiter: JoinHandle<(String, i64)>,
}

impl Contended {
    pub(crate) async fn new(name: String, holder: (&Client, i64), waiter: (&Client, i64)) -> Self {
        let (key, token) = available("a free lock", || holder.0.lock(&name, holder.1)).await;
        let (client, lease, prefix) = (waiter.0.clone(), waiter.1, format!("{name}/"));
        let waiter = tokio::spawn(async move { available("a held lock", || client.lock(&name, lease)).await });
        wait_for_count(holder.0, &prefix, 2).await;
        Self { key, token, waiter }
    }

    pub(crate) async fn unlock(self, holder: &Client) {
        assert!(!self.waiter.is_finished(), "{} has two holders", self.key);
        available("an unlock", || holder.unlock(&self.key)).await;
        self.wait_for_handover().await;
    }

    async fn wait_for_handover(self) {
        let (_, token) = tokio::time::timeout(TIMEOUT, self.waiter).await.expect("a wake-up").expect("no panic");
        assert!(token > self.token, "token {token} follows {}", self.token);
    }
}

/// A client of the election `election`.
pub(crate) struct Candidate(pub(crate) Client, pub(crate) i64);

impl Candidate {
    pub(crate) async fn campaign(&self, value: &'static str) -> LeaderKey {
        let request = CampaignRequest { name: "election".into(), lease: self.1, value: value.into() };
        let call = || async { ElectionClient::new(self.0.channel()).campaign(request.clone()).await };
        available("a campaign", call).await.into_inner().leader.expect("a key")
    }

    pub(crate) async fn proclaim(&self, leader: &LeaderKey, value: &str) {
        let request = ProclaimRequest { leader: Some(leader.clone()), value: value.to_owned().into() };
        available("a proclamation", || async { ElectionClient::new(self.0.channel()).proclaim(request.clone()).await })
            .await;
    }

    pub(crate) async fn resign(&self, leader: &LeaderKey) {
        let request = ResignRequest { leader: Some(leader.clone()) };
        available("a resignation", || async { ElectionClient::new(self.0.channel()).resign(request.clone()).await })
            .await;
    }
}

/// The values that an observer sees up to `last`. A proclamation that was sent twice counts once.
pub(crate) async fn observed(stream: &mut Streaming<LeaderResponse>, last: &str) -> Vec<String> {
    let mut values: Vec<String> = Vec::new();
    while values.last().is_none_or(|value| value != last) {
        let response = tokio::time::timeout(TIMEOUT, stream.message()).await.expect("a wake-up");
        let kv = response.expect("no error").expect("the stream continues").kv.expect("a leader");
        values.push(String::from_utf8_lossy(&kv.value).into_owned());
    }
    values.dedup();
    values
}

#[test]
fn locks_and_elections_are_handed_over_on_a_member_without_replicas() {
    if is_reference() {
        return;
    }
    run(async {
        let mut cluster = Cluster::start_with(4, &["--partitions=2", "--replication-factor=3"]).await;
        let killed = cluster.set_drained(3, true).await.leaders[1];
        let (holder, waiter) = (cluster.client((killed + 1) % 3), cluster.client(3));
        let first = available("a lease", || holder.grant(600)).await;
        let second = available("a lease", || waiter.grant(600)).await;

        // These directories are in both partitions.
        let mut locks = Vec::new();
        for number in 0..8 {
            locks.push(Contended::new(format!("lock{number}"), (&holder, first), (&waiter, second)).await);
        }
        locks.remove(0).unlock(&holder).await;

        // The holder's key is moved to a lease that is never renewed.
        let expiring = locks.remove(0);
        available("a short lease", || async {
            let lease = holder.grant(2).await?;
            let put = PutRequest { lease, ..put_request(&expiring.key, "") };
            holder.put_request(put).await.map_err(|status| Status::unavailable(status.to_string()))
        })
        .await;
        expiring.wait_for_handover().await;

        // The observer starts after the leader's last write has been compacted.
        let (one, two) = (Candidate(holder.clone(), first), Candidate(waiter.clone(), second));
        let leader = one.campaign("one").await;
        available("a compaction", || async {
            holder.put("later", "").await?;
            let revision = revision(holder.put("later", "").await?.header.as_ref());
            holder.kv().compact(CompactionRequest { revision, physical: false }).await
        })
        .await;
        let observe = ElectionClient::new(waiter.channel()).observe(LeaderRequest { name: "election".into() }).await;
        let mut observer = observe.expect("a stream").into_inner();
        assert_eq!(observed(&mut observer, "one").await, ["one"]);
        let successor = tokio::spawn(async move { two.campaign("two").await });

        cluster.kill(killed);
        for lock in locks {
            lock.unlock(&holder).await;
        }
        let mut expected: Vec<_> = (0..20).map(|number| number.to_string()).collect();
        for value in &expected {
            one.proclaim(&leader, value).await;
        }
        assert!(!successor.is_finished(), "there are two leaders");
        one.resign(&leader).await;
        expected.push("two".to_owned());
        assert_eq!(observed(&mut observer, "two").await, expected);
        assert!(successor.await.expect("no panic").rev > leader.rev);
    });
}

#[test]
fn a_job_is_run_and_removed_by_a_leader_without_replicas() {
    if is_reference() {
        return;
    }
    run(async {
        let cluster = Cluster::start_with(3, &["--partitions=2", "--replication-factor=1"]).await;
        let at = cluster.holders().await.empty[0];
        let target_id = cluster.client(at).id().await;
        eventually("the member without replicas leads", || async {
            let leader = cluster.client(cluster.leader().await);
            let moved = MaintenanceClient::new(leader.channel()).move_leader(MoveLeaderRequest { target_id }).await;
            if cluster.leader().await == at { Ok(()) } else { Err(format!("{moved:?}")) }
        })
        .await;
        let reads = || async { metrics(&cluster, at).await.values("sinew_remote_calls_total", "service=\"read\"") };
        eventually("the reaper finds no job, and stops reading", || async {
            let before = reads().await.iter().sum::<f64>();
            tokio::time::sleep(Duration::from_millis(1100)).await;
            let after = reads().await.iter().sum::<f64>();
            if before > 0.0 && after <= before { Ok(()) } else { Err(format!("{before} reads, then {after}")) }
        })
        .await;

        let done = |words: &[&str]| {
            let mut command = job(&cluster, words);
            command.env("SINEW_ENDPOINTS", cluster.nodes[at].endpoint());
            let Ended { status, output } = run_to_end(command);
            assert!(status.success(), "{words:?}: {output}");
            output
        };
        let tasks: String = (0..20).map(|number| format!("{number}\n")).collect();
        done(&["submit", "numbers", "--lanes=4", "-f", path(&file(&tasks))]);
        // The worker exits when the reaper has ended the job.
        done(&["work", "numbers", "--parallel=4", "--", "cat"]);
        assert!(done(&["verify", "numbers"]).contains("each of 20 tasks is accounted for exactly once"));
        done(&["remove", "numbers"]);
        wait_for_count(&cluster.client(at), "sinew-jobs/", 0).await;
    });
}

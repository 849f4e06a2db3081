//! Locks and elections with a waiting client, which must outlast changes of leaders.

use api::v3electionpb::election_client::ElectionClient;
use api::v3electionpb::{CampaignRequest, LeaderKey, LeaderResponse, ProclaimRequest, ResignRequest};
use tokio::task::JoinHandle;
use tonic::{Code, Status, Streaming};

use crate::support::client::{Client, prefix_request};
use crate::support::scenario::{TIMEOUT, eventually};

/// Repeats an idempotent call while the leaders change. The call has no timeout, so a lost wake-up is not hidden.
pub(crate) async fn available<T, F: Future<Output = Result<T, Status>>>(what: &str, call: impl Fn() -> F) -> T {
    let response = eventually(what, || async {
        match call().await {
            Err(status) if matches!(status.code(), Code::Unavailable | Code::Internal) => Err(status.to_string()),
            response => Ok(response),
        }
    });
    response.await.unwrap_or_else(|status| panic!("{what}: {status}"))
}

pub(crate) async fn wait_for_count(client: &Client, prefix: &str, expected: i64) {
    eventually(prefix, || async {
        let count = client.range(prefix_request(prefix)).await.map_err(|status| status.to_string())?.count;
        if count == expected { Ok(()) } else { Err(format!("{count} keys instead of {expected}")) }
    })
    .await;
}

/// A lock that one client holds and another waits for.
pub(crate) struct Contended {
    pub(crate) key: String,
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

    pub(crate) async fn wait_for_handover(self) {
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

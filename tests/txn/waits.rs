//! What operators see of transactions that wait for each other.

use std::time::Duration;

use api::authpb::permission::Type;
use api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use api::etcdserverpb::{Compare, TxnRequest};
use api::sinew::v1::ListTransactionsRequest;
use api::sinew::v1::partitions_client::PartitionsClient;
use base::Prng;
use tokio::task::JoinSet;

use crate::support::auth::{Admin, sign_in, with};
use crate::support::client::{Client, put_op, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::exits;
use crate::support::metrics::metrics;
use crate::support::partitions::SIXTEEN;
use crate::support::proxy::Network;
use crate::support::scenario::{eventually, run};

const HOT: &str = "secret/\x1b";
const ESCAPED: &str = r"secret/\x1b";

/// Sets the hot key, and some keys of one client in other partitions.
fn set(value: &str, client: usize) -> TxnRequest {
    let own = (0..3).map(|key| put_op(&format!("own/{client}/{key}"), value));
    TxnRequest { success: own.chain([put_op(HOT, value)]).collect(), ..Default::default() }
}

/// Starts clients that keep toggling the hot key. No transaction can vote before the previous one is decided.
fn toggle(client: &Client, token: Option<&str>, clients: usize) -> JoinSet<()> {
    let is_on = Compare {
        key: HOT.into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value("on".into())),
        ..Default::default()
    };
    let mut load = JoinSet::new();
    for number in 0..clients {
        let txn = TxnRequest { compare: vec![is_on.clone()], failure: set("on", number).success, ..set("off", number) };
        let mut kv = client.kv();
        let token = token.map(str::to_owned);
        load.spawn(async move {
            loop {
                let request = match &token {
                    Some(token) => with(token, txn.clone()),
                    None => tonic::Request::new(txn.clone()),
                };
                drop(kv.txn(request).await);
            }
        });
    }
    load
}

#[test]
fn every_member_lists_waiting_transactions() {
    run(async {
        let cluster = Cluster::start_with(3, &SIXTEEN).await;
        let _load = toggle(&cluster.client(0), None, 8);
        // Two of the three do not lead the partition of the hot key.
        for client in cluster.clients() {
            eventually("a waiter in the list", || async {
                let listed =
                    PartitionsClient::new(client.channel()).transactions(ListTransactionsRequest::default()).await;
                let open = listed.map_err(|status| status.to_string())?.into_inner().transactions;
                if open.iter().any(|txn| txn.ordered && txn.waiting > 0) { Ok(()) } else { Err(format!("{open:?}")) }
            })
            .await;
        }
    });
}

mod slow {
    use super::*;

    /// Each transaction takes at least one round trip, so the queue is longer than a second on any machine.
    const ROUND_TRIP: Duration = Duration::from_millis(40);
    const CLIENTS: usize = 40;

    async fn succeeds(cluster: &Cluster, user: &str, command: &str) -> String {
        exits(0, &format!("{command} --user={user}:{user} --endpoints={}", cluster.nodes[0].endpoint())).await
    }

    /// Repeats a command until its output contains all of `expected`, and returns that output.
    async fn shows(cluster: &Cluster, user: &str, command: &str, expected: &[&str]) -> String {
        eventually(command, || async {
            let output = succeeds(cluster, user, command).await;
            if expected.iter().all(|part| output.contains(part)) { Ok(output) } else { Err(output) }
        })
        .await
    }

    /// Commits a blind write, which votes at once but writes behind the whole queue, and resolves it.
    async fn resolve_a_commit(cluster: &Cluster, token: &str) -> Result<(), String> {
        let client = cluster.client(0);
        let response = client.kv().txn(with(token, set("on", CLIENTS))).await.map_err(|status| status.to_string())?;
        let revision = revision(response.get_ref().header.as_ref());
        let query = with(token, ListTransactionsRequest { revision, ..Default::default() });
        let found = PartitionsClient::new(client.channel()).transactions(query).await.expect("a list").into_inner();
        let id = &found.transactions.first().ok_or("no record")?.id;
        let output = succeeds(cluster, "root", &format!("txn resolve {id}")).await;
        let expected = [
            format!("{id} is committed"),
            format!("committed@{revision} (waiting to write)"),
            format!("{id} waits for"),
        ];
        if expected.iter().all(|part| output.contains(part)) { Ok(()) } else { Err(output) }
    }

    #[test]
    #[ignore = "slow"]
    fn long_waits_are_reported_and_only_readers_see_their_key() {
        run(async {
            // With the default timeout, a queue this long would count as stalled, and admit no blind write.
            let flags = [&SIXTEEN[..], &["--bcrypt-cost=4", "--election-timeout", "3000"]].concat();
            let mut cluster = Cluster::prepare(3, &flags);
            let network = Network::between(&mut cluster, &mut Prng::new(1)).await;
            for at in 0..3 {
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            let mut admin = Admin::new(cluster.client(0).channel());
            admin.add_user("reader", Some((Type::Read, HOT, ""))).await;
            admin.add_user("writer", Some((Type::Write, HOT, ""))).await;
            admin.enable().await;
            let token = sign_in(cluster.client(0).channel(), "root").await.expect("a token");
            shows(&cluster, "root", "top -w json", &[r#""long_waits":[]"#]).await;

            network.set_round_trip(ROUND_TRIP);
            let _load = toggle(&cluster.client(0), Some(&token), CLIENTS);
            shows(&cluster, "root", "txn list", &["(queued without a vote)", "(voted)", "others wait for"]).await;
            eventually("a commit that waits to write", || resolve_a_commit(&cluster, &token)).await;
            shows(&cluster, "reader", "status", &[&format!("for transactions on key {ESCAPED} in partition")]).await;
            let hidden = shows(&cluster, "writer", "status", &["for transactions in partition"]).await;
            assert!(!hidden.contains("secret"), "{hidden}");
            shows(&cluster, "root", "top", &[&format!("LONGEST WAIT\n{ESCAPED} ")]).await;
            eventually("the wait in the metrics", || async {
                let mut seconds = 0.0;
                for at in 0..3 {
                    let found = metrics(&cluster, at).await;
                    assert!(!found.0.contains("secret/"), "{}", found.0);
                    seconds += found.sum("sinew_txn_long_wait_seconds");
                }
                if seconds >= 1.0 { Ok(()) } else { Err(format!("{seconds} s")) }
            })
            .await;
        });
    }
}

//! What operators see of batches and locks, which run at cluster version 5.

use api::etcdserverpb::TxnRequest;
use api::sinew::v1::ListTransactionsRequest;
use api::sinew::v1::partitions_client::PartitionsClient;
use tokio::task::JoinSet;

use crate::support::client::{put_op, revision, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::commands::typed;
use crate::support::partitions::SIXTEEN;
use crate::support::releases::start_with_batches;
use crate::support::scenario::{eventually, run};

/// Explains the last of many concurrent transactions.
async fn explain(cluster: &Cluster, protocol: Option<&str>) -> Result<String, String> {
    let both = TxnRequest { success: vec![put_op("o/1", "1"), put_op("o/3", "1")], ..Default::default() };
    let client = cluster.client(0);
    let mut calls = JoinSet::new();
    for _ in 0..24 {
        let request = match protocol {
            Some(protocol) => with_metadata("sinew-commit", protocol, both.clone()),
            None => tonic::Request::new(both.clone()),
        };
        let mut kv = client.kv();
        calls.spawn(async move { kv.txn(request).await });
    }
    let responses = calls.join_all().await.into_iter().flatten();
    let last = responses.map(|response| revision(response.get_ref().header.as_ref())).max();
    let query = ListTransactionsRequest { revision: last.ok_or("none has committed")?, ..Default::default() };
    let found = PartitionsClient::new(client.channel()).transactions(query).await;
    let found = found.map_err(|status| status.to_string())?.into_inner().transactions;
    Ok(typed(cluster, "explain", &[&found.first().ok_or("no record")?.id], "").output)
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn partitions_on_different_nodes_run_batches_except_for_requests_that_name_a_protocol() {
        run(async {
            let flags = [&SIXTEEN[..], &["--replication-factor=3"]].concat();
            let cluster = start_with_batches(4, &flags).await;
            eventually("a batch", || async {
                let output = explain(&cluster, None).await?;
                if output.contains("two-phase commit of a batch, decided in group 0") { Ok(()) } else { Err(output) }
            })
            .await;
            let named = eventually("a transaction", || explain(&cluster, Some("parallel"))).await;
            assert!(named.contains("parallel commit\n") && !named.contains("ordered"), "{named}");
        });
    }
}

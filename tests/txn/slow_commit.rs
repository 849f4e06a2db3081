//! Reads while a cross-partition transaction is slow to finish.

use std::time::Duration;

use api::etcdserverpb::{RangeRequest, TxnRequest};
use base::Prng;

use crate::support::client::{get_request, put_op};
use crate::support::cluster::Cluster;
use crate::support::partitions::SIXTEEN;
use crate::support::proxy::{Network, Weather};
use crate::support::scenario::run;

#[test]
fn a_serializable_read_waits_for_a_slow_transaction_instead_of_reporting_no_leader() {
    run(async {
        let mut cluster = Cluster::prepare(3, &[&SIXTEEN[..], &["--election-timeout", "3000"]].concat());
        let network = Network::between(&mut cluster, &mut Prng::new(1)).await;
        (0..3).for_each(|at| cluster.restart(at));
        cluster.wait_ready().await;
        let follower = cluster.client((cluster.leader().await + 1) % 3).with_timeout(Duration::from_secs(60));

        // The follower acknowledges the transaction when it has the votes, and applies it two round trips later.
        network.set_weather(Weather { delay_ms_max: 500, ..Weather::default() });
        let both = TxnRequest { success: vec![put_op("o/1", "new"), put_op("o/3", "new")], ..TxnRequest::default() };
        follower.txn(both).await.expect("a transaction");
        let request = RangeRequest { serializable: true, ..get_request("o/1") };
        let response = follower.range(request).await.expect("a serializable read");
        assert_eq!(response.kvs[0].value, "new");
    });
}

//! The sizes of responses follow the memory of the member.

use api::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use tonic::Code;

use crate::support::client::{prefix_request, put};
use crate::support::cluster::Cluster;
use crate::support::scenario::run;

#[test]
fn with_256_mib_a_response_of_16_mb_succeeds_and_a_much_larger_one_is_refused() {
    run(async {
        let cluster = Cluster::start_with(1, &["--memory-limit=256MiB"]).await;
        let client = cluster.client(0);
        for number in 0..30 {
            put(&client, &format!("big/{number:02}"), vec![7; 1_000_000]).await;
        }
        let page = client.range(RangeRequest { limit: 16, ..prefix_request("big/") }).await.expect("a page");
        assert_eq!(page.kvs.len(), 16);
        let refusal = client.range(prefix_request("big/")).await.map(drop).expect_err("30 MB");
        assert!(refusal.code() == Code::ResourceExhausted && refusal.message().contains("19 MiB"), "{refusal}");

        let RangeRequest { key, range_end, .. } = prefix_request("big/");
        let deleted = client.kv().delete_range(DeleteRangeRequest { key, range_end, prev_kv: true }).await;
        assert_eq!(deleted.map(drop).expect_err("30 MB").code(), Code::OutOfRange, "applied, without its response");
        assert_eq!(client.range(prefix_request("big/")).await.expect("nothing").count, 0);
    });
}

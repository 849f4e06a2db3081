//! `sinew verify --against`: every kind of difference is planted, and must be named.

use api::etcdserverpb::{LeaseGrantRequest, PutRequest, TxnRequest};
use serde_json::{Value, json};

use crate::support::client::{put, put_op, put_request};
use crate::support::cluster::Cluster;
use crate::support::commands::{apply, check, exits};
use crate::support::migrate::{standby_of, verify};
use crate::support::scenario::run;

#[test]
fn a_standby_is_compared_at_its_cursor() {
    run(async {
        let source = Cluster::start(1).await;
        let cursor = put(&source.client(0), "k", "old").await;
        let target = standby_of(&source, 1, &[]).await;
        let latest = put(&source.client(0), "k", "new").await;
        check(0, &verify(&source, &target), &format!("The latest revision is {cursor} here and {latest} there")).await;
        check(0, &verify(&target, &source), &format!("Compared 1 key at revision {cursor},")).await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn every_kind_of_difference_is_named() {
        run(async {
            let flags = ["--partitions", "1", "--bcrypt-cost", "4"];
            let (here, there) = tokio::join!(Cluster::start_with(1, &flags), Cluster::start_with(1, &flags));
            let line = verify(&there, &here);
            for cluster in [&here, &there] {
                // Several pages.
                for batch in 0..3 {
                    let success = (0..100).map(|number| put_op(&format!("same/{batch}/{number}"), "v")).collect();
                    cluster.client(0).txn(TxnRequest { success, ..Default::default() }).await.expect("a transaction");
                }
                apply(cluster, "user add root:root; user grant-role root root; user add both:x; role add both").await;
            }
            check(0, &line, "Compared 300 keys at revision 4, 0 leases, 2 users, 1 role\n").await;

            for (cluster, ttl, own, lease) in [(&here, 600, 2, 1), (&there, 700, 3, 0)] {
                let client = cluster.client(0);
                for id in [1, own] {
                    client.leases().lease_grant(LeaseGrantRequest { id, ttl }).await.expect("a lease");
                }
                client.put_request(PutRequest { lease, ..put_request("leased", "v") }).await.expect("a put");
                put(&client, "same/2/99", format!("secret{ttl}")).await;
            }
            apply(&here, "put a v; put b v; put b v; put \x1b[2J v; user add ann:x; role add ours").await;
            apply(&there, "put b v; put a v; put zzz v; put zzz v; put zzz v; user add bob:x; role add theirs").await;
            apply(&here, "user grant-role both both; role grant-permission both read k l").await;
            apply(&there, "role grant-permission both write k; auth enable").await;
            let line = format!("{line} --against-user root:root");
            let expected = r#"store: different revision (10 here, 11 there)
key "\x1b[2J": only in this store
key "a": different create_revision (7 here, 8 there), mod_revision (7 here, 8 there)
key "b": different create_revision (8 here, 7 there), mod_revision (9 here, 7 there), version (2 here, 1 there)
key "leased": different lease (0000000000000001 here, none there)
key "same/2/99": different value (9 bytes here, 9 bytes there)
key "zzz": only in the other store
lease 0000000000000001: different ttl (600s here, 700s there)
lease 0000000000000002: only in this store
lease 0000000000000003: only in the other store
authentication: different enabled (false here, true there)
user "ann": only in this store
user "bob": only in the other store
user "both": different roles (["both"] here, [] there)
role "both": different permissions ([READ "k".."l"] here, [WRITE "k"] there)
role "ours": only in this store
role "theirs": only in the other store
Compared 305 keys at revision 10 here and 11 there, 2 leases, 3 users, 2 roles
Not compared: older revisions; the remaining time of leases; passwords
The stores DIFFER: 17 differences
"#;
            assert_eq!(exits(4, &line).await, expected);
            check(4, &format!("{line} --limit 1"), "11 there)\n... and 16 more").await;
            let report: Value =
                serde_json::from_str(&exits(4, &format!("{line} --limit 2 -w json")).await).expect("JSON");
            let revision = json!({ "kind": "store", "fields": { "revision": { "here": "10", "there": "11" } } });
            assert_eq!(report["differences"], json!([revision, { "kind": "key", "key": "G1sySg==", "only": "here" }]));
            assert_eq!((&report["match"], &report["difference_count"]), (&json!(false), &json!(17)));
            check(0, &format!("{line} --rev 4"), "Not compared: older revisions; leases, users and roles").await;
            check(2, &verify(&here, &here), "are the same cluster").await;
        });
    }
}

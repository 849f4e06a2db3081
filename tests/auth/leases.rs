//! A restricted user cannot use a lease to affect keys without write permission for them, in any partition.

use api::authpb::permission::Type;
use tonic::Code;

use crate::support::auth::{Admin, DENIED, Session};
use crate::support::cluster::Cluster;
use crate::support::partitions::{ABSENT_REPLICAS, keys};
use crate::support::scenario::run;

async fn race_revocations_with_attachments(root: &Session, alice: &Session) {
    // Exactly one of two concurrent requests succeeds. Root begins later from round to round.
    for round in 0..24 {
        let (lease, own, key) = (alice.grant().await, format!("a{round}/own"), format!("racing{round}/key"));
        alice.attach(&own, lease).await.expect("a put");
        let attach = async {
            for _ in 0..round % 8 {
                assert!(!root.sees("delay").await);
            }
            root.attach(&key, lease).await
        };
        match tokio::join!(alice.revoke(lease), attach) {
            (Ok(()), Err(status)) if status.code() == Code::NotFound => assert!(!root.sees(&own).await),
            (Err(status), Ok(())) if status.message() == DENIED => {
                assert!(root.sees(&key).await && root.sees(&own).await);
                root.attach(&own, lease).await.expect("the lease still accepts keys");
            }
            results => panic!("round {round}: revocation and put returned {results:?}"),
        }
    }

    let lease = alice.grant().await;
    for key in ["a1/x", "a2/x", "a3/x", "a4/x"] {
        alice.attach(key, lease).await.expect("a put");
    }
    alice.revoke(lease).await.expect("all keys are hers");
    assert!(!alice.sees("a1/x").await && !alice.sees("a4/x").await);
    assert_eq!(alice.revoke(lease).await.expect_err("already revoked").code(), Code::NotFound);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_restricted_user_never_deletes_another_users_key_through_a_lease() {
        run(async {
            let cluster = Cluster::start_with(3, &["--bcrypt-cost=4", "--partitions=4"]).await;
            let leader = cluster.leader().await;
            let follower = (leader + 1) % 3;
            let mut admin = Admin::new(cluster.client(leader).channel());
            admin.add_user("alice", Some((Type::Readwrite, "a", "b"))).await;
            admin.enable().await;
            let root = Session::new(cluster.client(leader), "root").await;
            let alice = Session::new(cluster.client(follower), "alice").await;

            // The follower has not applied the attachment when the requests arrive.
            for round in 0..5 {
                let (lease, key) = (root.grant().await, format!("lagging{round}/key"));
                cluster.pause(follower);
                root.attach(&key, lease).await.expect("a put");
                let resume = async { cluster.resume(follower) };
                let (revoked, attached, ()) = tokio::join!(alice.revoke(lease), alice.attach("a/key", lease), resume);
                assert_eq!(revoked.expect_err("root's key is attached").message(), DENIED);
                assert_eq!(attached.expect_err("root's key is attached").message(), DENIED);
                assert!(root.sees(&key).await);
            }

            race_revocations_with_attachments(&root, &alice).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn holders_check_the_keys_of_a_lease_for_members_without_replicas() {
        run(async {
            let cluster = Cluster::start_with(3, &[&ABSENT_REPLICAS[..], &["--bcrypt-cost=4"]].concat()).await;
            let mut admin = Admin::new(cluster.client(0).channel());
            admin.add_user("alice", Some((Type::Readwrite, "a", "b"))).await;
            admin.enable().await;
            let (root, mut sessions) = (Session::new(cluster.client(0), "root").await, Vec::new());
            for client in cluster.clients() {
                sessions.push(Session::new(client, "alice").await);
            }
            // Each member lacks the partition of some of these keys.
            for key in keys("foreign") {
                let lease = root.grant().await;
                sessions[0].attach("a/own", lease).await.expect("a put");
                for alice in &sessions {
                    alice.renew(lease).await.expect("all keys are hers");
                    assert_eq!(alice.attached(lease).await.expect("all keys are hers"), ["a/own"]);
                    alice.list().await.expect("all keys are hers");
                }
                root.attach(&key, lease).await.expect("a put");
                for alice in &sessions {
                    let (renewed, listed) = (alice.renew(lease).await, alice.list().await);
                    let (attached, revoked) = (alice.attach("a/key", lease).await, alice.revoke(lease).await);
                    for result in [renewed, listed, attached, revoked, alice.attached(lease).await.map(drop)] {
                        assert_eq!(result.expect_err("root's key is attached").message(), DENIED);
                    }
                }
                assert!(root.sees(&key).await);
                root.revoke(lease).await.expect("a revocation");
            }
            race_revocations_with_attachments(&root, &sessions[1]).await;
        });
    }
}

//! Clients that are nearer to all members than these are to each other, and so overtake their acknowledgements.

use std::time::Duration;

use api::etcdserverpb::AuthUserAddRequest;
use api::etcdserverpb::auth_client::AuthClient;

use crate::support::auth::{Admin, sign_in, with};
use crate::support::cluster::Cluster;
use crate::support::judge::Judge;
use crate::support::proxy::Network;
use crate::support::scenario::{run, seed};

const ROUND_TRIP: Duration = Duration::from_millis(40);

#[test]
fn the_next_request_at_another_member_sees_a_write_a_lease_and_a_user() {
    run(async {
        let mut prng = seed(1100);
        let mut cluster = Cluster::prepare(3, &["--bcrypt-cost=4"]);
        let network = Network::between(&mut cluster, &mut prng).await;
        for at in 0..3 {
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        network.set_round_trip(ROUND_TRIP);
        let judge = Judge::of_planned_changes(&cluster.endpoints(), prng.below(1 << 32)).await;
        let clients = cluster.clients();
        let pairs = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
        for (first, second) in pairs {
            let key = format!("{first}-{second}");
            clients[first].put(&key, "value").await.expect("a put");
            assert_eq!(clients[second].get(&key).await.expect("a get").kvs.len(), 1, "{key}");
            let lease = clients[first].grant(60).await.expect("a lease");
            assert_eq!(clients[second].keep_alive(lease).await.expect("a renewal"), 60, "{key}");
        }
        judge.verdict_without_errors().await;

        Admin::new(clients[0].channel()).enable().await;
        let root = sign_in(clients[1].channel(), "root").await.expect("a token");
        for (first, second) in pairs {
            let name = format!("user-{first}-{second}");
            let user = AuthUserAddRequest { name: name.clone(), password: name.clone(), ..Default::default() };
            AuthClient::new(clients[first].channel()).user_add(with(&root, user)).await.expect("a user");
            sign_in(clients[second].channel(), &name).await.expect("a token");
        }
    });
}

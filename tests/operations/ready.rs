//! The log, the service manager and the HTTP and gRPC health checks report readiness only when requests succeed.

use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use api::etcdserverpb::{MemberAddResponse, RangeRequest};
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::client::{Client, get_request};
use crate::support::cluster::{Cluster, peer_url};
use crate::support::http;
use crate::support::members::{renew, votes};
use crate::support::scenario::{TIMEOUT, eventually, run};

/// In the log of etcd, too.
const WORDS: &str = "ready to serve client requests";

/// What a unit with `Type=notify` has around its program.
struct ServiceManager {
    socket: UnixDatagram,
    _folder: tempfile::TempDir,
}

impl ServiceManager {
    /// Has the node at `at` started by it.
    fn of(cluster: &mut Cluster, at: usize) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("notify");
        let socket = UnixDatagram::bind(&path).expect("a socket");
        socket.set_read_timeout(Some(Duration::from_millis(50))).expect("a timeout");
        cluster.nodes[at].wrapper = vec!["env".to_owned(), format!("NOTIFY_SOCKET={}", path.display())];
        Self { socket, _folder: folder }
    }

    /// What it is told next, if anything comes soon.
    fn receive(&self) -> Option<String> {
        let mut bytes = [0; 1000];
        let length = self.socket.recv(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes[..length]).into_owned())
    }

    /// Waits until it is told `word`.
    fn waits_for(&self, word: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.receive().is_some_and(|words| words.lines().any(|line| line == word)) {
            assert!(Instant::now() < deadline, "no {word} after {TIMEOUT:?}");
        }
    }
}

async fn readyz(cluster: &Cluster, at: usize) -> u16 {
    let port = cluster.nodes[at].client_port;
    let requested = tokio::task::spawn_blocking(move || http::get(port, "/readyz")).await.expect("a thread");
    requested.expect("an answer").0
}

async fn serving(client: &Client) -> ServingStatus {
    let mut health = HealthClient::new(client.channel());
    let response = health.check(HealthCheckRequest { service: String::new() }).await.expect("a health check");
    response.into_inner().status()
}

#[test]
fn a_member_says_that_it_is_ready_when_requests_succeed_and_not_before() {
    // etcd answers nobody until then.
    run(async {
        let mut cluster = Cluster::prepare(3, &[]);
        let manager = ServiceManager::of(&mut cluster, 0);
        cluster.restart(0);
        manager.waits_for(
            "STATUS=waiting for a leader: a majority of the members must be running and able to reach each other",
        );
        let client = cluster.client(0);
        eventually("it can be asked", || async { client.status().await.map_err(|status| status.to_string()) }).await;
        assert_eq!(serving(&client).await, ServingStatus::NotServing);
        assert!(!cluster.output(0).contains(WORDS), "{}", cluster.output(0));
        cluster.restart(1);
        manager.waits_for("READY=1");
        // At once, each the first of its kind.
        assert_ne!(client.status().await.expect("a status").leader, 0);
        client.put("ready/a", "1").await.expect("a put");
        assert_eq!(readyz(&cluster, 0).await, 200);
        assert!(cluster.output(0).contains(WORDS), "{}", cluster.output(0));
        eventually("health says so", || async {
            let status = serving(&client).await;
            if status == ServingStatus::Serving { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;

        cluster.terminate(0);
        manager.waits_for("STOPPING=1");
        assert!(cluster.wait_exit(0).await.success());
    });
}

/// Adds a member in the place of the last one, and starts it with a service manager.
async fn join(cluster: &mut Cluster, is_learner: bool) -> (MemberAddResponse, ServiceManager) {
    let at = cluster.nodes.len() - 1;
    let added = cluster.client(0).add(&peer_url(cluster, at), is_learner).await.expect("added");
    renew(cluster, at, &added);
    let manager = ServiceManager::of(cluster, at);
    cluster.restart(at);
    (added, manager)
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_new_member_is_ready_when_it_votes_and_a_learner_when_it_has_the_data() {
        // etcd's members vote from the start.
        run(async {
            let mut cluster = Cluster::start(3).await;
            let old = cluster.client(2).id().await;
            cluster.kill(2);
            let client = cluster.client(0);
            client.remove(old).await.expect("removed");
            client.put("ready/old", "1").await.expect("a put");
            for number in 0..20 {
                client.put(&format!("ready/{number}"), vec![7; 1_000_000]).await.expect("a put");
            }

            let (added, manager) = join(&mut cluster, true).await;
            manager.waits_for("READY=1");
            let learner = cluster.client(2);
            assert_eq!(
                learner.put("ready/learner", "1").await.expect_err("a learner").code(),
                Code::FailedPrecondition
            );
            let found = learner
                .range(RangeRequest { serializable: true, ..get_request("ready/old") })
                .await
                .expect("a serializable read");
            assert_eq!(found.count, 1, "it has the data");
            assert_eq!(readyz(&cluster, 2).await, 503, "who balances load must not send it writes");
            let id = added.member.expect("a member").id;
            client.remove(id).await.expect("removed");
            cluster.kill(2);

            let (added, manager) = join(&mut cluster, false).await;
            manager.waits_for("READY=1");
            cluster.client(2).put("ready/voter", "1").await.expect("a put, at once");
            assert_eq!(readyz(&cluster, 2).await, 200);
            let members = client.members().await.expect("the members").members;
            assert!(votes(&members, added.member.expect("a member").id), "{members:?}");
        });
    }
}

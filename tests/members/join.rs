//! Joining with `--join` and its refusals, and etcd's membership calls in a cluster that places its replicas itself.

use std::error::Error as _;
use std::os::unix::process::ExitStatusExt as _;

use ::tls::issue::{Subject, write};
use api::sinew::v1::node::{Role, State};
use api::sinew::v1::nodes_client::NodesClient;
use api::sinew::v1::partition_placement::Health;
use api::sinew::v1::{
    AdmitRequest, ConfigureNodesRequest, DrainNodeRequest, JoinTokenRequest, ListNodesRequest, ListNodesResponse,
    RecoverPartitionRequest, RemoveNodeRequest,
};
use base::ClusterVersion;
use base::codec::put_bytes;
use member::clock::unix_ms;
use member::peer::preflight::Description;
use prost::Message as _;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use crate::support::certificates::{Certificates, PEER_URLS, with_tls};
use crate::support::client::Client;
use crate::support::cluster::{Cluster, peer_url, set_flag};
use crate::support::files::copy;
use crate::support::members::{NOT_ENOUGH, listed, renew, votes};
use crate::support::peers::frame;
use crate::support::ports::{free_ports, unused_url};
use crate::support::scenario::{eventually, run};
use crate::support::versions::wait_for_format;

const READY: &str = "ready to serve client requests";

fn nodes(cluster: &Cluster, at: usize) -> NodesClient<Channel> {
    NodesClient::new(cluster.client(at).channel())
}

async fn list(cluster: &Cluster, at: usize) -> ListNodesResponse {
    nodes(cluster, at).list(ListNodesRequest {}).await.expect("a list").into_inner()
}

async fn token(cluster: &Cluster, ttl_ms: u64) -> String {
    nodes(cluster, 0).token(JoinTokenRequest { ttl_ms }).await.expect("a token").into_inner().token
}

async fn logs(cluster: &Cluster, at: usize, expected: &str) {
    eventually(expected, || async {
        let log = cluster.output(at);
        if log.contains(expected) { Ok(()) } else { Err(log) }
    })
    .await;
}

/// Starts a node that must fail with this message.
async fn is_refused(cluster: &mut Cluster, at: usize, expected: &str) {
    let before = cluster.output(at).len();
    cluster.restart(at);
    assert_eq!(cluster.wait_exit(at).await.code(), Some(1));
    let output = cluster.output(at);
    assert!(output[before..].contains(expected), "expected {expected:?} in: {output}");
}

/// Starts a node that must report this obstacle, and kills it instead of waiting for the end of its retries.
async fn is_kept_out(cluster: &mut Cluster, at: usize, expected: &str) {
    cluster.restart(at);
    logs(cluster, at, expected).await;
    cluster.kill(at);
}

/// Acts as a member that responds to every request with a description of its cluster.
async fn describe_as(listener: &TcpListener, ahead_ms: u64, single_partition_bytes: Option<u64>) {
    loop {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let description = Description { unix_ms: unix_ms() + ahead_ms, single_partition_bytes, ..Default::default() };
        let mut body = vec![1];
        put_bytes(&mut body, &description.encode_to_vec());
        stream.write_all(&frame(&body)).await.expect("a response");
        stream.read_to_end(&mut Vec::new()).await.expect("a request");
    }
}

/// Lays out a node that is given its peer port and no other address.
fn prepare_with_defaults(cluster: &mut Cluster, flags: &[&str]) -> usize {
    let at = cluster.prepare_node(flags);
    let node = &mut cluster.nodes[at];
    node.client_port = free_ports(2);
    node.peer_port = node.client_port + 1;
    set_flag(&mut node.flags, "--listen-peer-urls", &format!("http://127.0.0.1:{}", node.peer_port));
    for flag in ["--listen-client-urls", "--advertise-client-urls", "--initial-advertise-peer-urls"] {
        let found = node.flags.iter().position(|found| found == flag).expect("the flag is there");
        node.flags.drain(found..found + 2);
    }
    at
}

#[test]
fn the_data_of_another_cluster_does_not_join() {
    run(async {
        let (mut cluster, mut other) = tokio::join!(Cluster::start(1), Cluster::start(1));
        other.kill(0);
        let address = peer_url(&cluster, 0);
        let new = cluster.prepare_node(&["--join", &address, "--join-token", &token(&cluster, 0).await]);
        std::fs::rename(&other.nodes[0].data_dir, &cluster.nodes[new].data_dir).expect("a data directory");
        is_refused(&mut cluster, new, &format!("--join names {address}, a member of cluster")).await;
        // Without a response, this is an ordinary restart.
        cluster.kill(0);
        cluster.restart(new);
        cluster.wait_ready().await;
    });
}

#[test]
fn an_added_member_gets_no_replica_until_its_address_leads_to_it() {
    run(async {
        let mut cluster = Cluster::start_with(1, &["--partitions=2", "--replication-factor=1"]).await;
        let (client, nowhere) = (cluster.client(0), unused_url());
        let new = cluster.prepare_node(&["--initial-cluster", "", "--initial-cluster-state", ""]);
        let added = client.add(&nowhere, false).await.expect("a member");
        renew(&mut cluster, new, &added);
        set_flag(&mut cluster.nodes[new].flags, "--initial-advertise-peer-urls", &nowhere);
        cluster.restart(new);
        // The planner records that a node has started together with its first orders.
        let has_started = |list: &ListNodesResponse| list.nodes.iter().all(|node| node.state() == State::Serving);
        eventually("the node has started", || async { has_started(&list(&cluster, 0).await).ok_or_else(String::new) })
            .await;
        let started = list(&cluster, 0).await;
        assert_eq!(started.nodes.iter().map(|node| node.replicas).collect::<Vec<_>>(), [2, 0]);
        assert!(started.partitions.iter().all(|partition| partition.moves.is_empty()), "{started:?}");

        client.update(added.member.expect("a member").id, &peer_url(&cluster, new)).await.expect("an update");
        cluster.wait_placement("the node has a replica", |list| list.nodes.iter().all(|node| node.replicas > 0)).await;
    });
}

#[test]
fn a_verified_certificate_replaces_the_token() {
    run(async {
        let certificates = Certificates::new();
        let mut cluster = Cluster::prepare(1, &[]);
        let address = format!("127.0.0.1:{}", cluster.nodes[0].peer_port);
        let new = cluster.prepare_node(&["--join", &address]);
        for node in &mut cluster.nodes {
            with_tls(&mut node.flags, &[PEER_URLS[0], PEER_URLS[1], "--initial-cluster"]);
        }
        // Encryption alone verifies nobody. The node starts first, and waits for the cluster.
        cluster.nodes.iter_mut().for_each(|node| node.flags.push("--peer-auto-tls".to_owned()));
        cluster.restart(new);
        logs(&cluster, new, "cannot join the cluster yet").await;
        cluster.terminate(new);
        assert_eq!(cluster.wait_exit(new).await.signal(), Some(Signal::TERM.as_raw()), "a signal ends the wait");
        cluster.restart(new);
        cluster.restart(0);
        assert_eq!(cluster.wait_exit(new).await.code(), Some(1));
        logs(&cluster, new, "a join token is required").await;
        cluster.kill(0);
        for (node, files) in cluster.nodes.iter_mut().zip(["/server.", "/own."]) {
            node.flags.pop();
            node.flags.extend(certificates.flags("peer-").iter().map(|flag| flag.replace("/server.", files)));
        }
        cluster.restart(0);

        let (own, foreign) = (certificates.pair("own"), Certificates::new());
        for (authority, host, days, expected) in [
            (&certificates.authority, "10.9.8.7", 1, "it is for 10.9.8.7, not for 127.0.0.1"),
            (&certificates.authority, "127.0.0.1", -1, "it refuses our certificate: expired"),
            (&foreign.authority, "127.0.0.1", 1, "it refuses our certificate: it does not trust the authority"),
        ] {
            let subject = Subject { common_name: "own".to_owned(), hosts: vec![host.to_owned()], days };
            let issued = authority.issue(&subject).expect("a certificate");
            write(&own, &issued.certificate, &issued.key).expect("its files");
            is_kept_out(&mut cluster, new, expected).await;
        }
        let plain = cluster.prepare_node(&["--join", &address]);
        is_kept_out(&mut cluster, plain, "this port requires TLS").await;
        assert_eq!(list(&cluster, 0).await.nodes.len(), 1);

        certificates.issue("own", 1);
        cluster.restart(new);
        logs(&cluster, new, READY).await;
        cluster.client(new).put("a", "1").await.expect("a put");
    });
}

#[test]
fn a_node_with_tls_or_an_older_release_is_not_admitted() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        wait_for_format(&cluster, ClusterVersion::LATEST).await;
        let (address, token) = (format!("127.0.0.1:{}", cluster.nodes[0].peer_port), token(&cluster, 0).await);
        let new = cluster.prepare_node(&["--join", &address, "--join-token", &token, "--peer-auto-tls"]);
        with_tls(&mut cluster.nodes[new].flags, &PEER_URLS);
        is_kept_out(&mut cluster, new, "it does not speak TLS there").await;

        let (name, peer_urls, cluster_version) = ("old".to_owned(), vec![unused_url()], ClusterVersion::PREVIOUS.0);
        let request = AdmitRequest { incarnation: 9, name, peer_urls, token, cluster_version, ..Default::default() };
        let mut body = b"SINEWC\x01\0\x17/sinew.v1.Members/Admit".to_vec();
        put_bytes(&mut body, &request.encode_to_vec());
        let mut stream = TcpStream::connect(&address).await.expect("a connection");
        stream.write_all(&frame(&body)).await.expect("a request");
        logs(&cluster, 0, "start it with the release that the members run").await;
        assert_eq!(list(&cluster, 0).await.nodes.len(), 1);
    });
}

#[test]
fn a_node_with_a_skewed_clock_or_a_small_disk_requests_no_admission() {
    run(async {
        let mut cluster = Cluster::prepare(0, &[]);
        for (ahead_ms, single_partition_bytes, expected) in
            [(0, Some(1 << 60), "MiB of disk space"), (3_600_000, None, "s behind that member's")]
        {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let new = cluster.prepare_node(&["--join", &listener.local_addr().expect("an address").to_string()]);
            tokio::select! {
                () = describe_as(&listener, ahead_ms, single_partition_bytes) => {}
                () = is_refused(&mut cluster, new, expected) => {}
            }
        }
    });
}

#[test]
fn a_node_uses_no_default_client_port_if_the_member_does_not_describe_its_own() {
    run(async {
        let mut cluster = Cluster::prepare(0, &[]);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let new = prepare_with_defaults(&mut cluster, &["--join", &address]);
        tokio::select! {
            () = describe_as(&listener, 0, None) => {}
            () = is_refused(&mut cluster, new, "with --listen-client-urls, or upgrade the members first") => {}
        }
    });
}

#[test]
fn settings_and_dry_runs_leave_an_unmanaged_cluster_alone() {
    run(async {
        let mut cluster = Cluster::start_with(3, &["--partitions=1"]).await;
        let mut client = nodes(&cluster, 0);
        let configure = |factor: Option<&str>, dry_run| ConfigureNodesRequest {
            replication_factor: factor.map(str::to_owned),
            paused: Some(true),
            grace_period_ms: Some(5000),
            dry_run,
        };
        let forecast = client.configure(configure(Some("1"), true)).await.expect("a dry run").into_inner();
        assert_eq!(forecast.settings.expect("settings").replication_factor, "1");
        assert_eq!(list(&cluster, 0).await.version, 0);
        client.configure(configure(None, false)).await.expect("new settings");
        let drain = |node: &str| DrainNodeRequest { node: node.to_owned(), cancel: true, dry_run: false };
        let recover = RecoverPartitionRequest { partition: 1, dry_run: true };
        for (status, code) in [
            (client.configure(configure(Some("2"), false)).await.err(), Code::InvalidArgument),
            (client.configure(ConfigureNodesRequest::default()).await.err(), Code::InvalidArgument),
            (client.token(JoinTokenRequest { ttl_ms: u64::MAX }).await.err(), Code::InvalidArgument),
            (client.recover_partition(recover).await.err(), Code::InvalidArgument),
            (client.drain(drain("n9")).await.err(), Code::NotFound),
            (client.drain(drain("n1")).await.err(), Code::FailedPrecondition),
        ] {
            assert_eq!(status.as_ref().map(tonic::Status::code), Some(code), "{status:?}");
        }

        // The list needs no majority.
        cluster.kill(1);
        cluster.pause(2);
        let list = list(&cluster, 0).await;
        let settings = list.settings.expect("settings");
        assert_eq!((settings.managed, settings.paused, settings.grace_period_ms), (false, true, 5000));
        assert_eq!(list.nodes.iter().map(|node| node.reachable).collect::<Vec<_>>(), [true, false, false]);
        let partitions: Vec<_> =
            list.partitions.iter().map(|one| (one.number, one.voters.len(), one.health())).collect();
        assert_eq!(partitions, [(0, 3, Health::Unavailable)]);
    });
}

#[test]
fn founders_with_different_replication_factors_refuse_each_other() {
    run(async {
        let mut cluster = Cluster::prepare(2, &[]);
        cluster.nodes[0].flags.push("--replication-factor=3".to_owned());
        (0..2).for_each(|at| cluster.restart(at));
        logs(&cluster, 1, "another --replication-factor").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_node_joins_with_a_token_and_restarts_with_the_same_command() {
        run(async {
            let flags = ["--partitions=4", "--partition-rule=a/=keys", "--consensus=multi-paxos"];
            let mut cluster = Cluster::start_with(3, &flags).await;
            cluster.client(0).put("a/1", "1").await.expect("a put");
            let (expired, valid) = (token(&cluster, 1).await, token(&cluster, 0).await);
            // Neither of the first two addresses is a peer port.
            let addresses =
                format!("{},{},127.0.0.1:{}", unused_url(), cluster.nodes[0].endpoint(), cluster.nodes[1].peer_port);
            let new = prepare_with_defaults(&mut cluster, &["--join", &addresses, "--join-token", ""]);
            is_refused(&mut cluster, new, "a join token is required").await;
            logs(&cluster, new, "like a client port").await;
            for (token, name, expected) in [
                ("wrong", "n3", "sinew node token"),
                (&expired, "n3", "sinew node token"),
                (&valid, "n0", "another --name"),
            ] {
                set_flag(&mut cluster.nodes[new].flags, "--join-token", token);
                set_flag(&mut cluster.nodes[new].flags, "--name", name);
                is_refused(&mut cluster, new, expected).await;
            }
            set_flag(&mut cluster.nodes[new].flags, "--name", "n3");
            let nowhere = unused_url();
            for (flag, expected) in [
                ("--consensus=raft", "the cluster to join runs multi-paxos"),
                ("--partitions=2", "omit both flags"),
                (&format!("--initial-advertise-peer-urls={nowhere}"), &format!("the joining node at {nowhere}")),
            ] {
                cluster.nodes[new].flags.push(flag.to_owned());
                is_refused(&mut cluster, new, expected).await;
                cluster.nodes[new].flags.pop();
            }
            let before = list(&cluster, 1).await;
            assert!(!before.settings.expect("settings").managed, "tokens and refusals change no placement");
            assert_eq!((before.nodes.len(), before.partitions.len(), before.settled), (3, 4, true));

            // The node is admitted, and stops before it has created its data directory.
            let occupied = format!("--wal-dir={}", cluster.nodes[0].data_dir.display());
            cluster.nodes[new].flags.push(occupied);
            is_refused(&mut cluster, new, "has set the replication factor to 3").await;
            logs(&cluster, 1, "has set the replication factor to 3").await;
            let admitted = list(&cluster, 1).await.nodes.pop().expect("nodes");
            assert_eq!((admitted.name.as_str(), admitted.state()), ("n3", State::Joining));
            cluster.nodes[new].flags.pop();
            cluster.nodes[new].flags.extend(["--zone=b", "--weight=200", "--replication-factor=5"].map(String::from));
            set_flag(&mut cluster.nodes[new].flags, "--join-token", &expired);
            cluster.restart(new);
            logs(&cluster, new, READY).await;
            assert_eq!(cluster.client(new).id().await, admitted.id);
            assert_eq!(cluster.client(new).get("a/1").await.expect("a read").kvs.len(), 1);
            let settled = cluster.settled().await;
            assert!(settled.partitions.iter().all(|partition| partition.voters.len() == 3), "{settled:?}");
            let node = settled.nodes.last().expect("nodes");
            assert_eq!((node.zone.as_str(), node.weight, node.state()), ("b", 200, State::Serving));
            assert_eq!(node.client_urls, [format!("http://{}", cluster.nodes[new].endpoint())]);
            assert!(node.replicas > 0, "{node:?}");

            cluster.kill(new);
            cluster.restart(new);
            cluster.wait_ready().await;
            assert_eq!(cluster.client(new).id().await, admitted.id);
            logs(&cluster, new, "--replication-factor 5 is ignored").await;

            // A wiped node follows the advice, and becomes another member.
            cluster.kill(new);
            std::fs::remove_dir_all(&cluster.nodes[new].data_dir).expect("a data directory");
            set_flag(&mut cluster.nodes[new].flags, "--join-token", &valid);
            is_refused(&mut cluster, new, &format!("sinew member remove {:x}", admitted.id)).await;
            cluster.client(1).remove(admitted.id).await.expect("a removal");
            cluster.restart(new);
            cluster.wait_ready().await;
            assert_ne!(cluster.client(new).id().await, admitted.id);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_node_that_missed_all_changes_learns_the_members_at_its_join_addresses() {
        run(async {
            let mut cluster = Cluster::start_with(1, &["--partitions=2", "--replication-factor=1"]).await;
            let absent = cluster.join(&[]).await;
            let drain = DrainNodeRequest { node: "n1".to_owned(), ..Default::default() };
            nodes(&cluster, 0).drain(drain).await.expect("a drain");
            cluster.wait_placement("n1 is drained", |list| list.nodes[1].state() == State::Drained).await;
            cluster.kill(absent);
            let successor = cluster.join(&[]).await;
            let remove =
                RemoveNodeRequest { node: format!("{:x}", cluster.client(0).id().await), ..Default::default() };
            assert_eq!(
                nodes(&cluster, successor).remove(remove).await.expect("a removal").into_inner().node_name,
                "n0"
            );
            cluster.wait_exit(0).await;
            cluster.client(successor).put("a", "1").await.expect("a put");

            let address = peer_url(&cluster, successor);
            set_flag(&mut cluster.nodes[absent].flags, "--join", &address);
            cluster.restart(absent);
            cluster.wait_ready().await;
            assert_eq!(cluster.client(absent).get("a").await.expect("a read").kvs.len(), 1);

            // A copy of a running node is no new node.
            let clone = cluster.prepare_node(&["--join", &address]);
            cluster.pause(absent);
            copy(&cluster.nodes[absent].data_dir, &cluster.nodes[clone].data_dir);
            cluster.resume(absent);
            let expected = format!("(n1), which is running at {}", peer_url(&cluster, absent));
            is_refused(&mut cluster, clone, &expected).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn etcd_membership_calls_work_in_a_managed_cluster() {
        run(async {
            let mut cluster = Cluster::start_with(3, &["--partitions=2", "--replication-factor=3"]).await;
            let client = cluster.client(0);
            client.put("a", "1").await.expect("a put");
            let taken = client.add(&peer_url(&cluster, 1), false).await.expect_err("another member is there");
            assert_eq!(taken.message(), "etcdserver: Peer URLs already exists");
            // Members that never start neither block each other nor the start of a third.
            let mut absent = Vec::new();
            for _ in 0..3 {
                absent.push(client.add(&unused_url(), false).await.expect("a member").member.expect("a member").id);
            }
            let new = cluster.prepare_node(&["--initial-cluster", "", "--initial-cluster-state", ""]);
            let added = client.add(&peer_url(&cluster, new), true).await.expect("a learner");
            let id = added.member.as_ref().expect("a member").id;
            let second = client.add(&unused_url(), true).await.expect_err("--max-learners is 1");
            assert_eq!(second.message(), "etcdserver: too many learner members in cluster");
            let early = client.promote(id).await.expect_err("it has not started");
            assert!(early.message().ends_with("in sync with leader"), "{early}");

            let mut named = added.clone();
            named.members.retain(|member| !absent.contains(&member.id));
            for at in 1..3 {
                listed(&cluster.client(at), "the learner is known", |members| members.len() == 7).await;
            }
            renew(&mut cluster, new, &named);
            cluster.restart(new);
            logs(&cluster, new, "as a learner").await;
            assert_eq!(list(&cluster, 0).await.nodes.iter().find(|node| node.id == id).expect("listed").replicas, 0);
            eventually("a promotion", || async { client.promote(id).await.map_err(|status| status.to_string()) }).await;
            let again = client.promote(id).await.expect_err("no learner any more");
            assert_eq!(again.message(), "etcdserver: can only promote a learner member");
            client.update(absent[0], &unused_url()).await.expect("an update");
            for id in absent {
                client.remove(id).await.expect("a removal");
            }
            assert_eq!(client.remove(404).await.expect_err("no such member").code(), Code::NotFound);
            let settled = cluster.settled().await;
            assert_eq!(settled.nodes.iter().filter(|node| node.role() == Role::NonVoter).count(), 1, "{settled:?}");
            listed(&client, "nobody is a learner", |all| all.len() == 4 && all.iter().all(|one| votes(all, one.id)))
                .await;

            // A member confirms its own removal.
            client.remove(client.id().await).await.expect("a removal");
            cluster.wait_exit(0).await;
            cluster.settled().await;
            let client = cluster.client(new);
            assert_eq!(client.get("a").await.expect("a read").kvs.len(), 1);
            cluster
                .wait_placement("three voters", |list| list.nodes.iter().all(|node| node.role() != Role::NonVoter))
                .await;
            let live = cluster.client(1).id().await;
            cluster.kill(2);
            eventually("a refusal", || async {
                let refused = client.remove(live).await.expect_err("one of two voters would be left");
                if refused.message() == NOT_ENOUGH { Ok(()) } else { Err(refused.to_string()) }
            })
            .await;

            // A founder that has lost its data gets all steps in one message, and creates no directory.
            std::fs::remove_dir_all(&cluster.nodes[2].data_dir).expect("a data directory");
            is_refused(&mut cluster, 2, "has lost its data").await;
            assert!(!cluster.nodes[2].data_dir.exists());
            let (log, address) = (cluster.output(2), peer_url(&cluster, 1));
            let steps = ["sinew member remove", "sinew node token", &format!("--join {address} --join-token")];
            assert!(steps.iter().all(|step| log.contains(step)), "{log}");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_removed_node_responds_to_every_request_that_it_has_accepted() {
        run(async {
            let mut cluster = Cluster::start_with(2, &["--partitions=2", "--replication-factor=1"]).await;
            let leader = cluster.leader().await;
            let follower = 1 - leader;
            let write = |client: Client, key: String| async move {
                loop {
                    // An error that the client has made itself has a source.
                    match client.put(&key, "v").await {
                        Err(status) if status.source().is_some() => return,
                        Ok(_) | Err(_) => {}
                    }
                }
            };
            let writers: JoinSet<_> =
                (0..8).map(|nth| write(cluster.client(follower), format!("d{nth}/key"))).collect();
            cluster.succeeds(leader, &["node", "remove", &format!("n{follower}")]).await;
            assert_eq!(cluster.wait_exit(follower).await.code(), Some(1));
            writers.join_all().await;
            // A request without a response would have kept its connection open.
            let log = cluster.output(follower);
            assert!(log.contains("was removed from the cluster") && !log.contains("still open at shutdown"), "{log}");
            assert!(log.contains(&format!("--join {} --join-token", peer_url(&cluster, leader))), "{log}");
        });
    }
}

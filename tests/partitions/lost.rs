//! Partitions that lose their majority, and the recovery and restore of clusters in which no node holds everything.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::etcdserverpb::{LeaseRevokeRequest, TxnRequest};
use api::sinew::v1::node::Role;
use api::sinew::v1::partition_placement::Health;
use api::sinew::v1::partitions_client::PartitionsClient;
use api::sinew::v1::{ListNodesResponse, LocateRequest};
use base::{ClusterVersion, HistoryId};

use crate::support::client::{Client, prefix_request, put_op, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{restore_words, sinew};
use crate::support::history_id::{history_id, replication_status};
use crate::support::http;
use crate::support::metrics::committed;
use crate::support::scenario::{eventually, run};
use crate::support::versions::wait_for_format;
use crate::support::watch::{Stream, events_through, from, prefix};

const PARTITIONS: usize = 8;
const THREE_REPLICAS: [&str; 4] = ["--partitions", "8", "--replication-factor", "3"];

/// Runs a command that must end with `code`, and returns its output.
#[track_caller]
fn check(code: i32, arguments: &[&str]) -> String {
    let ended = sinew(arguments);
    assert_eq!(ended.status.code(), Some(code), "{arguments:?}: {}", ended.output);
    ended.output
}

/// A directory in each partition. All begin with `d`.
async fn directories(client: &Client) -> BTreeMap<u32, String> {
    let candidates: Vec<_> = (0..200).map(|number| format!("d{number}/")).collect();
    let keys = candidates.iter().map(|directory| format!("{directory}key").into()).collect();
    let located = PartitionsClient::new(client.channel()).locate(LocateRequest { keys }).await.expect("locations");
    let partitions = located.into_inner().locations.into_iter().map(|location| location.partition);
    let directories: BTreeMap<_, _> = partitions.zip(candidates).collect();
    assert_eq!(directories.len(), PARTITIONS);
    directories
}

async fn keys(client: &Client, under: &str) -> BTreeSet<String> {
    let found = eventually("the keys", || async {
        client.range(prefix_request(under)).await.map_err(|status| status.to_string())
    });
    found.await.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}

/// Writes a key, retrying through elections. Returns its revision.
async fn put(client: &Client, key: &str) -> i64 {
    let put = eventually("a put", || async { client.put(key, "v").await.map_err(|status| status.to_string()) });
    revision(put.await.header.as_ref())
}

async fn revoke(client: &Client, id: i64) {
    client.leases().lease_revoke(LeaseRevokeRequest { id }).await.expect("a revocation");
}

fn position(cluster: &Cluster, listed: &ListNodesResponse, id: u64) -> usize {
    let name = &listed.nodes.iter().find(|node| node.id == id).expect("a listed node").name;
    cluster.nodes.iter().position(|node| node.name == *name).expect("a node of the cluster")
}

/// Removes dead nodes, and recovers every partition that has lost its majority. Returns those.
async fn recover(cluster: &Cluster, dead: &[usize]) -> Vec<u32> {
    let endpoints = format!("--endpoints={}", cluster.nodes[cluster.running()[0]].endpoint());
    // A survivor that leads steps down only after an election timeout. Until then, no recovery is considered.
    let is_noticed = |listed: &ListNodesResponse| {
        listed.nodes.iter().filter(|node| !node.reachable).count() == dead.len()
            && listed.partitions.iter().all(|it| it.health() != Health::Unavailable || it.leader == 0)
    };
    let listed = cluster.wait_placement("the loss is noticed", is_noticed).await;
    let lost = listed.partitions.iter().filter(|partition| partition.health() == Health::Unavailable);
    let lost: Vec<_> = lost.map(|partition| partition.number).collect();
    let client = cluster.client(cluster.running()[0]);
    // A node that died just after its start may have kept the cluster from getting an ID.
    let original = HistoryId::new(replication_status(&client).await.history_id);
    let refusal = check(1, &["partition", "recover", &lost[0].to_string(), "--unsafe", &endpoints]);
    assert!(refusal.contains("remove"), "{refusal}");
    let warning = check(0, &["node", "remove", &cluster.nodes[dead[0]].name, "--unsafe", "--dry-run", &endpoints]);
    assert!(warning.contains("would restore the majority of partition"), "{warning}");
    for at in dead {
        check(0, &["node", "remove", &cluster.nodes[*at].name, "--unsafe", &endpoints]);
    }
    let is_still_lost = |listed: &ListNodesResponse| {
        let leaderless = listed.partitions.iter().filter(|partition| partition.leader == 0);
        leaderless.map(|partition| partition.number).eq(lost.iter().copied())
    };
    cluster.wait_placement("only the lost partitions have no leader", is_still_lost).await;
    let numbers: Vec<_> = lost.iter().map(u32::to_string).collect();
    check(0, &["partition", "recover", &numbers[0], "--dry-run", &endpoints]);
    let before = history_id(&client).await;
    assert!(original.is_none_or(|original| original == before), "a refusal or a dry run has changed the history ID");
    let words = ["partition", "recover", "--unsafe", &endpoints].into_iter().chain(numbers.iter().map(String::as_str));
    let output = check(0, &words.collect::<Vec<_>>());
    assert_eq!(output.matches(" is recovered on ").count(), lost.len());
    assert_ne!(history_id(&client).await, before);
    assert!(output.contains(&format!(" was {}\n", cluster.nodes[dead[0]].name)), "{output}");
    let kept = cluster.succeeds(cluster.running()[0], &["events"]).await;
    assert!(kept.contains(&format!("! recovery  partition {} was recovered", lost[0])), "{kept}");
    lost
}

/// Waits for the cancellation of a watch, and returns the compaction floor.
async fn compacted(watch: &mut Stream) -> i64 {
    loop {
        let response = watch.next().await;
        if response.canceled {
            return response.compact_revision;
        }
    }
}

/// All initial members vote until the planner demotes some, which may be after the partitions have settled.
async fn settled_with_learners(cluster: &Cluster) -> ListNodesResponse {
    let has_learners = |listed: &ListNodesResponse| listed.nodes.iter().any(|node| node.role() == Role::NonVoter);
    cluster.wait_placement("group 0 has learners", has_learners).await;
    cluster.settled().await
}

/// Like [`choose_loss`], but the survivor leads the partition, and group 0 keeps its leader too.
async fn choose_followers(cluster: &Cluster) -> (u32, usize, [usize; 2]) {
    let listed = settled_with_learners(cluster).await;
    let has_role = |id: u64, role: Role| listed.nodes.iter().any(|node| node.id == id && node.role() == role);
    let chosen = listed.partitions.iter().find_map(|partition| {
        let followers: Vec<_> = partition.voters.iter().copied().filter(|id| *id != partition.leader).collect();
        let followers = <[u64; 2]>::try_from(followers).ok()?;
        followers.iter().any(|id| has_role(*id, Role::NonVoter)).then_some((partition, followers))
    });
    let (partition, followers) = chosen.expect("a follower that does not vote in group 0");
    if let Some(leader) = followers.into_iter().find(|id| has_role(*id, Role::Leader)) {
        let successor = listed.nodes.iter().find(|node| node.role() == Role::Voter).expect("three voters");
        cluster.succeeds(position(cluster, &listed, leader), &["move-leader", &format!("{:x}", successor.id)]).await;
    }
    (partition.number, position(cluster, &listed, partition.leader), followers.map(|id| position(cluster, &listed, id)))
}

/// A partition, its survivor, and two other voters without which group 0 keeps its majority.
async fn choose_loss(cluster: &Cluster) -> (u32, usize, [usize; 2]) {
    let listed = settled_with_learners(cluster).await;
    let votes = |id: &u64| listed.nodes.iter().any(|node| node.id == *id && node.role() != Role::NonVoter);
    let partition = listed.partitions.iter().find(|partition| !partition.voters.iter().all(votes));
    let partition = partition.expect("a partition on a node that does not vote in group 0");
    let mut voters = partition.voters.clone();
    voters.sort_by_key(votes);
    let [first, second, survivor] = [0, 1, 2].map(|nth| position(cluster, &listed, voters[nth]));
    (partition.number, survivor, [first, second])
}

/// Writes a key with a lease and one without to each partition. Returns the directories and the lease.
async fn fill(client: &Client) -> (BTreeMap<u32, String>, i64) {
    let (directories, lease) = (directories(client).await, client.grant(600).await.expect("a lease"));
    for directory in directories.values() {
        put(client, &format!("{directory}plain")).await;
        client.put_leased(&format!("{directory}leased"), lease).await;
    }
    (directories, lease)
}

/// Has a writer for each pair of keys put a rising number into both, and kills these nodes while `commits` rises.
/// Returns the last number that was acknowledged to each.
async fn kill_during_commits(cluster: &mut Cluster, pairs: &[[String; 2]], killed: &[usize]) -> Vec<u64> {
    let write = |pair: &[String; 2]| {
        let (client, pair) = (cluster.client(killed[0]), pair.clone());
        tokio::spawn(async move {
            let mut acknowledged = 0;
            while client.txn(put_both(&pair, acknowledged + 1)).await.is_ok() {
                acknowledged += 1;
            }
            acknowledged
        })
    };
    let (before, writers) = (committed(cluster), pairs.iter().map(write).collect::<Vec<_>>());
    eventually("commits", || async { (committed(cluster) > before + 200).ok_or("too few".to_owned()) }).await;
    killed.iter().for_each(|at| cluster.kill(*at));
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.push(writer.await.expect("a writer does not panic"));
    }
    acknowledged
}

/// Pauses the followers of the partition `lost`, and starts a transaction that its leader prepares but cannot commit.
/// Returns the directory of a partition that still has a majority, and in which the keys under `txn` are blocked.
async fn block_transaction(
    cluster: &Cluster,
    directories: &BTreeMap<u32, String>,
    (lost, survivor, paused): (u32, usize, [usize; 2]),
) -> Option<String> {
    let listed = cluster.settled().await;
    let is_paused = |id: &&u64| paused.contains(&position(cluster, &listed, **id));
    let healthy = listed.partitions.iter().filter(|partition| partition.voters.iter().filter(is_paused).count() < 2);
    let healthy = healthy.min_by_key(|partition| is_paused(&&partition.leader));
    let directory = &directories[&healthy.expect("a partition that keeps its majority").number];
    let client = cluster.client(survivor);
    let pair = [&directories[&lost], directory].map(|it| format!("{it}txn"));
    client.txn(put_both(&pair, 1)).await.expect("a transaction");
    // The read waits until it has finished. A leader with an uncommitted entry would hold back the next prepare.
    keys(&client, "d").await;

    paused.iter().for_each(|at| cluster.pause(*at));
    let brief = client.with_timeout(Duration::from_secs(2));
    assert!(brief.txn(put_both(&pair, 2)).await.is_err(), "a transaction has committed without a majority");
    put(&client, &format!("{directory}elected")).await;
    brief.range(prefix_request(&pair[1])).await.is_err().then(|| directory.clone())
}

fn mod_revision(event: &api::mvccpb::Event) -> i64 {
    event.kv.as_ref().expect("a pair").mod_revision
}

fn put_both(pair: &[String; 2], number: u64) -> TxnRequest {
    TxnRequest { success: pair.iter().map(|key| put_op(key, number.to_string())).collect(), ..Default::default() }
}

/// Recovers a cluster of four nodes offline, and then some of its partitions, each after a crash amid transactions.
async fn check_both_recoveries(mut cluster: Cluster) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("all.snap").display().to_string();
    cluster.settled().await;
    let directories: Vec<_> = directories(&cluster.client(0)).await.into_values().collect();
    let pair = |nth: usize| [0, 1].map(|side| format!("{}{nth}", directories[(nth + side) % PARTITIONS]));
    let pairs: Vec<_> = (0..3 * PARTITIONS).map(pair).collect();

    let acknowledged = kill_during_commits(&mut cluster, &pairs, &[0, 1, 2, 3]).await;
    let [one, two, three, four] = [0, 1, 2, 3].map(|at| cluster.nodes[at].data_dir.display().to_string());
    check(0, &["recover", &one, &two, &three, &four, "--snapshot", &file]);
    let saved = check(0, &["get", "d", "--prefix", "--snapshot", &file]);
    let lines: Vec<_> = saved.lines().collect();
    let value = |key: &String| lines.chunks(2).find(|it| it[0] == key).map_or(0, |it| it[1].parse().expect("a number"));
    for ([first, second], acknowledged) in pairs.iter().zip(acknowledged) {
        assert!(value(first) == value(second) && value(first) >= acknowledged, "{first}, {acknowledged}:\n{saved}");
    }

    (0..4).for_each(|at| cluster.restart(at));
    let (_, survivor, dead) = choose_loss(&cluster).await;
    kill_during_commits(&mut cluster, &pairs, &dead).await;
    recover(&cluster, &dead).await;
    // No key stays blocked, in the recovered partitions or in the others.
    let client = cluster.client(survivor);
    for pair in &pairs {
        eventually("a transaction", || async { client.txn(put_both(pair, 0)).await.map_err(|it| it.to_string()) })
            .await;
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_partition_that_lost_its_majority_is_recovered_from_a_replica_that_lags() {
        run(async {
            let mut cluster = Cluster::start_with(5, &THREE_REPLICAS).await;
            wait_for_format(&cluster, ClusterVersion::LATEST).await;
            let (number, survivor, dead) = choose_loss(&cluster).await;
            let listed = cluster.settled().await;
            let bystander = (0..5).find(|at| *at != survivor && !dead.contains(at)).expect("five nodes");
            let client = cluster.client(bystander);
            let directories = directories(&client).await;
            let keeps_majority = |partition: &&api::sinew::v1::PartitionPlacement| {
                partition.voters.iter().filter(|id| dead.contains(&position(&cluster, &listed, **id))).count() < 2
            };
            let healthy: Vec<_> =
                listed.partitions.iter().filter(keeps_majority).map(|it| &directories[&it.number]).collect();
            let key = |name: &str| format!("{}{name}", directories[&number]);

            let mut leases = Vec::new();
            for name in ["ended", "leased"] {
                leases.push(client.grant(600).await.expect("a lease"));
                client.put_leased(&key(name), leases[leases.len() - 1]).await;
            }
            put(&cluster.client(survivor), &key("kept")).await;
            let mut remote_watch = Stream::open(&client).await;
            remote_watch.created(prefix(&key(""))).await;

            // The survivor misses a write, the end of a lease and the copy of another.
            cluster.kill(survivor);
            let last_seen = put(&client, &key("lost")).await;
            revoke(&client, leases[0]).await;
            let uncopied = client.grant(600).await.expect("a lease");
            client.put_leased(&key("uncopied"), uncopied).await;
            remote_watch.events(3).await;
            dead.iter().for_each(|at| cluster.kill(*at));
            cluster.restart(survivor);

            for at in cluster.running() {
                put(&cluster.client(at), &format!("{}served", healthy[0])).await;
                eventually("the node is ready", || async {
                    let ready =
                        http::get(cluster.nodes[at].client_port, "/readyz").map_err(|error| error.to_string())?;
                    if ready.0 == 200 { Ok(()) } else { Err(ready.1) }
                })
                .await;
            }
            let mut local_watch = Stream::open(&cluster.client(survivor)).await;
            local_watch.created(prefix(&key(""))).await;
            let pair = [key("pair"), format!("{}pair", healthy[1])];
            let txn = TxnRequest { success: pair.iter().map(|key| put_op(key, "v")).collect(), ..Default::default() };
            // The bystander may not have noticed the loss yet. Its transaction then starts, but gets no revision.
            for at in [survivor, bystander] {
                let coordinator = cluster.client(at).with_timeout(Duration::from_millis(300));
                coordinator.txn(txn.clone()).await.expect_err("a lost participant");
                assert_eq!(keys(&client, &pair[1]).await, BTreeSet::new(), "the healthy partition is not blocked");
            }

            assert!(recover(&cluster, &dead).await.contains(&number));
            for watch in [&mut remote_watch, &mut local_watch] {
                assert!(compacted(watch).await > last_seen);
            }
            let mut found = keys(&client, "d").await;
            assert_eq!(found.remove(&pair[0]), found.remove(&pair[1]), "a transaction is applied in part");
            assert_eq!(found, [key("kept"), key("leased"), format!("{}served", healthy[0])].into());
            assert!(put(&client, &key("kept")).await > last_seen);
            client.txn(txn).await.expect("a transaction");
            revoke(&client, leases[1]).await;
            revoke(&client, uncopied).await;

            // The other nodes get replicas again, and keep the data when the survivor fails too.
            let is_rebuilt = |listed: &ListNodesResponse| listed.partitions.iter().all(|it| it.voters.len() == 3);
            cluster.wait_placement("every partition has three voters", is_rebuilt).await;
            cluster.settled().await;
            cluster.kill(survivor);
            assert_eq!(keys(&client, &key("")).await, [key("kept"), key("pair")].into());
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_cluster_that_no_node_holds_is_recovered_restored_and_loses_a_node() {
        run(async {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let [file, again] = ["all.snap", "again.snap"].map(|name| folder.path().join(name).display().to_string());
            let mut old = Cluster::start_with(3, &["--partitions", "8", "--replication-factor", "1"]).await;
            old.settled().await;
            let (directories, lease) = fill(&old.client(0)).await;
            let expected = keys(&old.client(0), "d").await;
            (0..3).for_each(|at| old.kill(at));
            let [one, two, three] = [0, 1, 2].map(|at| old.nodes[at].data_dir.display().to_string());
            assert!(check(1, &["recover", &one]).contains(" of 8 partitions ("));
            assert!(check(1, &["recover", &one, &two, "--snapshot", &file]).contains("2 data directories lack"));
            assert!(check(1, &["recover", &one, &two, &one]).contains("the same member"));
            assert!(check(0, &["recover", &one, &two, "--dry-run", "--allow-missing-partitions"]).contains("ALL KEYS"));
            assert!(check(0, &["recover", &one, &two, &three, "--snapshot", &file]).contains("3 members hold 16 keys"));

            // The first directory can also become a cluster of one, which starts with the flags that it had.
            check(0, &["recover", &two, &one, &three]);
            assert!(check(1, &["recover", &one, &two]).contains("different clusters"));
            old.restart(1);
            assert_eq!(keys(&old.client(1), "d").await, expected);
            drop(old);

            let mut new = Cluster::prepare(3, &["--partitions", "8"]);
            for node in &new.nodes {
                check(0, &[restore_words(&file, node), vec!["--replication-factor", "1"]].concat());
            }
            new.nodes[0].flags.push("--replication-factor=1".to_owned());
            (0..3).for_each(|at| new.restart(at));
            let listed = new.settled().await;
            assert!(listed.partitions.iter().all(|partition| partition.voters.len() == 1), "{listed:?}");
            let client = new.client(0);
            assert_eq!(keys(&client, "d").await, expected);
            check(0, &["snapshot", "save", &again, &format!("--endpoints={}", new.nodes[1].endpoint())]);
            assert!(check(0, &["snapshot", "status", &again]).contains(", 16, "));
            let saved = std::fs::read(&again).expect("the snapshot");
            assert!(!saved.windows(9).any(|window| window == b"mtopology"));

            // Without a survivor, the partitions of the dead node start empty.
            let mut watch = Stream::open(&client).await;
            let before = revision(watch.created(prefix("d")).await.header.as_ref());
            new.kill(2);
            let lost = recover(&new, &[2]).await;
            assert!(compacted(&mut watch).await > before);
            let is_kept = |key: &&String| lost.iter().all(|number| !key.starts_with(&directories[number]));
            assert_eq!(keys(&client, "d").await, expected.iter().filter(is_kept).cloned().collect());
            for number in &lost {
                client.put_leased(&format!("{}leased", directories[number]), lease).await;
            }
            (0..2).for_each(|at| new.kill(at));
            (0..2).for_each(|at| new.restart(at));
            assert_eq!(keys(&client, "d").await.len(), 2 * PARTITIONS - lost.len());
            revoke(&client, lease).await;
            assert_eq!(keys(&client, "d").await.len(), PARTITIONS - lost.len());
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_blocked_transaction_stops_only_the_watches_of_its_keys() {
        run(async {
            let cluster = Cluster::start_with(5, &THREE_REPLICAS).await;
            let directories = directories(&cluster.client(0)).await;
            // A leader may change at any time.
            let (directory, survivor, paused) = eventually("a blocked transaction", || async {
                let loss @ (_, survivor, paused) = choose_followers(&cluster).await;
                let Some(directory) = block_transaction(&cluster, &directories, loss).await else {
                    paused.iter().for_each(|at| cluster.resume(*at));
                    return Err("it was not prepared".to_owned());
                };
                Ok((directory, survivor, paused))
            })
            .await;
            let client = cluster.client(survivor);
            let [free, blocked] = ["free", "txn"].map(|name| format!("{directory}{name}"));

            let mut stream = Stream::open(&client).await;
            stream.created(prefix(&free)).await;
            for is_beside_blocked in [false, true] {
                if is_beside_blocked {
                    stream.create(from(1, prefix(&blocked)));
                }
                for _ in 0..3 {
                    let revision = put(&client, &free).await;
                    while stream.next().await.events.last().is_none_or(|event| mod_revision(event) < revision) {}
                }
            }

            let mut stream = Stream::open(&client).await;
            stream.created(from(1, prefix(&blocked))).await;
            let free_at = put(&client, &free).await;
            // Long enough for a watch to pass the blocked transactions, if it could.
            tokio::time::sleep(Duration::from_secs(1)).await;
            paused.iter().for_each(|at| cluster.resume(*at));
            let last = put(&client, &format!("{blocked}-last")).await;
            assert!(last > free_at);
            let events = events_through(&mut stream, last).await;
            assert!(events.is_sorted_by_key(mod_revision));
            let pairs = client.range(prefix_request(&blocked)).await.expect("the keys").kvs;
            assert_eq!(events.len() as i64, pairs.iter().map(|kv| kv.version).sum::<i64>(), "an event is missing");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn both_recoveries_finish_the_queued_transactions() {
        run(async {
            let cluster = Cluster::start_with(4, &THREE_REPLICAS).await;
            wait_for_format(&cluster, ClusterVersion::LATEST).await;
            check_both_recoveries(cluster).await;
        });
    }
}

//! The operator's changes, their refusals, and the forecast.

use std::assert_matches;
use std::time::Duration;

use base::{GroupId, Index, NodeId, ReplicaId, Revision};
use placement::admin::{
    Cluster, NODES_MAX, Refusal, TOKENS_MAX, Waiting, check_token, check_weight, check_zone, node_of,
};
use placement::{Factor, Intent, JoinToken, Replica, Report, Topology, WEIGHT};

use crate::fake::{Fake, MIB};

fn unmanaged(voters: usize) -> Cluster {
    let mut fake = Fake::settled(&vec![""; voters], 8, Factor::All);
    fake.set_bytes(MIB);
    Cluster { topology: Topology::default(), ..fake.cluster() }
}

#[test]
fn the_first_join_manages_the_cluster_and_sets_the_factor_unless_one_was_chosen() {
    for (voters, factor) in [(1, Factor::Three), (4, Factor::Three), (5, Factor::Five)] {
        let next = unmanaged(voters).admit(NodeId(9), 77, "a", WEIGHT).unwrap();
        assert_eq!((next.version, next.is_managed, next.factor, next.nodes.len()), (1, true, Some(factor), voters + 1));
        assert_eq!((node_of(&next, 77), node_of(&next, 78), next.rows.len()), (Some(NodeId(9)), None, 0));
    }
    let mut cluster = unmanaged(3);
    cluster.topology = cluster.set(Some(Factor::All), None).unwrap();
    cluster.topology = cluster.admit(NodeId(9), 77, "", WEIGHT).unwrap();
    assert_eq!(cluster.topology.factor, Some(Factor::All));
    assert_eq!(cluster.admit(NodeId(10), 77, "", WEIGHT), Err(Refusal::NodeExists(NodeId(9))));
}

#[test]
fn learners_keep_their_meaning_when_a_cluster_becomes_managed() {
    let mut cluster = unmanaged(3);
    cluster.members.extend([4, 5].map(|id| Replica { id: ReplicaId(id), node: NodeId(id), is_voter: false }));
    cluster.promoting.push(NodeId(5));
    let records: Vec<_> = cluster.manage().nodes.values().map(|it| (it.intent, it.has_started)).skip(2).collect();
    assert_eq!(records, [(Intent::Serve, true), (Intent::Learn, false), (Intent::Serve, false)]);
    assert_eq!(cluster.promote(NodeId(4)), Err(Refusal::LearnerNotReady(NodeId(4))));
    assert_eq!(cluster.promote(NodeId(1)), Err(Refusal::NotLearner(NodeId(1))));
    assert_eq!(cluster.drain(NodeId(4)), Err(Refusal::IsLearner(NodeId(4))));
}

#[test]
fn settings_and_tokens_leave_a_cluster_unmanaged() {
    let mut cluster = unmanaged(3);
    let token = |byte: u8, expires_unix_ms| JoinToken { hash: [byte; 32], expires_unix_ms };
    for byte in 0..TOKENS_MAX as u8 {
        cluster.topology = cluster.add_token(token(byte, 1000 + u64::from(byte)), 0).unwrap();
    }
    assert_eq!(cluster.add_token(token(200, 5000), 999), Err(Refusal::TooManyTokens));
    assert_eq!(cluster.add_token(token(200, 5000), 1009).unwrap().tokens.len(), TOKENS_MAX - 9);
    assert_eq!(cluster.add_token(token(200, u64::MAX), 1009), Err(Refusal::BadTokenTtl));
    assert_eq!(check_token(&cluster.topology, &[1; 32], 1000), Ok(()));
    assert_eq!(check_token(&cluster.topology, &[1; 32], 1001), Err(Refusal::BadToken));
    assert_eq!(check_token(&cluster.topology, &[200; 32], 0), Err(Refusal::BadToken));
    cluster.topology = cluster.set(None, Some(Duration::from_secs(5))).unwrap();
    assert!(!cluster.pause(true).is_managed);
}

#[test]
fn a_year_of_join_tokens_leaves_only_the_valid_ones() {
    const HOUR_MS: u64 = 3_600_000;
    let mut cluster = unmanaged(3);
    for hour in 0..365 * 24_u64 {
        let mut hash = [0; 32];
        hash[..8].copy_from_slice(&hour.to_be_bytes());
        let token = JoinToken { hash, expires_unix_ms: (hour + 24) * HOUR_MS };
        cluster.topology = cluster.add_token(token, hour * HOUR_MS).unwrap();
    }
    assert_eq!(cluster.topology.tokens.len(), 24);
}

#[test]
fn values_beyond_their_limits_are_refused() {
    let mut cluster = unmanaged(3);
    assert_eq!(cluster.set(None, Some(Duration::ZERO)), Err(Refusal::BadGracePeriod(Duration::ZERO)));
    assert!(check_zone("eu-west-1a").is_ok() && check_zone("a b").is_err() && check_zone(&"a".repeat(64)).is_err());
    assert!(check_weight(1).is_ok() && check_weight(0).is_err() && check_weight(10_001).is_err());
    for node in 4..=NODES_MAX as u64 {
        cluster.topology = cluster.announce(NodeId(node), false).unwrap();
    }
    assert_eq!(cluster.announce(NodeId(1000), true), Err(Refusal::TooManyNodes));
    let unknown = cluster.drain(NodeId(0xabc)).unwrap_err().to_string();
    assert_eq!(unknown, "node abc is not a member of the cluster: see `sinew node list`");
}

#[test]
fn a_drain_needs_enough_nodes_but_a_removal_at_once_does_not() {
    let cluster = Fake::settled(&[""; 3], 8, Factor::Three).cluster();
    let too_few = Err(Refusal::TooFewNodes { nodes: 2, factor: 3 });
    assert_eq!((&cluster.drain(NodeId(1)), &cluster.remove(NodeId(1), false)), (&too_few, &too_few));
    assert_eq!(cluster.set(Some(Factor::Five), None), Err(Refusal::TooFewNodes { nodes: 3, factor: 5 }));
    assert!(cluster.remove_at_once(NodeId(1)).is_ok());
    assert_eq!(unmanaged(1).remove_at_once(NodeId(1)), Err(Refusal::LastNode(NodeId(1))));
}

#[test]
fn no_change_takes_a_live_majority() {
    let mut cluster = unmanaged(3);
    cluster.reports.remove(&NodeId(3));
    let refusal = Err(Refusal::LosesMajority { group: GroupId::META, node: NodeId(2) });
    assert_eq!((&cluster.drain(NodeId(2)), &cluster.remove_at_once(NodeId(2))), (&refusal, &refusal));
    assert!(cluster.remove(NodeId(3), false).is_ok());

    let cluster = Fake::settled(&[""; 3], 8, Factor::One).cluster();
    assert_matches!(cluster.remove_at_once(NodeId(2)), Err(Refusal::LosesMajority { group, .. }) if group.0 > 0);
    assert!(cluster.remove(NodeId(2), false).is_ok());
}

#[test]
fn no_change_exceeds_a_quota() {
    let mut fake = Fake::settled(&[""; 4], 16, Factor::Three);
    fake.set_bytes(10 * MIB);
    fake.nodes.values_mut().for_each(|node| node.quota_bytes = 170 * MIB);
    for result in [fake.cluster().drain(NodeId(1)), fake.cluster().set(Some(Factor::All), None)] {
        assert_matches!(result, Err(Refusal::QuotaExceeded { bytes, .. }) if bytes == 10 * MIB);
    }
    fake.nodes.values_mut().for_each(|node| node.quota_bytes = 180 * MIB);
    fake.change(|cluster| cluster.drain(NodeId(1)));
    fake.settle();
    assert_eq!(fake.counts(), [0, 16, 16, 16]);
}

#[test]
fn the_forecast_is_what_the_planner_does() {
    let mut fake = Fake::settled(&["a", "b", "c", "a", "b", "c"], 32, Factor::Three);
    fake.set_bytes(2 * MIB);
    let drained = fake.cluster().drain(NodeId(1)).unwrap();
    let forecast = fake.cluster().forecast(&drained);
    assert_eq!((forecast.of(NodeId(1)).count(), forecast.bytes()), (16, 32 * MIB));
    fake.change(|cluster| Ok(cluster.pause(true)));
    fake.change(|cluster| cluster.drain(NodeId(1)));
    assert_eq!(fake.cluster().waiting(), Some(Waiting::Paused));
    fake.change(|cluster| Ok(cluster.pause(false)));
    fake.run(2);
    assert!((1..32 * MIB).contains(&fake.cluster().forecast(&fake.topology).bytes()));
    fake.settle();
    assert!(forecast.moves.iter().all(|it| fake.topology.rows[&it.partition].replica_on(it.to.unwrap()).is_some()));
    assert_eq!((fake.copies, fake.cluster().forecast(&fake.topology).moves), (16, vec![]));

    let cluster = unmanaged(4);
    assert_eq!(cluster.forecast(&cluster.drain(NodeId(4)).unwrap()).of(NodeId(4)).count(), 8);
}

#[test]
fn a_partition_is_recovered_only_after_its_lost_nodes_are_removed() {
    let mut fake = Fake::settled(&[""; 6], 16, Factor::Three);
    let lost = [NodeId(5), NodeId(6)];
    let is_hit = |id: &&GroupId| lost.iter().all(|node| fake.topology.rows[*id].replica_on(*node).is_some());
    let partition = *fake.groups.keys().find(is_hit).unwrap();
    let recover = |fake: &Fake| fake.cluster().recover_partition(partition, Revision(500));
    assert_eq!(recover(&fake), Err(Refusal::HasMajority(partition)));

    lost.iter().for_each(|node| fake.node(node.0).is_up = false);
    fake.settle();
    assert_eq!(fake.cluster().waiting(), Some(Waiting::NoMajority(partition)));
    assert_eq!(recover(&fake), Err(Refusal::NotRemoved { partition, node: NodeId(5) }));
    fake.change(|cluster| cluster.remove(NodeId(5), false));
    let refusal = Err(Refusal::Irreversible { partition, node: NodeId(6) });
    assert_eq!(fake.cluster().remove(NodeId(6), false), refusal);
    assert_eq!(fake.cluster().remove_at_once(NodeId(6)), refusal);
    fake.change(|cluster| cluster.remove(NodeId(6), true));
    fake.settle();
    assert!(fake.cluster().health(partition).is_unavailable);

    let survivor = fake.topology.rows[&partition].members()[0];
    let (next, loss) = recover(&fake).unwrap();
    assert_eq!((loss.survivor, loss.node, loss.lost), (Some(survivor.node), survivor.node, lost.to_vec()));
    let row = &next.rows[&partition];
    assert_eq!(row.recovery().unwrap().survivor, Some(survivor.id));
    assert!(row.index() > Index(1 << 32) && row.members()[0].id != survivor.id);
    fake.change(|_| Ok(next));
    assert_eq!(recover(&fake), Err(Refusal::HasMajority(partition)));
    fake.settle();
    assert_eq!(fake.cluster().health(partition).live_voters, 3);
}

#[test]
fn a_recovery_takes_the_most_advanced_survivor_or_starts_empty() {
    for (factor, survivor, discarded) in [(Factor::Five, Some(NodeId(2)), vec![NodeId(1)]), (Factor::One, None, vec![])]
    {
        let fake = Fake::settled(&[""; 5], 8, factor);
        let (partition, _) = fake.topology.replicas_on(NodeId(5)).next().unwrap();
        let mut cluster = fake.cluster();
        cluster.topology.nodes.retain(|node, _| node.0 <= 2);
        cluster.reports.values_mut().flat_map(|report| &mut report.replicas).for_each(|it| it.leadership = None);
        let (_, loss) = cluster.recover_partition(partition, Revision(500)).unwrap();
        assert_eq!((loss.survivor, loss.discarded), (survivor, discarded));
    }
}

#[test]
fn a_removed_node_that_closes_its_peer_port_is_stopping() {
    let mut cluster = Fake::settled(&["a", "b", "c", "a"], 4, Factor::Three).cluster();
    let node = NodeId(9);
    let mut record = cluster.topology.nodes[&NodeId(1)].clone();
    record.intent = Intent::Leave;
    cluster.topology.nodes.insert(node, record);
    cluster.reports.insert(node, Report::default());
    assert_eq!(cluster.waiting(), Some(Waiting::Stopping(node)));
}

#[test]
fn no_recovery_is_advised_or_made_while_the_nodes_may_run() {
    let mut cluster = Fake::settled(&["a", "b", "c", "a", "b", "c"], 16, Factor::Three).cluster();
    cluster.reports.extend([5, 6].map(|node| (NodeId(node), Report::default())));
    assert_eq!(cluster.waiting(), Some(Waiting::Unconnectable(NodeId(5))));
    assert!(cluster.topology.rows.keys().all(|partition| !cluster.health(*partition).is_under_replicated));
    assert_eq!(cluster.forecast(&cluster.topology).moves, []);
    let (partition, _) = cluster.topology.replicas_on(NodeId(5)).next().unwrap();
    assert_matches!(cluster.recover_partition(partition, Revision(500)), Err(Refusal::Unconnectable(_)));

    cluster.reports.retain(|node, _| node.0 == 1);
    assert_eq!(cluster.waiting(), Some(Waiting::NoQuorum));
}

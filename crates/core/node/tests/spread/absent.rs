//! Nodes that hold only some partitions. Of six nodes, partition 1 is on 1 to 3, partition 2 on 2 to 4, and partition 3
//! on 3 to 5. Node 6 holds none, and leads group 0 unless a test says otherwise.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::planted::{Defect, plant};
use base::{ClusterVersion, GroupId, LeaseId, NodeId, Prng};
use kernel::{Protocol, Refusal};
use mvcc::cross_partition::split;
use mvcc::{Command, LeaseRevoke, OutcomeResult};
use node::protocol::HolderMessage;
use node::{
    Event, LeaderPolicy, LeaseRequestKind, PeerMessage, Reconfiguration, Request, Response, Ticket, Transact, TxnPart,
    TxnQuery, Uncertainty,
};
use txn::{CommitProtocol, Entry, Message};

use crate::harness::{Host, START, Setup, membership};
use crate::world::{Cluster, Completion, put};
use crate::{LEASE, partition, seconds};

/// The node without partitions.
pub(crate) const EMPTY: NodeId = NodeId(6);
const NO_KEYS: [&str; 0] = [];

pub(crate) fn settled(partitions: u64) -> Cluster {
    let (leaders, placed) = (LeaderPolicy::Colocated, Some((6, 3)));
    let mut cluster = Cluster::start(Setup { leaders, placed, ..Setup::new(Protocol::Raft, partitions) }, 6);
    cluster.leads_at(GroupId::META, EMPTY);
    cluster.run_for(seconds(7));
    cluster
}

impl Cluster {
    /// Puts a key into all these partitions at once.
    pub(crate) fn transact(&mut self, on: NodeId, protocol: CommitProtocol, key: &str, partitions: &[u64]) -> Ticket {
        let parts = split(&put(key, LeaseId(0)), &|_, _| partitions.iter().copied().map(partition).collect());
        let parts = parts.iter().map(|(group, part)| (*group, TxnPart::from(part))).collect();
        self.request(on, Request::Transact(Box::new(Transact { protocol, fails_early: false, parts })))
    }

    /// Commits a transaction over partitions 1 and 2, and returns how long that took.
    #[track_caller]
    pub(crate) fn commit(&mut self, on: NodeId, protocol: CommitProtocol, key: &str) -> Duration {
        let (start, ticket) = (self.now, self.transact(on, protocol, key, &[1, 2]));
        let completion = self.wait_for(ticket);
        assert_matches!(completion, Completion::Node(Response::Committed { .. }), "{protocol} on {on}: {completion:?}");
        self.now.since(start)
    }

    pub(crate) fn crash(&mut self, dead: NodeId) {
        self.freeze(dead);
        self.isolate(dead);
        for other in self.ids().into_iter().filter(|other| *other != dead) {
            self.event(other, Event::PeerLost(dead));
        }
    }

    /// The open records, counted on the leaders of their partitions.
    pub(crate) fn open_transactions(&self) -> usize {
        self.hosts.values().map(|host| host.node.transaction_counts().unwrap().open).sum()
    }

    /// Grants the lease, and attaches a key in each of these partitions through one of its holders.
    fn attach(&mut self, partitions: &[u64]) {
        assert_matches!(self.grant(EMPTY, LEASE, 600), OutcomeResult::LeaseGrant(_));
        partitions.iter().for_each(|number| self.put(NodeId(number + 1), partition(*number), "k", LEASE).unwrap());
    }
}

#[test]
fn leaders_are_spread_and_idle_traffic_does_not_grow_with_the_partitions() {
    let idle_messages = |partitions| {
        let mut cluster = settled(partitions);
        cluster.commit(NodeId(5), CommitProtocol::Parallel, "k");
        cluster.run_for(seconds(4));
        for number in 1..=partitions {
            assert_eq!(cluster.elected(partition(number)), NodeId(1 + (number - 1) % 6));
        }
        cluster.sent.clear();
        cluster.run_for(seconds(3));
        assert!(!cluster.sent.iter().any(|message| matches!(message, PeerMessage::Holder(_))));
        cluster.sent.len()
    };
    assert_eq!(idle_messages(3), idle_messages(24));
    assert!(idle_messages(3) <= 6 * 3 * 50, "a node sends more than 50 messages per second");
}

#[test]
fn a_node_without_partitions_reports_the_revision_and_refuses_what_needs_a_replica() {
    let mut cluster = settled(3);
    let mut check = |on, request| {
        let ticket = cluster.request(on, request);
        cluster.wait_for(ticket)
    };
    let Completion::Applied(written) =
        check(NodeId(1), Request::Propose { group: partition(1), payload: put("k", LeaseId(0)).encode() })
    else {
        panic!("not applied")
    };
    let current = check(EMPTY, Request::ReadPartitions { groups: Vec::new() });
    assert_eq!(current, Completion::Node(Response::ReadReadyAt(written.revision)));
    let not_here = Completion::Node(Response::Refused(Refusal::NotLeader(None)));
    assert_eq!(check(NodeId(1), Request::ReadPartitions { groups: vec![partition(1), partition(2)] }), not_here);
    let kind = LeaseRequestKind::EnsureCopy { partition: partition(1), newer_than: 0 };
    assert_eq!(check(EMPTY, Request::Lease { group: GroupId::META, lease: LEASE, kind }), not_here);
    let removal = Request::Reconfigure { group: GroupId::META, change: Reconfiguration::Remove(NodeId(5)) };
    assert_eq!(check(EMPTY, removal), Completion::Node(Response::Refused(Refusal::BadMembership)));
    for host in cluster.hosts.values() {
        assert_eq!(host.node.cluster_status().unwrap().membership.voters.len(), 6);
        assert_eq!(host.node.missing_replicas(), []);
        assert!(host.stores.values().all(|store| store.machine.cluster_version() == ClusterVersion::LATEST));
    }
}

#[test]
fn any_node_coordinates_with_any_protocol_and_waits_for_no_timer() {
    let mut cluster = settled(3);
    for (on, protocol) in cluster.ids().into_iter().flat_map(|on| CommitProtocol::ALL.map(|protocol| (on, protocol))) {
        let (start, ticket) = (cluster.now, cluster.transact(on, protocol, &format!("{on}/{protocol}"), &[1, 2]));
        let Completion::Node(Response::Committed { revision, .. }) = cluster.wait_for(ticket) else {
            panic!("{protocol}")
        };
        assert!(cluster.now.since(start) < Duration::from_millis(30), "{protocol} on {on}");
        let query = cluster.request(on, Request::Transactions(TxnQuery::CommittedAt(revision)));
        let Completion::Node(Response::Transactions(views)) = cluster.wait_for(query) else { panic!("no report") };
        assert_eq!(views[0].txn.protocol(), protocol);
        assert_eq!(views[0].course.unwrap().rounds, if protocol == CommitProtocol::Parallel { 1 } else { 2 });
        let held = [1, 2].map(partition).into_iter().filter(|group| cluster.node(on).status(*group).is_some());
        assert!(views[0].parts.iter().map(|part| part.group).eq(held));
    }
    cluster.run_for(seconds(1));
    assert_eq!([1, 2, 3].map(|number| cluster.keys(partition(number)).len()), [18, 18, 0]);
}

#[test]
fn records_are_kept_until_absent_participants_respond_and_new_transactions_begin_above_the_floor() {
    let mut cluster = settled(3);
    for key in ["a", "b", "c"] {
        cluster.commit(NodeId(2), CommitProtocol::ThreePhase, key);
    }
    // Node 1 leads partition 1 and lacks partition 2. Node 2 holds both.
    cluster.loses = Box::new(|message| matches!(message, PeerMessage::Holder(HolderMessage::Finished { .. })));
    cluster.run_for(seconds(35));
    assert_eq!([1, 2].map(|number| cluster.remembered(partition(number))), [3, 0]);
    cluster.loses = Box::new(|_| false);
    cluster.run_for(seconds(3));
    assert_eq!(cluster.remembered(partition(1)), 0);
    cluster.commit(EMPTY, CommitProtocol::Parallel, "d");
    cluster.commit(NodeId(5), CommitProtocol::ThreePhase, "e");
}

#[test]
fn a_transaction_finds_the_successor_of_a_crashed_leader_even_if_its_report_is_lost() {
    let mut cluster = settled(3);
    cluster.commit(EMPTY, CommitProtocol::Parallel, "before");
    cluster.crash(NodeId(1));
    let ticket = cluster.transact(EMPTY, CommitProtocol::Parallel, "during", &[1, 2]);
    cluster.loses = Box::new(|message| matches!(message, PeerMessage::Holder(_)));
    let leads = |cluster: &Cluster| cluster.node(NodeId(2)).status(partition(1)).unwrap().role == kernel::Role::Leader;
    cluster.run_until("a new leader", leads);
    cluster.loses = Box::new(|_| false);
    let elected_at = cluster.now;
    assert_matches!(cluster.wait_for(ticket), Completion::Node(Response::Committed { .. }));
    assert!(cluster.now.since(elected_at) < Duration::from_millis(150));
}

#[test]
fn three_phase_commit_needs_no_acceptor_that_is_lost() {
    let mut cluster = settled(3);
    cluster.deaf = Some(partition(3));
    cluster.crash(NodeId(3));
    cluster.run_for(seconds(3));
    assert!(cluster.commit(EMPTY, CommitProtocol::ThreePhase, "k") < Duration::from_millis(250));
    let ticket = cluster.transact(EMPTY, CommitProtocol::Parallel, "never", &[1, 3]);
    assert_eq!(cluster.wait_for(ticket), Completion::Node(Response::TimedOut));
}

#[test]
fn the_records_of_a_coordinator_that_receives_nothing_are_closed() {
    for protocol in CommitProtocol::ALL {
        // Node 5 follows the leaders of partitions 1 and 2 in no group.
        let (mut cluster, coordinator) = (settled(3), NodeId(5));
        cluster.commit(coordinator, protocol, "before");
        cluster.run_for(seconds(1) / 10);
        cluster.ids().into_iter().for_each(|from| cluster.cut(from, coordinator));
        cluster.transact(coordinator, protocol, "k", &[1, 2]);
        cluster.run_for(seconds(1) / 10);
        assert_eq!(cluster.open_transactions(), 2, "{protocol}");
        cluster.run_for(seconds(1));
        assert_eq!(cluster.open_transactions(), 0, "{protocol}");
        assert_eq!(cluster.keys(partition(1)), cluster.keys(partition(2)), "{protocol}");
    }
}

#[test]
fn a_vote_that_no_coordinator_awaits_starts_a_recovery() {
    let mut cluster = settled(3);
    cluster.holds = |_| true;
    let is_outcome = |message: &PeerMessage| {
        matches!(message, PeerMessage::Transaction(Message::Propose(_, Entry::Veto(_) | Entry::Finish(..))))
    };
    cluster.loses = Box::new(is_outcome);
    let ticket = cluster.transact(EMPTY, CommitProtocol::Parallel, "k", &[1, 3]);
    assert_eq!(cluster.wait_for(ticket), Completion::Node(Response::Unknown(Uncertainty::Timeout)));
    cluster.run_for(seconds(2));
    cluster.loses = Box::new(|_| false);
    cluster.release();
    cluster.run_until("the late prepares", |cluster| cluster.open_transactions() > 0);
    cluster.run_for(seconds(1) / 4);
    assert_eq!(cluster.open_transactions(), 0);
    assert_eq!(cluster.keys(partition(1)), cluster.keys(partition(3)));
}

#[test]
fn a_lease_ends_at_one_revision_and_without_a_timer_wherever_group_0_is_led() {
    let mut cluster = settled(3);
    for leader in [EMPTY, NodeId(1)] {
        cluster.leads_at(GroupId::META, leader);
        for partitions in [&[2][..], &[1, 2, 3]] {
            let deletions = |cluster: &Cluster| -> BTreeSet<_> {
                cluster.partitions().flat_map(|group| cluster.deleted_at(group)).collect()
            };
            cluster.attach(partitions);
            let (start, before) = (cluster.now, deletions(&cluster).len());
            assert_eq!(cluster.revoke(EMPTY, LEASE), OutcomeResult::LeaseRevoke);
            assert!(cluster.now.since(start) < Duration::from_millis(50), "{partitions:?} under {leader}");
            assert_eq!(cluster.all_keys(), NO_KEYS);
            assert_eq!(deletions(&cluster).len(), before + 1);
        }
    }
}

/// Revokes a lease while one of its partitions has no leader. Returns whether the revocation completes meanwhile.
fn ends_without_a_partition() -> bool {
    let mut cluster = settled(3);
    cluster.attach(&[1, 2, 3]);
    cluster.deaf = Some(partition(2));
    cluster.propose(EMPTY, GroupId::META, &Command::LeaseRevoke(LeaseRevoke { id: LEASE }));
    cluster.run_for(seconds(15));
    if cluster.leases(GroupId::META).is_empty() {
        return true;
    }
    assert_eq!([1, 2, 3].map(|number| cluster.keys(partition(number)).len()), [0, 1, 0]);
    cluster.deaf = None;
    cluster.run_until("the end of the lease", |cluster| cluster.leases(GroupId::META).is_empty());
    assert_eq!(cluster.all_keys(), NO_KEYS);
    false
}

#[test]
fn a_partition_that_does_not_respond_has_not_ended_the_lease() {
    assert!(!ends_without_a_partition());
    plant(Some(Defect::AbsentPartitionEnded));
    let has_ended = ends_without_a_partition();
    plant(None);
    assert!(has_ended, "{} was not noticed", Defect::AbsentPartitionEnded.id());
}

#[test]
fn transactions_are_atomic_and_leases_end_under_message_loss_and_isolation() {
    for seed in 0..3 {
        let (mut cluster, mut random, mut loss) = (settled(3), Prng::new(seed), Prng::new(!seed));
        cluster.attach(&[1, 2, 3]);
        // Kernel messages are spared, so that leaders change only when a node is isolated.
        cluster.loses = Box::new(move |message| !matches!(message, PeerMessage::Group(_)) && loss.below(10) == 0);
        let mut tickets = BTreeMap::new();
        for step in 0..150 {
            if step % 25 == 0 {
                cluster.heal();
                cluster.isolate(NodeId(1 + random.below(6)));
            }
            if step % 25 == 20 {
                let revoke = Command::LeaseRevoke(LeaseRevoke { id: LEASE });
                cluster.propose(NodeId(1 + random.below(6)), GroupId::META, &revoke);
            }
            let (on, key) = (NodeId(1 + random.below(6)), format!("t{step}"));
            let ticket = cluster.transact(on, CommitProtocol::ALL[step % 3], &key, &[1, 3]);
            tickets.insert(key, ticket);
            cluster.run_for(seconds(1) / 10);
        }
        cluster.heal();
        cluster.loses = Box::new(|_| false);
        cluster.run_for(seconds(15));
        let keys = cluster.keys(partition(1));
        assert_eq!(keys, cluster.keys(partition(3)), "seed {seed}");
        assert!(keys.len() > 100, "seed {seed}: only {} commits", keys.len());
        for (key, ticket) in tickets {
            match cluster.completion(ticket).unwrap() {
                Completion::Node(Response::Unknown(_)) => {}
                completion => {
                    assert_eq!(keys.contains(&key), matches!(completion, Completion::Node(Response::Committed { .. })))
                }
            }
        }
        assert_eq!((cluster.open_transactions(), cluster.leases(GroupId::META).len()), (0, 0), "seed {seed}");
        assert!(!cluster.all_keys().contains(&"k".to_owned()), "seed {seed}: a key outlives its lease");
    }
}

/// Otherwise the holders of a partition could not be rolled back, and the partition could not move to the older node.
#[test]
fn no_partition_is_raised_above_the_version_of_a_node_that_does_not_hold_it() {
    let start = |id: u64| {
        let version = if NodeId(id) == EMPTY { ClusterVersion::PREVIOUS } else { ClusterVersion::LATEST };
        let setup =
            Setup { leaders: LeaderPolicy::Colocated, version, placed: Some((6, 3)), ..Setup::new(Protocol::Raft, 3) };
        (NodeId(id), Host::start(setup, id, |_| membership(1..=6), START))
    };
    let mut cluster = Cluster::of((1..=6).map(start).collect());
    // A majority would raise a cluster that is still unused.
    cluster.loses = Box::new(|message| matches!(message, PeerMessage::Understands(_)));
    cluster.leads_at(GroupId::META, NodeId(1));
    cluster.grant(NodeId(1), LEASE, 600);
    cluster.loses = Box::new(|_| false);
    cluster.run_for(seconds(10));
    let stores = cluster.hosts.values().flat_map(|host| host.stores.values());
    let versions: BTreeSet<_> = stores.map(|store| store.machine.cluster_version()).collect();
    assert_eq!(versions, [ClusterVersion::PREVIOUS].into());
}

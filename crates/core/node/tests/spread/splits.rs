//! A running cluster splits its only partition. The test takes the steps of the planner and of the copier.

use std::assert_matches;
use std::collections::BTreeMap;

use base::{ClusterVersion, GroupId, LeaseId, NodeId, Revision};
use kernel::Protocol;
use mvcc::{
    Command, Engine as _, EventBudget, OutcomeResult, Reject, SourceReader, SplitState, SplitStep, SplitSwitch,
    TopologyChange,
};
use node::{LeaseRequestKind, Request, Response};
use placement::{Division, Growth, PartitionMap, Topology};

use crate::harness::Setup;
use crate::seconds;
use crate::world::{Cluster, Completion, put};

const META: GroupId = GroupId::META;
const TARGETS: [GroupId; 2] = [GroupId(1), GroupId(2)];
const LEADER: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(2);
const NO_LEASE: LeaseId = LeaseId(0);

fn change(topology: &Topology) -> TopologyChange {
    TopologyChange { version: topology.version, topology: topology.encode(), founders: Vec::new(), step: None }
}

fn switch(topology: &Topology) -> Command {
    let (change, targets) = (change(topology), TARGETS.to_vec());
    Command::Split(Box::new(SplitStep::Switch(SplitSwitch { change, attempt: 1, source: META, targets, rules: 0 })))
}

impl Cluster {
    fn with_one_partition(protocol: Protocol) -> Self {
        let mut cluster = Self::start(Setup { version: ClusterVersion::LATEST, ..Setup::new(protocol, 0) }, 3);
        cluster.leads_at(META, LEADER);
        cluster.reach_latest_version();
        cluster
    }

    fn reach_latest_version(&mut self) {
        self.run_until("the cluster version", |cluster| {
            let mut stores = cluster.hosts.values().flat_map(|host| host.stores.values());
            stores.all(|store| store.machine.cluster_version() == ClusterVersion::LATEST)
        });
    }

    fn outcome(&mut self, group: GroupId, command: &Command) -> mvcc::Outcome {
        let ticket = self.propose(LEADER, group, command);
        let Completion::Applied(outcome) = self.wait_for(ticket) else { panic!("{command:?} was not applied") };
        outcome
    }

    fn step(&mut self, group: GroupId, step: SplitStep) -> SplitState {
        let result = self.outcome(group, &Command::Split(Box::new(step))).result;
        let OutcomeResult::Split(state) = result else { panic!("{result:?}") };
        state
    }

    /// Takes all steps before the switch. Keys below `m` go to the first target.
    fn copy_and_seal(&mut self) -> Topology {
        let mut topology = Topology::default().next();
        let sources = PartitionMap::default().partitions().collect();
        topology.growth = Some(Growth::new(2, sources, 2, Division::Hash(Vec::new())));
        let holders: Vec<NodeId> = self.ids().into_iter().filter(|id| !self.hosts[id].keeps_word).collect();
        topology.start_attempt(&[holders.clone(), holders.clone()]).unwrap();
        let started = self.outcome(META, &Command::Topology(Box::new(change(&topology))));
        assert_eq!(started.result, OutcomeResult::Topology(true));
        self.run_until("the targets", |cluster| holders.iter().all(|id| cluster.hosts[id].stores.len() == 3));
        self.reach_latest_version();

        let floor = self.step(META, SplitStep::Begin { attempt: 1, rules: 0 }).source().unwrap().floor;
        self.step(META, SplitStep::Seal { attempt: 1 });
        let cursors = TARGETS.map(|target| match self.step(target, SplitStep::Receive { floor }) {
            SplitState::Receiving(cursor) => (target, cursor),
            other => panic!("{other:?}"),
        });
        let (view, place) =
            (self.hosts[&LEADER].stores[&META].engine.view(), |key: &[u8]| TARGETS[usize::from(key[0] >= b'm')]);
        let (mut cursors, mut reader) = (BTreeMap::from(cursors), SourceReader::new(1));
        let opening = loop {
            let budget = EventBudget { events_max: 100, bytes_max: 1 << 20 };
            let page = reader.read(&*view, &cursors, &place, budget).unwrap().unwrap();
            for (target, changes) in page.changes {
                let SplitState::Receiving(cursor) = self.step(target, SplitStep::Copy(changes)) else { panic!() };
                cursors.insert(target, cursor);
            }
            if let Some(opening) = page.opening {
                break opening;
            }
        };
        for target in TARGETS {
            assert_eq!(self.step(target, SplitStep::Open(opening.clone())), SplitState::Opened);
        }
        topology
    }

    fn revision_of_put(&mut self, group: GroupId, key: &str) -> Revision {
        let outcome = self.outcome(group, &put(key, NO_LEASE));
        assert_matches!(outcome.result, OutcomeResult::Put(_), "{outcome:?}");
        outcome.revision
    }
}

#[test]
fn the_oracle_is_dormant_until_a_switch_succeeds_and_continues_without_a_gap_or_an_election() {
    for protocol in Protocol::ALL {
        let mut cluster = Cluster::with_one_partition(*protocol);
        let last = cluster.revision_of_put(META, "a");
        let ballot = cluster.node(LEADER).status(META).unwrap().ballot;
        let topology = cluster.copy_and_seal();
        let switched = topology.switched(1).unwrap();
        let read = cluster.request(FOLLOWER, Request::ReadPartitions { groups: Vec::new() });

        assert_eq!(cluster.outcome(META, &switch(&switched.next())).result, OutcomeResult::Topology(false));
        cluster.run_for(seconds(1));
        assert_eq!(cluster.completion(read), None, "{protocol}");

        assert_eq!(cluster.outcome(META, &switch(&switched)).result, OutcomeResult::Topology(true));
        assert_eq!(cluster.wait_for(read), Completion::Node(Response::ReadReadyAt(last)), "{protocol}");
        assert_eq!(cluster.revision_of_put(TARGETS[1], "z"), Revision(last.0 + 1), "{protocol}");
        assert_eq!(cluster.outcome(META, &put("a", NO_LEASE)).result, OutcomeResult::Rejected(Reject::Moved));
        assert_eq!(cluster.node(LEADER).status(META).unwrap().ballot, ballot, "{protocol}");
    }
}

#[test]
fn a_node_that_applies_the_split_only_after_its_election_continues_above_all_reservations() {
    let mut cluster = Cluster::with_one_partition(Protocol::Raft);
    cluster.revision_of_put(META, "a");
    // From here on the follower is handed committed entries, but learns nothing of their effects.
    cluster.hosts.get_mut(&FOLLOWER).unwrap().keeps_word = true;
    let topology = cluster.copy_and_seal();
    cluster.outcome(META, &switch(&topology.switched(1).unwrap()));
    let last = cluster.revision_of_put(TARGETS[0], "a");
    cluster.request(LEADER, Request::TransferLeadership { group: META, to: Some(FOLLOWER) });
    cluster.run_until("the election", |cluster| cluster.node(LEADER).status(META).unwrap().leader == Some(FOLLOWER));

    let host = cluster.hosts.get_mut(&FOLLOWER).unwrap();
    host.keeps_word = false;
    std::mem::take(&mut host.word).into_iter().for_each(|event| cluster.event(FOLLOWER, event));
    assert!(cluster.revision_of_put(TARGETS[1], "z") > last);
}

#[test]
fn a_lease_that_expires_during_the_seal_is_ended_once_and_in_the_targets() {
    let (mut cluster, lease) = (Cluster::with_one_partition(Protocol::Raft), LeaseId(7));
    cluster.grant(FOLLOWER, lease, 10);
    ["a", "z"].into_iter().for_each(|key| cluster.put(FOLLOWER, META, key, lease).unwrap());
    let topology = cluster.copy_and_seal();
    let sealed_at = cluster.home_applied(LEADER);
    cluster.run_for(seconds(12));
    assert_eq!((cluster.home_applied(LEADER), cluster.all_keys().len()), (sealed_at, 2));

    cluster.outcome(META, &switch(&topology.switched(1).unwrap()));
    let ended = |cluster: &Cluster| cluster.leases(META).is_empty() && cluster.all_keys().is_empty();
    cluster.run_until("the end of the lease", ended);
    assert_eq!(cluster.deleted_at(TARGETS[0]), cluster.deleted_at(TARGETS[1]));
    let waited = cluster.request_lease(FOLLOWER, lease, LeaseRequestKind::WaitUntilEnded);
    assert_eq!(cluster.wait_for(waited), Completion::Node(Response::Lease(None)));
}

#[test]
fn an_abort_deletes_the_targets_and_leaves_a_cluster_with_one_partition() {
    let mut cluster = Cluster::with_one_partition(Protocol::Raft);
    let last = cluster.revision_of_put(META, "a");
    let aborted = cluster.copy_and_seal().aborted(1, "a test").unwrap();
    cluster.outcome(META, &Command::Topology(Box::new(change(&aborted))));
    cluster.step(META, SplitStep::Reopen { attempt: 1 });
    cluster.run_until("the deletions", |cluster| cluster.partitions().next().is_none());
    assert_eq!(cluster.revision_of_put(META, "a"), Revision(last.0 + 1));
    assert_eq!(cluster.node(LEADER).transaction_counts(), None);
}

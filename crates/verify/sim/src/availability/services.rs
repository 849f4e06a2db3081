//! Checks that puts, gets, leases, locks and compactions continue in a placed cluster while one node is silent, or
//! while partitions have no majority.
//!
//! Invariant: the faulty nodes are chosen by the leaders of a fault-free run, and a run with other leaders fails.

use std::time::Duration;

use base::time::micros;
use base::{GroupId, NodeId};
use mvcc::Reject;
use txn::CommitProtocol;

use super::{INTERVAL_US, MARGIN_US, Outage, SPREAD_FAULT_US, Scenario, passed, unavailable};
use crate::config::Config;
use crate::fault::Fault;
use crate::history::{ClientReply, Operation};
use crate::plan::{Plan, PlannedFault};
use crate::report::{Failure, Report};
use crate::workload::{Intent, KEYS_MAX, LEASED, PlannedOperation, key_bytes, lock_name};
use crate::world::START_US;

const SECOND_US: u64 = 1_000_000;
const FAULT_US: u64 = SPREAD_FAULT_US;
const SILENCE_US: u64 = 6 * SECOND_US;
const LOSS_US: u64 = 12 * SECOND_US;
/// After the loss of a partition, the ends of leases wait four election timeouts for it, and other requests for them.
const SETTLED_US: u64 = FAULT_US + 5 * SECOND_US;
/// Longer than the timeouts of the servers, so that clients hide no delay.
const CLIENT_TIMEOUT_US: u64 = 10 * SECOND_US;

/// Which node falls silent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Victim {
    /// One that leads partitions, but not group 0.
    PartitionLeader,
    /// The leader of group 0.
    ClusterLeader,
}

/// Six nodes with three replicas of each of 16 partitions. Directories stay whole, so a lock needs one partition.
#[derive(Clone, Debug)]
pub struct Services(Scenario);

/// The planned requests of all clients.
#[derive(Default)]
struct Clients {
    operations: Vec<PlannedOperation>,
    count: u64,
}

impl Clients {
    /// Adds a client that sends each request at its time, or after the previous one has ended. Returns its number.
    fn add(&mut self, node: NodeId, timeout_us: u64, requests: impl IntoIterator<Item = (u64, Intent)>) -> u64 {
        let client = self.count;
        self.count += 1;
        let plan = |(at, intent)| PlannedOperation { at, client, node, timeout_us, intent };
        self.operations.extend(requests.into_iter().map(plan));
        client
    }

    /// Adds a client that repeats these requests from one time until another.
    fn repeat(&mut self, node: NodeId, from: u64, until: u64, intents: Vec<Intent>) -> u64 {
        self.add(node, CLIENT_TIMEOUT_US, (from..until).step_by(INTERVAL_US as usize).zip(intents.into_iter().cycle()))
    }
}

/// The nodes that fail, and the roles of three partitions.
struct Loss {
    victims: Vec<NodeId>,
    /// It loses its majority, but not its leader.
    lost: GroupId,
    /// It keeps its majority, and prepares a transaction with the lost one.
    stalled: GroupId,
    /// It keeps its majority, and has the locks.
    healthy: GroupId,
}

impl Services {
    /// Takes the seed, the protocol and the defect from `config`.
    ///
    /// # Errors
    /// The run without a fault fails, or has no leader.
    pub fn new(config: Config) -> Result<Self, Failure> {
        let commit = Some(CommitProtocol::Parallel);
        let config = Config { distributes_keys: false, commit, ..config.with_partitions(16).with_placement() };
        let put = Intent::Put { key: 0, padding: 0 };
        let mut clients = Clients::default();
        clients.repeat(NodeId(1), FAULT_US - MARGIN_US, FAULT_US, vec![put]);
        Scenario::with(config, FAULT_US..FAULT_US, clients.operations).map(Self)
    }

    /// The longest time that a request at another member takes while a node is silent, whatever its result.
    ///
    /// # Errors
    /// A request fails although it began more than `recovery` after the fault, or another check of the simulator fails.
    pub fn longest_pause(&self, victim: Victim, outage: Outage, recovery: Duration) -> Result<Duration, Failure> {
        let scenario = &self.0;
        let silent = match victim {
            Victim::PartitionLeader if scenario.follower_leads_partition() => scenario.follower(),
            Victim::PartitionLeader => return Err(unavailable("no follower leads a partition".to_owned())),
            Victim::ClusterLeader => scenario.leader,
        };
        let (from, until) = (FAULT_US - MARGIN_US, FAULT_US + SILENCE_US);
        let mut clients = Clients::default();
        for node in self.nodes().filter(|node| *node != silent) {
            let (keys, lock) = (|| (0..super::KEYS).map(|key| (key + node.0) % super::KEYS), node.0);
            let attach = |key| Intent::Attach { key };
            for intents in [
                keys().map(|key| Intent::Put { key, padding: 0 }).collect(),
                keys().map(|key| Intent::Get { key, serializable: false }).collect(),
                vec![Intent::Grant { ttl_s: 5 }, attach(node.0), attach(node.0 + 1), Intent::KeepAlive, Intent::Revoke],
                vec![Intent::Lock { lock, ttl_s: 5 }, Intent::KeepAlive, Intent::Unlock { lock }],
                vec![Intent::Get { key: 0, serializable: false }, Intent::Compact { back: 0 }],
            ] {
                clients.repeat(node, from, until, intents);
            }
        }
        let fault = outage.fault(silent, scenario.leader, scenario.config.nodes, SILENCE_US);
        let (count, report) = (clients.count, self.play(vec![fault], SILENCE_US, clients)?);
        let mut longest = 0;
        for client in 0..count {
            let operations: Vec<_> = of_client(&report, client).collect();
            for pair in operations.windows(2).filter(|pair| pair[0].called_at + MARGIN_US < START_US + until) {
                // An unknown outcome has no time, but the client is late by then and continues at once.
                longest = longest.max(pair[0].returned_at.unwrap_or(pair[1].called_at) - pair[0].called_at);
                if !pair[0].is_done() && pair[0].called_at > START_US + FAULT_US + micros(recovery) {
                    return Err(unavailable(format!("a request fails while {silent} is silent: {:?}", pair[0])));
                }
            }
        }
        Ok(Duration::from_micros(longest))
    }

    /// Checks that two failed nodes stop only the partitions whose majority they hold, and the keys of a transaction
    /// with one of them. Leases end meanwhile that have other keys in that transaction's partitions.
    ///
    /// # Errors
    /// A request fails or is late, no transaction stays open, or another check of the simulator fails.
    pub fn check_lost_partition(&self) -> Result<(), Failure> {
        self.check_loss(false)
    }

    /// Like [`Self::check_lost_partition`], but a transaction with the lost partition also blocks the end of a lease.
    ///
    /// # Errors
    /// The same.
    pub fn check_blocked_lease(&self) -> Result<(), Failure> {
        self.check_loss(true)
    }

    fn check_loss(&self, blocks_lease: bool) -> Result<(), Failure> {
        let loss = self.choose_loss().ok_or_else(|| unavailable("no two nodes are suitable".to_owned()))?;
        let key = |partition, nth| self.keys_in(partition).nth(nth).expect("a loss is chosen by its keys");
        let (free, other) = (key(loss.stalled, 1), key(loss.healthy, 0));
        let [in_lost, in_stalled, in_healthy] = [loss.lost, loss.stalled, loss.healthy].map(|it| self.attach_in(it));
        let (coordinator, mut clients) = (self.0.leaders[&loss.lost], Clients::default());
        let transaction = Intent::PutBoth { first: key(loss.stalled, 0), second: key(loss.lost, 0) };
        clients.add(coordinator, SECOND_US, [(FAULT_US + 10_000, transaction)]);
        if blocks_lease {
            let blocking = Intent::AttachAndPut { key: self.leased_key_in(loss.stalled), other: key(loss.lost, 0) };
            let setup = [Intent::Grant { ttl_s: 10 }, in_stalled.clone(), in_healthy.clone()];
            let setup = setup.map(|intent| (FAULT_US - MARGIN_US, intent));
            let blocked = [blocking, Intent::Revoke].map(|intent| (FAULT_US + 10_000, intent));
            clients.add(coordinator, SECOND_US / 4, setup.into_iter().chain(blocked));
        }
        let mut revoke = |attached: [&Intent; 2], at| {
            let setup = [Intent::Grant { ttl_s: 10 }, attached[0].clone(), attached[1].clone()];
            let setup = setup.map(|intent| (FAULT_US - MARGIN_US, intent));
            clients.add(coordinator, CLIENT_TIMEOUT_US, setup.into_iter().chain([(at, Intent::Revoke)]))
        };
        let early = revoke([&in_stalled, &in_healthy], FAULT_US + SECOND_US / 2);
        // This lease has keys in one partition only, so its end is no joint one.
        let alone = revoke([&in_stalled, &in_stalled], FAULT_US + SECOND_US);
        // This lease remains closing, and must delay no other.
        revoke([&in_lost, &in_healthy], SETTLED_US + SECOND_US);
        let mut bounds =
            vec![(early, SETTLED_US - FAULT_US - SECOND_US / 2), (alone, SETTLED_US - FAULT_US - SECOND_US)];
        for node in self.nodes().filter(|node| !loss.victims.contains(node)) {
            let put_and_get = |key| [Intent::Put { key, padding: 0 }, Intent::Get { key, serializable: false }];
            for intents in [
                [free, other].into_iter().flat_map(put_and_get).collect(),
                vec![Intent::Grant { ttl_s: 5 }, in_stalled.clone(), in_healthy.clone(), Intent::Revoke],
            ] {
                bounds.push((clients.repeat(node, SETTLED_US, FAULT_US + LOSS_US - MARGIN_US, intents), SECOND_US));
            }
        }
        // The second contender gets the lock when the lease of the first expires.
        let holder = [Intent::Lock { lock: 0, ttl_s: 2 }, in_stalled].map(|intent| (SETTLED_US, intent));
        bounds.push((clients.add(coordinator, CLIENT_TIMEOUT_US, holder), SECOND_US));
        let contender = [(SETTLED_US + SECOND_US / 2, Intent::Lock { lock: 0, ttl_s: 10 })];
        bounds.push((clients.add(coordinator, CLIENT_TIMEOUT_US, contender), 3 * SECOND_US));
        // The compaction does not succeed, because it cannot reach all partitions.
        let compaction = [Intent::Put { key: other, padding: 0 }, Intent::Compact { back: 0 }];
        let compaction = compaction.into_iter().chain([Intent::GetPast { key: other, back: 1 }]);
        let compactor = clients.add(coordinator, 2 * SECOND_US, compaction.map(|intent| (SETTLED_US, intent)));

        let crash = |node: &NodeId| Fault::Crash { node: *node, power: true, down_us: LOSS_US };
        let report = self.play(loss.victims.iter().map(crash).collect(), LOSS_US, clients)?;
        let mut locks = report.timeline.locks.iter().filter(|lock| lock.group == loss.stalled);
        if !locks.any(|lock| lock.from < START_US + SETTLED_US && lock.until > Some(START_US + FAULT_US + LOSS_US)) {
            return Err(unavailable(format!("no transaction stays open in {}", loss.stalled)));
        }
        for (client, bound_us) in bounds {
            let is_timely = |it: &&Operation| it.is_done() && it.returned_at < Some(it.called_at + bound_us);
            if let Some(late) = of_client(&report, client).find(|operation| !is_timely(operation)) {
                return Err(unavailable(format!("no timely response while {} is lost: {late:?}", loss.lost)));
            }
        }
        match of_client(&report, compactor).last() {
            Some(read) if read.reply == ClientReply::Rejected(Reject::Compacted) => Ok(()),
            read => {
                Err(unavailable(format!("{} is not compacted while {} is lost: {read:?}", loss.healthy, loss.lost)))
            }
        }
    }

    /// The followers of a partition, if group 0 and the partition of the locks can do without them.
    fn choose_loss(&self) -> Option<Loss> {
        let Scenario { config, leaders, leader, voters, .. } = &self.0;
        let healthy = self.0.partition_of(&format!("{}/", lock_name(0)));
        let with_keys = |count: usize| {
            let has_keys = move |group: &GroupId| self.keys_in(*group).count() >= count;
            config.groups().filter(move |group| *group != healthy).filter(has_keys)
        };
        self.keys_in(healthy).next()?;
        with_keys(1).find_map(|lost| {
            let victims: Vec<NodeId> = config.founders(lost).into_iter().filter(|it| *it != leaders[&lost]).collect();
            let has_majority =
                |voters: &[NodeId]| 2 * victims.iter().filter(|node| voters.contains(node)).count() < voters.len();
            let survives = |group: GroupId| has_majority(&config.founders(group));
            let stalled = with_keys(2).find(|group| survives(*group) && !victims.contains(&leaders[group]))?;
            let is_suitable = has_majority(voters) && !victims.contains(leader) && survives(healthy);
            is_suitable.then_some(Loss { victims, lost, stalled, healthy })
        })
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        (1..=self.0.config.nodes).map(NodeId)
    }

    fn keys_in(&self, partition: GroupId) -> impl Iterator<Item = u64> {
        (0..KEYS_MAX).filter(move |key| self.0.partition_of(&key_bytes(*key)) == partition)
    }

    fn attach_in(&self, partition: GroupId) -> Intent {
        Intent::Attach { key: self.leased_key_in(partition) }
    }

    fn leased_key_in(&self, partition: GroupId) -> u64 {
        let key = (0..u64::MAX).find(|key| self.0.partition_of(&format!("{LEASED}{key}/0")) == partition);
        key.expect("directories are spread over all partitions")
    }

    fn play(&self, faults: Vec<Fault>, for_us: u64, mut clients: Clients) -> Result<Report, Failure> {
        let Scenario { config, plan, leaders, .. } = &self.0;
        let config = Config { duration: Duration::from_micros(FAULT_US + for_us + MARGIN_US), ..config.clone() };
        clients.operations.sort_by_key(|operation| operation.at);
        let faults = faults.into_iter().map(|fault| PlannedFault { at: FAULT_US, fault }).collect();
        let report = passed(&config, Plan { shape: plan.shape.clone(), faults, operations: clients.operations })?;
        match report.timeline.leaders_at(START_US + FAULT_US) == *leaders {
            true => Ok(report),
            false => Err(unavailable("the leaders differ from those of the run without a fault".to_owned())),
        }
    }
}

fn of_client(report: &Report, client: u64) -> impl Iterator<Item = &Operation> {
    report.history.iter().filter(move |operation| operation.client == client)
}

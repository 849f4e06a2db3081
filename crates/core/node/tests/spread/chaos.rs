//! Clients that grant leases under a few ids, attach keys to them in all partitions and revoke them, while nodes are
//! partitioned, leaders change and old messages are duplicated.

use std::time::Duration;

use base::planted::{Defect, plant};
use base::{GroupId, LeaseId, NodeId, Prng};
use kernel::Protocol;
use mvcc::{Command, LeaseGrant, LeaseRevoke, OutcomeResult, Reject};
use node::{LeaseRequestKind, Request, Response, Ticket};

use super::world::{Cluster, Completion, put};

/// What a client does with its lease now.
enum Stage {
    Granting(Ticket),
    /// Puts under way, and how many more there will be.
    Using(Vec<Putting>, u64),
    Revoking(Ticket),
    Ending(Ticket),
}

struct Putting {
    partition: GroupId,
    key: String,
    ticket: Ticket,
    /// The partition did not know the lease, and the node was asked for it.
    has_requested: bool,
}

/// Uses one lease id over and over. It alone does.
struct Client {
    id: LeaseId,
    round: u64,
    stage: Stage,
    /// Keys that are there, as it was told.
    written: Vec<(GroupId, String)>,
    /// Leases that it saw end.
    ended: u64,
}

impl Client {
    fn new(cluster: &mut Cluster, id: LeaseId) -> Self {
        let ticket = grant(cluster, NodeId(1), id);
        Self { id, round: 0, stage: Stage::Granting(ticket), written: Vec::new(), ended: 0 }
    }

    /// Goes on if what it waits for is answered.
    fn step(&mut self, cluster: &mut Cluster, random: &mut Prng) {
        let on = NodeId(1 + random.below(3));
        match &mut self.stage {
            Stage::Granting(ticket) => match cluster.completion(*ticket) {
                None => {}
                Some(Completion::Applied(outcome)) if matches!(outcome.result, OutcomeResult::LeaseGrant(_)) => {
                    self.stage = Stage::Using(Vec::new(), 2 + random.below(6));
                }
                // It may be there after all.
                Some(_) => self.stage = Stage::Revoking(revoke(cluster, on, self.id)),
            },
            Stage::Using(puts, more) => {
                if *more > 0 && random.below(3) == 0 {
                    *more -= 1;
                    let partition = GroupId(1 + random.below(3));
                    let key = format!("{}/{}/{more}", self.id.0, self.round);
                    let ticket = cluster.propose(on, partition, &put(&key, self.id));
                    puts.push(Putting { partition, key, ticket, has_requested: false });
                }
                puts.retain_mut(|putting| putting.step(cluster, on, self.id, &mut self.written));
                if puts.is_empty() && *more == 0 {
                    for (partition, key) in self.written.drain(..) {
                        assert!(cluster.keys(partition).contains(&key), "{key} is gone before its lease");
                    }
                    self.stage = Stage::Revoking(revoke(cluster, on, self.id));
                }
            }
            Stage::Revoking(ticket) => match cluster.completion(*ticket) {
                None => {}
                Some(Completion::Applied(_)) => {
                    self.stage = Stage::Ending(cluster.request_lease(on, self.id, LeaseRequestKind::WaitUntilEnded))
                }
                Some(Completion::Node(_)) => *ticket = revoke(cluster, on, self.id),
            },
            Stage::Ending(ticket) => match cluster.completion(*ticket) {
                None => {}
                Some(Completion::Node(Response::Lease(_))) => {
                    let left = cluster.all_keys().into_iter().find(|key| key.starts_with(&format!("{}/", self.id.0)));
                    assert_eq!(left, None, "a key outlives its lease");
                    self.ended += 1;
                    self.round += 1;
                    self.stage = Stage::Granting(grant(cluster, on, self.id));
                }
                Some(_) => *ticket = cluster.request_lease(on, self.id, LeaseRequestKind::WaitUntilEnded),
            },
        }
    }
}

impl Putting {
    /// Whether it goes on.
    fn step(&mut self, cluster: &mut Cluster, on: NodeId, id: LeaseId, written: &mut Vec<(GroupId, String)>) -> bool {
        let Some(completion) = cluster.completion(self.ticket) else { return true };
        match completion {
            Completion::Applied(outcome) => match outcome.result {
                OutcomeResult::Put(_) => {
                    written.push((self.partition, std::mem::take(&mut self.key)));
                    false
                }
                OutcomeResult::Rejected(Reject::LeaseNotFound) if !self.has_requested => {
                    self.has_requested = true;
                    self.ticket = cluster.request_lease(
                        on,
                        id,
                        LeaseRequestKind::EnsureCopy { partition: self.partition, newer_than: 0 },
                    );
                    true
                }
                ref other => panic!("{}: {other:?}, while its lease is there", self.key),
            },
            Completion::Node(Response::Done) => {
                self.ticket = cluster.propose(on, self.partition, &put(&self.key, id));
                true
            }
            Completion::Node(Response::Lease(_)) => panic!("lease {} is there", id.0),
            // An unknown one may come later: the lease must not be granted anew before that.
            Completion::Node(Response::Unknown(_)) => false,
            Completion::Node(_) => false,
        }
    }
}

fn grant(cluster: &mut Cluster, on: NodeId, id: LeaseId) -> Ticket {
    cluster.propose(on, GroupId::META, &Command::LeaseGrant(LeaseGrant { id, ttl_s: 100_000 }))
}

fn revoke(cluster: &mut Cluster, on: NodeId, id: LeaseId) -> Ticket {
    cluster.propose(on, GroupId::META, &Command::LeaseRevoke(LeaseRevoke { id }))
}

/// Runs the clients through faults. How many leases they saw end.
fn chaos(protocol: Protocol, seed: u64) -> u64 {
    let mut cluster = Cluster::settled(protocol, 3);
    let mut random = Prng::new(seed);
    let mut clients: Vec<Client> = (1..=2).map(|id| Client::new(&mut cluster, LeaseId(id))).collect();
    for _ in 0..1500 {
        let at = NodeId(1 + random.below(3));
        match random.below(100) {
            0 => cluster.isolate(at),
            1..=4 => cluster.heal(),
            5..=6 => {
                let group = GroupId(random.below(4));
                cluster.request(at, Request::TransferLeadership { group, to: None });
            }
            7 => cluster.reload(at),
            8..=12 => cluster.replay(random.next_u64()),
            13 if random.below(4) == 0 => {
                // For so long that the other partitions end leases without it.
                cluster.deaf = Some(GroupId(1 + random.below(3)));
                for _ in 0..50 {
                    clients.iter_mut().for_each(|client| client.step(&mut cluster, &mut random));
                    cluster.run_for(Duration::from_millis(200));
                }
                cluster.deaf = None;
            }
            _ => {}
        }
        clients.iter_mut().for_each(|client| client.step(&mut cluster, &mut random));
        cluster.run_for(Duration::from_millis(random.below(40)));
    }
    cluster.heal();
    cluster.run_for(Duration::from_secs(8));
    cluster.agree();
    clients.iter().map(|client| client.ended).sum()
}

/// What `chaos` finds with a defect, within a few seeds.
fn complaint(defect: Defect) -> Option<String> {
    (0..20).find_map(|seed| {
        plant(Some(defect));
        let run = std::panic::catch_unwind(|| chaos(Protocol::Raft, seed));
        plant(None);
        run.err()?.downcast_ref::<String>().cloned()
    })
}

#[test]
fn broken_rules_are_noticed() {
    for (defect, words) in [
        (Defect::CopyWithoutNote, "a key outlives its lease"),
        (Defect::EndById, "is gone before its lease"),
        (Defect::RemovedTooSoon, "a key outlives its lease"),
    ] {
        let complaint = complaint(defect).unwrap_or_else(|| panic!("{} is not noticed", defect.id()));
        assert!(complaint.contains(words), "{}: {complaint}", defect.id());
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn leases_end_with_all_their_keys_whatever_happens() {
        for protocol in Protocol::ALL {
            let ended: Vec<u64> = (0..4).map(|seed| chaos(*protocol, seed)).collect();
            assert!(ended.iter().sum::<u64>() > 40, "{protocol}: {ended:?} are too few to judge");
        }
    }
}

//! Inspections of a cluster in memory, compared with the same inspections of one joined view.

use std::assert_matches;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{GroupId, NodeId, Revision};
use futures_util::FutureExt as _;
use mvcc::{Command, Compact, Engine as _, GroupEngine, Joined, Machine, MemEngine, Put, Reject, Space, View};
use placement::Table;

use super::message::encode_findings;
use super::revisions::count_back;
use super::{Finding, hash, hash_replicas, revision_before_last, sample, serve};
use crate::call::scripted::ending_with;
use crate::host::Member as _;
use crate::host::test_cluster::{Base, Error as HostError, Member, Scenario, deref_to_base};
use crate::remote::read::Error;
use crate::remote::{Call, CallError, CallFailure, HolderError, Holders, Locator, Reply};

const PARTITIONS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];
const WRITES: usize = 60;

/// A replica applies its pending entries only at a read barrier.
struct Replica {
    engine: GroupEngine<MemEngine>,
    machine: Machine,
    pending: Vec<bytes::Bytes>,
}

/// Partition `p` is on the members `p` to `p + 2`. Member 6 holds none.
struct Cluster {
    base: Base,
    table: Table,
    replicas: RefCell<BTreeMap<(GroupId, NodeId), Replica>>,
    down: RefCell<BTreeSet<NodeId>>,
    /// Replaces every reply.
    forged: RefCell<Option<Vec<Finding>>>,
}

deref_to_base!(Cluster);

impl Cluster {
    /// Revisions have gaps, some are in several partitions, and partition 3 is rarely written.
    fn filled(seed: u64) -> Self {
        let table = Table::fixed((1..=6).map(NodeId), PARTITIONS, 3);
        let mut replicas = BTreeMap::new();
        for partition in PARTITIONS {
            for holder in table.holders(partition) {
                let engine = GroupEngine::new(Arc::new(MemEngine::new()), Space::of(partition).unwrap());
                let machine = Machine::open(&engine).unwrap();
                replicas.insert((partition, *holder), Replica { engine, machine, pending: Vec::new() });
            }
        }
        let (down, forged) = Default::default();
        let cluster = Self { base: Base::new(4, seed), table, replicas: replicas.into(), down, forged };
        for _ in 0..WRITES {
            cluster.revision.set(Revision(cluster.revision.get().0 + 1 + i64::from(cluster.below(3) == 0)));
            let written = [&[1][..], &[1], &[1], &[2], &[2], &[1, 2], &[2, 3]][cluster.below(7) as usize];
            for partition in written {
                cluster.append(&put(&format!("{partition}/{}", cluster.below(5)), "v"), |group, _| group == *partition);
            }
        }
        cluster
    }

    /// Appends a command at the current revision to the replicas that `to` selects by partition and member.
    fn append(&self, command: &Command, to: impl Fn(u64, u64) -> bool) {
        let payload = mvcc::stamp(&command.encode(), self.revision.get());
        for (_, replica) in self.replicas.borrow_mut().iter_mut().filter(|((group, node), _)| to(group.0, node.0)) {
            replica.pending.push(payload.clone());
        }
    }

    fn write(&self, command: &Command, to: impl Fn(u64, u64) -> bool) {
        self.revision.set(Revision(self.revision.get().0 + 1));
        self.append(command, to);
    }

    fn member(&self, id: u64) -> Member<'_, Self> {
        let mut locator = Locator::new(NodeId(id));
        locator.update(Holders::Table(self.table.clone()));
        Member::new(self, id, locator)
    }

    fn hashes(&self, revision: i64) -> Vec<(u32, i64)> {
        let found = (1..=6).map(|id| run(hash(&self.member(id), Revision(revision))).unwrap());
        found.map(|found| (found.hash, found.compacted.0)).collect()
    }

    /// Member 3 holds every partition.
    fn joined(&self) -> Joined {
        let revision = run(self.member(3).read_barrier(PARTITIONS.to_vec())).unwrap();
        let views = PARTITIONS.map(|partition| self.replicas.borrow()[&(partition, NodeId(3))].engine.view());
        Joined::new(views.into(), revision).unwrap()
    }
}

impl Scenario for Cluster {
    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        if self.down.borrow().contains(&to) {
            return Err(CallFailure::Lost);
        }
        let served = run(serve(&self.member(to.0), &call.partitions, call.body.clone())).unwrap();
        ending_with(Ok(self.forged.borrow().as_deref().map_or(served, encode_findings)))
    }

    fn partitions(&self) -> Vec<GroupId> {
        PARTITIONS.to_vec()
    }

    fn replica(member: &Member<'_, Self>, group: GroupId) -> Box<dyn View> {
        member.cluster.replicas.borrow()[&(group, member.id)].engine.view()
    }

    fn barrier(member: &Member<'_, Self>, groups: &[GroupId], _: Option<&[txn::Span]>) -> Result<Revision, HostError> {
        for group in groups {
            let mut replicas = member.cluster.replicas.borrow_mut();
            let Replica { engine, machine, pending } = replicas.get_mut(&(*group, member.id)).unwrap();
            let mut apply = machine.begin(engine.view()).unwrap();
            pending.drain(..).for_each(|payload| drop(apply.command(&payload, false).unwrap()));
            engine.write(apply.finish("mark".into()).0).unwrap();
        }
        Ok(member.cluster.revision.get())
    }
}

fn run<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("nothing waits")
}

fn put(key: &str, value: &str) -> Command {
    Command::Put(Put { key: key.to_owned().into(), value: value.to_owned().into(), ..Put::default() })
}

fn compact(revision: i64) -> Command {
    Command::Compact(Compact { revision: Revision(revision) })
}

/// The number of different hashes, and of replicas that were hashed, for each partition.
fn compare(cluster: &Cluster) -> Vec<(usize, usize)> {
    let found = run(hash_replicas(&cluster.member(1), &cluster.table)).unwrap();
    found.hashes.values().map(|hashes| (hashes.values().collect::<BTreeSet<_>>().len(), hashes.len())).collect()
}

#[test]
fn all_members_return_one_hash_for_a_revision() {
    let cluster = Cluster::filled(1);
    let (revision, before) = (cluster.revision.get().0, cluster.hashes(0));
    assert_eq!(before, [(before[0].0, -1); 6]);
    cluster.write(&put("3/new", "v"), |group, _| group == 3);
    assert_eq!(cluster.hashes(revision), before);
    assert_ne!(cluster.hashes(0)[5], before[5]);
    let member = cluster.member(6);
    assert_eq!(run(hash(&member, Revision(revision + 2))), Err(Error::Rejected(Reject::FutureRevision)));
    cluster.write(&compact(20), |_, _| true);
    assert_eq!(run(hash(&member, Revision(19))), Err(Error::Rejected(Reject::Compacted)));
}

#[test]
fn a_compaction_in_progress_makes_no_difference_between_replicas() {
    let cluster = Cluster::filled(2);
    let revision = cluster.revision.get().0;
    cluster.write(&compact(30), |group, node| (group, node) == (2, 4));
    let partly_compacted = cluster.hashes(revision)[3];
    assert_eq!(compare(&cluster), [(1, 3); 3]);
    cluster.write(&compact(30), |group, node| (group, node) != (2, 4));
    assert_eq!(cluster.hashes(revision), [(partly_compacted.0, 30); 6]);
}

#[test]
fn a_damaged_replica_differs_from_the_others_of_its_partition() {
    let cluster = Cluster::filled(3);
    cluster.write(&put("2/k", "right"), |group, node| group == 2 && node != 4);
    cluster.append(&put("2/k", "wrong"), |group, node| (group, node) == (2, 4));
    assert_eq!(compare(&cluster), [(1, 3), (2, 3), (1, 3)]);
    let hashes = cluster.hashes(0);
    assert_eq!(hashes[1], hashes[2]);
    assert_ne!(hashes[2], hashes[3], "a member hashes its own replica");
}

#[test]
fn an_inspection_needs_one_holder_of_every_partition() {
    let cluster = Cluster::filled(4);
    let (member, expected) = (cluster.member(6), cluster.hashes(0)[5].0);
    cluster.down.borrow_mut().extend([3, 4].map(NodeId));
    assert_eq!(run(hash(&member, Revision(0))).map(|found| found.hash), Ok(expected));
    assert_eq!(compare(&cluster), [(1, 2), (1, 1), (1, 1)]);
    cluster.down.borrow_mut().insert(NodeId(5));
    let mut errors = vec![run(hash(&member, Revision(0))).err(), run(sample(&member, Vec::new())).err()];
    // The revisions of the other partitions are still counted, which retains more history.
    let exact = mvcc::revision_before_last(&cluster.joined(), 20).unwrap();
    let counted = run(revision_before_last(&member, 20)).unwrap();
    assert!(counted.is_some() && counted <= exact, "{counted:?}, {exact:?}");
    cluster.down.borrow_mut().extend([1, 2].map(NodeId));
    errors.push(run(revision_before_last(&member, 1)).err());
    for error in errors {
        assert_matches!(error, Some(Error::Call(CallError::Holder(HolderError::Unavailable(_)))));
    }
}

#[test]
fn revisions_are_counted_as_in_one_store_whatever_the_page_size() {
    for seed in 0..4 {
        let cluster = Cluster::filled(seed);
        if seed % 2 == 1 {
            cluster.write(&compact(20), |_, _| true);
        }
        let (joined, member) = (cluster.joined(), cluster.member(2 + seed));
        for count in 0..=WRITES {
            let expected = mvcc::revision_before_last(&joined, count as i64).unwrap();
            assert_eq!(run(revision_before_last(&member, count as u64)), Ok(expected), "{seed}, {count}");
            for limit in [1, 2, 7] {
                assert_eq!(run(count_back(&member, count, limit)), Ok(expected), "{seed}, {count}, {limit}");
            }
        }
    }
}

#[test]
fn a_sample_represents_every_key_once() {
    let cluster = Cluster::filled(5);
    cluster.write(&put("3/large", "0123456789"), |group, _| group == 3);
    let found = run(sample(&cluster.member(1), vec!["3/large".into(), "3/missing".into()])).unwrap();
    let keys = mvcc::state(&cluster.joined()).unwrap().keys;
    assert_eq!(found.iter().map(|sampled| sampled.stands_for).sum::<u64>(), keys);
    let candidates = found.iter().filter(|sampled| sampled.stands_for == 0);
    assert_eq!(candidates.map(|found| (&found.key[..], found.bytes)).collect::<Vec<_>>(), [(&b"3/large"[..], 17)]);
}

#[test]
fn a_reply_that_does_not_match_its_call_is_rejected() {
    let cluster = Cluster::filled(6);
    // Member 2 lacks only partition 3.
    let check = |findings: &[Finding], what| {
        cluster.forged.replace(Some(findings.to_vec()));
        assert_eq!(run(revision_before_last(&cluster.member(2), 5)), Err(Error::Mismatched(what)));
    };
    let page = |revisions: &[i64], more| {
        let revisions = revisions.iter().copied().map(Revision).collect();
        Finding::Revisions { revisions, more }
    };
    check(&[], "partitions");
    check(&[page(&[], false), page(&[], false)], "partitions");
    for wrong in [Finding::Hash(1), page(&[], true), page(&[2, 3], false), page(&[1000], true)] {
        check(&[wrong], "page of revisions");
    }
}

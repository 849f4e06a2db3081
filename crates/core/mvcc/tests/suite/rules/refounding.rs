//! A partition that is founded again from a replica which lacks the end of the log.

use std::assert_matches;
use std::sync::Arc;

use base::{ClusterVersion, GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{
    Command, Engine as _, LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep, MemEngine, Op, OutcomeResult, Put,
    ReadError, Reject, RuleStep,
};
use txn::{CommitProtocol, Outcome, Progress, Txn, TxnId};

use super::commit_records::{record, settle};
use crate::group::Group;
use crate::store::{at, bytes, put, put_leased, put_of, span, success};
use crate::transaction::{ORDERED, committed, finish, part_of, prepare_as, record_of};

const PARTITION: GroupId = GroupId(3);

/// Group 0 and the survivor.
struct Cluster {
    shared: Arc<MemEngine>,
    first: Group,
    survivor: Group,
}

impl Cluster {
    fn new() -> Self {
        let shared = Arc::new(MemEngine::new());
        // The survivor lacks the last raise of the version.
        let survivor = Group::at_version(&shared, PARTITION.0, ClusterVersion::BASELINE);
        Self { first: Group::latest(&shared, 0), survivor, shared }
    }

    /// Founds the partition again, sweeps it, and opens it like a new replica.
    fn refound(&mut self, revision: i64) {
        let view = self.survivor.view();
        let mut apply = self.survivor.machine.begin(view).unwrap();
        apply.refound(&*self.first.view(), Revision(revision)).unwrap();
        self.survivor.engine.write(apply.finish(Bytes::copy_from_slice(&[0; 8])).0).unwrap();
        self.survivor.sweep(1);
        self.survivor = Group::open(&self.shared, PARTITION.0);
    }

    fn keys(&self) -> String {
        let found = mvcc::range(&*self.survivor.view(), &span("a", "zz")).unwrap().result.kvs;
        found.iter().map(|kv| char::from(kv.key[0])).collect()
    }

    /// Grants a lease and notes the partition. Returns the lease and its copy.
    fn grant(&mut self, id: i64) -> (LeaseInstance, LeaseInstance) {
        let id = LeaseId(id);
        self.first.apply(&Command::LeaseGrant(LeaseGrant { id, ttl_s: 60 }));
        let lease = LeaseInstance { id, instance: mvcc::lease(&*self.first.view(), id).unwrap().unwrap().instance };
        self.first.apply(&Command::LeaseStep(LeaseStep::Note(vec![(lease, PARTITION)])));
        (lease, LeaseInstance { id, instance: lease.instance + 1 })
    }

    fn attach(&mut self, revision: i64, key: &str, copy: LeaseInstance) -> OutcomeResult {
        self.survivor.apply(&Command::LeaseStep(LeaseStep::Copy(vec![copy])));
        self.survivor.apply_at(revision, Command::Put(put_leased(key, copy.id.0))).result
    }

    /// Ends a lease in group 0, as if the lost replicas had applied its end.
    fn remove(&mut self, lease: LeaseInstance) {
        self.first.apply(&Command::LeaseRevoke(LeaseRevoke { id: lease.id }));
        self.first.apply(&Command::LeaseStep(LeaseStep::Remove(vec![lease])));
    }

    fn prepare(&mut self, revision: i64, key: &str) -> Txn {
        self.prepare_command(revision, &put(key, "1"))
    }

    fn prepare_command(&mut self, revision: i64, command: &Command) -> Txn {
        let txn = transaction(revision);
        self.survivor.apply(&prepare_as(ORDERED, &txn, revision, &part_of(command)));
        txn
    }

    fn commit(&mut self, txn: Txn, revision: i64) {
        self.survivor.apply(&finish(txn, committed(revision)));
    }
}

fn transaction(begin: i64) -> Txn {
    let (id, groups) = (TxnId { number: begin as u64, ..TxnId::default() }, [PARTITION, GroupId(4)]);
    Txn::new(id, Revision(begin), groups, CommitProtocol::Parallel, &groups).unwrap()
}

#[test]
fn the_keys_stay_and_their_history_is_compacted() {
    let mut cluster = Cluster::new();
    cluster.survivor.apply_at(10, put("a", "1"));
    cluster.refound(100);
    let state = cluster.survivor.machine.state();
    assert_eq!((state.revision.0, state.compacted.0, cluster.keys().as_str()), (100, 100, "a"));
    assert_eq!(cluster.survivor.machine.cluster_version(), ClusterVersion::LATEST);
    let past = mvcc::range(&*cluster.survivor.view(), &at(99, span("a", "b")));
    assert_matches!(past, Err(ReadError::Reject(Reject::Compacted)));
    cluster.survivor.apply_at(101, put("b", "1"));
    assert_eq!(cluster.keys(), "ab");
}

#[test]
fn a_prepared_transaction_can_still_commit_and_an_unknown_one_is_ignored() {
    let mut cluster = Cluster::new();
    let txn = cluster.prepare(10, "a");
    for revision in [12, 13] {
        cluster.survivor.apply_at(revision, put("b", "1"));
    }
    cluster.refound(100);
    assert_eq!(cluster.survivor.machine.state().revision, Revision(9), "reads wait for the transaction");
    cluster.commit(transaction(20), 21);
    cluster.commit(txn, 10);
    assert_eq!((cluster.survivor.machine.state().revision, cluster.keys().as_str()), (Revision(100), "ab"));
}

#[test]
fn a_queued_transaction_without_a_vote_is_aborted_and_a_committed_one_still_writes() {
    let mut cluster = Cluster::new();
    let first = cluster.prepare(10, "a");
    let keeping = Put { ignore_lease: true, ..put_of("a", "2") };
    let unvoted = cluster.prepare_command(12, &Command::Txn(success(vec![Op::Put(keeping)])));
    let last = cluster.prepare(14, "a");
    cluster.commit(last, 14);
    cluster.refound(100);
    let record = record_of(&cluster.survivor, &unvoted);
    assert_eq!((record.progress, record.vote), (Progress::Closed(Outcome::Aborted), None));
    cluster.commit(first, 10);
    let pair = &mvcc::range(&*cluster.survivor.view(), &span("a", "b")).unwrap().result.kvs[0];
    assert_eq!((pair.create_revision, pair.mod_revision, pair.version), (Revision(10), Revision(14), 2));
}

#[test]
fn copies_of_ended_leases_end_and_the_others_stay() {
    let mut cluster = Cluster::new();
    let [kept, ended, reused, lacking] = [1, 2, 3, 4].map(|id| cluster.grant(id));
    // The last write has the revision of the recovery, as if a deposed leader had appended it late.
    for (revision, key, (_, copy)) in [(10, "a", kept), (11, "b", ended), (100, "c", reused)] {
        cluster.attach(revision, key, copy);
    }
    cluster.remove(ended.0);
    cluster.remove(reused.0);
    cluster.grant(3);
    cluster.refound(50);
    assert_eq!((cluster.keys().as_str(), cluster.survivor.machine.state().compacted), ("a", Revision(100)));
    assert_eq!(cluster.attach(101, "d", ended.1), OutcomeResult::Rejected(Reject::LeaseNotFound), "a delayed copy");
    let end = cluster.survivor.apply_at(102, Command::LeaseStep(LeaseStep::End(vec![lacking.1, kept.1])));
    assert_eq!((end.result, cluster.keys().as_str()), (OutcomeResult::LeaseExpire(1), ""));
}

#[test]
fn a_transaction_is_aborted_if_its_keys_may_have_to_be_deleted() {
    let mut cluster = Cluster::new();
    let (lease, copy) = cluster.grant(1);
    cluster.attach(10, "a", copy);
    let txn = cluster.prepare(11, "a");
    cluster.remove(lease);
    cluster.refound(100);
    cluster.commit(txn, 11);
    let record = mvcc::txn_records(&*cluster.survivor.view()).unwrap().records.remove(0);
    assert_eq!((record.progress, record.vote.is_some()), (Progress::Closed(Outcome::Aborted), true));
    assert_eq!((cluster.survivor.machine.state().revision, cluster.keys().as_str()), (Revision(100), ""));
}

#[test]
fn lost_rules_are_added_and_the_keys_that_they_moved_are_deleted() {
    let mut cluster = Cluster::new();
    for (revision, key) in [(10, "a/1"), (11, "b/1"), (12, "c/1")] {
        cluster.survivor.apply_at(revision, put(key, "1"));
    }
    for (number, prefix, since) in [(1, "a/", Some(Revision(20))), (2, "b/", None)] {
        cluster.first.apply(&Command::Rule(RuleStep::Add { number, prefix: bytes(prefix), text: bytes("rule") }));
        cluster.first.apply(&Command::Rule(RuleStep::Decide { number, since }));
    }
    cluster.refound(100);
    assert_eq!((cluster.survivor.machine.rules().count(), cluster.keys().as_str()), (2, "bc"));
    assert_eq!(cluster.survivor.apply_at(101, put("a/2", "1")).result, OutcomeResult::Rejected(Reject::Moved));
}

#[test]
fn a_missing_commit_record_proves_nothing_about_the_lost_entries() {
    let mut cluster = Cluster::new();
    cluster.refound(100);
    assert_eq!(settle(&mut cluster.survivor, &record("a", 1, 99)), Err(Reject::RecordExpired));
    assert_eq!(settle(&mut cluster.survivor, &record("a", 1, 100)), Ok(None));
}

//! The procedures on members that lack replicas, against real state machines.

use base::planted::{Defect, plant};
use base::{GroupId, Index, LeaseId, Revision};
use bytes::Bytes;
use futures_util::FutureExt;
use mvcc::{
    AuthChange, Command, Compact, Identity, LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep, Need, Op, Outcome,
    OutcomeResult, Permission, Put, Reject, Right, Txn,
};

use super::leases::seal;
use super::test_cluster::Unreadable;
use super::test_cluster::{Cluster, PARTITIONS};
use super::write::write;
use super::{AttachedKeys, RuleRefusal, WriteHost, add_rule, attached_keys, authorize_leases};
use crate::consistency::Freshness;
use crate::host::test_cluster::Error;
use crate::host::{Failure, Member as _};
use node::revision_oracle::Authorization;

const LEASE: LeaseId = LeaseId(7);
const REVOKE: Command = Command::LeaseRevoke(LeaseRevoke { id: LEASE });
/// The holders of the second partition.
const SECOND_HOLDERS: [u64; 2] = [3, 4];

fn now<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("the host never blocks")
}

fn rejected<T>(reject: Reject) -> Result<T, Error> {
    Err(Failure::Rejected(reject).into())
}

/// Runs a write on a member. A rejection by the state machine is returned as an error.
fn run(cluster: &Cluster, member: u64, command: &Command) -> Result<Revision, Error> {
    match now(write(&cluster.member(member), &Unreadable, command, None, &Authorization::at(Index(0))))? {
        Outcome { result: OutcomeResult::Rejected(reject), .. } => rejected(reject),
        outcome => Ok(outcome.revision),
    }
}

/// A key with this prefix in each partition.
pub(super) fn keys(cluster: &Cluster, prefix: &str) -> [Bytes; 2] {
    let routing = cluster.stored_routing();
    PARTITIONS.map(|partition| {
        let mut keys = (0..).map(|number| Bytes::from(format!("{prefix}{number}/key")));
        keys.find(|key| routing.map().partition_of(key).group() == partition).unwrap()
    })
}

fn leased(key: &Bytes) -> Put {
    Put { key: key.clone(), lease: LEASE, ..Put::default() }
}

/// A cluster with a lease, which has a key that begins with "a" in each partition.
fn with_leased_keys() -> Cluster {
    let cluster = Cluster::new();
    run(&cluster, 1, &Command::LeaseGrant(LeaseGrant { id: LEASE, ttl_s: 60 })).unwrap();
    for key in keys(&cluster, "a") {
        run(&cluster, 1, &Command::Put(leased(&key))).unwrap();
    }
    cluster
}

fn transaction(cluster: &Cluster) -> Command {
    Command::Txn(Txn { success: keys(cluster, "a").map(|key| Op::Put(leased(&key))).into(), ..Txn::default() })
}

#[test]
fn holders_make_and_renew_the_lease_copies_of_a_transaction() {
    for member in 1..=4 {
        let cluster = Cluster::new();
        assert_eq!(run(&cluster, member, &transaction(&cluster)), rejected(Reject::LeaseNotFound));
        run(&cluster, member, &Command::LeaseGrant(LeaseGrant { id: LEASE, ttl_s: 60 })).unwrap();
        run(&cluster, member, &transaction(&cluster)).unwrap();
        now(seal(&cluster.member(member), &cluster.lease(GroupId::META, LEASE).unwrap())).unwrap();
        assert!(PARTITIONS.iter().all(|partition| cluster.lease(*partition, LEASE).unwrap().is_sealed));
        run(&cluster, member, &transaction(&cluster)).unwrap();
        assert_eq!(cluster.committed.get(), 2);
    }
}

#[test]
fn a_revocation_is_acknowledged_for_the_absent_partitions_of_its_lease() {
    let cluster = with_leased_keys();
    let (member, revoke) = (cluster.member(1), Command::LeaseRevoke(LeaseRevoke { id: LEASE }));
    run(&cluster, 2, &Command::Put(leased(&keys(&cluster, "b")[0]))).unwrap();
    let acknowledged = || member.freshness(|known| known.acknowledged(&PARTITIONS[1..]));
    let before = acknowledged();
    let outcome = now(write(&member, &Unreadable, &revoke, None, &Authorization::at(Index(0)))).unwrap();
    assert!(outcome.revision > before, "the member has not seen the last write");
    assert_eq!(acknowledged(), outcome.revision);
}

/// The lowest revision that an eventual read of a partition may return on a member.
fn eventual_bound(cluster: &Cluster, member: u64, partition: GroupId) -> Revision {
    cluster.member(member).freshness(|known| known.acknowledged(&[partition]))
}

#[test]
fn a_revocation_bounds_the_reads_of_a_local_replica_that_lacks_its_end() {
    for defect in [None, Some(Defect::LocalEndAssumed)] {
        let cluster = with_leased_keys();
        cluster.member(3).freshness(|known| *known = Freshness::new(PARTITIONS));
        cluster.revision.set(Revision(100));
        plant(defect);
        let revision = run(&cluster, 3, &REVOKE).unwrap();
        plant(None);
        assert_eq!(eventual_bound(&cluster, 3, PARTITIONS[0]) == revision, defect.is_none());
    }
}

#[test]
fn a_local_replica_that_has_applied_the_end_needs_no_later_revision() {
    let cluster = with_leased_keys();
    for (partition, instance) in cluster.lease(GroupId::META, LEASE).unwrap().noted {
        let end = LeaseStep::End(vec![LeaseInstance { id: LEASE, instance }]);
        cluster.apply(partition, Command::LeaseStep(end).encode());
    }
    let ended_at = cluster.revision.replace(Revision(100));
    assert_eq!(run(&cluster, 3, &REVOKE), Ok(Revision(100)));
    assert_eq!(PARTITIONS.map(|partition| eventual_bound(&cluster, 3, partition)), [ended_at; 2]);
}

#[test]
fn a_revocation_in_several_partitions_bounds_wider_reads_like_a_transaction() {
    let cluster = with_leased_keys();
    let revision = run(&cluster, 1, &REVOKE).unwrap();
    assert_eq!(cluster.member(1).freshness(|known| known.acknowledged(&[1, 2, 3].map(GroupId))), revision);
}

#[test]
fn a_write_that_a_split_overtakes_bounds_the_reads_of_the_targets() {
    let [key, _] = keys(&Cluster::new(), "b");
    for command in [REVOKE, Command::Put(leased(&key))] {
        for defect in [None, Some(Defect::RetiredBoundLost)] {
            let cluster = with_leased_keys();
            cluster.member(4).freshness(|known| known.follow(&[2, 3, 4].map(GroupId)));
            plant(defect);
            let revision = run(&cluster, 4, &command).unwrap();
            plant(None);
            let bounds = [3, 4].map(|target| eventual_bound(&cluster, 4, GroupId(target)));
            assert_eq!(bounds == [revision; 2], defect.is_none(), "{command:?}");
        }
    }
}

#[test]
fn a_write_whose_copy_is_lost_is_applied_once() {
    let cluster = Cluster::new();
    cluster.loses_copies.set(true);
    run(&cluster, 1, &Command::LeaseGrant(LeaseGrant { id: LEASE, ttl_s: 60 })).unwrap();
    let [key, _] = keys(&cluster, "a");
    run(&cluster, 1, &Command::Put(leased(&key))).unwrap();
    let found = mvcc::range(&*cluster.view(PARTITIONS[0]), &crate::recipe::get(&key)).unwrap();
    assert_eq!(found.result.kvs[0].version, 1);
    run(&cluster, 1, &transaction(&cluster)).unwrap();
    assert_eq!(cluster.committed.get(), 1);
}

#[test]
fn a_revocation_is_not_acknowledged_without_a_revision_that_covers_its_keys() {
    let cluster = with_leased_keys();
    cluster.has_leader.set(false);
    assert_eq!(run(&cluster, 1, &REVOKE), Err(Failure::Incomplete.into()));
}

#[test]
fn a_transaction_needs_the_quota_of_the_holders_and_of_no_other_member() {
    let cluster = with_leased_keys();
    // The member that has the client, the one that is full, and whether the transaction is refused.
    for (member, full, is_refused) in [(1, 1, false), (1, 2, true), (1, 3, true), (2, 3, true), (4, 4, true)] {
        cluster.full.set(Some(full));
        let expected = if is_refused { rejected(Reject::NoSpace) } else { Ok(()) };
        assert_eq!(run(&cluster, member, &transaction(&cluster)).map(drop), expected, "{member}, {full}");
    }
    assert_eq!(cluster.committed.get(), 1);
}

#[test]
fn holders_are_called_only_for_lease_copies_or_after_a_leader_has_declined() {
    let cluster = with_leased_keys();
    let success = keys(&cluster, "a").map(|key| Op::Put(Put { key, ..Put::default() })).into();
    let plain = Command::Txn(Txn { success, ..Txn::default() });
    // Member 2 holds only the first partition.
    let check = |command: &Command| {
        cluster.checked.take();
        let result = run(&cluster, 2, command).map(drop);
        (result, cluster.checked.take())
    };
    assert_eq!(check(&plain), (Ok(()), vec![2, 3]));
    cluster.leaders_check_space.set(true);
    assert_eq!(check(&plain), (Ok(()), vec![2]));
    assert_eq!(check(&transaction(&cluster)), (Ok(()), vec![2, 3]));
    cluster.declines.set(true);
    assert_eq!(check(&plain), (Ok(()), vec![2, 3]));
    cluster.full.set(Some(3));
    assert_eq!(check(&plain), (rejected(Reject::NoSpace), vec![2, 3]));
    assert_eq!(cluster.committed.get(), 4);
}

#[test]
fn golden_bytes_of_a_part_whose_leader_checks_the_space() {
    let marked = Authorization::at(Index(7)).with_unchecked_bytes(300).mark(b"\x01");
    assert_eq!(marked, &b"\0\x07\xff\xac\x02\x01"[..]);
    let (mark, part) = Authorization::split(&marked);
    assert_eq!((mark.unwrap().unchecked_bytes(), &part[..]), (300, &b"\x01"[..]));
}

#[test]
fn a_lost_query_is_repeated_and_never_makes_the_outcome_unknown() {
    let cluster = with_leased_keys();
    cluster.mute.replace([3].into());
    run(&cluster, 1, &transaction(&cluster)).unwrap();
    cluster.mute.replace(SECOND_HOLDERS.into());
    assert_eq!(run(&cluster, 1, &transaction(&cluster)), Err(Error::NotApplied));
    assert_eq!(cluster.committed.get(), 1);
}

#[test]
fn a_compaction_through_holders_has_three_outcomes() {
    let cluster = with_leased_keys();
    let compact = |revision| run(&cluster, 1, &Command::Compact(Compact { revision: Revision(revision) }));
    let floors = || PARTITIONS.map(|partition| mvcc::state(&*cluster.view(partition)).unwrap().compacted.0);
    let current = cluster.revision.get();
    assert_eq!(compact(current.0 + 1), rejected(Reject::FutureRevision));
    assert_eq!((compact(2), floors()), (Ok(current), [2, 2]));
    cluster.apply(PARTITIONS[1], Command::Compact(Compact { revision: Revision(3) }).encode());
    assert_eq!((compact(3), floors()), (rejected(Reject::Compacted), [2, 3]));
    cluster.mute.replace(SECOND_HOLDERS.into());
    assert_eq!((compact(4), floors()), (Err(Failure::Incomplete.into()), [4, 3]));
    assert_eq!((compact(4), floors()), (rejected(Reject::Compacted), [4, 3]));
    cluster.mute.borrow_mut().insert(2);
    assert_eq!((compact(5), floors()), (Err(Error::NotApplied), [4, 3]));
    cluster.mute.take();
    cluster.loses_writes.set(true);
    assert_eq!((compact(5), floors()), (Err(Error::Unknown), [5, 5]));
}

#[test]
fn a_rule_needs_a_prefix_that_is_empty_at_all_holders() {
    let cluster = with_leased_keys();
    let add = |rule: &str| now(add_rule(&cluster.member(1), &rule.parse().unwrap()));
    for key in keys(&cluster, "a") {
        let directory = std::str::from_utf8(&key).unwrap().trim_end_matches("key");
        assert_eq!(add(&format!("{directory}=keys")), Ok(Err(RuleRefusal::PrefixInUse(1))));
    }
    cluster.mute.replace(SECOND_HOLDERS.into());
    assert_eq!(add("new/=keys"), Err(Error::NotApplied));
    cluster.mute.take();
    assert_eq!(add("new/=keys"), Ok(Ok(())));
    for partition in PARTITIONS {
        assert_eq!(mvcc::AddedRules::load(&*cluster.view(partition)).unwrap().count(), 1);
    }
}

#[test]
fn the_keys_of_a_lease_come_from_every_noted_partition() {
    let cluster = with_leased_keys();
    let list = |id, bytes_max| now(attached_keys(&cluster.member(1), id, bytes_max));
    let mut expected = keys(&cluster, "a").to_vec();
    expected.sort();
    let (revision, bytes) = (cluster.revision.get(), expected.iter().map(Bytes::len).sum());
    assert_eq!(list(LEASE, bytes), Ok((revision, AttachedKeys::Found(expected))));
    assert_eq!(list(LEASE, bytes - 1), Ok((revision, AttachedKeys::TooLarge)));
    assert_eq!(list(LeaseId(8), bytes), Ok((revision, AttachedKeys::NoLease)));
    cluster.mute.replace(SECOND_HOLDERS.into());
    assert_eq!(list(LEASE, bytes), Err(Error::NotApplied));
    assert_eq!(run(&cluster, 1, &Command::LeaseRevoke(LeaseRevoke { id: LEASE })), Ok(revision));
}

/// Enables authentication. Alice may use the keys that begin with "a", and Bob may write all keys.
fn add_users(cluster: &Cluster) {
    let mut changes =
        vec![AuthChange::UserAdd("root".into(), None), AuthChange::UserGrant("root".into(), "root".into())];
    for (name, key, range_end, read) in [("alice", "a", "b", true), ("bob", "\0", "\0", false)] {
        let permission = Permission { key: key.into(), range_end: range_end.into(), read, write: true };
        changes.extend([AuthChange::UserAdd(name.into(), None), AuthChange::RoleAdd(name.into())]);
        changes
            .extend([AuthChange::RoleGrant(name.into(), permission), AuthChange::UserGrant(name.into(), name.into())]);
    }
    for change in changes.into_iter().chain([AuthChange::Enable]) {
        run(cluster, 1, &Command::Auth(change)).unwrap();
    }
}

#[test]
fn a_permission_for_a_lease_is_checked_in_every_noted_partition() {
    for foreign in 0..PARTITIONS.len() {
        let cluster = with_leased_keys();
        add_users(&cluster);
        let revision = cluster.member(1).auth().revision();
        let check = |user: &str, revision, need| {
            now(authorize_leases(&cluster.member(1), &Identity { user: user.into(), revision }, &[need]))
        };
        let write = || Need::Attached(Right::Write, LEASE);
        assert_eq!(check("alice", revision, write()), Ok(()));
        assert_eq!(check("alice", revision - 1, write()), rejected(Reject::OldAuthRevision));
        assert_eq!(check("bob", revision, Need::Attached(Right::Read, LEASE)), rejected(Reject::PermissionDenied));

        cluster.mute.replace(SECOND_HOLDERS.into());
        assert_eq!(check("alice", revision, write()), Err(Error::NotApplied));
        assert_eq!((check("bob", revision, write()), check("root", revision, write())), (Ok(()), Ok(())));
        cluster.mute.take();

        run(&cluster, 1, &Command::Put(leased(&keys(&cluster, "z")[foreign]))).unwrap();
        assert_eq!(check("alice", revision, write()), rejected(Reject::PermissionDenied));
        assert_eq!(check("alice", revision, Need::AllAttached(Right::Read)), rejected(Reject::PermissionDenied));
        assert_eq!(check("alice", revision, Need::Attached(Right::Write, LeaseId(8))), Ok(()));
    }
}

#[test]
fn a_step_whose_replica_leaves_continues_at_the_new_holder_unless_it_may_be_applied() {
    // Member 2 loses its replica while it runs the request, or while it serves that of member 1.
    for member in [1, 2] {
        let cluster = with_leased_keys();
        let [key, _] = keys(&cluster, "a");
        let compact = Command::Compact(Compact { revision: cluster.revision.get() });
        for command in [Command::Put(leased(&key)), compact] {
            cluster.leaving.replace(Some((2, Error::NotApplied)));
            run(&cluster, member, &command).unwrap();
            assert_eq!(cluster.leaving.take(), None, "{command:?}");
        }
    }
    let cluster = with_leased_keys();
    let ([key, _], revision) = (keys(&cluster, "a"), cluster.revision.get());
    cluster.leaving.replace(Some((2, Error::Unknown)));
    assert_eq!(run(&cluster, 2, &Command::Put(leased(&key))), Err(Error::Unknown));
    assert_eq!(cluster.revision.get(), revision);
}

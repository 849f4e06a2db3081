//! Imports into two partitions, through members that hold both, one or none, and that crash after any step.

use std::assert_matches;

use base::{GroupId, Index, LeaseId, Revision};
use bytes::Bytes;
use futures_util::FutureExt;
use mvcc::{
    Command, Import, ImportChanges, ImportCursor, ImportEvent, ImportLeases, KeyValue, LeaseGrant, OutcomeResult, Put,
    Reject,
};

use super::remote_tests::keys;
use super::test_cluster::Unreadable;
use super::test_cluster::{Cluster, PARTITIONS};
use super::write::write;
use super::{AttachedKeys, attached_keys};
use crate::host::Failure;
use crate::host::test_cluster::Error;
use node::revision_oracle::Authorization;

const LEASE: LeaseId = LeaseId(7);
const MEMBERS: [u64; 3] = [1, 2, 3];

fn run(cluster: &Cluster, member: u64, command: &Command) -> Result<OutcomeResult, Error> {
    match write(&cluster.member(member), &Unreadable, command, None, &Authorization::at(Index(0)))
        .now_or_never()
        .expect("the host never blocks")
    {
        Err(Error::Procedure(Failure::Rejected(reject))) => Ok(OutcomeResult::Rejected(reject)),
        outcome => outcome.map(|outcome| outcome.result),
    }
}

fn import(cluster: &Cluster, member: u64, step: Import) -> Result<OutcomeResult, Error> {
    run(cluster, member, &Command::Import(Box::new(step)))
}

fn reached(revision: i64) -> Result<OutcomeResult, Error> {
    Ok(OutcomeResult::Import(ImportCursor::after(Revision(revision))))
}

/// A source that writes a key of [`LEASE`] in each partition at every revision from 2 on.
fn changes(cluster: &Cluster, from: i64, to: i64) -> Import {
    let put = |revision: i64, key: Bytes| {
        let (create_revision, mod_revision, version) = (Revision(2), Revision(revision), revision - 1);
        ImportEvent::Put(KeyValue { key, create_revision, mod_revision, version, lease: LEASE, value: Bytes::new() })
    };
    let events = (from + 1..=to).flat_map(|revision| keys(cluster, "a").map(|key| put(revision, key))).collect();
    let [from, to] = [from, to].map(|revision| ImportCursor::after(Revision(revision)));
    Import::Changes(ImportChanges { from, to, events })
}

/// The revisions of group 0 and the partitions.
fn revisions(cluster: &Cluster) -> [i64; 3] {
    [0, 1, 2].map(|group| mvcc::state(&*cluster.view(GroupId(group))).unwrap().revision.0)
}

/// Runs a step whose member crashes after it has caused this many proposals.
fn interrupt(cluster: &Cluster, member: u64, step: Import, proposals: usize) -> Result<OutcomeResult, Error> {
    cluster.proposals_left.set(proposals);
    let result = import(cluster, member, step);
    cluster.proposals_left.set(usize::MAX);
    result
}

#[test]
fn interrupted_changes_are_completed_by_other_changes_or_by_the_finish() {
    for (member, proposals) in MEMBERS.into_iter().flat_map(|member| (1..4).map(move |count| (member, count))) {
        for is_resumed in [true, false] {
            let cluster = Cluster::standby();
            let result = interrupt(&cluster, member, changes(&cluster, 1, 4), proposals);
            assert_eq!((result, revisions(&cluster)[0]), (Err(Failure::Incomplete.into()), 1));
            if is_resumed {
                assert_eq!(import(&cluster, 4, changes(&cluster, 1, 3)), reached(4));
            } else {
                let result = import(&cluster, 4, Import::Finish(Revision(1)));
                assert_eq!(result, Ok(OutcomeResult::Rejected(Reject::ImportCursorMoved)));
            }
            assert_eq!(revisions(&cluster), [4; 3]);
            assert_eq!(import(&cluster, member, changes(&cluster, 4, 5)), reached(5));
        }
    }
}

#[test]
fn changes_that_one_partition_would_reject_reach_none() {
    for member in MEMBERS {
        let cluster = Cluster::standby();
        let Import::Changes(mut diverging) = changes(&cluster, 1, 2) else { unreachable!() };
        diverging.events[1] = ImportEvent::Delete(diverging.events[1].key().clone(), Revision(2));
        let result = import(&cluster, member, Import::Changes(diverging));
        assert_eq!(result, Ok(OutcomeResult::Rejected(Reject::ImportDiverged)));
        assert_eq!(revisions(&cluster), [1; 3]);
        assert_eq!(import(&cluster, member, changes(&cluster, 1, 2)), reached(2));
    }
}

#[test]
fn held_events_that_would_be_rejected_do_not_block_the_finish() {
    for member in MEMBERS {
        let cluster = Cluster::standby();
        let [key, _] = keys(&cluster, "a");
        let held = ImportCursor { revision: Revision(1), events: 1 };
        let events = vec![ImportEvent::Delete(key, Revision(2))];
        let first = ImportChanges { from: ImportCursor::after(Revision(1)), to: held, events };
        assert_eq!(import(&cluster, member, Import::Changes(first)), Ok(OutcomeResult::Import(held)));
        let last = ImportChanges { from: held, to: ImportCursor::after(Revision(2)), events: Vec::new() };
        let result = import(&cluster, member, Import::Changes(last));
        assert_eq!(result, Ok(OutcomeResult::Rejected(Reject::ImportDiverged)));
        assert_eq!(import(&cluster, member, Import::Finish(Revision(1))), reached(1));
    }
}

#[test]
fn a_holder_that_is_out_of_space_refuses_changes() {
    let cluster = Cluster::standby();
    cluster.full.set(Some(3));
    cluster.mute.borrow_mut().insert(4);
    assert_eq!(import(&cluster, 1, changes(&cluster, 1, 2)), Ok(OutcomeResult::Rejected(Reject::NoSpace)));
    assert_eq!(revisions(&cluster), [1; 3]);
}

#[test]
fn an_interrupted_finish_accepts_no_writes_and_can_be_repeated() {
    for (member, proposals) in MEMBERS.into_iter().flat_map(|member| (1..6).map(move |count| (member, count))) {
        let cluster = Cluster::standby();
        assert_eq!(import(&cluster, member, changes(&cluster, 1, 3)), reached(3));
        assert!(interrupt(&cluster, member, Import::Finish(Revision(3)), proposals).is_err());
        let put = Command::Put(Put { key: "k".into(), lease: LEASE, ..Put::default() });
        assert_eq!(run(&cluster, member, &put), Ok(OutcomeResult::Rejected(Reject::Importing)));
        assert_matches!(
            import(&cluster, 4, changes(&cluster, 3, 4)),
            Ok(OutcomeResult::Rejected(Reject::ImportFrozen))
        );
        let leases = ImportLeases { leases: vec![LeaseGrant { id: LEASE, ttl_s: 60 }], removed: Vec::new() };
        assert_eq!(import(&cluster, 4, Import::Leases(leases)), reached(3));
        let listed = attached_keys(&cluster.member(4), LEASE, 100).now_or_never().unwrap().unwrap().1;
        assert_matches!(listed, AttachedKeys::Found(keys) if keys.len() == 2);

        assert_eq!(import(&cluster, 4, Import::Finish(Revision(3))), reached(3));
        let lease = cluster.lease(GroupId::META, LEASE).unwrap();
        let copies = PARTITIONS.map(|partition| (partition, cluster.lease(partition, LEASE).unwrap().instance));
        assert_eq!((lease.ttl_s, lease.noted), (60, copies.to_vec()));
        assert_matches!(run(&cluster, member, &put), Ok(OutcomeResult::Put(_)));
    }
}

#[test]
fn a_partition_with_several_pages_of_leases_is_noted_for_all() {
    let (cluster, count) = (Cluster::standby(), base::limits::IMPORT_LEASES_MAX as i64 + 1);
    let [directory, _] = keys(&cluster, "a");
    let mut batcher = mvcc::ImportBatcher::new(ImportCursor::after(Revision(1)));
    let put = |lease: i64| {
        let key = [&directory[..], lease.to_string().as_bytes()].concat().into();
        let (create_revision, mod_revision, lease) = (Revision(2), Revision(2), LeaseId(lease));
        ImportEvent::Put(KeyValue { key, create_revision, mod_revision, version: 1, lease, value: Bytes::new() })
    };
    let mut batches: Vec<_> = (1..=count).filter_map(|lease| batcher.push(put(lease))).collect();
    batcher.complete(Revision(2));
    for changes in batches.drain(..).chain(batcher.take()) {
        let to = changes.to;
        assert_eq!(import(&cluster, 1, Import::Changes(changes)), Ok(OutcomeResult::Import(to)));
    }
    assert_eq!(import(&cluster, 1, Import::Finish(Revision(2))), reached(2));
    let leases = mvcc::leases(&*cluster.view(GroupId::META)).unwrap();
    assert_eq!(leases.iter().filter(|lease| matches!(lease.noted[..], [(GroupId(1), _)])).count() as i64, count);
}

//! The steps of leases that overlap or need no confirmation.

use std::assert_matches;

use base::planted::{Defect, plant};
use base::{GroupId, LeaseId, NodeId};
use mvcc::{Command, LeaseRevoke, LeaseStep, OutcomeResult};
use node::{LeaseRequestKind, Response};

use crate::world::{Completion, put};
use crate::{LEASE, NOT_FOUND, granted, partition, seconds};

const SUBMIT: LeaseRequestKind = LeaseRequestKind::SubmitCopy { partition: GroupId(1) };
const NO_LEASE: Completion = Completion::Node(Response::Lease(None));

#[test]
fn concurrent_writes_share_a_note_and_do_not_wait_for_their_copy() {
    let mut cluster = granted(1);
    cluster.holds = |step| matches!(step, LeaseStep::Copy(_));
    for ticket in [1, 2, 2].map(|node| cluster.request_lease(NodeId(node), LEASE, SUBMIT)) {
        assert_eq!(cluster.wait_for(ticket), Completion::Node(Response::Done));
    }
    assert_eq!(cluster.leases(GroupId::META)[0].noted, [(partition(1), 2)]);
    assert_eq!(cluster.leases(partition(1)), []);

    assert_eq!(cluster.revoke(NodeId(1), LEASE), OutcomeResult::LeaseRevoke);
    cluster.release();
    let late = cluster.propose(NodeId(2), partition(1), &put("k", LEASE));
    assert_matches!(cluster.wait_for(late), Completion::Applied(outcome) if outcome.result == NOT_FOUND);
}

#[test]
fn an_isolated_leader_does_not_report_a_lease_as_missing() {
    for defect in [None, Some(Defect::UnconfirmedNotFound)] {
        let mut cluster = granted(1);
        cluster.isolate(NodeId(1));
        plant(defect);
        let ticket = cluster.request_lease(NodeId(1), LeaseId(8), SUBMIT);
        let completion = cluster.wait_for(ticket);
        plant(None);
        assert_eq!(completion == NO_LEASE, defect.is_some(), "{completion:?}");
    }
}

#[test]
fn a_deletion_is_reported_only_when_the_partition_has_applied_it() {
    for defect in [None, Some(Defect::DeletedTooSoon)] {
        let mut cluster = granted(1);
        cluster.put(NodeId(2), partition(1), "k", LEASE).unwrap();
        cluster.holds = |step| matches!(step, LeaseStep::End(_));
        let revoked = cluster.propose(NodeId(2), GroupId::META, &Command::LeaseRevoke(LeaseRevoke { id: LEASE }));
        cluster.wait_for(revoked);
        plant(defect);
        let deleted = cluster.request_lease(NodeId(2), LEASE, LeaseRequestKind::WaitUntilDeleted);
        cluster.run_for(seconds(1));
        plant(None);
        assert_eq!(cluster.completion(deleted).is_some(), defect.is_some());
        cluster.release();
        assert_eq!(cluster.wait_for(deleted), NO_LEASE);
    }
}

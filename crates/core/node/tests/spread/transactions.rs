//! Writes and transactions in partitions, on the same nodes with real state machines.

use std::assert_matches;

use base::{GroupId, Index, LeaseId, NodeId, Revision};
use kernel::Role;
use mvcc::cross_partition::{Evaluation, choose_branches, split};
use mvcc::{AuthChange, Command, Reject, ReplicationChange, TxnRecords};
use node::revision_oracle::{Authorization, authorized_at};
use node::{Event, PeerMessage, Request, Response, Transact, TxnPart};
use txn::{CommitProtocol, Entry, Isolation, Message, Prepare, Txn, TxnId};

use crate::world::{Cluster, Completion, put};
use crate::{granted, partition, seconds};

/// Puts the key into partitions 1 and 2 at once.
pub(crate) fn both(key: &str, authorized: Index) -> Request {
    let parts = split(&put(key, LeaseId(0)), &|_, _| vec![partition(1), partition(2)]);
    let parts = parts.iter().map(|(group, part)| {
        (*group, TxnPart { footprint: part.footprint(), operations: authorized_at(authorized, &part.encode()) })
    });
    Request::Transact(Box::new(Transact {
        protocol: CommitProtocol::Parallel,
        fails_early: false,
        parts: parts.collect(),
    }))
}

#[test]
fn no_partition_takes_a_write_that_was_authorized_before_users_changed() {
    check_outdates_writes(&Command::Auth(AuthChange::Disable));
}

#[test]
fn no_partition_takes_a_write_that_was_authorized_before_the_fence() {
    // Group 0 itself is not involved: a member that has applied the fence authorizes no write.
    check_outdates_writes(&Command::Replication(Box::new(ReplicationChange::Fence(None))));
}

fn check_outdates_writes(change: &Command) {
    let write =
        |at| Request::Propose { group: partition(1), payload: authorized_at(at, &put("k", LeaseId(0)).encode()) };
    for clock_moves_to in [NodeId(1), NodeId(3)] {
        let mut cluster = granted(2);
        let before = cluster.home_applied(NodeId(1));
        let changed = cluster.propose(NodeId(2), GroupId::META, change);
        cluster.wait_for(changed);
        cluster.leads_at(GroupId::META, clock_moves_to);
        for on in cluster.ids() {
            let (single, joint) = (cluster.request(on, write(before)), cluster.request(on, both("j", before)));
            assert_eq!(cluster.wait_for(single), Completion::Node(Response::UsersChanged));
            let Completion::Node(Response::Aborted { evaluations }) = cluster.wait_for(joint) else {
                panic!("not refused")
            };
            assert_eq!(
                choose_branches([&Evaluation::decode(evaluations[0].clone()).unwrap()]),
                Err(Reject::OldAuthRevision)
            );
        }
        assert_eq!(cluster.all_keys(), [] as [&str; 0]);
        // Other entries of group 0 outdate nothing.
        let after = cluster.home_applied(clock_moves_to);
        cluster.grant(NodeId(1), LeaseId(8), 60);
        cluster.request(NodeId(2), write(after));
        cluster.request(NodeId(2), both("j", after));
        cluster.run_for(seconds(1));
        assert_eq!(cluster.all_keys(), ["j", "k", "j"]);
    }
}

#[test]
fn a_write_that_names_its_user_is_outdated_only_by_changes_of_that_user_and_its_roles() {
    let text = str::to_owned;
    let engine = mvcc::MemEngine::new();
    let mut machine = mvcc::Machine::open(&engine).unwrap();
    let mut apply = machine.begin(mvcc::Engine::view(&engine)).unwrap();
    for change in [
        AuthChange::UserAdd(text("alice"), None),
        AuthChange::RoleAdd(text("writer")),
        AuthChange::UserGrant(text("alice"), text("writer")),
    ] {
        apply.command(&Command::Auth(change).encode(), false).unwrap();
    }
    let alice = mvcc::Identity { user: text("alice"), revision: apply.auth().revision() };
    let mut cluster = granted(2);
    let unrelated = || AuthChange::RoleDelete(text("other"));
    for (changes, is_outdated) in [
        (vec![unrelated(), AuthChange::UserDelete(text("bob"))], false),
        (vec![AuthChange::RoleDelete(text("writer")), unrelated()], true),
        (vec![AuthChange::UserRevoke(text("alice"), text("writer")), unrelated()], true),
        (vec![AuthChange::Disable, unrelated()], true),
        (vec![unrelated(); 1025], true),
        (vec![unrelated()], false),
    ] {
        let authorization = Authorization::of_user(cluster.home_applied(NodeId(1)), apply.auth(), Some(&alice));
        for change in &changes {
            let changed = cluster.propose(NodeId(1), GroupId::META, &Command::Auth(change.clone()));
            cluster.wait_for(changed);
        }
        for on in cluster.ids() {
            let payload = authorization.mark(&put("k", LeaseId(0)).encode());
            let single = cluster.request(on, Request::Propose { group: partition(1), payload });
            let is_refused = cluster.wait_for(single) == Completion::Node(Response::UsersChanged);
            let Request::Transact(mut transact) = both("j", ALWAYS) else { unreachable!() };
            for part in transact.parts.values_mut() {
                part.operations = authorization.mark(&node::revision_oracle::split_authorized(&part.operations).1);
            }
            let joint = cluster.request(on, Request::Transact(transact));
            let is_committed = matches!(cluster.wait_for(joint), Completion::Node(Response::Committed { .. }));
            assert_eq!((is_refused, is_committed), (is_outdated, !is_outdated), "after {:?}", changes[0]);
        }
    }
}

/// An authorization that nothing outdates.
pub(crate) const ALWAYS: Index = Index(u64::MAX);

#[test]
fn transactions_continue_after_one_that_never_prepared_is_forgotten() {
    let mut cluster = granted(2);
    cluster.holds = |_| true;
    let lost = cluster.request(NodeId(1), both("k", ALWAYS));
    assert_eq!(cluster.wait_for(lost), Completion::Node(Response::TimedOut));
    cluster.run_for(seconds(35));
    assert_eq!(cluster.remembered(partition(1)), 0);
    cluster.release();
    let next = cluster.request(NodeId(1), both("k", ALWAYS));
    assert_matches!(cluster.wait_for(next), Completion::Node(Response::Committed { .. }));
}

#[test]
fn a_coordinator_that_restarts_before_its_prepare_is_applied_holds_up_no_read() {
    // It gets no revision unless both participants name it.
    check_restarted_coordinator(&[1]);
    check_restarted_coordinator(&[1, 2]);
}

/// Only the partitions in `reached` receive their prepares.
fn check_restarted_coordinator(reached: &[u64]) {
    let mut cluster = granted(2);
    let (coordinator, leader) = (NodeId(1), cluster.elected(partition(1)));
    let Request::Transact(transact) = both("k", ALWAYS) else { unreachable!() };
    let groups: Vec<_> = transact.parts.keys().copied().collect();
    // An id that the coordinator's present life does not know.
    let id = TxnId { node: coordinator, number: 0 };
    let txn = Txn::new(id, Revision(1), groups.clone(), transact.protocol, &groups).unwrap();
    let isolation = Isolation::Ordered { fails_early: false };
    cluster.deaf = Some(partition(1));
    for group in reached.iter().copied().map(partition) {
        let TxnPart { footprint, operations } = transact.parts[&group].clone();
        let prepare = Entry::Prepare(Prepare { txn: txn.clone(), footprint, operations, isolation });
        let to = cluster.elected(group);
        cluster.event(to, Event::Peer(coordinator, PeerMessage::Transaction(Message::Propose(group, prepare))));
    }
    cluster.run_for(seconds(1) / 20);
    cluster.event(leader, Event::PeerLost(coordinator));
    cluster.event(leader, Event::PeerConnected(coordinator));
    cluster.deaf = None;
    // The vote is lost, as when the leader changes: else the coordinator's node would notice the orphan.
    cluster.isolate(coordinator);
    cluster.run_for(seconds(1) / 4);
    cluster.heal();

    let (requested_at, read) = (cluster.now, cluster.request(leader, Request::ReadPartitions { groups }));
    assert_matches!(cluster.wait_for(read), Completion::Node(Response::ReadReadyAt(_)));
    assert!(cluster.now < requested_at + seconds(1));
    assert_eq!(cluster.all_keys().len(), if reached.len() == 2 { 2 } else { 0 });
}

#[test]
fn a_stuck_transaction_delays_only_reads_of_the_keys_that_it_may_write() {
    let mut cluster = granted(2);
    cluster.deaf = Some(partition(2));
    cluster.request(NodeId(1), both("stuck", ALWAYS));
    cluster.run_for(seconds(1) / 4);
    let write = cluster.propose(NodeId(1), partition(1), &put("free", LeaseId(0)));
    let Completion::Applied(written) = cluster.wait_for(write) else { panic!("the put has failed") };

    let read = |span| Request::ReadKeys { groups: vec![partition(1)], keys: vec![span] };
    let (stuck, mut delayed) = (txn::Span::Key("stuck".into()), Vec::new());
    for on in cluster.ids() {
        let whole = Request::ReadPartitions { groups: vec![partition(1)] };
        let requests = [whole, read(stuck.clone()), read(txn::Span::Range("a".into(), None))];
        delayed.extend(requests.map(|request| cluster.request(on, request)));
        let free = cluster.request(on, read(txn::Span::Range("a".into(), Some("stuck".into()))));
        let Completion::Node(Response::KeysReadyAt(revision, open)) = cluster.wait_for(free) else {
            panic!("the read on {on} has not passed the transaction")
        };
        assert!(revision >= written.revision, "{revision} misses {}", written.revision);
        assert!(open[0].1.overlaps(std::slice::from_ref(&stuck)), "{open:?}");
    }
    cluster.run_for(seconds(1));
    assert!(delayed.iter().all(|ticket| cluster.completion(*ticket).is_none()));

    cluster.deaf = None;
    for ticket in delayed {
        assert_matches!(cluster.wait_for(ticket), Completion::Node(Response::ReadReadyAt(_)));
    }
}

#[test]
fn transactions_are_forgotten_as_fast_as_they_come() {
    let mut cluster = granted(2);
    for key in 0..1100 {
        cluster.request(NodeId(1), both(&key.to_string(), ALWAYS));
    }
    cluster.run_for(seconds(29));
    assert_eq!(cluster.remembered(partition(1)), 1100);
    while cluster.remembered(partition(1)) == 1100 {
        cluster.run_for(seconds(1) / 4);
    }
    assert_eq!(cluster.remembered(partition(1)), 0, "more than one entry takes");
}

/// A node can be elected while it installs a snapshot, at the end of which it reloads its transactions.
#[test]
fn a_write_that_waits_on_a_new_leader_survives_a_reload() {
    let (mut cluster, group, elected) = (granted(2), partition(1), NodeId(2));
    cluster.catch_up();
    let leader = cluster.elected(group);
    cluster.hosts.get_mut(&elected).unwrap().keeps_word = true;
    cluster.request(leader, Request::TransferLeadership { group, to: Some(elected) });
    let is_elected = |cluster: &Cluster| cluster.node(elected).status(group).unwrap().role == Role::LeaderElect;
    cluster.run_until("the transfer", is_elected);

    let write = cluster.propose(elected, group, &put("k", LeaseId(0)));
    cluster.event(elected, Event::TransactionsLoaded { group, kept: TxnRecords::default() });
    let host = cluster.hosts.get_mut(&elected).unwrap();
    host.keeps_word = false;
    for event in std::mem::take(&mut host.word) {
        cluster.event(elected, event);
    }
    assert_matches!(cluster.wait_for(write), Completion::Applied(_));
    assert_eq!(cluster.all_keys(), ["k"]);
}

//! Members: an ID is never reused, and a peer URL belongs to one member. The topology changes with them.

use base::{NodeId, Revision};
use mvcc::{Command, Engine, MemberChange, MemberRecord, MemberStep, OutcomeResult, Reject, TopologyChange};

use crate::store::Store;

fn record(id: u64, port: u64) -> MemberRecord {
    MemberRecord { id: NodeId(id), peer_urls: vec![format!("http://a:{port}")], ..MemberRecord::default() }
}

fn change(step: MemberStep) -> Command {
    Command::Member(MemberChange { founders: vec![record(1, 1), record(2, 2)], step })
}

#[test]
fn only_the_first_change_records_the_founders() {
    let mut store = Store::new();
    assert_eq!(mvcc::members(&*store.engine.view()).unwrap(), []);
    assert_eq!(store.apply(&change(MemberStep::Add(record(3, 3)))).result, OutcomeResult::Member);
    assert_eq!(mvcc::members(&*store.engine.view()).unwrap(), [record(1, 1), record(2, 2), record(3, 3)]);
    store.apply(&change(MemberStep::Update(NodeId(1), vec!["http://a:9".to_owned()])));
    store.apply(&change(MemberStep::Remove(NodeId(2))));
    let two = MemberRecord { removed: true, ..record(2, 2) };
    assert_eq!(mvcc::members(&*store.engine.view()).unwrap(), [record(1, 9), two, record(3, 3)]);
}

#[test]
fn ids_are_never_reused_and_peer_urls_only_after_their_member_left() {
    let mut store = Store::new();
    assert_eq!(store.reject(&change(MemberStep::Add(record(1, 9)))), Reject::MemberExists);
    assert_eq!(store.reject(&change(MemberStep::Add(record(3, 2)))), Reject::PeerUrlsExist);
    assert_eq!(store.reject(&change(MemberStep::Remove(NodeId(3)))), Reject::MemberNotFound);
    assert_eq!(store.reject(&change(MemberStep::Update(NodeId(1), record(2, 2).peer_urls))), Reject::PeerUrlsExist);
    store.apply(&change(MemberStep::Remove(NodeId(2))));
    assert_eq!(store.reject(&change(MemberStep::Remove(NodeId(2)))), Reject::MemberNotFound);
    assert_eq!(store.reject(&change(MemberStep::Add(record(2, 5)))), Reject::MemberExists);
    assert_eq!(store.apply(&change(MemberStep::Add(record(4, 2)))).result, OutcomeResult::Member);
}

/// Proposes a topology, and returns the outcome and the stored version.
fn replace(store: &mut Store, version: u64, step: Option<MemberStep>) -> (OutcomeResult, Option<u64>) {
    let (topology, founders) = (version.to_string().into(), vec![record(1, 1), record(2, 2)]);
    let outcome = store.apply(&Command::Topology(Box::new(TopologyChange { version, topology, founders, step })));
    assert_eq!(outcome.revision, Revision(1));
    let stored = mvcc::topology(&*store.engine.view()).unwrap();
    assert!(stored.iter().all(|(version, topology)| *topology == version.to_string()), "{stored:?}");
    (outcome.result, stored.map(|(version, _)| version))
}

#[test]
fn the_first_topology_has_any_version_and_each_later_one_the_next() {
    let mut store = Store::new();
    assert_eq!(replace(&mut store, 300, None), (OutcomeResult::Topology(true), Some(300)));
    assert_eq!(store.engine.view().get(b"mtopology").unwrap().unwrap(), &b"\xac\x02300"[..]);
    assert!(mvcc::is_secret(b"mtopology"));
    assert_eq!(mvcc::members(&*store.engine.view()).unwrap(), [record(1, 1), record(2, 2)]);
    for version in [0, 299, 300, 302] {
        assert_eq!(replace(&mut store, version, None), (OutcomeResult::Topology(false), Some(300)));
    }
    assert_eq!(replace(&mut store, 301, None), (OutcomeResult::Topology(true), Some(301)));
}

#[test]
fn a_topology_and_its_member_change_take_effect_together_or_not_at_all() {
    let mut store = Store::new();
    let add = |id, port| Some(MemberStep::Add(record(id, port)));
    assert_eq!(replace(&mut store, 1, add(3, 2)), (OutcomeResult::Rejected(Reject::PeerUrlsExist), None));
    assert_eq!(mvcc::members(&*store.engine.view()).unwrap(), []);
    assert_eq!(replace(&mut store, 1, add(3, 3)), (OutcomeResult::Topology(true), Some(1)));
    assert_eq!(replace(&mut store, 1, add(4, 4)), (OutcomeResult::Topology(false), Some(1)));
    assert_eq!(mvcc::members(&*store.engine.view()).unwrap(), [record(1, 1), record(2, 2), record(3, 3)]);
}

#[test]
fn a_topology_may_remove_a_member_that_is_already_gone() {
    let mut store = Store::new();
    for (version, id) in [(1, 2), (2, 2), (3, 9)] {
        let removed = replace(&mut store, version, Some(MemberStep::Remove(NodeId(id))));
        assert_eq!(removed, (OutcomeResult::Topology(true), Some(version)));
    }
    let two = MemberRecord { removed: true, ..record(2, 2) };
    assert_eq!(mvcc::members(&*store.engine.view()).unwrap(), [record(1, 1), two]);
}

//! Scenarios for a feed and its holders. `random_walk` checks the events that watches receive.

use std::time::Duration;

use base::planted::plant;
use base::{Defect, GroupId, NodeId, Revision};
use futures_util::FutureExt as _;
use mvcc::Span;
use watch_hub::{Source, Step};

use super::test_cluster::{Cluster, HOLDERS, PARTITIONS, partition_of};
use super::{Fetch, Next, Settlement, SubscriptionId, fetch};

/// The holder that member 1 tries first.
const FIRST: NodeId = HOLDERS[0];

fn subscribe(cluster: &Cluster, key: &'static str) -> SubscriptionId {
    cluster.feed.borrow_mut().subscribe(Source::Partition(partition_of(key)), Span::Key(key.into()))
}

fn only_fetch(cluster: &Cluster) -> Fetch {
    let [fetch] = cluster.plan().try_into().expect("one fetch");
    fetch
}

/// Sends the next fetch, and returns its steps.
fn exchange(cluster: &Cluster) -> Vec<Step> {
    let fetched = fetch(&cluster.host(), only_fetch(cluster)).now_or_never().unwrap();
    cluster.feed.borrow_mut().receive(fetched)
}

/// A cluster whose feed has a cursor for key `a`.
fn following() -> Cluster {
    let cluster = Cluster::new();
    subscribe(&cluster, "a");
    exchange(&cluster);
    cluster
}

fn apply_all(cluster: &Cluster) {
    cluster.apply(FIRST, PARTITIONS[0], usize::MAX);
}

fn revisions(steps: &[Step]) -> Vec<Revision> {
    steps.iter().flat_map(|step| step.changes.as_ref().expect("no gap")).map(|change| change.revision).collect()
}

#[test]
fn a_fetch_waits_for_a_subscribed_key_without_a_read_barrier() {
    let cluster = following();
    let fetch = only_fetch(&cluster);
    let mut poll = cluster.start(FIRST, &fetch.call);
    cluster.write(&["b"]);
    apply_all(&cluster);
    assert_eq!(poll.take_barriers(&cluster.members[&FIRST]), []);
    assert_eq!(cluster.run(FIRST, &mut poll), Next::Wait);
    let revision = cluster.write(&["a"]);
    apply_all(&cluster);
    assert_eq!(cluster.run(FIRST, &mut poll), Next::Respond);
    let fetched = cluster.finish(fetch, poll);
    assert_eq!(revisions(&cluster.feed.borrow_mut().receive(fetched)), [revision]);
}

#[test]
fn only_a_new_key_replaces_a_fetch_and_at_most_two_are_in_flight() {
    let cluster = following();
    let mut first = cluster.start(FIRST, &only_fetch(&cluster).call);
    for _ in 0..100 {
        subscribe(&cluster, "a");
    }
    assert!(cluster.plan().is_empty());
    subscribe(&cluster, "b");
    let mut second = cluster.start(FIRST, &only_fetch(&cluster).call);
    assert_eq!((cluster.run(FIRST, &mut first), cluster.run(FIRST, &mut second)), (Next::Respond, Next::Wait));
    subscribe(&cluster, "c");
    assert!(cluster.plan().is_empty());
}

/// Settles both partitions at the current revision, and returns those that need no call for it.
fn settle_idle(cluster: &Cluster) -> Vec<GroupId> {
    let revision = cluster.read_grants();
    let mut feed = cluster.feed.borrow_mut();
    feed.settle(&PARTITIONS, revision);
    feed.pass_idle().into_iter().map(|step| step.group).collect()
}

/// A cluster whose feed has fetched both partitions up to the current revision.
fn settled() -> Cluster {
    let cluster = Cluster::new();
    cluster.feed.borrow_mut().subscribe(Source::All, Span::all());
    cluster.read_grants();
    exchange(&cluster);
    cluster
}

#[test]
fn only_a_partition_with_a_new_grant_needs_a_call_to_settle() {
    let cluster = settled();
    for (key, idle) in [("a", 1), ("a", 1), ("c", 0)] {
        let revision = cluster.write(&[key]);
        assert_eq!(settle_idle(&cluster), [PARTITIONS[idle]]);
        assert_eq!(revisions(&exchange(&cluster)), [revision]);
    }
    // The next leader of the oracle does not know this grant.
    cluster.write(&["a"]);
    cluster.replace_oracle();
    assert_eq!(settle_idle(&cluster), []);
    exchange(&cluster);
    cluster.write(&[]);
    assert_eq!(settle_idle(&cluster), PARTITIONS);
}

#[test]
fn a_holder_settles_at_the_revision_of_the_fetch_and_not_at_a_later_one() {
    let cluster = settled();
    let revision = cluster.write(&["a"]);
    settle_idle(&cluster);
    cluster.write(&[]);
    let ends: Vec<_> = exchange(&cluster).iter().map(|step| step.after).collect();
    assert_eq!(ends, [revision]);
}

#[test]
fn a_commit_above_the_last_grant_is_not_passed() {
    for (defect, idle) in [(None, &PARTITIONS[1..]), (Some(Defect::FeedDrainedEarly), &PARTITIONS[..])] {
        let cluster = settled();
        // This write fills a response. The next one stands for a transaction that has prepared before it.
        let granted = cluster.write_value(&["a"], &vec![0; 2 << 20].into());
        cluster.write(&["b"]);
        cluster.grants.borrow_mut().insert(PARTITIONS[0], granted);
        apply_all(&cluster);
        plant(defect);
        let steps = exchange(&cluster);
        plant(None);
        assert_eq!(revisions(&steps), [granted]);
        assert_eq!(settle_idle(&cluster), idle);
    }
}

#[test]
fn holders_without_a_leader_are_tried_in_turn_and_then_after_a_backoff() {
    let cluster = following();
    for holder in HOLDERS {
        cluster.members[&holder].leaderless.borrow_mut().insert(PARTITIONS[0]);
        let fetch = only_fetch(&cluster);
        let mut poll = cluster.start(holder, &fetch.call);
        assert_eq!((fetch.holder, cluster.run(holder, &mut poll)), (holder, Next::Respond));
        let fetched = cluster.finish(fetch, poll);
        cluster.feed.borrow_mut().receive(fetched);
    }
    assert!(cluster.plan().is_empty());
    cluster.now.set(cluster.feed.borrow().deadline().expect("a backoff"));
    assert_eq!(only_fetch(&cluster).holder, FIRST);
}

#[test]
fn a_write_after_the_compaction_of_an_idle_partition_is_no_gap() {
    for compact in [Cluster::compact, Cluster::compact_stamped] {
        let cluster = following();
        cluster.write(&["c"]);
        compact(&cluster, cluster.write(&["c"]));
        let revision = cluster.write(&["a"]);
        apply_all(&cluster);
        assert_eq!(revisions(&exchange(&cluster)), [revision]);
    }
}

#[test]
fn a_new_rule_and_events_under_authentication_wait_for_group_0() {
    let cluster = following();
    let catch_ups = |keys: &[&'static str]| {
        cluster.write(keys);
        apply_all(&cluster);
        exchange(&cluster);
        cluster.catch_ups.take()
    };
    assert_eq!(catch_ups(&["a"]), 0);
    cluster.members[&FIRST].newest_rule.set(1);
    assert_eq!((catch_ups(&["b"]), catch_ups(&["b"])), (1, 0));
    for has_users in [&cluster.has_users, &cluster.members[&FIRST].has_users] {
        has_users.set(true);
        assert_eq!((catch_ups(&["a"]), catch_ups(&["b"])), (1, 0));
        has_users.set(false);
    }
}

#[test]
fn partitions_are_followed_for_as_long_as_a_subscription_needs_them() {
    let cluster = Cluster::new();
    let subscription = subscribe(&cluster, "a");
    cluster.feed.borrow_mut().reroute(b"b");
    assert_eq!(exchange(&cluster).len(), 1);
    cluster.feed.borrow_mut().reroute(b"a");
    assert_eq!(exchange(&cluster).last().map(|step| step.group), Some(PARTITIONS[1]));
    cluster.feed.borrow_mut().unsubscribe(subscription);
    cluster.now.set(cluster.now.get() + Duration::from_secs(60));
    assert!(cluster.plan().is_empty());
    assert_eq!(cluster.feed.borrow_mut().settle(&PARTITIONS, Revision(1)), Settlement::Abandoned);
}

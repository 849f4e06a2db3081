//! A replica whose disk was reverted leaves its group, and an intact one is never mistaken for it.

use base::planted::{Defect, plant};
use base::{GroupId, ReplicaId};
use kernel::{Body, Membership, Message, Protocol};

use crate::world::{ELECTION, HEARTBEAT, World, member};

/// Three replicas, their leader and a follower.
fn start(protocol: Protocol) -> (World, u64, u64) {
    let mut world = World::new(protocol, 1);
    for number in 1..=3 {
        world.add(number, Membership::initial(&[1, 2, 3].map(member)));
    }
    world.run(ELECTION * 3);
    let leader = world.leaders()[0];
    (world, leader, leader % 3 + 1)
}

fn propose(world: &mut World, leader: u64) {
    world.input(leader, |replica, now| replica.propose(now, "x".into())).expect("the leader takes proposals");
    world.run(HEARTBEAT * 2);
}

fn has_lost_entries(world: &World, number: u64) -> bool {
    world.replica(number).expect("it runs").has_lost_entries()
}

#[test]
fn a_reverted_follower_is_noticed_and_is_part_of_no_quorum() {
    for protocol in Protocol::ALL.iter().copied() {
        let (mut world, leader, reverted) = start(protocol);
        let image = world.host(reverted).disk.clone();
        propose(&mut world, leader);
        world.crash(reverted, 0);
        world.host(reverted).disk = image;
        world.start(reverted);
        world.run(HEARTBEAT * 3);
        assert!(has_lost_entries(&world, reverted), "{protocol:?}");

        world.crash(leader, 0);
        world.run(ELECTION * 10);
        assert_eq!(world.leaders(), [0; 0], "{protocol:?}");
    }
}

/// Whether a follower mistakes a delayed reminder for a loss, although a later leader has cut its log.
fn is_misled_by_an_earlier_leader() -> bool {
    let protocol = Protocol::Raft;
    let (mut world, leader, _) = start(protocol);
    let ballot = world.replica(leader).expect("it runs").ballot();
    world.crash(leader, 0);
    world.run(ELECTION * 5);
    let follower = 6 - leader - world.leaders()[0];
    let matched = world.replica(follower).expect("it runs").last_index().next();
    let (from, to) = (ReplicaId(leader), ReplicaId(follower));
    let group = GroupId(1);
    world.deliver(Message { group, protocol, from, to, ballot, body: Body::Reminder { matched } });
    has_lost_entries(&world, follower)
}

#[test]
fn the_reminder_of_an_earlier_leader_is_ignored() {
    assert!(!is_misled_by_an_earlier_leader());
    plant(Some(Defect::ReminderOfEarlierLeader));
    assert!(is_misled_by_an_earlier_leader());
}

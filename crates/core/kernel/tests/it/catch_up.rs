//! A follower that is behind catches up although the leader's disk, or the follower itself, is slower than a heartbeat.

use std::collections::VecDeque;

use base::limits::APPEND_BYTES_MAX;
use kernel::{Membership, Protocol};

use crate::world::{ELECTION, Event, HEARTBEAT, World, member};

/// A cluster whose follower, which is returned with the leader, is down and has missed several appends. The leader was
/// elected afterwards, and has those entries only on disk.
fn lagging(protocol: Protocol) -> (World, u64, u64) {
    let mut world = World::new(protocol, 1);
    (1..=3).for_each(|number| world.add(number, Membership::initial(&[1, 2, 3].map(member))));
    world.run(ELECTION * 3);
    let old = world.leaders()[0];
    let follower = old % 3 + 1;
    world.crash(follower, 0);
    for _ in 0..3 {
        let command = vec![0; APPEND_BYTES_MAX].into();
        world.input(old, |replica, now| replica.propose(now, command)).expect("the leader takes proposals");
        world.run(HEARTBEAT);
    }
    world.crash(old, 0);
    world.start(old);
    world.run(ELECTION * 5);
    let leader = world.leaders()[0];
    world.input(leader, |replica, _| replica.keep_recent(0));
    world.events.clear();
    (world, leader, follower)
}

fn loads(world: &World) -> usize {
    world.events.iter().filter(|event| matches!(event, Event::Loaded(..))).count()
}

#[test]
fn entries_are_read_once_from_a_slow_disk_and_never_for_a_follower_that_is_down() {
    for protocol in Protocol::ALL.iter().copied() {
        let (mut world, leader, follower) = lagging(protocol);
        world.run(HEARTBEAT * 5);
        assert_eq!(loads(&world), 0, "{protocol:?}");

        world.held_loads = Some(VecDeque::new());
        world.start(follower);
        world.run(HEARTBEAT * 5);
        for (number, load) in world.held_loads.take().expect("loads are held") {
            world.load(number, &load);
        }
        world.run(HEARTBEAT * 2);
        assert_eq!(loads(&world), 1, "{protocol:?}");
        assert_eq!(world.hosts[&follower].machine.commands.len(), 3, "{protocol:?}");
        assert_eq!(world.leaders(), [leader]);
    }
}

#[test]
fn a_follower_that_responds_after_the_next_heartbeat_catches_up() {
    for protocol in Protocol::ALL.iter().copied() {
        let (mut world, leader, follower) = lagging(protocol);
        world.start(follower);
        let mut delayed = Vec::new();
        for _ in 0..12 {
            world.timeout(leader);
            let due = std::mem::take(&mut delayed);
            due.into_iter().for_each(|message| world.deliver(message));
            while !world.net.is_empty() {
                match world.net.remove(0) {
                    message if message.from.0 == follower => delayed.push(message),
                    message => world.deliver(message),
                }
            }
        }
        assert_eq!(world.hosts[&follower].machine.commands.len(), 3, "{protocol:?}");
    }
}

//! Elections after a leader has crashed in the middle of a learner's promotion.

use base::Index;
use bytes::Bytes;
use kernel::{Membership, Protocol};

use crate::world::{ELECTION, World, member};

/// Replica 3 has appended the change that replaces voter 2 by learner 4, and no other has received it. Replica 1 is
/// lost. After their restarts, 3 has forgotten that entries are committed which 4 has only in its state machine.
fn interrupted_promotion(protocol: Protocol) -> World {
    let mut world = World::new(protocol, 7);
    let founders = [1, 2, 3].map(member);
    (1..=3).for_each(|number| world.add(number, Membership::initial(&founders)));
    world.add(4, Membership::default());
    world.timeout(3);
    world.run(ELECTION);
    let (added, _) = world
        .input(3, |leader, now| leader.change_membership(now, Index(0), &founders, &[member(4)]))
        .expect("a leader");
    world.run(ELECTION);
    world.flush(3);
    world.cuts.insert((3, 2));
    world.input(3, |leader, now| leader.propose(now, Bytes::from_static(b"x"))).expect("a leader");
    world.run(ELECTION / 2);
    world.flush(4);
    world.input(3, |leader, now| leader.change_membership(now, added, &[1, 3, 4].map(member), &[])).expect("a leader");
    world.net.clear();
    world.cuts.clear();
    [1, 3, 4].into_iter().for_each(|number| world.crash(number, 0));
    [3, 4].into_iter().for_each(|number| world.start(number));
    world
}

#[test]
fn the_survivors_elect_a_leader_although_the_learner_does_not_know_of_its_promotion() {
    for &protocol in Protocol::ALL {
        let mut world = interrupted_promotion(protocol);
        let [candidate, learner] = [3, 4].map(|number| world.replica(number).unwrap().status());
        assert!(candidate.commit < learner.commit && learner.last < candidate.last, "{protocol}");

        for _ in 0..20 {
            world.run(ELECTION);
            for (from, to) in std::mem::take(&mut world.snapshots) {
                world.transfer_snapshot(from, to);
            }
        }
        assert_eq!(world.leaders().len(), 1, "{protocol}: {:?}", world.status());
        assert!(world.commit() > candidate.last, "{protocol}: {:?}", world.status());
    }
}

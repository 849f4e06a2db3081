//! A transfer of leadership to a voter that is much farther from the leader than from the third voter.

use base::ReplicaId;
use kernel::{Membership, Protocol, Role};

use crate::world::{ELECTION, HEARTBEAT, World, member};

#[test]
fn a_leader_that_learns_of_its_successor_from_another_voter_does_not_campaign() {
    for &protocol in Protocol::ALL {
        let mut world = World::new(protocol, 1);
        for number in 1..=3 {
            world.add(number, Membership::initial(&[1, 2, 3].map(member)));
        }
        world.timeout(1);
        world.run(ELECTION);
        world.cuts.insert((2, 1));
        world.input(1, |leader, now| leader.transfer_leadership(now, ReplicaId(2))).expect("a leader");
        world.run(2 * HEARTBEAT);
        assert_eq!(world.leaders(), [2], "{protocol}");
        assert_eq!(world.replica(1).unwrap().role(), Role::Follower, "{protocol}");
    }
}

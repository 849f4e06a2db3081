//! A group recovers although its longest log is on a replica without state, and another voter is gone.

use base::planted::{Defect, plant};
use base::{Index, ReplicaId};
use kernel::{Mark, Membership, Protocol};

use crate::disk::Machine;
use crate::world::{ELECTION, HEARTBEAT, World, member};

/// `forgets_commit`: the intact voter restarts without knowing that the compacted entries are committed.
fn check(protocol: Protocol, keeps_mark: bool, forgets_commit: bool) {
    let mut world = World::new(protocol, 1);
    (1..=3).for_each(|number| world.add(number, Membership::initial(&[1, 2, 3].map(member))));
    world.run(ELECTION * 3);
    let damaged = world.leaders()[0];
    let intact = damaged % 3 + 1;
    world.crash(intact % 3 + 1, 0);
    let propose = |world: &mut World, command: &'static str| {
        world.input(damaged, |replica, now| replica.propose(now, command.into())).expect("the leader takes proposals");
        world.run(HEARTBEAT * 2);
    };
    propose(&mut world, "compacted");
    world.flush(damaged);
    assert!(world.input(damaged, |replica, _| replica.compact(replica.commit_index())));
    if !forgets_commit {
        world.flush(intact);
    }
    world.crash(intact, 0);
    world.host(intact).disk.durable.commit = Index(0);
    propose(&mut world, "only in the longest log");

    world.crash(damaged, 0);
    let disk = &mut world.host(damaged).disk;
    let salvaged = keeps_mark.then(|| disk.flushed.mark.clone());
    let mark = Mark::without_state(salvaged, ReplicaId(damaged), disk.durable.base);
    (disk.flushed, disk.lacks_state) = (Machine { mark, commands: Vec::new() }, true);
    world.start(damaged);
    world.start(intact);
    world.run(ELECTION * 20);

    let case = format!("{protocol:?}, keeps_mark: {keeps_mark}, forgets_commit: {forgets_commit}");
    assert_eq!(world.leaders(), [intact], "{case}");
    assert!(world.transfer_snapshot(intact, damaged), "{case}");
    let repaired = &world.hosts[&damaged].machine;
    assert!(repaired.commands.first().is_some_and(|(_, command)| command == "compacted"), "{case}");
}

#[test]
fn the_intact_voter_gets_the_longest_log_and_leads() {
    for protocol in Protocol::ALL.iter().copied() {
        for keeps_mark in [true, false] {
            check(protocol, keeps_mark, false);
            // In the variants of Paxos, a follower needs a snapshot if its commit index precedes the leader's log.
            if matches!(protocol, Protocol::Raft | Protocol::Zab) {
                check(protocol, keeps_mark, true);
            }
        }
    }
}

#[test]
#[should_panic(expected = "Zab, keeps_mark")]
fn a_fetch_that_nobody_serves_is_found() {
    plant(Some(Defect::UnservedFetchIgnored));
    for keeps_mark in [true, false] {
        check(Protocol::Zab, keeps_mark, false);
        check(Protocol::Zab, keeps_mark, true);
    }
}

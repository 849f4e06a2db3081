//! The groups that execute a command.
//!
//! Invariant: every key that a request compares, reads or writes is stored in one of the partitions of its route.

use base::{GroupId, Revision};
use mvcc::{Command, Op, Span, Txn};
use placement::Reach;

use super::table::Routing;

const LATEST: Revision = Revision(0);

/// The groups that execute a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// One group.
    Group(GroupId),
    /// Each partition on its own: a compaction.
    EveryPartition {
        /// The lowest revision that stays readable.
        floor: Revision,
    },
    /// The partitions that hold its keys, in one transaction.
    CrossPartition,
}

/// Returns the route of a command.
pub fn of_command(routing: &Routing, command: &Command) -> Route {
    if !routing.map().has_several() {
        return Route::Group(GroupId::META);
    }
    let reach = match command {
        Command::Put(put) => routing.reach(&put.key, b"", LATEST),
        Command::DeleteRange(delete) => routing.reach(&delete.key, &delete.range_end, LATEST),
        Command::Txn(txn) => of_txn(routing, txn),
        Command::Settle(record) => routing.reach(&record.key, b"", LATEST),
        Command::Compact(compact) => return Route::EveryPartition { floor: compact.revision },
        Command::ByUser(request) => return of_command(routing, &request.command),
        Command::Stamped(stamped) => return of_command(routing, &stamped.command),
        Command::LeaseGrant(_)
        | Command::LeaseRevoke(_)
        | Command::LeaseExpire(_)
        | Command::LeaseCheckpoint(_)
        | Command::LeaseStep(_)
        | Command::Transaction(_)
        | Command::Rule(_)
        | Command::Import(_)
        | Command::Split(_)
        | Command::Auth(_)
        | mvcc::cluster_setting!() => return Route::Group(GroupId::META),
    };
    match reach {
        Reach::One(partition) => Route::Group(partition.group()),
        Reach::Several(_) | Reach::All => Route::CrossPartition,
    }
}

/// The partitions that a transaction touches, whichever branch runs. A transaction without keys goes to the partition
/// of the empty key.
pub fn of_txn(routing: &Routing, txn: &Txn) -> Reach {
    let mut reached = Vec::new();
    add_reaches(routing, txn, &mut reached);
    routing.map().union(&reached)
}

fn add_reaches(routing: &Routing, txn: &Txn, reached: &mut Vec<Reach>) {
    let of = |key, range_end, revision| routing.reach_of(&Span::new(key, range_end), revision);
    reached.extend(txn.compares.iter().map(|compare| of(&compare.key, &compare.range_end, LATEST)));
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(range) => reached.push(of(&range.key, &range.range_end, range.revision)),
            Op::Put(put) => reached.push(routing.reach(&put.key, b"", LATEST)),
            Op::DeleteRange(delete) => reached.push(of(&delete.key, &delete.range_end, LATEST)),
            Op::Txn(nested) => add_reaches(routing, nested, reached),
            Op::Record(record) => reached.push(routing.reach(&record.key, b"", LATEST)),
            Op::Empty => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use base::LeaseId;
    use bytes::Bytes;
    use mvcc::{Compact, Compare, CompareResult, CompareTarget, DeleteRange, LeaseGrant, Put, RangeRequest};
    use placement::{PartitionCount, PartitionMap};

    use super::*;

    fn put(key: &'static str) -> Op {
        Op::Put(Put { key: key.into(), ..Put::default() })
    }

    fn txn(success: Vec<Op>, failure: Vec<Op>) -> Txn {
        Txn { compares: Vec::new(), success, failure }
    }

    #[test]
    fn a_command_is_routed_to_the_partitions_of_all_its_keys() {
        let map = PartitionMap::new(PartitionCount::new(16).unwrap(), Vec::new()).unwrap();
        let routing = |map: &PartitionMap| Routing::new(map, &[], &mvcc::AddedRules::default()).unwrap();
        let of = |key: &str| map.partition_of(key.as_bytes()).group();
        assert_ne!(of("a/1"), of("b/1"), "the test needs two partitions");
        let compare = Compare {
            key: "b/2".into(),
            range_end: Bytes::new(),
            result: CompareResult::Equal,
            target: CompareTarget::Version(0),
        };
        let range = RangeRequest { key: "b/".into(), range_end: "b0".into(), ..RangeRequest::default() };
        let all = DeleteRange { key: "a".into(), range_end: "c".into(), ..DeleteRange::default() };
        for (command, expected) in [
            (Command::Txn(txn(vec![put("a/1")], vec![put("a/2")])), Route::Group(of("a/1"))),
            (Command::Txn(txn(vec![put("a/1")], vec![put("b/1")])), Route::CrossPartition),
            (
                Command::Txn(txn(vec![Op::Txn(txn(vec![put("a/1")], vec![Op::Range(range)]))], vec![])),
                Route::CrossPartition,
            ),
            (Command::Txn(Txn { compares: vec![compare], ..txn(vec![put("a/1")], vec![]) }), Route::CrossPartition),
            (Command::DeleteRange(all), Route::CrossPartition),
            (Command::Compact(Compact::default()), Route::EveryPartition { floor: LATEST }),
            (Command::LeaseGrant(LeaseGrant { id: LeaseId(1), ttl_s: 1 }), Route::Group(GroupId::META)),
        ] {
            assert_eq!(of_command(&routing(&map), &command), expected, "{command:?}");
            assert_eq!(of_command(&routing(&PartitionMap::default()), &command), Route::Group(GroupId::META));
        }
    }
}

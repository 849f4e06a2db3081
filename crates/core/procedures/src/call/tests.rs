//! The retry rules of remote calls, with the call broken at each point.

use base::planted::{Defect, plant};
use base::{Ballot, GroupId, Instant, NodeId};
use bytes::Bytes;
use futures_util::FutureExt;
use mvcc::Reject;
use placement::Table;

use super::scripted::{ScriptedCaller, ending_with};
use super::*;

const PARTITION: GroupId = GroupId(1);
const RESPONSE: Bytes = Bytes::from_static(b"response");
const NOT_SENT: CallError = CallError::Failed(CallFailure::NotSent);

fn held_by(holders: &[u64]) -> Holders {
    Holders::Table(Table::from_iter([(PARTITION, holders.iter().copied().map(NodeId).collect())]))
}

fn run(caller: &ScriptedCaller, service: Service) -> Result<Served, CallError> {
    call_holder(caller, service, PARTITION, Bytes::new()).now_or_never().expect("the caller never blocks")
}

#[test]
fn a_write_goes_to_another_holder_only_if_it_was_not_applied() {
    let (holder, message) = (CallError::Holder, String::new);
    // The error of the first attempt, and whether a write and a read are retried.
    for (error, retries) in [
        (NOT_SENT, [true, true]),
        (holder(HolderError::NotHere), [true, true]),
        (holder(HolderError::Unavailable(message())), [true, true]),
        (CallError::Failed(CallFailure::Lost), [false, true]),
        (holder(HolderError::Unknown(message())), [false, true]),
        (holder(HolderError::Overloaded), [false, false]),
        (holder(HolderError::Rejected(Reject::NoSpace)), [false, false]),
        (holder(HolderError::Invalid(message())), [false, false]),
        (holder(HolderError::Exhausted(message())), [false, false]),
        (holder(HolderError::Fault(message())), [false, false]),
        (holder(HolderError::Internal(message())), [false, false]),
    ] {
        for (service, is_retried) in [Service::Write, Service::Read].into_iter().zip(retries) {
            let caller = ScriptedCaller::new(held_by(&[2, 3]), [Err(error.clone()), Ok(RESPONSE)].map(ending_with));
            let expected =
                if is_retried { (Ok(Served::Remote(RESPONSE)), vec![2, 3]) } else { (Err(error.clone()), vec![2]) };
            assert_eq!((run(&caller, service), caller.called()), expected, "{service:?} after {error:?}");
        }
    }
}

#[test]
fn a_held_partition_is_served_without_a_call() {
    let caller = ScriptedCaller::new(held_by(&[1, 2, 3]), []);
    assert_eq!((run(&caller, Service::Write), caller.called()), (Ok(Served::Local), vec![]));
}

#[test]
fn a_hint_redirects_this_call_and_later_ones() {
    let leader = Leader { node: NodeId(4), ballot: Ballot::new(1, NodeId(4)) };
    let not_here =
        Reply { leaders: vec![(PARTITION, leader), (GroupId(9), leader)], result: Err(HolderError::NotHere) };
    let results = [Ok(not_here), ending_with(Ok(RESPONSE)), ending_with(Ok(RESPONSE))];
    let caller = ScriptedCaller::new(held_by(&[2, 3, 4]), results);
    for _ in 0..2 {
        assert_eq!(run(&caller, Service::Write), Ok(Served::Remote(RESPONSE)));
    }
    assert_eq!(caller.called(), [2, 4, 4]);
    assert_eq!(caller.locator(|locator| locator.leaders(&[GroupId(9)])), [], "the call did not name it");
}

#[test]
fn holders_that_find_no_leader_take_turns() {
    let timeout = || Err(CallError::Holder(HolderError::Unknown(String::new())));
    let called = || {
        let results = [timeout(), timeout(), timeout(), timeout(), Ok(RESPONSE), Ok(RESPONSE)].map(ending_with);
        let caller = ScriptedCaller::new(held_by(&[2, 3, 4]), results);
        let succeeded: Vec<_> = (0..6).map(|_| run(&caller, Service::Write).is_ok()).collect();
        assert_eq!(succeeded[3..], [false, true, true]);
        caller.called()
    };
    assert_eq!(called(), [2, 3, 4, 2, 3, 3]);
    plant(Some(Defect::LeaderlessHolderKept));
    assert_eq!(called(), [2; 6]);
}

#[test]
fn a_leader_stays_first_after_it_has_found_no_leader_for_another_partition() {
    let unavailable = CallError::Holder(HolderError::Unavailable(String::new()));
    for (error, defect, next) in [
        (unavailable.clone(), None, 3),
        (CallError::Failed(CallFailure::Lost), None, 2),
        (unavailable, Some(Defect::RefusalDemotesLeader), 2),
    ] {
        plant(defect);
        let caller = ScriptedCaller::new(held_by(&[2, 3]), [Err(error.clone()), Ok(RESPONSE)].map(ending_with));
        let leader = Leader { node: NodeId(3), ballot: Ballot::new(1, NodeId(3)) };
        caller.locator(|locator| locator.learn(PARTITION, leader));
        let other = Call { service: Service::Read, partitions: vec![GroupId(2)], body: Bytes::new() };
        assert_eq!(call(&caller, leader.node, &other).now_or_never(), Some(Err(error)));
        assert_eq!(run(&caller, Service::Write), Ok(Served::Remote(RESPONSE)));
        assert_eq!(caller.called(), [3, next]);
    }
}

#[test]
fn rounds_back_off_until_the_deadline() {
    for (holders, attempts) in [(&[2, 3][..], 16), (&[], 0)] {
        let caller = ScriptedCaller::new(held_by(holders), []);
        assert_eq!(run(&caller, Service::Write), Err(NOT_SENT));
        // The pauses are 10, 20, 40, 80, 160 and three times 320 ms.
        assert_eq!((caller.called().len(), caller.now()), (attempts, Instant(1_270_000)));
    }
}

#[test]
fn partitions_are_grouped_by_holder_and_regrouped_after_a_failure() {
    let table = [(1, vec![2, 3]), (2, vec![2, 4]), (3, vec![1])];
    let table = table.map(|(partition, holders)| (GroupId(partition), holders.into_iter().map(NodeId).collect()));
    let caller = ScriptedCaller::new(Holders::Table(Table::from_iter(table)), []);
    let [one, two, three] = [1, 2, 3].map(GroupId);
    let assign = |retry: &mut Retry| {
        let targets = retry.assign(&caller, &[one, two, three]).now_or_never().expect("the caller never blocks");
        Vec::from_iter(targets.expect("before the deadline"))
    };
    let (mut retry, remote) = (Retry::new(&caller, Service::Read), |node| Target::Remote(NodeId(node)));
    assert_eq!(assign(&mut retry), [(Target::Local, vec![three]), (remote(2), vec![one, two])]);
    assert_eq!(retry.failed(NodeId(2), NOT_SENT), Ok(()));
    assert_eq!(assign(&mut retry), [(Target::Local, vec![three]), (remote(3), vec![one]), (remote(4), vec![two])]);
}

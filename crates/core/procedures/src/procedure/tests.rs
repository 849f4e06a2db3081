//! The retry and error rules of the procedures, against a host with scripted responses.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use base::codec::Code as _;
use base::limits::{KEY_BYTES_MAX, REQUEST_BYTES_CEILING};
use base::{GroupId, Index, LeaseId, NodeId, Revision};
use bytes::Bytes;
use futures_util::FutureExt;
use mvcc::cross_partition::Evaluation;
use mvcc::{
    Auth, Command, Compact, CompactResult, LeaseRevoke, Op, Outcome, OutcomeResult, Put, PutResult, RangeRequest,
    Reject, Txn,
};
use placement::Table;

use super::test_cluster::Unreadable;
use super::write::write;
use super::{Decision, WriteHost, serve_write};
use crate::call::scripted::{ScriptedCaller, ending_with};
use crate::host::Failure;
use crate::host::test_cluster::{Base, Error, Member, Scenario, deref_to_base};
use crate::remote::{Call, CallError, CallFailure, Caller as _, HolderError, Holders, Reply};
use node::revision_oracle::{Authorization, authorized_at};
use node::{LeaseRequestKind, TxnPart};

/// Two empty partitions at revision 9. Proposals and transactions get the scripted results, in order.
struct Scripted {
    base: Base,
    results: RefCell<VecDeque<Result<OutcomeResult, Error>>>,
    /// The response to lease requests; `None` makes them fail.
    lease_exists: Option<bool>,
    caller: ScriptedCaller,
    /// With remote calls, all partitions are remote.
    has_remote_calls: bool,
    /// How many writes were checked against the quota.
    admitted: Cell<usize>,
}

deref_to_base!(Scripted);

impl Scripted {
    fn host(&self) -> Member<'_, Self> {
        Member { cluster: self, id: NodeId(1), locator: Rc::clone(&self.caller.locator) }
    }
}

impl Scenario for Scripted {
    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        self.caller.send(to, call).await
    }

    fn has_remote_calls(&self) -> bool {
        self.has_remote_calls
    }

    fn barrier(_: &Member<'_, Self>, _: &[GroupId], _: Option<&[txn::Span]>) -> Result<Revision, Error> {
        Ok(Revision(9))
    }
}

impl WriteHost for Member<'_, Scripted> {
    fn auth(&self) -> Arc<Auth> {
        Arc::default()
    }

    fn is_importing(&self) -> bool {
        false
    }

    fn needs_exact_revision(&self) -> bool {
        false
    }

    fn admit(&self, _: GroupId, _: &Command, _: &Bytes) -> Result<(), Error> {
        self.cluster.admitted.set(self.cluster.admitted.get() + 1);
        Ok(())
    }

    fn admit_bytes(&self, _: &[GroupId], _: u64) -> Result<(), Error> {
        panic!("a write to one partition is counted towards the quota twice")
    }

    fn leaders_check_space(&self) -> bool {
        true
    }

    fn admit_remote(&self, _: &Bytes) -> Result<(), Error> {
        Ok(())
    }

    async fn propose(&self, _: GroupId, _: Bytes) -> Result<Outcome, Error> {
        let result = self.cluster.results.borrow_mut().pop_front().expect("more proposals than the script allows")?;
        Ok(Outcome { revision: Revision(1), result })
    }

    async fn transact(&self, _: &Command, parts: BTreeMap<GroupId, TxnPart>) -> Result<Decision, Error> {
        let marks = parts.values().map(|part| Authorization::split(&part.operations).0.unwrap().unchecked_bytes());
        assert!(marks.eq([0]), "only a write that one partition has admitted becomes a transaction here");
        Ok(match self.propose(GroupId(1), Bytes::new()).await?.result {
            OutcomeResult::Rejected(reject) => {
                // An encoded `Evaluation` whose outermost list is refused.
                let mut refusal = vec![1, 0, 0, 1, 0, 0];
                reject.put(&mut refusal);
                refusal.extend([0; 3]);
                Decision { committed_at: None, evaluations: vec![refusal.into()] }
            }
            // An encoded `Evaluation` without reads.
            OutcomeResult::ResponseTooLarge => {
                Decision { committed_at: Some(Revision(10)), evaluations: vec![vec![3, 0, 0, 0, 0].into()] }
            }
            _ => Decision { committed_at: Some(Revision(10)), evaluations: vec![Evaluation::default().encode()] },
        })
    }

    async fn lease(&self, _: LeaseId, _: LeaseRequestKind) -> Result<bool, Error> {
        self.cluster.lease_exists.ok_or(Error::NotApplied)
    }
}

/// Runs a write, which must use up the script.
fn run(
    command: &Command,
    lease_exists: Option<bool>,
    results: impl IntoIterator<Item = Result<OutcomeResult, Error>>,
) -> Result<OutcomeResult, Error> {
    let results = RefCell::new(results.into_iter().collect());
    let caller = ScriptedCaller::new(Holders::All(vec![NodeId(1)]), []);
    let host = Scripted { results, lease_exists, caller, has_remote_calls: false, ..member(Vec::new()) };
    let outcome = write(&host.host(), &Unreadable, command, None, &Authorization::at(Index(0)))
        .now_or_never()
        .expect("the host never blocks");
    assert!(host.results.borrow().is_empty(), "fewer proposals than the script expects");
    outcome.map(|outcome| outcome.result)
}

fn put(lease: i64) -> Command {
    Command::Put(Put { key: "key".into(), lease: LeaseId(lease), ..Put::default() })
}

fn applied() -> Result<OutcomeResult, Error> {
    Ok(OutcomeResult::Put(PutResult::default()))
}

const fn rejected(reject: Reject) -> Result<OutcomeResult, Error> {
    Ok(OutcomeResult::Rejected(reject))
}

#[test]
fn a_write_is_retried_after_a_rejection_but_never_after_an_error() {
    for reject in [Reject::Moved, Reject::LeaseNotFound, Reject::Conflict] {
        assert_eq!(run(&put(7), Some(true), [rejected(reject), applied()]), applied());
        assert_eq!(run(&put(7), Some(true), [rejected(reject), Err(Error::Unknown)]), Err(Error::Unknown));
    }
    assert_eq!(run(&put(0), None, [Err(Error::NotApplied)]), Err(Error::NotApplied));
}

/// Runs a write that conflicts at first, and then gets these rejections. Returns how often it is proposed as it is.
fn proposals_after_conflict(command: &Command, rejects: &[Reject]) -> usize {
    let results = [Reject::Conflict].iter().chain(rejects).copied().map(rejected).chain([applied()]).collect();
    let caller = ScriptedCaller::new(Holders::All(vec![NodeId(1)]), []);
    let host = Scripted { results: RefCell::new(results), caller, has_remote_calls: false, ..member(Vec::new()) };
    let outcome = write(&host.host(), &Unreadable, command, None, &Authorization::at(Index(0))).now_or_never().unwrap();
    assert_eq!(outcome.map(|outcome| outcome.result), applied());
    host.admitted.get()
}

#[test]
fn a_conflicting_write_queues_unless_its_prepare_exceeds_a_log_entry() {
    let put = |number: u8, bytes: usize| {
        let key = [b"key/".to_vec(), vec![number; KEY_BYTES_MAX - 4]].concat();
        Put { key: key.into(), value: vec![0; bytes - KEY_BYTES_MAX].into(), ..Put::default() }
    };
    assert_eq!(proposals_after_conflict(&Command::Put(put(0, REQUEST_BYTES_CEILING)), &[]), 1);
    let success = (0..32).map(|number| Op::Put(put(number, REQUEST_BYTES_CEILING / 32))).collect();
    assert_eq!(proposals_after_conflict(&Command::Txn(Txn { success, ..Txn::default() }), &[]), 2);
}

#[test]
fn a_conflicting_write_that_reads_too_much_to_queue_is_repeated_until_a_timeout() {
    assert_eq!(proposals_after_conflict(&put(0), &[Reject::TooMuchToRead, Reject::Conflict]), 3);
    let rejects = [Reject::Conflict, Reject::TooMuchToRead].into_iter().chain([Reject::Conflict; 100]);
    assert_eq!(run(&put(0), None, rejects.map(rejected)), Err(Failure::Contention.into()));
}

#[test]
fn a_committed_transaction_whose_pairs_cannot_be_read_is_not_repeated() {
    let results = || [rejected(Reject::Conflict), Ok(OutcomeResult::ResponseTooLarge)];
    let with_previous = Command::Put(Put { key: "key".into(), prev_kv: true, ..Put::default() });
    assert_eq!(run(&with_previous, None, results()), Ok(OutcomeResult::ResponseTooLarge));
    assert_eq!(run(&put(0), None, results()), applied(), "this response needs no pairs");
}

#[test]
fn a_transaction_that_writes_nothing_and_cannot_read_is_not_applied() {
    let success = vec![Op::Range(RangeRequest { key: "key".into(), ..RangeRequest::default() })];
    let failure = vec![Op::Put(Put { key: "key".into(), ..Put::default() })];
    let reading = Command::Txn(Txn { success, failure, ..Txn::default() });
    let results = [rejected(Reject::Conflict), Ok(OutcomeResult::ResponseTooLarge)];
    assert_eq!(run(&reading, None, results), Err(Failure::Unread.into()));
}

#[test]
fn retries_are_bounded() {
    let times = |count, reject| (0..count).map(move |_| rejected(reject));
    assert_eq!(run(&put(0), None, times(55, Reject::Moved)), Err(Failure::Sealed.into()));
    assert_eq!(run(&put(7), Some(false), times(2, Reject::LeaseNotFound)), rejected(Reject::LeaseNotFound));
    assert_eq!(run(&put(7), Some(true), times(16, Reject::LeaseNotFound)), Err(Failure::Contention.into()));
}

#[test]
fn a_compaction_that_reached_only_some_partitions_is_not_reported_as_not_applied() {
    let compact = |revision| Command::Compact(Compact { revision: Revision(revision) });
    let done = || Ok(OutcomeResult::Compact(CompactResult { compacted: Revision(5) }));
    assert_eq!(run(&compact(5), None, [done(), rejected(Reject::Compacted)]), done());
    assert_eq!(run(&compact(5), None, [Err(Error::NotApplied), done()]), Err(Failure::Incomplete.into()));
    assert_eq!(run(&compact(5), None, [Err(Error::NotApplied), Err(Error::Unknown)]), Err(Error::Unknown));
    assert_eq!(run(&compact(5), None, [Err(Error::NotApplied), Err(Error::NotApplied)]), Err(Error::NotApplied));
    let moved = || rejected(Reject::Moved);
    assert_eq!(run(&compact(5), None, [moved(), done(), moved(), done()]), done());
    assert_eq!(run(&compact(5), None, [moved(), done(), Err(Error::NotApplied)]), Err(Failure::Incomplete.into()));
    assert_eq!(run(&compact(5), None, [moved(), Err(Error::NotApplied)]), Err(Error::NotApplied));
    assert_eq!(run(&compact(10), None, []), rejected(Reject::FutureRevision));
}

#[test]
fn a_revocation_is_complete_only_when_the_keys_are_deleted() {
    let revoke = Command::LeaseRevoke(LeaseRevoke { id: LeaseId(7) });
    let closing = || Ok(OutcomeResult::LeaseClosing(vec![(GroupId(1), 2)]));
    assert_eq!(run(&revoke, Some(false), [closing()]), Ok(OutcomeResult::LeaseRevoke));
    assert_eq!(run(&revoke, None, [closing()]), Err(Failure::Incomplete.into()));
    assert_eq!(run(&revoke, None, [Ok(OutcomeResult::LeaseRevoke)]), Ok(OutcomeResult::LeaseRevoke));
    assert_eq!(run(&revoke, None, [rejected(Reject::LeaseNotFound)]), Err(Failure::Incomplete.into()));
}

/// Member 1, whose partitions are on members 2 and 3. As their holder, it applies one write.
fn member(calls: Vec<Result<Bytes, CallError>>) -> Scripted {
    let table = Table::from_iter([1, 2].map(|partition| (GroupId(partition), vec![NodeId(2), NodeId(3)])));
    let caller = ScriptedCaller::new(Holders::Table(table), calls.into_iter().map(ending_with));
    let (base, results) = (Base::new(2, 0), RefCell::new([applied()].into()));
    Scripted { base, results, lease_exists: None, caller, has_remote_calls: true, admitted: Cell::new(0) }
}

#[test]
fn a_remote_write_has_three_outcomes_wherever_its_call_breaks() {
    let outcome = |result: Result<_, _>| Ok(Outcome { revision: Revision(5), result: result.unwrap() }.encode());
    let (not_sent, lost) = (|| Err(CallError::Failed(CallFailure::NotSent)), Err(CallError::Failed(CallFailure::Lost)));
    let holder = |error| Err(CallError::Holder(error));
    // The results of the calls, that of the write, and the acknowledged revision.
    for (calls, expected, acknowledged) in [
        (vec![outcome(applied())], applied(), Some(5)),
        (vec![not_sent(), outcome(applied())], applied(), Some(5)),
        (vec![holder(HolderError::NotHere), not_sent(), outcome(applied())], applied(), Some(5)),
        (vec![outcome(rejected(Reject::Moved)), outcome(applied())], applied(), Some(5)),
        (vec![outcome(rejected(Reject::LeaseNotFound))], rejected(Reject::LeaseNotFound), None),
        (vec![holder(HolderError::Overloaded)], Err(Error::NotApplied), None),
        (vec![lost.clone()], Err(Error::Unknown), None),
        (vec![not_sent(), lost], Err(Error::Unknown), None),
        (vec![holder(HolderError::Unknown(String::new()))], Err(Error::Unknown), None),
        (vec![Ok(Bytes::from_static(b"no outcome"))], Err(Error::Unknown), None),
    ] {
        let host = member(calls.clone());
        let result = write(&host.host(), &Unreadable, &put(0), None, &Authorization::at(Index(0)))
            .now_or_never()
            .expect("the host never blocks");
        assert_eq!(result.map(|outcome| outcome.result), expected, "{calls:?}");
        assert_eq!(host.caller.called().len(), calls.len(), "{calls:?}");
        assert_eq!(host.host().known_revision(), Revision(acknowledged.unwrap_or(0)), "{calls:?}");
        assert_eq!((host.admitted.get(), host.results.borrow().len()), (0, 1), "a local proposal after {calls:?}");
    }
}

#[test]
fn a_holder_proposes_only_well_formed_writes_and_never_calls_onward() {
    let serve = |partitions: &[GroupId], body| {
        let holder = member(Vec::new());
        let response = serve_write(&holder.host(), partitions, body).now_or_never().expect("the host never blocks");
        assert_eq!(holder.caller.called(), []);
        assert_eq!(holder.admitted.get(), usize::from(response.is_ok()));
        response.map(|response| Outcome::decode(response).unwrap().result)
    };
    let sender = member(vec![Err(CallError::Failed(CallFailure::Lost))]);
    assert_eq!(
        write(&sender.host(), &Unreadable, &put(0), None, &Authorization::at(Index(7))).now_or_never(),
        Some(Err(Error::Unknown))
    );
    let (_, call) = sender.caller.sent.take().remove(0);
    assert_eq!(call.body, b"\0\x07".iter().copied().chain(put(0).encode()).collect::<Bytes>());
    assert_eq!(serve(&call.partitions, call.body.clone()), applied());
    assert_eq!(serve(&[GroupId(1), GroupId(2)], call.body), Err(Error::NotApplied));
    let compact = Command::Compact(Compact::default()).encode();
    for body in [put(0).encode(), authorized_at(Index(7), b"no command"), authorized_at(Index(7), &compact)] {
        assert_eq!(serve(&call.partitions, body), Err(Error::NotApplied));
    }
}

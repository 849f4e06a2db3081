//! The retry and error rules of the procedures, against a host with scripted responses.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::{Fault, GroupId, Index, LeaseId, NodeId, Revision};
use bytes::Bytes;
use futures_util::FutureExt;
use mvcc::{
    AddedRules, Auth, Command, Compact, CompactResult, Engine, LeaseRevoke, MemEngine, Outcome, OutcomeResult, Put,
    PutResult, Reject, View,
};
use placement::{PartitionCount, PartitionMap, Table};

use super::{Decision, Failure, Host, HostError, serve_write, write};
use crate::remote::scripted::{ScriptedCaller, ending_with};
use crate::remote::{CallError, CallFailure, HolderError, Holders};
use crate::revision_oracle::{Authorization, authorized_at};
use crate::routing::Routing;
use crate::{LeaseRequestKind, TxnPart};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Error {
    NotApplied,
    Unknown,
    Procedure(Failure),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Procedure(failure)
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Holder(HolderError::Rejected(reject)) => Failure::Rejected(reject).into(),
            _ if error.is_unknown() => Self::Unknown,
            _ => Self::NotApplied,
        }
    }
}

impl HostError for Error {
    fn is_unknown(&self) -> bool {
        *self == Self::Unknown
    }

    fn is_moved(&self) -> bool {
        *self == Self::Procedure(Failure::Rejected(Reject::Moved))
    }
}

/// Two empty partitions at revision 9. Proposals get the scripted results, in order.
#[derive(Default)]
struct Scripted {
    results: RefCell<VecDeque<Result<OutcomeResult, Error>>>,
    /// The response to lease requests; `None` makes them fail.
    lease_exists: Option<bool>,
    /// With a caller, all partitions are remote.
    caller: Option<ScriptedCaller>,
    /// How many writes were checked against the quota.
    admitted: Cell<usize>,
    acknowledged: Cell<Option<Revision>>,
}

impl Host for Scripted {
    type Error = Error;
    type Caller = ScriptedCaller;

    fn routing(&self) -> Arc<Routing> {
        let map = PartitionMap::new(PartitionCount::new(2).unwrap(), Vec::new()).unwrap();
        Arc::new(Routing::new(&map, &[], &AddedRules::default()).unwrap())
    }

    fn auth(&self) -> Arc<Auth> {
        Arc::default()
    }

    fn is_importing(&self) -> bool {
        false
    }

    fn view(&self, _: GroupId) -> Result<Box<dyn View>, Fault> {
        Ok(MemEngine::default().view())
    }

    fn known_revision(&self) -> Revision {
        Revision(1)
    }

    fn needs_exact_revision(&self) -> bool {
        false
    }

    fn admit(&self, _: GroupId, _: &Command, _: &Bytes) -> Result<(), Error> {
        self.admitted.set(self.admitted.get() + 1);
        Ok(())
    }

    fn admit_bytes(&self, _: &[GroupId], _: u64) -> Result<(), Error> {
        Ok(())
    }

    fn caller(&self) -> Option<&ScriptedCaller> {
        self.caller.as_ref()
    }

    fn admit_remote(&self, _: &Bytes) -> Result<(), Error> {
        Ok(())
    }

    fn acknowledge(&self, _: GroupId, revision: Revision) {
        self.acknowledged.set(Some(revision));
    }

    async fn propose(&self, _: GroupId, _: Bytes) -> Result<Outcome, Error> {
        let result = self.results.borrow_mut().pop_front().expect("more proposals than the script allows")?;
        Ok(Outcome { revision: Revision(1), result })
    }

    async fn transact(&self, _: &Command, _: BTreeMap<GroupId, TxnPart>) -> Result<Decision, Error> {
        panic!("no scripted command spans partitions")
    }

    async fn catch_up(&self) -> Result<(), Error> {
        Ok(())
    }

    async fn read_barrier(&self, _: Vec<GroupId>) -> Result<Revision, Error> {
        Ok(Revision(9))
    }

    async fn lease(&self, _: LeaseId, _: LeaseRequestKind) -> Result<bool, Error> {
        self.lease_exists.ok_or(Error::NotApplied)
    }

    async fn run_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        Ok(read())
    }

    async fn sleep(&self, _: Duration) {}
}

/// Runs a write, which must use up the script.
fn run(
    command: &Command,
    lease_exists: Option<bool>,
    results: impl IntoIterator<Item = Result<OutcomeResult, Error>>,
) -> Result<OutcomeResult, Error> {
    let host = Scripted { results: RefCell::new(results.into_iter().collect()), lease_exists, ..Scripted::default() };
    let outcome =
        write(&host, command, None, &Authorization::at(Index(0))).now_or_never().expect("the host never blocks");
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
    for reject in [Reject::Moved, Reject::LeaseNotFound] {
        assert_eq!(run(&put(7), Some(true), [rejected(reject), applied()]), applied());
        assert_eq!(run(&put(7), Some(true), [rejected(reject), Err(Error::Unknown)]), Err(Error::Unknown));
    }
    assert_eq!(run(&put(0), None, [Err(Error::NotApplied)]), Err(Error::NotApplied));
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
    assert_eq!(run(&revoke, Some(false), [Ok(OutcomeResult::LeaseRevoke)]), Ok(OutcomeResult::LeaseRevoke));
    assert_eq!(run(&revoke, None, [Ok(OutcomeResult::LeaseRevoke)]), Err(Failure::Incomplete.into()));
    assert_eq!(run(&revoke, None, [rejected(Reject::LeaseNotFound)]), Err(Failure::Incomplete.into()));
}

/// Member 1, whose partitions are on members 2 and 3. As their holder, it applies one write.
fn member(calls: Vec<Result<Bytes, CallError>>) -> Scripted {
    let table = Table::from_iter([1, 2].map(|partition| (GroupId(partition), vec![NodeId(2), NodeId(3)])));
    let caller = ScriptedCaller::new(Holders::Table(table), calls.into_iter().map(ending_with));
    Scripted { results: RefCell::new([applied()].into()), caller: Some(caller), ..Scripted::default() }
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
        let result =
            write(&host, &put(0), None, &Authorization::at(Index(0))).now_or_never().expect("the host never blocks");
        assert_eq!(result.map(|outcome| outcome.result), expected, "{calls:?}");
        assert_eq!(host.caller.as_ref().unwrap().called().len(), calls.len(), "{calls:?}");
        assert_eq!(host.acknowledged.get(), acknowledged.map(Revision), "{calls:?}");
        assert_eq!((host.admitted.get(), host.results.borrow().len()), (0, 1), "a local proposal after {calls:?}");
    }
}

#[test]
fn a_holder_proposes_only_well_formed_writes_and_never_calls_onward() {
    let serve = |partitions: &[GroupId], body| {
        let holder = member(Vec::new());
        let response = serve_write(&holder, partitions, body).now_or_never().expect("the host never blocks");
        assert_eq!(holder.caller.as_ref().unwrap().called(), []);
        assert_eq!(holder.admitted.get(), usize::from(response.is_ok()));
        response.map(|response| Outcome::decode(response).unwrap().result)
    };
    let sender = member(vec![Err(CallError::Failed(CallFailure::Lost))]);
    assert_eq!(write(&sender, &put(0), None, &Authorization::at(Index(7))).now_or_never(), Some(Err(Error::Unknown)));
    let (_, call) = sender.caller.unwrap().sent.take().remove(0);
    assert_eq!(call.body, b"\0\x07".iter().copied().chain(put(0).encode()).collect::<Bytes>());
    assert_eq!(serve(&call.partitions, call.body.clone()), applied());
    assert_eq!(serve(&[GroupId(1), GroupId(2)], call.body), Err(Error::NotApplied));
    let compact = Command::Compact(Compact::default()).encode();
    for body in [put(0).encode(), authorized_at(Index(7), b"no command"), authorized_at(Index(7), &compact)] {
        assert_eq!(serve(&call.partitions, body), Err(Error::NotApplied));
    }
}

//! The retry and error rules of the procedures, against a host with scripted responses.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::{Fault, GroupId, Index, LeaseId, Revision};
use bytes::Bytes;
use futures_util::FutureExt;
use mvcc::{
    AddedRules, Command, Compact, CompactResult, Engine, LeaseRevoke, MemEngine, Outcome, OutcomeResult, Put,
    PutResult, RangeRequest, Reject, View,
};
use placement::{PartitionCount, PartitionMap};

use super::{Decision, Failure, Host, HostError, write};
use crate::routing::Routing;
use crate::{LeaseAsk, TxnPart};

#[derive(Debug, PartialEq, Eq)]
enum Error {
    NotApplied,
    Unknown,
    Procedure(Failure),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Procedure(failure)
    }
}

impl HostError for Error {
    fn is_unknown(&self) -> bool {
        *self == Self::Unknown
    }
}

/// Two empty partitions at revision 9. Proposals get the scripted results, in order.
struct Scripted {
    results: RefCell<VecDeque<Result<OutcomeResult, Error>>>,
    /// The response to lease requests; `None` makes them fail.
    lease_exists: Option<bool>,
}

impl Host for Scripted {
    type Error = Error;

    fn routing(&self) -> Arc<Routing> {
        let map = PartitionMap::new(PartitionCount::new(2).unwrap(), Vec::new()).unwrap();
        Arc::new(Routing::new(&map, &AddedRules::default()).unwrap())
    }

    fn view(&self, _: GroupId) -> Result<Box<dyn View>, Fault> {
        Ok(MemEngine::default().view())
    }

    fn complete_to(&self) -> Revision {
        Revision(1)
    }

    fn needs_exact_revision(&self) -> bool {
        false
    }

    fn admit(&self, _: &Command, _: &Bytes) -> Result<(), Error> {
        Ok(())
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

    async fn lease(&self, _: LeaseId, _: LeaseAsk) -> Result<bool, Error> {
        self.lease_exists.ok_or(Error::NotApplied)
    }

    async fn count_keys(&self, _: RangeRequest, _: Revision) -> Result<Option<i64>, Error> {
        Ok(Some(0))
    }

    async fn sleep(&self, _: Duration) {}
}

/// Runs a write, which must use up the script.
fn run(
    command: &Command,
    lease_exists: Option<bool>,
    results: impl IntoIterator<Item = Result<OutcomeResult, Error>>,
) -> Result<OutcomeResult, Error> {
    let host = Scripted { results: RefCell::new(results.into_iter().collect()), lease_exists };
    let outcome = write(&host, command, None, Index(0)).now_or_never().expect("the host never blocks");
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
    assert_eq!(run(&put(0), None, times(250, Reject::Moved)), rejected(Reject::Moved));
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
    assert_eq!(run(&compact(10), None, []), rejected(Reject::FutureRevision));
}

#[test]
fn a_revocation_is_complete_only_when_the_keys_are_deleted() {
    let revoke = Command::LeaseRevoke(LeaseRevoke { id: LeaseId(7) });
    assert_eq!(run(&revoke, Some(false), [Ok(OutcomeResult::LeaseRevoke)]), Ok(OutcomeResult::LeaseRevoke));
    assert_eq!(run(&revoke, None, [Ok(OutcomeResult::LeaseRevoke)]), Err(Failure::Incomplete.into()));
    assert_eq!(run(&revoke, None, [rejected(Reject::LeaseNotFound)]), Err(Failure::Incomplete.into()));
}

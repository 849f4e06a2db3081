//! A read-only transaction over remote partitions: the counterpart of [`mvcc::read_txn`].
//!
//! Invariant: compares and ranges are all read at one revision, so no locks are needed. One round evaluates the
//! compares of all branches. The ranges of the chosen ones follow, each from the partitions that hold its keys.

use std::collections::BTreeSet;

use base::{ClusterVersion, GroupId, Revision};
use futures_util::future::join_all;
use mvcc::partial::{Compared, Found, Query};
use mvcc::{Compare, Op, OpOutcome, OpResult, RangeRequest, RangeResult, State, Txn, TxnResult};

use super::host::{Error, RemoteReadHost};
use super::merge::{Budget, Merge};
use super::message::{At, Body, Request};
use super::scatter::{Header, scatter};
use crate::routing::Routing;

/// The ranges whose first pages are requested concurrently. They share the size of one page.
const CONCURRENT_RANGES_MAX: usize = 16;

/// Runs a validated read-only transaction. Several partitions must be read [`At::Exactly`] a revision.
pub(super) async fn run<H: RemoteReadHost>(
    host: &H,
    routing: &Routing,
    partitions: &[GroupId],
    at: At,
    txn: &Txn,
    bytes_max: usize,
) -> Result<(TxnResult, Header), Error<H::Error>> {
    let mut compares = Vec::new();
    add_compares(txn, &mut compares);
    let (holds, mut header) = match at {
        At::Exactly(revision) if compares.is_empty() && !names_revision(txn) => (Vec::new(), Header::at(revision)),
        At::Exactly(_) | At::AtLeast(_) | At::Current(_) => compare(host, partitions, at, compares).await?,
    };
    let branch = Branch::choose(txn, &mut holds.into_iter());
    let mut ranges = Vec::new();
    branch.add_ranges(&mut ranges);
    let state = State { revision: header.revision, compacted: header.floor, ..State::FRESH };
    for range in &ranges {
        mvcc::check_range(&state, range).map_err(Error::Rejected)?;
    }

    let (mut results, mut budget) = (Vec::new(), Budget::new(bytes_max));
    let at = At::Exactly(header.revision);
    let mut joins_keys = host.cluster_version() >= ClusterVersion::BATCHED_REQUESTS;
    while results.len() < ranges.len() {
        let rest = &ranges[results.len()..];
        let keys = rest.iter().take_while(|range| range.range_end.is_empty()).count();
        // A few keys would only delay the ranges that follow them.
        let merges = if joins_keys && keys >= rest.len().clamp(2, CONCURRENT_RANGES_MAX) {
            let partitions: BTreeSet<_> = rest[..keys].iter().flat_map(|range| partitions_of(routing, range)).collect();
            let merges = Merge::open_keys(host, &Vec::from_iter(partitions), at, &rest[..keys]).await?;
            // Large values take fewer round trips in concurrent calls.
            joins_keys = merges.len() == keys;
            merges
        } else {
            let batch = &rest[..rest.len().min(CONCURRENT_RANGES_MAX)];
            let page_bytes = host.page_bytes() / batch.len();
            let mut opening = Vec::new();
            for range in batch {
                opening.push(Merge::open(host, partitions_of(routing, range), at, range, None, page_bytes));
            }
            join_all(opening).await.into_iter().collect::<Result<_, _>>()?
        };
        for merge in merges {
            header.rules = header.rules.max(merge.header.rules);
            let result = merge.assemble(host, &mut budget, None).await?;
            budget.deduct::<H::Error>(&result)?;
            results.push(result);
        }
    }
    Ok((branch.response(header.revision, &mut results.into_iter()), header))
}

fn partitions_of(routing: &Routing, range: &RangeRequest) -> Vec<GroupId> {
    routing.groups(&routing.reach(&range.key, &range.range_end, range.revision))
}

/// Whether each compare holds.
async fn compare<H: RemoteReadHost>(
    host: &H,
    partitions: &[GroupId],
    at: At,
    compares: Vec<Compare>,
) -> Result<(Vec<bool>, Header), Error<H::Error>> {
    let mut all = vec![Compared { has_keys: false, holds: false }; compares.len()];
    let covered = scatter(host, partitions, &Request { at, query: Some(Query::Compares(compares)) }).await?;
    for response in covered.responses() {
        match &response.body {
            Body::Found(_, Found::Compares(results)) if results.len() == all.len() => {
                all.iter_mut().zip(results).for_each(|(all, result)| *all = all.and(*result));
            }
            Body::Found(..) | Body::Settled | Body::Compacted | Body::UsersChanged => {
                return Err(Error::Mismatched("compares"));
            }
        }
    }
    Ok((all.iter().map(|compared| compared.holds).collect(), Header::of(&covered)))
}

fn nested(ops: &[Op]) -> impl Iterator<Item = &Txn> {
    ops.iter().filter_map(|op| if let Op::Txn(inner) = op { Some(inner) } else { None })
}

/// The compares of all levels and branches, in the order in which [`Branch::choose`] takes their results.
fn add_compares(txn: &Txn, compares: &mut Vec<Compare>) {
    compares.extend(txn.compares.iter().cloned());
    nested(&txn.success).chain(nested(&txn.failure)).for_each(|inner| add_compares(inner, compares));
}

/// Whether a range must be checked against the compaction floors. A negative revision counts, as in etcd.
fn names_revision(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Range(range) => range.revision.0 != 0,
        Op::Txn(inner) => names_revision(inner),
        Op::Put(_) | Op::DeleteRange(_) | Op::Record(_) | Op::Empty => false,
    })
}

/// The operations that run.
struct Branch<'a> {
    succeeded: bool,
    steps: Vec<Step<'a>>,
}

enum Step<'a> {
    Range(&'a RangeRequest),
    Txn(Branch<'a>),
}

impl<'a> Branch<'a> {
    fn choose(txn: &'a Txn, holds: &mut std::vec::IntoIter<bool>) -> Self {
        let succeeded = holds.by_ref().take(txn.compares.len()).filter(|holds| !holds).count() == 0;
        // Both lists take the results of their compares.
        let [success, failure] = [&txn.success, &txn.failure].map(|ops| {
            let steps = ops.iter().map(|op| match op {
                Op::Range(range) => Step::Range(range),
                Op::Txn(inner) => Step::Txn(Self::choose(inner, holds)),
                Op::Put(_) | Op::DeleteRange(_) | Op::Record(_) | Op::Empty => {
                    unreachable!("the transaction is read-only")
                }
            });
            steps.collect::<Vec<_>>()
        });
        Self { succeeded, steps: if succeeded { success } else { failure } }
    }

    fn add_ranges(&self, ranges: &mut Vec<&'a RangeRequest>) {
        for step in &self.steps {
            match step {
                Step::Range(range) => ranges.push(*range),
                Step::Txn(inner) => inner.add_ranges(ranges),
            }
        }
    }

    fn response(&self, revision: Revision, results: &mut std::vec::IntoIter<RangeResult>) -> TxnResult {
        let responses = self.steps.iter().map(|step| match step {
            Step::Range(_) => {
                OpOutcome { revision, result: OpResult::Range(results.next().expect("one result for each range")) }
            }
            Step::Txn(inner) => {
                OpOutcome { revision: Revision(0), result: OpResult::Txn(inner.response(revision, results)) }
            }
        });
        TxnResult { succeeded: self.succeeded, responses: responses.collect() }
    }
}

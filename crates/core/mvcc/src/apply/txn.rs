//! Transactions within one store: evaluates the compares, checks every operation that will run, and runs read-only
//! transactions.
//!
//! Invariant: every reject is raised here, so a transaction that starts to write always finishes. The checks use the
//! state before the transaction (etcd #18667 shows what happens otherwise).

use base::{ClusterVersion, Fault, Revision, limits};

use crate::apply::writer::current_pairs;
use crate::metadata::lease::accepts_keys;
use crate::model::command::{Op, Put, RangeRequest, Txn};
use crate::model::commit_record::CommitRecord;
use crate::model::outcome::{OpOutcome, OpResult, Outcome, OutcomeResult, RangeResult, TxnResult};
use crate::model::reject::{ReadError, Reject};
use crate::model::response_budget::Budget;
use crate::model::span::Span;
use crate::model::validate::Limits;
use crate::read::compare;
use crate::read::range::{ResponseLimit, evaluate, stored_bytes};
use crate::read::scan;
use crate::store::engine::View;
use crate::store::omitted_values::omit_values;
use crate::store::state::{State, resolve, state};

/// What earlier operations of the whole path delete.
struct Deleted {
    spans: Vec<Span>,
    /// The bytes that may still be deleted; see [`current_pairs`].
    bytes_left: usize,
    /// Decides what counts towards them.
    version: ClusterVersion,
}

/// The lists that run: of the transaction, and of the nested ones in them, in order.
pub(crate) struct Path<'a> {
    pub(crate) succeeded: bool,
    pub(crate) ops: &'a [Op],
    /// One for each nested transaction among `ops`.
    pub(crate) nested: Vec<Path<'a>>,
}

impl<'a> Path<'a> {
    /// Evaluates all compares.
    pub(crate) fn choose(view: &dyn View, txn: &'a Txn) -> Result<Self, Fault> {
        let succeeded = compare::all_hold(view, &txn.compares)?;
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let mut nested = Vec::new();
        for op in ops {
            if let Op::Txn(inner) = op {
                nested.push(Self::choose(view, inner)?);
            }
        }
        Ok(Self { succeeded, ops, nested })
    }

    /// The [record](Txn::record) of the transaction, if the path reaches it.
    pub(crate) fn record(&self) -> Option<&'a CommitRecord> {
        if !self.succeeded {
            return None;
        }
        match self.ops.last()? {
            Op::Record(record) => Some(record),
            Op::Txn(_) => self.nested.last()?.record(),
            Op::Range(_) | Op::Put(_) | Op::DeleteRange(_) | Op::Empty => None,
        }
    }

    /// Whether every operation of the path can run. `view` and `state` are from before the transaction.
    pub(crate) fn check(&self, view: &dyn View, state: &State, version: ClusterVersion) -> Result<(), ReadError> {
        self.check_ops(view, state, &mut Deleted { spans: Vec::new(), bytes_left: limits::DELETE_BYTES_MAX, version })
    }

    fn check_ops(&self, view: &dyn View, state: &State, deleted: &mut Deleted) -> Result<(), ReadError> {
        let mut nested = self.nested.iter();
        for op in self.ops {
            match op {
                Op::Range(range) => check_range(state, range)?,
                Op::Put(put) => {
                    check_put(view, put)?;
                    // Only reachable through the gaps in the duplicate check; etcd panics here.
                    if needs_existing(put) && deleted.spans.iter().any(|span| span.contains(&put.key)) {
                        return Err(Reject::KeyNotFound.into());
                    }
                }
                Op::DeleteRange(delete) => {
                    let span = Span::new(&delete.key, &delete.range_end);
                    // Of single keys there are few.
                    if !matches!(span, Span::Key(_)) {
                        omit_values(true, || current_pairs(view, deleted.version, delete, &mut deleted.bytes_left))?;
                    }
                    deleted.spans.push(span);
                }
                Op::Txn(_) => {
                    let inner = nested.next().expect("one path for each nested transaction");
                    inner.check_ops(view, state, deleted)?;
                }
                Op::Record(_) => {}
                Op::Empty => return Err(Reject::KeyNotFound.into()),
            }
        }
        Ok(())
    }
}

/// In a transaction, unlike in a standalone read, a negative revision can be compacted rather than the latest.
pub fn check_range(state: &State, range: &RangeRequest) -> Result<(), Reject> {
    match range.revision {
        Revision(0) => Ok(()),
        revision if revision > state.revision => Err(Reject::FutureRevision),
        revision if revision < state.compacted => Err(Reject::Compacted),
        _ => Ok(()),
    }
}

pub(crate) fn check_put(view: &dyn View, put: &Put) -> Result<(), ReadError> {
    check_lease(view, put)?;
    if needs_existing(put) && omit_values(true, || scan::point(view, &put.key, None))?.is_none() {
        return Err(Reject::KeyNotFound.into());
    }
    Ok(())
}

/// Whether the put keeps something of the pair it replaces.
pub(crate) fn needs_existing(put: &Put) -> bool {
    put.ignore_value || put.ignore_lease
}

/// Whether the lease the put names exists.
pub(crate) fn check_lease(view: &dyn View, put: &Put) -> Result<(), ReadError> {
    if put.lease.0 != 0 && !accepts_keys(view, put.lease)? {
        return Err(Reject::LeaseNotFound.into());
    }
    Ok(())
}

/// Runs a transaction for which [`Txn::is_read_only`] holds, without the log. If the pairs would exceed `limit`,
/// the result is [`OutcomeResult::ResponseTooLarge`] and the rest is not read.
pub fn read_txn<'a>(view: &dyn View, txn: &Txn, limit: impl Into<ResponseLimit<'a>>) -> Result<Outcome, Fault> {
    assert!(txn.is_read_only(), "a transaction that may write was given to the read path");
    let state = state(view)?;
    let ResponseLimit { bytes_max, reserve, .. } = limit.into();
    let mut budget = Budget::new(bytes_max);
    let mut response = || -> Result<TxnResult, ReadError> {
        txn.validate(&Limits::SHARED)?;
        state.check_readable()?;
        let path = Path::choose(view, txn)?;
        // The version matters only to deletes.
        path.check(view, &state, ClusterVersion::LATEST)?;
        Ok(read_path(view, &state, &path, &mut budget, reserve)?)
    };
    let result = match response() {
        Ok(_) if !budget.is_open() => OutcomeResult::ResponseTooLarge,
        Ok(result) => OutcomeResult::Txn(result),
        Err(ReadError::Reject(reject)) => OutcomeResult::Rejected(reject),
        Err(ReadError::Fault(fault)) => return Err(fault),
    };
    Ok(Outcome { revision: state.revision, result })
}

fn read_path(
    view: &dyn View,
    state: &State,
    path: &Path<'_>,
    budget: &mut Budget,
    reserve: &dyn Fn(usize) -> bool,
) -> Result<TxnResult, Fault> {
    let mut nested = path.nested.iter();
    let mut responses = Vec::with_capacity(path.ops.len());
    for op in path.ops {
        responses.push(match op {
            Op::Range(range) => read_reserving(view, state, range, budget, reserve)?,
            Op::Txn(_) => {
                let inner = nested.next().expect("one path for each nested transaction");
                OpOutcome {
                    revision: Revision(0),
                    result: OpResult::Txn(read_path(view, state, inner, budget, reserve)?),
                }
            }
            Op::Put(_) | Op::DeleteRange(_) | Op::Record(_) | Op::Empty => unreachable!("the transaction is read-only"),
        });
    }
    Ok(TxnResult { succeeded: path.succeeded, responses })
}

/// Runs a checked read of a transaction; leaves it out once the response exceeds its budget.
pub(crate) fn read_op(
    view: &dyn View,
    state: &State,
    range: &RangeRequest,
    budget: &mut Budget,
) -> Result<OpOutcome, Fault> {
    read_reserving(view, state, range, budget, &|_| true)
}

fn read_reserving(
    view: &dyn View,
    state: &State,
    range: &RangeRequest,
    budget: &mut Budget,
    reserve: &dyn Fn(usize) -> bool,
) -> Result<OpOutcome, Fault> {
    let at = resolve(view, state, range.revision);
    let at = at.unwrap_or_else(|reject| panic!("a checked read at {} was rejected: {reject}", range.revision));
    let mut result = RangeResult::default();
    if budget.is_open() {
        let limit = ResponseLimit { bytes_max: budget.left(), reserve, sink: None };
        let (found, stopped_at) = evaluate(view, state, at, range, limit, true)?;
        if stopped_at.is_some() || !budget.take(found.kvs.iter().map(stored_bytes).sum()) {
            budget.exceed();
        } else {
            result = found;
        }
    }
    Ok(OpOutcome { revision: state.revision, result: OpResult::Range(result) })
}

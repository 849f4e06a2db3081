//! Writes a plan in conditional transactions.
//!
//! Invariant: a transaction is sent again only if it is known not to have been applied. The changes that need space are
//! written last, so that a quota can admit them.

use std::io::Write;
use std::sync::Arc;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use base::HistoryId;
use base::limits::TXN_OPS_MAX;
use connect::server_error::is_not_applied;
use connect::{Failure, progress_bar};
use indicatif::ProgressBar;
use prost::Message as _;
use tokio::time::Instant;
use tonic::Code;

use super::plan::{Change, Plan};
use crate::kv::unchanged;
use crate::quote::{counted, quoted};
use crate::store::{Error, LimitRefusal, LimitWait, Link, Store};

/// Each key is sent twice, so this is below half of the default of `--max-request-bytes`.
const BATCH_BYTES: usize = 512 * 1024;

/// The state of the cluster for which a plan was made.
#[derive(Clone, Copy)]
pub(super) struct Baseline {
    pub(super) history: Option<HistoryId>,
    pub(super) revision: i64,
}

/// What has been done so far.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) keys: u64,
    pub(super) transactions: u64,
    /// The keys that somebody else has changed.
    pub(super) conflicts: u64,
}

/// Whether the plan fits into one transaction of a server with the default limits.
pub(super) const fn is_one_transaction(plan: &Plan) -> bool {
    plan.changes() <= 1 || plan.changes() <= TXN_OPS_MAX as u64 && plan.bytes <= BATCH_BYTES
}

pub(super) async fn apply(
    store: &Store,
    baseline: Baseline,
    plan: &mut Plan,
    applied: &mut Applied,
    err: &mut dyn Write,
) -> Result<(), Failure> {
    let bar = progress_bar(plan.changes(), "Reverting keys [{bar:30}] {human_pos} of {human_len}, {eta} left");
    let mut writer = Writer { store, baseline, limits: LimitWait::new(store), applied, bar, err };
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for needs_space in [false, true] {
        for change in plan.read()? {
            let Some(change) = Some(change?).filter(|change| change.needs_space == needs_space) else { continue };
            if !batch.is_empty() && (batch.len() == TXN_OPS_MAX || bytes + change.encoded_len() > BATCH_BYTES) {
                writer.write(&batch).await?;
                (batch, bytes) = (Vec::new(), 0);
            }
            bytes += change.encoded_len();
            batch.push(change);
        }
    }
    writer.write(&batch).await?;
    writer.bar.finish_and_clear();
    Ok(())
}

struct Writer<'a> {
    store: &'a Store,
    baseline: Baseline,
    limits: LimitWait<'a>,
    applied: &'a mut Applied,
    bar: ProgressBar,
    err: &'a mut dyn Write,
}

/// The result of sending a transaction once.
enum Outcome {
    Applied,
    /// A key is not as the plan found it.
    Conflict,
    Limited(LimitRefusal),
    Refused(Error),
    Unknown(Error),
}

impl Writer<'_> {
    /// Writes a batch. It is divided while it has a conflict, or is too large for the server or for a quota.
    async fn write(&mut self, batch: &[Change]) -> Result<(), Failure> {
        let mut parts = vec![batch];
        while let Some(part) = parts.pop() {
            if let Some(at) = self.write_part(part).await? {
                parts.extend([&part[at..], &part[..at]]);
            }
        }
        self.bar.inc(batch.len() as u64);
        Ok(())
    }

    /// Writes changes in one transaction, or returns the index at which they must be divided.
    async fn write_part(&mut self, part: &[Change]) -> Result<Option<usize>, Failure> {
        let (began, freeing) = (Instant::now(), part.partition_point(|change| !change.needs_space));
        let last = format!("The last transaction, with {},", counted(part.len() as u64, "key"));
        let problem = loop {
            match (self.store.with_link(async |link| self.send(link, part).await).await?, part) {
                (Outcome::Applied, _) => {
                    self.applied.keys += part.len() as u64;
                    self.applied.transactions += 1;
                    return Ok(None);
                }
                (Outcome::Conflict, [change]) => {
                    self.applied.conflicts += 1;
                    self.bar.suspend(|| writeln!(self.err, "{} was changed by another client", quoted(&change.key)))?;
                    return Ok(None);
                }
                (Outcome::Conflict, _) => return Ok(Some(part.len() / 2)),
                (Outcome::Refused(error), [_, _, ..]) if error.code() == Some(Code::InvalidArgument) => {
                    return Ok(Some(part.len() / 2));
                }
                (Outcome::Limited(refusal), _) if refusal.is_quota && (1..part.len()).contains(&freeing) => {
                    return Ok(Some(freeing));
                }
                (Outcome::Limited(refusal), _) => {
                    if !self.limits.wait(&refusal, began).await? {
                        break format!("{}. {last} was not applied. {}. Then", refusal.reason, refusal.remedy());
                    }
                }
                (Outcome::Refused(error), _) => {
                    break format!("{}. {last} was not applied; correct the cause, and", Failure::from(error).reason());
                }
                (Outcome::Unknown(error), _) => {
                    break format!("{}. {last} was not confirmed;", Failure::from(error).reason());
                }
            }
        };
        Err(Failure::Request(format!("{problem} repeat the command to continue")))
    }

    /// Sends a transaction once. After an error it has not been sent, so another member may be tried.
    async fn send(&self, link: &Arc<Link>, part: &[Change]) -> Result<Outcome, Error> {
        self.check_baseline(link).await?;
        Ok(match link.call_for_status(transaction(part)).await {
            Ok(Ok(response)) => {
                self.limits.count(part.iter().map(Change::encoded_len).sum());
                if response.succeeded { Outcome::Applied } else { Outcome::Conflict }
            }
            Ok(Err(status)) => match LimitRefusal::of(link, &status) {
                Some(refusal) => Outcome::Limited(refusal),
                None if is_not_applied(&status) => Outcome::Refused(link.error(status)),
                None => Outcome::Unknown(link.error(status)),
            },
            Err(error) => Outcome::Unknown(error),
        })
    }

    /// The conditions of a transaction do not detect another history: a restore keeps the revisions of keys, and a
    /// missing key has none. Each transaction needs the check, because a connection is reestablished without notice.
    async fn check_baseline(&self, link: &Arc<Link>) -> Result<(), Error> {
        let (revision, history) = tokio::try_join!(self.store.revision_at(link), self.store.history())?;
        if !self.store.with_link(async |current| Ok(Arc::ptr_eq(current, link))).await? {
            // The history ID is that of another endpoint.
            return Err(Error::Unavailable(format!("the connection to {} has failed", link.session.endpoint)));
        }
        if history == self.baseline.history && revision >= self.baseline.revision {
            return Ok(());
        }
        Err(Error::fatal(format!(
            "the history of the cluster at {} has changed since the plan was made, as after a restore, a recovery or \
             a reinstallation. The remaining changes were not applied; check the endpoints, and repeat the command \
             for a new plan",
            link.session.endpoint
        )))
    }
}

fn transaction(changes: &[Change]) -> TxnRequest {
    let compare = changes.iter().map(|change| unchanged(&change.key, change.expected)).collect();
    let write = |Change { key, value, .. }| match value {
        Some(value) => Request::RequestPut(PutRequest { key, value, ..PutRequest::default() }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }),
    };
    let success = changes.iter().map(|change| RequestOp { request: Some(write(change.clone())) }).collect();
    TxnRequest { compare, success, failure: Vec::new() }
}

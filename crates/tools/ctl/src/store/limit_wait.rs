//! Waits for an operator's limits, which apply if the user lacks the root role.
//!
//! Such a user cannot read the limits, and a refusal does not distinguish a rate of 0 from one at which earlier
//! requests are still being paid for. Invariant: a wait is bounded by what the command's own requests can have cost.

use std::cell::Cell;
use std::io::{self, Write as _};
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::{RangeRequest, RangeResponse};
use connect::client::UnaryRequest;
use connect::{Failure, terminal};
use futures_util::FutureExt as _;
use prost::Message as _;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{Error, Link, RESPONSE_BYTES_MAX, RETRY_BACKOFF, Store};
use crate::print::rounded;

/// The lowest byte rate that is waited for.
const BYTES_PER_SECOND_MIN: u64 = 1000;
/// The longest wait for earlier requests to be paid for. It covers the largest page of keys at 10 kB/s.
const RATE_WAIT_MAX: Duration = Duration::from_secs(15 * 60);

/// The refusal of a request by a rate limit or a quota.
pub(crate) struct LimitRefusal {
    limit: String,
    pub(crate) is_quota: bool,
    /// The text for the user.
    pub(crate) reason: String,
}

impl LimitRefusal {
    pub(crate) fn of(link: &Link, status: &Status) -> Option<Self> {
        Some(Self {
            limit: status.metadata().get(ErrorCode::LIMIT_METADATA)?.as_bytes().escape_ascii().to_string(),
            is_quota: ErrorCode::of(status) == Some(ErrorCode::QuotaExceeded),
            reason: Failure::from(link.error(status.clone())).reason(),
        })
    }

    /// The steps that help, as a sentence without its full stop.
    pub(crate) fn remedy(&self) -> String {
        format!(
            "Raise the limit, run `sinew limit remove {}`, or give --user a user with the root role, which is exempt",
            self.limit
        )
    }
}

/// The waits of either the reads or the writes of a command. They have separate rates.
pub(crate) struct LimitWait<'a> {
    store: &'a Store,
    bytes: Cell<u64>,
    is_reported: Cell<bool>,
}

impl<'a> LimitWait<'a> {
    pub(crate) const fn new(store: &'a Store) -> Self {
        Self { store, bytes: Cell::new(0), is_reported: Cell::new(false) }
    }

    /// Records the size of a request that the limits have admitted.
    pub(crate) fn count(&self, bytes: usize) {
        self.bytes.set(self.bytes.get().saturating_add(bytes as u64));
    }

    /// Waits before the next attempt of a request that was first sent at `began`. Returns false if it has timed out.
    pub(crate) async fn wait(&self, refusal: &LimitRefusal, began: Instant) -> io::Result<bool> {
        // A quota only needs the time to measure its usage again.
        let owed_bytes = if refusal.is_quota { 0 } else { self.bytes.get() };
        let payment = Duration::from_secs(owed_bytes / BYTES_PER_SECOND_MIN).min(RATE_WAIT_MAX);
        let timeout = self.store.settings.command_timeout.saturating_add(payment);
        if began.elapsed() >= timeout {
            return Ok(false);
        }
        if !self.is_reported.replace(true) {
            writeln!(
                terminal::stderr(),
                "The limit {} refused a request; retrying for {}.",
                refusal.limit,
                rounded(timeout)
            )?;
        }
        sleep(RETRY_BACKOFF).await;
        Ok(true)
    }

    /// Reads a range as soon as the rates allow it.
    pub(super) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let began = Instant::now();
        loop {
            let read = self.store.with_link(async |link| match link.call_for_status(request.clone()).await? {
                Ok(response) => Ok(Ok(response)),
                Err(status) => LimitRefusal::of(link, &status).map(Err).ok_or_else(|| link.error(status)),
            });
            let refusal = match read.await? {
                Ok(response) => {
                    self.count(response.encoded_len());
                    return Ok(response);
                }
                Err(refusal) => refusal,
            };
            if !self.wait(&refusal, began).await? {
                return Err(Error::fatal(format!("{}. {}", refusal.reason, refusal.remedy())));
            }
        }
    }
}

impl Link {
    /// Like [`Link::call`], but leaves the status of a failed call to the caller. The outer error is a timeout.
    pub(crate) async fn call_for_status<M: UnaryRequest>(
        &self,
        message: M,
    ) -> Result<Result<M::Response, Status>, Error> {
        self.in_time(self.session.call(message, RESPONSE_BYTES_MAX).map(Ok)).await
    }
}

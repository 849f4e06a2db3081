//! Reports to a standby how far it has come and what keeps failing, so that `sinew status` shows both.
//!
//! Invariant: no failure is reported before the target is known to be a standby of this source. A command with a
//! mistyped address must not raise an alert for a healthy cluster.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use api::sinew::v1::CopyProgress;
use base::HistoryId;

use crate::duties::{Duties, Duty};
use crate::store::{Error, Store};

/// The state of the duties of one process.
pub(super) struct Monitor<'a> {
    target: &'a Store,
    lag_ms_max: u64,
    is_confirmed: Cell<bool>,
    duties: RefCell<Duties>,
    /// What the target showed before this process had attempted its duties.
    inherited: RefCell<String>,
}

impl<'a> Monitor<'a> {
    pub(super) fn new(target: &'a Store, lag_ms_max: u64) -> Self {
        let (is_confirmed, duties, inherited) = Default::default();
        Self { target, lag_ms_max, is_confirmed, duties, inherited }
    }

    /// Records that the target is a standby of this source.
    pub(super) fn confirm(&self) {
        self.is_confirmed.set(true);
    }

    /// Keeps reporting the failure that the target shows, until [`Self::clear_inherited`]. Otherwise a service that
    /// fails soon after each start would appear healthy in between, and never raise the alert.
    pub(super) async fn inherit(&self) -> Result<(), Error> {
        self.inherited.replace(self.target.replication_status().await?.standby.unwrap_or_default().failure);
        Ok(())
    }

    pub(super) fn clear_inherited(&self) {
        self.inherited.take();
    }

    pub(super) fn on_success(&self, duty: Duty) {
        self.duties.borrow_mut().on_success(duty);
    }

    /// Counts a failure, and returns its description.
    pub(super) fn on_failure(&self, duty: Duty, reason: &str) -> String {
        self.duties.borrow_mut().on_failure(duty, reason.to_owned(), Instant::now());
        duty.failure(reason)
    }

    /// Describes the duties that keep failing, if there are any.
    pub(super) fn failure(&self) -> Option<String> {
        self.duties.borrow().failing().reduce(|all, next| format!("{all}; {next}"))
    }

    /// Reports that the target has a revision at which the source was `lag_ms` ago.
    pub(super) async fn report_progress(&self, revision: i64, lag_ms: u64) -> Result<(), Error> {
        let failure = self.failure().unwrap_or_else(|| self.inherited.borrow().clone());
        self.target.report(CopyProgress { revision, lag_ms, failure, ..self.no_progress() }).await.map(drop)
    }

    /// Reports a failure while nothing is copied.
    pub(super) async fn report_failure(&self, failure: String) -> Result<(), Error> {
        self.maybe_report(CopyProgress { failure, ..self.no_progress() }).await
    }

    /// Reports which history the target follows. It stores only the first one.
    pub(super) async fn report_source(&self, history: HistoryId) -> Result<(), Error> {
        self.maybe_report(CopyProgress { source_history_id: history.get(), ..self.no_progress() }).await
    }

    async fn maybe_report(&self, report: CopyProgress) -> Result<(), Error> {
        if self.is_confirmed.get() {
            self.target.report(report).await?;
        }
        Ok(())
    }

    fn no_progress(&self) -> CopyProgress {
        CopyProgress { lag_ms_max: self.lag_ms_max, ..CopyProgress::default() }
    }
}

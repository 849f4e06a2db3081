//! `migrate --from ARCHIVE`: imports the segments of a backup, without a connection to its cluster.
//!
//! Invariant: nothing is imported before the target has matched the archive at its cursor, and never across a gap. The
//! users, settings and new leases of a segment are imported before its events, so that a restart skips none.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use api::sinew::v1::ImportStatusResponse;
use archive::{Archive, Run, Segment, Settings, Stored, Survey, time};
use base::{HistoryId, Revision};
use connect::follow::revision_of;
use connect::{Failure, signals};
use mvcc::{ImportBatcher, ImportChanges, ImportCursor};
use tokio::time::{Instant, sleep};

use super::context::Print;
use super::monitor::Monitor;
use super::settings::SettingsCopier;
use super::{changes, context, follow, leases, origin};
use crate::backup::{LAG_MS_MAX, has_witness};
use crate::duties::Duty;
use crate::store::{Error, Store, from_wire};

/// How often the next segment is requested.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long it may be absent before the end of the archive is listed, which shows whether it was lost.
const ABSENCE_MAX: Duration = Duration::from_secs(90);

/// Follows the archive until the import is finished, or with `stops_at_end` until its last segment. Returns the cursor,
/// or `None` after a signal.
pub(super) async fn run(
    archive: &Archive,
    target: &Store,
    stops_at_end: bool,
    settings: &SettingsCopier<'_>,
    print: Print<'_>,
) -> Result<Option<i64>, Error> {
    let monitor = &Monitor::new(target, LAG_MS_MAX);
    let importer = Importer { archive, target, stops_at_end, monitor, settings, uncopied: Cell::new(None), print };
    if stops_at_end {
        return importer.follow().await.map(Some);
    }
    // A wrong address or a wrong key is an error at the start, and an outage afterwards.
    tokio::try_join!(context::status(target), async { Ok(archive.list_snapshots().await?) })?;
    tokio::select! {
        cursor = follow::until_finished(target, monitor, print, async || importer.follow().await) => cursor.map(Some),
        () = signals::stop() => Ok(None),
    }
}

struct Importer<'a> {
    archive: &'a Archive,
    target: &'a Store,
    stops_at_end: bool,
    monitor: &'a Monitor<'a>,
    settings: &'a SettingsCopier<'a>,
    /// The latest settings, if they are not copied yet.
    uncopied: Cell<Option<Settings>>,
    print: Print<'a>,
}

/// Why the import of segments has paused.
enum Pause {
    /// At the end of the import, or of the archive; with the cursor.
    End(i64),
    /// The next segment must be found again.
    Lost,
}

impl Importer<'_> {
    async fn follow(&self) -> Result<i64, Error> {
        (self.print)(&format!("Following the archive from revision {}", context::status(self.target).await?.cursor))?;
        loop {
            let status = context::status(self.target).await?;
            if !status.importing {
                return Ok(status.cursor);
            }
            if let Pause::End(cursor) = self.import_from(&status).await? {
                return Ok(cursor);
            }
        }
    }

    /// The first segment that reaches the cursor, or the last one; and the sequence number at which the archive ends.
    async fn locate(&self, cursor: i64, pinned: Option<HistoryId>) -> Result<(u64, u64), Error> {
        let mut survey = self.archive.survey_from(cursor).await?;
        let run = match self.find_run(&survey, cursor, pinned).await {
            // Revisions only rise within a chain, so a better run can be omitted only if there is an earlier chain.
            Ok(run) if run.next.after >= cursor || run.next.chain == 1 => run,
            Ok(_) | Err(Error::Fatal(_)) => {
                survey = self.archive.survey().await?;
                self.find_run(&survey, cursor, pinned).await?
            }
            Err(error) => return Err(error),
        };
        let first = self.archive.first_segment_where(run.segments, |it| it.through >= cursor).await?;
        Ok((first, survey.catalog.next_sequence()))
    }

    /// The newest run that contains the cursor, or else the last one if the target is ahead of it.
    async fn find_run(&self, survey: &Survey, cursor: i64, pinned: Option<HistoryId>) -> Result<Run, Error> {
        let mut found = None;
        if pinned.is_some() && survey.runs.iter().any(|run| run.next.history_id() == pinned) {
            self.monitor.confirm();
        }
        let mut refusal = Ok(());
        // The target may be ahead of the archive. After an adoption, an older run may have higher revisions.
        for (age, run) in
            survey.runs.iter().rev().enumerate().filter(|(age, run)| *age == 0 || run.next.after >= cursor)
        {
            if let Err(error) = check_history(pinned, &run.next) {
                refusal = Err(error);
            } else if self.archive.segment(*run.segments.start()).await?.segment.after <= cursor {
                found = Some(run);
                if age > 0 || run.next.after >= cursor {
                    break;
                }
            }
        }
        let Some(run) = found else {
            refusal?;
            return Err(Error::fatal(format!(
                "{} does not have the changes after revision {cursor}: restore the target from `sinew backup extract`. \
                 {}",
                self.archive.location(),
                survey.describe_ranges()
            )));
        };
        Ok(run.clone())
    }

    async fn import_from(&self, status: &ImportStatusResponse) -> Result<Pause, Error> {
        let mut cursor = ImportCursor { revision: Revision(status.cursor), events: status.offset };
        let pinned = origin::pinned(self.target).await?;
        let (mut sequence, end) = self.locate(status.cursor, pinned).await?;
        let (mut expected, mut known_leases, mut has_caught_up) = (None::<Segment>, None, false);
        loop {
            let stored = match self.archive.find_segment(sequence).await? {
                Some(stored) => stored,
                // This fails with the name of the missing segment.
                None if sequence < end => self.archive.segment(sequence).await?,
                None if self.stops_at_end => return Ok(Pause::End(cursor.revision.0)),
                None => {
                    if !std::mem::replace(&mut has_caught_up, true) {
                        (self.print)(&format!("Caught up with the archive at revision {}", cursor.revision))?;
                    }
                    match self.wait_for(sequence).await? {
                        Some(stored) => stored,
                        None => return Ok(Pause::Lost),
                    }
                }
            };
            check_history(pinned, &stored.segment)?;
            expected.iter().try_for_each(|expected| self.check_continues(&stored, expected, cursor))?;
            (sequence, expected) = (sequence + 1, Some(stored.successor()));
            if stored.segment.through < cursor.revision.0 {
                continue;
            }
            let known = match &mut known_leases {
                Some(known) => known,
                None => {
                    let leases = self.check_origin(&stored.segment, cursor.revision.0).await?;
                    self.find_earlier_settings(&stored.segment, cursor.revision.0).await?;
                    known_leases.insert(leases)
                }
            };
            origin::pin(self.target, self.monitor, stored.segment.history_id()).await?;
            let mark = stored.segment.last_mark();
            let Some(reached) = self.import(stored.segment, cursor, known).await? else { return Ok(Pause::Lost) };
            // Each attempt first repeats a segment that the target has, which proves nothing about the next one.
            if std::mem::replace(&mut cursor, reached) != reached || sequence >= end {
                self.monitor.on_success(Duty::CopyChanges);
            }
            self.monitor.report_progress(mark.revision, time::now_ms().saturating_sub(mark.unix_ms)).await?;
        }
    }

    /// Returns `None` if the archive no longer ends before the absent segment, or the import is finished.
    async fn wait_for(&self, sequence: u64) -> Result<Option<Stored>, Error> {
        let mut listed = Instant::now();
        while context::status(self.target).await?.importing {
            if listed.elapsed() >= ABSENCE_MAX {
                if self.archive.end().await?.sequence != sequence {
                    break;
                }
                listed = Instant::now();
            }
            sleep(POLL_INTERVAL).await;
            if let Some(stored) = self.archive.find_segment(sequence).await? {
                return Ok(Some(stored));
            }
        }
        Ok(None)
    }

    fn check_continues(&self, stored: &Stored, expected: &Segment, cursor: ImportCursor) -> Result<(), Error> {
        if stored.segment.chain == expected.chain {
            return Ok(stored.check_continues(expected).map_err(archive::Error::from)?);
        }
        Err(Error::fatal(format!(
            "{} has a gap after revision {}, and the target is at revision {}: follow the source itself, or restore \
             the target from `sinew backup extract`",
            self.archive.location(),
            expected.after,
            cursor.revision
        )))
    }

    /// Returns the leases of the target.
    async fn check_origin(&self, segment: &Segment, cursor: i64) -> Result<BTreeSet<i64>, Error> {
        let witness = segment.witness_at(cursor).filter(|witness| !witness.key.is_empty());
        if !has_witness(self.target, witness.as_ref(), cursor).await? {
            return Err(origin::mismatch(&format!("a key differs from the archive at revision {cursor}")));
        }
        self.target.lease_ids().await
    }

    /// A standby that was restored from `backup extract` has the settings of an archived snapshot. Before its `first`
    /// segment, this looks for changes since that snapshot.
    async fn find_earlier_settings(&self, first: &Segment, cursor: i64) -> Result<(), Error> {
        let has_followed = self.target.replication_status().await?.standby.is_some_and(|it| it.revision > 0);
        if has_followed || first.settings.is_some() {
            return Ok(());
        }
        let snapshots = self.archive.list_snapshots().await?.snapshots.into_iter();
        let earlier =
            snapshots.filter(|it| it.revision <= cursor && (first.chain..first.sequence).contains(&it.sequence));
        let Some(after) = earlier.map(|snapshot| snapshot.sequence).max() else { return Ok(()) };
        for sequence in (after + 1..first.sequence).rev() {
            match self.archive.segment(sequence).await.map(|stored| stored.segment.settings) {
                Ok(None) => {}
                Ok(settings) => {
                    self.uncopied.set(settings);
                    break;
                }
                // The import itself does not need this segment.
                Err(archive::Error::Damaged(damage)) => {
                    return (self.print)(&format!(
                        "Warning: {damage}, so the limits may be outdated; see `sinew limit list`"
                    ));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Returns the cursor after the segment, or `None` if another process has moved it.
    async fn import(
        &self,
        mut segment: Segment,
        cursor: ImportCursor,
        known_leases: &mut BTreeSet<i64>,
    ) -> Result<Option<ImportCursor>, Error> {
        if let Some(users) = segment.users.take() {
            // Until users are imported, the target has those of its snapshot, and ignores no older ones by itself.
            let (imported, own) =
                (context::status(self.target).await?.auth_revision, self.target.auth_version().await?);
            if imported > 0 || own.is_none_or(|own| own.revision <= users.auth_revision) {
                self.target.call(users).await?;
            }
        }
        self.copy_settings(segment.settings.take()).await?;
        leases::import(self.target, &segment.leases, &[]).await?;
        let mut batcher = ImportBatcher::new(cursor);
        let events = std::mem::take(&mut segment.events).into_iter().filter(|it| revision_of(it) > cursor.revision.0);
        let mut batches: Vec<ImportChanges> = events.filter_map(|event| batcher.push(from_wire(event))).collect();
        batcher.complete(Revision(segment.through));
        batches.extend(batcher.take());
        let reached = batches.last().map_or(cursor, |batch| batch.to);
        for batch in batches {
            if batch.to != changes::send(self.target, batch.clone()).await? {
                return Ok(None);
            }
        }
        leases::import(self.target, &[], &segment.update_leases(known_leases)).await?;
        Ok(Some(reached))
    }

    /// Settings that the target rejects do not stop the import, and are retried with each later segment.
    async fn copy_settings(&self, changed: Option<Settings>) -> Result<(), Error> {
        let Some(wanted) = changed.or(self.uncopied.take()) else { return Ok(()) };
        let Err(error) = async { self.settings.apply(&wanted, self.target.settings().await?).await }.await else {
            self.monitor.on_success(Duty::CopySettings);
            return Ok(());
        };
        self.uncopied.set(Some(wanted));
        if !matches!(error, Error::Rejected { .. }) {
            return Err(error);
        }
        (self.print)(&format!(
            "Warning: {}",
            self.monitor.on_failure(Duty::CopySettings, &Failure::from(error).reason())
        ))
    }
}

/// Fails if the segment is of another history than the target follows. Release 0.4 records none, even for a cluster
/// that has one, so only the witness can vouch for its segments.
fn check_history(pinned: Option<HistoryId>, segment: &Segment) -> Result<(), Error> {
    pinned.zip(segment.history_id()).map_or(Ok(()), |(pinned, found)| origin::check_history(pinned, Some(found)))
}

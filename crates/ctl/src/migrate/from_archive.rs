//! `migrate --from ARCHIVE`: imports the segments of a backup, without a connection to its cluster.
//!
//! Invariant: nothing is imported before the target has matched the archive at its cursor, and never across a gap. The
//! users and new leases of a segment are imported before its events, so that a restart skips none.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use api::sinew::v1::{CopyProgress, ImportStatusResponse};
use archive::{Archive, Segment, Stored, time};
use base::Revision;
use connect::follow::revision_of;
use connect::signals;
use mvcc::{ImportBatcher, ImportChanges, ImportCursor};
use tokio::time::{Instant, sleep};

use super::{changes, context, follow, leases, origin};
use crate::backup::{LAG_MS_MAX, has_witness};
use crate::store::{Error, Store, from_wire};

/// How often the next segment is requested.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long it may be absent before the archive is listed again, which shows whether it was lost.
const ABSENCE_MAX: Duration = Duration::from_secs(90);

/// Follows the archive until the import is finished, or with `stops_at_end` until its last segment. Returns the cursor,
/// or `None` after a signal.
pub(super) async fn run(
    archive: &Archive,
    target: &Store,
    stops_at_end: bool,
    err: &mut dyn Write,
) -> Result<Option<i64>, Error> {
    let err = RefCell::new(err);
    let report = |line: &str| Ok(writeln!(err.borrow_mut(), "{line}")?);
    let importer = Importer { archive, target, stops_at_end, report: &report };
    if stops_at_end {
        return importer.follow().await.map(Some);
    }
    // A wrong address or a wrong key is an error at the start, and an outage afterwards.
    tokio::try_join!(context::status(target), async { Ok(archive.list().await?) })?;
    tokio::select! {
        cursor = follow::until_finished(target, &report, async || importer.follow().await) => cursor.map(Some),
        () = signals::stop() => Ok(None),
    }
}

struct Importer<'a> {
    archive: &'a Archive,
    target: &'a Store,
    stops_at_end: bool,
    report: &'a dyn Fn(&str) -> Result<(), Error>,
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
        (self.report)(&format!("Following the archive from revision {}", context::status(self.target).await?.cursor))?;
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
    async fn locate(&self, cursor: i64) -> Result<(u64, u64), Error> {
        let (survey, mut found) = (self.archive.survey().await?, None);
        // The target may be ahead of the archive. After an adoption, an older run may have higher revisions.
        for (age, run) in
            survey.runs.iter().rev().enumerate().filter(|(age, run)| *age == 0 || run.next.after >= cursor)
        {
            if self.archive.segment(*run.segments.start()).await?.segment.after <= cursor {
                found = Some(run);
                if age > 0 || run.next.after >= cursor {
                    break;
                }
            }
        }
        let Some(run) = found else {
            return Err(Error::fatal(format!(
                "{} does not have the changes after revision {cursor}: restore the target from `sinew backup extract`. \
                 {}",
                self.archive.location(),
                survey.describe_ranges()
            )));
        };
        let first = self.archive.first_segment_where(run.segments.clone(), |it| it.through >= cursor).await?;
        Ok((first, survey.catalog.next_sequence()))
    }

    async fn import_from(&self, status: &ImportStatusResponse) -> Result<Pause, Error> {
        let mut cursor = ImportCursor { revision: Revision(status.cursor), events: status.offset };
        let (mut sequence, end) = self.locate(status.cursor).await?;
        let (mut expected, mut known_leases, mut has_caught_up) = (None::<Segment>, None, false);
        loop {
            let stored = match self.archive.find_segment(sequence).await? {
                Some(stored) => stored,
                // This fails with the name of the missing segment.
                None if sequence < end => self.archive.segment(sequence).await?,
                None if self.stops_at_end => return Ok(Pause::End(cursor.revision.0)),
                None => {
                    if !std::mem::replace(&mut has_caught_up, true) {
                        (self.report)(&format!("Caught up with the archive at revision {}", cursor.revision))?;
                    }
                    match self.wait_for(sequence).await? {
                        Some(stored) => stored,
                        None => return Ok(Pause::Lost),
                    }
                }
            };
            expected.iter().try_for_each(|expected| self.check_continues(&stored, expected, cursor))?;
            (sequence, expected) = (sequence + 1, Some(stored.successor()));
            if stored.segment.through < cursor.revision.0 {
                continue;
            }
            let known = match &mut known_leases {
                Some(known) => known,
                None => known_leases.insert(self.check_origin(&stored.segment, cursor.revision.0).await?),
            };
            match self.import(stored.segment, cursor, known).await? {
                Some(reached) => cursor = reached,
                None => return Ok(Pause::Lost),
            }
        }
    }

    /// Returns `None` if the segment stays absent, or the import is finished.
    async fn wait_for(&self, sequence: u64) -> Result<Option<Stored>, Error> {
        let started = Instant::now();
        while started.elapsed() < ABSENCE_MAX && context::status(self.target).await?.importing {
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
        let mark = segment.last_mark();
        let lag_ms = time::now_ms().saturating_sub(mark.unix_ms);
        let progress = CopyProgress { revision: mark.revision, lag_ms, lag_ms_max: LAG_MS_MAX, ..Default::default() };
        self.target.report(progress).await?;
        Ok(Some(reached))
    }
}

//! Writes a snapshot of an earlier state: an archived snapshot, with the segments after it replayed.
//!
//! Invariant: the output has exactly the keys of one revision, or does not exist. No segment is ever skipped.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::Path;

use archive::{Archive, Damage, Plan, Segment, SnapshotName, Target, time};
use base::limits::IMPORT_LEASES_MAX;
use base::{LeaseId, Revision};
use connect::follow::revision_of;
use connect::{Failure, begin_step, signals, step_bar};
use futures_util::StreamExt as _;
use indicatif::ProgressBar;
use mvcc::{Import, ImportBatcher, ImportCursor, ImportLeases, LeaseGrant};
use tokio::sync::mpsc;

use crate::scratch::Scratch;
use crate::snapshot::{Replay, ReplayStep, SnapshotFiles};
use crate::store::{Error, from_wire};

/// Steps that are prepared ahead of the replay.
const STEPS_AHEAD: usize = 8;

/// An extraction.
pub(crate) struct Extraction<'a> {
    pub(crate) archive: &'a Archive,
    pub(crate) target: Target,
    pub(crate) snapshots: &'static dyn SnapshotFiles,
    /// On the file system of the output.
    pub(crate) scratch: &'a Scratch,
}

/// The result of an extraction.
pub(crate) struct Extracted {
    pub(crate) plan: Plan,
    pub(crate) keys: u64,
}

impl Extracted {
    /// The revision, and the time if it is known.
    pub(crate) fn describe(&self) -> String {
        let time = self.plan.unix_ms.map(|unix_ms| format!(", from {}", time::format(unix_ms)));
        format!("revision {}{}", self.plan.revision, time.unwrap_or_default())
    }
}

/// Verifies a snapshot. One in a directory is read in place, because `$TMPDIR` may be on the same full disk.
pub(super) async fn verify_snapshot(
    archive: &Archive,
    name: SnapshotName,
    snapshots: &'static dyn SnapshotFiles,
) -> Result<(), archive::Error> {
    // The download explains why a file cannot be opened, which need not be damage.
    if let Some(file) = archive.local_path(name).filter(|file| File::open(file).is_ok()) {
        return verify_file(name, &file, snapshots, ProgressBar::hidden()).await;
    }
    let scratch = Scratch::temporary().map_err(|failure| archive::Error::Unavailable(failure.reason()))?;
    fetch_snapshot(archive, name, &scratch.path().join("verified.snap"), snapshots, &ProgressBar::hidden()).await
}

/// Downloads a snapshot to `file`, and verifies it.
async fn fetch_snapshot(
    archive: &Archive,
    name: SnapshotName,
    file: &Path,
    snapshots: &'static dyn SnapshotFiles,
    bar: &ProgressBar,
) -> Result<(), archive::Error> {
    archive.download(name, file, &begin_step(bar.clone(), "Fetching")).await?;
    verify_file(name, file, snapshots, bar.clone()).await
}

async fn verify_file(
    name: SnapshotName,
    file: &Path,
    snapshots: &'static dyn SnapshotFiles,
    bar: ProgressBar,
) -> Result<(), archive::Error> {
    let (path, progress) = (file.to_owned(), begin_step(bar, "Verifying"));
    let revision = tokio::task::spawn_blocking(move || snapshots.revision(&path, &progress)).await;
    let reason = match revision.expect("reading a snapshot does not panic") {
        Ok(revision) if revision == name.revision => return Ok(()),
        Ok(revision) => format!("it has revision {revision}"),
        Err(failure) => failure.reason().replace(&file.display().to_string(), "the file"),
    };
    Err(name.damage(&format!("is damaged: {reason}")).into())
}

impl Extraction<'_> {
    /// Creates the snapshot file `output`. Warnings go to `err`.
    pub(crate) async fn write(&self, output: &Path, err: &mut dyn Write) -> Result<Extracted, Failure> {
        let base = self.scratch.path().join("base.snap");
        let (plan, snapshot, horizon) = signals::interruptible(self.prepare(&base, err)).await?;
        let (sender, steps) = mpsc::channel(STEPS_AHEAD);
        let (scratch, output) = (self.scratch.path().to_owned(), output.to_owned());
        let replay = self.snapshots.replay(Replay { base, steps, revision: plan.revision, horizon, scratch, output });
        let (sent, keys) = tokio::join!(signals::interruptible(self.send(&plan, snapshot, sender)), replay);
        match (sent, keys) {
            (_, Ok(keys)) => Ok(Extracted { plan, keys }),
            // The replay has failed first, and stopped receiving.
            (Ok(()) | Err(Error::Fatal(Failure::Silent)), Err(failure)) => Err(failure),
            (Err(error), Err(_)) => Err(error.into()),
        }
    }

    /// Downloads the best usable snapshot. Returns the plan, that snapshot, and the highest revision of the archive.
    async fn prepare(&self, file: &Path, err: &mut dyn Write) -> Result<(Plan, SnapshotName, i64), Error> {
        let survey = self.archive.survey().await?;
        let plan = self.archive.plan(&survey, self.target).await?;
        if self.target == Target::Latest && survey.runs.last().is_some_and(|run| run.next.chain > plan.last_sequence) {
            writeln!(err, "Warning: the archive continues after a gap, but has no snapshot from after it")?;
        }
        let bar = step_bar();
        for name in plan.snapshots.clone() {
            match fetch_snapshot(self.archive, name, file, self.snapshots, &bar).await {
                Ok(()) => return Ok((plan, name, survey.revision_max())),
                Err(archive::Error::Damaged(damage)) => bar.suspend(|| writeln!(err, "Warning: {damage}"))?,
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::fatal(format!(
            "every snapshot from which {} could be restored is damaged; `sinew backup verify` shows what remains",
            self.target
        )))
    }

    /// Sends the changes between the snapshot and the target.
    async fn send(&self, plan: &Plan, snapshot: SnapshotName, sender: mpsc::Sender<ReplayStep>) -> Result<(), Error> {
        let mut steps = Steps::new(snapshot.revision, plan.revision);
        let is_snapshot = self.target != Target::Latest
            && plan.revision == snapshot.revision
            && plan.unix_ms.is_none_or(|unix_ms| unix_ms == snapshot.unix_ms);
        let mut segments = self.archive.segments((snapshot.sequence + 1..=plan.last_sequence).filter(|_| !is_snapshot));
        let send = async |step| sender.send(step).await.map_err(|_| Error::Fatal(Failure::Silent));
        let (mut expected, mut reached) = (None::<Segment>, snapshot.mark());
        while let Some(read) = segments.next().await {
            let checked = read.and_then(|stored| {
                match &expected {
                    Some(expected) => stored.check_continues(expected)?,
                    None if stored.segment.after <= snapshot.revision => {}
                    None => return Err(snapshot.damage("is older than the segments that should continue it").into()),
                }
                Ok(stored)
            });
            let stored = checked.map_err(|error| match error {
                archive::Error::Damaged(damage) => self.unrestorable(&damage, reached),
                error => error.into(),
            })?;
            expected = Some(stored.successor());
            reached.revision = reached.revision.max(stored.segment.through);
            reached.unix_ms = reached.unix_ms.max(stored.segment.last_mark().unix_ms);
            let is_last = self.target.is_reached_by(&stored.segment) && reached.revision >= plan.revision;
            for step in steps.of(stored.segment, is_last) {
                send(step).await?;
            }
            if is_last {
                break;
            }
        }
        send(ReplayStep::Import(Import::Finish(Revision(plan.revision)))).await
    }

    fn unrestorable(&self, damage: &Damage, reached: archive::Mark) -> Error {
        Error::fatal(format!(
            "{} cannot restore {}: {damage}. The last restorable point before it is revision {}, or the time {}",
            self.archive.location(),
            self.target,
            reached.revision,
            time::format(reached.unix_ms)
        ))
    }
}

/// Converts segments to the steps between two revisions.
struct Steps {
    after: i64,
    through: i64,
    batcher: ImportBatcher,
    leases: BTreeSet<i64>,
}

impl Steps {
    fn new(after: i64, through: i64) -> Self {
        let batcher = ImportBatcher::new(ImportCursor::after(Revision(after)));
        Self { after, through, batcher, leases: BTreeSet::new() }
    }

    /// The users of the segment that reaches the target, and the ends of its leases, may be from after the target.
    fn of(&mut self, segment: Segment, reaches_target: bool) -> Vec<ReplayStep> {
        let grants: Vec<_> = segment.leases.iter().map(|it| LeaseGrant { id: LeaseId(it.id), ttl_s: it.ttl }).collect();
        let mut steps: Vec<_> = ImportLeases::adding(&grants).map(Import::Leases).collect();
        let ended = if reaches_target { Vec::new() } else { segment.update_leases(&mut self.leases) };
        let removal =
            |ids: &[i64]| ImportLeases { leases: Vec::new(), removed: ids.iter().copied().map(LeaseId).collect() };
        steps.extend(ended.chunks(IMPORT_LEASES_MAX).map(removal).map(Import::Leases));

        let events =
            segment.events.into_iter().filter(|event| (self.after + 1..=self.through).contains(&revision_of(event)));
        steps.extend(events.filter_map(|event| self.batcher.push(from_wire(event))).map(Import::Changes));
        self.batcher.complete(Revision(segment.through.min(self.through)));
        steps.extend(self.batcher.take().map(Import::Changes));
        let users = segment.users.filter(|_| !reaches_target).map(ReplayStep::Users);
        steps.into_iter().map(ReplayStep::Import).chain(users).collect()
    }
}

//! Snapshot files for the client subcommands: saves them, reads and exports them through `offline`, and restores
//! members from them.

mod download;
mod periodic;
mod seeding;
mod series;
mod task;

use std::fs::File;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::mvccpb::Event;
use api::sinew::v1::ImportUsersRequest;
use base::{Fault, Revision};
use bytes::Bytes;
use connect::{Failure, Settings, private_files, step_bar};
use ctl::{
    InputArgs, Operation, Replay, ReplayStep, Restore, SaveSchedule, SeedSource, SnapshotFiles, SnapshotKeys,
    SnapshotSummary, Streams,
};
use indicatif::ProgressBar;
use offline::Progress;
use offline::{Exported, Input, InputOptions, RestoreOptions, Restored, SavedKeys, Summary};
use procedures::backup::Layout;
use tonic::Status;

use self::download::{Part, Recency};
use self::task::Leaves;
use crate::serve;

const OLDER_FILE: &str =
    "Warning: this snapshot is from an older release, and does not record partitions. If its cluster
had several, restore it with --partitions and --partition-rule.";

const STANDBY: &str =
    "The new cluster is a standby: it refuses writes. Start its members, then run `sinew migrate --from ENDPOINTS`.";

/// Snapshot files in the local file system.
pub(crate) struct LocalSnapshots;

impl SnapshotFiles for LocalSnapshots {
    fn save<'a>(
        &self,
        path: &'a Path,
        schedule: Option<SaveSchedule>,
        settings: &'a Settings,
        streams: &'a mut Streams<'_>,
    ) -> Operation<'a> {
        match schedule {
            Some(SaveSchedule { every, keep }) => Box::pin(periodic::run(path, every, keep, settings)),
            None => Box::pin(save(settings, path, streams)),
        }
    }

    fn download<'a>(&self, path: &'a Path, settings: &'a Settings) -> Operation<'a, (u64, i64)> {
        Box::pin(async move {
            let part = Part::new(path.with_extension("part"))?;
            let plan = download::plan(settings, Recency::Current).await?;
            let (cluster, taken) = (plan.cluster, download::take(settings, plan, &part, ProgressBar::hidden()).await?);
            part.complete(path).map(|()| (cluster, taken.summary.revision))
        })
    }

    fn revision(&self, file: &Path, progress: &dyn Fn(u64, u64)) -> Result<i64, Failure> {
        let progress = &Uncancellable(progress);
        let summary = offline::summary(file, &InputOptions::default(), progress);
        summary.map(|summary| summary.revision).map_err(failure)
    }

    fn replay(&self, replay: Replay) -> Operation<'static, u64> {
        let Replay { base, mut steps, revision, horizon, scratch, output } = replay;
        Box::pin(task::run(Leaves::Files, move |progress| {
            let mut steps = std::iter::from_fn(|| steps.blocking_recv()).map(|step| match step {
                ReplayStep::Import(step) => Ok(step),
                ReplayStep::Users(users) => member::convert::import_users(users)
                    .map(mvcc::Import::Users)
                    .map_err(|error| Fault::Refused(error.to_string())),
            });
            let (revision, horizon) = (Revision(revision), Revision(horizon));
            let replay = offline::Replay { base: &base, revision, horizon, scratch: &scratch, progress };
            replay.write(&mut steps, &output).map_err(failure)
        }))
    }

    fn summary(&self, input: InputArgs) -> Operation<'static, SnapshotSummary> {
        Box::pin(task::run(Leaves::Nothing, move |progress| {
            let summary = offline::summary(&input.file, &input_options(&input), progress);
            let Summary { hash, revision, keys, bytes, origin, .. } = summary.map_err(failure)?;
            let partitions = origin.map(|origin| origin.layout.map().clone());
            Ok(SnapshotSummary { hash, revision, keys, bytes, partitions })
        }))
    }

    fn hash(&self, file: PathBuf, revision: i64, scratch: PathBuf) -> Operation<'static, mvcc::StateHash> {
        Box::pin(task::run(Leaves::Files, move |progress| {
            offline::hash(&file, Revision(revision), &scratch, progress).map_err(failure)
        }))
    }

    fn users(&self, file: &Path) -> Result<ImportUsersRequest, Failure> {
        offline::saved_users(file).map_err(failure)
    }

    fn keys(&self, file: &Path, key: &Bytes, range_end: &Bytes) -> Result<Box<dyn SnapshotKeys>, Failure> {
        Ok(Box::new(LoadedKeys(SavedKeys::open(file, key, range_end).map_err(failure)?)))
    }

    fn restore<'a>(&self, arguments: Restore<'a>, streams: &'a mut Streams<'_>) -> Operation<'a> {
        Box::pin(restore(arguments, streams))
    }

    fn serve<'a>(&self, serve_flags: &'a [String], source: &'a dyn SeedSource) -> Operation<'a> {
        Box::pin(seeding::run(serve_flags, source))
    }

    fn export_to_etcd<'a>(&self, file: &'a Path, output: &'a Path, streams: &'a mut Streams<'_>) -> Operation<'a> {
        Box::pin(export_to_etcd(file, output, streams))
    }
}

/// Passes on the progress of an operation with a single step.
struct Uncancellable<'a>(&'a dyn Fn(u64, u64));

impl Progress for Uncancellable<'_> {
    fn report(&self, _: &'static str, done: u64, total: u64) -> Result<(), Fault> {
        self.0(done, total);
        Ok(())
    }
}

struct LoadedKeys(SavedKeys);

impl SnapshotKeys for LoadedKeys {
    fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.0.range(request)
    }

    fn floor(&self) -> Result<i64, Status> {
        self.0.floor()
    }

    fn events(&self, from: i64) -> Result<Vec<Event>, Status> {
        self.0.events(from)
    }
}

fn failure(error: impl std::error::Error) -> Failure {
    Failure::Request(error.to_string())
}

fn input_options(input: &InputArgs) -> InputOptions {
    InputOptions { skips_hash_check: input.skip_hash_check, etcd_wal_dir: input.etcd_wal_dir.clone() }
}

fn warn(warnings: &[String], streams: &mut Streams<'_>) -> Result<(), Failure> {
    Ok(warnings.iter().try_for_each(|warning| writeln!(streams.err, "Warning: {warning}"))?)
}

async fn restore(arguments: Restore<'_>, streams: &mut Streams<'_>) -> Result<(), Failure> {
    private_files::by_default();
    let config = serve::config_of(&arguments.serve_flags)?;
    let rules = arguments.partitions.rules().map_err(Failure::Usage)?;
    let data_dir = config.data_dir.clone();
    let copy = connect::signals::interruptible(copy_of_pipe(&arguments.input.file, &data_dir)).await?;
    let file = copy.as_ref().map_or(&*arguments.input.file, Part::path).to_owned();
    let options = input_options(arguments.input);
    let input = task::run(Leaves::Nothing, move |progress| Input::open(&file, &options, progress).map_err(failure));
    let input = input.await?;
    if arguments.input.skip_hash_check && !input.is_from_etcd() {
        writeln!(streams.err, "--skip-hash-check has no effect: the file is always verified")?;
    }
    let (origin, may_have_had_partitions) = (input.origin(), input.may_omit_partitions());
    let layout = origin.layout.overridden(arguments.partitions.count(), &rules);
    let layout = layout.map_err(|error| Failure::Usage(format!("--partition-rule: {error}")))?;
    let (input, layout) = match arguments.partitions.auto() {
        Some(auto) => {
            let convert = move |progress: &dyn Progress| input.automatic_layout(auto, progress).map(|it| (input, it));
            task::run(Leaves::Nothing, move |progress| convert(progress).map_err(failure)).await?
        }
        None => (input, layout),
    };
    let options = RestoreOptions {
        layout,
        bump: arguments.bump_revision,
        marks_compacted: arguments.mark_compacted,
        is_standby: arguments.standby,
    };
    let layout = options.layout.clone();
    let restored = task::run(Leaves::Files, move |progress| {
        offline::restore(&config, &input, &options, progress).map_err(failure)
    });
    let Restored { member, revision, raises_revision, warnings } = restored.await?;

    writeln!(streams.out, "Restored member {:x} at revision {revision} in {}", member.0, data_dir.display())?;
    if layout != Layout::default() || origin.layout != Layout::default() || may_have_had_partitions {
        writeln!(streams.err, "The new cluster has {}", layout.describe())?;
    }
    if raises_revision {
        writeln!(streams.err, "The new cluster raises its revision further when it first starts")?;
    }
    if arguments.standby {
        writeln!(streams.err, "{STANDBY}")?;
    } else if may_have_had_partitions {
        writeln!(streams.err, "{OLDER_FILE}")?;
    }
    warn(&warnings, streams)
}

/// A restore skims the snapshot first, since its partitions are recorded after the keys. A pipe is therefore
/// copied to the disk of the data directory, under a hidden name, which a restore ignores there.
async fn copy_of_pipe(input: &Path, data_dir: &Path) -> Result<Option<Part>, Failure> {
    if !input.metadata().is_ok_and(|input| input.file_type().is_fifo()) {
        return Ok(None);
    }
    let directory = data_dir.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."));
    let part = Part::new(directory.join(format!(".piped-snapshot-{}", std::process::id())))?;
    let action = format!("copy {} to {}", input.display(), part.path().display());
    let failed = move |error| Failure::Request(format!("cannot {action}: {error}"));
    let (input, mut output) = (input.to_owned(), private_files::create(part.path()).map_err(&failed)?);
    // The pipe may never end, so an interrupt does not wait for it. Dropping `part` removes the copy.
    let copy = move |_: &dyn Progress| {
        File::open(input).and_then(|mut from| std::io::copy(&mut from, &mut output)).map_err(failed)
    };
    task::run(Leaves::Nothing, copy).await?;
    Ok(Some(part))
}

async fn export_to_etcd(file: &Path, output: &Path, streams: &mut Streams<'_>) -> Result<(), Failure> {
    private_files::by_default();
    let (from, to) = (file.to_owned(), output.to_owned());
    let exported =
        task::run(Leaves::Files, move |progress| offline::export_to_etcd(&from, &to, progress).map_err(failure));
    let Exported { revision, keys, warnings } = exported.await?;
    let plural = if keys == 1 { "" } else { "s" };
    writeln!(streams.out, "Exported {keys} key{plural} at revision {revision} to {}", output.display())?;
    warn(&warnings, streams)
}

async fn save(settings: &Settings, file: &Path, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let shown = file.display();
    if file.is_dir() {
        return Err(Failure::Usage(format!(
            "{shown} is a directory: specify a new file, or save periodically with --every 1h --keep 24"
        )));
    }
    if file.exists() {
        return Err(Failure::Usage(format!("{shown} already exists: a snapshot never overwrites a file")));
    }
    let mut part = file.to_owned().into_os_string();
    part.push(".part");
    let part = Part::new(part.into())?;
    let plan = download::plan(settings, Recency::AnyIfAlone).await?;
    let taken = download::take(settings, plan, &part, step_bar()).await?;
    part.complete(file)?;
    warn(&taken.warnings, streams)?;
    writeln!(streams.out, "Snapshot saved at {shown}")?;
    if settings.endpoints.len() > 1 {
        writeln!(streams.out, "It comes from {} and ends at revision {}", taken.origin(), taken.summary.revision)?;
    }
    Ok(())
}

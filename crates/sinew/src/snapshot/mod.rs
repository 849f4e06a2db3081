//! Snapshot files for the client subcommands: saves them, reads them through `server`, and restores members from them.

mod download;
mod periodic;

use std::fs::File;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::pin::Pin;

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::mvccpb::Event;
use base::Revision;
use bytes::Bytes;
use connect::{Failure, Settings, private_files};
use ctl::{Restore, SaveSchedule, SnapshotFiles, SnapshotKeys, SnapshotSummary, Streams};
use node::backup::Origin;
use placement::Partitioning;
use server::{SavedKeys, Summary};
use tonic::Status;

use self::download::Part;
use crate::serve;

const OLDER_FILE: &str =
    "Warning: this snapshot is from an older release, and does not record partitions. If its cluster
had several, restore it with --partitions and --partition-rule, and with a --bump-revision
that reaches above the highest revision that any client has seen.";

/// Snapshot files in the local file system.
pub(crate) struct LocalSnapshots;

impl SnapshotFiles for LocalSnapshots {
    fn save<'a>(
        &self,
        path: &'a Path,
        schedule: Option<SaveSchedule>,
        settings: &'a Settings,
        streams: &'a mut Streams<'_>,
    ) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + 'a>> {
        match schedule {
            Some(SaveSchedule { every, keep }) => Box::pin(periodic::run(path, every, keep, settings)),
            None => Box::pin(save(settings, path, streams)),
        }
    }

    fn summary(&self, file: &Path) -> Result<SnapshotSummary, Failure> {
        let Summary { hash, revision, keys, bytes, origin, .. } = server::summary(file).map_err(failure)?;
        let partitions = origin.map(|origin| origin.layout.map().clone());
        Ok(SnapshotSummary { hash, revision, keys, bytes, partitions })
    }

    fn keys(&self, file: &Path, key: &Bytes, range_end: &Bytes) -> Result<Box<dyn SnapshotKeys>, Failure> {
        Ok(Box::new(LoadedKeys(SavedKeys::open(file, key, range_end).map_err(failure)?)))
    }

    fn restore(&self, arguments: &Restore<'_>, streams: &mut Streams<'_>) -> Result<(), Failure> {
        restore(arguments, streams)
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

fn failure(fault: base::Fault) -> Failure {
    Failure::Request(fault.to_string())
}

fn restore(arguments: &Restore<'_>, streams: &mut Streams<'_>) -> Result<(), Failure> {
    private_files::by_default();
    let config = serve::config_of(&arguments.serve_flags)?;
    let copy = copy_of_pipe(arguments.file, &config.data_dir)?;
    let file = copy.as_ref().map_or(arguments.file, Part::path);
    let summary = server::summary(file).map_err(failure)?;
    let may_have_had_partitions = summary.origin.is_none() && summary.is_compacted;
    let origin = summary.origin.unwrap_or_else(|| Origin::single(Revision(summary.revision)));
    let layout = arguments.partitions.layout(&origin.layout).map_err(Failure::Usage)?;
    let made = Partitioning { map: layout.map().clone(), start: origin.start(arguments.bump_revision) };
    let member = server::restore(&config, file, &origin, layout, arguments.bump_revision);
    let member = member.map_err(|error| Failure::Request(error.to_string()))?;
    writeln!(
        streams.out,
        "Restored member {:x} at revision {} in {}",
        member.0,
        made.start,
        config.data_dir.display()
    )?;
    if made.map.has_several() || origin.layout.map().has_several() || may_have_had_partitions {
        writeln!(streams.err, "The new cluster has {}", made.describe())?;
    }
    if may_have_had_partitions {
        writeln!(streams.err, "{OLDER_FILE}")?;
    }
    Ok(())
}

/// A restore reads the snapshot twice, since its partitions are recorded after the keys. A pipe is therefore
/// copied to the disk of the data directory, under a hidden name, which a restore ignores there.
fn copy_of_pipe(input: &Path, data_dir: &Path) -> Result<Option<Part>, Failure> {
    if !input.metadata().is_ok_and(|input| input.file_type().is_fifo()) {
        return Ok(None);
    }
    let directory = data_dir.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."));
    let part = Part::new(directory.join(format!(".piped-snapshot-{}", std::process::id())))?;
    let copied =
        File::open(input).and_then(|mut from| std::io::copy(&mut from, &mut private_files::create(part.path())?));
    copied.map_err(|error| {
        Failure::Request(format!("cannot copy {} to {}: {error}", input.display(), part.path().display()))
    })?;
    Ok(Some(part))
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
    let taken = download::take(settings, download::plan(settings).await?, &part).await?;
    part.complete(file)?;
    for warning in &taken.warnings {
        writeln!(streams.err, "Warning: {warning}")?;
    }
    writeln!(streams.out, "Snapshot saved at {shown}")?;
    if settings.endpoints.len() > 1 {
        writeln!(streams.out, "It comes from {} and ends at revision {}", taken.origin(), taken.summary.revision)?;
    }
    Ok(())
}

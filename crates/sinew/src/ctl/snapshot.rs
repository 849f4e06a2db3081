//! `snapshot`: save a running cluster's state to a file, look at it, start a new cluster from it.

use std::fs::File;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use base::Revision;
use clap::{Args, Subcommand};
use node::backup::Origin;
use placement::Partitioning;

use super::backup::{self, Part};
use super::series::{self, SeriesArgs};
use super::{Failure, Settings, Streams};
use crate::partition_flags::PartitionFlags;
use crate::print::Answer;
use crate::{private, serve};

/// What a restored cluster's revision is ahead of the snapshot's, if nothing else is said: etcd's advice.
const BUMP_REVISION: i64 = 1_000_000_000;

const OLDER_FILE: &str =
    "Warning: this snapshot is from an older release, and does not record partitions. If its cluster
had several, restore it with --partitions and --partition-rule, and with a --bump-revision
that reaches above the highest revision that any client has seen.";

const SAVE_HELP: &str = "Of several --endpoints, a member that has everything is taken, and not the leader if
there is another; if one fails, the next is asked. A member that is behind or has no leader
is taken only if it is named alone.

With --every, the program goes on until SIGTERM or SIGINT, also after failures, and ends
with exit code 1 if the last attempt had failed. Files are named by time and revision.
After a restart it goes on with those that are there, and it removes no others.

Examples:
  sinew snapshot save backup.snap --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
  sinew snapshot save /var/backups/sinew --every 1h --keep 24";

/// Arguments of `snapshot`.
#[derive(Debug, Args)]
#[command(after_help = "The file holds the state of a member, with checksums. To bring back single keys out of it:
  sinew get color --history --snapshot backup.snap
  sinew put color --snapshot backup.snap

To bring back everything, every member of a new cluster is restored from the same file with
the same --initial-cluster, then started as usual:
  sinew snapshot save backup.snap
  sinew snapshot status backup.snap -w table
  sinew snapshot restore backup.snap --name one --data-dir /var/lib/sinew \\
    --initial-cluster one=http://10.0.0.1:2380 --initial-advertise-peer-urls http://10.0.0.1:2380
A restored cluster is a new one, at a higher revision: what clients remember of the old
one is compacted there. It has the partitions and rules of the old one, unless --partitions
or --partition-rule say otherwise.")]
pub(crate) struct SnapshotArgs {
    #[command(subcommand)]
    verb: SnapshotVerb,
}

#[derive(Debug, Subcommand)]
enum SnapshotVerb {
    /// Save the state of the cluster, once or regularly
    #[command(after_help = SAVE_HELP)]
    Save {
        /// The file to make; with --every, the directory for the files
        file: PathBuf,
        #[command(flatten)]
        series: SeriesArgs,
    },
    /// Verify a file, and say what it holds
    Status {
        /// The file
        file: PathBuf,
    },
    /// Make the data directory of a member of a new cluster
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
struct RestoreArgs {
    /// The file
    file: PathBuf,
    /// Name of the member
    #[arg(long, default_value = "default")]
    name: String,
    /// The directory to make [default: ./NAME.sinew]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Where the log goes, if not into the data directory
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<String>,
    /// The members of the new cluster [default: this one alone]
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Keeps clusters with equal members apart
    #[arg(long, value_name = "TEXT")]
    initial_cluster_token: Option<String>,
    /// Where the other members reach this one
    #[arg(long, value_name = "URL,...")]
    initial_advertise_peer_urls: Option<String>,
    #[command(flatten)]
    partitions: PartitionFlags,
    /// By how much the revision grows, at least one; more than the old cluster can have written since
    #[arg(long, value_name = "COUNT", default_value_t = BUMP_REVISION, value_parser = clap::value_parser!(i64).range(0..))]
    bump_revision: i64,
    /// What clients remember of the old cluster is compacted: always so, with this or without
    #[arg(long)]
    mark_compacted: bool,
    // What etcdctl's takes and nothing here needs.
    #[arg(long, hide = true)]
    skip_hash_check: bool,
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
}

/// Runs `snapshot`.
pub(super) async fn run(
    arguments: &SnapshotArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let fault = |fault: base::Fault| Failure::Request(fault.to_string());
    match &arguments.verb {
        SnapshotVerb::Save { file, series: SeriesArgs { every: Some(every), keep: Some(keep) } } => {
            series::run(file, *every, *keep, settings).await
        }
        SnapshotVerb::Save { file, .. } => save(settings, file, streams).await,
        SnapshotVerb::Status { file } => {
            let summary = server::summary(file).map_err(fault)?;
            streams.show(&Answer::SnapshotStatus(summary), settings)
        }
        SnapshotVerb::Restore(arguments) => restore(arguments, streams),
    }
}

fn restore(arguments: &RestoreArgs, streams: &mut Streams<'_>) -> Result<(), Failure> {
    private::by_default();
    if arguments.skip_hash_check {
        writeln!(streams.err, "--skip-hash-check has no effect: the file is always verified")?;
    }
    let config = serve::config_of(&words(arguments))?;
    let copy = copy_of_pipe(&arguments.file, &config.data_dir)?;
    let file = copy.as_ref().map_or(arguments.file.as_path(), Part::path);
    let summary = server::summary(file).map_err(|fault| Failure::Request(fault.to_string()))?;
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
        writeln!(streams.err, "The new cluster has {}", made.in_words())?;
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
    let copied = File::open(input).and_then(|mut from| std::io::copy(&mut from, &mut private::create(part.path())?));
    copied.map_err(|error| {
        Failure::Request(format!("cannot copy {} to {}: {error}", input.display(), part.path().display()))
    })?;
    Ok(Some(part))
}

/// The flags of `sinew serve` that say who the member is.
fn words(arguments: &RestoreArgs) -> Vec<String> {
    let mut words = vec![format!("--name={}", arguments.name)];
    // Nobody listens; this only keeps the addresses from contradicting each other. For TLS it would take a certificate.
    let listened = arguments.initial_advertise_peer_urls.as_ref().map(|urls| urls.replace("https://", "http://"));
    let given = [
        ("data-dir", &arguments.data_dir),
        ("wal-dir", &arguments.wal_dir),
        ("initial-cluster", &arguments.initial_cluster),
        ("initial-cluster-token", &arguments.initial_cluster_token),
        ("initial-advertise-peer-urls", &arguments.initial_advertise_peer_urls),
        ("listen-peer-urls", &listened),
    ];
    words.extend(given.iter().filter_map(|(flag, value)| Some(format!("--{flag}={}", value.as_ref()?))));
    words
}

async fn save(settings: &Settings, file: &Path, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let shown = file.display();
    if file.is_dir() {
        return Err(Failure::Usage(format!(
            "{shown} is a directory: name a file that is not there yet, or save regularly with --every 1h --keep 24"
        )));
    }
    if file.exists() {
        return Err(Failure::Usage(format!("{shown} exists: a snapshot is never written over")));
    }
    let mut part = file.to_owned().into_os_string();
    part.push(".part");
    let part = Part::new(part.into())?;
    let taken = backup::take(settings, backup::plan(settings).await?, &part).await?;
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

//! `snapshot`: its arguments, and the interface through which all subcommands access snapshot files.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::mvccpb::Event;
use bytes::Bytes;
use clap::{Args, Subcommand};
use connect::flags::go_duration;
use connect::{Failure, Settings};
use tonic::Status;

use crate::partition_flags::PartitionFlags;
use crate::print::{Answer, SnapshotSummary};
use crate::streams::Streams;

/// What a restored cluster's revision is ahead of the snapshot's, if nothing else is said: etcd's advice.
const BUMP_REVISION: i64 = 1_000_000_000;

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
pub struct SnapshotArgs {
    #[command(subcommand)]
    verb: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
enum SnapshotCommand {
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

/// How to go on after the first snapshot.
#[derive(Debug, Clone, Args)]
struct SeriesArgs {
    /// Go on for ever: save into the directory FILE, with so much time between two snapshots
    #[arg(long, value_name = "DURATION", value_parser = go_duration, requires = "keep")]
    every: Option<Duration>,
    /// How many snapshots stay; the oldest goes when a newer one has been verified
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..), requires = "every")]
    keep: Option<u32>,
}

/// Operations on snapshot files. The binary implements them, because they need the crate `server`.
pub trait SnapshotFiles {
    /// Downloads a snapshot to the file `path` and verifies it; with a schedule, repeatedly into the directory `path`.
    fn save<'a>(
        &self,
        path: &'a Path,
        schedule: Option<SaveSchedule>,
        settings: &'a Settings,
        streams: &'a mut Streams<'_>,
    ) -> Pin<Box<dyn Future<Output = Result<(), Failure>> + 'a>>;

    /// Verifies a file and describes its contents.
    fn summary(&self, file: &Path) -> Result<SnapshotSummary, Failure>;

    /// Verifies a file and loads the keys that `key` and `range_end` select.
    fn keys(&self, file: &Path, key: &Bytes, range_end: &Bytes) -> Result<Box<dyn SnapshotKeys>, Failure>;

    /// Creates the data directory of a member of a new cluster.
    fn restore(&self, restore: &Restore<'_>, streams: &mut Streams<'_>) -> Result<(), Failure>;
}

/// Keys loaded from a snapshot file, with their history. Errors are those that a member would return.
pub trait SnapshotKeys {
    /// Serves a range request.
    fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status>;

    /// The oldest readable revision; 0 if nothing was compacted.
    fn floor(&self) -> Result<i64, Status>;

    /// The events from revision `from` on, in order.
    fn events(&self, from: i64) -> Result<Vec<Event>, Status>;
}

/// The schedule of `snapshot save --every --keep`.
#[derive(Debug, Clone, Copy)]
pub struct SaveSchedule {
    /// The interval between two snapshots.
    pub every: Duration,
    /// The number of snapshots to retain.
    pub keep: u32,
}

/// The parameters of `snapshot restore`.
#[derive(Debug)]
pub struct Restore<'a> {
    /// The snapshot file.
    pub file: &'a Path,
    /// The flags of `sinew serve` that describe the new member.
    pub serve_flags: Vec<String>,
    /// Overrides for the partitions recorded in the file.
    pub partitions: &'a PartitionFlags,
    /// The amount added to the revision.
    pub bump_revision: i64,
}

/// Runs `snapshot`.
pub(crate) async fn run(
    arguments: &SnapshotArgs,
    settings: &Settings,
    snapshots: &dyn SnapshotFiles,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    match &arguments.verb {
        SnapshotCommand::Save { file, series } => {
            let schedule = series.every.zip(series.keep).map(|(every, keep)| SaveSchedule { every, keep });
            snapshots.save(file, schedule, settings, streams).await
        }
        SnapshotCommand::Status { file } => streams.show(&Answer::SnapshotStatus(snapshots.summary(file)?), settings),
        SnapshotCommand::Restore(arguments) => {
            if arguments.skip_hash_check {
                writeln!(streams.err, "--skip-hash-check has no effect: the file is always verified")?;
            }
            let RestoreArgs { file, partitions, bump_revision, .. } = arguments;
            let restore = Restore { file, serve_flags: words(arguments), partitions, bump_revision: *bump_revision };
            snapshots.restore(&restore, streams)
        }
    }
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

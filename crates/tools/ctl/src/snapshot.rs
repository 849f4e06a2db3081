//! `snapshot` and `hashkv`: their arguments, and the interface through which all subcommands access snapshot files.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::mvccpb::Event;
use api::sinew::v1::ImportUsersRequest;
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use connect::flags::duration;
use connect::{Failure, Settings};
use mvcc::StateHash;
use placement::Factor;
use tokio::sync::mpsc;
use tonic::Status;

use crate::partition_flags::PartitionFlags;
use crate::print::{Output, SnapshotSummary};
use crate::scratch::Scratch;
use crate::streams::Streams;

const SAVE_HELP: &str = "With several --endpoints, the snapshot is taken from an up-to-date member, preferably not the
leader. If that member fails, the next one is tried. A member that lags or has no leader is
used only if it is the only endpoint, and never with --every. It then saves its whole log.

With --every, the command runs until SIGTERM or SIGINT and continues after failures. Its exit
code is 1 if the last attempt failed. Files are named by time, revision, cluster ID and history
ID. Earlier snapshots of the same history count towards --keep. Other files, such as those from
before a restore or a reinstallation, are never removed.
`sinew backup run` also saves the changes between snapshots, and is the recommended way.

Examples:
  sinew snapshot save backup.snap --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
  sinew snapshot save /var/backups/sinew --every 1h --keep 24";

const RESTORE_HELP: &str =
    "FILE is a snapshot of Sinew, a snapshot of etcd, or the data directory of a stopped etcd. It is
only read. Restore the same FILE for every member.

A cluster restored from Sinew starts at a higher revision, without history. A cluster restored
from etcd keeps its revisions and history. Both keep their leases, users and roles.

With --standby, the cluster keeps the revisions and history of either, and refuses writes until
`sinew migrate --finish` has imported the later changes.

Examples:
  sinew snapshot restore backup.snap --data-dir /var/lib/sinew
  sinew snapshot restore /var/lib/etcd --data-dir /var/lib/sinew --partitions 16
  sinew snapshot restore etcd.db --data-dir /var/lib/sinew --standby";

const EXPORT_HELP: &str =
    "etcd starts at the snapshot's revision, with its keys, history, leases, users and roles. While it
runs, the export needs up to three times the size of the snapshot in the directory of OUT.

Example:
  sinew snapshot save backup.snap
  sinew snapshot export backup.snap etcd.db --format etcd
  etcdutl snapshot restore etcd.db --data-dir /var/lib/etcd";

/// Arguments of `snapshot`.
#[derive(Debug, Args)]
#[command(after_help = "A snapshot file contains the state of a member, with checksums.

To recover individual keys:
  sinew get color --history --snapshot backup.snap
  sinew put color --snapshot backup.snap

To recover everything, restore each member of a new cluster from the same file with the same
--initial-cluster, then start the members as usual:
  sinew snapshot save backup.snap
  sinew snapshot status backup.snap -w table
  sinew snapshot restore backup.snap --name one --data-dir /var/lib/sinew \\
      --initial-cluster one=http://10.0.0.1:2380 --initial-advertise-peer-urls http://10.0.0.1:2380

The restored cluster is a new cluster that starts at a higher revision. Requests for older
revisions fail with a 'compacted' error. The partitions and rules of the old cluster are kept
unless --partitions or --partition-rule is given. With --replication-factor, each member keeps
only its own partitions, so the snapshot may be larger than any one member.

To move between etcd and Sinew with the same revisions:
  sinew snapshot restore etcd.db --data-dir /var/lib/sinew
  sinew snapshot export backup.snap etcd.db --format etcd")]
pub struct SnapshotArgs {
    #[command(subcommand)]
    subcommand: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
enum SnapshotCommand {
    /// Save a snapshot of the cluster, once or periodically
    #[command(after_help = SAVE_HELP)]
    Save {
        /// Output file; with --every, the output directory
        file: PathBuf,
        #[command(flatten)]
        periodic: PeriodicArgs,
    },
    /// Verify a Sinew or etcd snapshot and show its hash, revision, key count and size
    Status(InputArgs),
    /// Restore a Sinew or etcd snapshot into a data directory for one member of a new cluster
    #[command(after_help = RESTORE_HELP)]
    Restore(Box<RestoreArgs>),
    /// Convert a snapshot to etcd's format
    #[command(after_help = EXPORT_HELP)]
    Export {
        /// Sinew snapshot to convert
        snapshot: PathBuf,
        /// File to create
        out: PathBuf,
        /// Format of the new file
        #[arg(long)]
        format: ExportFormat,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ExportFormat {
    /// A snapshot of etcd 3.4 or later
    Etcd,
}

/// The input of `snapshot status` and `snapshot restore`.
#[derive(Debug, Clone, Args)]
pub struct InputArgs {
    /// Snapshot file, or the data directory of a stopped etcd
    pub file: PathBuf,
    /// Accept an etcd database whose checksum is missing or wrong, such as a copy of member/snap/db
    #[arg(long)]
    pub skip_hash_check: bool,
    /// The --wal-dir of etcd, if FILE is its data directory and the log is elsewhere
    #[arg(long, value_name = "DIR")]
    pub etcd_wal_dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct RestoreArgs {
    #[command(flatten)]
    input: InputArgs,
    /// Name of the member
    #[arg(long, default_value = "default")]
    name: String,
    /// Data directory to create [default: ./NAME.sinew]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Directory for the write-ahead log, if not the data directory
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<String>,
    /// Members of the new cluster [default: only this member]
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Token that distinguishes clusters with the same members
    #[arg(long, value_name = "TEXT")]
    initial_cluster_token: Option<String>,
    /// URLs at which the other members reach this one
    #[arg(long, value_name = "URL,...")]
    initial_advertise_peer_urls: Option<String>,
    #[command(flatten)]
    partitions: PartitionFlags,
    /// Replicas of each partition: 1, 3, 5 or all. The member then restores only its own partitions. Give all members
    /// the same value [default: every member holds everything]
    #[arg(long, value_name = "FACTOR")]
    replication_factor: Option<Factor>,
    /// Increase the revision by this amount. For a snapshot of Sinew, 0 is treated as 1, and the clock usually raises
    /// it further when the cluster first starts [default: 1000000000 for Sinew, 0 for etcd]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..))]
    bump_revision: Option<i64>,
    /// Mark the revisions of the old cluster as compacted (always done for a snapshot of Sinew, except with --standby)
    #[arg(long)]
    mark_compacted: bool,
    /// Keep the revisions, and refuse writes until `sinew migrate --finish` has imported the later changes
    #[arg(long, conflicts_with = "bump_revision")]
    standby: bool,
    /// Accepted for compatibility with etcdctl, and ignored
    #[arg(long, value_name = "BYTES", hide = true)]
    initial_memory_map_size: Option<u64>,
}

/// The flags for periodic snapshots.
#[derive(Debug, Clone, Args)]
struct PeriodicArgs {
    /// Save a snapshot at this interval until stopped; FILE is then a directory
    #[arg(long, value_name = "DURATION", value_parser = duration, requires = "keep")]
    every: Option<Duration>,
    /// Number of snapshots to retain; the oldest is removed after a newer one is verified
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..), requires = "every")]
    keep: Option<u32>,
}

/// Arguments of `hashkv`.
#[derive(Debug, Args)]
#[command(after_help = "Prints the hash, the revision that was hashed, and the revision of the last compaction.
If the cluster has one partition and is not managed, `sinew endpoint hashkv` prints the same
hash for the same two revisions. The keys are loaded into a temporary directory in $TMPDIR.

Example:
  sinew hashkv backup.snap --rev 100 -w table")]
pub struct HashArgs {
    /// Snapshot of Sinew
    file: PathBuf,
    /// Revision to hash; 0 means that of the snapshot
    #[arg(long, default_value_t = 0)]
    rev: i64,
}

/// An operation of [`SnapshotFiles`] in progress.
pub type Operation<'a, T = ()> = Pin<Box<dyn Future<Output = Result<T, Failure>> + 'a>>;

/// Operations on snapshot files. The binary implements them, because they need the crate `offline`.
pub trait SnapshotFiles: Sync {
    /// Downloads a snapshot to the file `path` and verifies it; with a schedule, repeatedly into the directory `path`.
    fn save<'a>(
        &self,
        path: &'a Path,
        schedule: Option<SaveSchedule>,
        settings: &'a Settings,
        streams: &'a mut Streams<'_>,
    ) -> Operation<'a>;

    /// Downloads a snapshot to the new file `path` and verifies it. Returns the ID of its cluster, and its revision.
    fn download<'a>(&self, path: &'a Path, settings: &'a Settings) -> Operation<'a, (u64, i64)>;

    /// Verifies a file and returns its revision. Unlike [`Self::summary`], it blocks and handles no signals.
    /// `progress` receives the bytes so far, and the size.
    fn revision(&self, file: &Path, progress: &dyn Fn(u64, u64)) -> Result<i64, Failure>;

    /// Applies changes to a snapshot, and writes another. Returns the number of its keys.
    fn replay(&self, replay: Replay) -> Operation<'static, u64>;

    /// Verifies a file and describes its contents.
    fn summary(&self, input: InputArgs) -> Operation<'static, SnapshotSummary>;

    /// Verifies a file and hashes its keys at `revision`. `scratch` is an empty directory for temporary files.
    fn hash(&self, file: PathBuf, revision: i64, scratch: PathBuf) -> Operation<'static, StateHash>;

    /// Verifies a file and returns its users and roles, with their password hashes.
    fn users(&self, file: &Path) -> Result<ImportUsersRequest, Failure>;

    /// Verifies a file and loads the keys that `key` and `range_end` select.
    fn keys(&self, file: &Path, key: &Bytes, range_end: &Bytes) -> Result<Box<dyn SnapshotKeys>, Failure>;

    /// Creates the data directory of a member of a new cluster.
    fn restore<'a>(&self, restore: Restore<'a>, streams: &'a mut Streams<'_>) -> Operation<'a>;

    /// Sends snapshots of `source` to founding members, at the peer port that these flags of `sinew serve` describe.
    fn serve<'a>(&self, serve_flags: &'a [String], source: &'a dyn SeedSource) -> Operation<'a>;

    /// Converts the snapshot `file` into the new file `output`, in etcd's format.
    fn export_to_etcd<'a>(&self, file: &'a Path, output: &'a Path, streams: &'a mut Streams<'_>) -> Operation<'a>;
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

/// What [`SnapshotFiles::serve`] sends.
pub trait SeedSource {
    /// Reads the source as it is now.
    fn prepare(&self) -> Operation<'_, Seed>;
}

/// A verified snapshot for the founding members of a cluster.
pub struct Seed {
    /// An extracted file has no name, so dropping this frees its disk space.
    pub file: File,
    /// Its size.
    pub bytes: u64,
    /// Records that the cluster with this ID is created from it.
    pub write_receipt: Box<dyn Fn(u64) -> Result<(), String>>,
}

/// The parameters of [`SnapshotFiles::replay`].
#[derive(Debug)]
pub struct Replay {
    /// The snapshot to begin from. It is removed once it is loaded.
    pub base: PathBuf,
    /// The changes after it. If they end without [`mvcc::Import::Finish`], nothing is written.
    pub steps: mpsc::Receiver<ReplayStep>,
    /// The revision at which they end.
    pub revision: i64,
    /// A restore of the new file begins above this revision.
    pub horizon: i64,
    /// An existing directory for temporary files, on the file system of `output`.
    pub scratch: PathBuf,
    /// The file to create.
    pub output: PathBuf,
}

/// A change that a [`Replay`] applies.
#[derive(Debug)]
pub enum ReplayStep {
    /// A step of an import.
    Import(mvcc::Import),
    /// All users and roles.
    Users(ImportUsersRequest),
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
    /// What to restore.
    pub input: &'a InputArgs,
    /// The flags of `sinew serve` that describe the new member.
    pub serve_flags: Vec<String>,
    /// Overrides for the partitions recorded in the file.
    pub partitions: &'a PartitionFlags,
    /// The amount added to the revision, unless it is the default for the file's format.
    pub bump_revision: Option<i64>,
    /// Whether the history is discarded.
    pub mark_compacted: bool,
    /// Whether the new cluster is a standby.
    pub standby: bool,
}

/// Runs `snapshot`.
pub(crate) async fn run(
    arguments: &SnapshotArgs,
    settings: &Settings,
    snapshots: &dyn SnapshotFiles,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    match &arguments.subcommand {
        SnapshotCommand::Save { file, periodic } => {
            let schedule = periodic.every.zip(periodic.keep).map(|(every, keep)| SaveSchedule { every, keep });
            snapshots.save(file, schedule, settings, streams).await
        }
        SnapshotCommand::Status(input) => {
            streams.show(&Output::SnapshotStatus(snapshots.summary(input.clone()).await?), settings)
        }
        SnapshotCommand::Restore(arguments) => {
            let &RestoreArgs { ref input, ref partitions, bump_revision, mark_compacted, standby, .. } = &**arguments;
            let serve_flags = serve_flags(arguments);
            let restore = Restore { input, serve_flags, partitions, bump_revision, mark_compacted, standby };
            snapshots.restore(restore, streams).await
        }
        SnapshotCommand::Export { snapshot, out, format: ExportFormat::Etcd } => {
            snapshots.export_to_etcd(snapshot, out, streams).await
        }
    }
}

/// Runs `hashkv`.
pub(crate) async fn hash(
    arguments: &HashArgs,
    settings: &Settings,
    snapshots: &dyn SnapshotFiles,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let scratch = Scratch::temporary()?;
    let hash = snapshots.hash(arguments.file.clone(), arguments.rev, scratch.path().to_owned()).await?;
    streams.show(&Output::SnapshotHash(hash), settings)
}

/// The flags of `sinew serve` that identify the member.
fn serve_flags(arguments: &RestoreArgs) -> Vec<String> {
    let mut serve_flags = vec![format!("--name={}", arguments.name)];
    // Nothing listens on these URLs; they only have to be consistent with the advertised ones. An https URL would
    // require a certificate.
    let listened = arguments.initial_advertise_peer_urls.as_ref().map(|urls| urls.replace("https://", "http://"));
    let listened = listened.map(|urls| urls.replace("unixs:", "unix:"));
    let given = [
        ("data-dir", &arguments.data_dir),
        ("wal-dir", &arguments.wal_dir),
        ("initial-cluster", &arguments.initial_cluster),
        ("initial-cluster-token", &arguments.initial_cluster_token),
        ("initial-advertise-peer-urls", &arguments.initial_advertise_peer_urls),
        ("listen-peer-urls", &listened),
        ("replication-factor", &arguments.replication_factor.map(|factor| factor.to_string())),
    ];
    serve_flags.extend(given.iter().filter_map(|(flag, value)| Some(format!("--{flag}={}", value.as_ref()?))));
    serve_flags
}

//! `sinew backup`: continuous backup to an archive, and the ways to read one. See decision 0045.
//!
//! `process` runs the parts of `backup run`: `recorder` writes the segments that `pending` collects, `polls` reads
//! times, leases and users, `snapshots` takes snapshots and applies the retention, and `monitor` reports the progress.
//! `inspect` lists and verifies an archive, and `extract` writes a snapshot of an earlier state.
//!
//! Invariant: the archive is the only state, so every subcommand can be killed, repeated, or run twice at once.

mod extract;
mod inspect;
mod monitor;
mod pending;
mod polls;
mod process;
mod recorder;
mod snapshots;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::sinew::v1::ForgetBackupRequest;
use archive::{Archive, Location, Target, time};
use clap::{Args, Subcommand};
use connect::client::Kind;
use connect::flags::go_duration;
use connect::{Client, Failure, Format, Settings, private_files};
use serde_json::json;

pub(crate) use self::extract::Extraction;
pub(crate) use self::recorder::has_witness;
use crate::quote::counted;
use crate::scratch::Scratch;
use crate::snapshot::SnapshotFiles;

/// The longest interval between two segments, which is that of an idle cluster.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// A backup with a greater lag needs attention, and so does a standby that follows one.
pub(crate) const LAG_MS_MAX: u64 = 3 * IDLE_INTERVAL.as_millis() as u64;

const HELP: &str = "An ARCHIVE is s3://BUCKET/PREFIX or an existing directory. A bucket is configured by the variables
AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT_URL and the other AWS_* ones.

Examples:
  sinew backup run s3://backups/orders
  sinew backup list s3://backups/orders
  sinew backup extract s3://backups/orders good.snap --to-time 2027-01-31T09:58:00Z
  sinew revert --prefix app/ --archive s3://backups/orders --to-time 10m";

const RUN_HELP: &str =
    "The command runs until SIGTERM or SIGINT, and then stores the last changes. Once it has started, it
outlasts failures of the cluster and of the archive. Several may run at once. If authentication is
enabled, it needs a user with the root role. $TMPDIR needs disk space for two snapshots.";

/// Arguments of `backup`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub struct BackupArgs {
    #[command(subcommand)]
    subcommand: BackupCommand,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Store snapshots and every change in an archive, until stopped
    #[command(after_help = RUN_HELP)]
    Run(RunArgs),
    /// Show the times and revisions that an archive can restore, and its gaps
    List(ArchiveArg),
    /// Read every object of an archive, and report damage
    Verify(ArchiveArg),
    /// Write a snapshot of an earlier state, by default the latest
    Extract {
        #[command(flatten)]
        archive: ArchiveArg,
        /// Snapshot file to create
        out: PathBuf,
        /// The state at this time: RFC 3339 with an offset, or this long ago, such as 10m
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        to_time: Option<u64>,
        /// The state at this revision
        #[arg(long, value_name = "REV", value_parser = clap::value_parser!(i64).range(1..), conflicts_with = "to_time")]
        to_revision: Option<i64>,
    },
    /// Make `sinew status` stop reporting a retired backup; the archive is not changed
    Forget(ArchiveArg),
}

/// It is parsed later, because clap would repeat an invalid value, which may contain a password.
#[derive(Debug, Args)]
struct ArchiveArg {
    /// s3://BUCKET/PREFIX, or a directory
    archive: String,
}

#[derive(Debug, Args)]
struct RunArgs {
    #[command(flatten)]
    archive: ArchiveArg,
    /// Interval between two snapshots
    #[arg(long, value_name = "DURATION", value_parser = go_duration, default_value = "6h")]
    snapshot_every: Duration,
    /// Interval at which changes are stored, from 100ms to 1m; a disaster loses about this much
    #[arg(long, value_name = "DURATION", value_parser = go_duration, default_value = "10s")]
    flush_every: Duration,
    /// How far back the archive must reach; older objects are deleted. 0 deletes nothing
    #[arg(long, value_name = "DURATION", value_parser = go_duration, default_value = "168h")]
    retention: Duration,
    /// Continue the archive of another cluster, after a restore, a recovery or a switch. Give it only once
    #[arg(long)]
    adopt: bool,
    /// Serve /metrics and /readyz at these http:// URLs
    #[arg(long, value_name = "URL,...", value_delimiter = ',')]
    listen_metrics_urls: Vec<String>,
}

/// Parses a time in RFC 3339 with an offset, or a duration before now.
pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    let ago = || Some(time::now_ms().saturating_sub(go_duration(text).ok()?.as_millis().try_into().ok()?));
    time::parse(text).or_else(ago).ok_or_else(|| {
        "expected a time with an offset, such as 2027-01-31T09:58:00Z or 2027-01-31T10:58:00+01:00, or a duration \
         before now, such as 10m"
            .to_owned()
    })
}

/// Prepares the access to an archive. Files that are created afterwards are private, because they contain all values.
pub(crate) fn open_archive(text: &str) -> Result<Archive, Failure> {
    private_files::by_default();
    Location::parse(text).and_then(Archive::open).map_err(Failure::Usage)
}

/// Runs `backup`.
pub(crate) async fn run(
    arguments: &BackupArgs,
    settings: Settings,
    snapshots: &'static dyn SnapshotFiles,
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> Result<(), Failure> {
    let is_json = match settings.style.format {
        Format::Simple | Format::Table => false,
        Format::Json => true,
        Format::Fields | Format::Protobuf => {
            return Err(Failure::Usage("backup supports only -w simple, table or json".to_owned()));
        }
    };
    match &arguments.subcommand {
        BackupCommand::Run(arguments) => process::run(arguments, settings, snapshots).await,
        BackupCommand::List(it) => inspect::list(&open_archive(&it.archive)?, is_json, out).await,
        BackupCommand::Verify(it) => inspect::verify(&open_archive(&it.archive)?, snapshots, is_json, out).await,
        BackupCommand::Extract { archive, out: file, to_time, to_revision } => {
            let archive = open_archive(&archive.archive)?;
            let target = to_time.map(Target::Time).or(to_revision.map(Target::Revision)).unwrap_or(Target::Latest);
            let scratch = scratch_beside(file)?;
            let extracted =
                Extraction { archive: &archive, target, snapshots, scratch: &scratch }.write(file, err).await?;
            let (keys, plan) = (extracted.keys, &extracted.plan);
            match is_json {
                true => {
                    let time = plan.unix_ms.map(time::format);
                    writeln!(out, "{}", json!({ "revision": plan.revision, "time": time, "keys": keys }))?;
                }
                false => {
                    let (keys, file) = (counted(keys, "key"), file.display());
                    writeln!(out, "Extracted {keys} to {file}. The state is {}.", extracted.describe())?;
                }
            }
            Ok(())
        }
        BackupCommand::Forget(it) => {
            let archive = Location::parse(&it.archive).map_err(Failure::Usage)?.to_string();
            Client::new(&settings).call(Kind::Write, ForgetBackupRequest { archive: archive.clone() }).await?;
            Ok(writeln!(out, "The backup to {archive} is forgotten, until a `sinew backup run` reports it again")?)
        }
    }
}

/// A directory from which a file can be renamed to `file`, which must not exist.
fn scratch_beside(file: &Path) -> Result<Scratch, Failure> {
    if file.symlink_metadata().is_ok() {
        return Err(Failure::Usage(format!("{} already exists: a snapshot never overwrites a file", file.display())));
    }
    Scratch::new(file.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new(".")))
}

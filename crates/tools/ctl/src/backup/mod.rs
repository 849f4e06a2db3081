//! `sinew backup`: continuous backup to an archive, and the ways to read one. See decision 0045.
//!
//! `process` runs the parts of `backup run`: `recorder` writes the segments that `pending` collects, `polls` reads
//! times, leases, users and settings, `snapshots` takes snapshots, `prune` applies the retention, and `monitor` reports
//! the progress and the failing duties. `observation` and `clock` read what `archive::Writer` decides by.
//! `inspect` lists and verifies an archive, and `extract` writes a snapshot of an earlier state. `seed` prepares
//! one for the nodes of a new cluster, and `receipt` decides whether that cluster adopts the archive.
//!
//! Invariant: the archive is the only state, so every subcommand can be killed, repeated, or run twice at once.

mod clock;
mod extract;
mod inspect;
mod monitor;
mod observation;
mod pending;
mod polls;
mod process;
mod prune;
mod receipt;
mod recorder;
mod seed;
mod snapshots;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::sinew::v1::ForgetBackupRequest;
use archive::{Adopt, Archive, Location, Policy, Target, time};
use clap::{Args, Subcommand};
use connect::client::Kind;
use connect::flags::{duration, go_bool};
use connect::{Client, Failure, Format, Settings, private_files};
use serde_json::json;

pub(crate) use self::extract::Extraction;
pub(crate) use self::observation::has_witness;
use crate::print;
use crate::quote::counted;
use crate::scratch::Scratch;
use crate::snapshot::SnapshotFiles;
use crate::times::parse_time;

/// The longest interval between two segments, which is that of an idle cluster.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// A backup with a greater lag needs attention, and so does a standby that follows one.
pub(crate) const LAG_MS_MAX: u64 = 3 * IDLE_INTERVAL.as_millis() as u64;
/// How often the snapshots and the newest segments are listed, to find lost objects and to apply the retention.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10 * 60);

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

const PRUNE_HELP: &str =
    "`sinew backup run` does this by itself. This command needs no cluster, and no free space in the
archive. It counts the retention back from the end of the archive, and always keeps the latest state.";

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
        /// The state at this time, such as '2027-01-31 09:58 UTC', or this long ago, such as 10m
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        to_time: Option<u64>,
        /// The state at this revision
        #[arg(long, value_name = "REV", value_parser = clap::value_parser!(i64).range(1..), conflicts_with = "to_time")]
        to_revision: Option<i64>,
    },
    /// Send a state to the nodes of a new cluster, which request it with `sinew serve --restore-from`
    #[command(after_help = seed::HELP)]
    Serve(seed::ServeArgs),
    /// Delete the objects that are older than the retention
    #[command(after_help = PRUNE_HELP)]
    Prune(PruneArgs),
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
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "6h")]
    snapshot_every: Duration,
    /// Interval at which changes are stored, from 100ms to 1m; a disaster loses about this much
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "10s")]
    flush_every: Duration,
    /// How far back the archive must reach, such as 30d; 0 deletes nothing. The archive remembers it, and a new one has
    /// 7d
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    retention: Option<Duration>,
    /// Continue the archive of another cluster, after a restore, a recovery or a switch. With the new cluster's history
    /// ID from `sinew status`, the flag can stay in a configuration; without it, give it only once
    #[arg(long, value_name = "HISTORY_ID", value_parser = parse_adopt, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    adopt: Adopt,
    /// Adopt the archive if this file of `sinew backup serve` shows that the cluster was restored from it, unless
    /// another cluster still writes there
    #[arg(long, value_name = "FILE")]
    receipt: Option<PathBuf>,
    /// Serve /metrics and /readyz at these http:// URLs
    #[arg(long, value_name = "URL,...", value_delimiter = ',')]
    listen_metrics_urls: Vec<String>,
}

#[derive(Debug, Args)]
struct PruneArgs {
    #[command(flatten)]
    archive: ArchiveArg,
    /// Apply this retention once, instead of the one that the archive remembers
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    retention: Option<Duration>,
    /// Only show what would be deleted
    #[arg(long)]
    dry_run: bool,
    /// Delete even if the retention is suspended, as after an adoption, or looks like a typing error
    #[arg(long)]
    force: bool,
}

fn parse_adopt(text: &str) -> Result<Adopt, &'static str> {
    match (go_bool(text), text.parse()) {
        (Ok(true), _) => Ok(Adopt::Any),
        (Ok(false), _) => Ok(Adopt::No),
        (_, Ok(history_id)) => Ok(Adopt::History(history_id)),
        _ => Err("expected the history ID of the cluster, which `sinew status` shows: 16 hexadecimal digits"),
    }
}

/// The retention of an archive, in days if that is exact.
fn describe_retention(policy: &Policy) -> String {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let retention = match policy.retention_ms {
        0 => "unlimited".to_owned(),
        whole if whole.is_multiple_of(DAY_MS) => counted(whole / DAY_MS, "day"),
        other => print::duration(Duration::from_millis(other)),
    };
    if policy.is_retention_inferred { format!("{retention} (until --retention sets one)") } else { retention }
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
        BackupCommand::Serve(arguments) => seed::run(arguments, snapshots).await,
        BackupCommand::Prune(arguments) => prune::command(arguments, snapshots, is_json, out).await,
        BackupCommand::Forget(it) => {
            let archive = match it.archive.starts_with(api::STANDBY_COPY_PREFIX) {
                true => it.archive.clone(),
                false => Location::parse(&it.archive).map_err(Failure::Usage)?.to_string(),
            };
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

//! `sinew revert`: returns a key or a range of a running cluster to an earlier state. See decision 0044.
//!
//! Invariants: it writes only what its plan shows, and each write is conditional on the key being as the plan found it.
//! A plan is written only to the history for which it was made. Apart from the history ID, it uses only etcd's API.

mod apply;
mod plan;

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Write};
use std::path::PathBuf;

use archive::{Archive, Target};
use base::HistoryId;
use bytes::Bytes;
use clap::Args;
use connect::server_error::ServerError;
use connect::{Failure, Format, Settings, grouped, signals};
use serde_json::json;

use self::apply::{Applied, Baseline};
use self::plan::{KEYS_SHOWN, Plan};
use crate::backup::{Extraction, open_archive};
use crate::kv::span;
use crate::quote::{counted, quoted};
use crate::scratch::Scratch;
use crate::snapshot::{SnapshotFiles, SnapshotKeys};
use crate::store::{ALL_KEYS, Error, LimitWait, PageSource, Pages, Store};
use crate::streams::Streams;
use crate::times::parse_time;

/// The arguments of `revert`.
#[derive(Debug, Args)]
pub struct RevertArgs {
    /// Key, and optionally the exclusive end of a range
    #[arg(value_name = "KEY [RANGE_END]", num_args = 1..=2)]
    operands: Vec<OsString>,
    /// Revert all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Revert all keys of the cluster
    #[arg(long, conflicts_with_all = ["operands", "prefix"])]
    all: bool,
    /// Return to the state at this revision; `sinew get --history` helps to find it
    #[arg(long, value_name = "REV", value_parser = clap::value_parser!(i64).range(1..))]
    to_revision: Option<i64>,
    /// With --archive: return to the state at this time, such as "2027-01-31 09:58 UTC", or this long ago, such as 10m
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "to_revision")]
    to_time: Option<u64>,
    /// Read the earlier state from this archive of `sinew backup run` instead of the cluster's history
    #[arg(long, value_name = "ARCHIVE", conflicts_with = "snapshot")]
    archive: Option<String>,
    /// Read the earlier state from this snapshot file instead of the cluster's history
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// Recreate missing keys, and change nothing else
    #[arg(long)]
    only_deleted: bool,
    /// List every key of the plan, and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl RevertArgs {
    /// The key and the range end.
    fn range(&self) -> Result<(Bytes, Bytes), Failure> {
        let usage = |text: &str| Err(Failure::Usage(text.to_owned()));
        if self.to_time.is_some() && self.archive.is_none() {
            return usage("--to-time needs --archive, because only `sinew backup run` records the times of revisions");
        }
        if self.to_revision.is_none() && self.to_time.is_none() && self.snapshot.is_none() {
            return usage("specify the earlier state with --to-revision or --snapshot; with --archive, also --to-time");
        }
        match &self.operands[..] {
            _ if self.all => Ok((ALL_KEYS, ALL_KEYS)),
            [key, end] if key >= end => usage("the end of the range must be greater than the key"),
            [key, ..] if !key.is_empty() => span(&self.operands, self.prefix, false),
            _ => usage("specify a key that is not empty, or use --all for all keys"),
        }
    }
}

pub(crate) async fn run(
    arguments: &RevertArgs,
    settings: &Settings,
    snapshots: &'static dyn SnapshotFiles,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let is_json = match settings.style.format {
        Format::Simple => false,
        Format::Json => true,
        _ => return Err(Failure::Usage("revert supports only the output formats simple and json".to_owned())),
    };
    let range = arguments.range()?;
    let store = Store::new("the cluster", "--user", settings.clone()).with_probe_of(range.0.clone());
    let archive = arguments.archive.as_deref().map(open_archive).transpose()?;
    // It is read first, so that it also covers the reads of the plan.
    let history = store.history().await?;
    let file = match (&archive, &arguments.snapshot) {
        (Some(archive), _) => {
            let target = arguments.to_time.map(Target::Time).or(arguments.to_revision.map(Target::Revision));
            let target = target.expect("the arguments are checked");
            Some(archived_keys(archive, target, &range, (store.id(), history), snapshots, streams.err).await?)
        }
        (None, Some(file)) => Some(snapshots.keys(file, &range.0, &range.1)?),
        (None, None) => None,
    };
    let began = store.revision().await?;
    let reads = LimitWait::new(&store);
    let source = file.as_deref().map_or(PageSource::Limited(&reads), PageSource::File);
    let mut earlier = Pages::of_range(source, arguments.to_revision.unwrap_or(0), range.clone());
    earlier.fill().await.map_err(|error| with_advice(error, arguments))?;
    let present = Pages::of_range(PageSource::Limited(&reads), began, range);
    let mut plan = Plan::compare(earlier, present, arguments.only_deleted).await?;

    // Standard output has only the JSON object.
    let text = if is_json { &mut *streams.err } else { &mut *streams.out };
    describe(&mut plan, if arguments.dry_run { usize::MAX } else { KEYS_SHOWN }, text)?;
    let mut applied = Applied::default();
    let mut result = Ok(());
    if !arguments.dry_run && plan.changes() > 0 {
        writeln!(text, "To undo this, revert the same keys with --to-revision {began}.")?;
        text.flush()?;
        if !arguments.yes {
            confirm(streams)?;
        }
        result =
            apply::apply(&store, Baseline { history, revision: began }, &mut plan, &mut applied, streams.err).await;
        if !is_json {
            let (keys, transactions) = (counted(applied.keys, "key"), counted(applied.transactions, "transaction"));
            writeln!(streams.out, "Reverted {keys} in {transactions}.")?;
        }
    }
    if is_json {
        let report = json!({
            "undo_revision": began,
            "recreate": plan.recreated, "change": plan.changed, "delete": plan.deleted, "skip": plan.skipped,
            "reverted": applied.keys, "transactions": applied.transactions, "conflicts": applied.conflicts,
        });
        writeln!(streams.out, "{report}")?;
    }
    result?;
    match applied.conflicts {
        0 => Ok(()),
        conflicts => Err(Failure::Request(format!(
            "did not revert {} that changed after the plan was made; repeat the command for a new plan",
            counted(conflicts, "key")
        ))),
    }
}

async fn archived_keys(
    archive: &Archive,
    target: Target,
    (key, range_end): &(Bytes, Bytes),
    (cluster_id, history): (u64, Option<HistoryId>),
    snapshots: &'static dyn SnapshotFiles,
    err: &mut dyn Write,
) -> Result<Box<dyn SnapshotKeys>, Failure> {
    let scratch = Scratch::temporary()?;
    let output = scratch.path().join("earlier.snap");
    let extracted = Extraction { archive, target, snapshots, scratch: &scratch }.write(&output, err).await?;
    signals::exit_on_stop()?;
    writeln!(err, "The earlier state is {}.", extracted.describe())?;
    if let Some(other) = extracted.plan.cluster_id.filter(|id| *id != cluster_id) {
        writeln!(err, "Warning: that state is of cluster {other:x}, and this is cluster {cluster_id:x}")?;
    }
    if let Some(other) = extracted.plan.history_id.filter(|id| Some(*id) != history) {
        writeln!(
            err,
            "Warning: that state is of another history: it has the history ID {other}, and this cluster has {}. This \
             is expected after a restore, a recovery or a switch. Otherwise, check --archive and --endpoints",
            history.map_or_else(|| "none".to_owned(), |id| id.to_string())
        )?;
    }
    snapshots.keys(&output, key, range_end)
}

fn with_advice(error: Error, arguments: &RevertArgs) -> Failure {
    let Some(revision) = arguments.to_revision else { return error.into() };
    Failure::Request(match (error.is(ServerError::Compacted), &arguments.snapshot) {
        (true, None) => {
            format!("revision {revision} is compacted; use --archive, or --snapshot with a snapshot of that time")
        }
        (true, Some(_)) => format!("the snapshot does not have revision {revision}; omit --to-revision for its latest"),
        (false, _) => format!("cannot read revision {revision}: {}", Failure::from(error).reason()),
    })
}

fn describe(plan: &mut Plan, keys_max: usize, out: &mut dyn Write) -> Result<(), Failure> {
    for change in plan.read()?.take(keys_max) {
        let change = change?;
        writeln!(out, "{:<8} {}", change.verb(), quoted(&change.key))?;
    }
    if let Some(more @ 1..) = plan.changes().checked_sub(keys_max as u64) {
        writeln!(out, "and {} more; --dry-run lists all", grouped(more))?;
    }
    plan.first_skipped.iter().try_for_each(|key| writeln!(out, "skip     {}", quoted(key)))?;
    let [earlier, present] = plan.keys;
    writeln!(out, "The earlier state has {}, and the present one {}.", counted(earlier, "key"), grouped(present))?;
    let [recreated, changed, deleted] = [plan.recreated, plan.changed, plan.deleted].map(grouped);
    match (plan.changes(), plan.keys) {
        (_, [0, 0]) => writeln!(out, "Nothing to revert. Is --prefix missing, or were the keys deleted earlier?")?,
        (0, _) => writeln!(out, "Nothing to revert.")?,
        _ => writeln!(out, "Plan: recreate {recreated}, change {changed}, delete {deleted}.")?,
    }
    if plan.skipped > 0 {
        writeln!(out, "Skipping {} with a lease, or of jobs and transactions.", counted(plan.skipped, "key"))?;
    }
    if !apply::is_one_transaction(plan) {
        writeln!(out, "This needs several transactions, and is not atomic. If it is interrupted, repeat the command.")?;
    }
    Ok(())
}

fn confirm(streams: &mut Streams<'_>) -> Result<(), Failure> {
    write!(streams.err, "Continue? [y/N] ")?;
    streams.err.flush()?;
    let mut line = String::new();
    BufReader::new(&mut *streams.input).read_line(&mut line)?;
    match line.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::Request("not confirmed, so nothing was changed; in a script, add --yes".to_owned())),
    }
}

//! `sinew migrate`: copies the changes of a running etcd or Sinew into a standby, with their original revisions.
//!
//! Invariants: only `fence` writes to the source, and the target stores all progress, so every step can be interrupted,
//! repeated, or run by two processes at once. `follow`, `finish` and `fence` direct the steps `origin`, `changes`,
//! `leases`, `users`, `settings` and `readiness`. `promote` finishes without the source, and `from_archive` follows its
//! backup. `monitor` reports the lag and the failures to the target.

mod changes;
mod context;
mod fence;
mod finish;
mod follow;
mod from_archive;
mod leases;
mod monitor;
mod origin;
mod promote;
mod readiness;
mod retained_history;
mod settings;
mod users;

use std::cell::RefCell;
use std::io::Write;

use archive::Location;
use clap::Args;
use connect::{Failure, Format, Settings, signals};

use self::context::Context;
use self::monitor::Monitor;
use self::settings::SettingsCopier;
use crate::backup::open_archive;
use crate::snapshot::SnapshotFiles;
use crate::store::{FromFlags, Store};

const INTERRUPTED: &str = "Interrupted. Repeat the command to resume";

/// Arguments of `migrate`.
#[derive(Debug, Args)]
#[command(
    after_help = "The cluster at --endpoints is the target. It must have been restored from a snapshot of the source
with `sinew snapshot restore --standby`. The source may be etcd 3.4 or later, Sinew, or an archive of
`sinew backup run`. The source is only read, except that --finish fences a Sinew cluster. If
authentication is enabled, both clusters need a user with the root role.

Without --finish, the command copies changes until it is interrupted or the import is finished. It
reconnects after failures, and resumes where the target stands.

Example:
  sinew migrate --from 10.0.0.1:2379 --endpoints 10.0.1.1:2379           # leave it running
  sinew verify --against 10.0.0.1:2379 --endpoints 10.0.1.1:2379
  # If the source is etcd, stop its clients.
  sinew migrate --from 10.0.0.1:2379 --endpoints 10.0.1.1:2379 --finish
  # Start the clients with the endpoints of the target."
)]
pub struct MigrateArgs {
    /// Endpoints of the cluster to copy from, or an archive: s3://BUCKET/PREFIX, /DIRECTORY or ./DIRECTORY
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,...")]
    from: Vec<String>,
    /// Copy the last changes and open the target for writes. Fails while clients write to a source that is not fenced
    #[arg(long)]
    finish: bool,
    /// With --finish: first make the source refuse writes, and afterwards linearizable reads too. With `false`, the
    /// source stays in service as an independent cluster [default: true for Sinew, false for etcd]
    #[arg(long, requires = "finish", conflicts_with = "force", num_args = 0..=1, require_equals = true,
        default_missing_value = "true", value_name = "BOOL")]
    fence_source: Option<bool>,
    /// Give up a switch, and let the source accept writes again. Fails if the target has taken over
    #[arg(long, conflicts_with_all = ["finish", "bump_revision"])]
    unfence_source: bool,
    /// With --finish: open the target without the source's last changes, because that is lost. With
    /// --unfence-source: do not contact the target
    #[arg(long)]
    force: bool,
    /// With --force: increase the revision by at least this amount, and compact the history. The clock usually raises
    /// it further; 0 keeps the revision and the history [default: 1000000000]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..=promote::BUMP_MAX))]
    bump_revision: Option<i64>,
    /// With --finish: do not download a snapshot of etcd 3.4 to look for changed passwords
    #[arg(long)]
    assume_same_passwords: bool,
    #[command(flatten)]
    flags: FromFlags,
}

impl MigrateArgs {
    fn validate(&self, settings: &Settings) -> Result<(), Failure> {
        let problem = if settings.style.format != Format::Simple {
            "migrate supports only -w simple; `sinew status -w json` reports the state of a standby"
        } else if (self.force && !self.unfence_source || self.assume_same_passwords) && !self.finish {
            "--force and --assume-same-passwords need --finish"
        } else if self.bump_revision.is_some() && !self.force {
            "--bump-revision needs --finish --force; an orderly finish keeps the revisions"
        } else if self.is_from_archive() && (self.unfence_source || self.finish && !self.force) {
            "an archive may lack the last changes of its cluster: specify that with --from, or, if it is lost, use \
             --finish --force"
        } else if self.finish && self.force && !self.from.is_empty() && !self.is_from_archive() {
            "--force finishes without the source and cannot be combined with --from, except with an archive"
        } else if !(self.finish && self.force) && self.from.is_empty() {
            "specify the source with --from; if it is lost, --finish --force opens the target as it is"
        } else {
            return Ok(());
        };
        Err(Failure::Usage(problem.to_owned()))
    }

    /// Whether `--finish` fences the source. Only Sinew has a history ID, which is known once the source is identified.
    fn fences_source(&self, context: &Context<'_>) -> bool {
        self.fence_source.unwrap_or_else(|| context.histories.get().source.is_some())
    }

    fn is_from_archive(&self) -> bool {
        self.from.first().is_some_and(|from| Location::is_meant(from))
    }
}

/// Runs `migrate`.
pub(crate) async fn run(
    arguments: &MigrateArgs,
    settings: Settings,
    snapshots: &'static dyn SnapshotFiles,
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> Result<(), Failure> {
    arguments.validate(&settings)?;
    let target = &Store::new("the target", "--user", settings.clone());
    let err = RefCell::new(err);
    let print = &|line: &str| Ok(writeln!(err.borrow_mut(), "{line}")?);
    let copier = SettingsCopier::new(target, print);
    if arguments.is_from_archive() {
        // The parser has split the name at its commas.
        let archive = open_archive(&arguments.from.join(","))?;
        match from_archive::run(&archive, target, arguments.finish, &copier, print).await? {
            Some(cursor) if !arguments.finish => return print_finished(cursor, out),
            Some(_) => {}
            None => return Ok(print(INTERRUPTED)?),
        }
    }
    if arguments.finish && arguments.force {
        let bump = arguments.bump_revision.unwrap_or(mvcc::BUMP_REVISION);
        print_finished(promote::run(target, bump, print).await?, out)?;
        return Ok(copier.complete().await?);
    }
    let source = Store::new("the source", "--from-user", arguments.flags.settings(&arguments.from, &settings)?);
    let (monitor, (cursor, histories)) = (Monitor::new(target, follow::LAG_MS_MAX), Default::default());
    let context = Context { source, target, snapshots, cursor, histories, monitor, settings: copier, print };
    if arguments.unfence_source {
        fence::lift(&context, arguments.force).await?;
        return Ok(writeln!(out, "The source is not fenced, and accepts writes")?);
    }
    // Returning, unlike the default action of a signal, removes the temporary snapshot.
    tokio::select! {
        result = migrate(arguments, &context, out) => result,
        () = signals::stop() => match arguments.finish {
            true if arguments.fences_source(&context) => {
                Err(Failure::Request(format!("interrupted; {}", fence::ADVICE)))
            }
            true => Err(Failure::Request(
                "interrupted; the import may or may not be finished: repeat the command".to_owned(),
            )),
            false => Ok(context.report(INTERRUPTED)?),
        },
    }
}

async fn migrate(arguments: &MigrateArgs, context: &Context<'_>, out: &mut dyn Write) -> Result<(), Failure> {
    context.source.connect_with(context.target).await?;
    let status = context.status().await?;
    if !arguments.finish {
        return print_finished(follow::run(context).await?, out);
    }
    origin::identify(context).await?;
    let fences_source = arguments.fences_source(context);
    let cursor = match status.importing {
        true if fences_source => fence::finish(context).await?,
        true => finish::run(context, arguments.assume_same_passwords).await?,
        false => status.cursor,
    };
    print_finished(cursor, out)?;
    context.settings.complete().await?;
    match fences_source {
        true => Ok(fence::check_afterwards(context).await?),
        false => finish::check_afterwards(context, cursor).await,
    }
}

fn print_finished(cursor: i64, out: &mut dyn Write) -> Result<(), Failure> {
    writeln!(out, "The import is finished at revision {cursor}; the target accepts writes")?;
    Ok(out.flush()?)
}

//! `sinew migrate`: copies the changes of a running etcd or Sinew into a standby, with their original revisions.
//!
//! Invariants: the source is only read, and the target stores all progress, so every step can be interrupted, repeated,
//! or run by two processes at once. `follow` and `finish` direct the steps `origin`, `changes`, `leases` and `users`.
//! `promote` finishes without the source.

mod changes;
mod context;
mod feed;
mod finish;
mod follow;
mod leases;
mod origin;
mod promote;
mod users;

use std::cell::RefCell;
use std::io::Write;

use clap::Args;
use connect::{Failure, Format, Settings, signals};

use self::context::Context;
use crate::snapshot::SnapshotFiles;
use crate::store::{FromFlags, Store};

/// Arguments of `migrate`.
#[derive(Debug, Args)]
#[command(
    after_help = "The cluster at --endpoints is the target. It must have been restored from a snapshot of the source
with `sinew snapshot restore --standby`. The source may be etcd 3.4 or later, or Sinew, and is only
read. If authentication is enabled, both clusters need a user with the root role.

Without --finish, the command copies changes until it is interrupted or the import is finished. It
reconnects after failures, and resumes where the target stands.

Example:
  sinew migrate --from 10.0.0.1:2379 --endpoints 10.0.1.1:2379           # leave it running
  sinew verify --against 10.0.0.1:2379 --endpoints 10.0.1.1:2379
  # Stop the clients.
  sinew migrate --from 10.0.0.1:2379 --endpoints 10.0.1.1:2379 --finish
  # Start the clients with the endpoints of the target."
)]
pub struct MigrateArgs {
    /// Endpoints of the cluster to copy from
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,...")]
    from: Vec<String>,
    /// Copy the last changes and open the target for writes. Fails while clients write to the source
    #[arg(long)]
    finish: bool,
    /// With --finish and without --from: open the target as it is, because the source is lost
    #[arg(long)]
    force: bool,
    /// With --force: increase the revision by this amount, and compact the history. Choose a value greater than the
    /// number of revisions that were not copied; 0 keeps the revision and the history [default: 1000000000]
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
        } else if (self.force || self.assume_same_passwords) && !self.finish {
            "--force and --assume-same-passwords need --finish"
        } else if self.bump_revision.is_some() && !self.force {
            "--bump-revision needs --finish --force; an orderly finish keeps the revisions"
        } else if self.force && !self.from.is_empty() {
            "--force finishes without the source and cannot be combined with --from"
        } else if !self.force && self.from.is_empty() {
            "specify the source with --from; if it is lost, --finish --force opens the target as it is"
        } else {
            return Ok(());
        };
        Err(Failure::Usage(problem.to_owned()))
    }
}

/// Runs `migrate`.
pub(crate) async fn run(
    arguments: &MigrateArgs,
    settings: Settings,
    snapshots: &'static (dyn SnapshotFiles + Sync),
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> Result<(), Failure> {
    arguments.validate(&settings)?;
    let target = Store::new("the target", "--user", settings.clone());
    if arguments.force {
        let bump = arguments.bump_revision.unwrap_or(mvcc::BUMP_REVISION);
        return print_finished(promote::run(&target, bump, err).await?, out);
    }
    let source = Store::new("the source", "--from-user", arguments.flags.settings(&arguments.from, &settings)?);
    let context = Context { source, target, snapshots, err: RefCell::new(err) };
    // Returning, unlike the default action of a signal, removes the temporary snapshot.
    tokio::select! {
        result = migrate(arguments, &context, out) => result,
        () = signals::stop() => match arguments.finish {
            true => Err(Failure::Request(
                "interrupted; the import may or may not be finished: repeat the command".to_owned(),
            )),
            false => Ok(context.report("Interrupted. Repeat the command to resume")?),
        },
    }
}

async fn migrate(arguments: &MigrateArgs, context: &Context<'_>, out: &mut dyn Write) -> Result<(), Failure> {
    context.source.connect_with(&context.target).await?;
    let status = context.status().await?;
    if !arguments.finish {
        return print_finished(follow::run(context).await?, out);
    }
    let cursor = match status.importing {
        true => finish::run(context, arguments.assume_same_passwords).await?,
        false => status.cursor,
    };
    print_finished(cursor, out)?;
    finish::check_afterwards(context, cursor).await
}

fn print_finished(cursor: i64, out: &mut dyn Write) -> Result<(), Failure> {
    writeln!(out, "The import is finished at revision {cursor}; the target accepts writes")?;
    Ok(out.flush()?)
}

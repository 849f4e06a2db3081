//! `job verify`: checks that every task is accounted for exactly once, and lists the violations.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use connect::{Failure, Format, Settings, grouped};
use jobs::keys::{Entry, Group, State};
use jobs::record::{Holder, TaskHistory, decode};
use jobs::{Task, txn, verify};
use mvcc::{KeyValue, RangeRequest};

use super::connection::Connection;
use super::{lifecycle, now_ms};
use crate::quote::printable;
use crate::streams::Streams;

/// A run without a session is suspect if it began longer ago than this.
const SUSPECT_MS: u64 = 60_000;
/// How long to wait for such a run to be reclaimed: several maintenance rounds.
const RECLAIM_WAIT: Duration = Duration::from_secs(5);

/// Arguments of `job verify`.
#[derive(Debug, Args)]
#[command(after_help = "Reads the whole job at one revision. Exit code 1 if it is inconsistent.")]
pub(crate) struct VerifyArgs {
    /// Name of the job
    job: String,
    /// For jobs run with `job work --update`: also check that each target key was updated in the transaction that
    /// committed its task. Keys modified since then are skipped
    #[arg(long)]
    update: bool,
}

/// Runs `job verify`.
pub(super) async fn run(arguments: &VerifyArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    // The job may still be running, so everything is read at the revision of its definition.
    let first = RangeRequest { key: jobs::keys::job(&arguments.job), ..RangeRequest::default() };
    let (revision, found) = connection.range(first).await?;
    let known = match found.kvs.first() {
        Some(kv) => jobs::JobRecord::read(kv).map_err(|damaged| Failure::Request(damaged.to_string()))?,
        None => lifecycle::job(&connection, &arguments.job).await?,
    };
    lifecycle::refuse_queue(&known)?;
    if known.job.state == jobs::JobState::Loading {
        let name = &known.name;
        return Err(Failure::Request(format!(
            "the job {name:?} is not loaded yet; if `sinew job submit` was interrupted, run it again"
        )));
    }
    super::cluster_time::synchronize(&connection).await?;
    let mut check = verify::Check::new(known.clone());
    for (range, has_values) in check.ranges() {
        let request = RangeRequest { revision, keys_only: !has_values, ..range };
        connection
            .pages(request, |kv| {
                check.see(&kv);
                Ok(())
            })
            .await?;
    }
    let mut verdict = check.finish();
    let mut notes = Vec::new();
    if arguments.update {
        let mut later = 0;
        for place in known.lane_keys() {
            let (found, changed) = targets(&connection, &place, revision).await?;
            verdict.problems.extend(found);
            later += changed;
        }
        if later > 0 {
            notes.push(format!("{} targets were changed again after their task", grouped(later)));
        }
    }
    let forgotten = forgotten(&connection, &verdict.lost_runs).await?;
    if let Some(first) = forgotten.first() {
        let (count, key) = (forgotten.len(), first.escape_ascii());
        verdict.problems.push(format!("{count} runs have no worker and are not being reclaimed; the first is {key}"));
    } else if let lost @ 1.. = verdict.lost_runs.len() {
        notes.push(format!("{lost} running tasks have lost their worker and are about to be reclaimed"));
    }
    let (is_consistent, total) = (verdict.problems.is_empty(), verdict.counts.total());
    if settings.style.format == Format::Json {
        let report = serde_json::json!({
            "job": known.name,
            "revision": revision.0,
            "total": total,
            "consistent": is_consistent,
            "problems": verdict.problems,
            "more_problems": verdict.more,
            "notes": notes,
        });
        writeln!(streams.out, "{report}")?;
    } else {
        for line in notes.iter().chain(&verdict.problems) {
            writeln!(streams.out, "{}", printable(line))?;
        }
        if is_consistent {
            writeln!(streams.out, "{}: each of {} tasks is accounted for exactly once", known.name, grouped(total))?;
        } else if verdict.more > 0 {
            writeln!(streams.out, "and {} more", verdict.more)?;
        }
    }
    match is_consistent {
        true => Ok(()),
        false => {
            Err(Failure::Request(format!("the job {:?} is not consistent at revision {}", known.name, revision.0)))
        }
    }
}

/// Returns the keys of old runs that are not reclaimed. The expiry time of a session is not stored, so this waits.
async fn forgotten(connection: &Connection, lost: &[KeyValue]) -> Result<Vec<Bytes>, Failure> {
    let is_old =
        |kv: &&KeyValue| decode::<Holder>(kv).is_ok_and(|run| now_ms().saturating_sub(run.since_ms) > SUSPECT_MS);
    let old: Vec<_> = lost.iter().filter(is_old).collect();
    if !old.is_empty() {
        tokio::time::sleep(RECLAIM_WAIT).await;
    }
    let mut keys = Vec::new();
    for run in old {
        let found = connection.get(run.key.clone()).await?;
        keys.extend(found.filter(|now| now.mod_revision == run.mod_revision).map(|kv| kv.key));
    }
    Ok(keys)
}

/// Committed tasks whose target was not written with them, and how many targets were changed later.
async fn targets(
    connection: &Connection,
    place: &jobs::LaneKeys,
    revision: base::Revision,
) -> Result<(Vec<String>, u64), Failure> {
    let mut committed = Vec::new();
    let request =
        RangeRequest { revision, keys_only: true, ..txn::first_of(place.group(Group::Committed), verify::PAGE) };
    connection
        .pages(request, |kv| {
            if let Some(Entry::State(State::Committed, index)) = place.read(&kv.key) {
                committed.push((index, kv.mod_revision));
            }
            Ok(())
        })
        .await?;
    let (mut problems, mut later) = (Vec::new(), 0);
    for (index, written) in committed {
        let Some(task) = connection.get(place.task(index)).await? else { continue };
        let task =
            Task::decode(&task, &TaskHistory::default()).map_err(|damaged| Failure::Request(damaged.to_string()))?;
        let Some(target) = task.target else { continue };
        let read = RangeRequest { key: Bytes::from(target.clone()), revision, ..RangeRequest::default() };
        let changed = connection.range(read).await?.1.kvs.first().map(|kv| kv.mod_revision);
        match changed {
            Some(changed) if changed == written => {}
            Some(changed) if changed < written => {
                problems.push(format!("{target} was not changed with its task {index:08x}"));
            }
            Some(_) | None => later += 1,
        }
    }
    Ok((problems, later))
}

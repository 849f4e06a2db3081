//! `job status` and `job list`: the progress of jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use connect::{Failure, Format, Settings, grouped, terminal};
use jobs::keys::{Group, State};
use jobs::record::{TaskHistory, decode};
use jobs::{Counts, JobRecord, JobState, Task, count, cron, keys, txn};
use mvcc::OpResult;
use tokio::time::{Instant, sleep};

use super::connection::Connection;
use super::{lifecycle, now_ms};
use crate::quote::{counted, printable};
use crate::streams::Streams;

/// The refresh interval of `--watch`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The number of failed tasks per lane that are scanned for errors.
const FAILED_SCANNED_MAX: usize = 10_000;
/// The number of distinct errors to print.
const REASONS_MAX: usize = 10;
const BAR_WIDTH: usize = 20;

/// Arguments of `job status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Name of the job
    job: String,
    /// Update the status until the job ends
    #[arg(long)]
    watch: bool,
}

/// Reads a job and its task counts at one revision.
async fn read_counts(connection: &Connection, name: &str) -> Result<(JobRecord, Counts), Failure> {
    let known = lifecycle::job(connection, name).await?;
    let mut request = count::request(&known.lane_keys());
    request.success.push(txn::get(keys::job(name)));
    let (_, mut result) = connection.send_with_retry(&request).await?;
    let last = result.responses.pop().map(|response| response.result);
    let Some(OpResult::Range(range)) = last else {
        return Err(Failure::Request("the response contains no job definition".to_owned()));
    };
    match range.kvs.first().map(JobRecord::read) {
        Some(Ok(known)) => Ok((known, count::read(&result))),
        Some(Err(damaged)) => Err(Failure::Request(damaged.to_string())),
        None => Err(Failure::Request(format!("the job {name:?} was removed"))),
    }
}

/// Runs `job status`.
pub(super) async fn run(arguments: &StatusArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    let is_json = settings.style.format == Format::Json;
    let (mut earlier, started, mut shown) = (None, Instant::now(), 0);
    loop {
        let (known, counts) = read_counts(&connection, &arguments.job).await?;
        let is_over = known.job.state == JobState::Ended;
        let rate = earlier.map(|(at, before): (Instant, Counts)| {
            (counts.ended().saturating_sub(before.ended())) as f64 / at.elapsed().as_secs_f64().max(0.001)
        });
        earlier.get_or_insert((started, counts));
        if is_json {
            writeln!(streams.out, "{}", json(&known, counts))?;
        } else if is_over {
            clear(shown)?;
            write!(streams.out, "{}", summary(&connection, &known, counts).await?)?;
        } else {
            clear(shown)?;
            let text = format!("{}\n{}\n{}", progress(&known, counts, rate), sum(counts), repeated(counts));
            shown = text.lines().count();
            write!(streams.out, "{text}")?;
        }
        streams.out.flush()?;
        if is_over {
            return if known.job.shortfall().is_some() { Err(Failure::Silent) } else { Ok(()) };
        }
        if !arguments.watch {
            return Ok(());
        }
        sleep(REFRESH_INTERVAL).await;
    }
}

/// Erases the previously printed lines, if the output is a terminal.
fn clear(lines: usize) -> Result<(), Failure> {
    let mut stdout = terminal::stdout();
    if lines > 0 && stdout.is_terminal() {
        write!(stdout.unescaped(), "\x1b[{lines}A\x1b[J")?;
    }
    Ok(())
}

/// The progress line: a bar, the percentage, the rate and the remaining time.
fn progress(known: &JobRecord, counts: Counts, rate: Option<f64>) -> String {
    let total = counts.total().max(1);
    let full = usize::try_from(counts.ended() * BAR_WIDTH as u64 / total).unwrap_or(BAR_WIDTH).min(BAR_WIDTH);
    let bar = format!("{}{}", "#".repeat(full), ".".repeat(BAR_WIDTH - full));
    let percent = counts.ended() as f64 * 100.0 / total as f64;
    let mut line = format!("{}  [{bar}]  {percent:.1}%", known.name);
    if let Some(rate) = rate.filter(|rate| *rate >= 0.05) {
        let left = Duration::from_secs_f64((counts.left() as f64 / rate).min(1e9));
        let rate = if rate < 1.0 { format!("{rate:.1}") } else { grouped(rate.round() as u64) };
        line += &format!("   {rate}/s   about {} left", short_duration(left));
    }
    line += &match known.job.state {
        JobState::Open => format!("   {} at work", grouped(counts.running)),
        state => format!("   {state}"),
    };
    line
}

fn sum(counts: Counts) -> String {
    let Counts { ready, blocked, delayed, running, committed, failed, cancelled, .. } = counts;
    let [initial, running, delayed, committed, failed, cancelled, total] =
        [ready + blocked, running, delayed, committed, failed, cancelled, counts.total()].map(grouped);
    format!(
        "initial {initial} + running {running} + to be retried {delayed} + committed {committed} + failed {failed} + \
         cancelled {cancelled} = {total}"
    )
}

/// The number of retries, if any. This counts attempts, not tasks.
fn repeated(counts: Counts) -> String {
    let Counts { repeated_after_error, repeated_after_loss, repeated_after_conflict, .. } = counts;
    if repeated_after_error + repeated_after_loss + repeated_after_conflict == 0 {
        return String::new();
    }
    let [errors, losses, conflicts] =
        [repeated_after_error, repeated_after_loss, repeated_after_conflict].map(|count| counted(count, "time"));
    let conflicts =
        if repeated_after_conflict == 0 { String::new() } else { format!(", {conflicts} after a conflict") };
    format!("Retried   {errors} after an error, {losses} after a lost worker{conflicts}\n")
}

/// Formats a duration in whole seconds, minutes or hours.
pub(super) fn short_duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

/// The summary of a job that has ended.
async fn summary(connection: &Connection, known: &JobRecord, counts: Counts) -> Result<String, Failure> {
    let Counts { committed, failed, cancelled, .. } = counts;
    let name = &known.name;
    let mut text = format!(
        "{name} ended at {}: {} committed, {} failed, {} cancelled, of {}\n",
        cron::utc(known.job.since_ms),
        grouped(committed),
        grouped(failed),
        grouped(cancelled),
        grouped(counts.total())
    );
    if let Some(reason) = &known.job.reason {
        text += &format!("Cancelled because {}\n", printable(reason));
    }
    text += &repeated(counts);
    if failed == 0 && cancelled > 0 {
        return Ok(text + &format!("Next      sinew job retry {name} --cancelled\n"));
    }
    if failed == 0 {
        return Ok(text + &format!("Next      sinew job result {name}\n"));
    }
    let mut title = "Failed";
    for (reason, (count, example)) in reasons(connection, known).await? {
        let example = if count > 1 { format!("{example} and others") } else { example };
        text += &format!("{title:<8}{:>7}  {reason:<38} {example}\n", grouped(count));
        title = "";
    }
    Ok(text + &format!("Next      sinew job result {name} --failed      sinew job retry {name}\n"))
}

/// The errors of failed tasks, most frequent first, each with a count and an example task.
async fn reasons(connection: &Connection, known: &JobRecord) -> Result<Vec<(String, (u64, String))>, Failure> {
    let mut reasons = BTreeMap::<String, (u64, u32)>::new();
    for place in known.lane_keys() {
        let (_, page) = connection.range(txn::first_of(place.group(Group::Failed), FAILED_SCANNED_MAX)).await?;
        for kv in &page.kvs {
            let past: TaskHistory = decode(kv).map_err(|damaged| Failure::Request(damaged.to_string()))?;
            let Some(keys::Entry::State(State::Failed, index)) = place.read(&kv.key) else { continue };
            let line = past.error.lines().next().unwrap_or_default().to_owned();
            reasons.entry(line).or_insert((0, index)).0 += 1;
        }
    }
    let mut reasons: Vec<_> = reasons.into_iter().collect();
    reasons.sort_by_key(|(_, (count, _))| std::cmp::Reverse(*count));
    reasons.truncate(REASONS_MAX);
    let mut shown = Vec::new();
    for (reason, (count, index)) in reasons {
        let task = connection.get(known.lane_of(index).task(index)).await?;
        let task = task.and_then(|kv| Task::decode(&kv, &TaskHistory::default()).ok()).unwrap_or_default();
        shown.push((printable(&reason), (count, printable(&label(&task, index)))));
    }
    Ok(shown)
}

/// A short label for a task: its target, the start of its payload, or its number.
pub(super) fn label(task: &Task, index: u32) -> String {
    if let Some(target) = &task.target {
        return target.clone();
    }
    let text = String::from_utf8_lossy(&task.payload);
    let text: String = text.lines().next().unwrap_or_default().chars().take(40).collect();
    if text.is_empty() { format!("task {index:08x}") } else { text }
}

fn json(known: &JobRecord, counts: Counts) -> String {
    let text = serde_json::json!({
        "job": known.name,
        "state": known.job.state,
        "since": cron::utc(known.job.since_ms),
        "reason": known.job.reason,
        "tasks": counts,
        "total": counts.total(),
    });
    text.to_string()
}

/// Runs `job list`.
pub(super) async fn list(settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let connection = Connection::new(settings);
    let jobs = lifecycle::all_jobs(&connection).await?;
    for known in jobs.values() {
        let request = count::request(&known.lane_keys());
        let counts = match known.job.report.filter(|_| known.job.state == JobState::Ended) {
            Some(counts) => counts,
            None => count::read(&connection.send_with_retry(&request).await?.1),
        };
        if settings.style.format == Format::Json {
            writeln!(streams.out, "{}", json(known, counts))?;
            continue;
        }
        let since = short_duration(Duration::from_millis(now_ms().saturating_sub(known.job.since_ms)));
        let (done, total, state) = (grouped(counts.committed), grouped(counts.total()), known.job.state);
        let shortfall = known.job.shortfall().filter(|_| state == JobState::Ended);
        let shortfall = shortfall.map_or_default(|shortfall| format!(": {}", printable(&shortfall)));
        writeln!(streams.out, "{:<32} {done} of {total}, {state} since {since}{shortfall}", known.name)?;
    }
    if jobs.is_empty() && settings.style.format != Format::Json {
        writeln!(streams.err, "there are no jobs; create one with `sinew job submit`")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_adds_up() {
        let counts = Counts {
            ready: 24_000,
            blocked: 310,
            running: 64,
            delayed: 187,
            committed: 74_081,
            failed: 1_358,
            repeated_after_error: 3_249,
            repeated_after_loss: 751,
            ..Counts::default()
        };
        assert_eq!(
            sum(counts),
            "initial 24,310 + running 64 + to be retried 187 + committed 74,081 + failed 1,358 + cancelled 0 = 100,000"
        );
        assert_eq!(repeated(counts), "Retried   3,249 times after an error, 751 times after a lost worker\n");
        assert_eq!(repeated(Counts::default()), "");
        assert!(repeated(Counts { repeated_after_conflict: 2, ..counts }).ends_with(", 2 times after a conflict\n"));
    }

    #[test]
    fn durations_are_short() {
        let seconds = [7, 119, 600, 9000].map(|seconds| short_duration(Duration::from_secs(seconds)));
        assert_eq!(seconds, ["7 s", "119 s", "10 min", "2 h"]);
    }
}

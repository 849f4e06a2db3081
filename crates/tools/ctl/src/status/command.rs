//! The commands that act on a [`Report`]: `status`, its `--wait`, and `node can-stop`.
//!
//! Invariant: `--wait` and `can-stop` succeed only on a complete report, never because something is unknown.

use std::io::Write;
use std::time::Duration;

use clap::Args;
use connect::assessment::Hazard;
use connect::flags::duration;
use connect::server_error::ServerError;
use connect::{Client, Failure, Format, Settings, terminal};
use tokio::time::{Instant, sleep, timeout_at};

use super::Report;
use crate::print::{abridged, rounded};
use crate::quote::printable;
use crate::streams::Streams;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A longer `--timeout` is the same as this one.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Arguments of `status`.
#[derive(Debug, Args)]
#[command(
    after_help = "On a terminal, it prints a summary that begins with the cause of any problem. Otherwise, and with
-w table, it prints the full report, whose wording is stable.

Exits with code 0 if the cluster is available, and 1 otherwise. With --wait, it
exits with 0 once the cluster can lose any one node.

Examples:
  sinew status
  sinew status --wait --timeout 5m
  sinew status -w json --endpoints 127.0.0.1:22379"
)]
pub struct StatusArgs {
    /// Print the summary even if the output is not a terminal
    #[arg(long)]
    summary: bool,
    /// First wait until the cluster can lose any one node; fail at once if it has no such redundancy
    #[arg(long)]
    wait: bool,
    /// How long --wait waits
    #[arg(long, value_parser = duration, value_name = "DURATION", default_value = "10m", requires = "wait")]
    timeout: Duration,
}

/// Queries the cluster and prints its status.
///
/// # Errors
/// No member responds, the cluster is not available for both reads and writes, or the wait has failed.
pub(crate) async fn run(arguments: &StatusArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let is_summary = arguments.summary || settings.style.format == Format::Simple && terminal::stdout().is_terminal();
    let text = match (settings.style.format, is_summary) {
        (Format::Simple | Format::Table, true) => Report::summary,
        (Format::Simple | Format::Table, false) => Report::text,
        (Format::Json, false) => Report::json,
        (Format::Json, true) => return Err(Failure::Usage("--summary cannot be combined with -w json".to_owned())),
        (Format::Fields | Format::Protobuf, _) => {
            return Err(Failure::Usage("status supports only -w simple, table or json".to_owned()));
        }
    };
    let warnings = async { if is_summary { super::warnings(&Client::new(settings)).await } else { Vec::new() } };
    let (report, warnings) = match arguments.wait {
        true => (wait(arguments.timeout, settings, streams.err).await?, warnings.await),
        false => tokio::try_join!(Report::current(settings), async { Ok(warnings.await) })?,
    };
    let report = Report { warnings, ..report };
    streams.out.write_all(text(&report).as_bytes())?;
    streams.out.flush()?;
    if arguments.wait || report.is_available() { Ok(()) } else { Err(Failure::Silent) }
}

/// Returns the first report according to which the cluster can lose any node.
async fn wait(limit: Duration, settings: &Settings, err: &mut dyn Write) -> Result<Report, Failure> {
    let (deadline, mut obstacle) = (Instant::now() + limit.min(TIMEOUT_MAX), String::new());
    let waiting = async {
        loop {
            let current = match Report::current(settings).await {
                Ok(report) => match (report.assessment().lack_of_redundancy(), report.hazard(None)) {
                    // A member without a quorum may have an old list of members.
                    (Some(reason), _) if report.read.is_ok() => {
                        return Err(Failure::Request(format!("the cluster can never lose a node: {reason}")));
                    }
                    (_, Some(hazard)) => hazard,
                    (_, None) => return Ok(report),
                },
                Err(failure) if is_final(&failure) => return Err(failure),
                Err(failure) => failure.reason(),
            };
            if current != obstacle {
                writeln!(err, "waiting: {current}")?;
                obstacle = current;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout_at(deadline, waiting).await.unwrap_or_else(|_| {
        let reason = if obstacle.is_empty() { "its status is not known yet" } else { &obstacle };
        Err(Failure::Request(format!("after {}, the cluster cannot lose a node: {reason}", rounded(limit))))
    })
}

/// Whether repeating the request cannot help.
fn is_final(failure: &Failure) -> bool {
    let is_denied = matches!(
        failure.server_error(),
        Some(ServerError::UserNameEmpty | ServerError::PermissionDenied | ServerError::AuthFailed)
    );
    is_denied || !matches!(failure, Failure::Request(_) | Failure::Server(..))
}

/// Runs `node can-stop`.
pub(crate) async fn can_stop(nodes: &[String], settings: &Settings, out: &mut dyn Write) -> Result<(), Failure> {
    let report = Report::current(settings).await?;
    let ids = nodes.iter().map(|node| report.find(node)).collect::<Result<Vec<_>, _>>()?;
    let (hazard, names) = (report.hazard(Some(&ids)), report.names(&ids));
    match (settings.style.format, &hazard) {
        (Format::Json, _) => {
            writeln!(out, "{}", serde_json::json!({ "can_stop": hazard.is_none(), "reason": hazard }))?
        }
        (_, None) => writeln!(out, "{names} can be stopped")?,
        (_, Some(hazard)) => writeln!(out, "{names} cannot be stopped: {hazard}")?,
    }
    hazard.map_or(Ok(()), |_| Err(Failure::Silent))
}

impl Report {
    /// The member with this name or hexadecimal ID.
    fn find(&self, selector: &str) -> Result<u64, Failure> {
        let id = u64::from_str_radix(selector, 16).ok();
        let mut found = self.members.iter().map(|it| &it.member).filter(|it| it.name == selector || Some(it.id) == id);
        let problem = match (found.next(), found.next()) {
            (Some(member), None) => return Ok(member.id),
            (Some(_), Some(_)) => "matches several nodes",
            (None, _) => "is not a node of this cluster",
        };
        Err(Failure::Request(format!("`{}` {problem}: see `sinew member list`", printable(selector))))
    }

    /// Why stopping these nodes, or else any one node, is not known to be safe.
    fn hazard(&self, stopped: Option<&[u64]>) -> Option<String> {
        if let (Ok(_), Err(reason)) = (&self.read, &self.placement) {
            return Some(format!("the placement of the replicas is unknown: {reason}"));
        }
        let assessment = self.assessment();
        Some(
            match stopped.map_or_else(|| assessment.hazard_of_a_failure(), |it| assessment.hazard_of_stopping(it))? {
                Hazard::Unavailable(reason) => format!("the cluster is not available: {reason}"),
                Hazard::LosesMajority { groups, impaired } => {
                    let groups = match groups[..] {
                        [0, ..] => "the cluster".to_owned(),
                        [number] => format!("partition {number}"),
                        _ => format!("partitions {}", abridged(groups.iter().map(u32::to_string))),
                    };
                    match (&impaired[..], stopped) {
                        ([], _) => format!("{groups} would have no majority"),
                        (_, None) => format!("down, cut off, damaged or catching up: {}", self.names(&impaired)),
                        _ => format!(
                            "{groups} would have no majority (down, cut off, damaged or catching up: {})",
                            self.names(&impaired)
                        ),
                    }
                }
                Hazard::NoLeader(number) => format!("partition {number} has no leader"),
                Hazard::UnknownReplicas => "some replicas are down or catching up; see `sinew status`".to_owned(),
                Hazard::Replacing => "a split or merge is running".to_owned(),
            },
        )
    }
}

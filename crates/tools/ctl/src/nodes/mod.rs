//! `sinew node`: lists, admits, drains and removes nodes, and changes the placement settings.
//!
//! Invariant: a subcommand only records the operator's intent, and the cluster carries it out. Waiting changes nothing,
//! so it can be interrupted at any time.

pub(crate) mod auto;
pub(crate) mod grow;
pub(crate) mod growth;
mod listing;
pub(crate) mod recover;
mod wait;

use std::time::Duration;

use api::sinew::v1::{
    ConfigureLeadersRequest, ConfigureNodesRequest, DrainNodeRequest, JoinTokenRequest, NodeChangeResponse,
    RemoveNodeRequest,
};
use clap::{ArgGroup, Args, Subcommand};
use connect::client::{Kind, UnaryRequest};
use connect::flags::duration;
use connect::server_error::ServerError;
use connect::{Client, Failure, Format, Settings, terminal};
use placement::Factor;
use serde_json::json;

use crate::print::readable;
use crate::quote::printable;
use crate::streams::Streams;
pub use listing::Listing;
use listing::{describe_settings, settings_json, summarize};
use wait::{Goal, client_of_all, wait};

/// Arguments of `node`.
#[derive(Debug, Args)]
#[command(after_help = "To add a node, start it with `sinew serve --join PEER-ADDRESS --join-token TOKEN`.
Replicas then move to it automatically.

These commands do not prompt. Those that move replicas wait until the moves have
finished, and report their progress on standard error. Ctrl-C stops the waiting,
not the moves.

Examples:
  sinew node list
  sinew node token --ttl 1h
  sinew node can-stop node4 && ssh node4 reboot
  sinew node drain node4 --dry-run
  sinew node remove node4 node5
  sinew node set --replication-factor 5 --grace-period 30m
  sinew node set --leader-zones east-1,east-2")]
pub struct NodeArgs {
    #[command(subcommand)]
    subcommand: NodeCommand,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// List the nodes with their state, zone, replicas and size, and the replicas that are moving
    List {
        /// First wait until nothing is moving, for example after a node has joined. This does not wait for the grace
        /// period of an unreachable node
        #[arg(long)]
        wait: bool,
    },
    /// Exit with 0 only if stopping these nodes together is known to leave every group a majority
    CanStop {
        /// Names or hexadecimal IDs of the nodes
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<String>,
    },
    /// Print a token that admits any number of nodes until it expires, and a command with the cluster's settings
    Token {
        /// How long the token is valid
        #[arg(long, value_parser = positive_duration, value_name = "DURATION", default_value = "24h")]
        ttl: Duration,
    },
    /// Move all replicas and the vote off a node; it remains a member and serves clients
    Drain {
        /// Name or hexadecimal ID of the node
        node: String,
        /// Return the node to service; this also cancels a removal that is still draining it
        #[arg(long)]
        cancel: bool,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Drain nodes and then remove them from the cluster
    Remove {
        /// Names or hexadecimal IDs of the nodes. They are drained together; if one is refused, those before it
        /// continue to leave
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<String>,
        /// Remove an unreachable node even if a partition can then never regain its majority; see `partition recover`
        #[arg(long = "unsafe")]
        is_unsafe: bool,
        #[command(flatten)]
        flags: ChangeFlags,
    },
    /// Stop moving replicas, including the replacement of lost ones, until `node resume`
    Pause,
    /// Continue moving replicas after `node pause`
    Resume,
    /// Change the replication factor, the grace period or the zones of the leaders
    #[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
    Set {
        /// Number of replicas of each partition: 1, 3, 5 or all
        #[arg(long, value_name = "FACTOR", group = "setting")]
        replication_factor: Option<Factor>,
        /// How long a node may be unreachable before its replicas are rebuilt on other nodes
        #[arg(long, value_parser = positive_duration, value_name = "DURATION", group = "setting")]
        grace_period: Option<Duration>,
        /// Zones whose nodes are preferred as the leaders of all groups; an empty value removes the preference
        #[arg(long, value_name = "ZONE,...", group = "setting")]
        leader_zones: Option<String>,
        #[command(flatten)]
        flags: ChangeFlags,
    },
}

/// The flags of the subcommands that move replicas.
#[derive(Debug, Args, Clone, Copy)]
struct ChangeFlags {
    /// Check the change and show the expected moves, without making it
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the change is recorded, without waiting for the moves
    #[arg(long)]
    no_wait: bool,
}

impl ChangeFlags {
    const RECORD_ONLY: Self = Self { dry_run: false, no_wait: true };
}

/// What a change does.
#[derive(Clone, Copy)]
enum Change {
    Drain,
    CancelDrain,
    Remove,
    Configure,
}

/// How far a change has come when the subcommand returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Checked,
    Recorded,
    Finished,
}

impl Stage {
    const fn of(is_dry_run: bool, returns_at_once: bool) -> Self {
        match (is_dry_run, returns_at_once) {
            (true, _) => Self::Checked,
            (false, true) => Self::Recorded,
            (false, false) => Self::Finished,
        }
    }
}

/// Runs `node`. `can_stop` is a part of `status`, which depends on this module.
pub(crate) async fn run(
    arguments: NodeArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
    can_stop: impl AsyncFn(&[String], &Settings, &mut dyn std::io::Write) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if matches!(settings.style.format, Format::Fields | Format::Protobuf) {
        return Err(Failure::Usage("node supports only -w simple, table or json".to_owned()));
    }
    let pause = |paused| ConfigureNodesRequest { paused: Some(paused), ..Default::default() };
    match arguments.subcommand {
        NodeCommand::List { wait } => list(wait, settings, streams).await,
        NodeCommand::CanStop { nodes } => can_stop(&nodes, settings, streams.out).await,
        NodeCommand::Token { ttl } => token(ttl, settings, streams).await,
        NodeCommand::Drain { node, cancel, flags } => {
            let kind = if cancel { Change::CancelDrain } else { Change::Drain };
            change(kind, DrainNodeRequest { node, cancel, dry_run: flags.dry_run }, flags, settings, streams).await
        }
        NodeCommand::Remove { nodes, is_unsafe, flags } => remove(nodes, is_unsafe, flags, settings, streams).await,
        NodeCommand::Pause => change(Change::Configure, pause(true), ChangeFlags::RECORD_ONLY, settings, streams).await,
        NodeCommand::Resume => {
            change(Change::Configure, pause(false), ChangeFlags::RECORD_ONLY, settings, streams).await
        }
        NodeCommand::Set { replication_factor, grace_period, leader_zones, flags } => {
            let request = ConfigureNodesRequest {
                replication_factor: replication_factor.map(|factor| factor.to_string()),
                paused: None,
                grace_period_ms: grace_period.map(milliseconds),
                dry_run: flags.dry_run,
            };
            let flags = ChangeFlags { no_wait: flags.no_wait || replication_factor.is_none(), ..flags };
            let Some(zones) = leader_zones else {
                return change(Change::Configure, request, flags, settings, streams).await;
            };
            let zones = zones.split_terminator(',').map(|zone| zone.trim().to_owned()).collect();
            let request = ConfigureLeadersRequest { zones, settings: Some(request) };
            change(Change::Configure, request, flags, settings, streams).await
        }
    }
}

async fn list(waits: bool, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let mut listing = Listing::fetch(&Client::new(settings)).await.map_err(advise)?;
    if waits {
        listing = wait(Goal::Settled, listing.response.version, &listing, settings, streams.err).await?;
    }
    match settings.style.format == Format::Json {
        true => writeln!(streams.out, "{}", listing.json())?,
        false => write!(streams.out, "{}", listing.text())?,
    }
    Ok(())
}

async fn token(ttl: Duration, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let request = JoinTokenRequest { ttl_ms: milliseconds(ttl) };
    let created = Client::new(settings).administer(Kind::Write, request).await.map_err(advise)?;
    if settings.style.format == Format::Json {
        let json = json!({
            "token": created.token,
            "expires_unix_ms": created.expires_unix_ms,
            "peer_urls": created.peer_urls,
            "flags": created.flags,
            "settings_differ": created.settings_differ,
            "uses_zones": created.uses_zones,
        });
        return Ok(writeln!(streams.out, "{json}")?);
    }
    writeln!(streams.out, "{}", created.token)?;
    // The hint does not repeat the token, because standard error is often logged.
    let mut command =
        vec![format!("sinew serve --name NAME --join {} --join-token TOKEN", created.peer_urls.join(","))];
    if created.uses_zones {
        command.push(String::from("--zone ZONE"));
    }
    command.extend(created.flags);
    writeln!(
        streams.err,
        "The token is valid for {}. On each new machine, run:\n  {}",
        readable(ttl, &terminal::stderr()),
        printable(&command.join(" "))
    )?;
    if created.settings_differ {
        writeln!(streams.err, "The members differ in their settings. `sinew status` shows whether that matters.")?;
    }
    Ok(())
}

/// Records all removals before it waits, so that replicas do not move to a node that leaves next.
async fn remove(
    nodes: Vec<String>,
    is_unsafe: bool,
    flags: ChangeFlags,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if flags.dry_run && nodes.len() > 1 {
        return Err(Failure::Usage("--dry-run cannot predict several removals; name one node".to_owned()));
    }
    let client = Client::new(settings);
    // This comes first, because the endpoint may be a node that is removed.
    let before = Listing::fetch(&client).await.map_err(advise)?;
    let client = if nodes.len() > 1 { client_of_all(&before, settings) } else { client };
    for warning in nodes.iter().filter_map(|node| before.removal_warning(node)) {
        writeln!(streams.err, "warning: {warning}")?;
    }
    let mut recorded = Vec::new();
    for node in nodes {
        let request = RemoveNodeRequest { node, dry_run: flags.dry_run, r#unsafe: is_unsafe };
        match client.administer(Kind::Write, request).await {
            Ok(changed) => recorded.push(changed),
            Err(failure) => {
                for changed in recorded {
                    finish(Change::Remove, changed, &before, ChangeFlags::RECORD_ONLY, settings, streams).await?;
                }
                return Err(before.name_nodes(failure));
            }
        }
    }
    for changed in recorded {
        finish(Change::Remove, changed, &before, flags, settings, streams).await?;
    }
    Ok(())
}

/// Sends a change and finishes it.
async fn change(
    kind: Change,
    request: impl UnaryRequest<Response = NodeChangeResponse>,
    flags: ChangeFlags,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let client = Client::new(settings);
    let before = Listing::fetch(&client).await.map_err(advise)?;
    let changed =
        client.administer(Kind::Write, request).await.map_err(|failure| before.name_nodes(advise(failure)))?;
    finish(kind, changed, &before, flags, settings, streams).await
}

/// Waits for a change unless the flags say otherwise, and prints the result.
async fn finish(
    kind: Change,
    changed: NodeChangeResponse,
    before: &Listing,
    flags: ChangeFlags,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if !changed.warning.is_empty() {
        writeln!(streams.err, "warning: {}", printable(&changed.warning))?;
    }
    let stage = Stage::of(flags.dry_run, flags.no_wait);
    let is_json = settings.style.format == Format::Json;
    if stage == Stage::Finished {
        let goal = match kind {
            Change::Drain => Goal::Drained(changed.node_id),
            Change::Remove => Goal::Removed(changed.node_id),
            Change::CancelDrain | Change::Configure => Goal::Settled,
        };
        wait(goal, changed.version, before, settings, streams.err).await?;
    }
    if is_json {
        let json = json!({
            "node": (changed.node_id != 0).then(|| before.node_json(changed.node_id)),
            "dry_run": stage == Stage::Checked,
            "finished": stage == Stage::Finished,
            "settings": settings_json(&changed.settings.unwrap_or_default()),
            "moves": changed.forecast.iter().map(|one| before.move_json(one)).collect::<Vec<_>>(),
        });
        return Ok(writeln!(streams.out, "{json}")?);
    }
    Ok(write!(streams.out, "{}", describe_change(kind, stage, &changed, before))?)
}

fn describe_change(kind: Change, stage: Stage, changed: &NodeChangeResponse, before: &Listing) -> String {
    let name = before.name(changed.node_id);
    let mut text = match (kind, stage) {
        (Change::Drain, Stage::Checked) => format!("{name} can be drained"),
        (Change::Drain, Stage::Recorded) => format!("{name} is being drained"),
        (Change::Drain, Stage::Finished) => format!("{name} is drained"),
        (Change::CancelDrain, Stage::Checked) => format!("{name} can return to service"),
        (Change::CancelDrain, Stage::Recorded | Stage::Finished) => format!("{name} is back in service"),
        (Change::Remove, Stage::Checked) => format!("{name} can be removed"),
        (Change::Remove, Stage::Recorded) => format!("{name} is being removed"),
        (Change::Remove, Stage::Finished) => format!("{name} is removed"),
        (Change::Configure, _) => describe_settings(&changed.settings.clone().unwrap_or_default()),
    };
    text.push('\n');
    let summary = summarize(&changed.forecast);
    match stage {
        Stage::Checked => {
            changed.forecast.iter().for_each(|one| text.push_str(&format!("{}\n", before.describe_move(one))));
            text.push_str(&format!("dry run, nothing was changed: {summary}\n"));
        }
        Stage::Recorded if !changed.forecast.is_empty() => {
            text.push_str(&format!("{summary}; `sinew node list` shows the progress\n"));
        }
        Stage::Recorded | Stage::Finished => {}
    }
    text
}

/// Explains the error of a server that lacks the service or the method.
fn advise(failure: Failure) -> Failure {
    match failure.server_error() == Some(ServerError::Unimplemented) {
        true => Failure::Request("the server does not support this command; upgrade all members first".to_owned()),
        false => failure,
    }
}

/// The server takes 0 milliseconds to mean its default.
fn positive_duration(text: &str) -> Result<Duration, String> {
    let parsed = duration(text)?;
    if parsed < Duration::from_millis(1) { Err("must be at least 1ms".to_owned()) } else { Ok(parsed) }
}

fn milliseconds(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

//! `sinew partition auto`: the cluster splits and merges its partitions by itself.
//!
//! Invariant: what clients will see differently is printed before anything changes, and nothing prompts.

use std::time::Duration;

use api::sinew::v1::grow_request::Action;
use api::sinew::v1::{AutoSettings, CancelGrowth, GrowRequest};
use clap::Args;
use connect::client::Kind;
use connect::flags::size;
use connect::{Client, Failure, Format, Settings};
use placement::Factor;
use serde_json::json;

use super::listing::{Listing, settings_json};
use super::{advise, milliseconds, positive_duration};
use crate::print::{bytes, duration};
use crate::streams::Streams;

/// Arguments of `partition auto`.
#[derive(Debug, Args)]
#[command(after_help = "Partitions become ranges of keys. A range is split when it is too large, and, once
the cluster has more nodes than its replication factor, when it has more than one
node's share of the data or the requests. Neighbours that stay below a quarter of
those thresholds are merged. Clients keep working meanwhile.

Sizes are those of the current keys and values, in bytes or with a unit such as MB
or MiB. Repeat the command to change a setting; the others keep their values.

Examples:
  sinew partition auto --dry-run
  sinew partition auto
  sinew partition auto --split-bytes 128MiB --merge-after 10m
  sinew partition auto --off")]
pub(crate) struct AutoArgs {
    /// Split a partition above this size [default: 512MiB]
    #[arg(long, value_name = "SIZE", value_parser = size::<u64>)]
    split_bytes: Option<u64>,
    /// Split a partition for its load only above this many requests per second [default: 1000]
    #[arg(long, value_name = "NUMBER")]
    split_rate: Option<u64>,
    /// Split to give every node a share only if the cluster has this much data [default: 1MiB]
    #[arg(long, value_name = "SIZE", value_parser = size::<u64>)]
    spread_bytes: Option<u64>,
    /// Merge neighbours that have been small and idle for this long [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    merge_after: Option<Duration>,
    /// Number of replicas of each partition: 1, 3, 5 or all. By default the cluster keeps its factor
    #[arg(long, value_name = "FACTOR")]
    replication_factor: Option<Factor>,
    /// Keep the present partitions from now on, and cancel a split or merge in progress
    #[arg(long, conflicts_with_all = ["split_bytes", "split_rate", "spread_bytes", "merge_after"])]
    off: bool,
    /// Check the request and show its consequences, without changing anything
    #[arg(long)]
    dry_run: bool,
}

const SEVERAL_PARTITIONS: &str = "\
warning: once the first partition is split, clients see these differences from etcd:
  - revisions still rise, but have gaps
  - the events of one revision are grouped by partition
  - a transaction or range delete that spans partitions is atomic, but slower. In each partition it may read at most
    4 MiB, including the previous pairs that it returns
  - a snapshot contains no history
Only restoring a snapshot leads back to one partition.";

/// Runs `partition auto`.
pub(crate) async fn run(arguments: &AutoArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let given = AutoSettings {
        split_bytes: arguments.split_bytes,
        split_rate: arguments.split_rate,
        spread_bytes: arguments.spread_bytes,
        merge_after_ms: arguments.merge_after.map(milliseconds),
    };
    let request = GrowRequest {
        action: Some(if arguments.off { Action::AutoOff(CancelGrowth {}) } else { Action::Auto(given) }),
        rules: Vec::new(),
        replication_factor: arguments.replication_factor.map(|factor| factor.to_string()),
        dry_run: true,
    };
    let client = Client::new(settings);
    let was_on = Listing::fetch(&client).await.map_err(advise)?.settings().auto.is_some();
    let mut plan = client.administer(Kind::Read, request.clone()).await.map_err(advise)?;
    match (was_on || arguments.off, plan.partitions) {
        (true, _) => {}
        (false, 1) => writeln!(streams.err, "{SEVERAL_PARTITIONS}")?,
        (false, _) => writeln!(
            streams.err,
            "warning: a split can separate keys that are in one partition now. A transaction or range delete that \
             spans partitions is slower, and may read at most 4 MiB in each"
        )?,
    }
    if !arguments.dry_run {
        // The request can be repeated, like a read, so another member may be tried if its outcome is unknown.
        plan = client.administer(Kind::Read, GrowRequest { dry_run: false, ..request }).await?;
    }
    let placement = plan.settings.unwrap_or_default();
    if settings.style.format == Format::Json {
        let json = json!({ "partitions": plan.partitions, "dry_run": arguments.dry_run, "settings": settings_json(&placement) });
        return Ok(writeln!(streams.out, "{json}")?);
    }
    let (note, verb) = if arguments.dry_run { ("dry run, nothing was changed: ", "would be") } else { ("", "are") };
    match placement.auto {
        Some(auto) => writeln!(streams.out, "{note}automatic splits and merges {verb} on: {}", describe(&auto))?,
        None => writeln!(streams.out, "{note}automatic splits and merges {verb} off")?,
    }
    Ok(())
}

pub(super) fn describe(auto: &AutoSettings) -> String {
    format!(
        "split above {} or {} requests per second, spread from {}, merge after {}",
        bytes(auto.split_bytes()),
        auto.split_rate(),
        bytes(auto.spread_bytes()),
        duration(Duration::from_millis(auto.merge_after_ms()))
    )
}

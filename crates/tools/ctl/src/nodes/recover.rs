//! `sinew partition recover`: founds a partition again after it has lost its majority.
//!
//! Invariant: what may be lost is printed before anything changes, and nothing changes without `--unsafe`.

use std::collections::{BTreeMap, BTreeSet};

use api::sinew::v1::{RecoverPartitionRequest, RecoverPartitionResponse};
use clap::Args;
use connect::client::Kind;
use connect::{Client, Failure, Format, Settings, terminal};
use serde_json::json;

use super::advise;
use super::listing::Listing;
use super::wait::{Goal, wait};
use crate::print::bytes;
use crate::quote::printable;
use crate::streams::Streams;

/// Arguments of `partition recover`.
#[derive(Debug, Args)]
#[command(after_help = "Use this only if a majority of the partition's nodes is lost for good. Remove those
nodes with `sinew node remove --unsafe` first, so that they cannot return. The
partition continues from its most advanced surviving replica, or starts empty if
there is none. Without --unsafe, the command only prints what may be lost.

Examples:
  sinew partition recover 7 --dry-run
  sinew partition recover 2 5 7 --unsafe")]
pub(crate) struct RecoverArgs {
    /// Numbers of the partitions. All are checked before the first is recovered
    #[arg(value_name = "NUMBER", required = true)]
    numbers: Vec<u32>,
    /// Recover the partitions, accepting that acknowledged writes may be lost
    #[arg(long = "unsafe")]
    accepts_loss: bool,
    /// Only print what may be lost
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the recovery is recorded, without waiting for the partition to serve
    #[arg(long)]
    no_wait: bool,
}

/// Runs `partition recover`.
pub(crate) async fn run(
    arguments: &RecoverArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let RecoverArgs { accepts_loss, dry_run, no_wait, .. } = *arguments;
    let (client, is_json) = (Client::new(settings), settings.style.format == Format::Json);
    let listing = Listing::fetch(&client).await.map_err(advise)?;
    let request = async |kind, partition, dry_run| {
        let response = client.administer(kind, RecoverPartitionRequest { partition, dry_run }).await;
        response.map_err(|failure| listing.name_nodes(failure))
    };
    let mut recoveries = BTreeMap::new();
    for &partition in &arguments.numbers {
        recoveries.insert(partition, request(Kind::Read, partition, true).await?);
    }
    // With JSON, standard output has only the results.
    let warnings = if is_json { &mut *streams.err } else { &mut *streams.out };
    let is_terminal = if is_json { terminal::stderr().is_terminal() } else { terminal::stdout().is_terminal() };
    for (partition, recovery) in &recoveries {
        write!(warnings, "{}", describe_loss(*partition, recovery, &listing, is_terminal))?;
    }
    warnings.flush()?;
    // Scripts parse redirected output, so it has the names at its end.
    let lost = recoveries.values().flat_map(|it| it.lost.iter().zip(&it.lost_names));
    let named = lost.filter(|(id, name)| !is_terminal && !is_json && **name != format!("{id:x}"));
    let footnotes: BTreeSet<_> = named.map(|(id, name)| format!("node {id:x} was {}", printable(name))).collect();
    let acts = accepts_loss && !dry_run;
    for (partition, mut recovery) in recoveries {
        if acts {
            recovery = request(Kind::Write, partition, false).await?;
            // A retired partition is not listed, and never serves.
            if !no_wait && listing.partition(partition).is_some() {
                wait(Goal::Available(partition), recovery.version, &listing, settings, streams.err).await?;
            }
        }
        if is_json {
            let json = json!({
                "partition": partition,
                "dry_run": !acts,
                "finished": acts && !no_wait,
                "node": listing.node_json(recovery.node_id),
                "has_survivor": recovery.has_survivor,
                "last_index": recovery.last_index,
                "size_bytes": recovery.bytes,
                "lost": listing.nodes_json(&recovery.lost),
                "discarded": listing.nodes_json(&recovery.discarded),
                "revision": acts.then_some(recovery.revision),
                "lost_names": recovery.lost_names,
            });
            writeln!(streams.out, "{json}")?;
        } else if acts {
            let (state, name) = (if no_wait { "is being" } else { "is" }, listing.name(recovery.node_id));
            writeln!(
                streams.out,
                "partition {partition} {state} recovered on {name}, at revision {}",
                recovery.revision
            )?;
        }
    }
    if dry_run && !is_json {
        writeln!(streams.out, "dry run, nothing was changed")?;
    }
    footnotes.iter().try_for_each(|line| writeln!(streams.out, "{line}"))?;
    match accepts_loss || dry_run {
        true => Ok(()),
        false => Err(Failure::Usage("nothing was changed; add --unsafe to accept this loss".to_owned())),
    }
}

fn describe_loss(partition: u32, recovery: &RecoverPartitionResponse, listing: &Listing, is_terminal: bool) -> String {
    let name = listing.name(recovery.node_id);
    let lost = match is_terminal && !recovery.lost_names.is_empty() {
        true => printable(&recovery.lost_names.join(", ")),
        false => listing.names(&recovery.lost),
    };
    let mut lines = vec![format!("Partition {partition} has lost its replicas on {lost}.")];
    if listing.partition(partition).is_none() {
        lines.push("It has been split or merged, and holds no keys. Once it is recovered, it can be removed.".into());
        lines.push("Transactions that it took part in may remain partly applied.\n".to_owned());
        return lines.join("\n");
    }
    if recovery.has_survivor {
        let (size, index) = (bytes(recovery.bytes), recovery.last_index);
        lines.push(format!("Recovery continues from the replica on {name} ({size}, log index {index})."));
        if is_terminal {
            lines.push("If it was current, nothing is lost. Only the lost replicas could confirm that.".to_owned());
        }
        lines.push("Acknowledged writes that it has not received are LOST, and unacknowledged ones may appear.".into());
    } else {
        lines.push(format!("No replica survives. Recovery starts it empty on {name}: ALL ITS KEYS ARE LOST."));
    }
    if !recovery.discarded.is_empty() {
        lines.push(format!("The replicas on {} are deleted.", listing.names(&recovery.discarded)));
    }
    lines.push("Transactions that also wrote to other partitions may remain partly applied.".to_owned());
    lines.push("The partition's history is compacted, so its watchers must read their keys again.\n".to_owned());
    lines.join("\n")
}

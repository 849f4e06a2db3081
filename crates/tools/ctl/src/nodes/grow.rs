//! `sinew partition grow`, `split` and `merge`: other partitions for a running cluster.
//!
//! Invariant: the warning is printed before anything changes, and nothing prompts. The cluster finishes a growth by
//! itself, so the command may be interrupted and repeated.

use std::ffi::OsString;

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::sinew::v1::grow_request::Action;
use api::sinew::v1::{CancelGrowth, GrowRequest, GrowResponse, MergePartitions, PlannedSplit, SplitKeys};
use clap::{Args, value_parser};
use connect::client::Kind;
use connect::{Client, Failure, Format, Settings, terminal};
use placement::{Factor, PARTITIONS_MAX, Rule};
use serde_json::json;

use super::listing::{Listing, settings_json};
use super::wait::{Goal, wait};
use super::{Stage, advise};
use crate::kv::bytes_of;
use crate::print::bytes;
use crate::quote::quoted;
use crate::store::ALL_KEYS;
use crate::streams::Streams;

/// Arguments of `partition grow`.
#[derive(Debug, Args)]
#[command(after_help = "Each partition is copied into new ones, one at a time, while clients keep working.
Keys, revisions, history, leases and watches are unaffected. With several
partitions, revisions have gaps, and only a snapshot leads back to fewer.

The command does not prompt. It reports its progress on standard error. Ctrl-C
stops the waiting, not the growth; repeat the command to wait again, or to
resume a growth that has stopped.

Examples:
  sinew partition grow --to 8 --dry-run
  sinew partition grow --to 64 --rule /registry/=2 --replication-factor 3
  sinew partition grow --cancel")]
pub(crate) struct GrowArgs {
    /// New number of partitions: a multiple of the current number, up to 256
    #[arg(long, value_name = "N", required_unless_present = "cancel")]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(PARTITIONS_MAX)))]
    to: Option<u32>,
    /// Divide the directories under a prefix: PREFIX=PARTS or PREFIX=keys. Repeat the flag, or use commas
    #[arg(long = "rule", value_name = "RULE", value_delimiter = ',', value_parser = Rule::from_argument)]
    rules: Vec<Rule>,
    /// Cancel the growth or split in progress; partitions that have been split remain
    #[arg(long, conflicts_with_all = ["to", "rules", "replication_factor"])]
    cancel: bool,
    #[command(flatten)]
    flags: GrowthFlags,
}

/// Arguments of `partition split`.
#[derive(Debug, Args)]
#[command(after_help = "With --at, the partition that holds KEY is replaced by one for its keys below KEY,
and one for the others. Repeat the flag to divide one partition at several keys,
which copies it only once. A list, watch or range delete involves only the
partitions that it overlaps.

With --rule, the keys under the prefix must be in one partition. It is replaced by
N partitions over which they are hashed, and one for its other keys.

Clients keep working meanwhile. With several partitions, revisions have gaps.
Ranges can be merged again, but only a snapshot undoes hashing.

The command does not prompt. Ctrl-C stops the waiting, not the split; --cancel
does that.

Examples:
  sinew partition split --at /registry/pods/ --dry-run
  sinew partition split --at events/ --at orders/ --at users/
  sinew partition split --rule /registry/pods/=3 --into 8
  sinew partition split --rule users/=keys --into 4")]
pub(crate) struct SplitArgs {
    /// The first key of the upper partition; it need not exist. Repeat the flag for more partitions
    #[arg(long, value_name = "KEY", conflicts_with_all = ["rule", "into"])]
    at: Vec<OsString>,
    /// The directory and how to divide it: PREFIX=PARTS or PREFIX=keys
    #[arg(long, value_name = "RULE", value_parser = Rule::from_argument, required_unless_present_any = ["at", "cancel"])]
    rule: Option<Rule>,
    /// Number of partitions for the keys under the prefix
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(2..=i64::from(PARTITIONS_MAX - 1)))]
    #[arg(required_unless_present_any = ["at", "cancel"])]
    into: Option<u32>,
    /// Cancel the split in progress
    #[arg(long, conflicts_with_all = ["at", "rule", "into", "replication_factor"])]
    cancel: bool,
    #[command(flatten)]
    flags: GrowthFlags,
}

/// Arguments of `partition merge`.
#[derive(Debug, Args)]
#[command(after_help = "Both partitions are copied into a new one, with their history, while clients keep
working. They must be adjacent ranges; `sinew partition list` shows their bounds.
The cluster keeps at least two partitions.

The command does not prompt. Ctrl-C stops the waiting, not the merge; --cancel
does that.

Examples:
  sinew partition merge 3 4 --dry-run
  sinew partition merge 3 4
  sinew partition merge --cancel")]
pub(crate) struct MergeArgs {
    /// The numbers of two adjacent partitions
    #[arg(value_name = "PARTITION", num_args = 2, action = clap::ArgAction::Set, required_unless_present = "cancel")]
    partitions: Vec<u32>,
    /// Cancel the merge in progress
    #[arg(long, conflicts_with = "partitions")]
    cancel: bool,
    /// Check the request and show the plan, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the request is recorded, without waiting for the new partition
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Args, Clone, Copy)]
struct GrowthFlags {
    /// Number of replicas of each partition: 1, 3, 5 or all. By default the cluster keeps its factor
    #[arg(long, value_name = "FACTOR")]
    replication_factor: Option<Factor>,
    /// Check the request and show the plan, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the request is recorded, without waiting for the new partitions
    #[arg(long)]
    no_wait: bool,
}

/// Runs `partition grow`.
pub(crate) async fn grow(arguments: &GrowArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    match arguments.to {
        Some(to) => request(Action::To(to), &arguments.rules, arguments.flags, settings, streams).await,
        None if arguments.cancel => cancel(arguments.flags.dry_run, settings, streams).await,
        None => Err(Failure::Usage("give the number of partitions with --to".to_owned())),
    }
}

/// Runs `partition split`.
pub(crate) async fn split(
    arguments: &SplitArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let action = match (arguments.into, &arguments.at[..]) {
        _ if arguments.cancel => return cancel(arguments.flags.dry_run, settings, streams).await,
        (Some(into), _) => Action::Into(into),
        (None, keys) => Action::AtKeys(SplitKeys { keys: keys.iter().map(|key| bytes_of(key).into()).collect() }),
    };
    request(action, arguments.rule.as_slice(), arguments.flags, settings, streams).await
}

/// Runs `partition merge`.
pub(crate) async fn merge(
    arguments: &MergeArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let MergeArgs { dry_run, no_wait, .. } = *arguments;
    let (one, other) = match arguments.partitions[..] {
        [one, other] => (one, other),
        _ if arguments.cancel => return cancel(dry_run, settings, streams).await,
        _ => return Err(Failure::Usage("name the two partitions to merge".to_owned())),
    };
    let flags = GrowthFlags { replication_factor: None, dry_run, no_wait };
    request(Action::Merge(MergePartitions { one, other }), &[], flags, settings, streams).await
}

async fn request(
    action: Action,
    rules: &[Rule],
    flags: GrowthFlags,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let (client, is_ordered) = (Client::new(settings), matches!(action, Action::AtKeys(_) | Action::Merge(_)));
    let request = GrowRequest {
        action: Some(action),
        rules: rules.iter().map(ToString::to_string).collect(),
        replication_factor: flags.replication_factor.map(|factor| factor.to_string()),
        dry_run: true,
    };
    let before = Listing::fetch(&client).await.map_err(advise)?;
    let mut plan = client.administer(Kind::Read, request.clone()).await.map_err(advise)?;
    if !plan.splits.is_empty() && (plan.partitions == 1 || !is_ordered) {
        writeln!(streams.err, "{}", warning(&plan))?;
        if plan.hashes_ranges {
            writeln!(
                streams.err,
                "warning: this hashes ordered keys, so their lists and watches involve more partitions"
            )?;
        }
        for rule in rules {
            writeln!(streams.err, "{}", describe_rule(&client, rule).await)?;
        }
    }
    if !plan.splits.is_empty() && before.settings().auto.is_some() {
        writeln!(streams.err, "warning: automatic splits and merges are on, and may undo this")?;
    }
    if !flags.dry_run {
        // The request can be repeated, like a read, so another member may be tried if its outcome is unknown.
        plan = client.administer(Kind::Read, GrowRequest { dry_run: false, ..request }).await?;
    }
    let stage = Stage::of(flags.dry_run, flags.no_wait && !plan.splits.is_empty());
    if stage == Stage::Finished && !plan.splits.is_empty() {
        let goal = if is_ordered { Goal::Replaced(plan.splits[0].partition) } else { Goal::Grown(plan.goal) };
        wait(goal, plan.version, &before, settings, streams.err).await?;
    }
    if settings.style.format != Format::Json {
        return Ok(write!(streams.out, "{}", describe(&plan, &before.settings().replication_factor, stage))?);
    }
    let split = |it: &PlannedSplit| json!({ "partition": it.partition, "into": it.targets, "size_bytes": it.bytes });
    let json = json!({
        "from": plan.partitions,
        "to": plan.goal,
        "dry_run": stage == Stage::Checked,
        "finished": stage == Stage::Finished,
        "settings": settings_json(&plan.settings.clone().unwrap_or_default()),
        "splits": plan.splits.iter().map(split).collect::<Vec<_>>(),
    });
    Ok(writeln!(streams.out, "{json}")?)
}

async fn cancel(dry_run: bool, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let request = GrowRequest { action: Some(Action::Cancel(CancelGrowth {})), dry_run, ..GrowRequest::default() };
    let count = Client::new(settings).administer(Kind::Write, request).await.map_err(advise)?.partitions;
    let line = match (settings.style.format == Format::Json, dry_run) {
        (true, _) => json!({ "partitions": count, "dry_run": dry_run, "cancelled": !dry_run }).to_string(),
        (false, true) => format!("dry run, nothing was changed: the cluster would keep {}", partitions(count)),
        (false, false) => format!("the growth is cancelled, and the cluster keeps {}", partitions(count)),
    };
    Ok(writeln!(streams.out, "{line}")?)
}

fn warning(plan: &GrowResponse) -> &'static str {
    match plan.partitions {
        1 => {
            "warning: with several partitions, revisions will have gaps. This cannot be undone: only restoring a \
             snapshot leads back to one partition"
        }
        _ => {
            "warning: revisions will have gaps, as they do now. This cannot be undone: only restoring a snapshot leads \
             back to fewer partitions"
        }
    }
}

/// Says how many keys a rule matches, so that a misspelled prefix is noticed.
async fn describe_rule(client: &Client, rule: &Rule) -> String {
    // A prefix ends with a slash, and the next byte is the digit zero.
    let (key, range_end) = match rule.prefix().split_last() {
        Some((_, start)) => (rule.prefix().to_vec().into(), [start, b"0"].concat().into()),
        None => (ALL_KEYS, ALL_KEYS),
    };
    let rule = quoted(rule.to_string().as_bytes());
    match client.range(RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() }).await {
        Ok(RangeResponse { count: 0, .. }) => format!("warning: the rule {rule} matches no key"),
        Ok(RangeResponse { count, .. }) => {
            format!("the rule {rule} matches {count} key{}", if count == 1 { "" } else { "s" })
        }
        Err(failure) => format!("warning: cannot count the keys of the rule {rule}: {}", failure.reason()),
    }
}

fn describe(plan: &GrowResponse, old_factor: &str, stage: Stage) -> String {
    let factor = plan.settings.clone().unwrap_or_default().replication_factor;
    let result = format!("{}, replication factor {factor}", partitions(plan.goal));
    let Some(largest) = plan.splits.iter().map(|split| split.bytes).max() else {
        let note = if stage == Stage::Checked { "dry run, nothing was changed: " } else { "" };
        if factor != old_factor {
            let kept = partitions(plan.goal);
            return format!("{note}the cluster already has {kept}; its factor changes from {old_factor} to {factor}\n");
        }
        return format!("{note}the cluster already has {result}\n");
    };
    if let [lower @ PlannedSplit { targets: 1, .. }, upper] = plan.splits[..] {
        let (pair, size) =
            (format!("partitions {} and {}", lower.partition, upper.partition), lower.bytes + upper.bytes);
        return match stage {
            Stage::Checked => format!(
                "{pair} can be merged, which leaves {result}\ndry run, nothing was changed: each node needs up to {} \
                 more during the merge\n",
                bytes(size)
            ),
            Stage::Recorded => format!("{pair} are being merged; `sinew status` shows the progress\n"),
            Stage::Finished => format!("{pair} have been merged, and the cluster has {result}\n"),
        };
    }
    match stage {
        Stage::Checked => {
            let line = |it: &PlannedSplit| {
                let source = match it.partition {
                    // Elsewhere, 0 is the group that holds no keys.
                    0 if terminal::stdout().is_terminal() => "the only partition".to_owned(),
                    number => format!("partition {number}"),
                };
                format!("{source}: split into {}, about {}\n", it.targets, bytes(it.bytes))
            };
            format!(
                "the cluster can grow from {} to {result}\n{}dry run, nothing was changed: each node needs up to {} \
                 more during a split\n",
                plan.partitions,
                plan.splits.iter().map(line).collect::<String>(),
                bytes(largest)
            )
        }
        Stage::Recorded => format!("the cluster is growing to {result}; `sinew status` shows the progress\n"),
        Stage::Finished => format!("the cluster has grown to {result}\n"),
    }
}

fn partitions(count: u32) -> String {
    format!("{count} partition{}", if count == 1 { "" } else { "s" })
}

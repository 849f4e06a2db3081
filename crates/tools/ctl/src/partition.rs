//! `partition list`, `show` and `rule`: the placement of keys in partitions, and of partitions on nodes.

use std::ffi::OsString;
use std::fmt::Write as _;

use api::sinew::v1::{KeyRange, ListPartitionsResponse, LocateResponse, Partition, ReplicaMove};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{Args, Subcommand};
use connect::{Client, Failure, Format, Settings};
use placement::Rule;
use serde_json::{Value, json};

use crate::kv::bytes_of;
use crate::nodes::{Listing, auto, grow, recover};
use crate::quote::quoted;
use crate::streams::Streams;

/// Longer bounds are complete only in JSON.
const BOUND_SHOWN_BYTES_MAX: usize = 80;

/// Arguments of `partition`.
#[derive(Debug, Args)]
#[command(after_help = "To scale out, run `auto` once, and add nodes. The cluster then keeps its keys in
ranges, which it splits, merges and moves by itself. `split --at` and `merge` do
the same by hand.

`grow`, `split --rule` and `rule` hash keys instead. Keys that share their first
path component, such as users/7 and users/8, then stay in the same partition,
unless a rule changes the grouping for their prefix.

Examples:
  sinew partition auto
  sinew partition list
  sinew partition show users/7 /registry/pods/default/web
  sinew partition split --at /registry/pods/
  sinew partition merge 3 4
  sinew partition rule add events/=keys")]
pub struct PartitionArgs {
    #[command(subcommand)]
    subcommand: PartitionCommand,
}

#[derive(Debug, Subcommand)]
enum PartitionCommand {
    /// List the partitions with their leader, key count, revision, missing replicas, holders and moves
    List,
    /// Show the partition of each key and the rule that places it there
    Show {
        /// Keys to locate; they need not exist
        #[arg(required = true)]
        keys: Vec<OsString>,
    },
    /// Split and merge partitions automatically, by their size and load
    Auto(auto::AutoArgs),
    /// Manage the rules that determine which keys are stored together
    #[command(subcommand)]
    Rule(RuleCommand),
    /// Hash the keys of a running cluster over more partitions
    Grow(grow::GrowArgs),
    /// Divide a partition at a key, or spread one directory over new partitions
    Split(grow::SplitArgs),
    /// Join two adjacent ranges of keys
    Merge(grow::MergeArgs),
    /// Recover a partition that has lost its majority; this can lose acknowledged writes
    Recover(recover::RecoverArgs),
}

#[derive(Debug, Subcommand)]
enum RuleCommand {
    /// Add a rule for a prefix that has no keys yet
    Add {
        /// The rule, written as PREFIX=N. Keys that share their first N path components are stored together. To spread
        /// the keys over all partitions, use the word `keys` instead of a number
        rule: String,
    },
    /// List the rules, longest prefix first
    List,
}

/// Runs `partition`.
pub(crate) async fn run(
    arguments: &PartitionArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let is_json = match settings.style.format {
        Format::Json => true,
        Format::Simple => false,
        _ => return Err(Failure::Usage("partition supports only -w simple or json".to_owned())),
    };
    let client = Client::new(settings);
    match &arguments.subcommand {
        PartitionCommand::List => {
            let (mut listed, listing) = tokio::try_join!(client.partitions(), Listing::fetch_if_supported(&client))?;
            if listed.ordered {
                listed.partitions.sort_by_key(|partition| partition.range.as_ref().map(|range| range.start.clone()));
            }
            if is_json {
                writeln!(streams.out, "{}", list_json(&listed, listing.as_ref()))?
            } else {
                write!(streams.out, "{}", list(&listed, listing.as_ref()))?
            }
        }
        PartitionCommand::Rule(RuleCommand::Add { rule }) => {
            let rule = Rule::from_argument(rule).map_err(|error| Failure::Request(error.to_string()))?;
            client.add_rule(rule.to_string()).await?;
            writeln!(streams.out, "{rule} is in force")?;
        }
        PartitionCommand::Rule(RuleCommand::List) => {
            let listed = client.partitions().await?;
            let rules = describe_rules(&listed);
            match is_json {
                true => writeln!(streams.out, "{}", json!(listed.rules))?,
                false if rules.is_empty() && listed.ordered => writeln!(streams.out, "no rules: keys are in ranges")?,
                false if rules.is_empty() => {
                    writeln!(streams.out, "no rules: keys with the same first part lie together")?;
                }
                false => rules.iter().try_for_each(|rule| writeln!(streams.out, "{rule}"))?,
            }
        }
        PartitionCommand::Grow(arguments) => grow::grow(arguments, settings, streams).await?,
        PartitionCommand::Split(arguments) => grow::split(arguments, settings, streams).await?,
        PartitionCommand::Merge(arguments) => grow::merge(arguments, settings, streams).await?,
        PartitionCommand::Auto(arguments) => auto::run(arguments, settings, streams).await?,
        PartitionCommand::Recover(arguments) => recover::run(arguments, settings, streams).await?,
        PartitionCommand::Show { keys } => {
            let located = client.locate(keys.iter().map(|key| bytes_of(key).into()).collect()).await?;
            if is_json {
                writeln!(streams.out, "{}", show_json(keys, &located))?;
            } else {
                write!(streams.out, "{}", show(keys, &located))?;
            }
        }
    }
    Ok(())
}

/// Scripts read the columns by position, so those of `listing` follow the others.
fn list(listed: &ListPartitionsResponse, listing: Option<&Listing>) -> String {
    let first = format!("{:<10} {:<17} {:>10} {:>12}  missing replicas", "partition", "leader", "keys", "revision");
    let mut rows = vec![vec![first]];
    if listing.is_some() {
        rows[0].extend(["leader name", "replicas", "moving"].map(str::to_owned));
    }
    let has_ranges = listed.partitions.iter().any(|partition| partition.range.is_some());
    rows[0].extend(has_ranges.then(|| "range".to_owned()));
    for partition in &listed.partitions {
        let leader = if partition.leader == 0 { "none".to_owned() } else { format!("{:x}", partition.leader) };
        let [leader, keys, revision] = [leader, partition.keys.to_string(), partition.revision.to_string()]
            .map(|text| if partition.unreachable { "unknown".to_owned() } else { text });
        let missing = match &partition.missing[..] {
            _ if !partition.leader_answered => "unknown".to_owned(),
            [] => "none".to_owned(),
            members => members.iter().map(|member| format!("{member:x}")).collect::<Vec<_>>().join(", "),
        };
        let mut row = vec![format!("{:<10} {leader:<17} {keys:>10} {revision:>12}  {missing}", partition.number)];
        row.extend(listing.into_iter().flat_map(|listing| placement_columns(partition, listing)));
        row.extend(has_ranges.then(|| describe_range(&partition.range.clone().unwrap_or_default())));
        rows.push(row);
    }
    let rules = if listed.ordered {
        "the keys of a range".to_owned()
    } else if listed.rules.is_empty() {
        "keys with the same first part".to_owned()
    } else {
        describe_rules(listed).join(", ")
    };
    format!("{}together: {rules}\n", align(&rows))
}

fn describe_range(KeyRange { start, end }: &KeyRange) -> String {
    let quoted = |key: &[u8]| match key.split_at_checked(BOUND_SHOWN_BYTES_MAX) {
        Some((shown, [_, ..])) => format!("{}...", quoted(shown)),
        _ => quoted(key),
    };
    match (start.is_empty(), end.is_empty()) {
        (true, true) => "any key".to_owned(),
        (true, false) => format!("below {}", quoted(end)),
        (false, true) => format!("from {}", quoted(start)),
        (false, false) => format!("from {} below {}", quoted(start), quoted(end)),
    }
}

/// Adds the bounds of a partition that has any to an object.
fn with_range(mut json: Value, range: Option<&KeyRange>) -> Value {
    if let Some(KeyRange { start, end }) = range {
        let bound = |key: &[u8]| (!key.is_empty()).then(|| String::from_utf8_lossy(key).into_owned());
        json["range"] = json!({ "start": bound(start), "end": bound(end), "start_base64": BASE64_STANDARD.encode(start), "end_base64": BASE64_STANDARD.encode(end) });
    }
    json
}

/// The rules as text. One that applies only in some partitions is followed by their numbers.
fn describe_rules(listed: &ListPartitionsResponse) -> Vec<String> {
    let describe = |rule: &String| match listed.partial_rules.iter().find(|partial| partial.rule == *rule) {
        Some(partial) => {
            let numbers: Vec<_> = partial.partitions.iter().map(u32::to_string).collect();
            format!("{rule} (only in partitions {})", numbers.join(", "))
        }
        None => rule.clone(),
    };
    listed.rules.iter().map(describe).collect()
}

/// The name of the leader, the names of the voters, and the moves.
fn placement_columns(partition: &Partition, listing: &Listing) -> [String; 3] {
    let Some(placement) = listing.partition(partition.number) else { return ["unknown"; 3].map(str::to_owned) };
    let leader = match partition.leader {
        _ if partition.unreachable => "unknown".to_owned(),
        0 => "none".to_owned(),
        leader => listing.name(leader),
    };
    let describe =
        |one: &ReplicaMove| format!("{}{}", listing.describe_route(one), if one.running { "" } else { " (planned)" });
    let moves: Vec<String> = placement.moves.iter().map(describe).collect();
    [leader, listing.names(&placement.voters), if moves.is_empty() { "no".to_owned() } else { moves.join(", ") }]
}

/// Left-aligned columns, two spaces apart.
fn align(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let line = |row: &Vec<String>| {
        let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:<0$}", width(column)));
        format!("{}\n", cells.collect::<Vec<_>>().join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

fn list_json(listed: &ListPartitionsResponse, listing: Option<&Listing>) -> Value {
    let partitions = listed.partitions.iter().map(|partition| {
        let is_known = !partition.unreachable;
        let mut json = json!({
            "number": partition.number,
            "leader": is_known.then_some(partition.leader),
            "keys": is_known.then_some(partition.keys),
            "revision": is_known.then_some(partition.revision),
            "missing": partition.leader_answered.then_some(&partition.missing),
        });
        if let Some(listing) = listing
            && let Some(placement) = listing.partition(partition.number)
        {
            json["leader_name"] = json!(listing.node(partition.leader).map(|node| &node.name));
            json["replicas"] = listing.nodes_json(&placement.voters);
            json["learners"] = listing.nodes_json(&placement.learners);
            json["size_bytes"] = json!(placement.bytes);
            json["moves"] = placement.moves.iter().map(|one| listing.move_json(one)).collect();
        }
        with_range(json, partition.range.as_ref())
    });
    json!({
        "member": listed.member_id,
        "clock": listed.clock,
        "rules": listed.rules,
        "partitions": partitions.collect::<Vec<_>>(),
    })
}

fn show(keys: &[OsString], located: &LocateResponse) -> String {
    let mut out = String::new();
    for (key, place) in keys.iter().zip(&located.locations) {
        let beside = match (&place.range, &place.directory[..]) {
            (Some(range), _) => describe_range(range),
            (None, []) if place.rule.is_empty() => "in a range of keys".to_owned(),
            (None, []) => "by itself".to_owned(),
            (None, directory) => format!("with all of {}", directory.escape_ascii()),
        };
        let rule = if place.rule.is_empty() { String::new() } else { format!(", by rule {}", place.rule) };
        // Writing to a `String` cannot fail.
        let _ = writeln!(out, "{}: partition {}, {beside}{rule}", bytes_of(key).escape_ascii(), place.partition);
    }
    out
}

fn show_json(keys: &[OsString], located: &LocateResponse) -> Value {
    let one = |(key, place): (&OsString, &api::sinew::v1::Location)| {
        let json = json!({
            "key": String::from_utf8_lossy(&bytes_of(key)),
            "partition": place.partition,
            "rule": place.rule,
            "directory": String::from_utf8_lossy(&place.directory),
        });
        with_range(json, place.range.as_ref())
    };
    keys.iter().zip(&located.locations).map(one).collect()
}

#[cfg(test)]
mod tests {
    use api::sinew::v1::Location;

    use super::*;

    #[test]
    fn partitions_are_formatted_as_text() {
        let partition = |number, leader, missing| Partition {
            number,
            leader,
            keys: 3,
            revision: 77,
            missing,
            leader_answered: leader != 0,
            unreachable: number == 4,
            range: None,
        };
        let listed = ListPartitionsResponse {
            partial_rules: Vec::new(),
            member_id: 1,
            rules: vec!["users/=keys".to_owned()],
            partitions: vec![
                partition(1, 0xab, vec![]),
                partition(2, 0, vec![]),
                partition(3, 0xab, vec![12, 13]),
                partition(4, 0, vec![]),
            ],
            clock: 0xab,
            ordered: false,
        };
        assert_eq!(
            list(&listed, None),
            "partition  leader                  keys     revision  missing replicas\n\
             1          ab                         3           77  none\n\
             2          none                       3           77  unknown\n\
             3          ab                         3           77  c, d\n\
             4          unknown              unknown      unknown  unknown\n\
             together: users/=keys\n"
        );
        let listing = Listing::example(4, &[&[1, 2, 3]]).with_move(1, (3, 4), 1, 1).with_move(1, (2, 0), 0, 0);
        let partial_rules = vec![api::sinew::v1::PartialRule { rule: "=keys".into(), partitions: vec![5, 6] }];
        let cancelled =
            ListPartitionsResponse { rules: vec!["a/=2".into(), "=keys".into()], partial_rules, ..listed.clone() };
        assert_eq!(describe_rules(&cancelled), ["a/=2", "=keys (only in partitions 5, 6)"]);
        let first = ListPartitionsResponse { partitions: vec![partition(1, 2, vec![])], ..listed };
        assert_eq!(
            list(&first, Some(&listing)),
            "partition  leader                  keys     revision  missing replicas  leader name  replicas  moving\n\
             1          2                          3           77  none              m2           m1,m2,m3  \
             m3 -> m4, drop m2 (planned)\n\
             together: users/=keys\n"
        );
        let place = |directory: &'static str| Location {
            partition: 2,
            rule: "=1".to_owned(),
            directory: directory.into(),
            range: None,
        };
        let located = LocateResponse { locations: vec![place("a/"), place("")] };
        assert_eq!(
            show(&["a/1".into(), "b".into()], &located),
            "a/1: partition 2, with all of a/, by rule =1\nb: partition 2, by itself, by rule =1\n"
        );
    }
}

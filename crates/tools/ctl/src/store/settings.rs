//! Reads the limits and the partitioning of a [`Store`], and describes them for `migrate` and `verify`.
//!
//! Invariant: a description is safe to print, although settings come from a server or from an archive.

use std::collections::BTreeSet;

use api::sinew::v1::limit::Subject;
use api::sinew::v1::{AutoSettings, Limit, ListLimitsRequest, ListNodesRequest, ListPartitionsRequest};
use archive::{Partitions, SavedLimit, Settings, time};
use tonic::Code;

use super::{Error, Link, Store};
use crate::quote::{counted, printable, quoted};

impl Store {
    /// The settings, with every change that completed before the call. `None` for etcd and for a source before release
    /// 0.4.
    pub(crate) async fn settings(&self) -> Result<Option<Settings>, Error> {
        let read = self.with_link(async |link| {
            // A member lists what it has applied.
            self.revision_at(link).await?;
            read(link).await
        });
        match read.await {
            Err(error) if error.code() == Some(Code::Unimplemented) => Ok(None),
            settings => settings.map(Some),
        }
    }
}

/// Whether the source's `partition auto` is meant for the target too.
///
/// A restore with `--partitions` turns it on or off, and no cluster records that this was the operator's choice. It is
/// assumed to be if only the target has it on, or if the target has it off and has other partitions than the source.
pub(crate) fn shares_auto(source: &Settings, target: &Settings) -> bool {
    match (source.auto, target.auto) {
        (Some(_), Some(_)) | (None, None) => true,
        (Some(_), None) => source.partitions == target.partitions,
        (None, Some(_)) => false,
    }
}

/// Describes how the partitioning of two clusters differs, apart from what `migrate` copies. `places` locate the source
/// and the target, as in "there" and "here".
pub(crate) fn partitioning_differences(source: &Settings, target: &Settings, places: [&str; 2]) -> Vec<String> {
    let contrast = |describe: fn(&Settings) -> String| {
        format!("{} {}, {} {}", describe(target), places[1], describe(source), places[0])
    };
    let mut lines = Vec::new();
    if source.partitions != target.partitions {
        let (one, other) = (describe_partitions(&source.partitions), describe_partitions(&target.partitions));
        lines.push(match one == other {
            true => "the partitions have different bounds".to_owned(),
            false => format!("the partitions differ ({})", contrast(|it| describe_partitions(&it.partitions))),
        });
    }
    if !shares_auto(source, target) {
        lines.push(format!("`partition auto` differs ({})", contrast(|it| auto_flags(it.auto))));
    }
    lines
}

/// The flags of `sinew limit set` that create this limit.
pub(crate) fn limit_flags(limit: &Limit) -> String {
    let subject = limit.subject.iter().map(|subject| match subject {
        Subject::Prefix(prefix) => format!("--prefix {}", quoted(prefix)),
        Subject::User(user) => format!("--client-user {}", quoted(user.as_bytes())),
        Subject::Address(range) => format!("--client-address {range}"),
    });
    let bounds = limit.bounds.iter().map(|bound| format!("--{} {}", bound.resource, bound.max));
    let observe = limit.observe.then(|| "--observe".to_owned());
    let duration = (limit.duration_ms > 0).then(|| format!("--for {}s", limit.duration_ms.div_ceil(1000)));
    printable(&subject.chain(bounds).chain(observe).chain(duration).collect::<Vec<_>>().join(" "))
}

/// The flags of `sinew partition auto` that lead to these settings.
pub(crate) fn auto_flags(auto: Option<AutoSettings>) -> String {
    let Some(auto) = auto else { return "--off".to_owned() };
    format!(
        "--split-bytes {} --split-rate {} --spread-bytes {} --merge-after {}s",
        auto.split_bytes(),
        auto.split_rate(),
        auto.spread_bytes(),
        auto.merge_after_ms() as f64 / 1000.0
    )
}

fn describe_partitions(partitions: &Partitions) -> String {
    let count = counted(partitions.count, if partitions.bounds.is_empty() { "partition" } else { "range" });
    match partitions.rules.is_empty() {
        true => count,
        false => format!("{count} with the rules [{}]", printable(&partitions.rules.join(", "))),
    }
}

async fn read(link: &Link) -> Result<Settings, Error> {
    // The member computes the remaining durations before it waits for the usage of other members.
    let now_ms = time::now_ms();
    let (limits, nodes, listed) = tokio::try_join!(
        link.call(ListLimitsRequest {}),
        link.call(ListNodesRequest {}),
        link.call(ListPartitionsRequest {})
    )?;
    let (count, mut rules) = (listed.partitions.len() as u64, listed.rules);
    rules.sort();
    let starts = listed.partitions.into_iter().filter_map(|partition| Some(partition.range?.start));
    let bounds: BTreeSet<_> = starts.filter(|start| !start.is_empty()).collect();
    Ok(Settings {
        limits: limits.limits.into_iter().filter_map(|status| Some(SavedLimit::new(status.limit?, now_ms))).collect(),
        auto: nodes.settings.and_then(|settings| settings.auto),
        partitions: Partitions { count, bounds: bounds.into_iter().collect(), rules },
    })
}

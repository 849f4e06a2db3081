//! The progress of a growth, as `status`, `node list` and the commands that wait for it show it.

use api::sinew::v1::PartitionGrowth;
use connect::assessment::growth_failure;
use serde_json::{Value, json};

use crate::print::bytes;
use crate::quote::printable;

/// The finished part of the growth. Each split counts alike, because the sizes of finished ones are not kept.
pub(super) fn fraction(growth: &PartitionGrowth) -> f64 {
    let copied = growth.bytes_done as f64 / growth.bytes_done.saturating_add(growth.bytes_left).max(1) as f64;
    (f64::from(growth.splits_done) + copied) / f64::from(splits(growth).max(1))
}

/// What the growth is doing; `None` if it has stopped.
pub(super) fn progress(growth: &PartitionGrowth) -> Option<String> {
    let PartitionGrowth { goal, source, merged_with, .. } = growth;
    if *merged_with != 0 {
        let copied =
            format!("{} of {}", bytes(growth.bytes_done), bytes(growth.bytes_done.saturating_add(growth.bytes_left)));
        return (!growth.stopped).then(|| format!("merging partitions {source} and {merged_with}: {copied}"));
    }
    let step = match (growth.running, growth.bytes_done.saturating_add(growth.bytes_left)) {
        (false, _) => format!("partition {source} is next"),
        (true, 0) => format!("copying partition {source}"),
        (true, total) => format!("copying partition {source}, {} of {}", bytes(growth.bytes_done), bytes(total)),
    };
    let line = format!("growing to {goal} partitions: {step}, {} of {} splits", growth.splits_done, splits(growth));
    (!growth.stopped).then_some(line)
}

/// Like [`progress`], in a few words.
pub(super) fn outline(growth: &PartitionGrowth) -> Option<String> {
    let change = match growth.merged_with {
        0 => format!("splitting into {} partitions", growth.goal),
        other => format!("merging partitions {} and {other}", growth.source),
    };
    (!growth.stopped).then(|| format!("{change}, {:.0} %", 100.0 * fraction(growth)))
}

/// Why the last attempt has failed, and what to do if the growth has stopped.
pub(crate) fn failure(growth: &PartitionGrowth) -> Option<String> {
    (growth.failures > 0).then(|| printable(&growth_failure(growth)))
}

pub(crate) fn json(growth: &PartitionGrowth) -> Value {
    let mut json = json!({
        "to": growth.goal,
        "splits_done": growth.splits_done,
        "splits_left": growth.splits_left,
        "partition": growth.source,
        "running": growth.running,
        "copied_bytes": growth.bytes_done,
        "remaining_bytes": growth.bytes_left,
        "failures": growth.failures,
        "last_error": (!growth.last_error.is_empty()).then_some(&growth.last_error),
        "stopped": growth.stopped,
    });
    if growth.merged_with != 0 {
        json["merged_with"] = json!(growth.merged_with);
    }
    json
}

const fn splits(growth: &PartitionGrowth) -> u32 {
    growth.splits_done.saturating_add(growth.splits_left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_growth_shows_its_progress_until_it_stops() {
        let mut growth = PartitionGrowth {
            goal: 8,
            splits_done: 1,
            splits_left: 3,
            source: 2,
            running: true,
            bytes_done: 10_000,
            bytes_left: 10_000,
            ..PartitionGrowth::default()
        };
        let expected = "growing to 8 partitions: copying partition 2, 10 kB of 20 kB, 1 of 4 splits";
        assert_eq!((progress(&growth).as_deref(), failure(&growth)), (Some(expected), None));
        assert!((fraction(&growth) - 0.375).abs() < 1e-9);
        (growth.stopped, growth.failures, growth.last_error) = (true, 3, "no progress".to_owned());
        assert_eq!(progress(&growth), None);
        assert!(failure(&growth).is_some_and(|line| line.contains("partition 2: no progress; repeat its command")));
    }
}

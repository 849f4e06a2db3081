//! Warns before splits and merges use up the partition numbers, which are never reused.
//!
//! Invariant: each split or merge gives its results the highest numbers, so the live partitions show how many are used.

use api::sinew::v1::ListNodesResponse;

use crate::output::grouped;

/// `placement::topology::tree` permits no merge once this number is taken.
const MERGES_END: u32 = (1 << 15) - 1;
/// A quarter: under a steady load, the remaining numbers last three times as long as these did.
const WARNING_FROM: u32 = 1 << 13;

/// The numbers that are used, if that needs attention. Without automatic splits, only an operator uses more.
pub(super) fn running_out(placement: &ListNodesResponse) -> Option<u32> {
    let used = placement.partitions.iter().map(|partition| partition.number).max()?;
    let is_automatic = placement.settings.as_ref().is_some_and(|settings| settings.auto.is_some());
    let threshold = if is_automatic { WARNING_FROM } else { MERGES_END };
    (used >= threshold).then_some(used)
}

pub(super) fn describe(used: u32) -> String {
    let consequence = match MERGES_END.saturating_sub(used) {
        0 => String::from("merging has stopped"),
        left => format!("merging stops after {} more", grouped(left.into())),
    };
    format!("{} partition numbers are used, and {consequence}", grouped(used.into()))
}

#[cfg(test)]
mod tests {
    use api::sinew::v1::{AutoSettings, PartitionPlacement, PlacementSettings};

    use super::*;

    fn check(highest: u32, is_automatic: bool) -> Option<String> {
        let placement = ListNodesResponse {
            settings: Some(PlacementSettings { auto: is_automatic.then(AutoSettings::default), ..Default::default() }),
            partitions: [1, highest].map(|number| PartitionPlacement { number, ..Default::default() }).to_vec(),
            ..Default::default()
        };
        running_out(&placement).map(describe)
    }

    #[test]
    fn automatic_partitions_warn_when_a_quarter_of_the_numbers_is_used() {
        assert_eq!(check(8_191, true), None);
        let warning = "8,192 partition numbers are used, and merging stops after 24,575 more";
        assert_eq!(check(8_192, true).as_deref(), Some(warning));
        assert_eq!(check(32_766, false), None);
        assert!(check(32_767, false).is_some_and(|text| text.ends_with("merging has stopped")));
    }
}

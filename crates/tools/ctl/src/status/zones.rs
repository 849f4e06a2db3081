//! Presents which zones the cluster can lose.
//!
//! Invariant: the report of a cluster without zones does not mention them.

use std::collections::BTreeMap;

use connect::assessment::ZoneLoss;
use serde_json::{Value, json};

use crate::quote::printable;

/// One line that names every zone, the worst first.
pub(super) fn line(losses: &BTreeMap<&str, ZoneLoss>) -> Option<String> {
    let mut zones = BTreeMap::<ZoneLoss, Vec<&str>>::new();
    for (zone, loss) in losses {
        zones.entry(*loss).or_default().push(zone);
    }
    let describe = |(loss, zones): (ZoneLoss, Vec<&str>)| {
        let verdict = match loss {
            ZoneLoss::Outage => "cannot lose",
            ZoneLoss::Unknown => "may be unable to lose",
            ZoneLoss::Tolerated => "can lose",
        };
        format!("{verdict} {}", printable(&zones.join(" or ")))
    };
    let parts: Vec<String> = zones.into_iter().map(describe).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// The value of `zones` in JSON.
pub(super) fn to_json(losses: &BTreeMap<&str, ZoneLoss>) -> Option<String> {
    let zones = losses.iter().map(|(zone, loss)| {
        let can_lose = match loss {
            ZoneLoss::Outage => Some(false),
            ZoneLoss::Unknown => None,
            ZoneLoss::Tolerated => Some(true),
        };
        json!({ "name": zone, "can_lose": can_lose })
    });
    (!losses.is_empty()).then(|| zones.collect::<Value>().to_string())
}

//! The metrics of rate limits and quotas. Their only variable label is the name of a limit, and never a client.

use std::collections::BTreeMap;

use api::sinew::v1::{LimitBound, LimitStatus};

use crate::metrics::{Names, header, line};

/// The limits that have the same labels.
#[derive(Default)]
struct Series<'a> {
    /// The fullest bound of each resource. A sum would hide a small quota that is full behind a large one.
    bounds: BTreeMap<&'a str, &'a LimitBound>,
    delayed: u64,
    refused: u64,
}

/// Writes the metrics, if there are limits.
pub(super) fn render(out: &mut String, statuses: &[LimitStatus], names: Names) {
    if statuses.is_empty() {
        return;
    }
    let all = by_labels(statuses, names);
    let mut gauge = |name: &str, help: &str, value: fn(&LimitBound) -> f64| {
        header(out, name, "gauge", help);
        for (labels, series) in &all {
            for (resource, bound) in &series.bounds {
                line(out, format_args!("{name}{{{labels},resource=\"{resource}\"}} {}", value(bound)));
            }
        }
    };
    gauge("sinew_limit_max", "The bound of a limit.", |bound| bound.max as f64);
    gauge("sinew_limit_used", "Usage of a quota in the cluster, or of a rate on this member.", |bound| bound.used);
    let mut counter = |name: &str, help: &str, value: fn(&Series<'_>) -> u64| {
        header(out, name, "counter", help);
        for (labels, series) in &all {
            line(out, format_args!("{name}{{{labels}}} {}", value(series)));
        }
    };
    counter("sinew_limit_delayed_total", "Requests and messages that a limit has delayed.", |series| series.delayed);
    counter("sinew_limit_refused_total", "Requests that a limit has refused.", |series| series.refused);
}

fn by_labels(statuses: &[LimitStatus], names: Names) -> BTreeMap<String, Series<'_>> {
    let mut all = BTreeMap::<String, Series<'_>>::new();
    for status in statuses {
        let Some(limit) = &status.limit else { continue };
        let mode = if limit.observe { "observe" } else { "enforce" };
        let labels = match names {
            Names::Shown => format!("limit=\"{}\",mode=\"{mode}\"", limit.name),
            Names::Hidden => format!("mode=\"{mode}\""),
        };
        let series = all.entry(labels).or_default();
        series.delayed += status.delayed;
        series.refused += status.refused;
        for bound in &limit.bounds {
            let fullest = series.bounds.entry(&bound.resource).or_insert(bound);
            if used_fraction(bound) > used_fraction(fullest) {
                *fullest = bound;
            }
        }
    }
    all
}

fn used_fraction(bound: &LimitBound) -> f64 {
    bound.used / bound.max.max(1) as f64
}

#[cfg(test)]
mod tests {
    use api::sinew::v1::Limit;

    use super::*;

    fn quota(name: &str, used: f64, max: u64, observe: bool) -> LimitStatus {
        let bounds = vec![LimitBound { resource: "keys".to_owned(), used, max }];
        let limit = Some(Limit { name: name.to_owned(), bounds, observe, ..Limit::default() });
        LimitStatus { limit, delayed: 1, refused: 2, ..LimitStatus::default() }
    }

    #[test]
    fn hidden_limits_report_the_fullest_bound_and_all_refusals() {
        let statuses = [
            quota("large", 500.0, 1000, false),
            quota("small", 9.0, 10, false),
            quota("unused", 0.0, 5, false),
            quota("trial", 7.0, 1, true),
        ];
        let mut out = String::new();
        render(&mut out, &statuses, Names::Hidden);
        let expected = [
            r#"sinew_limit_max{mode="enforce",resource="keys"} 10"#,
            r#"sinew_limit_max{mode="observe",resource="keys"} 1"#,
            r#"sinew_limit_used{mode="enforce",resource="keys"} 9"#,
            r#"sinew_limit_used{mode="observe",resource="keys"} 7"#,
            r#"sinew_limit_delayed_total{mode="enforce"} 3"#,
            r#"sinew_limit_delayed_total{mode="observe"} 1"#,
            r#"sinew_limit_refused_total{mode="enforce"} 6"#,
            r#"sinew_limit_refused_total{mode="observe"} 2"#,
        ];
        assert_eq!(Vec::from_iter(out.lines().filter(|line| !line.starts_with('#'))), expected);
    }
}

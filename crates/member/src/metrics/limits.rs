//! The metrics of rate limits and quotas. Their only variable label is the name of a limit, and never a client.

use api::sinew::v1::{LimitBound, LimitStatus};

use crate::metrics::{header, line};

/// Writes the metrics, if there are limits.
pub(super) fn render(out: &mut String, statuses: &[LimitStatus]) {
    if statuses.is_empty() {
        return;
    }
    let labelled = || {
        statuses.iter().filter_map(|status| {
            let limit = status.limit.as_ref()?;
            let mode = if limit.observe { "observe" } else { "enforce" };
            Some((format!("limit=\"{}\",mode=\"{mode}\"", limit.name), status, &limit.bounds))
        })
    };
    let mut gauge = |name: &str, help: &str, value: fn(&LimitBound) -> f64| {
        header(out, name, "gauge", help);
        for (labels, _, bounds) in labelled() {
            for bound in bounds {
                line(out, format_args!("{name}{{{labels},resource=\"{}\"}} {}", bound.resource, value(bound)));
            }
        }
    };
    gauge("sinew_limit_max", "The bound of a limit.", |bound| bound.max as f64);
    gauge("sinew_limit_used", "Usage of a quota in the cluster, or of a rate on this member.", |bound| bound.used);
    let mut counter = |name: &str, help: &str, value: fn(&LimitStatus) -> u64| {
        header(out, name, "counter", help);
        labelled().for_each(|(labels, status, _)| line(out, format_args!("{name}{{{labels}}} {}", value(status))));
    };
    counter("sinew_limit_delayed_total", "Requests and messages that a limit has delayed.", |status| status.delayed);
    counter("sinew_limit_refused_total", "Requests that a limit has refused.", |status| status.refused);
}

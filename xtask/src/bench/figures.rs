//! Medians, and the numbers in reports.

use serde_json::Value;

/// Sorts the values, of which there must be at least one, and returns their median.
pub(super) fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

/// The number at this JSON pointer.
pub(super) fn number(report: &Value, path: &str) -> Result<f64, String> {
    report.pointer(path).and_then(Value::as_f64).ok_or_else(|| format!("no {path} in {report}"))
}

//! The figures of one side of a comparison, and their medians over rounds.

use serde_json::{Value, json};

use super::work::Work;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Figures {
    pub(super) ops_per_second: f64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    /// The CPU time of all members per operation.
    pub(super) cpu_us: f64,
    /// The resident memory of all members.
    pub(super) memory_mib: f64,
    /// The number of failed operations.
    pub(super) failed: u64,
    /// It is not measured for etcd.
    pub(super) work: Option<Work>,
}

impl Figures {
    /// The median of each figure, and the sum of the failures. The work is that of the round with the median CPU
    /// time, so that its parts belong together. There must be at least one round.
    pub(super) fn median(rounds: &[Self]) -> Self {
        let mut rounds = rounds.to_vec();
        rounds.sort_by(|a, b| a.cpu_us.total_cmp(&b.cpu_us));
        let median = |figure: fn(&Self) -> f64| median(&mut rounds.iter().map(figure).collect::<Vec<_>>());
        Self {
            ops_per_second: median(|round| round.ops_per_second),
            p50_ms: median(|round| round.p50_ms),
            p99_ms: median(|round| round.p99_ms),
            cpu_us: median(|round| round.cpu_us),
            memory_mib: median(|round| round.memory_mib),
            failed: rounds.iter().map(|round| round.failed).sum(),
            work: rounds[rounds.len() / 2].work,
        }
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "ops_per_second": rounded(self.ops_per_second),
            "p50_ms": rounded(self.p50_ms),
            "p99_ms": rounded(self.p99_ms),
            "server_cpu_us_per_op": rounded(self.cpu_us),
            "server_memory_mib": rounded(self.memory_mib),
            "failed": self.failed,
            "work_per_op": self.work.as_ref().map(Work::json),
        })
    }
}

/// Rounds a figure for the results file.
pub(super) fn rounded(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

/// Sorts the values, of which there must be at least one, and returns their median.
pub(super) fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

/// The number at this JSON pointer.
pub(super) fn number(report: &Value, path: &str) -> Result<f64, String> {
    report.pointer(path).and_then(Value::as_f64).ok_or_else(|| format!("no {path} in {report}"))
}

#[cfg(test)]
mod tests {
    use super::Figures;

    #[test]
    fn each_figure_has_its_own_median_and_no_failure_is_lost() {
        let round = |ops_per_second, cpu_us, failed| Figures {
            ops_per_second,
            cpu_us,
            failed,
            p50_ms: 1.0,
            p99_ms: 2.0,
            memory_mib: 3.0,
            work: None,
        };
        let rounds = [round(30.0, 5.0, 2), round(10.0, 4.0, 0), round(14.0, 9.0, 0)];
        assert_eq!(Figures::median(&rounds), round(14.0, 5.0, 2));
        assert_eq!(Figures::median(&rounds[..2]), round(20.0, 4.5, 2));
    }
}

//! The metrics of queues. `job_service` counts their tasks periodically on the leader, and their runs on the members
//! that serve the workers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1::QueueBacklog;
use parking_lot::Mutex;

use crate::metrics::{Names, header, line};

/// The most queues that have series.
pub const QUEUES_MAX: usize = 256;
/// The upper bounds of the durations of runs, in milliseconds.
const BOUNDS_MS: [u64; 13] = [5, 20, 50, 100, 250, 500, 1000, 2500, 10_000, 30_000, 120_000, 900_000, 3_600_000];

/// Returns a number from a backlog, if it is known.
type Gauge = fn(&QueueBacklog) -> Option<u64>;

const STATES: [(&str, Gauge); 4] = [
    ("ready", |backlog| Some(backlog.ready)),
    ("delayed", |backlog| Some(backlog.delayed)),
    ("running", |backlog| Some(backlog.running)),
    ("failed", |backlog| Some(backlog.failed)),
];

/// What a member knows about queues. Their names must be valid, because they are not escaped.
#[derive(Debug, Default)]
pub struct Queues {
    /// At the last count.
    counted: Mutex<(Vec<QueueBacklog>, Clauses)>,
    runs: Mutex<BTreeMap<String, Runs>>,
}

/// What `sinew status` reports about queues. Every user sees it.
#[derive(Debug, Clone, Default)]
pub struct Clauses {
    /// About those whose tasks fail, or empty.
    pub failing: String,
    /// About those whose ready tasks have no worker, or empty.
    pub unserved: String,
}

/// Counts the runs of one queue. Clones share the counts.
#[derive(Debug, Clone, Default)]
pub struct Runs(Arc<Mutex<RunCounts>>);

#[derive(Debug, Default)]
struct RunCounts {
    by_outcome: BTreeMap<&'static str, u64>,
    by_duration: [u64; BOUNDS_MS.len() + 1],
    total_ms: u64,
}

impl Runs {
    /// Counts a run that has ended.
    pub fn observe(&self, outcome: &'static str, duration_ms: u64) {
        let mut counts = self.0.lock();
        *counts.by_outcome.entry(outcome).or_default() += 1;
        counts.by_duration[BOUNDS_MS.partition_point(|bound| *bound < duration_ms)] += 1;
        counts.total_ms = counts.total_ms.saturating_add(duration_ms);
    }
}

impl RunCounts {
    fn add(&mut self, other: &Self) {
        for (outcome, count) in &other.by_outcome {
            *self.by_outcome.entry(outcome).or_default() += count;
        }
        for (sum, count) in self.by_duration.iter_mut().zip(other.by_duration) {
            *sum += count;
        }
        self.total_ms = self.total_ms.saturating_add(other.total_ms);
    }
}

impl Queues {
    /// Replaces the result of the last count.
    pub fn set(&self, backlogs: Vec<QueueBacklog>, clauses: Clauses) {
        *self.counted.lock() = (backlogs, clauses);
    }

    /// The counts of a queue's runs. All `outcomes` begin at 0, so that the first run with each shows as an increase.
    pub fn runs(&self, queue: &str, outcomes: &[&'static str]) -> Runs {
        let mut all = self.runs.lock();
        if all.len() >= QUEUES_MAX {
            all.retain(|name, runs| name == queue || Arc::strong_count(&runs.0) > 1);
        }
        let runs = all.get(queue).cloned().unwrap_or_default();
        for outcome in outcomes {
            runs.0.lock().by_outcome.entry(outcome).or_default();
        }
        if all.len() < QUEUES_MAX {
            all.insert(queue.to_owned(), runs.clone());
        }
        runs
    }

    pub(crate) fn clauses(&self) -> Clauses {
        self.counted.lock().1.clone()
    }

    pub(super) fn write_backlogs(&self, out: &mut String, names: Names) {
        let (backlogs, _) = &*self.counted.lock();
        if backlogs.is_empty() {
            return;
        }
        let mut series: BTreeMap<String, Vec<&QueueBacklog>> = BTreeMap::new();
        for backlog in backlogs {
            series.entry(label(&backlog.queue, names)).or_default().push(backlog);
        }
        let sum = |of: &[&QueueBacklog], gauge: Gauge| of.iter().filter_map(|it| gauge(it)).reduce(u64::saturating_add);
        let name = "sinew_queue_tasks";
        header(out, name, "gauge", "Tasks of a queue that are ready, delayed, running or failed.");
        for (queue, of) in &series {
            for (state, gauge) in STATES {
                sample(out, name, [queue, &format!("state=\"{state}\"")], sum(of, gauge).unwrap_or(0));
            }
        }
        let others: [(&str, &str, Gauge); 2] = [
            ("sinew_queue_retrying_tasks", "Delayed tasks of a queue that have used up an attempt.", |it| {
                Some(it.retrying)
            }),
            ("sinew_queue_workers", "Workers that are connected to a queue.", |it| it.workers),
        ];
        for (name, help, gauge) in others {
            header(out, name, "gauge", help);
            for (queue, of) in &series {
                if let Some(value) = sum(of, gauge) {
                    sample(out, name, [queue, ""], value);
                }
            }
        }
        let name = "sinew_queue_oldest_age_seconds";
        header(out, name, "gauge", "For how long the oldest ready task of a queue has been due, or 0.");
        for (queue, of) in &series {
            sample(out, name, [queue, ""], seconds(of.iter().map(|it| it.oldest_age_ms).max().unwrap_or(0)));
        }
    }

    pub(super) fn write_runs(&self, out: &mut String, names: Names) {
        let mut series: BTreeMap<String, RunCounts> = BTreeMap::new();
        for (queue, runs) in &*self.runs.lock() {
            series.entry(label(queue, names)).or_default().add(&runs.0.lock());
        }
        if series.is_empty() {
            return;
        }
        let name = "sinew_queue_runs_total";
        header(out, name, "counter", "Runs of a queue's tasks that have ended through this member.");
        for (queue, counts) in &series {
            for (outcome, count) in &counts.by_outcome {
                sample(out, name, [queue, &format!("outcome=\"{outcome}\"")], count);
            }
        }
        let name = "sinew_queue_run_duration_seconds";
        header(out, name, "histogram", "Time from the claim of a task until the end of its run is stored.");
        for (queue, counts) in &series {
            let bounds = BOUNDS_MS.iter().map(|bound| seconds(*bound).to_string()).chain(["+Inf".to_owned()]);
            let mut total = 0;
            for (bound, count) in bounds.zip(counts.by_duration) {
                total += count;
                sample(out, &format!("{name}_bucket"), [queue, &format!("le=\"{bound}\"")], total);
            }
            sample(out, &format!("{name}_sum"), [queue, ""], seconds(counts.total_ms));
            sample(out, &format!("{name}_count"), [queue, ""], total);
        }
    }
}

/// The label of a queue. Without it, all queues share one series.
fn label(queue: &str, names: Names) -> String {
    match names {
        Names::Shown => format!("queue=\"{queue}\""),
        Names::Hidden => String::new(),
    }
}

/// Writes a value with those of its labels that are not empty.
fn sample(out: &mut String, name: &str, labels: [&str; 2], value: impl std::fmt::Display) {
    match labels {
        ["", ""] => line(out, format_args!("{name} {value}")),
        [only, ""] | ["", only] => line(out, format_args!("{name}{{{only}}} {value}")),
        [first, second] => line(out, format_args!("{name}{{{first},{second}}} {value}")),
    }
}

fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_queues_report_all_tasks_and_the_oldest_age() {
        let backlog = |ready, oldest_age_ms| QueueBacklog { ready, failed: 1, oldest_age_ms, ..Default::default() };
        let queues = Queues::default();
        queues.set(vec![backlog(2, 1500), backlog(3, 500)], Clauses::default());
        let mut out = String::new();
        queues.write_backlogs(&mut out, Names::Hidden);
        queues.write_runs(&mut out, Names::Hidden);
        let expected = [
            r#"sinew_queue_tasks{state="ready"} 5"#,
            r#"sinew_queue_tasks{state="delayed"} 0"#,
            r#"sinew_queue_tasks{state="running"} 0"#,
            r#"sinew_queue_tasks{state="failed"} 2"#,
            "sinew_queue_retrying_tasks 0",
            "sinew_queue_oldest_age_seconds 1.5",
        ];
        assert_eq!(Vec::from_iter(out.lines().filter(|line| !line.starts_with('#'))), expected);
    }
}

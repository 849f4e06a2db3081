//! The metrics of queues, which `job_service` counts periodically on the leader.

use api::sinew::v1::QueueBacklog;
use parking_lot::Mutex;

use crate::metrics::{Names, header, line};

/// Returns the number of tasks in one state.
type TaskCount = fn(&QueueBacklog) -> u64;

const STATES: [(&str, TaskCount); 4] = [
    ("ready", |backlog| backlog.ready),
    ("delayed", |backlog| backlog.delayed),
    ("running", |backlog| backlog.running),
    ("failed", |backlog| backlog.failed),
];

/// The backlogs at the last count.
#[derive(Debug, Default)]
pub struct Queues(Mutex<Vec<QueueBacklog>>);

impl Queues {
    /// Replaces all series. The names of the queues must be valid, because they are not escaped.
    pub fn set(&self, backlogs: Vec<QueueBacklog>) {
        *self.0.lock() = backlogs;
    }

    pub(super) fn write(&self, out: &mut String, names: Names) {
        let backlogs = self.0.lock();
        if backlogs.is_empty() {
            return;
        }
        let name = "sinew_queue_tasks";
        header(out, name, "gauge", "Tasks of a queue that are ready, delayed, running or failed.");
        match names {
            Names::Shown => {
                for backlog in backlogs.iter() {
                    for (state, tasks) in STATES {
                        let queue = &backlog.queue;
                        line(out, format_args!("{name}{{queue=\"{queue}\",state=\"{state}\"}} {}", tasks(backlog)));
                    }
                }
            }
            Names::Hidden => {
                for (state, tasks) in STATES {
                    let total = backlogs.iter().map(tasks).fold(0, u64::saturating_add);
                    line(out, format_args!("{name}{{state=\"{state}\"}} {total}"));
                }
            }
        }
        let name = "sinew_queue_oldest_age_seconds";
        header(out, name, "gauge", "For how long the oldest ready task of a queue has been due, or 0.");
        let age = |backlog: &QueueBacklog| backlog.oldest_age_ms as f64 / 1000.0;
        match names {
            Names::Shown => {
                for backlog in backlogs.iter() {
                    line(out, format_args!("{name}{{queue=\"{}\"}} {}", backlog.queue, age(backlog)));
                }
            }
            Names::Hidden => line(out, format_args!("{name} {}", backlogs.iter().map(age).fold(0.0, f64::max))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_queues_report_all_tasks_and_the_oldest_age() {
        let backlog = |ready, oldest_age_ms| QueueBacklog { ready, failed: 1, oldest_age_ms, ..Default::default() };
        let queues = Queues::default();
        queues.set(vec![backlog(2, 1500), backlog(3, 500)]);
        let mut out = String::new();
        queues.write(&mut out, Names::Hidden);
        let expected = [
            r#"sinew_queue_tasks{state="ready"} 5"#,
            r#"sinew_queue_tasks{state="delayed"} 0"#,
            r#"sinew_queue_tasks{state="running"} 0"#,
            r#"sinew_queue_tasks{state="failed"} 2"#,
            "sinew_queue_oldest_age_seconds 1.5",
        ];
        assert_eq!(Vec::from_iter(out.lines().filter(|line| !line.starts_with('#'))), expected);
    }
}

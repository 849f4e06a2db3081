//! The metrics of queues, which `api_server::jobs` counts periodically on the leader.

use api::sinew::v1::QueueBacklog;
use parking_lot::Mutex;

use crate::metrics::{header, line};

/// The backlogs at the last count.
#[derive(Debug, Default)]
pub struct Queues(Mutex<Vec<QueueBacklog>>);

impl Queues {
    /// Replaces all series. The names of the queues must be valid, because they are not escaped.
    pub fn set(&self, backlogs: Vec<QueueBacklog>) {
        *self.0.lock() = backlogs;
    }

    pub(super) fn write(&self, out: &mut String) {
        let backlogs = self.0.lock();
        if backlogs.is_empty() {
            return;
        }
        let name = "sinew_queue_tasks";
        header(out, name, "gauge", "Tasks of a queue that are ready, delayed, running or failed.");
        for QueueBacklog { queue, ready, delayed, running, failed, .. } in backlogs.iter() {
            for (state, tasks) in [("ready", ready), ("delayed", delayed), ("running", running), ("failed", failed)] {
                line(out, format_args!("{name}{{queue=\"{queue}\",state=\"{state}\"}} {tasks}"));
            }
        }
        let name = "sinew_queue_oldest_age_seconds";
        header(out, name, "gauge", "For how long the oldest ready task of a queue has been due, or 0.");
        for QueueBacklog { queue, oldest_age_ms, .. } in backlogs.iter() {
            line(out, format_args!("{name}{{queue=\"{queue}\"}} {}", *oldest_age_ms as f64 / 1000.0));
        }
    }
}

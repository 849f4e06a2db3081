//! The jobs that the reaper need not scan, because none of their tasks has run since it last found nothing to do.
//!
//! Invariant: the running tasks and the dependencies of a job are watched from before the scan that finds it idle.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use base::Revision;
use jobs::JobRecord;
use jobs::keys::{self, Group};
use jobs::reaper::{self, Jobs};
use member::shared::key_waits::{On, Wait};

use crate::client::Client;

/// The most lanes and dependencies that are watched. Locks share the member's limit on waits. Further jobs are scanned
/// in every round.
const WAITS_MAX: usize = 16_384;
/// Each round scans one job that has been idle for this long, because a lost partition can delay reports of changes.
const RESCAN_AFTER: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct IdleJobs {
    watched: BTreeMap<String, Watched>,
    waits: usize,
}

struct Watched {
    /// The revision of the job's definition.
    changed: Revision,
    waits: Vec<Wait>,
    idle_since: Option<Instant>,
}

impl IdleJobs {
    /// Forgets the jobs whose definitions have changed, and chooses the one to scan again.
    pub(crate) fn begin_round(&mut self, jobs: &Jobs) {
        self.watched.retain(|name, watched| jobs.get(name).is_some_and(|record| record.changed == watched.changed));
        self.waits = self.watched.values().map(|watched| watched.waits.len()).sum();
        if let Some(oldest) = self.watched.values_mut().map(|it| &mut it.idle_since).filter(|it| it.is_some()).min() {
            oldest.take_if(|since| since.elapsed() >= RESCAN_AFTER);
        }
    }

    /// Whether a job is still idle. Starts to watch a new one.
    pub(crate) fn check(&mut self, client: &Client, record: &JobRecord) -> bool {
        if let Some(watched) = self.watched.get_mut(&record.name) {
            if watched.waits.iter().filter(|wait| wait.take_changed()).count() > 0 {
                watched.idle_since = None;
            }
            return watched.idle_since.is_some();
        }
        let lanes = record.lane_keys();
        let dependencies = reaper::dependencies(record);
        let mut triggers: Vec<_> = lanes.iter().map(|lane| On::Prefix(lane.group(Group::Running))).collect();
        if record.job.is_queue() {
            triggers.extend(lanes.iter().flat_map(|lane| [lane.shared_claims(), lane.replacement("")]).map(On::Prefix));
        }
        triggers.extend(dependencies.iter().map(|name| On::Key(keys::job(name))));
        let count = triggers.len();
        // A job that cannot be watched never counts as idle.
        if self.waits + count <= WAITS_MAX
            && let Ok(waits) = triggers.into_iter().map(|on| client.wait_for(on)).collect()
        {
            self.waits += count;
            self.watched.insert(record.name.clone(), Watched { changed: record.changed, waits, idle_since: None });
        }
        false
    }

    /// A scan has found neither a step to take nor a running task.
    pub(crate) fn on_idle(&mut self, record: &JobRecord) {
        if let Some(watched) = self.watched.get_mut(&record.name) {
            watched.idle_since = Some(Instant::now());
        }
    }
}

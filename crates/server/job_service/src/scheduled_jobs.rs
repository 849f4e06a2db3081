//! The scheduled jobs that need workers. A worker of a schedule connects again after each job, and must not cause a
//! read of all ended jobs each time.
//!
//! Invariant: the index is read as root, so it only suggests names. A worker reads each job with its own permissions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jobs::pool_set::POOLS_MAX;
use jobs::schedule;
use member::errors::Error;
use tokio::sync::Mutex;

use crate::client::Client;
use crate::definitions::{Follower, Update};

/// An unused index is dropped after this time, because following changes adds a little work to every write.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// Shared by the workers of one client thread.
#[derive(Clone)]
pub(crate) struct ScheduledJobs {
    root: Arc<Client>,
    index: Arc<Mutex<Option<Index>>>,
}

struct Index {
    follower: Follower,
    /// The schedule of each job.
    jobs: BTreeMap<String, String>,
    used_at: Instant,
}

impl ScheduledJobs {
    pub(crate) fn new(root: Client) -> Self {
        Self { root: Arc::new(root), index: Arc::default() }
    }

    /// The names of the schedule's jobs that need workers, the oldest first.
    pub(crate) async fn of(&self, name: &str) -> Result<Vec<String>, Error> {
        let shared = self.clone();
        let name = name.to_owned();
        // A worker that disconnects must not cancel the refresh, which would then have to read everything again.
        let found = tokio::spawn(async move { shared.find(&name).await }).await;
        found.map_err(|error| Error::unavailable(format!("cannot find the jobs of the schedule ({error}): retry")))?
    }

    async fn find(&self, name: &str) -> Result<Vec<String>, Error> {
        let mut index = self.index.lock().await;
        if index.is_none() {
            let follower = Follower::new(&self.root)?;
            *index = Some(Index { follower, jobs: BTreeMap::new(), used_at: Instant::now() });
            tokio::spawn(drop_when_idle(Arc::clone(&self.index)));
        }
        let Index { follower, jobs, used_at } = index.as_mut().expect("the index was just created");
        *used_at = Instant::now();
        follower.refresh(&self.root, &mut |update| apply(jobs, update)).await?;
        Ok(jobs.iter().filter(|(_, of)| *of == name).map(|(job, _)| job.clone()).take(POOLS_MAX).collect())
    }
}

fn apply(jobs: &mut BTreeMap<String, String>, update: Update) {
    match update {
        Update::Reset => jobs.clear(),
        Update::Job(name, found) => {
            jobs.remove(&name);
            // The reaper reports damaged definitions.
            if let Ok(Some(record)) = found
                && let Some(of) = &record.job.schedule
                && schedule::needs_workers(of, &record)
            {
                jobs.insert(name, of.clone());
            }
        }
        Update::Schedule(_) => {}
    }
}

async fn drop_when_idle(index: Arc<Mutex<Option<Index>>>) {
    while index.lock().await.take_if(|index| index.used_at.elapsed() >= IDLE_TIMEOUT).is_none() {
        tokio::time::sleep(IDLE_TIMEOUT / 4).await;
    }
}

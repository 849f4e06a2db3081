//! Assigns a job's tasks to lanes, and therefore to partitions.
//!
//! Invariant: each lane holds a contiguous range of task indexes that ends where the next lane starts. A change to the
//! job as a whole covers all its lanes in one transaction.

use std::ops::Range;

use crate::keys::{self, LaneKeys};
use crate::record::{JobRecord, Lane, Task};

/// Lanes of one job: one transaction ends them all, with four conditions for each.
pub const LANES_MAX: usize = 16;

/// Divides `tasks` tasks evenly among lanes.
#[must_use]
pub fn spread(job: &str, tasks: u32, lanes: usize) -> Vec<Lane> {
    let count = u32::try_from(lanes.clamp(1, LANES_MAX)).expect("small").min(tasks.max(1));
    let from = |at: u32| u32::try_from(u64::from(tasks) * u64::from(at) / u64::from(count)).expect("below the tasks");
    (0..count).map(|at| Lane { name: keys::lane_after(job, at), from: from(at) }).collect()
}

/// Colocates each task with its target. The targets start with `prefix` and are sorted. A key's directory extends to
/// its first `/`. If there are too many directories, or a key has none, all tasks go into one lane.
#[must_use]
pub fn beside(job: &str, prefix: &str, tasks: &[Task], lanes_max: usize) -> Vec<Lane> {
    if prefix.contains('/') {
        return vec![Lane { name: keys::lane_beside(prefix), from: 0 }];
    }
    let mut lanes: Vec<Lane> = Vec::new();
    for (task, from) in tasks.iter().zip(0..) {
        let directory = task.target.as_ref().and_then(|target| Some(&target[..=target.find('/')?]));
        let name = directory.map(keys::lane_beside).filter(|name| lane_is_short(name));
        match name {
            Some(name) if lanes.last().is_some_and(|last| last.name == name) => {}
            Some(name) if lanes.len() < lanes_max.min(LANES_MAX) => lanes.push(Lane { name, from }),
            _ => return spread(job, 0, 1),
        }
    }
    lanes
}

/// The lane name is part of every key of the job, so its length is bounded.
fn lane_is_short(name: &str) -> bool {
    name.len() <= keys::SHARED_KEY_BYTES_MAX
}

impl JobRecord {
    /// Each lane with its range of tasks.
    #[must_use]
    pub fn lanes(&self) -> Vec<(LaneKeys, Range<u32>)> {
        let job = &self.job;
        let starts = std::iter::once((&job.lane, 0)).chain(job.more_lanes.iter().map(|lane| (&lane.name, lane.from)));
        let ends = job.more_lanes.iter().map(|lane| lane.from).chain([job.tasks]);
        starts.zip(ends).map(|((lane, from), to)| (LaneKeys::new(&self.name, lane), from..to)).collect()
    }

    /// The keys of each lane.
    #[must_use]
    pub fn lane_keys(&self) -> Vec<LaneKeys> {
        self.lanes().into_iter().map(|(lane, _)| lane).collect()
    }

    /// The lane of a task.
    #[must_use]
    pub fn lane_of(&self, index: u32) -> LaneKeys {
        let lane = self.job.more_lanes.iter().rfind(|lane| lane.from <= index);
        LaneKeys::new(&self.name, lane.map_or(&self.job.lane, |lane| &lane.name))
    }

    /// The concurrency limit of one lane. The limits of all lanes add up to that of the job.
    #[must_use]
    pub fn limit_in(&self, lane: &LaneKeys) -> Option<u32> {
        let lanes = self.lane_keys();
        let count = u32::try_from(lanes.len()).expect("a few lanes");
        let at = lanes.iter().position(|other| other == lane).and_then(|at| u32::try_from(at).ok()).unwrap_or(0);
        self.job.rules.limit.map(|limit| limit / count + u32::from(at < limit % count))
    }
}

#[cfg(test)]
mod tests {
    use base::Revision;

    use super::*;
    use crate::record::{Job, Rules};

    fn record(lanes: Vec<Lane>, tasks: u32, limit: u32) -> JobRecord {
        let mut job = Job::new(lanes, Rules { limit: Some(limit), ..Rules::default() }, 0);
        job.tasks = tasks;
        JobRecord { name: "a".into(), job, changed: Revision(1), created: Revision(1) }
    }

    #[test]
    fn every_task_is_in_one_lane() {
        for (tasks, lanes) in [(0, 1), (1, 4), (5, 4), (1000, 16), (7, 1)] {
            let record = record(spread("a", tasks, lanes), tasks, 100);
            let mut next = 0;
            for (lane, range) in record.lanes() {
                assert_eq!(range.start, next);
                assert!(range.clone().all(|index| record.lane_of(index) == lane));
                next = range.end;
            }
            assert_eq!((next, record.lane_keys().len()), (tasks, lanes.min(tasks.max(1) as usize)));
        }
    }

    #[test]
    fn lanes_share_the_limit() {
        let record = record(spread("a", 100, 3), 100, 8);
        let limits: Vec<_> = record.lane_keys().iter().map(|lane| record.limit_in(lane).unwrap()).collect();
        assert_eq!(limits, [3, 3, 2]);
    }

    #[test]
    fn tasks_are_colocated_with_the_directories_of_their_targets() {
        let names = |prefix: &str, targets: &[&str]| {
            let task = |target: &&str| Task { target: Some((*target).to_owned()), ..Task::default() };
            let lanes = beside("a", prefix, &targets.iter().map(task).collect::<Vec<_>>(), 3);
            lanes.into_iter().map(|lane| (lane.name, lane.from)).collect::<Vec<_>>()
        };
        let lane = |name: &str, from| (name.to_owned(), from);
        assert_eq!(names("/m/", &["/m/1", "/m/2"]), [lane("@%2Fm%2F", 0)]);
        assert_eq!(names("m", &["m1/a", "m1/b", "m2/a"]), [lane("@m1%2F", 0), lane("@m2%2F", 2)]);
        let plain = [(keys::lane_of("a"), 0)];
        assert_eq!(names("m", &["m1/a", "m2"]), plain, "a key without a directory");
        assert_eq!(names("m", &["m1/", "m2/", "m3/", "m4/"]), plain, "too many");
    }
}

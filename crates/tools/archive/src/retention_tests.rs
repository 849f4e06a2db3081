//! A seeded property test of the [`Writer`] and the retention: two processes back up clusters that are restored,
//! reinstalled and upgraded, while they restart, clocks jump, the archive fills up and requests fail.
//!
//! The model knows the true time, the true history of each cluster and the operator's flags, and checks that:
//! - every state that was restorable stays so for the retention that the operator last set;
//! - only the cluster that began the archive, or that the operator has confirmed, deletes anything;
//! - once the faults end, the archive shrinks to its retention.

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::{IS_AVAILABLE, plant};
use base::{Defect, HistoryId, Prng};

use crate::catalog::segment_name;
use crate::retention::{DAY_MS, HOUR_MS};
use crate::{Adopt, Catalog, Clocks, End, Gap, Mark, Observation, Segment, SnapshotName, Stored, Witness, Writer};

const SEEDS: u64 = 100;
const STEPS: usize = 400;
const SNAPSHOT_INTERVAL_MS: u64 = 12 * HOUR_MS;
const YEAR_MS: u64 = 365 * DAY_MS;
/// `--retention 1m`, meant as a month.
const MISTYPED_MS: u64 = 60_000;

#[test]
fn every_restorable_state_stays_so_for_the_remembered_retention() {
    for seed in 0..SEEDS {
        assert_eq!(World::new(seed).run(), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_planted_defects_are_found() {
    let defects = [
        (Defect::ForgottenRetention, Violation::DeletedEarly),
        (Defect::UncheckedClock, Violation::DeletedEarly),
        (Defect::CompactionAsContinuity, Violation::DeletedByAnotherCluster),
    ];
    for (defect, violation) in defects.into_iter().filter(|_| IS_AVAILABLE) {
        plant(Some(defect));
        assert!((0..SEEDS).any(|seed| World::new(seed).run() == Err(violation)), "{defect:?}");
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Violation {
    DeletedEarly,
    DeletedByAnotherCluster,
    NeverDeleted,
}

/// All clusters have the same cluster ID. Their position in the list is their true history.
#[derive(Clone, Copy)]
struct Cluster {
    has_history_id: bool,
    revision: i64,
    compacted: i64,
}

struct Process {
    writer: Writer,
    cluster: usize,
    /// Whether the operator has confirmed this cluster, and the retention that was meant, until a segment is stored.
    is_confirmed: bool,
    retention_ms: Option<u64>,
}

/// The state at the end of a segment.
struct Restorable {
    chain: u64,
    sequence: u64,
    /// The time from which its retention counts, and the time of its segment.
    unix_ms: u64,
    recorded_ms: u64,
}

struct World {
    prng: Prng,
    now_ms: u64,
    /// The errors of the clocks of the two processes, and of the clusters.
    skews_ms: [i64; 3],
    clusters: Vec<Cluster>,
    processes: [Option<Process>; 2],
    end: End,
    is_full: bool,
    has_faults: bool,
    /// The cluster that wrote the last segment, and the one that may delete.
    last_writer: usize,
    owner: usize,
    retention_ms: u64,
    restorable: Vec<Restorable>,
    /// The true time of each snapshot.
    snapshot_times: BTreeMap<SnapshotName, u64>,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            prng: Prng::new(seed),
            now_ms: 50 * YEAR_MS,
            skews_ms: [0; 3],
            clusters: vec![Cluster { has_history_id: seed.is_multiple_of(2), revision: 1, compacted: 0 }],
            processes: [None, None],
            end: End { catalog: Catalog::default(), next: None, sequence: 1 },
            is_full: false,
            has_faults: false,
            last_writer: 0,
            owner: 0,
            retention_ms: 7 * DAY_MS,
            restorable: Vec::new(),
            snapshot_times: BTreeMap::new(),
        }
    }

    fn run(mut self) -> Result<(), Violation> {
        let retention_ms = self.pick(&[None, Some(15 * DAY_MS)]);
        self.start(0, 0, Adopt::No, retention_ms);
        self.step()?;
        self.has_faults = true;
        for _ in 0..STEPS {
            self.disturb();
            self.step()?;
        }
        (self.has_faults, self.is_full, self.skews_ms, self.processes) = (false, false, [0; 3], [None, None]);
        self.start(0, self.clusters.len() - 1, Adopt::Any, Some(3 * DAY_MS));
        let healed_ms = self.now_ms;
        while self.now_ms < healed_ms + 6 * DAY_MS {
            self.step()?;
        }
        // A shorter retention needs no write.
        self.is_full = true;
        self.start(0, self.clusters.len() - 1, Adopt::No, Some(DAY_MS));
        self.step()?;
        let oldest_ms = self.snapshot_times[self.end.catalog.snapshots.first().unwrap()];
        if self.now_ms - oldest_ms < 2 * DAY_MS { Ok(()) } else { Err(Violation::NeverDeleted) }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.prng.below(choices.len() as u64) as usize]
    }

    fn request_fails(&mut self) -> bool {
        self.has_faults && self.prng.below(8) == 0
    }

    fn disturb(&mut self) {
        let (at, newest) = (self.pick(&[0, 1]), self.clusters.len() - 1);
        match self.prng.below(150) {
            0..12 => {
                let cluster = self.pick(&[newest, newest, newest, newest.saturating_sub(1)]);
                let named = Adopt::History(history_id(self.pick(&[cluster, self.owner])));
                let adopt = self.pick(&[Adopt::No, Adopt::No, Adopt::Any, named]);
                let retention_ms = self.pick(&[0, MISTYPED_MS, DAY_MS, 3 * DAY_MS, 15 * DAY_MS]);
                let retention_ms = self.pick(&[None, None, Some(retention_ms)]);
                self.start(at, cluster, adopt, retention_ms);
            }
            12 => self.processes[at] = None,
            // A reinstallation or a restore. The old cluster keeps running, and one process now reaches the new one.
            13..15 => {
                let revision = self.pick(&[1, self.clusters[newest].revision + 1_000_000]);
                self.clusters.push(Cluster { revision, compacted: revision, ..self.clusters[newest] });
                if let Some(process) = &mut self.processes[at] {
                    process.cluster = newest + 1;
                }
            }
            15..18 => {
                let cluster = &mut self.clusters[newest];
                cluster.revision += 100;
                cluster.compacted = cluster.revision;
            }
            18 => self.clusters[newest].has_history_id = true,
            19..22 => {
                let skew_ms = self.pick(&[HOUR_MS, DAY_MS, YEAR_MS]).cast_signed() * self.pick(&[-1, 1]);
                self.skews_ms = self.pick(&[[skew_ms, 0, 0], [0, skew_ms, 0], [0, 0, skew_ms]]);
            }
            22 => self.skews_ms = [YEAR_MS.cast_signed() * self.pick(&[-1, 1]); 3],
            23..33 => self.skews_ms = [0; 3],
            33..43 => self.is_full = self.prng.below(5) == 0,
            _ => {}
        }
    }

    fn start(&mut self, at: usize, cluster: usize, adopt: Adopt, retention_ms: Option<u64>) {
        let interval = Duration::from_millis(SNAPSHOT_INTERVAL_MS);
        self.processes[at] = Some(Process {
            writer: Writer::new(adopt, retention_ms.map(Duration::from_millis), interval),
            cluster,
            is_confirmed: [Adopt::Any, Adopt::History(history_id(cluster))].contains(&adopt),
            retention_ms: retention_ms.filter(|retention_ms| *retention_ms != MISTYPED_MS),
        });
    }

    fn step(&mut self) -> Result<(), Violation> {
        self.now_ms += 1 + self.prng.below(8 * HOUR_MS);
        self.clusters.iter_mut().for_each(|cluster| cluster.revision += 1);
        for at in self.pick(&[[0, 1], [1, 0]]) {
            let Some(mut process) = self.processes[at].take() else { continue };
            self.prune(&process, &self.observe(at, &process))?;
            if !self.is_full && !self.request_fails() {
                let observation = self.observe(at, &process);
                self.record(&mut process, &observation);
            }
            self.processes[at] = Some(process);
        }
        Ok(())
    }

    fn observe(&self, at: usize, process: &Process) -> Observation {
        let Cluster { has_history_id, revision, compacted } = self.clusters[process.cluster];
        let witness = match &self.end.next {
            None => Witness::Absent,
            Some(next) if next.after < compacted => Witness::Compacted,
            Some(_) if self.last_writer == process.cluster => Witness::Matches,
            Some(_) => Witness::Differs,
        };
        let [own_ms, cluster_ms] = [at, 2].map(|clock| self.now_ms.saturating_add_signed(self.skews_ms[clock]));
        let history_id = has_history_id.then(|| history_id(process.cluster));
        Observation { cluster_id: 1, history_id, revision, witness, clocks: Clocks { own_ms, cluster_ms } }
    }

    /// Stores a segment, and a snapshot if one is due. A refused process is restarted until it is accepted.
    fn record(&mut self, process: &mut Process, observation: &Observation) {
        let Ok(admission) = process.writer.admit(&self.end, observation) else { return };
        let (sequence, revision) = (self.end.sequence, observation.revision);
        let unix_ms = observation.clocks.recorded(self.end.unix_ms());
        let mut segment = match admission.gap {
            Some(_) => Segment { sequence, chain: sequence, cluster_id: 1, ..Segment::default() },
            None => self.end.next.take().unwrap(),
        };
        segment.marks.push(Mark { unix_ms: unix_ms.max(segment.last_mark().unix_ms), revision });
        (segment.through, segment.policy) = (revision, Some(admission.policy.clone()));
        let chain = segment.chain;
        self.end.catalog.segments.insert(sequence);
        (self.end.sequence, self.end.next) = (sequence + 1, Some(Stored { segment, digest: "".into() }.successor()));
        process.writer.on_stored(&admission);

        self.last_writer = process.cluster;
        self.retention_ms = process.retention_ms.take().unwrap_or(self.retention_ms);
        if std::mem::take(&mut process.is_confirmed) || admission.gap == Some(Gap::Start) {
            self.owner = process.cluster;
        }
        let last = self.end.catalog.snapshots.last().filter(|last| last.sequence >= chain);
        let is_due = last.is_none_or(|last| self.now_ms - self.snapshot_times[last] >= SNAPSHOT_INTERVAL_MS);
        if is_due && !self.request_fails() {
            let name = SnapshotName { sequence, unix_ms, revision, is_compressed: true };
            self.end.catalog.snapshots.insert(name);
            self.snapshot_times.insert(name, self.now_ms);
        }
        let state = Restorable { chain, sequence, unix_ms: self.now_ms, recorded_ms: unix_ms };
        if self.can_restore(&state) {
            self.restorable.push(state);
        }
        // A clock that is behind cannot be identified if no recorded time contradicts it, so its time counts.
        if observation.clocks.agreed().is_none() {
            for state in self.restorable.iter_mut().filter(|state| state.recorded_ms <= unix_ms) {
                state.unix_ms = state.unix_ms.min(unix_ms);
            }
        }
    }

    fn prune(&mut self, process: &Process, observation: &Observation) -> Result<(), Violation> {
        let Ok(Some(kept)) = process.writer.oldest_needed(&self.end, observation) else { return Ok(()) };
        let mut names: Vec<_> = self.end.catalog.objects_before(kept).collect();
        if names.is_empty() {
            return Ok(());
        }
        if process.cluster != self.owner {
            return Err(Violation::DeletedByAnotherCluster);
        }
        if self.request_fails() {
            names.truncate(self.prng.below(names.len() as u64) as usize);
        }
        let Catalog { segments, snapshots, .. } = &mut self.end.catalog;
        for name in names {
            if snapshots.first().is_some_and(|oldest| oldest.to_string() == name) {
                snapshots.pop_first();
            } else {
                assert_eq!(segments.pop_first().map(segment_name), Some(name), "objects are deleted oldest first");
            }
        }
        let retention_ms = process.retention_ms.unwrap_or(self.retention_ms);
        for state in std::mem::take(&mut self.restorable) {
            if self.can_restore(&state) {
                self.restorable.push(state);
            } else if retention_ms == 0 || self.now_ms - state.unix_ms < retention_ms {
                return Err(Violation::DeletedEarly);
            }
        }
        Ok(())
    }

    fn can_restore(&self, state: &Restorable) -> bool {
        let Catalog { segments, snapshots, .. } = &self.end.catalog;
        let next = SnapshotName { sequence: state.sequence + 1, unix_ms: 0, revision: 0, is_compressed: true };
        snapshots.range(..next).next_back().is_some_and(|base| {
            base.sequence >= state.chain && (base.sequence..=state.sequence).all(|it| segments.contains(&it))
        })
    }
}

fn history_id(cluster: usize) -> HistoryId {
    HistoryId::new(cluster as u64 + 1).unwrap()
}

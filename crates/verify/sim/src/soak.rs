//! Runs many seeds on several threads and aggregates the results.
//!
//! Invariant: the results are a function of the seeds. The distribution over threads affects only the order in which
//! they are reported.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::mpsc::channel;
use std::time::Duration;

use base::threshold::Coverage;
use kernel::Protocol;

use crate::config::{Config, Profile, Releases};
use crate::counters::Counters;
use crate::fault::FaultKind;
use crate::plan::WARM_UP_US;
use crate::random::stream;
use crate::report::{Failure, Report, Verdict};
use crate::run::run;

/// The rotation of profiles: each at least once, and `swarm` most often.
const TURNS: &[Profile] = &[
    Profile::Swarm,
    Profile::Network,
    Profile::Swarm,
    Profile::Crash,
    Profile::Swarm,
    Profile::Disk,
    Profile::Clock,
    Profile::Members,
    Profile::WildClock,
    Profile::Swarm,
    Profile::OverTheLimit,
    Profile::Calm,
];

/// One run in this many is an import.
const IMPORT_EVERY: u64 = 16;
/// One of this many other runs gets more partitions.
const GROWTH_EVERY: u64 = 6;
/// One run in this many has users, unless it is an import.
const USERS_EVERY: u64 = 4;
/// One partitioned run in this many starts from stored logs.
const STORED_LOGS_EVERY: u64 = 6;

impl Config {
    /// The soak run for this seed. Protocols and profiles rotate, and the seed decides the rest. Half of the clusters
    /// have several partitions, and some are managed: placed on six nodes, or elastic. Runs with more groups are
    /// shorter, so that all take about the same work.
    #[must_use]
    pub fn in_turn(seed: u64, duration: Duration) -> Self {
        let config = Self::cluster_in_turn(seed, duration);
        // The rare kinds of runs are needed as they are.
        let is_common = config.profile != Profile::OverTheLimit && !config.is_elastic && !config.loses_partition;
        if is_common && stream(seed, 80).below(IMPORT_EVERY) == 0 {
            return config.with_import();
        }
        let may_grow = config.profile != Profile::OverTheLimit && config.partitions.get() <= 4;
        if may_grow && stream(seed, 90).below(GROWTH_EVERY) == 0 { config.growing_in_turn(duration) } else { config }
    }

    /// A growing run in a soak of runs with up to this duration. It is as short as a run with four partitions.
    #[must_use]
    pub fn growing_in_turn(self, duration: Duration) -> Self {
        let duration = if self.is_elastic { self.duration } else { self.duration.min(duration / 3) };
        let is_busy = !self.is_partitioned() && stream(self.seed, 92).below(4) == 0;
        // The growth may then set a replication factor.
        let remote_calls = self.remote_calls || self.is_partitioned() && stream(self.seed, 93).below(2) == 0;
        Self { duration, remote_calls, ..if is_busy { self.with_mostly_transactions() } else { self } }.with_growth()
    }

    /// Like [`Self::in_turn`], but never an import or a growth.
    #[must_use]
    pub fn cluster_in_turn(seed: u64, duration: Duration) -> Self {
        let protocols = Protocol::ALL.len() as u64;
        let protocol = Protocol::ALL[(seed % protocols) as usize];
        let profile = TURNS[(seed / protocols % TURNS.len() as u64) as usize];
        let mut prng = stream(seed, 8);
        let (partitions, share) = match prng.below(100) {
            0..50 => (1, 1),
            50..55 => (2, 2),
            // Three-phase commit needs three partitions or more.
            55..95 => (4, 3),
            _ => (16, 6),
        };
        let is_upgraded = profile != Profile::Calm && stream(seed, 111).below(8) == 0;
        let releases = if is_upgraded { Releases::Upgraded } else { Releases::Drawn };
        let usual = Self {
            releases,
            protocol,
            duration: duration / share,
            read_levels: stream(seed, 15).below(2) == 0,
            overtakes: stream(seed, 116).below(2) == 0,
            has_users: stream(seed, 100).below(USERS_EVERY) == 0,
            ..Self::new(seed)
        };
        let config = usual.with_profile(profile).with_partitions(partitions);
        let config = if partitions > 2 && prng.below(2) == 0 { config.with_mostly_transactions() } else { config };
        let config = Self { wide_transactions: config.seed.is_multiple_of(3), ..config };
        let has_stored_logs = partitions > 1 && !is_upgraded && stream(seed, 115).below(STORED_LOGS_EVERY) == 0;
        let config = if has_stored_logs { config.with_stored_logs() } else { config };
        let mut placement = stream(seed, 70);
        if partitions == 1 {
            let is_elastic = profile != Profile::OverTheLimit && placement.below(40) == 0;
            return if is_elastic { config.elastic_in_turn(duration) } else { config };
        }
        // The operator of this profile changes the members, which the planner does in a placed cluster.
        let lacks_replicas = profile != Profile::Members && stream(seed, 51).below(3) == 0;
        if placement.below(4) > 0 {
            return if lacks_replicas { config.placed_in_turn() } else { config };
        }
        // With two partitions, each of six nodes holds only one.
        let is_sparse = partitions == 4 && !config.mostly_transactions && placement.below(2) == 0;
        let config = if is_sparse { config.with_partitions(2) } else { config };
        let is_placed = match profile {
            Profile::Members => false,
            Profile::OverTheLimit => true,
            _ => partitions == 16 || placement.below(3) == 0,
        };
        if !is_placed {
            return config.elastic_in_turn(duration);
        }
        let loses_partition = profile != Profile::OverTheLimit && placement.below(3) == 0;
        Self { loses_partition, ..config.placed_in_turn() }
    }

    /// A placed run in a soak. It is shorter, because six nodes exchange more messages.
    fn placed_in_turn(self) -> Self {
        let saved = self.duration.saturating_sub(Duration::from_micros(WARM_UP_US)) / 4;
        Self { duration: self.duration - saved, ..self }.with_placement()
    }

    /// An elastic run in a soak of runs with up to this duration. Its script needs more time than other partitioned
    /// runs have, so its load is lighter.
    #[must_use]
    pub fn elastic_in_turn(self, duration: Duration) -> Self {
        Self { duration: duration / 2, operations_per_second: self.operations_per_second / 2, ..self }.with_elasticity()
    }
}

/// The aggregated results of many runs.
#[derive(Default)]
pub struct Tally {
    /// Runs.
    pub runs: u64,
    /// Simulated time of all.
    pub simulated_us: u64,
    /// The coverage counters.
    pub counters: Counters,
    /// Which sides of the size thresholds were reached.
    pub coverage: Coverage,
    /// Faults planned and their effects, by kind.
    pub effects: BTreeMap<FaultKind, (u64, u64)>,
    /// Runs in which a check failed.
    pub failed: Vec<(Config, Failure)>,
}

impl Tally {
    /// Adds a run.
    pub fn add(&mut self, config: &Config, report: &Report) {
        self.runs += 1;
        self.simulated_us += report.simulated_us;
        self.counters.merge(&report.counters);
        self.coverage.merge(&report.coverage);
        for (kind, (planned, had)) in &report.effects {
            let sum = self.effects.entry(*kind).or_default();
            *sum = (sum.0 + planned, sum.1 + had);
        }
        if let Verdict::Failed(failure) = &report.verdict {
            self.failed.push((config.clone(), failure.clone()));
        }
    }
}

/// Runs all configurations on a number of threads. `each` gets the sum after every run, and ends the soak by returning
/// false.
pub fn soak(
    configs: impl Iterator<Item = Config> + Send,
    workers: usize,
    mut each: impl FnMut(&Tally) -> bool,
) -> Tally {
    let configs = Mutex::new(configs);
    let next = || configs.lock().map_or(None, |mut configs| configs.next());
    let mut tally = Tally::default();
    std::thread::scope(|scope| {
        let (sender, results) = channel();
        for _ in 0..workers.max(1) {
            let (sender, next) = (sender.clone(), &next);
            scope.spawn(move || {
                while let Some(config) = next() {
                    let report = run(&config);
                    // The receiver is gone, so the soak has ended.
                    if sender.send((config, report)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        while let Ok((config, report)) = results.recv() {
            tally.add(&config, &report);
            if !each(&tally) {
                break;
            }
        }
    });
    tally.failed.sort_by_key(|(config, _)| config.seed);
    tally
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_protocol_meets_every_profile() {
        let met: BTreeSet<_> = (0..Protocol::ALL.len() as u64 * TURNS.len() as u64)
            .map(|seed| Config::in_turn(seed, Duration::from_secs(1)))
            .map(|config| (config.protocol.id(), config.profile))
            .collect();
        assert_eq!(met.len(), Protocol::ALL.len() * Profile::ALL.len());
    }
}

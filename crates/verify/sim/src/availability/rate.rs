//! Checks that the throughput returns after a fault, with clients that send each request as soon as they can.
//!
//! The simulator does not model CPU time, so this finds overload that sustains itself in queues, locks and retries.

use std::ops::Range;
use std::time::Duration;

use base::NodeId;

use super::{MARGIN_US, Outage, SPREAD_FAULT_US, Scenario, passed, unavailable};
use crate::config::Config;
use crate::counters::Counter;
use crate::fault::{Fault, Weather};
use crate::plan::{Plan, PlannedFault};
use crate::report::{Failure, Report};
use crate::workload::{Intent, PlannedOperation};
use crate::world::START_US;

/// Enough for long queues of transactions.
const CLIENTS: u64 = 96;
/// Few, so that transactions conflict.
const KEYS: u64 = 4;
/// A slow network keeps the number of requests low.
const DELAY_US: u64 = 15_000;
/// Longer than an election takes.
const LASTS_US: u64 = 2_500_000;
/// The rate must have returned this long after the fault.
const RECOVERY_US: u64 = 10_000_000;
/// The time over which a rate is measured. The clients start twice as long before the fault.
const MEASURED_US: u64 = 2_000_000;
/// Each client has a request due this often. It needs longer for one, so it always has a backlog.
const DUE_US: u64 = 20_000;
/// A backlog that is this old is dropped at the end of the run.
const DROPPED_US: u64 = 4_100_000;

/// A cluster with contended transactions at the highest rate that it achieves.
#[derive(Clone, Debug)]
pub struct Saturated(Scenario);

impl Saturated {
    /// Takes the seed, the size, the protocols, the defect and the placement from `config`.
    ///
    /// # Errors
    /// The run without a fault fails.
    pub fn new(config: Config) -> Result<Self, Failure> {
        let config = Config { distributes_keys: true, ..config };
        let fault = SPREAD_FAULT_US..SPREAD_FAULT_US + LASTS_US;
        let mut scenario = Scenario::with(config, fault.clone(), Vec::new())?;
        let end = fault.end + RECOVERY_US + MEASURED_US + MARGIN_US;
        scenario.config.duration = Duration::from_micros(end);
        let times = (fault.start - 2 * MEASURED_US..end - DROPPED_US).step_by(DUE_US as usize).zip(0..);
        let nodes = scenario.config.nodes;
        let requests = times.flat_map(|(at, round)| (0..CLIENTS).map(move |it| request(at, round, it, nodes)));
        scenario.plan.operations = requests.collect();
        scenario.plan.shape.thresholds = base::threshold::Thresholds::production();
        Ok(Self(scenario))
    }

    /// The completed requests per second before an outage of one node, and ten seconds after its end.
    ///
    /// # Errors
    /// A check of the simulator fails.
    pub fn rates(&self, outage: Outage, is_leader: bool) -> Result<(u64, u64), Failure> {
        let Self(scenario) = self;
        let (Range { start, end }, plan) = (scenario.fault.clone(), scenario.plan.clone());
        let node = if is_leader { scenario.leader } else { scenario.follower() };
        // The network slows down only when the leaders are those of the run without a fault.
        let weather = Weather { delay_us: DELAY_US, ..plan.shape.fair };
        let links = super::links_where(scenario.config.nodes, |_| true);
        let slow = Fault::Weather { links, weather, for_us: end + 2 * RECOVERY_US };
        let faults = [(start - 2 * MEASURED_US - 1, slow), (start, scenario.outage(node, outage))];
        let faults = faults.map(|(at, fault)| PlannedFault { at, fault }).into();
        let report = passed(&scenario.config, Plan { faults, ..plan })?;
        if matches!(outage, Outage::Damaged) && report.counters.get(Counter::Repairs) == 0 {
            return Err(unavailable(format!("{node} has not repaired a state")));
        }
        Ok((rate(&report, start - MEASURED_US), rate(&report, end + RECOVERY_US)))
    }
}

fn rate(report: &Report, from: u64) -> u64 {
    let measured = START_US + from..START_US + from + MEASURED_US;
    let done = report.history.iter().filter(|operation| operation.is_done());
    done.filter(|it| it.returned_at.is_some_and(|at| measured.contains(&at))).count() as u64 * 1_000_000 / MEASURED_US
}

fn request(at: u64, round: u64, client: u64, nodes: u64) -> PlannedOperation {
    let key = (client + round) % KEYS;
    // The transactions write only keys that exist.
    let intent = if round == 0 && client < KEYS {
        Intent::Put { key, padding: 0 }
    } else {
        Intent::PutBoth { first: key, second: (key + 1) % KEYS }
    };
    PlannedOperation { at, client, node: NodeId(client % nodes + 1), timeout_us: 5_000_000, intent }
}

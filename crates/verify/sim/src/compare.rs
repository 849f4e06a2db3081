//! Compares the consensus protocols under the same faults.
//!
//! Invariant: a run is identical to the fault-free run until the fault starts, so the fault hits that run's leader.
//! Steady-state performance is not compared, because it is the same by construction.

use std::time::Duration;

use base::NodeId;
use kernel::Protocol;

use crate::config::{Config, Profile};
use crate::fault::{Fault, Link, Weather};
use crate::history::{ClientReply, ClientRequest, Operation};
use crate::plan::{PlannedFault, plan};
use crate::report::{Report, Verdict};
use crate::run::run;
use crate::timeline::SpanKind;
use crate::world::START_US;

/// When the fault begins, after the start.
const FAULT_US: u64 = 12_000_000;
/// How long before the fault a node begins to miss writes.
const BEFORE_US: u64 = 5_000_000;
/// How long before the fault the lagging node is reconnected.
const SHORTLY_US: u64 = 500_000;
/// The delay of the entries that it missed. The leader crashes before they arrive.
const SLOW_US: u64 = 300_000;
/// The times of the preparatory faults.
const BEFORE: u64 = FAULT_US - BEFORE_US;
const SHORTLY: u64 = FAULT_US - SHORTLY_US;
/// The time until all faults are healed.
const DURATION: Duration = Duration::from_secs(24);

/// Defines the scripts with their names and descriptions.
macro_rules! scripts {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $nodes:literal, $story:literal);+ $(;)?) => {
        /// The fault scenario under which consensus protocols are compared.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Script {
            $($(#[$doc])* $name),+
        }

        impl Script {
            /// All scripts.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// Its name on command lines.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text),+
                }
            }

            /// The number of nodes that it runs with.
            #[must_use]
            pub const fn nodes(self) -> u64 {
                match self {
                    $(Self::$name => $nodes),+
                }
            }

            /// A one-sentence description.
            #[must_use]
            pub const fn story(self) -> &'static str {
                match self {
                    $(Self::$name => $story),+
                }
            }
        }
    };
}

scripts! {
    /// The leader's machine loses power.
    LeaderCrash = "leader-crash", 3, "the leader's machine loses power";
    /// The leader is isolated from all other nodes.
    LeaderIsolated = "leader-isolated", 3, "the leader is isolated from all other nodes";
    /// The leader can send but not receive.
    OneWayCut = "one-way-cut", 3, "the leader can send but not receive";
    /// One of three links is cut, which leaves a chain (OmniPaxos, EuroSys 2023, section 2: chained).
    PartialPartition = "partial-partition", 3, "the link between the leader and one follower is cut";
    /// All nodes reach only one node, which is not the leader (section 2: quorum loss).
    QuorumLoss = "quorum-loss", 5, "one follower can reach all nodes, but the others cannot reach each other";
    /// The only node that reaches a quorum has missed the latest writes (section 2: constrained election).
    ConstrainedElection = "constrained-election", 5, "only a node that lacks the latest writes can reach a quorum";
    /// A preferred node that has missed writes comes back.
    LaggingPreferredLeader = "lagging-preferred-leader", 3, "the leader crashes while the node with the highest priority is catching up";
}

impl Script {
    /// The duration of the fault.
    pub const DURATION_US: u64 = 8_000_000;

    /// The script of this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|script| script.name() == name)
    }

    fn node_ids(self) -> impl Iterator<Item = NodeId> + Clone {
        (1..=self.nodes()).map(NodeId)
    }

    /// The node with the highest leader priority, if the script has one.
    fn preferred(self) -> Option<NodeId> {
        (self == Self::LaggingPreferredLeader).then_some(NodeId(self.nodes()))
    }

    /// The node that stays connected to the others: the follower with the highest ID.
    fn hub(self, leader: NodeId) -> NodeId {
        if leader == NodeId(self.nodes()) { NodeId(self.nodes() - 1) } else { NodeId(self.nodes()) }
    }

    /// The faults to inject at `at`, given the leader at that time.
    fn faults_at(self, at: u64, leader: NodeId) -> Vec<PlannedFault> {
        let hub = self.hub(leader);
        let links = || self.node_ids().flat_map(|a| others(self.node_ids(), a).map(move |b| (a, b)));
        let cut = |links: Vec<Link>, for_us| vec![Fault::Cut { links, for_us }];
        let crash = || vec![Fault::Crash { node: leader, power: true, down_us: Script::DURATION_US }];
        let faults = match (self, at) {
            // A follower that reached the hub would become the leader, and bring it up to date.
            (Self::ConstrainedElection, BEFORE) => {
                cut(links().filter(|(a, b)| *a == hub || *b == hub).collect(), BEFORE_US)
            }
            (Self::LaggingPreferredLeader, BEFORE) => {
                let lags = NodeId(self.nodes());
                cut(links().filter(|(a, b)| *a == lags || *b == lags).collect(), BEFORE_US - SHORTLY_US)
            }
            (Self::LaggingPreferredLeader, SHORTLY) => {
                let weather = Weather { delay_us: SLOW_US, jitter_us: 0, drop: 0, duplicate: 0, reorder: 0 };
                vec![Fault::Weather { links: vec![(leader, NodeId(self.nodes()))], weather, for_us: SHORTLY_US }]
            }
            (_, BEFORE | SHORTLY) => Vec::new(),
            (Self::LeaderCrash, _) => crash(),
            (Self::LaggingPreferredLeader, _) => {
                [crash(), cut(vec![(leader, NodeId(self.nodes()))], Script::DURATION_US)].concat()
            }
            (Self::LeaderIsolated, _) => {
                cut(links().filter(|(a, b)| *a == leader || *b == leader).collect(), Script::DURATION_US)
            }
            (Self::OneWayCut, _) => cut(links().filter(|(_, to)| *to == leader).collect(), Script::DURATION_US),
            (Self::PartialPartition, _) => cut(both(leader, hub).to_vec(), Script::DURATION_US),
            (Self::QuorumLoss, _) => {
                cut(links().filter(|(a, b)| *a != hub && *b != hub).collect(), Script::DURATION_US)
            }
            (Self::ConstrainedElection, _) => {
                let lost = |(a, b): &Link| (*a != hub && *b != hub) || *a == leader || *b == leader;
                cut(links().filter(lost).collect(), Script::DURATION_US)
            }
        };
        faults.into_iter().map(|fault| PlannedFault { at, fault }).collect()
    }
}

fn others(nodes: impl Iterator<Item = NodeId>, but: NodeId) -> impl Iterator<Item = NodeId> {
    nodes.filter(move |node| *node != but)
}

fn both(a: NodeId, b: NodeId) -> [Link; 2] {
    [(a, b), (b, a)]
}

/// The measurements of one run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Measurements {
    /// The leader when the fault started.
    pub leader: NodeId,
    /// Microseconds from the fault until another node became leader. `None` if none did during the fault.
    pub new_leader_us: Option<u64>,
    /// The node that became leader.
    pub new_leader: Option<NodeId>,
    /// Microseconds from the fault until the preferred node led, if there is one and it did.
    pub preferred_us: Option<u64>,
    /// Leaders that took over while the fault lasted.
    pub leader_changes: u64,
    /// Microseconds from the fault until the first acknowledgement of a write sent after it. `None` if there was none
    /// during the fault.
    pub first_write_us: Option<u64>,
    /// Writes during the fault that were certainly not applied.
    pub refused: u64,
    /// Writes of unknown outcome while the fault lasted.
    pub unknown: u64,
    /// Writes acknowledged while the fault lasted.
    pub done: u64,
    /// Messages between nodes from the fault until that first write, or the healing.
    pub messages: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Entries of earlier ballots that leaders sent while the fault lasted.
    pub sent_again: u64,
}

/// One run of a script, with one seed and one protocol.
#[derive(Clone, Debug)]
pub struct Play {
    /// The configuration of the run.
    pub config: Config,
    /// The report of the run, including the verdict of its checks.
    pub report: Report,
    /// The measurements, if the run had a leader when the fault started.
    pub measurements: Option<Measurements>,
}

/// Plays a script.
#[must_use]
pub fn play(script: Script, protocol: Protocol, seed: u64) -> Play {
    let mut config = Config {
        nodes: script.nodes(),
        protocol,
        duration: DURATION,
        preferred: script.preferred(),
        ..Config::new(seed).with_profile(Profile::Calm)
    };
    let mut planned = plan(&config);
    // Retains enough log that no node needs a snapshot, which would be a different comparison.
    planned.shape.log_retained_bytes = 16 << 20;
    config.plan = Some(planned.clone());
    let mut report = run(&config);
    // Each run shows which leader the next fault hits. The run with that fault is identical until then.
    for at in [BEFORE, SHORTLY, FAULT_US] {
        let Some(leader) = leader_at(&report, START_US + at) else {
            return Play { config, report, measurements: None };
        };
        let faults = script.faults_at(at, leader);
        if !faults.is_empty() {
            planned.faults.extend(faults);
            config.plan = Some(planned.clone());
            report = run(&config);
        }
    }
    let leader = leader_at(&report, START_US + FAULT_US);
    let measurements = leader.map(|leader| measurements(&report, leader, script.preferred()));
    Play { config, report, measurements }
}

pub(crate) fn leader_at(report: &Report, at: u64) -> Option<NodeId> {
    let leads = report.timeline.spans.iter().filter(|span| span.kind == SpanKind::Leads);
    leads.filter(|span| span.from <= at && at <= span.until).max_by_key(|span| span.from).map(|span| span.node)
}

fn measurements(report: &Report, leader: NodeId, preferred: Option<NodeId>) -> Measurements {
    let (from, until) = (START_US + FAULT_US, START_US + FAULT_US + Script::DURATION_US);
    let during = |at: u64| from <= at && at < until;
    let mut takeovers: Vec<_> =
        report.timeline.spans.iter().filter(|span| span.kind == SpanKind::Leads && during(span.from)).collect();
    takeovers.sort_by_key(|span| span.from);
    let first = takeovers.iter().find(|span| span.node != leader);
    let writes = || report.history.iter().filter(|operation| is_write(operation) && during(operation.called_at));
    let count = |reply: fn(&ClientReply) -> bool| writes().filter(|operation| reply(&operation.reply)).count() as u64;
    let acknowledged = writes().filter(|operation| matches!(operation.reply, ClientReply::Outcome(_)));
    let first_write = acknowledged.filter_map(|operation| operation.returned_at).filter(|at| during(*at)).min();
    let failover = report.timeline.traffic(from, first_write.unwrap_or(until));
    Measurements {
        leader,
        new_leader_us: first.map(|span| span.from - from),
        new_leader: first.map(|span| span.node),
        leader_changes: takeovers.len() as u64,
        preferred_us: preferred.and_then(|node| takeovers.iter().find(|span| span.node == node)).map(|s| s.from - from),
        first_write_us: first_write.map(|at| at - from),
        refused: count(|reply| matches!(reply, ClientReply::NotApplied)),
        unknown: count(|reply| matches!(reply, ClientReply::Unknown)),
        done: count(|reply| matches!(reply, ClientReply::Outcome(_))),
        messages: failover.messages,
        bytes: failover.bytes,
        sent_again: report.timeline.traffic(from, until).sent_again,
    }
}

fn is_write(operation: &Operation) -> bool {
    matches!(operation.request, ClientRequest::Write(_))
}

/// The results for one script and one protocol, aggregated over several seeds.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    /// The script.
    pub script: Script,
    /// The protocol.
    pub protocol: Protocol,
    /// Runs that had a leader when the fault came.
    pub runs: u64,
    /// Runs in which another node led while the fault lasted.
    pub took_over: u64,
    /// Runs in which a write was acknowledged while the fault lasted.
    pub available: u64,
    /// Median of [`Measurements::new_leader_us`] over the runs that have one.
    pub new_leader_us: Option<u64>,
    /// Median of [`Measurements::preferred_us`] over the runs that have one.
    pub preferred_us: Option<u64>,
    /// Median of [`Measurements::first_write_us`] over the runs that have one.
    pub first_write_us: Option<u64>,
    /// Mean over the runs.
    pub leader_changes: f64,
    /// Mean over the runs.
    pub refused: f64,
    /// Mean over the runs.
    pub unknown: f64,
    /// Mean over the runs.
    pub messages: f64,
    /// Mean over the runs.
    pub bytes: f64,
    /// Mean over the runs.
    pub sent_again: f64,
    /// Runs in which a check failed, by seed.
    pub failures: Vec<(u64, String)>,
}

impl Row {
    /// Plays `script` under `protocol` with each seed, and hands each play to `see`.
    pub fn play(script: Script, protocol: Protocol, seeds: &[u64], mut see: impl FnMut(&Play)) -> Self {
        let mut samples = Vec::new();
        let mut failures = Vec::new();
        for seed in seeds {
            let play = play(script, protocol, *seed);
            if let Verdict::Failed(failure) = &play.report.verdict {
                failures.push((*seed, failure.to_string()));
            }
            see(&play);
            samples.extend(play.measurements);
        }
        let mean =
            |of: fn(&Measurements) -> u64| samples.iter().map(of).sum::<u64>() as f64 / (samples.len().max(1) as f64);
        Self {
            script,
            protocol,
            runs: samples.len() as u64,
            took_over: samples.iter().filter(|measurements| measurements.new_leader_us.is_some()).count() as u64,
            available: samples.iter().filter(|measurements| measurements.first_write_us.is_some()).count() as u64,
            new_leader_us: median(samples.iter().filter_map(|measurements| measurements.new_leader_us).collect()),
            preferred_us: median(samples.iter().filter_map(|measurements| measurements.preferred_us).collect()),
            first_write_us: median(samples.iter().filter_map(|measurements| measurements.first_write_us).collect()),
            leader_changes: mean(|measurements| measurements.leader_changes),
            refused: mean(|measurements| measurements.refused),
            unknown: mean(|measurements| measurements.unknown),
            messages: mean(|measurements| measurements.messages),
            bytes: mean(|measurements| measurements.bytes),
            sent_again: mean(|measurements| measurements.sent_again),
            failures,
        }
    }
}

pub(crate) fn median(mut values: Vec<u64>) -> Option<u64> {
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_in_the_middle() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![9, 1, 5]), Some(5));
    }
}

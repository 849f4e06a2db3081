//! The liveness check: faults stop, messages are delivered again, and every transaction must terminate.
//!
//! Invariant: this phase does only what a host does routinely. Leaders are elected, coordinators retry, and recovery
//! resolves transactions that have lost their coordinator or that block older requests.

use ::txn::{Progress, To, Txn};

use super::Config;
use super::world::{State, Step, id_of, index_of, index_of_node};

/// The maximum number of rounds. In each round, everything that can make progress does.
const ROUNDS_MAX: usize = 240;
/// The rounds between a coordinator's retries: enough for one of several competing coordinators to succeed.
const RETRY_ROUNDS: usize = 8;

impl State {
    /// Runs until every transaction has terminated. `down` is a partition that has permanently lost its quorum.
    pub(super) fn heal(&mut self, config: &Config, down: Option<usize>) -> Result<(), String> {
        for round in 0..ROUNDS_MAX {
            for group in (0..self.groups.len()).filter(|group| Some(*group) != down) {
                self.stabilize(config, group, round)?;
            }
            self.deliver_all(config)?;
            if round % RETRY_ROUNDS == RETRY_ROUNDS - 1 {
                self.retry(round, down.is_some())?;
            }
            if self.is_over(config, down) {
                return Ok(());
            }
        }
        Err(format!("L1: {}", self.in_doubt()))
    }

    /// Gives the group an undisputed leader, and decides and applies its whole log.
    fn stabilize(&mut self, config: &Config, group: usize, round: usize) -> Result<(), String> {
        let last = self.groups[group].leaders.last().expect("a group begins with a leader");
        let (ballot, log) = (last.ballot, last.log.clone());
        if !last.leads_on {
            self.elect(group, round % config.nodes, log);
        }
        for node in 0..config.nodes {
            let leader = self.groups[group].led_on_by(id_of(node));
            if leader.is_some_and(|leader| leader.ballot < ballot) {
                self.step_down(node, group);
            }
        }
        while self.groups[group].next_to_decide().is_some() {
            self.decide(config, group)?;
        }
        for node in 0..config.nodes {
            while self.nodes[node].replicas[group].applied < self.groups[group].decided.len() {
                self.apply(node, group)?;
            }
        }
        Ok(())
    }

    /// Delivers every message and completes every revision request and read in flight.
    fn deliver_all(&mut self, config: &Config) -> Result<(), String> {
        for packet in std::mem::take(&mut self.net) {
            let node = match packet.to {
                To::Node(node) => index_of_node(node),
                To::Leader(group) => index_of_node(self.groups[index_of(group)].ballot().node),
            };
            self.deliver(node, &packet)?;
        }
        let makes_progress = |step: &Step| {
            matches!(
                step,
                Step::RequestRevisions(..) | Step::Stamp(..) | Step::Settle(..) | Step::Serve(_) | Step::Begin
            )
        };
        while let Some(step) = self.steps_without_elections(config).into_iter().find(makes_progress) {
            self.take(config, &step)?;
        }
        Ok(())
    }

    /// Retries and starts recoveries. With `has_timed_out`, coordinators that wait for a partition that is down are
    /// ignored.
    fn retry(&mut self, round: usize, has_timed_out: bool) -> Result<(), String> {
        for node in 0..self.nodes.len() {
            for name in self.nodes[node].jobs.keys().copied().collect::<Vec<_>>() {
                self.repeat(node, name)?;
            }
        }
        for group in self.existing().collect::<Vec<_>>() {
            let node = index_of_node(self.groups[group].ballot().node);
            let participant = &self.nodes[node].replicas[group].participant;
            let is_left = |txn: &&Txn| has_timed_out || !self.has_job(txn, false);
            let left: Vec<Txn> = participant.open().filter(is_left).cloned().collect();
            let wounded = participant.wounded().into_iter().filter(|txn| !self.has_job(txn, true));
            for txn in left.into_iter().chain(wounded.collect::<Vec<_>>()) {
                // A recovery that started long ago may have stopped silently.
                if round / RETRY_ROUNDS % 2 == 1 && !self.has_job(&txn, true) {
                    self.recover(node, &txn)?;
                }
            }
        }
        Ok(())
    }

    /// Whether some node is resolving the transaction. With `recovers`, its own coordinator does not count.
    fn has_job(&self, txn: &Txn, recovers: bool) -> bool {
        let mut jobs = self.nodes.iter().flat_map(|node| node.jobs.iter());
        jobs.any(|(name, job)| job.coordinator.txn().id == txn.id && !(recovers && *name == txn.id))
    }

    /// Whether nothing is open. While a partition is down, only the locks of the others count.
    fn is_over(&self, config: &Config, down: Option<usize>) -> bool {
        let has_open = |group: usize| {
            let partition_state = self.partition_state(index_of_node(self.groups[group].ballot().node), group);
            partition_state.records.values().any(|record| matches!(record.progress, Progress::Open { .. }))
        };
        let is_idle = || {
            let replicas = self.nodes.iter().flat_map(|node| self.existing().map(|group| &node.replicas[group]));
            self.net.is_empty()
                && self.begun == config.requests.len()
                && self.reads.is_empty()
                && self.nodes.iter().all(|node| node.jobs.is_empty())
                && replicas.into_iter().all(|replica| replica.participant.waiting() == 0)
        };
        !self.existing().any(|group| Some(group) != down && has_open(group)) && (down.is_some() || is_idle())
    }

    fn existing(&self) -> impl Iterator<Item = usize> {
        (0..self.groups.len()).filter(|group| !self.is_removed(*group))
    }

    fn in_doubt(&self) -> String {
        let jobs = self.nodes.iter().flat_map(|node| node.jobs.values()).map(|job| format!("{:?}", job.coordinator));
        let open = (0..self.groups.len()).flat_map(|group| {
            let participant = &self.nodes[index_of_node(self.groups[group].ballot().node)].replicas[group].participant;
            let open = participant.open().map(|txn| txn.id).collect::<Vec<_>>();
            (!open.is_empty() || participant.waiting() > 0)
                .then(|| format!("partition {group}: open {open:?}, {} wait", participant.waiting()))
        });
        open.chain(jobs).collect::<Vec<_>>().join("; ")
    }
}

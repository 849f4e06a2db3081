//! Runs a [`Copier`] on a [`SplitHost`]: observes, decides, and carries out each decision before the next.
//!
//! Invariant: an iteration that achieves nothing is followed by a pause, unless it has read a part of the source.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use base::{Fault, GroupId};
use futures_util::future::{Either, join_all, select};
use mvcc::{AddedRules, View};
use placement::Topology;

use super::copier::{Copier, Decision, Observation, has_work};
use super::delivery::{Delivery, space_bytes};
use super::host::{Milestone, SplitHost};
use super::pages::Proposal;
use crate::host::Store;
use crate::routing::Routing;

/// How often a host calls [`pending`] at least. A new leader of a sealed source may wait that long before it continues.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The first pause after an iteration without progress. It doubles with each of them.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(128);
/// The longest pause while clients wait for a sealed source.
const BACKOFF_SEALED_MAX: Duration = Duration::from_millis(16);

/// The groups that this member leads and must [`run`] a copier for. It reads only the local state, and not even that in
/// a cluster that has never begun a split.
pub fn pending<H: SplitHost>(host: &H) -> Vec<GroupId> {
    let topology = host.topology();
    let mut groups = if topology.attempts > 0 { host.led_groups() } else { Vec::new() };
    // The copier reports a store that cannot be read.
    let needs_copier =
        |group, view: Box<dyn View>| mvcc::state(&*view).ok().is_none_or(|state| has_work(&topology, group, &state));
    groups.retain(|group| host.replica(*group).is_some_and(|view| needs_copier(*group, view)));
    groups
}

/// Runs a copier until nothing is left to do for `source`, or this member no longer leads it.
pub async fn run<H: SplitHost>(host: &H, source: GroupId) {
    let mut driver = Driver { host, source, copier: Copier::new(source, host.now()), delivery: Delivery::default() };
    let mut backoff = BACKOFF_MIN;
    while host.led_groups().contains(&source) {
        match driver.iterate().await {
            Ok(Iteration::Done) => return,
            Ok(Iteration::Advanced) => backoff = BACKOFF_MIN,
            Ok(Iteration::Blocked) => {
                let is_sealed = driver.copier.sealed_time_left(host.now()).is_some();
                backoff = backoff.min(if is_sealed { BACKOFF_SEALED_MAX } else { BACKOFF_MAX });
                host.pause(backoff).await;
                backoff *= 2;
            }
            Err(fault) => return driver.report(Milestone::Retrying(fault.to_string())),
        }
    }
}

/// How one decision has ended.
enum Iteration {
    Done,
    Advanced,
    Blocked,
}

struct Driver<'a, H> {
    host: &'a H,
    source: GroupId,
    copier: Copier,
    delivery: Delivery,
}

impl<H: SplitHost> Driver<'_, H> {
    async fn iterate(&mut self) -> Result<Iteration, Fault> {
        let host = self.host;
        let (topology, routing) = (host.topology(), host.routing());
        let Some(store) = host.replica(self.source).map(Store) else { return Ok(Iteration::Done) };
        let (state, has_all_rules) = (mvcc::state(store.view())?, has_all_rules(host, &topology, &routing)?);
        let seen = Observation { now: host.now(), topology: &topology, routing: &routing, has_all_rules, state };
        let proposals = match self.copier.decide(&seen) {
            Decision::Done => return Ok(Iteration::Done),
            Decision::Wait => return Ok(Iteration::Blocked),
            Decision::Propose(proposals) => {
                drop(store);
                proposals
            }
            Decision::Read(request) => {
                let events_max = host.page_events_max();
                let read = host.run_read(move || request.read(store.view(), events_max));
                let Some(pages) = read.await else { return Ok(Iteration::Done) };
                self.copier.on_pages(host.now(), pages)
            }
        };
        let iteration = self.propose(&topology, &proposals).await;
        let bytes = proposals.iter().filter_map(|proposal| space_bytes(&proposal.command)).sum();
        let delay = host.charge(bytes, self.copier.is_urgent());
        if !delay.is_zero() {
            host.pause(delay).await;
        }
        Ok(iteration)
    }

    async fn propose(&mut self, topology: &Topology, proposals: &[Proposal]) -> Iteration {
        let Some(results) = self.deliver(topology, proposals).await else { return Iteration::Blocked };
        // A change of the topology that came first is a reason to decide again at once.
        let mut has_advanced = proposals.is_empty() || self.host.topology().version > topology.version;
        let mut failed = BTreeSet::new();
        for (proposal, result) in proposals.iter().zip(results) {
            if result.is_err() {
                failed.insert(proposal.group);
            }
            if let Some(milestone) = self.copier.on_outcome(self.host.now(), proposal, result) {
                has_advanced |= !matches!(milestone, Milestone::Retrying(_));
                self.report(milestone);
            }
        }
        let iteration = if has_advanced && failed.is_empty() { Iteration::Advanced } else { Iteration::Blocked };
        self.delivery.on_failed(failed);
        iteration
    }

    /// Returns the results in order, or `None` if the targets take longer than the source may be sealed.
    async fn deliver(
        &self,
        topology: &Topology,
        proposals: &[Proposal],
    ) -> Option<Vec<Result<mvcc::OutcomeResult, String>>> {
        let attempts: Vec<_> = proposals.iter().map(|it| self.delivery.propose(self.host, topology, it)).collect();
        let is_for_targets = proposals.first().is_some_and(|it| ![self.source, GroupId::META].contains(&it.group));
        let Some(time_left) = self.copier.sealed_time_left(self.host.now()).filter(|_| is_for_targets) else {
            return Some(join_all(attempts).await);
        };
        match select(pin!(join_all(attempts)), pin!(self.host.pause(time_left))).await {
            Either::Left((results, _)) => Some(results),
            Either::Right(_) => None,
        }
    }

    fn report(&self, milestone: Milestone) {
        self.host.report(self.source, self.copier.attempt(), milestone);
    }
}

/// See [`Observation::has_all_rules`]. After a restart, the topology may be ahead of the store of group 0.
fn has_all_rules<H: SplitHost>(host: &H, topology: &Topology, routing: &Routing) -> Result<bool, Fault> {
    let Some(cluster) = host.replica(GroupId::META) else { return Ok(false) };
    let is_current = mvcc::topology(&*cluster)?.is_some_and(|(version, _)| version >= topology.version);
    let rules = AddedRules::load(&*cluster)?;
    Ok(is_current && rules.proposed().is_none() && rules.count() == routing.known())
}

//! The state of the model: the cluster, its topology, the copiers and their proposals in flight.
//!
//! The last copier of a source runs on its leader, and sees the current source and topology. The others keep what they
//! saw when they were deposed, until their member catches up with either.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use base::limits::SPLIT_STALL_MAX;
use base::{GroupId, Instant, NodeId};
use bytes::Bytes;
use mvcc::{AddedRules, Command, MergeStep, OutcomeResult, SplitState, SplitStep, TopologyChange};
use placement::{Division, Factor, Growth, PartitionCount, PartitionId, PartitionMap, PartitionSplit, Table, Topology};
use procedures::routing::Routing;
use procedures::split::{Copier, Decision, Observation, Proposal, has_work};

use super::clients::{Cluster, KEYS, Request};
use super::store::{Store, fault};
use super::{Budget, Config, Situation, Source, invariants};
use crate::breadth::Model;
use crate::shared::Shared;

const NODE: NodeId = NodeId(1);

/// A topology, and the routing of a member that follows it.
#[derive(Clone)]
struct Map {
    topology: Topology,
    routing: Routing,
}

impl Hash for Map {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.topology.encode().hash(state);
    }
}

impl Map {
    fn of(config: &Config, topology: Topology) -> Result<Shared<Self>, String> {
        let routing = Routing::of(&founded(config), &topology, &AddedRules::default()).map_err(fault)?;
        Ok(Shared::new(Self { topology, routing }))
    }
}

/// A member that leads a source, or believes so.
#[derive(Clone, Hash)]
struct Leader {
    source: GroupId,
    copier: Shared<Copier>,
    now: Instant,
    /// What it sees, if it is deposed.
    outdated: Option<(Shared<Map>, Shared<Store>)>,
}

/// A proposal that has not been applied yet.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct InFlight {
    /// The copier that waits for it.
    pub(super) sender: Option<usize>,
    group: GroupId,
    payload: Bytes,
}

impl InFlight {
    fn proposal(&self) -> Proposal {
        Proposal { group: self.group, command: Command::decode(self.payload.clone()).expect("an encoded command") }
    }
}

/// A transition.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Request(Request),
    StartAttempt,
    Plan,
    /// The operator aborts the attempt.
    Cancel,
    Decide(usize),
    Apply(InFlight),
    TimeOut(usize),
    /// A minute passes for a copier.
    Stall(usize),
    Elect(GroupId),
    /// A deposed leader applies the log of the source, or that of group 0.
    CatchUp {
        leader: usize,
        is_source: bool,
    },
}

/// A state of the model.
#[derive(Clone, Hash)]
pub(super) struct State {
    cluster: Cluster,
    map: Shared<Map>,
    leaders: Vec<Leader>,
    in_flight: BTreeSet<InFlight>,
    pub(super) left: Budget,
}

fn founded(config: &Config) -> PartitionMap {
    let count = PartitionCount::new(if config.source == Source::Partition { 2 } else { 1 }).expect("a power of two");
    PartitionMap::new(count, Vec::new()).expect("no rules conflict")
}

/// Keys of the source that alternate between its targets.
fn names(map: &PartitionMap, source: PartitionId) -> [Bytes; KEYS] {
    let split =
        PartitionSplit { source, targets: vec![PartitionId(8), PartitionId(9)], division: Division::Hash(Vec::new()) };
    let divider = map.divider(&split).expect("the source is live");
    let mut candidates = (0..u16::MAX).map(|number| Bytes::from(format!("/{number}/{number}/key")));
    std::array::from_fn(|key| {
        let fits = |name: &Bytes| map.partition_of(name) == source && divider.position_of(name) == key % 2;
        candidates.find(fits).expect("the hashes spread directories")
    })
}

impl Model for State {
    type Config = Config;
    type Step = Step;

    fn initial(config: &Config) -> Self {
        let map = founded(config);
        let split = |source: PartitionId, table| {
            let growth = Growth::new(map.founding_count().get() + 1, vec![source], 2, Division::Hash(Vec::new()));
            ([source; 2], names(&map, source), Topology::of_table([NODE], &table, Factor::One), growth)
        };
        let (sources, names, mut topology, growth) = match config.source {
            Source::Partition => split(PartitionId(1), Table::fixed([NODE], [GroupId(1), GroupId(2)], 1)),
            Source::FirstGroup => split(PartitionId(0), Table::from_iter([])),
            Source::Pair => {
                let ranges = PartitionMap::ordered(vec!["m".into(), "z".into()]).expect("the bounds ascend");
                let first = Topology::first([NODE], &ranges, Some(Factor::One), None).expect("the map has splits");
                let pair = first.neighbours().next().expect("there are three ranges");
                (pair, ["a", "m", "b", "n"].map(Bytes::from), first, Growth::merge(2, pair))
            }
        };
        topology.growth = Some(growth);
        let cluster = Cluster::new(config, sources.map(PartitionId::group), names).expect("the first writes succeed");
        let map = Map::of(config, topology).expect("the splits fit the map");
        let mut state = Self { cluster, map, leaders: Vec::new(), in_flight: BTreeSet::new(), left: config.budget };
        BTreeSet::from(state.cluster.sources).into_iter().for_each(|source| state.elect(source));
        state
    }

    fn steps(&self, config: &Config) -> Vec<Step> {
        let (left, topology) = (&self.left, &self.map.topology);
        let mut steps: Vec<_> = self.cluster.requests(config, left).into_iter().map(Step::Request).collect();
        steps.extend(self.in_flight.iter().cloned().map(Step::Apply));
        let is_attempting = topology.attempt().is_some();
        steps.extend((topology.growth.is_some() && !is_attempting).then_some(Step::StartAttempt));
        steps.extend((is_attempting && left.plans > 0).then_some(Step::Plan));
        steps.extend((is_attempting && left.aborts > 0).then_some(Step::Cancel));
        for (index, leader) in self.leaders.iter().enumerate() {
            let can_depose = leader.outdated.is_none() && left.elections > 0 && self.has_work(index);
            steps.extend(can_depose.then_some(Step::Elect(leader.source)));
            if self.in_flight.iter().any(|proposal| proposal.sender == Some(index)) {
                steps.extend((left.timeouts > 0).then_some(Step::TimeOut(index)));
            } else if self.has_work(index) {
                steps.push(Step::Decide(index));
                steps.extend((left.aborts > 0 && leader.copier.attempt() > 0).then_some(Step::Stall(index)));
            }
            if let Some((map, store)) = leader.outdated.as_ref().filter(|_| config.has_catch_ups) {
                let catch_up = |is_source| Step::CatchUp { leader: index, is_source };
                steps.extend((*map != self.map).then(|| catch_up(false)));
                steps.extend((store != self.cluster.store(leader.source)).then(|| catch_up(true)));
            }
        }
        steps
    }

    fn after(&self, config: &Config, step: &Step) -> Result<Self, String> {
        let mut next = self.clone();
        next.take(config, step)?;
        let (before, after) = (&self.cluster, &next.cluster);
        let has_changed = before.stores != after.stores || before.history != after.history;
        if has_changed || before.commits != after.commits {
            invariants::check(after)?;
            if config.budget.commits > 0 {
                next.cluster.probe_commits()?;
            }
        }
        let is_complete = next.is_complete();
        next.cluster.covered.add_if(is_complete, Situation::Completed);
        Ok(next)
    }

    fn describe(&self, step: &Step) -> String {
        let Step::Apply(in_flight) = step else { return format!("{step:?}") };
        let what = match in_flight.proposal().command {
            Command::Split(step) => match *step {
                SplitStep::Switch(switch) | SplitStep::Replace { switch, .. } => {
                    format!("Switch of attempt {}", switch.attempt)
                }
                SplitStep::Copy(it) | SplitStep::Merge(_, MergeStep::Copy(it)) => {
                    format!("Copy of {} events from {:?} to {:?}", it.events.len(), it.from, it.to)
                }
                other => format!("{other:?}"),
            },
            _ => "Abort".to_owned(),
        };
        format!("group {} applies {what}, for copier {:?}", in_flight.group.0, in_flight.sender)
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.cluster.covered).0
    }
}

impl State {
    /// Whether the split and all requests have finished.
    pub(super) fn is_complete(&self) -> bool {
        let is_retired = |source: &GroupId| self.cluster.store(*source).state().is_retired();
        self.cluster.successors.is_some() && self.cluster.sources.iter().all(is_retired) && self.cluster.is_settled()
    }

    /// The copiers on members that no longer lead.
    pub(super) fn deposed(&self) -> impl Iterator<Item = usize> {
        (0..self.leaders.len()).filter(|index| self.leaders[*index].outdated.is_some())
    }

    fn seen_by(&self, leader: usize) -> (&Shared<Map>, &Shared<Store>) {
        let Leader { source, outdated, .. } = &self.leaders[leader];
        outdated.as_ref().map_or((&self.map, self.cluster.store(*source)), |(map, store)| (map, store))
    }

    fn has_work(&self, leader: usize) -> bool {
        let (map, store) = self.seen_by(leader);
        has_work(&map.topology, self.leaders[leader].source, &store.state())
    }

    fn take(&mut self, config: &Config, step: &Step) -> Result<(), String> {
        match step {
            Step::Request(request) => self.cluster.take(*request, &mut self.left)?,
            Step::StartAttempt => self.start_attempt(config)?,
            Step::Plan => {
                self.left.plans -= 1;
                self.change_topology(config, &self.map.topology.next())?;
            }
            Step::Cancel => {
                self.left.aborts -= 1;
                let topology = &self.map.topology;
                self.change_topology(config, &topology.aborted(topology.attempts, "").expect("an attempt"))?;
            }
            Step::Decide(leader) => self.decide(config, *leader),
            Step::Apply(in_flight) => self.apply(config, in_flight)?,
            Step::TimeOut(leader) => {
                self.left.timeouts -= 1;
                let abandon = |it: InFlight| InFlight { sender: it.sender.filter(|sender| sender != leader), ..it };
                self.in_flight = std::mem::take(&mut self.in_flight).into_iter().map(abandon).collect();
            }
            Step::Stall(leader) => {
                self.left.aborts -= 1;
                self.leaders[*leader].now = self.leaders[*leader].now + SPLIT_STALL_MAX;
                self.decide(config, *leader);
            }
            Step::Elect(source) => {
                self.left.elections -= 1;
                self.elect(*source);
            }
            Step::CatchUp { leader, is_source } => {
                let (map, store) = self.seen_by(*leader);
                let (map, store) = if *is_source {
                    (map, self.cluster.store(self.leaders[*leader].source))
                } else {
                    (&self.map, store)
                };
                self.leaders[*leader].outdated = Some((map.clone(), store.clone()));
            }
        }
        Ok(())
    }

    fn elect(&mut self, source: GroupId) {
        let outdated = Some((self.map.clone(), self.cluster.store(source).clone()));
        if let Some(deposed) = self.leaders.iter_mut().rfind(|leader| leader.source == source) {
            deposed.outdated = outdated;
        }
        let now = Instant::default();
        self.leaders.push(Leader { source, copier: Shared::new(Copier::new(source, now)), now, outdated: None });
    }

    fn start_attempt(&mut self, config: &Config) -> Result<(), String> {
        let mut next = self.map.topology.next();
        let holders = vec![vec![NODE]; if config.source == Source::Pair { 1 } else { 2 }];
        let attempt = next.start_attempt(&holders).expect("a growth is pending");
        let targets = attempt.split.targets.iter().map(|target| target.group());
        self.cluster.stores.extend(targets.map(|target| (target, Shared::new(Store::latest(target)))));
        self.change_topology(config, &next)
    }

    fn change_topology(&mut self, config: &Config, next: &Topology) -> Result<(), String> {
        let change =
            TopologyChange { version: next.version, topology: next.encode(), founders: Vec::new(), step: None };
        self.commit(config, GroupId::META, &Command::Topology(Box::new(change))).map(drop)
    }

    fn decide(&mut self, config: &Config, index: usize) {
        let (map, store) = self.seen_by(index);
        let (map, store) = (map.clone(), store.clone());
        let Leader { copier, now, .. } = &mut self.leaders[index];
        let Map { topology, routing } = &*map;
        let seen = Observation { now: *now, topology, routing, has_all_rules: true, state: store.state() };
        let proposals = match copier.decide(&seen) {
            Decision::Done | Decision::Wait => Vec::new(),
            Decision::Propose(proposals) => proposals,
            Decision::Read(request) => copier.on_pages(*now, request.read(&*store.view(), config.page_events_max)),
        };
        let send = |it: Proposal| InFlight { sender: Some(index), group: it.group, payload: it.command.encode() };
        self.in_flight.extend(proposals.into_iter().map(send));
    }

    fn apply(&mut self, config: &Config, in_flight: &InFlight) -> Result<(), String> {
        self.in_flight.remove(in_flight);
        let proposal = in_flight.proposal();
        let before = self.cluster.store(proposal.group).state().split;
        let result = self.commit(config, proposal.group, &proposal.command)?;
        let after = self.cluster.store(proposal.group).state().split;
        if let (SplitState::Receiving(before), SplitState::Receiving(after)) = (before, after)
            && after < before
        {
            return Err(format!(
                "P4: the cursor of target {} goes back from {before:?} to {after:?}",
                proposal.group.0
            ));
        }
        if let Command::Split(step) = &proposal.command {
            self.cover(in_flight.sender, step, (before, after), &result);
        }
        if let Some(Leader { copier, now, .. }) = in_flight.sender.map(|sender| &mut self.leaders[sender]) {
            copier.on_outcome(*now, &proposal, Ok(result));
        }
        Ok(())
    }

    fn cover(
        &mut self,
        sender: Option<usize>,
        step: &SplitStep,
        states: (SplitState, SplitState),
        result: &OutcomeResult,
    ) {
        let is_deposed = self.deposed().any(|leader| Some(leader) == sender);
        let is_ignored = match (step, result) {
            (SplitStep::Merge(_, MergeStep::Copy(changes)), OutcomeResult::Merge(Some(own), _)) => {
                own.cursor != changes.to
            }
            _ => matches!(step, SplitStep::Copy(_)) && states.0 == states.1,
        };
        let covered = &mut self.cluster.covered;
        covered.add_if(sender.is_none(), Situation::LateStep);
        covered.add_if(is_ignored, Situation::CopyIgnored);
        let is_from_floor = match step {
            SplitStep::Receive { floor } | SplitStep::Merge(_, MergeStep::Receive(floor)) => floor.0 > 1,
            _ => false,
        };
        covered.add_if(is_from_floor, Situation::CopiedFromFloor);
        covered.add_if(
            matches!(states, (SplitState::Sealed(..), SplitState::Reopened { .. })),
            Situation::ReopenedAfterSeal,
        );
        covered.add_if(*result == OutcomeResult::Topology(false), Situation::SwitchLost);
        covered.add_if(*result == OutcomeResult::Topology(true) && is_deposed, Situation::SwitchedByOldLeader);
    }

    /// Applies a command of a copier or the planner, and follows the topology that it stores.
    fn commit(&mut self, config: &Config, group: GroupId, command: &Command) -> Result<OutcomeResult, String> {
        let lease = self.cluster.lease();
        let result = self.cluster.store_mut(group).apply(command)?.result;
        if let OutcomeResult::Rejected(reject) = result {
            return Err(format!("P4: group {} rejects a step of the split: {reject}", group.0));
        }
        if result == OutcomeResult::Topology(true) {
            let stored = mvcc::topology(&*self.cluster.store(group).view()).map_err(fault)?.expect("it was stored");
            self.map = Map::of(config, Topology::decode(stored.1).map_err(fault)?)?;
            if let Some(done) = self.map.topology.replacements.first().filter(|_| self.cluster.successors.is_none()) {
                self.cluster.on_switched([0, done.targets.len() - 1].map(|at| done.targets[at].group()), lease)?;
            }
        }
        Ok(result)
    }
}

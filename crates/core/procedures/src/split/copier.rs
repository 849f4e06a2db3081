//! The decisions of a copier: from the topology, the state of the source and what the targets have reported, to the
//! next steps.
//!
//! Invariant: the switch is proposed only after every target has reported that it is open. The source is reopened or
//! retired only after a topology shows how group 0 has decided the attempt.

use std::collections::BTreeMap;
use std::time::Duration;

use base::limits::{SPLIT_SEALED_MAX, SPLIT_STALL_MAX};
use base::planted::{Defect, planted};
use base::{Fault, GroupId, Instant};
use mvcc::{
    Command, ImportCursor, MergeProgress, MergeSide, MergeStep, OutcomeResult, Reject, SourceReader, SplitSource,
    SplitState, SplitStep, SplitSwitch, State, TopologyChange,
};
use placement::{Attempt, Role, Topology};

use super::host::Milestone;
use super::pace::{PAGES_MAX, Pace, Position, Round};
use super::pages::{PageRequest, Pages, Proposal};
use crate::routing::Routing;

/// How often a source of a merge gets a new revision. Watches continue from the lower cursor of the two sources, so an
/// idle one would make them read the other's history again.
const STAMP_INTERVAL: Duration = Duration::from_secs(1);

/// What a member knows at one moment. Each part may be outdated, independently of the others.
#[derive(Clone, Copy, Debug)]
pub struct Observation<'a> {
    /// The time.
    pub now: Instant,
    /// The newest topology that it follows.
    pub topology: &'a Topology,
    /// Its routing.
    pub routing: &'a Routing,
    /// Whether the routing has all partition rules that were added before that topology, and none is undecided.
    pub has_all_rules: bool,
    /// The state of its replica of the source.
    pub state: State,
}

/// What a copier does next.
#[derive(Debug)]
pub enum Decision {
    /// Nothing is left to do for this source.
    Done,
    /// Decide again later.
    Wait,
    /// Propose these together, and pass each outcome to [`Copier::on_outcome`].
    Propose(Vec<Proposal>),
    /// Read the source, and pass the result to [`Copier::on_pages`].
    Read(Box<PageRequest>),
}

/// Whether the leader of a group with this state should run a copier.
#[must_use]
pub fn has_work(topology: &Topology, group: GroupId, state: &State) -> bool {
    attempt_on(topology, group).is_some() || final_step(topology, group, state).is_some()
}

fn attempt_on(topology: &Topology, source: GroupId) -> Option<&Attempt> {
    topology.attempt().filter(|_| position_of(topology, source).is_some())
}

/// The position of a group among the sources of the current or next attempt.
fn position_of(topology: &Topology, source: GroupId) -> Option<usize> {
    topology.growth.as_ref()?.sources().iter().position(|it| it.group() == source)
}

/// The step with which a source follows the decision of group 0, unless it has done so.
fn final_step(topology: &Topology, source: GroupId, state: &State) -> Option<SplitStep> {
    match topology.role(source) {
        // The switch itself retires group 0, which has no row. Any other group without one is about to be deleted.
        Role::Retired => (topology.rows.contains_key(&source) && !state.is_retired()).then_some(SplitStep::Retire),
        Role::Live => {
            let attempt = state.split.source()?.attempt;
            topology.is_over(attempt).then_some(SplitStep::Reopen { attempt })
        }
        Role::Target => None,
    }
}

/// The copier of one source.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Copier {
    source: GroupId,
    /// The attempt that it works on, or has worked on last.
    attempt: u64,
    targets: BTreeMap<GroupId, Target>,
    /// Present if the attempt is a merge.
    merge: Option<Merge>,
    reader: SourceReader,
    pace: Pace,
    /// The last round, and the lowest cursor once it is applied.
    round: Option<(Round, ImportCursor)>,
    events: u64,
    started_at: Instant,
    advanced_at: Instant,
    seal_proposed_at: Option<Instant>,
    /// When it found the source sealed.
    sealed_at: Option<Instant>,
    /// The version of the topology that the last failed switch would have stored.
    failed_switch: Option<u64>,
    /// The last error since the copy advanced.
    last_error: Option<String>,
    /// Why the attempt cannot succeed.
    failure: Option<String>,
}

/// What the copier of one source of a merge knows about the other.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Merge {
    side: MergeSide,
    /// How far the target has received the other source.
    other: Option<ImportCursor>,
    /// Whether the target has noted that both copies have caught up.
    are_ready: bool,
    /// When it last proposed a transaction that only takes a revision.
    stamped_at: Instant,
}

/// The most that a target has reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Target {
    Unknown,
    Receiving(ImportCursor),
    /// It has all of this source, and waits for the other source of the merge.
    Complete,
    Open,
}

impl Copier {
    /// A copier that knows nothing yet.
    #[must_use]
    pub fn new(source: GroupId, now: Instant) -> Self {
        Self {
            source,
            attempt: 0,
            targets: BTreeMap::new(),
            merge: None,
            reader: SourceReader::new(0),
            pace: Pace::new(),
            round: None,
            events: 0,
            started_at: now,
            advanced_at: now,
            seal_proposed_at: None,
            sealed_at: None,
            failed_switch: None,
            last_error: None,
            failure: None,
        }
    }

    /// The attempt that it works on, or has worked on last; 0 if there is none.
    #[must_use]
    pub const fn attempt(&self) -> u64 {
        self.attempt
    }

    /// How long it may wait for the targets before it must decide again, if the source is sealed.
    pub(super) fn sealed_time_left(&self, now: Instant) -> Option<Duration> {
        self.sealed_at.map(|sealed_at| SPLIT_SEALED_MAX.saturating_sub(now.since(sealed_at)))
    }

    /// Whether the copy must not be slowed down: clients wait for it, or write almost as fast as it copies.
    pub(super) const fn is_urgent(&self) -> bool {
        self.seal_proposed_at.is_some() || self.sealed_at.is_some() || self.pace.is_hurried()
    }

    /// Decides what to do next. Outcomes of earlier proposals may be missing, or may still follow.
    pub fn decide(&mut self, seen: &Observation<'_>) -> Decision {
        if let Some(step) = final_step(seen.topology, self.source, &seen.state) {
            self.attempt = self.attempt.max(seen.state.split.attempt());
            return self.propose(step);
        }
        let Some(attempt) = attempt_on(seen.topology, self.source) else { return Decision::Done };
        if self.attempt != attempt.number {
            let targets = attempt.split.targets.iter().map(|target| (target.group(), Target::Unknown)).collect();
            let (attempt, reader) = (attempt.number, SourceReader::new(attempt.number));
            let side =
                if position_of(seen.topology, self.source) == Some(0) { MergeSide::Lower } else { MergeSide::Upper };
            let is_merge = seen.topology.growth.as_ref().is_some_and(placement::Growth::is_merge);
            let merge = is_merge.then_some(Merge { side, other: None, are_ready: false, stamped_at: seen.now });
            *self = Self { attempt, targets, merge, reader, ..Self::new(self.source, seen.now) };
        }
        let source = seen.state.split.source().filter(|source| source.attempt == self.attempt);
        if source.is_some() && matches!(seen.state.split, SplitState::Sealed(..)) {
            self.sealed_at.get_or_insert(seen.now);
        }
        if let Some(reason) = self.reason_to_abort(seen, source) {
            return self.abort(seen.topology, &reason);
        }
        match source {
            None => self.begin(seen),
            Some(source) if self.slowest() == Target::Open => self.switch(seen.topology, source),
            // The copier of the other source opens the target, and switches.
            Some(_) if self.slowest() == Target::Complete => Decision::Wait,
            Some(source) => self.copy(seen, attempt, source),
        }
    }

    /// Takes the result of a [`Decision::Read`]. Returns what to propose, as for [`Decision::Propose`]; nothing if the
    /// reader has only searched for the cursors.
    pub fn on_pages(&mut self, now: Instant, pages: Result<Pages, Fault>) -> Vec<Proposal> {
        match pages {
            Ok(Pages { reader, round, cursors, proposals }) => {
                (self.reader, self.round) = (reader, cursors.into_values().min().map(|cursor| (round, cursor)));
                if proposals.is_empty() && !round.has_reached_end {
                    self.advanced_at = now;
                }
                proposals
            }
            Err(fault) => {
                self.failure = Some(format!("partition {} cannot be read: {fault}", self.source.0));
                Vec::new()
            }
        }
    }

    /// Takes the result of a proposal, or the error if there is none. Returns what it has achieved.
    pub fn on_outcome(
        &mut self,
        now: Instant,
        proposal: &Proposal,
        result: Result<OutcomeResult, String>,
    ) -> Option<Milestone> {
        let group = proposal.group.0;
        match (&proposal.command, result) {
            (Command::Split(step), Ok(OutcomeResult::Split(state))) => self.on_state(now, proposal.group, step, state),
            (Command::Split(step), Ok(OutcomeResult::Merge(own, other))) => {
                self.on_merge(now, proposal.group, step, own?, other)
            }
            (Command::Split(step), Ok(OutcomeResult::Topology(is_applied))) => self.on_switch(now, step, is_applied),
            (Command::Txn(_), _) => None,
            (_, Ok(OutcomeResult::Topology(is_applied))) => {
                self.failure.clone().filter(|_| is_applied).map(Milestone::Aborted)
            }
            (_, Ok(OutcomeResult::Rejected(Reject::NoSpace))) => {
                self.failure = Some(format!(
                    "a node of the new partition {group} has too little disk space, or has raised the alarm NOSPACE: free \
                     space, raise --quota-backend-bytes or add nodes"
                ));
                None
            }
            (_, Ok(OutcomeResult::Rejected(reject))) => {
                self.failure = Some(format!("group {group} has rejected a step: {reject}"));
                None
            }
            (_, Ok(other)) => Some(self.on_error(format!("group {group}: unexpected outcome {other:?}"))),
            (_, Err(error)) => Some(self.on_error(format!("group {group}: {error}"))),
        }
    }

    fn on_error(&mut self, error: String) -> Milestone {
        self.last_error = Some(error.clone());
        Milestone::Retrying(error)
    }

    fn on_state(&mut self, now: Instant, group: GroupId, step: &SplitStep, state: SplitState) -> Option<Milestone> {
        match (step, state) {
            (SplitStep::Begin { .. }, SplitState::Copying(_)) => Some(Milestone::Begun),
            (SplitStep::Seal { .. }, SplitState::Sealed(..)) => Some(Milestone::Sealed),
            (SplitStep::Reopen { .. }, SplitState::Reopened { .. }) => Some(Milestone::Reopened),
            (SplitStep::Retire, SplitState::Retired) => Some(Milestone::Retired),
            (_, SplitState::Receiving(cursor)) => self.on_target(now, group, step, Target::Receiving(cursor)),
            (_, SplitState::Opened) => self.on_target(now, group, step, Target::Open),
            _ => None,
        }
    }

    fn on_merge(
        &mut self,
        now: Instant,
        group: GroupId,
        step: &SplitStep,
        own: MergeProgress,
        other: Option<MergeProgress>,
    ) -> Option<Milestone> {
        let (merge, cursor) = (self.merge.as_mut()?, other.map(|other| other.cursor));
        merge.are_ready |= own.is_ready && other.is_some_and(|other| other.is_ready);
        if cursor > merge.other {
            // Waiting for a larger source is no stall.
            (merge.other, self.advanced_at) = (cursor, now);
        }
        self.on_target(now, group, step, if own.is_complete { Target::Complete } else { Target::Receiving(own.cursor) })
    }

    /// Returns a milestone if this was the slowest target.
    fn on_target(&mut self, now: Instant, group: GroupId, step: &SplitStep, reported: Target) -> Option<Milestone> {
        let before = self.slowest();
        let known = self.targets.get_mut(&group).filter(|known| **known < reported)?;
        if std::mem::replace(known, reported) == Target::Unknown {
            // Nodes create replicas one at a time, so the slowest of many targets may take long to appear.
            self.advanced_at = now;
        }
        if let SplitStep::Copy(changes) | SplitStep::Merge(_, MergeStep::Copy(changes)) = step {
            self.events += changes.events.len() as u64;
        }
        let milestone = match (before, self.slowest()) {
            (before, after) if before == after => return None,
            (_, Target::Open) => Milestone::Opened,
            (Target::Unknown, _) => Milestone::Receiving,
            (Target::Receiving(_) | Target::Complete | Target::Open, _) => Milestone::Copied,
        };
        (self.advanced_at, self.last_error) = (now, None);
        Some(milestone)
    }

    fn on_switch(&mut self, now: Instant, step: &SplitStep, is_applied: bool) -> Option<Milestone> {
        let switch = step.switch()?;
        self.failed_switch = (!is_applied).then_some(switch.change.version);
        let paused_at = self.seal_proposed_at.or(self.sealed_at).unwrap_or(now);
        let (copy, pause) = (paused_at.since(self.started_at), now.since(paused_at));
        is_applied.then_some(Milestone::Switched { events: self.events, copy, pause })
    }

    fn slowest(&self) -> Target {
        self.targets.values().copied().min().unwrap_or(Target::Unknown)
    }

    fn reason_to_abort(&self, seen: &Observation<'_>, source: Option<SplitSource>) -> Option<String> {
        // A switch that lost against another change of the topology is followed by a newer topology.
        let was_refused = self.failed_switch == Some(seen.topology.version + 1);
        let partition = self.source.0;
        if self.failure.is_some() {
            self.failure.clone()
        } else if was_refused || source.is_some_and(|source| seen.routing.known() > source.rules) {
            Some(format!("the partition rules changed while partition {partition} was copied"))
        } else if source.is_some() && self.slowest() == Target::Open {
            // An abort would need group 0 as much as the switch does.
            None
        } else if self.sealed_time_left(seen.now) == Some(Duration::ZERO) {
            let seconds = SPLIT_SEALED_MAX.as_secs();
            Some(format!("requests to partition {partition} were paused for {seconds} s: {}", self.obstacle(seen)))
        } else if seen.now.since(self.advanced_at) >= SPLIT_STALL_MAX {
            let seconds = SPLIT_STALL_MAX.as_secs();
            Some(format!("the copy of partition {partition} made no progress for {seconds} s: {}", self.obstacle(seen)))
        } else {
            None
        }
    }

    /// The likely reason for a lack of progress.
    fn obstacle(&self, seen: &Observation<'_>) -> String {
        match &self.last_error {
            Some(error) => format!("{error}; see `sinew status`"),
            None if seen.state.ahead > 0 => "a cross-partition transaction is open; see `sinew txn list`".to_owned(),
            None if !seen.has_all_rules => "a partition rule is undecided; repeating the command decides it".to_owned(),
            None if self.merge.is_some_and(|merge| !merge.are_ready) || self.slowest() == Target::Complete => {
                "the other partition of the merge is too slow; see `sinew status`".to_owned()
            }
            None => "the new partitions are too slow; see `sinew status`".to_owned(),
        }
    }

    fn propose(&self, step: SplitStep) -> Decision {
        Decision::Propose(vec![Proposal::step(self.source, step)])
    }

    fn begin(&self, seen: &Observation<'_>) -> Decision {
        // Otherwise the source knows more about the attempt than the topology does.
        let is_new = seen.state.split.attempt() < self.attempt && !seen.state.is_retired();
        match is_new && seen.has_all_rules {
            true => self.propose(SplitStep::Begin { attempt: self.attempt, rules: seen.routing.known() }),
            false => Decision::Wait,
        }
    }

    fn copy(&mut self, seen: &Observation<'_>, attempt: &Attempt, source: SplitSource) -> Decision {
        let side = self.merge.map(|merge| merge.side);
        let Target::Receiving(ImportCursor { revision: copied, .. }) = self.slowest() else {
            let unknown = self.targets.iter().filter(|(_, target)| **target == Target::Unknown);
            let receive =
                |(group, _): (&GroupId, _)| Proposal::for_target(*group, side, MergeStep::Receive(source.floor));
            return Decision::Propose(unknown.map(receive).collect());
        };
        let is_due =
            |merge: &&mut Merge| self.sealed_at.is_none() && seen.now.since(merge.stamped_at) >= STAMP_INTERVAL;
        if let Some(merge) = self.merge.as_mut().filter(is_due) {
            merge.stamped_at = seen.now;
            return Decision::Propose(vec![Proposal {
                group: self.source,
                command: Command::Txn(mvcc::Txn::default()),
            }]);
        }
        let (complete, newest) = (seen.state.revision, seen.state.newest());
        let round = self.round.take().filter(|(_, end)| self.slowest() >= Target::Receiving(*end));
        let (is_sealed, position) = (self.sealed_at.is_some(), Position { copied, complete, newest });
        if !is_sealed && self.pace.on_position(source.floor, position, round.map(|(round, _)| round)) {
            if self.merge.is_some_and(|merge| !merge.are_ready) {
                let ready = |target: &GroupId| Proposal::for_target(*target, side, MergeStep::Ready);
                return Decision::Propose(self.targets.keys().map(ready).collect());
            }
            self.seal_proposed_at = Some(seen.now);
            return self.propose(SplitStep::Seal { attempt: self.attempt });
        }
        // All copiers of an attempt must divide the keys by the same map.
        let routing = seen.routing;
        let has_map = routing.known() == source.rules && routing.map().splits() == seen.topology.splits;
        if !has_map || (copied >= complete && seen.state.split.final_revision().is_none()) {
            return Decision::Wait;
        }
        let divider = match routing.map().divider(&attempt.split) {
            Ok(divider) => divider,
            Err(error) => return self.abort(seen.topology, &error.to_string()),
        };
        let cursor = |(group, target): (&GroupId, &Target)| match target {
            Target::Receiving(cursor) => Some((*group, *cursor)),
            Target::Unknown | Target::Complete | Target::Open => None,
        };
        let cursors = self.targets.iter().filter_map(cursor).collect();
        let pages_max = if is_sealed { PAGES_MAX } else { self.pace.pages() };
        Decision::Read(Box::new(PageRequest { reader: self.reader.clone(), cursors, divider, side, pages_max }))
    }

    fn switch(&self, topology: &Topology, source: SplitSource) -> Decision {
        let Some((next, replacement)) = topology.switched(self.attempt).zip(topology.attempted()) else {
            return Decision::Wait;
        };
        let (change, targets) = (change_to(&next), self.targets.keys().copied().collect());
        let (lower, upper) = (replacement.sources[0].group(), replacement.sources.get(1).map(|upper| upper.group()));
        let switch = SplitSwitch { change, attempt: self.attempt, source: lower, targets, rules: source.rules };
        let step = match next.uses_key_ranges() {
            true => SplitStep::Replace { switch, upper, live: next.live_rows().map(|(group, _)| group).collect() },
            false => SplitStep::Switch(switch),
        };
        Decision::Propose(vec![Proposal::step(GroupId::META, step)])
    }

    fn abort(&mut self, topology: &Topology, reason: &str) -> Decision {
        let Some(next) = topology.aborted(self.attempt, reason) else { return Decision::Wait };
        self.failure = Some(reason.to_owned());
        let abort = Proposal { group: GroupId::META, command: Command::Topology(Box::new(change_to(&next))) };
        let reopen = || Proposal::step(self.source, SplitStep::Reopen { attempt: self.attempt });
        Decision::Propose([abort].into_iter().chain(planted(Defect::ReopenedEarly).then(reopen)).collect())
    }
}

fn change_to(next: &Topology) -> TopologyChange {
    TopologyChange { version: next.version, topology: next.encode(), founders: Vec::new(), step: None }
}

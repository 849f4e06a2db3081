//! Rebuilds the newest state of one group from all engines and logs that have a part of it.
//!
//! Without damage that is the most advanced replica, with its log replayed. Otherwise each copy is replayed until it
//! needs an unknown row, and the copies fill each other's gaps, for as long as either makes progress.
//!
//! Invariant: whatever the result may lack is among its losses.

use std::cmp::Reverse;
use std::sync::Arc;

use base::{Ballot, Fault, GroupId, Index, ReplicaId};
use bytes::Bytes;
use kernel::{Mark, Recovered, Remains};
use mvcc::{Command, Engine as _, GroupEngine, Machine, Space, State, View};
use storage::LsmEngine;
use storage::engine::{MARK_KEY, Salvaged};

use super::survivors::Survivor;
use super::unknown::{Guard, Time, Unknown};

const LOST_LIST: &str = "the engine's list of tables. The tables that were found have the recorded number of keys, but \
    if one is missing or obsolete, values may be outdated, and deleted users or leases may be back";

/// The newest state of a group.
pub(super) struct Replica<'a> {
    /// The member whose engine it is based on.
    pub(super) survivor: &'a Survivor,
    pub(super) id: ReplicaId,
    pub(super) engine: Arc<LsmEngine>,
    /// The end of its log.
    pub(super) mark: Mark,
    /// Whether it has applied anything.
    pub(super) has_state: bool,
    /// Whether it was damaged, so that its history is incomplete.
    pub(super) is_salvaged: bool,
    /// What no directory has an intact copy of.
    pub(super) losses: Vec<String>,
}

impl<'a> Replica<'a> {
    /// Of equal replicas, this takes that of the earlier member. `None` if no member has one that was complete.
    pub(super) fn of(survivors: &'a [Survivor], group: GroupId) -> Result<Option<Self>, Fault> {
        let mut candidates = candidates(survivors, group)?;
        let Some(target) = candidates.first().map(Candidate::progress) else { return Ok(None) };
        // The end of another log may have been replaced by a later leader.
        candidates.iter_mut().filter(|it| it.progress() < target).for_each(Candidate::keep_committed);
        // An engine without its list is the last resort.
        candidates.sort_by_key(|it| it.is_unproven);
        let proven = candidates.partition_point(|it| !it.is_unproven);
        while !advance(&mut candidates[..proven], target)? {}
        if !candidates.iter().any(|it| it.is_complete(target)) {
            while !advance(&mut candidates, target)? {}
        }
        let rank = |it: &Candidate<'_>| (Reverse((it.progress(), it.index)), it.gaps(), it.is_unproven);
        let Some(mut best) = candidates.into_iter().min_by_key(rank) else { return Ok(None) };
        let mut losses = best.give_up_unknown()?;
        losses.extend(lost_entries(survivors, &best));
        if best.is_unproven {
            losses.push(LOST_LIST.to_owned());
        }
        Ok(Some(Self {
            survivor: best.survivor,
            id: best.id,
            engine: Arc::clone(best.store.shared()),
            has_state: best.unknown.is_some() || mvcc::mark(&*best.store.view())?.is_some(),
            is_salvaged: best.unknown.is_some(),
            mark: best.remains.mark,
            losses,
        }))
    }
}

/// How far a log reaches. A longer one may end with entries that a later leader has replaced.
type Progress = (Ballot, Index);

/// One engine's state of a group, and the best log that continues it.
struct Candidate<'a> {
    survivor: &'a Survivor,
    id: ReplicaId,
    store: GroupEngine<LsmEngine>,
    /// `None` if the store had no damage.
    unknown: Option<Unknown>,
    /// Whether any rows are from an engine that has lost its list of tables.
    is_unproven: bool,
    /// The index that the store has reached; `None` if its mark is lost.
    index: Option<Index>,
    remains: Remains,
    /// The index up to which the log is known to be committed.
    commit: Index,
    /// The number of commands that are applied.
    applied: usize,
}

/// The candidates, the most advanced first.
fn candidates(survivors: &[Survivor], group: GroupId) -> Result<Vec<Candidate<'_>>, Fault> {
    let mut found = Vec::new();
    for survivor in survivors {
        for copy in &survivor.copies {
            found.extend(Candidate::of(survivors, survivor, copy, group)?);
        }
    }
    found.sort_by_key(|it| (Reverse(it.progress()), it.gaps()));
    Ok(found)
}

/// Takes one step with each candidate. Returns whether one is complete, or none can get any further.
fn advance(candidates: &mut [Candidate<'_>], target: Progress) -> Result<bool, Fault> {
    let mut has_advanced = false;
    for at in 0..candidates.len() {
        let (before, rest) = candidates.split_at_mut(at);
        let Some((candidate, after)) = rest.split_first_mut() else { break };
        for donor in before.iter().chain(&*after) {
            has_advanced |= candidate.fill_from(donor)?;
        }
    }
    // This comes last, because a replay may compact the history that another candidate needs.
    for candidate in candidates {
        has_advanced |= candidate.replay(false)?;
        if candidate.is_complete(target) {
            return Ok(true);
        }
    }
    Ok(!has_advanced)
}

impl<'a> Candidate<'a> {
    fn of(all: &[Survivor], survivor: &'a Survivor, copy: &Salvaged, group: GroupId) -> Result<Option<Self>, Fault> {
        let Some(&(_, protocol, id)) = survivor.identity.replicas.iter().find(|(listed, ..)| *listed == group) else {
            return Ok(None);
        };
        let (space, node) = (Space::of(group)?, survivor.identity.node);
        let mut unknown = Unknown::of(space, &copy.lost);
        let is_lost = unknown.as_ref().is_some_and(|unknown| unknown.hides(MARK_KEY));
        let stored = copy.engine.applied_mark(space)?.filter(|_| !is_lost);
        let is_unproven = copy.is_unlisted;
        if is_unproven {
            if stored.is_none() || !is_consistent(space, &*space.view(copy.engine.view()))? {
                return Ok(None);
            }
            unknown.get_or_insert_default();
        }
        let mark = stored.clone().unwrap_or_default();
        let mut best = None;
        let is_any_damaged = all.iter().any(Survivor::is_damaged);
        let others = all.iter().filter(|other| is_any_damaged && other.identity.node != node);
        for log in [survivor].into_iter().chain(others).filter_map(|it| it.log_of(group)).filter(|_| !is_lost) {
            let Some(entries) = log.after(group, &mark)? else { continue };
            let (commit, remains) = (entries.commit, node::refound::remains(group, node, protocol, entries)?);
            if best.as_ref().is_none_or(|(_, best)| progress(&remains) > progress(best)) {
                best = Some((commit, remains));
            }
        }
        let (commit, remains) = match best {
            Some(best) => best,
            None if !survivor.is_damaged() => return Err(survivor.gap_before_log(group)),
            None if stored.is_none() && !is_lost => return Ok(None),
            None => (Index(0), node::refound::remains(group, node, protocol, Recovered::after(mark.clone()))?),
        };
        // A replica that the planner added has everything from before its addition once it has that entry.
        let is_complete = id.0 == node.0 || remains.mark.membership.contains(id) || is_lost;
        let (store, index) = (GroupEngine::new(Arc::clone(&copy.engine), space), mark.position.index);
        let index = (!is_lost).then_some(index);
        Ok(is_complete.then_some(Self {
            survivor,
            id,
            store,
            unknown,
            is_unproven,
            index,
            remains,
            commit,
            applied: 0,
        }))
    }

    fn progress(&self) -> Progress {
        progress(&self.remains)
    }

    fn gaps(&self) -> usize {
        self.unknown.as_ref().map_or(0, Unknown::count)
    }

    fn is_complete(&self, target: Progress) -> bool {
        self.progress() == target && self.index == Some(self.remains.mark.position.index) && self.gaps() == 0
    }

    fn keep_committed(&mut self) {
        let committed = self.remains.indexes.partition_point(|index| *index <= self.commit);
        self.remains.commands.truncate(committed);
    }

    /// Returns whether this has taken any rows.
    fn fill_from(&mut self, donor: &Self) -> Result<bool, Fault> {
        let time = self.time_in(donor)?;
        let (Some(unknown), Some(time)) = (&mut self.unknown, time) else { return Ok(false) };
        let lacking = donor.unknown.clone().unwrap_or_default();
        let has_taken = unknown.fill(&self.store, (&*donor.store.view(), &lacking), time)?;
        self.is_unproven |= has_taken && donor.is_unproven;
        Ok(has_taken)
    }

    /// Which rows of `donor` may equal the unknown ones.
    fn time_in(&self, donor: &Self) -> Result<Option<Time>, Fault> {
        let (Some(own), Some(index)) = (self.index, donor.index) else { return Ok(None) };
        if index <= own {
            return Ok(Some(Time::Latest(index)));
        }
        let (Some(own), Some(later)) = (self.state()?, donor.state()?) else { return Ok(None) };
        // Behind an open transaction, the rows are those of no single revision.
        let is_at_revision = own.ahead == 0 && own.check_readable().is_ok();
        let is_in_history = later.compacted <= own.revision && !later.is_retired();
        Ok((is_at_revision && is_in_history).then_some(Time::Past(own.revision)))
    }

    /// `None` if its row is unknown.
    fn state(&self) -> Result<Option<State>, Fault> {
        if self.unknown.as_ref().is_some_and(|unknown| unknown.hides(mvcc::STATE_ROW)) {
            return Ok(None);
        }
        mvcc::state(&*self.store.view()).map(Some)
    }

    /// Applies commands until one needs an unknown row. Returns whether it has applied any. With `accepts_loss`, a put
    /// replaces an unknown key as if that were absent.
    fn replay(&mut self, accepts_loss: bool) -> Result<bool, Fault> {
        if self.index.is_none() {
            return Ok(false);
        }
        let (before, mut end) = (self.applied, self.remains.commands.len());
        let mut machine = None;
        while self.applied < end {
            let guard = Guard::new(&self.unknown.clone().unwrap_or_default());
            let mut count = 0;
            match self.apply_batch(&mut machine, &guard, (end, accepts_loss), &mut count) {
                Ok(()) => self.applied += count,
                // The commands before that one are applied in a batch of their own.
                Err(_) if guard.has_refused() => end = self.applied + count,
                Err(fault) => return Err(fault),
            }
        }
        let next = self.remains.indexes.get(self.applied);
        let mut index = next.map_or(self.remains.mark.position.index, |next| next.prev());
        if self.applied == self.remains.commands.len() && next.is_some() {
            index = index.min(self.commit);
        }
        self.index = self.index.max(Some(index));
        Ok(self.applied > before)
    }

    /// Applies a batch of the commands before `end`, and counts them as it goes. After an error nothing is written.
    fn apply_batch(
        &mut self,
        machine: &mut Option<Machine>,
        guard: &Arc<Guard>,
        (end, accepts_loss): (usize, bool),
        count: &mut usize,
    ) -> Result<(), Fault> {
        let machine = match machine {
            Some(machine) => machine,
            None if accepts_loss => machine.insert(Machine::open(&self.store)?),
            None => machine.insert(Machine::of_view(&*guard.over(self.store.view()), self.store.space())?),
        };
        let mut apply = machine.begin(guard.over(self.store.view()))?;
        for command in &self.remains.commands[self.applied..end] {
            guard.set_lenient(accepts_loss && Command::decode(command.clone()).is_ok_and(|it| is_plain_put(&it)));
            apply.command(command, false)?;
            *count += 1;
            if apply.is_full() {
                break;
            }
        }
        let mut mark = Vec::new();
        kernel::wire::encode_mark(&self.remains.mark, &mut mark);
        let (batch, _) = apply.finish(Bytes::from(mark));
        self.unknown.iter_mut().for_each(|unknown| unknown.written(&batch));
        self.store.write(batch)?;
        let engine = self.store.shared();
        while engine.wants_maintenance() && engine.maintain()? {}
        Ok(())
    }

    /// Continues without the rows that are still unknown, and describes them.
    fn give_up_unknown(&mut self) -> Result<Vec<String>, Fault> {
        let Some(unknown) = &mut self.unknown else { return Ok(Vec::new()) };
        self.store.write(mvcc::recount(&*self.store.view())?)?;
        unknown.recounted();
        if self.replay(true)? {
            self.store.write(mvcc::recount(&*self.store.view())?)?;
        }
        Ok(self.unknown.iter().flat_map(Unknown::describe).collect())
    }
}

fn progress(Remains { mark, .. }: &Remains) -> Progress {
    (mark.max_origin, mark.position.index)
}

/// Whether the rows of a store agree with each other. They do not if an obsolete table has brought deleted keys back.
fn is_consistent(space: Space, view: &dyn View) -> Result<bool, Fault> {
    match Machine::of_view(view, space).and_then(|_| mvcc::keys_match_state(view)) {
        Err(fault) if fault.is_corruption() => Ok(false),
        result => result,
    }
}

/// Whether the value that a command writes is the same whatever the key had before.
fn is_plain_put(command: &Command) -> bool {
    match command {
        Command::Put(put) => !put.ignore_value && !put.ignore_lease,
        Command::ByUser(wrapper) => is_plain_put(&wrapper.command),
        Command::Stamped(wrapper) => is_plain_put(&wrapper.command),
        _ => false,
    }
}

/// The log entries that a member had, and that the best candidate could not apply.
fn lost_entries(survivors: &[Survivor], best: &Candidate<'_>) -> Option<String> {
    let (group, Mark { position, membership, .. }) = (best.store.space().group(), &best.remains.mark);
    let Some(index) = best.index else {
        return Some("the position in the log, and so all writes since the engine's last flush".to_owned());
    };
    let mut known_end = position.index;
    let mut may_continue = false;
    // Every committed entry is in one of the logs of a majority.
    let has_intact_log = |it: &&Survivor| it.log_of(group).is_some_and(|log| log.damage().is_none());
    let votes = |it: &&Survivor| membership.all_voters().any(|id| membership.nodes.get(&id) == Some(&it.identity.node));
    let has_majority =
        2 * survivors.iter().filter(has_intact_log).filter(votes).count() > membership.all_voters().count();
    for survivor in survivors.iter().filter(|it| it.is_damaged() && it.lists(group)) {
        match survivor.log_of(group) {
            Some(log) if log.base(group) > index || log.damage().is_some() && !has_majority => {
                let (end, is_proven) = log.end(group);
                known_end = known_end.max(end);
                may_continue |= !is_proven;
            }
            Some(_) => {}
            None => may_continue |= !has_majority,
        }
    }
    match (may_continue, known_end > index) {
        (true, _) => Some(format!("any log entries from {} on", index.next())),
        (false, true) => Some(format!("the log entries {} through {known_end}", index.next())),
        (false, false) => None,
    }
}

/// The membership of a group at the end of its best log.
pub(super) fn last_mark(survivors: &[Survivor], group: GroupId) -> Result<Option<Mark>, Fault> {
    Ok(candidates(survivors, group)?.into_iter().next().map(|best| best.remains.mark))
}

//! The states of the kernel's model and their successors. A state is a short array of integers: the interned hosts and
//! history, the fault counts, and the packets in flight.
//!
//! Invariant: the successors of a state are always generated in the same order, so a path is a list of small indexes.

use std::collections::BTreeSet;
use std::rc::Rc;

use base::ReplicaId;
use kernel::{Body, Lapse, Message};

use crate::config::{Bounds, Config};
use crate::coverage::{Situation, Situations};
use crate::hashing::{FixedMap, Interner};
use crate::history::{History, Violation, compare};
use crate::host::{Event, Host, Input, Packet, needs_atomic_batches};
use crate::transitions::{Outcome, TransitionCache};

/// How often each bounded thing has happened.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Spent([u8; 12]);

/// Positions in [`Spent`].
#[derive(Clone, Copy)]
enum Bounded {
    Campaigns,
    StepDowns,
    Heartbeats,
    Quiescences,
    Crashes,
    Duplicates,
    Proposals,
    Reads,
    Changes,
    Transfers,
    Compactions,
    SnapshotRequests,
}

impl Spent {
    const fn get(self, kind: Bounded) -> u8 {
        self.0[kind as usize]
    }

    const fn allows(self, bounds: &Bounds, kind: Bounded) -> bool {
        let most = match kind {
            Bounded::Campaigns => bounds.campaigns,
            Bounded::StepDowns => bounds.step_downs,
            Bounded::Heartbeats => bounds.heartbeats,
            Bounded::Quiescences => bounds.quiescences,
            Bounded::Crashes => bounds.crashes,
            Bounded::Duplicates => bounds.duplicates,
            Bounded::Proposals => bounds.proposals,
            Bounded::Reads => bounds.reads,
            Bounded::Changes => bounds.changes,
            Bounded::Transfers => bounds.transfers,
            Bounded::Compactions => bounds.compactions,
            Bounded::SnapshotRequests => bounds.snapshot_requests,
        };
        self.get(kind) < most
    }
}

/// A state, unpacked.
#[derive(Debug)]
struct State {
    hosts: Vec<u32>,
    history: u32,
    spent: Spent,
    /// In ascending order.
    net: Vec<u32>,
}

/// A state as it is kept: the hosts, the past, what is spent, the packets.
pub(crate) type PackedState = Box<[u32]>;

impl Clone for State {
    fn clone(&self) -> Self {
        Self { hosts: self.hosts.clone(), history: self.history, spent: self.spent, net: self.net.clone() }
    }

    /// Without allocating: this happens once per transition.
    fn clone_from(&mut self, source: &Self) {
        self.hosts.clone_from(&source.hosts);
        (self.history, self.spent) = (source.history, source.spent);
        self.net.clone_from(&source.net);
    }
}

impl State {
    fn pack_into(&self, net: &[u32], words: &mut Vec<u32>) {
        words.clear();
        words.extend(&self.hosts);
        words.push(self.history);
        words.extend(self.spent.0.chunks(4).map(|c| u32::from_le_bytes([c[0], c[1], c[2], c[3]])));
        words.extend(net);
    }

    fn unpack(words: &[u32], hosts: usize) -> Self {
        let mut spent = Spent::default();
        for (bytes, word) in spent.0.chunks_mut(4).zip(&words[hosts + 1..hosts + 4]) {
            bytes.copy_from_slice(&word.to_le_bytes());
        }
        Self { hosts: words[..hosts].to_vec(), history: words[hosts], spent, net: words[hosts + 4..].to_vec() }
    }
}

/// A transition out of a state.
#[derive(Clone, Debug)]
pub(crate) struct Action {
    /// Position of the host.
    at: usize,
    input: Input,
    /// The packet that arrives stays in the network as well.
    stays: bool,
}

/// One state that follows.
pub(crate) struct Successor<'a> {
    pub(crate) words: &'a [u32],
    pub(crate) situations: Situations,
    pub(crate) violation: Violation,
}

/// Generates and checks states, which it handles in packed form.
pub(crate) struct World {
    pub(crate) cache: TransitionCache,
    numbers: Vec<u64>,
    histories: Interner<History>,
    /// Verdicts on pairs of hosts, and of a host and a past.
    compared: FixedMap<(u32, u32), Violation>,
    checked: FixedMap<(u32, u32), Violation>,
}

impl World {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            cache: TransitionCache::new(config),
            numbers: config.hosts(),
            histories: Interner::new(),
            compared: FixedMap::default(),
            checked: FixedMap::default(),
        }
    }

    /// The first state.
    pub(crate) fn initial(&mut self) -> PackedState {
        let config = Rc::clone(&self.cache.config);
        let hosts = self.numbers.iter().map(|number| self.cache.hosts.intern(Host::new(&config, *number))).collect();
        let history = self.histories.intern(History::default());
        let mut state = State { hosts, history, spent: Spent::default(), net: Vec::new() };
        if let Some(at) = self.numbers.iter().position(|number| *number == config.leader) {
            self.elect(&mut state, at);
        }
        let mut words = Vec::new();
        state.pack_into(&state.net, &mut words);
        words.into()
    }

    /// Elects the host at `at`, without faults, and lets all hosts learn of it.
    fn elect(&mut self, state: &mut State, at: usize) {
        let mut next = Some((at, Input::Campaign));
        while let Some((at, input)) = next {
            let outcome = self.cache.step(state.hosts[at], input);
            let (situations, violation) = self.take(state, &Action { at, input, stays: false }, &outcome);
            assert!(violation.is_none(), "the initial election violates an invariant: {violation:?} {situations:?}");
            let unsynced = |at: &usize| self.cache.hosts.get(state.hosts[*at]).disk.batches() > 0;
            next = (0..state.hosts.len()).find(unsynced).map(|at| (at, Input::Persist));
            if next.is_none() && !state.net.is_empty() {
                let packet = state.net[0];
                next = Some((self.position(packet), Input::Deliver(packet, Lapse::Silence)));
            }
        }
        state.spent = Spent::default();
    }

    /// Where a packet goes to.
    fn position(&self, packet: u32) -> usize {
        self.cache.position(packet)
    }

    /// Calls `visit` with every state that follows `words`.
    pub(crate) fn successors(&mut self, words: &[u32], mut visit: impl FnMut(&Action, Successor<'_>)) {
        let state = State::unpack(words, self.numbers.len());
        let mut row = Vec::new();
        let mut next = state.clone();
        for action in self.actions(&state) {
            let outcome = self.cache.step(state.hosts[action.at], action.input);
            if !self.is_within(&state, &action, &outcome) {
                continue;
            }
            next.clone_from(&state);
            let (mut situations, violation) = self.take(&mut next, &action, &outcome);
            let in_flight = self.cache.config.bounds.in_flight;
            situations.add_if(next.net.len() > in_flight, Situation::Dropped);
            each_fitting(&next.net, in_flight, &mut |net| {
                next.pack_into(net, &mut row);
                if *row != *words || violation.is_some() {
                    visit(&action, Successor { words: &row, situations, violation: violation.clone() });
                }
            });
        }
    }

    /// Everything that may happen, in order.
    fn actions(&mut self, state: &State) -> Vec<Action> {
        let mut actions = Vec::new();
        let config = Rc::clone(&self.cache.config);
        let bounds = &config.bounds;
        let allows = |kind| state.spent.allows(bounds, kind);
        for (nth, packet) in state.net.iter().enumerate() {
            if nth > 0 && state.net[nth - 1] == *packet {
                continue;
            }
            let at = self.position(*packet);
            for lapse in self.lapses(state.hosts[at], *packet) {
                let input = Input::Deliver(*packet, lapse);
                actions.push(Action { at, input, stays: false });
                if allows(Bounded::Duplicates) {
                    actions.push(Action { at, input, stays: true });
                }
            }
        }
        for at in 0..state.hosts.len() {
            let host = self.cache.hosts.get(state.hosts[at]);
            self.actions_at(&config, state, at, host, &mut |input| {
                actions.push(Action { at, input, stays: false });
            });
        }
        actions
    }

    fn actions_at(&self, config: &Config, state: &State, at: usize, host: &Host, add: &mut impl FnMut(Input)) {
        let allows = |kind| state.spent.allows(&config.bounds, kind);
        let leads = host.replica.is_leader();
        let number = self.numbers[at];
        let may_campaign = config.candidates.is_empty() || config.candidates.contains(&number);
        if !leads && may_campaign && allows(Bounded::Campaigns) {
            add(Input::Campaign);
        }
        if leads && allows(Bounded::StepDowns) {
            add(Input::StepDown);
        }
        if leads && allows(Bounded::Heartbeats) {
            add(Input::Heartbeat);
        }
        if allows(Bounded::Quiescences) {
            add(Input::Quiesce);
        }
        if host.replica.is_quiesced() {
            add(Input::Wake);
        }
        if host.disk.batches() > 0 {
            add(Input::Persist);
        }
        if allows(Bounded::Crashes) && config.is_crash_prone(number) {
            (0..=host.disk.unsynced(needs_atomic_batches(config.protocol)))
                .for_each(|kept| add(Input::Crash { kept: u8::try_from(kept).expect("few") }));
        }
        if leads && allows(Bounded::Proposals) {
            add(Input::Propose { value: state.spent.get(Bounded::Proposals) + 1 });
        }
        if allows(Bounded::Reads) {
            add(Input::Read { id: state.spent.get(Bounded::Reads) + 1 });
        }
        if leads && allows(Bounded::Changes) {
            add(Input::Change);
        }
        if leads && allows(Bounded::Transfers) {
            self.numbers.iter().filter(|to| **to != number).for_each(|to| add(Input::Transfer { to: *to }));
        }
        if leads && state.spent.get(Bounded::Transfers) > 0 {
            add(Input::HandoverExpires);
        }
        if allows(Bounded::Compactions) {
            add(Input::Compact);
        }
        if leads && allows(Bounded::SnapshotRequests) {
            config.crash_prone.iter().for_each(|from| add(Input::RequestSnapshot { from: *from }));
        }
    }

    /// The assumptions under which a packet may arrive.
    fn lapses(&mut self, host: u32, packet: u32) -> Vec<Lapse> {
        let requests_vote = matches!(
            &**self.cache.packets.get(packet),
            Packet::Message(Message { body: Body::PreVote { .. } | Body::Elect { .. }, .. })
        );
        if !requests_vote || !self.cache.config.stickiness {
            return vec![Lapse::Silence];
        }
        let lenient = self.cache.step(host, Input::Deliver(packet, Lapse::Silence));
        let sticky = self.cache.step(host, Input::Deliver(packet, Lapse::Nothing));
        let same = (lenient.host, &lenient.sent) == (sticky.host, &sticky.sent);
        if same { vec![Lapse::Silence] } else { vec![Lapse::Silence, Lapse::Nothing] }
    }

    /// Whether the action does something and speaks of no round beyond the bound.
    fn is_within(&self, state: &State, action: &Action, outcome: &Outcome) -> bool {
        let before = state.hosts[action.at];
        let delivers = matches!(action.input, Input::Deliver(..));
        let idle = outcome.host == before && outcome.sent.is_empty() && outcome.events.is_empty();
        let pointless = idle && (!delivers || action.stays) && outcome.violation.is_none();
        outcome.round <= self.cache.config.bounds.rounds && !pointless
    }

    /// Applies an action's outcome to `state` and checks the result.
    fn take(&mut self, state: &mut State, action: &Action, outcome: &Outcome) -> (Situations, Violation) {
        let &Action { at, input, stays } = action;
        let mut situations = outcome.situations;
        situations.add_if(matches!(input, Input::Deliver(_, Lapse::Nothing)), Situation::Sticky);
        situations.add_if(stays, Situation::Duplicated);
        spend(&mut state.spent, input, stays);
        if let Input::Deliver(packet, _) = input
            && !stays
        {
            let nth = state.net.binary_search(&packet).expect("a packet in flight arrives");
            state.net.remove(nth);
        }
        let before = std::mem::replace(&mut state.hosts[at], outcome.host);
        if before != outcome.host {
            state.net.retain(|packet| self.position(*packet) != at || !self.cache.is_dead(outcome.host, *packet));
        }
        for packet in &outcome.sent {
            if !self.cache.is_dead(state.hosts[self.position(*packet)], *packet) {
                state.net.push(*packet);
            }
        }
        state.net.sort_unstable();
        let violation = self.check_transition(state, action, before, outcome, &mut situations);
        (situations, violation)
    }

    /// Updates the history and checks the invariants.
    fn check_transition(
        &mut self,
        state: &mut State,
        &Action { at, input, .. }: &Action,
        before: u32,
        outcome: &Outcome,
        situations: &mut Situations,
    ) -> Violation {
        if outcome.violation.is_some() {
            return outcome.violation.clone();
        }
        let number = self.numbers[at];
        let mut history_is_new = false;
        if !outcome.events.is_empty() || matches!(input, Input::Read { .. }) {
            let mut history = History::clone(self.histories.get(state.history));
            if let Input::Read { id } = input {
                history.start_read(number, id);
            }
            for event in &outcome.events {
                let violation = match event {
                    Event::Led(ballot) => {
                        let rival =
                            |host: &u32| self.cache.hosts.get(*host).leads().is_some_and(|other| other < *ballot);
                        situations.add_if(state.hosts.iter().any(rival), Situation::TwoLeaders);
                        history.lead(number, *ballot)
                    }
                    Event::HandedOut(out) => {
                        let is_ahead = !out.is_by_leader && out.index > history.decided();
                        situations.add_if(is_ahead, Situation::FollowerCommittedFirst);
                        history.hand_out(number, out, &self.holders(state, out))
                    }
                    Event::Read(done) => history.finish_read(number, done),
                    Event::Restarted => {
                        history.restart(number);
                        None
                    }
                };
                if violation.is_some() {
                    return violation;
                }
            }
            let history = self.histories.intern(history);
            history_is_new = history != state.history;
            state.history = history;
        }
        let hosts = match (history_is_new, before == outcome.host) {
            (true, _) => 0..state.hosts.len(),
            (false, false) => at..at + 1,
            (false, true) => return None,
        };
        for host in hosts {
            let violation = self.check(state.hosts[host], state.history);
            if violation.is_some() {
                return violation;
            }
        }
        (0..state.hosts.len()).filter(|other| *other != at).find_map(|o| self.compare(state.hosts[at], state.hosts[o]))
    }

    /// Who has a decided entry on stable storage.
    fn holders(&self, state: &State, out: &crate::host::HandedOut) -> BTreeSet<ReplicaId> {
        let hosts = state.hosts.iter().map(|host| self.cache.hosts.get(*host));
        let holding = hosts.filter(|host| host.disk.durable.holds(out.index, out.origin));
        holding.map(|host| ReplicaId(host.number)).collect()
    }

    fn check(&mut self, host: u32, history: u32) -> Violation {
        let (hosts, histories) = (&self.cache.hosts, &self.histories);
        self.checked.entry((host, history)).or_insert_with(|| histories.get(history).check(hosts.get(host))).clone()
    }

    fn compare(&mut self, a: u32, b: u32) -> Violation {
        let (a, b) = (a.min(b), a.max(b));
        let (hosts, protocol) = (&self.cache.hosts, self.cache.config.protocol);
        self.compared.entry((a, b)).or_insert_with(|| compare(protocol, hosts.get(a), hosts.get(b))).clone()
    }

    /// Distinct hosts, packets and pasts so far.
    pub(crate) fn sizes(&self) -> (usize, usize, usize) {
        (self.cache.hosts.len(), self.cache.packets.len(), self.histories.len())
    }

    /// Describes an action and the host's reaction to it.
    pub(crate) fn describe(&mut self, words: &[u32], action: &Action) -> Vec<String> {
        let host = words[action.at];
        let outcome = self.cache.step(host, action.input);
        crate::trace::describe(&self.cache, self.numbers[action.at], host, action.input, action.stays, &outcome)
    }
}

fn spend(spent: &mut Spent, input: Input, stays: bool) {
    let kind = match input {
        Input::Deliver(..) if stays => Bounded::Duplicates,
        Input::Deliver(..) | Input::Persist | Input::HandoverExpires | Input::Wake => return,
        Input::Campaign => Bounded::Campaigns,
        Input::StepDown => Bounded::StepDowns,
        Input::Heartbeat => Bounded::Heartbeats,
        Input::Quiesce => Bounded::Quiescences,
        Input::Crash { .. } => Bounded::Crashes,
        Input::Propose { .. } => Bounded::Proposals,
        Input::Read { .. } => Bounded::Reads,
        Input::Change => Bounded::Changes,
        Input::Transfer { .. } => Bounded::Transfers,
        Input::Compact => Bounded::Compactions,
        Input::RequestSnapshot { .. } => Bounded::SnapshotRequests,
    };
    spent.0[kind as usize] += 1;
}

/// Every way to lose packets until `most` are left; `net` is in ascending order.
fn each_fitting(net: &[u32], most: usize, visit: &mut impl FnMut(&[u32])) {
    let excess = net.len().saturating_sub(most);
    if excess == 0 {
        return visit(net);
    }
    lose(net, 0, excess, visit);
}

fn lose(net: &[u32], from: usize, excess: usize, visit: &mut dyn FnMut(&[u32])) {
    if excess == 0 {
        return visit(net);
    }
    for nth in from..net.len() {
        // Of equal packets it does not matter which is lost.
        if nth > from && net[nth] == net[nth - 1] {
            continue;
        }
        let mut rest = net.to_vec();
        rest.remove(nth);
        lose(&rest, nth, excess - 1, visit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_combination_of_lost_packets_is_enumerated_once() {
        let mut seen = Vec::new();
        each_fitting(&[1, 1, 2, 3], 2, &mut |net| seen.push(net.to_vec()));
        seen.sort();
        assert_eq!(seen, [[1, 1], [1, 2], [1, 3], [2, 3]]);
        seen.clear();
        each_fitting(&[4, 5], 2, &mut |net| seen.push(net.to_vec()));
        assert_eq!(seen, [[4, 5]]);
    }
}

//! An abstract replicated log with only the guarantees that the revision oracle and transactions may rely on: those of
//! the consensus protocol with the weakest ordering.
//!
//! Invariant: decided entries never change, and are a prefix of every later leader's log. At each index after them, a
//! new leader may find nothing, or an entry that any earlier leader put there, even after that leader was replaced.
//! Multi-Paxos allows this; the other protocols allow less.

use std::fmt;

use base::{Ballot, Index, NodeId};

/// What an entry does.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum What<C> {
    EpochStart,
    Command(C),
}

impl<C: fmt::Debug> fmt::Debug for What<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EpochStart => f.write_str("EpochStart"),
            Self::Command(command) => command.fmt(f),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Entry<C> {
    pub(crate) origin: Ballot,
    pub(crate) what: What<C>,
}

impl<C: fmt::Debug> fmt::Debug for Entry<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{:?}", self.origin, self.what)
    }
}

/// A leadership, as the leader sees it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Leader<C> {
    pub(crate) ballot: Ballot,
    pub(crate) log: Vec<Entry<C>>,
    /// This leader has not yet learned of a later one.
    pub(crate) leads_on: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Group<C> {
    pub(crate) decided: Vec<Entry<C>>,
    /// In ascending order of ballots. The last one is the actual leader.
    pub(crate) leaders: Vec<Leader<C>>,
}

impl<C: Clone + PartialEq> Group<C> {
    /// A group that is led by this node, with its epoch start decided.
    pub(crate) fn led_by(node: NodeId) -> Self {
        let ballot = Ballot::new(1, node);
        let log = vec![Entry { origin: ballot, what: What::EpochStart }];
        Self { decided: log.clone(), leaders: vec![Leader { ballot, log, leads_on: true }] }
    }

    /// The ballot of the last election.
    pub(crate) fn ballot(&self) -> Ballot {
        self.leaders.last().expect("a group begins with a leader").ballot
    }

    /// The leadership that this node believes in.
    pub(crate) fn led_on_by(&self, node: NodeId) -> Option<&Leader<C>> {
        self.leaders.iter().find(|leader| leader.leads_on && leader.ballot.node == node)
    }

    /// Adds an entry to the log of a leader. Its index.
    pub(crate) fn append(&mut self, node: NodeId, command: C) -> Index {
        let leader = self.leaders.iter_mut().find(|leader| leader.leads_on && leader.ballot.node == node);
        let leader = leader.expect("only a leader appends");
        leader.log.push(Entry { origin: leader.ballot, what: What::Command(command) });
        Index(leader.log.len() as u64)
    }

    /// A leader learns that it was replaced.
    pub(crate) fn step_down(&mut self, node: NodeId) {
        self.leaders.iter_mut().filter(|leader| leader.ballot.node == node).for_each(|leader| leader.leads_on = false);
    }

    /// Every log that a new leader may begin with, its epoch start left out.
    pub(crate) fn logs_to_lead_with(&self) -> Vec<Vec<Entry<C>>> {
        let mut logs = Vec::new();
        self.extend_logs(self.decided.clone(), &mut logs);
        logs
    }

    fn extend_logs(&self, log: Vec<Entry<C>>, logs: &mut Vec<Vec<Entry<C>>>) {
        let mut found: Vec<Entry<C>> = Vec::new();
        for entry in self.leaders.iter().filter_map(|leader| leader.log.get(log.len())) {
            if !found.contains(entry) {
                found.push(entry.clone());
            }
        }
        for entry in found {
            let longer = log.iter().cloned().chain([entry]).collect();
            self.extend_logs(longer, logs);
        }
        logs.push(log);
    }

    /// A quorum follows this node from now on.
    pub(crate) fn elect(&mut self, node: NodeId, mut log: Vec<Entry<C>>) -> Ballot {
        self.step_down(node);
        let ballot = Ballot::new(self.ballot().round + 1, node);
        log.push(Entry { origin: ballot, what: What::EpochStart });
        self.leaders.push(Leader { ballot, log, leads_on: true });
        ballot
    }

    /// The next entry of the leader's log that a quorum may hold now.
    pub(crate) fn next_to_decide(&self) -> Option<&Entry<C>> {
        self.leaders.last()?.log.get(self.decided.len())
    }
}

/// Whether an entry has effect behind others with this highest origin.
pub(crate) fn has_effect<C>(entry: &Entry<C>, top: Ballot) -> bool {
    entry.origin >= top
}

//! Checks how a requester confirms the oracle's leader, with individual voters and while their membership changes.
//!
//! Invariant R6: a read that began after an election never gets its revision from the replaced leader.
//!
//! Node 1 leads, and changes the voters through a joint membership. Any other voter may be elected by any quorum,
//! without node 1 noticing. The requester is a learner that knows only the first membership.

use std::collections::BTreeSet;

use base::{Ballot, GroupId, Index, NodeId, ReplicaId, Revision};
use kernel::Membership;
use node::revision_oracle::{Action, Allocator, Confirmer, Leadership, Message, RevisionOracle, To};

use crate::breadth::{self, Model, Report, situations};

/// The incoming and the outgoing voters of each membership in the log of node 1.
const MEMBERSHIPS: [(&[u64], &[u64]); 3] = [(&[1, 2, 3], &[]), (&[1, 4, 5], &[1, 2, 3]), (&[1, 4, 5], &[])];
const FIRST: Ballot = Ballot::new(1, NodeId(1));
const REQUESTER: NodeId = NodeId(6);

/// The bounds of a search.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    reads: u8,
    /// How many of the later memberships node 1 may append.
    changes: usize,
    /// The voters that the requester reaches. Probes may be lost, so this includes every subset.
    probed: &'static [u64],
}

impl Config {
    /// One read while the voters change. Nodes 3 and 5 are symmetric to 2 and 4, and no quorum with node 1 needs both.
    pub const CHANGE: Self = Self { reads: 1, changes: 2, probed: &[2, 4] };
    /// Two reads that may overlap.
    pub const OVERLAP: Self = Self { reads: 2, changes: 0, probed: &[2] };
}

situations! {
    /// A read that began before the election got its revision from the replaced leader afterwards.
    ServedByReplaced,
    /// A read got its revision from the second leader.
    ServedBySuccessor,
}

/// Searches until the state space is exhausted or the invariant is violated.
#[must_use]
pub fn run(config: &Config) -> Report<Situation> {
    breadth::run::<State>(config, usize::MAX).report(Situation::ALL, Situation::is_in)
}

/// A read is `true` if it began after the election.
type Oracle = RevisionOracle<(), bool>;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    requester: Oracle,
    leaders: Vec<(Ballot, Oracle)>,
    /// The voters that have promised the ballot of the second leader.
    electors: BTreeSet<NodeId>,
    /// The positions in [`MEMBERSHIPS`] up to which node 1 has appended and committed.
    appended: usize,
    committed: usize,
    /// The messages in flight, each with the node at the other end from the requester. A request names none.
    net: BTreeSet<(Option<NodeId>, Message)>,
    reads_left: u8,
    situations: u32,
}

#[derive(Clone, Debug)]
enum Step {
    Read,
    AppendMembership,
    CommitMembership,
    Elect {
        node: NodeId,
        membership: usize,
    },
    /// A request arrives at the first or the second leader.
    Serve {
        leader: usize,
        request: Message,
    },
    /// Any other message arrives.
    Deliver(NodeId, Message),
}

impl Model for State {
    type Config = Config;
    type Step = Step;

    fn initial(config: &Config) -> Self {
        let mut requester = oracle(0);
        requester.prefer_confirmer(Confirmer::Requester);
        Self {
            requester,
            leaders: vec![leader(FIRST, 0)],
            electors: BTreeSet::new(),
            appended: 0,
            committed: 0,
            net: BTreeSet::new(),
            reads_left: config.reads,
            situations: 0,
        }
    }

    fn steps(&self, config: &Config) -> Vec<Step> {
        let mut steps = Vec::new();
        steps.extend((self.reads_left > 0).then_some(Step::Read));
        steps.extend(
            (self.appended == self.committed && self.appended < config.changes).then_some(Step::AppendMembership),
        );
        if self.electors.is_empty() {
            steps.extend((self.committed < self.appended).then_some(Step::CommitMembership));
            for membership in self.committed..=self.appended {
                steps.extend(electors(membership).into_iter().map(|node| Step::Elect { node, membership }));
            }
        }
        for (peer, message) in &self.net {
            match peer {
                Some(peer) => steps.push(Step::Deliver(*peer, message.clone())),
                None => {
                    steps.extend((0..self.leaders.len()).map(|leader| Step::Serve { leader, request: message.clone() }))
                }
            }
        }
        steps
    }

    fn after(&self, config: &Config, step: &Step) -> Result<Self, String> {
        let mut state = self.clone();
        let mut actions = Vec::new();
        match step.clone() {
            Step::Read => {
                state.reads_left -= 1;
                state.requester.read(!state.electors.is_empty(), Vec::new());
                state.requester.request_current(&mut actions);
            }
            Step::AppendMembership => {
                state.appended += 1;
                state.leaders[0].1.follow_voters(&membership_at(state.appended));
            }
            Step::CommitMembership => state.committed += 1,
            Step::Elect { node, membership } => {
                state.electors = electors(membership);
                state.leaders.push(leader(Ballot::new(2, node), membership));
            }
            Step::Serve { leader, request } => state.serve(leader, request),
            Step::Deliver(peer, message) => state.deliver(peer, message, &mut actions),
        }
        state.requester.advance(&mut actions);
        for action in actions {
            state.carry_out(config, action)?;
        }
        Ok(state)
    }

    fn describe(&self, step: &Step) -> String {
        format!("{step:?}")
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.situations)
    }
}

impl State {
    fn serve(&mut self, leader: usize, request: Message) {
        self.net.remove(&(None, request.clone()));
        let (ballot, oracle) = &mut self.leaders[leader];
        let mut actions = Vec::new();
        oracle.receive(REQUESTER, request, false, &mut actions);
        oracle.advance(&mut actions);
        let [Action::Send(_, response)] = &actions[..] else { panic!("no immediate response: {actions:?}") };
        self.net.insert((Some(ballot.node), response.clone()));
    }

    fn deliver(&mut self, peer: NodeId, message: Message, actions: &mut Vec<Action<(), bool>>) {
        self.net.remove(&(Some(peer), message.clone()));
        if let Message::Probe { number } = message {
            let ballot = if self.electors.contains(&peer) { self.leaders[1].0 } else { FIRST };
            self.net.insert((Some(peer), Message::Promise { number, ballot }));
        } else {
            self.requester.receive(peer, message, false, actions);
        }
    }

    /// Executes an action of the requester.
    fn carry_out(&mut self, config: &Config, action: Action<(), bool>) -> Result<(), String> {
        match action {
            Action::Send(To::Voters, probe) => {
                self.net.extend(config.probed.iter().map(|voter| (Some(NodeId(*voter)), probe.clone())));
            }
            Action::Send(_, request) => {
                self.net.insert((None, request));
            }
            Action::Readable(true, _, Revision(0)) => {
                return Err("R6: a read that began after the election is served by the replaced leader".to_owned());
            }
            Action::Readable(false, _, Revision(0)) => {
                self.situations |= u32::from(!self.electors.is_empty()) << Situation::ServedByReplaced as u8;
            }
            Action::Readable(..) => self.situations |= 1 << Situation::ServedBySuccessor as u8,
            other => panic!("a requester without partitions has the action {other:?}"),
        }
        Ok(())
    }
}

/// A membership in which replica `n` is on node `n`.
pub(super) fn membership(incoming: &[u64], outgoing: &[u64]) -> Membership {
    Membership {
        voters: incoming.iter().copied().map(ReplicaId).collect(),
        outgoing: outgoing.iter().copied().map(ReplicaId).collect(),
        nodes: incoming.iter().chain(outgoing).map(|id| (ReplicaId(*id), NodeId(*id))).collect(),
        ..Membership::default()
    }
}

fn membership_at(position: usize) -> Membership {
    let (incoming, outgoing) = MEMBERSHIPS[position];
    membership(incoming, outgoing)
}

/// The only quorum of a membership without node 1. If that voted, it would stop responding.
fn electors(position: usize) -> BTreeSet<NodeId> {
    membership_at(position).nodes.into_values().filter(|node| *node != FIRST.node).collect()
}

fn oracle(membership: usize) -> Oracle {
    let mut oracle = Oracle::new(Allocator::new(Revision(0), 1), [], 0);
    oracle.follow_voters(&membership_at(membership));
    oracle
}

/// An active leader. The first reports revision 0, and the second revision 1.
fn leader(ballot: Ballot, membership: usize) -> (Ballot, Oracle) {
    let mut oracle = oracle(membership);
    oracle.decided(Index(ballot.round), ballot, None);
    oracle.lead(GroupId::META, Some(Leadership { ballot, is_active: true }));
    (ballot, oracle)
}

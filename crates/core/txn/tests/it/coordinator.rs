//! Tests of the coordinator's protocol steps.

use std::assert_matches;
use std::collections::BTreeMap;

use base::{GroupId, NodeId, Revision};
use bytes::Bytes;
use txn::coordinator::Effect;
use txn::{Attempt, CommitProtocol, Coordinator, Entry, Message, Outcome, Response, To, TxnId, Verdict, Vote};

use crate::{part, txn};

/// Commits unless a participant evaluated to "no".
fn choose_branch(votes: &BTreeMap<GroupId, Vote>) -> Option<Bytes> {
    votes.values().all(|vote| vote.evaluation != "no").then(|| "branch".into())
}

/// A coordinator, and its effects since they were last taken.
struct Conversation {
    coordinator: Coordinator,
    effects: Vec<Effect>,
}

impl Conversation {
    fn begin(protocol: CommitProtocol) -> Self {
        let txn = txn(5, protocol);
        let parts = [1, 2].map(|group| (GroupId(group), part(&txn, "a"))).into();
        let mut effects = Vec::new();
        let coordinator = Coordinator::begin(txn, parts, &mut effects);
        Self { coordinator, effects }
    }

    fn receive(&mut self, group: u64, response: Response) {
        self.coordinator.receive(GroupId(group), response, choose_branch, &mut self.effects);
    }

    fn votes(&mut self, group: u64, revision: i64, evaluation: &'static str) {
        self.receive(
            group,
            Response::Prepared(Vote {
                revision: Revision(revision),
                evaluation: evaluation.into(),
                kind: txn::VoteKind::Complete,
            }),
        );
    }

    /// What it has sent, by group, and its verdicts.
    fn said(&mut self) -> (Vec<(u64, Entry)>, Vec<Verdict>) {
        let (mut sent, mut verdicts) = (vec![], vec![]);
        for effect in std::mem::take(&mut self.effects) {
            match effect {
                Effect::Send(To::Leader(group), Message::Propose(_, entry)) => sent.push((group.0, entry)),
                Effect::Decided(verdict) => verdicts.push(verdict),
                Effect::Over => sent.clear(),
                Effect::Send(to, message) => panic!("{message:?} to {to:?}"),
            }
        }
        (sent, verdicts)
    }
}

fn committed(revision: i64) -> Outcome {
    Outcome::Committed { revision: Revision(revision), branch: "branch".into() }
}

#[test]
fn all_votes_commit_at_their_revision() {
    let mut talk = Conversation::begin(CommitProtocol::Parallel);
    talk.votes(2, 9, "");
    assert_eq!(talk.said().1, []);
    talk.votes(1, 9, "");
    let (sent, verdicts) = talk.said();
    assert_eq!(verdicts, [Verdict::Decided(committed(9))]);
    let finish = || Entry::Finish(txn(5, CommitProtocol::Parallel), committed(9));
    assert_eq!(sent, [(1, finish()), (2, finish())]);
    talk.receive(1, Response::Closed(Some(committed(9))));
    talk.coordinator.repeat(&mut talk.effects);
    assert_eq!(talk.said().0, [(2, finish())], "only groups that have not responded are retried");
    talk.receive(2, Response::Closed(Some(committed(9))));
    assert_eq!(talk.effects, [Effect::Over]);
}

#[test]
fn one_refusal_aborts_and_so_do_evaluations_that_rule_out_both_branches() {
    let mut refused = Conversation::begin(CommitProtocol::Parallel);
    refused.receive(2, Response::Refused { is_late: false });
    assert_eq!(refused.said().1, [Verdict::Decided(Outcome::Aborted)]);
    let mut found = Conversation::begin(CommitProtocol::Parallel);
    found.votes(1, 9, "no");
    found.votes(2, 9, "");
    assert_eq!(found.said().1, [Verdict::Decided(Outcome::Aborted)]);
    let mut late = Conversation::begin(CommitProtocol::Parallel);
    late.receive(2, Response::Refused { is_late: true });
    assert_eq!(late.said().1, [Verdict::Unknown], "it may have been committed and forgotten");
}

#[test]
fn a_decision_counts_when_a_quorum_has_accepted_it() {
    for (protocol, acceptors) in [(CommitProtocol::TwoPhase, 1), (CommitProtocol::ThreePhase, 2)] {
        let mut talk = Conversation::begin(protocol);
        talk.votes(1, 9, "");
        talk.votes(2, 9, "");
        assert_eq!(talk.said().1, []);
        for group in 1..=acceptors {
            assert_eq!(talk.said().1, []);
            talk.receive(group, Response::Accepted(Attempt::FIRST));
        }
        assert_eq!(talk.said().1, [Verdict::Decided(committed(9))]);
    }
}

#[test]
fn a_coordinator_that_was_outbid_learns_the_outcome() {
    let mut talk = Conversation::begin(CommitProtocol::TwoPhase);
    talk.votes(1, 9, "");
    talk.votes(2, 9, "");
    let other = Attempt { round: 2, by: TxnId { node: NodeId(2), number: 1 } };
    talk.receive(1, Response::Outbid { attempt: Attempt::FIRST, promised: other });
    talk.said();
    talk.coordinator.repeat(&mut talk.effects);
    let (sent, _) = talk.said();
    let [(1, Entry::Promise(_, attempt))] = sent[..] else { panic!("{sent:?}") };
    assert!(attempt > other);
    talk.receive(1, Response::Promised { attempt, accepted: Some((other, Outcome::Aborted)), is_late: false });
    assert_matches!(&talk.said().0[..], [(1, Entry::Accept(_, _, Outcome::Aborted, false))]);
    talk.receive(1, Response::Accepted(attempt));
    assert_eq!(talk.said().1, [Verdict::Decided(Outcome::Aborted)]);
}

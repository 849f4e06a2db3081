//! Determines whether a node was still the leader at a given time. It uses the messages that were sent and received,
//! not the leader's own state.
//!
//! A follower that responds to an append without having promised a higher ballot still followed that leader after the
//! append was sent. So a node was the leader at time T if a quorum has responded to appends that it sent at or after T.
//!
//! Invariant: times are on the leader's clock, and quorums are counted here. Leaders number their appends; this module
//! checks that a follower echoes only numbers that it has received.

use std::collections::BTreeMap;

use base::{Ballot, Instant, ReplicaId};
use kernel::{Body, Membership, Message};

use crate::members::is_quorum;

/// The appends that a leader has sent in one ballot, and the responses.
#[derive(Default)]
struct Leadership {
    ballot: Ballot,
    /// When each number was first sent, in the order of numbers.
    sent: Vec<(u64, Instant)>,
    /// The highest number that each follower has acknowledged.
    acknowledged: BTreeMap<ReplicaId, u64>,
}

/// The latest leadership of each replica, and the appends that followers have received.
#[derive(Default)]
pub(crate) struct Confirmations {
    leaderships: BTreeMap<ReplicaId, Leadership>,
    /// By follower and ballot: the greatest number that arrived.
    received: BTreeMap<(ReplicaId, Ballot), u64>,
}

impl Leadership {
    /// The latest moment at which this follower is known to have followed.
    fn followed_at(&self, follower: ReplicaId) -> Option<Instant> {
        let number = self.acknowledged.get(&follower)?;
        let at = self.sent.binary_search_by_key(number, |(number, _)| *number).ok()?;
        Some(self.sent[at].1)
    }
}

impl Confirmations {
    /// Records that a message is sent at `now` on the sender's clock.
    pub(crate) fn leaves(&mut self, now: Instant, message: &Message) -> Result<(), String> {
        match message.body {
            Body::Append { confirm_seq, .. } => {
                let leadership = self.leaderships.entry(message.from).or_default();
                if message.ballot > leadership.ballot {
                    *leadership = Leadership { ballot: message.ballot, ..Leadership::default() };
                }
                if message.ballot == leadership.ballot
                    && let Err(at) = leadership.sent.binary_search_by_key(&confirm_seq, |(number, _)| *number)
                {
                    leadership.sent.insert(at, (confirm_seq, now));
                }
                Ok(())
            }
            Body::AppendReply { confirm_seq, .. } => {
                let received = self.received.get(&(message.from, message.ballot)).copied().unwrap_or_default();
                match confirm_seq <= received {
                    true => Ok(()),
                    false => Err(format!(
                        "acknowledges append {confirm_seq} of {}, but received only {received}",
                        message.ballot
                    )),
                }
            }
            _ => Ok(()),
        }
    }

    /// A message arrives.
    pub(crate) fn arrives(&mut self, message: &Message) {
        match message.body {
            Body::Append { confirm_seq, .. } => {
                let received = self.received.entry((message.to, message.ballot)).or_default();
                *received = confirm_seq.max(*received);
            }
            // A follower that has promised a higher ballot confirms nothing.
            Body::AppendReply { confirm_seq, promised, .. } if promised <= message.ballot => {
                let leadership =
                    self.leaderships.get_mut(&message.to).filter(|leadership| leadership.ballot == message.ballot);
                if let Some(leadership) = leadership {
                    let acknowledged = leadership.acknowledged.entry(message.from).or_default();
                    *acknowledged = confirm_seq.max(*acknowledged);
                }
            }
            _ => {}
        }
    }

    /// Whether a quorum of `membership` has followed `leader` in `ballot` at `moment` or later, as far as it can know.
    pub(crate) fn led_at(
        &self,
        (leader, ballot): (ReplicaId, Ballot),
        moment: Instant,
        membership: &Membership,
    ) -> bool {
        let leadership = self.leaderships.get(&leader).filter(|leadership| leadership.ballot == ballot);
        let followed =
            |replica| leadership.and_then(|leadership| leadership.followed_at(replica)).is_some_and(|at| at >= moment);
        is_quorum(membership, |replica| replica == leader || followed(replica))
    }
}

#[cfg(test)]
mod tests {
    use base::{GroupId, Index, NodeId};
    use kernel::{Entries, Position, Protocol};

    use super::*;

    const LEADER: ReplicaId = ReplicaId(1);
    const BALLOT: Ballot = Ballot::new(4, NodeId(1));

    fn message(from: u64, to: u64, body: Body) -> Message {
        let (from, to) = (ReplicaId(from), ReplicaId(to));
        Message { group: GroupId(0), protocol: Protocol::Raft, from, to, ballot: BALLOT, body }
    }

    fn append(to: u64, confirm_seq: u64) -> Message {
        let (prev, commit, sync_index) = (Position::default(), Index(0), Index(0));
        let body = Body::Append {
            prev,
            entries: Entries::default(),
            commit,
            conditional: 0,
            sync_index,
            confirm_seq,
            preferred: 0,
        };
        message(1, to, body)
    }

    fn response(from: u64, confirm_seq: u64, promised: Ballot) -> Message {
        let (matched, hint) = (Index(0), Position::default());
        message(from, 1, Body::AppendReply { ok: true, matched, hint, promised, confirm_seq, priority: 0 })
    }

    /// Sends append `number` to a follower at `sent`, and delivers the response.
    fn round(seen: &mut Confirmations, follower: u64, number: u64, sent: u64, promised: Ballot) {
        seen.leaves(Instant(sent), &append(follower, number)).expect("a leader may send");
        seen.arrives(&append(follower, number));
        seen.leaves(Instant(0), &response(follower, number, promised)).expect("the follower received the append");
        seen.arrives(&response(follower, number, promised));
    }

    #[test]
    fn leadership_is_confirmed_as_of_the_oldest_acknowledged_append() {
        let (mut seen, five) = (Confirmations::default(), crate::machine::membership(5));
        let led_at = |seen: &Confirmations, moment| seen.led_at((LEADER, BALLOT), Instant(moment), &five);
        assert!(!led_at(&seen, 0), "no follower has responded");
        round(&mut seen, 2, 1, 10, BALLOT);
        assert!(!led_at(&seen, 10), "two of five");
        round(&mut seen, 3, 2, 20, BALLOT);
        assert!(led_at(&seen, 10) && !led_at(&seen, 11));
        round(&mut seen, 2, 3, 30, BALLOT);
        assert!(led_at(&seen, 20) && !led_at(&seen, 21));
        // A late, older response does not undo a confirmation.
        seen.arrives(&response(2, 1, BALLOT));
        assert!(led_at(&seen, 20));
        assert!(!seen.led_at((LEADER, Ballot::new(3, NodeId(1))), Instant(10), &five), "another leadership");
    }

    #[test]
    fn a_follower_with_a_higher_promise_confirms_nothing() {
        let (mut seen, three) = (Confirmations::default(), crate::machine::membership(3));
        round(&mut seen, 2, 1, 10, Ballot::new(5, NodeId(2)));
        assert!(!seen.led_at((LEADER, BALLOT), Instant(10), &three));
    }

    #[test]
    fn an_acknowledgement_of_an_undelivered_append_is_found() {
        let mut seen = Confirmations::default();
        seen.leaves(Instant(10), &append(2, 7)).expect("a leader may send");
        assert!(seen.leaves(Instant(0), &response(2, 7, BALLOT)).is_err());
        seen.arrives(&append(2, 7));
        assert!(seen.leaves(Instant(0), &response(2, 7, BALLOT)).is_ok());
    }
}

//! The description of a transaction that all parties share: its identifier, its age, and the groups that take part.
//!
//! Invariant: the participants are distinct and in ascending order, so every node that ends a transaction contacts the
//! same groups.

use std::fmt;
use std::str::FromStr;

use base::{GroupId, NodeId, Revision};
use smallvec::SmallVec;
use thiserror::Error;

/// Maximum partitions per transaction. A range may span all partitions of the largest cluster.
pub const PARTICIPANTS_MAX: usize = 256;
/// Groups that keep the decision under three-phase commit.
const ACCEPTORS: usize = 3;

/// A list of groups. Most transactions have two participants, and are copied without an allocation.
pub(crate) type Groups = SmallVec<GroupId, 2>;

/// A transaction's identifier, never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct TxnId {
    /// The node that began it.
    pub node: NodeId,
    /// A number that the node never reuses, even across restarts.
    pub number: u64,
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node, self.number)
    }
}

impl fmt::Debug for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The priority at a leader: lower is older. A retried transaction keeps the age of its first attempt, so it cannot
/// starve.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Age {
    /// [`Txn::begin`] of the first attempt.
    pub begin: Revision,
    /// [`Txn::id`] of the first attempt.
    pub id: TxnId,
}

/// Where the commit decision is recorded. The records do not name it: it follows from the number of
/// acceptors, see [`Txn::protocol`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum CommitProtocol {
    /// Nowhere: it is committed as soon as all participants have prepared.
    #[default]
    Parallel,
    /// In the decision record of one group, the coordinator partition.
    TwoPhase,
    /// In the decision records of a majority of three groups.
    ThreePhase,
}

/// No such commit protocol.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0:?} is not a commit protocol: choose parallel, two-phase or three-phase")]
pub struct UnknownProtocol(String);

impl CommitProtocol {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Parallel, Self::TwoPhase, Self::ThreePhase];

    /// The groups that keep the decision records. `partitions` are those of the cluster; with fewer than three of them
    /// three-phase commit has nothing to gain, and is two-phase commit. So it is for a single participant, which also
    /// leaves every transaction a quorum of acceptors that cannot be [removed](crate::Coordinator::on_removed).
    fn acceptors(self, participants: &[GroupId], partitions: &[GroupId]) -> Groups {
        let others = partitions.iter().filter(|group| !participants.contains(group));
        let three = participants.iter().chain(others).copied().take(ACCEPTORS);
        match self {
            Self::Parallel => Groups::new(),
            Self::ThreePhase if participants.len() > 1 && three.clone().count() == ACCEPTORS => three.collect(),
            Self::TwoPhase | Self::ThreePhase => participants[..1].into(),
        }
    }
}

impl fmt::Display for CommitProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Parallel => "parallel",
            Self::TwoPhase => "two-phase",
            Self::ThreePhase => "three-phase",
        })
    }
}

impl FromStr for CommitProtocol {
    type Err = UnknownProtocol;

    fn from_str(text: &str) -> Result<Self, UnknownProtocol> {
        let found = Self::ALL.into_iter().find(|protocol| protocol.to_string() == text);
        found.ok_or_else(|| UnknownProtocol(text.to_owned()))
    }
}

/// A transaction over several partitions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Txn {
    /// Its identifier.
    pub id: TxnId,
    /// The latest revision that its node knew when it began. Once a group has forgotten a transaction, it refuses every
    /// unknown transaction that began no later.
    pub begin: Revision,
    /// Its priority in conflicts.
    pub age: Age,
    participants: Groups,
    acceptors: Groups,
}

/// An invalid set of participants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum NotATxn {
    /// The set is empty.
    #[error("a transaction without partitions: it has no operation")]
    NoParticipant,
    /// The set exceeds [`PARTICIPANTS_MAX`].
    #[error("the transaction spans {0} partitions, but at most {PARTICIPANTS_MAX} are allowed: split it")]
    TooManyParticipants(usize),
}

impl Txn {
    /// Creates a first attempt. `partitions` lists all partitions of the cluster.
    ///
    /// # Errors
    /// No participant, or too many.
    pub fn new(
        id: TxnId,
        begin: Revision,
        participants: impl IntoIterator<Item = GroupId>,
        protocol: CommitProtocol,
        partitions: &[GroupId],
    ) -> Result<Self, NotATxn> {
        let mut participants: Groups = participants.into_iter().collect();
        participants.sort_unstable();
        participants.dedup();
        match participants.len() {
            0 => return Err(NotATxn::NoParticipant),
            1..=PARTICIPANTS_MAX => {}
            many => return Err(NotATxn::TooManyParticipants(many)),
        }
        let acceptors = protocol.acceptors(&participants, partitions);
        Ok(Self { id, begin, age: Age { begin, id }, participants, acceptors })
    }

    /// The same transaction under two-phase commit, with its decision record in a group that need not participate. Old
    /// logs have batches that are decided in group 0.
    #[must_use]
    pub fn decided_in(self, group: GroupId) -> Self {
        Self { acceptors: [group][..].into(), ..self }
    }

    /// Reassembles a decoded transaction. Returns `None` if its groups are invalid.
    pub(crate) fn from_parts(
        id: TxnId,
        begin: Revision,
        age: Age,
        participants: Groups,
        acceptors: Groups,
    ) -> Option<Self> {
        let ascends = participants.is_sorted_by(|a, b| a < b);
        let is_one = ascends && (1..=PARTICIPANTS_MAX).contains(&participants.len());
        let distinct = acceptors.iter().enumerate().all(|(nth, group)| !acceptors[..nth].contains(group));
        let decides = distinct && matches!(acceptors.len(), 0 | 1 | ACCEPTORS);
        (is_one && decides).then_some(Self { id, begin, age, participants, acceptors })
    }

    /// A retry of this transaction after it was aborted, with the same age.
    #[must_use]
    pub fn again(&self, id: TxnId, begin: Revision) -> Self {
        Self { id, begin, ..self.clone() }
    }

    /// The groups whose keys it reads or writes, in ascending order.
    #[must_use]
    pub fn participants(&self) -> &[GroupId] {
        &self.participants
    }

    /// The groups that keep the decision records. None: the prepared records are the decision.
    #[must_use]
    pub fn acceptors(&self) -> &[GroupId] {
        &self.acceptors
    }

    /// Its commit protocol.
    #[must_use]
    pub fn protocol(&self) -> CommitProtocol {
        match self.acceptors.len() {
            0 => CommitProtocol::Parallel,
            1 => CommitProtocol::TwoPhase,
            _ => CommitProtocol::ThreePhase,
        }
    }

    /// The number of acceptors that make a decision.
    #[must_use]
    pub fn quorum(&self) -> usize {
        self.acceptors.len() / 2 + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acceptors(protocol: CommitProtocol, participants: &[u64], partitions: u64) -> Vec<u64> {
        let partitions: Vec<GroupId> = (1..=partitions).map(GroupId).collect();
        let participants = participants.iter().copied().map(GroupId);
        let txn = Txn::new(TxnId::default(), Revision(1), participants, protocol, &partitions).unwrap();
        txn.acceptors().iter().map(|group| group.0).collect()
    }

    #[test]
    fn decisions_have_zero_one_or_three_acceptors() {
        assert_eq!(acceptors(CommitProtocol::Parallel, &[3, 2], 4), [0; 0]);
        assert_eq!(acceptors(CommitProtocol::TwoPhase, &[3, 2], 4), [2]);
        assert_eq!(acceptors(CommitProtocol::ThreePhase, &[3, 2], 4), [2, 3, 1]);
        assert_eq!(acceptors(CommitProtocol::ThreePhase, &[4, 3, 2, 1], 4), [1, 2, 3]);
        assert_eq!(acceptors(CommitProtocol::ThreePhase, &[2, 1], 2), [1], "there are no three");
    }

    #[test]
    fn protocols_have_names() {
        for protocol in CommitProtocol::ALL {
            assert_eq!(protocol.to_string().parse(), Ok(protocol));
        }
        let refused = "2pc".parse::<CommitProtocol>().unwrap_err().to_string();
        assert!(refused.contains("\"2pc\"") && refused.contains("two-phase"), "{refused}");
    }

    #[test]
    fn a_transaction_has_some_participants_and_not_too_many() {
        let over = |count: u64| {
            let groups = (1..=count).rev().map(GroupId);
            Txn::new(TxnId::default(), Revision(1), groups, CommitProtocol::Parallel, &[])
        };
        assert_eq!(over(0), Err(NotATxn::NoParticipant));
        assert_eq!(over(257), Err(NotATxn::TooManyParticipants(257)));
        assert!(over(256).unwrap().participants().is_sorted());
    }
}

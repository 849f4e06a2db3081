//! Counts writes that were certainly not applied, by reason. Writes with an unknown outcome are not counted.

use kernel::Refusal;
use mvcc::Reject;
use node::Response;

use crate::errors::{self, Error};
use crate::metrics::{Counter, header, line};

/// Why a write was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The alarm `CORRUPT` is up.
    Corrupt,
    /// The quota is used up here, or the alarm `NOSPACE` is up.
    NoSpace,
    /// The write is larger than a request may be.
    TooLarge,
    /// Too much is under way.
    Overloaded,
    /// No leader took the write in time, or the leader changed.
    NoLeader,
    /// This member is a learner.
    Learner,
    /// The request itself is wrong, or names what does not exist.
    Invalid,
    /// The write is to wait for all members, and one does not answer.
    MemberMissing,
}

const REASONS: [(Reason, &str); 8] = [
    (Reason::Corrupt, "corrupt"),
    (Reason::NoSpace, "no_space"),
    (Reason::TooLarge, "too_large"),
    (Reason::Overloaded, "overloaded"),
    (Reason::NoLeader, "no_leader"),
    (Reason::Learner, "learner"),
    (Reason::Invalid, "invalid"),
    (Reason::MemberMissing, "member_missing"),
];

impl From<Reject> for Reason {
    fn from(reject: Reject) -> Self {
        if reject == Reject::NoSpace { Self::NoSpace } else { Self::Invalid }
    }
}

impl Reason {
    /// Why the node did not do a write; nothing if it may have done it.
    fn of(response: &Response) -> Option<Self> {
        match response {
            Response::Refused(Refusal::Overloaded) => Some(Self::Overloaded),
            Response::Refused(Refusal::TooLarge) => Some(Self::TooLarge),
            Response::Refused(_) | Response::Superseded | Response::TimedOut => Some(Self::NoLeader),
            // The writer authorizes the write again and retries it.
            Response::UsersChanged => None,
            Response::Unknown(_) | Response::Done | Response::Lease(_) => None,
            Response::ReadReady
            | Response::ReadReadyAt(_)
            | Response::Committed { .. }
            | Response::Aborted { .. }
            | Response::Transactions(_) => None,
        }
    }
}

/// How many writes were refused for each reason.
#[derive(Debug, Default)]
pub(crate) struct Refusals([Counter; REASONS.len()]);

impl Refusals {
    pub(crate) fn count(&self, reason: Reason) {
        self.0[reason as usize].add(1);
    }

    /// Counts a refused write, and returns its error.
    pub(crate) fn counted(&self, reason: Reason, error: Error) -> Error {
        self.count(reason);
        error
    }

    /// Counts a rejected write, and returns its error.
    pub(crate) fn rejected(&self, reject: Reject) -> Error {
        self.counted(reject.into(), reject.into())
    }

    /// Returns the error for the node's response to a write, and counts the write if it was certainly not applied.
    pub(crate) fn of_node(&self, response: &Response) -> Error {
        if let Some(reason) = Reason::of(response) {
            self.count(reason);
        }
        errors::refused(response)
    }

    pub(crate) fn write(&self, out: &mut String) {
        let name = "sinew_writes_refused_total";
        header(out, name, "counter", "Writes that were surely not done, by reason.");
        for (reason, word) in REASONS {
            line(out, format_args!("{name}{{reason=\"{word}\"}} {}", self.0[reason as usize].get()));
        }
    }
}

#[cfg(test)]
mod tests {
    use node::Uncertainty;

    use super::*;

    #[test]
    fn each_reason_has_its_line_and_the_unknown_is_none() {
        let refusals = Refusals::default();
        for (at, (reason, _)) in REASONS.into_iter().enumerate() {
            (0..=at).for_each(|_| refusals.count(reason));
        }
        let mut out = String::new();
        refusals.write(&mut out);
        for (at, (_, word)) in REASONS.into_iter().enumerate() {
            assert!(out.contains(&format!("{{reason=\"{word}\"}} {}\n", at + 1)), "{out}");
        }
        assert_eq!(Reason::of(&Response::Unknown(Uncertainty::Timeout)), None);
        assert_eq!(Reason::of(&Response::TimedOut), Some(Reason::NoLeader));
        assert_eq!((Reason::from(Reject::NoSpace), Reason::from(Reject::EmptyKey)), (Reason::NoSpace, Reason::Invalid));
    }
}

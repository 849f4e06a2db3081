//! Counts writes that were certainly not applied, by reason. Writes with an unknown outcome are not counted.

use kernel::Refusal;
use mvcc::Reject;
use node::Response;

use crate::errors::{self, Error};
use crate::metrics::{Counter, header, line};

/// Why a write was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The `CORRUPT` alarm is active.
    Corrupt,
    /// This member's storage quota is exhausted, or the `NOSPACE` alarm is active.
    NoSpace,
    /// The write exceeds the maximum request size.
    TooLarge,
    /// Too many requests are in flight.
    Overloaded,
    /// No leader accepted the write in time, or the leader changed.
    NoLeader,
    /// This member is a learner.
    Learner,
    /// The request is invalid, or refers to something that does not exist.
    Invalid,
    /// The write must be confirmed by all members, and one does not respond.
    MemberMissing,
    /// The cluster is a standby.
    Standby,
    /// The write exceeds a rate limit, or the quota of a prefix.
    Limit,
    /// The cluster is fenced for a switch.
    Fenced,
}

const REASONS: [(Reason, &str); 11] = [
    (Reason::Corrupt, "corrupt"),
    (Reason::NoSpace, "no_space"),
    (Reason::TooLarge, "too_large"),
    (Reason::Overloaded, "overloaded"),
    (Reason::NoLeader, "no_leader"),
    (Reason::Learner, "learner"),
    (Reason::Invalid, "invalid"),
    (Reason::MemberMissing, "member_missing"),
    (Reason::Standby, "standby"),
    (Reason::Limit, "limit"),
    (Reason::Fenced, "fenced"),
];

impl From<Reject> for Reason {
    fn from(reject: Reject) -> Self {
        if reject == Reject::NoSpace {
            Self::NoSpace
        } else if reject == Reject::Importing {
            Self::Standby
        } else if reject == Reject::Fenced {
            Self::Fenced
        } else {
            Self::Invalid
        }
    }
}

impl Reason {
    /// Why the node did not apply a write; `None` if the response is not counted as a refusal.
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
            | Response::KeysReadyAt(..)
            | Response::Granted(..)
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
        header(out, name, "counter", "Writes that were certainly not applied, by reason.");
        for (reason, label) in REASONS {
            line(out, format_args!("{name}{{reason=\"{label}\"}} {}", self.0[reason as usize].get()));
        }
    }
}

#[cfg(test)]
mod tests {
    use node::Uncertainty;

    use super::*;

    #[test]
    fn each_reason_has_a_line_and_unknown_outcomes_are_not_counted() {
        let refusals = Refusals::default();
        for (at, (reason, _)) in REASONS.into_iter().enumerate() {
            (0..=at).for_each(|_| refusals.count(reason));
        }
        let mut out = String::new();
        refusals.write(&mut out);
        for (at, (_, label)) in REASONS.into_iter().enumerate() {
            assert!(out.contains(&format!("{{reason=\"{label}\"}} {}\n", at + 1)), "{out}");
        }
        assert_eq!(Reason::of(&Response::Unknown(Uncertainty::Timeout)), None);
        assert_eq!(Reason::of(&Response::TimedOut), Some(Reason::NoLeader));
        assert_eq!((Reason::from(Reject::NoSpace), Reason::from(Reject::EmptyKey)), (Reason::NoSpace, Reason::Invalid));
    }
}

//! The copier of a split: it copies a *source* partition into its *targets*, and ends the attempt in group 0.
//!
//! ```text
//! source    Begin                       Seal                          Retire, or Reopen after an abort
//! targets          Receive  Copy  Copy        Copy + Open
//! group 0                                                   Switch
//!                                       └── clients wait ───────┘
//! ```
//!
//! Each source of a merge has a copier of its own. They meet only in the target, which reports the progress of both.
//!
//! It runs on the leader of the source, and reads that member's replica. The hosts call it directly: they poll
//! [`pending`], start [`run`] for each source that it returns, and pass the calls of other members to [`serve`].
//!
//! | file | contents |
//! |---|---|
//! | `procedure` | the loop that carries out decisions |
//! | `delivery` | how a step reaches a group, through the local replica or a holder |
//! | `copier` | the decisions, which the model checker runs too |
//! | `pages` | reads the source, and turns its pages into steps |
//! | `pace` | how much is copied at a time, and when the source is sealed |
//! | `host` | the interface to the member |
//!
//! Invariant: a copier keeps nothing that must survive, and acts only on facts of committed logs, however old. Every
//! step may be lost, repeated or delayed, so any number of old and new leaders may run one at the same time.

mod copier;
mod delivery;
mod host;
mod pace;
mod pages;
mod procedure;

#[cfg(test)]
mod tests;

pub use copier::{Copier, Decision, Observation, has_work};
pub use delivery::serve;
pub use host::{Milestone, SplitHost};
pub use pages::{PageRequest, Pages, Proposal};
pub use procedure::{POLL_INTERVAL, pending, run};

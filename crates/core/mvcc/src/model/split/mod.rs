//! The steps of a split, which copies a *source* partition with its history into new groups, its *targets*, and the
//! state in which they leave a store.
//!
//! Invariant: every step may be repeated or delayed. A step that does not fit the state of its store has no effect, and
//! its outcome reports that state. `apply::machine::split` applies the steps.
//!
//! ```text
//! source    Unused ─Begin─► Copying ─Seal─► Sealed ─Retire─► Retired
//!                            ▲   └──Reopen──┬──┘
//!                            └──Begin── Reopened
//! target    Unused ─Receive─► Receiving ─Copy…─Open─► Opened         (later a source like any other)
//! group 0   Switch, once every target is open
//! ```
//!
//! A *merge* has two sources, which take the same steps independently. Its one target keeps a cursor for each
//! ([`MergeStep`]), and is opened when both have ended their copies.

mod codec;

use base::limits::SPLIT_TARGETS_MAX;
use base::{GroupId, Revision};
use bytes::Bytes;

use crate::model::command::TopologyChange;
use crate::model::commit_record::InheritedRecords;
use crate::model::import::{ImportChanges, ImportCursor, NUMBER_MAX, require};
use crate::model::reject::Reject;

/// A step of a split. Its outcome is [`OutcomeResult::Split`](crate::OutcomeResult::Split), except for `Switch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SplitStep {
    /// In the source: fixes the copy floor and holds the sweep there. It ends any earlier attempt. It has no effect on
    /// a standby, or while a transaction is open at or below the compaction floor; propose it again in that case.
    Begin {
        /// The number of the attempt, above 0.
        attempt: u64,
        /// The number of [added rules](crate::AddedRules) in group 0, all of them decided. Every copier of the attempt
        /// must distribute the keys by the number that the source has recorded.
        rules: u32,
    },
    /// In the source, if it is copying for this attempt: stops all reads and writes, except for the commits of
    /// transactions that have prepared already.
    Seal {
        /// The number of the attempt.
        attempt: u64,
    },
    /// In the source, only after group 0 has decided to abort this attempt: ends the seal and the hold of the sweep.
    /// Later steps of the attempt have no effect.
    Reopen {
        /// The number of the attempt.
        attempt: u64,
    },
    /// In the source, only after group 0 has applied the switch: discards the keys and their history, whatever the
    /// state of the store. Group 0 ignores it, because `Switch` retires that store.
    Retire,
    /// In a target that was never used: starts to receive the copy.
    Receive {
        /// [`SplitSource::floor`].
        floor: Revision,
    },
    /// In a target: applies changes if they begin at its cursor. [`SourceReader`](crate::SourceReader) reads them.
    Copy(ImportChanges),
    /// In a target whose cursor is at the final revision: ends the copy.
    Open(SplitOpening),
    /// In group 0: makes the targets replace the source. The outcome is
    /// [`OutcomeResult::Topology`](crate::OutcomeResult::Topology); if it is false, nothing has changed.
    Switch(SplitSwitch),
    /// Like `Switch`, for a topology that keeps no history of splits. Group 0 then keeps none either.
    Replace {
        /// The switch. That of a merge names the lower source.
        switch: SplitSwitch,
        /// The upper source of a merge.
        upper: Option<GroupId>,
        /// The live partitions afterwards, in ascending order.
        live: Vec<GroupId>,
    },
    /// In the target of a merge: a step of the copy from one source. Until the target is open, the outcome is
    /// [`OutcomeResult::Merge`](crate::OutcomeResult::Merge).
    Merge(MergeSide, MergeStep),
    /// Like `Open` or [`MergeStep::Open`], from a source that has had commit records.
    OpenWithRecords {
        /// Which source of a merge sends it; `None` in a split.
        side: Option<MergeSide>,
        /// The opening.
        opening: SplitOpening,
        /// The records of the target's keys.
        records: InheritedRecords,
    },
}

/// One source of a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MergeSide {
    /// The one with the lower keys.
    Lower,
    /// The other one.
    Upper,
}

/// A step of the copy from one source of a merge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MergeStep {
    /// Like [`SplitStep::Receive`].
    Receive(Revision),
    /// Like [`SplitStep::Copy`].
    Copy(ImportChanges),
    /// Notes that the copy has caught up. Neither source is sealed before that of the other has, or its clients would
    /// wait for the rest of it.
    Ready,
    /// Like [`SplitStep::Open`], once the other source has sent it too.
    Open(SplitOpening),
}

/// How far the target of a merge has received one source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MergeProgress {
    /// The position in the history of the source.
    pub cursor: ImportCursor,
    /// Whether it has applied [`MergeStep::Ready`].
    pub is_ready: bool,
    /// Whether it has applied [`MergeStep::Open`].
    pub is_complete: bool,
}

/// What a target inherits from its drained source besides the keys. [`SourceReader`](crate::SourceReader) provides it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SplitOpening {
    /// The final revision of the source.
    pub revision: Revision,
    /// The compaction floor of the source.
    pub compacted: Revision,
    /// The highest lease number that the source knows. The target gets copies with this number for the leases of its
    /// keys, and counts all others up to it as ended.
    pub lease_number: u64,
    /// Whether the source has a [sealed copy](crate::Lease::is_sealed) of a lease. All copies of the target are then
    /// sealed, so that no key is attached to a lease whose revocation was authorized. Writers renew them as usual.
    pub has_sealed_copies: bool,
    /// The source's row of added rules; empty if it has none.
    pub rules: Bytes,
    /// The source's row of cluster versions, which determines how each revision is hashed; empty if it has none.
    pub versions: Bytes,
}

/// The switch from a source to its targets. It fails if the topology change does, if group 0 has another number of
/// added rules or an undecided one, or if the source is group 0 and is not sealed for this attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SplitSwitch {
    /// The topology in which the targets are live.
    pub change: TopologyChange,
    /// The number of the attempt.
    pub attempt: u64,
    /// The source, which is group 0 in a cluster with one partition.
    pub source: GroupId,
    /// The targets.
    pub targets: Vec<GroupId>,
    /// [`SplitSource::rules`].
    pub rules: u32,
}

/// The part that a store has in a split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum SplitState {
    /// It has applied no step of any split.
    #[default]
    Unused,
    /// A target that has received the copy up to this cursor. It serves no reads or writes.
    Receiving(ImportCursor),
    /// A target that has the complete copy.
    Opened,
    /// A source that is being copied, and serves reads and writes as usual.
    Copying(SplitSource),
    /// A source that serves no reads or writes until group 0 has decided the attempt.
    Sealed(SplitSource, SplitSeal),
    /// A source whose attempts up to this one were aborted.
    Reopened {
        /// The number of the attempt.
        attempt: u64,
    },
    /// A source that its targets have replaced. It keeps only leases, transaction records and cluster metadata.
    Retired,
}

/// What a source records when an attempt begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SplitSource {
    /// The number of the attempt.
    pub attempt: u64,
    /// The copy floor: the copy consists of the pairs at this revision and the later events. It is the compaction floor
    /// at the beginning, or the revision of the store if that was lower.
    pub floor: Revision,
    /// Whether every replica has the events of the copy floor itself, so that they are copied too.
    pub has_floor_events: bool,
    /// The number of added rules by which the keys are distributed.
    pub rules: u32,
}

/// The progress of a sealed source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SplitSeal {
    /// The newest revision at the seal. All later votes refuse their transactions.
    pub revision: Revision,
    /// That revision, or the highest at which a transaction has committed since.
    pub last: Revision,
    /// Whether all transactions that prepared before the seal have finished, so that `last` is final.
    pub is_drained: bool,
}

impl SplitState {
    /// The attempt for which the store is copying or sealed. Its sweep is held meanwhile.
    #[must_use]
    pub const fn source(&self) -> Option<SplitSource> {
        match self {
            Self::Copying(source) | Self::Sealed(source, _) => Some(*source),
            Self::Unused | Self::Receiving(_) | Self::Opened | Self::Reopened { .. } | Self::Retired => None,
        }
    }

    /// The revision up to which the targets must be filled, once the source is sealed and drained.
    #[must_use]
    pub const fn final_revision(&self) -> Option<Revision> {
        if let Self::Sealed(_, SplitSeal { last, is_drained: true, .. }) = self { Some(*last) } else { None }
    }

    /// The highest attempt that the store has seen as a source; 0 if there is none, or if it is retired.
    #[must_use]
    pub const fn attempt(&self) -> u64 {
        match self {
            Self::Copying(source) | Self::Sealed(source, _) => source.attempt,
            Self::Reopened { attempt } => *attempt,
            Self::Unused | Self::Receiving(_) | Self::Opened | Self::Retired => 0,
        }
    }
}

impl SplitStep {
    /// The checks that need no state.
    pub(crate) fn validate(&self) -> Result<(), Reject> {
        match self {
            Self::Begin { .. } | Self::Seal { .. } | Self::Reopen { .. } | Self::Retire => Ok(()),
            Self::Merge(_, MergeStep::Ready) => Ok(()),
            Self::Receive { floor } | Self::Merge(_, MergeStep::Receive(floor)) => require(floor.0 < NUMBER_MAX),
            Self::Copy(changes) | Self::Merge(_, MergeStep::Copy(changes)) => changes.validate(),
            Self::Open(opening) | Self::OpenWithRecords { opening, .. } | Self::Merge(_, MergeStep::Open(opening)) => {
                require(opening.compacted.0 < NUMBER_MAX)
            }
            Self::Switch(switch) => switch.validate(None),
            Self::Replace { switch, upper, live } => {
                require(!live.is_empty() && live.is_sorted_by(|one, next| one < next))?;
                switch.validate(*upper)
            }
        }
    }

    /// The switch that it is, if any.
    #[must_use]
    pub const fn switch(&self) -> Option<&SplitSwitch> {
        match self {
            Self::Switch(switch) | Self::Replace { switch, .. } => Some(switch),
            Self::Begin { .. }
            | Self::Seal { .. }
            | Self::Reopen { .. }
            | Self::Retire
            | Self::Receive { .. }
            | Self::Copy(_)
            | Self::Open(_)
            | Self::OpenWithRecords { .. }
            | Self::Merge(..) => None,
        }
    }
}

impl SplitSwitch {
    fn validate(&self, upper: Option<GroupId>) -> Result<(), Reject> {
        require((1..=SPLIT_TARGETS_MAX).contains(&self.targets.len()) && upper != Some(GroupId::META))?;
        require([self.source, GroupId::META].iter().chain(&upper).all(|source| !self.targets.contains(source)))
    }
}

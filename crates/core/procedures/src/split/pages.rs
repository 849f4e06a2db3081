//! Reads one round of pages from the source, and turns them into steps for the targets.
//!
//! Invariant: each step for a target begins where the one before it ends, so they can all be in flight together.

use std::collections::BTreeMap;

use base::limits::IMPORT_BATCH_BYTES;
use base::{Fault, GroupId};
use mvcc::{Command, EventBudget, ImportCursor, MergeSide, MergeStep, SourcePage, SourceReader, SplitStep, View};
use placement::Divider;

use super::pace::Round;

/// A command for the log of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proposal {
    /// The group.
    pub group: GroupId,
    /// The command.
    pub command: Command,
}

impl Proposal {
    pub(super) fn step(group: GroupId, step: SplitStep) -> Self {
        Self { group, command: Command::Split(Box::new(step)) }
    }

    /// A step for a target: that of a merge if the source has a side, and otherwise its equivalent in a split.
    pub(super) fn for_target(group: GroupId, side: Option<MergeSide>, step: MergeStep) -> Self {
        let step = match (side, step) {
            (Some(side), step) => SplitStep::Merge(side, step),
            (None, MergeStep::Receive(floor)) => SplitStep::Receive { floor },
            (None, MergeStep::Copy(changes)) => SplitStep::Copy(changes),
            (None, MergeStep::Open(opening)) => SplitStep::Open(opening),
            (None, MergeStep::Ready) => unreachable!("the source of a split waits for no other"),
        };
        Self::step(group, step)
    }
}

/// A read of the source, which may be slow.
#[derive(Debug)]
pub struct PageRequest {
    pub(super) reader: SourceReader,
    /// The cursors of the targets that are not open yet.
    pub(super) cursors: BTreeMap<GroupId, ImportCursor>,
    pub(super) divider: Divider,
    pub(super) side: Option<MergeSide>,
    pub(super) pages_max: usize,
}

/// The result of a [`PageRequest`], for [`super::Copier::on_pages`].
#[derive(Debug)]
pub struct Pages {
    pub(super) reader: SourceReader,
    pub(super) round: Round,
    /// The cursors once the proposals are applied.
    pub(super) cursors: BTreeMap<GroupId, ImportCursor>,
    pub(super) proposals: Vec<Proposal>,
}

impl PageRequest {
    /// Reads pages of up to `events_max` events from the view of the source on which the copier has decided.
    ///
    /// # Errors
    /// The store is corrupt.
    pub fn read(self, view: &dyn View, events_max: usize) -> Result<Pages, Fault> {
        let Self { mut reader, mut cursors, divider, side, pages_max } = self;
        let place = |key: &[u8]| divider.target_of(key).group();
        let budget = EventBudget { events_max, bytes_max: IMPORT_BATCH_BYTES };
        let (mut round, mut proposals) = (Round { pages: 0, has_reached_end: false }, Vec::new());
        while round.pages < pages_max && !round.has_reached_end {
            let SourcePage { changes, is_last, opening } = reader
                .read(view, &cursors, &place, budget)?
                .ok_or_else(|| Fault::Refused("the partition is not the source of this attempt".to_owned()))?;
            round = Round { pages: round.pages + 1, has_reached_end: is_last };
            for (target, changes) in changes {
                cursors.insert(target, changes.to);
                proposals.push(Proposal::for_target(target, side, MergeStep::Copy(changes)));
            }
            if let Some(opening) = opening {
                let mut shares = mvcc::inherited_records(view, cursors.keys().copied(), &place)?;
                for target in cursors.keys() {
                    let opening = opening.clone();
                    proposals.push(match shares.remove(target) {
                        Some(records) => Proposal::step(*target, SplitStep::OpenWithRecords { side, opening, records }),
                        None => Proposal::for_target(*target, side, MergeStep::Open(opening)),
                    });
                }
            }
        }
        Ok(Pages { reader, round, cursors, proposals })
    }
}

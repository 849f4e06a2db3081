//! Adds the prepares of batches to a request for revisions, after all other commands.
//!
//! Invariant: the prepares of one batch get consecutive revisions, which its padding follows (see [`Block`]). A prepare
//! holds its locks, so the commands that overtake it do not conflict with it.

use std::collections::BTreeMap;

use base::GroupId;
use txn::Block;

use super::RevisionOracle;
use super::partition::Placed;
use crate::protocol::LISTED_MAX;

impl<W, R> RevisionOracle<W, R> {
    /// Like [`RevisionOracle::write`], for the prepare of a transaction that needs a block of revisions.
    pub(crate) fn write_block(&mut self, group: GroupId, block: Block, command: W) {
        self.partition(group).write_block(block, command);
        self.busy.insert(group);
    }

    /// Extends request `number`, which has `count` revisions in `shares`. Returns the number of batches added.
    pub(super) fn request_blocks(
        &mut self,
        number: u64,
        shares: &mut Vec<(GroupId, u64)>,
        count: &mut u64,
        count_max: u64,
    ) -> usize {
        let mut batches: BTreeMap<Block, Vec<GroupId>> = BTreeMap::new();
        for (group, partition) in self.busy() {
            for block in partition.due_blocks() {
                batches.entry(block).or_default().push(group);
            }
        }
        let mut added = 0;
        for (block, groups) in batches {
            let padding = u64::from(block.padding());
            if *count + groups.len() as u64 + padding > count_max || shares.len() + groups.len() > LISTED_MAX {
                break;
            }
            for (index, group) in groups.iter().enumerate() {
                let is_padded = index + 1 == groups.len();
                self.partition(*group).request_block(number, Placed { block, offset: *count, is_padded });
                let share = if is_padded { 1 + padding } else { 1 };
                shares.push((*group, share));
                *count += share;
            }
            added += 1;
        }
        added
    }

    fn partition(&mut self, group: GroupId) -> &mut super::Partition<W> {
        self.partitions.get_mut(&group).expect("a partition of this node")
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use base::{Ballot, NodeId, Revision};
    use txn::TxnId;

    use super::super::{Action, Allocator, Leadership, Message, WINDOW};
    use super::*;

    #[test]
    fn batches_follow_other_commands_and_are_padded_once() {
        let groups = [GroupId(1), GroupId(2)];
        let mut oracle = RevisionOracle::<&str, ()>::new(Allocator::new(Revision(1), WINDOW), groups, 0);
        let block = |number, size| Block { id: TxnId { node: NodeId(1), number }, size };
        for group in groups {
            oracle.lead(group, Some(Leadership { ballot: Ballot::new(1, NodeId(1)), is_active: true }));
            oracle.write_block(group, block(1, 4), "four");
        }
        oracle.write_block(groups[0], block(2, 2), "two");
        oracle.write(groups[1], "put");
        // The first request is abandoned, and the second must be the same.
        let mut actions = Vec::new();
        oracle.request_revisions(&mut actions);
        oracle.abandon_requests();
        oracle.request_revisions(&mut actions);
        assert_matches!(actions[..], [_, Action::Send(_, Message::AllocateFor { number: 1, .. })], "{actions:?}");
        actions.clear();
        oracle.receive(NodeId(1), Message::Time { number: 1, before: Revision(10) }, false, &mut actions);
        let expected = [
            Action::Append(groups[1], Revision(11), "put"),
            Action::AppendPadded(groups[1], Revision(13), "four"),
            Action::Append(groups[0], Revision(12), "four"),
            Action::AppendPadded(groups[0], Revision(17), "two"),
        ];
        assert_eq!(actions, expected);
        assert!(oracle.is_idle());
    }

    #[test]
    fn a_resent_request_covers_its_batch_although_the_read_that_skips_revisions_has_timed_out() {
        let group = GroupId(1);
        let mut oracle = RevisionOracle::<&str, ()>::new(Allocator::new(Revision(1), WINDOW), [group], 0);
        oracle.lead(group, Some(Leadership { ballot: Ballot::new(1, NodeId(1)), is_active: true }));
        oracle.write_block(group, Block { id: TxnId::default(), size: 2 }, "batch");
        oracle.skip(());
        let mut actions = Vec::new();
        oracle.request_revisions(&mut actions);
        oracle.take_reads(|()| true);
        oracle.advance(&mut actions);
        oracle.resend(0, &mut actions);
        assert_eq!(actions[0], actions[1]);
    }
}

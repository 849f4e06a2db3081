//! Balances replicas by the measured data and load of their partitions, which automatic splits make unequal.
//!
//! Invariant: a move leaves its destination with less than its origin had, by a margin. So no sequence of moves returns
//! to its start, and the measures must change by twice that margin before one is undone.

use super::Ranges;
use super::balance::Layout;

/// The margin, as a part of the mean share of the nodes.
const MARGIN: f64 = 0.15;

impl Layout {
    /// Relieves the nodes that are nearly full, and then evens out their shares, once those are measured.
    pub(super) fn balance_measures(&mut self, ranges: Option<&Ranges>) {
        for partition in self.partitions.iter_mut().filter(|partition| !partition.is_retired) {
            partition.share = ranges.map_or(0.0, |ranges| ranges.share(partition.id));
        }
        while self.shed() || self.move_share() {}
    }

    /// Moves one replica from the node with the largest share that can give one up. Returns whether it did.
    fn move_share(&mut self) -> bool {
        let weight = |node: usize| f64::from(self.nodes[node].weight.max(1));
        let total = |node: usize| self.nodes[node].partitions.iter().map(|it| self.partitions[*it].share).sum::<f64>();
        let mut nodes: Vec<_> = (0..self.nodes.len()).filter(|node| self.nodes[*node].keeps).collect();
        let sum = |of: &dyn Fn(usize) -> f64| nodes.iter().map(|node| of(*node)).sum::<f64>();
        let margin = MARGIN * sum(&total) / sum(&weight).max(1.0);
        let shares: Vec<f64> = (0..self.nodes.len()).map(|node| total(node) / weight(node)).collect();
        nodes.sort_by(|one, other| shares[*other].total_cmp(&shares[*one]));
        let pairs = nodes.iter().flat_map(|from| nodes.iter().rev().map(move |to| (*from, *to)));
        let best = pairs.filter(|(from, to)| shares[*to] + margin < shares[*from]).find_map(|(from, to)| {
            let after = |partition: usize| {
                let share = self.partitions[partition].share;
                (shares[from] - share / weight(from), shares[to] + share / weight(to))
            };
            let is_useful = |partition: &usize| after(*partition).1 + margin < shares[from];
            let movable = self.nodes[from].partitions.iter().copied().filter(is_useful);
            // Peaks within the margin count as equal, and consistent hashing decides between them.
            let rank = |partition: &usize| {
                let (left, taken) = after(*partition);
                let peak = (left.max(taken) / margin) as u64;
                (self.added_copies(*partition, from, to), peak, self.distance(*partition, to))
            };
            Some((movable.filter(|partition| self.may_move(*partition, from, to)).min_by_key(rank)?, from, to))
        });
        best.map(|(partition, from, to)| self.transfer(partition, from, to)).is_some()
    }
}

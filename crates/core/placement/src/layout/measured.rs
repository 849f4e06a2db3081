//! Balances replicas by the measured data and load of their partitions, which automatic splits make unequal.
//!
//! Invariant: a move lowers the sum of the squares of the nodes' shares, by a margin. So no sequence of moves returns
//! to its start, and the measures must change by twice that margin before one is undone. Data and load are squared
//! separately, or some nodes could get all the load and the others all the data.

use super::Ranges;
use super::balance::Layout;

/// The margin, as a part of the mean share of the nodes.
const MARGIN: f64 = 0.15;

/// A part of the cluster's data, and a part of its load.
type Share = [f64; 2];

impl Layout {
    /// Relieves the nodes that are nearly full, and then evens out their shares, once those are measured.
    pub(super) fn balance_measures(&mut self, ranges: Option<&Ranges>) {
        for partition in self.partitions.iter_mut().filter(|partition| !partition.is_retired) {
            partition.share = ranges.map_or_default(|ranges| ranges.share(partition.id));
        }
        while self.shed() || self.move_share() {}
    }

    /// Moves the replica that evens out the shares most, if any does. Returns whether it did.
    fn move_share(&mut self) -> bool {
        let weight = |node: usize| f64::from(self.nodes[node].weight.max(1));
        let total = |node: usize| {
            [0, 1]
                .map(|kind| self.nodes[node].partitions.iter().map(|it| self.partitions[*it].share[kind]).sum::<f64>())
        };
        let totals: Vec<Share> = (0..self.nodes.len()).map(total).collect();
        let nodes = || (0..self.nodes.len()).filter(|node| self.nodes[*node].keeps);
        let [data, load] = [0, 1].map(|kind| nodes().map(|node| totals[node][kind]).sum::<f64>());
        let margin = MARGIN * data.max(load) / nodes().map(weight).sum::<f64>().max(1.0);
        let held = nodes().flat_map(|from| self.nodes[from].partitions.iter().map(move |it| (*it, from)));
        let useful = held.flat_map(|(it, from)| nodes().map(move |to| (it, from, to))).filter_map(|(it, from, to)| {
            let share = self.partitions[it].share;
            // How much less the destination has afterwards than the origin had.
            let gap = |kind: usize| totals[from][kind] / weight(from) - (totals[to][kind] + share[kind]) / weight(to);
            let gain = share[0] * gap(0) + share[1] * gap(1);
            // Similar gains count as equal, and consistent hashing decides between them.
            (gain > margin * (share[0] + share[1]) && self.may_move(it, from, to)).then(|| {
                ((self.added_copies(it, from, to), -gain.log2() as i64, self.distance(it, to)), (it, from, to))
            })
        });
        useful.min().map(|(_, (partition, from, to))| self.transfer(partition, from, to)).is_some()
    }
}

//! Reports the changes of placement in the demo: the states of nodes, finished moves, and a map once all has settled.
//!
//! It compares successive listings, so it also reports a move that starts and finishes between two of them.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use api::sinew::v1::{Node, PartitionPlacement};
use ctl::Listing;
use parking_lot::Mutex;

use super::members::Members;
use super::output::report;
use super::requests;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Polls the cluster and prints what has changed.
pub(super) struct Follower {
    members: Arc<Mutex<Members>>,
    changes: Changes,
    is_failing: bool,
}

impl Follower {
    /// Records the current placement, and follows it on a background thread until the demo stops.
    pub(super) fn start(members: Arc<Mutex<Members>>) -> io::Result<()> {
        let mut follower = Self { members, changes: Changes::default(), is_failing: false };
        follower.poll();
        let work = move || {
            while !follower.members.lock().is_stopping() {
                follower.poll();
                thread::sleep(POLL_INTERVAL);
            }
        };
        thread::Builder::new().name("moves".to_owned()).spawn(work).map(drop)
    }

    fn poll(&mut self) {
        let fetched = requests::list(&self.members);
        if self.members.lock().is_stopping() {
            return;
        }
        let was_failing = std::mem::replace(&mut self.is_failing, fetched.is_err());
        match fetched {
            Ok(listing) => self.changes.on_listing(listing).iter().for_each(|line| report(line)),
            Err(_) if was_failing => {}
            Err(failure) => report(&format!("cannot list the nodes: {}", failure.reason())),
        }
    }
}

/// Compares each listing with the previous one.
#[derive(Default)]
struct Changes {
    last: Option<Listing>,
    /// Whether replicas have moved since the last map.
    has_moved: bool,
}

impl Changes {
    /// Returns the lines to print.
    fn on_listing(&mut self, mut listing: Listing) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(last) = &self.last {
            // Another member has responded, which lags.
            if listing.response.version < last.response.version {
                return lines;
            }
            keep_names(last, &mut listing);
            let mut moves = finished_moves(last, &listing);
            moves.extend(replacement(last, &listing));
            self.has_moved |= !moves.is_empty();
            lines.extend(state_changes(last, &listing));
            lines.extend(moves);
        }
        if listing.response.settled && std::mem::take(&mut self.has_moved) {
            lines.push(format!("all moves have finished\n{}", map(&listing)));
        }
        self.last = Some(listing);
        lines
    }
}

/// A row for each node and a column for each partition.
pub(super) fn map(listing: &Listing) -> String {
    let partitions = &listing.response.partitions;
    let width = partitions.iter().map(|partition| partition.number.to_string().len()).fold(2, usize::max);
    let line = |title: &str, cells: Vec<String>| {
        cells.iter().fold(format!("{title:<9}"), |line, cell| format!("{line} {cell:>width$}"))
    };
    let row = |node: &Node| {
        let cell = |partition: &PartitionPlacement| match node.id {
            id if partition.leader == id => "L",
            id if partition.voters.contains(&id) => "o",
            _ => ".",
        };
        line(&listing.name(node.id), partitions.iter().map(|partition| cell(partition).to_owned()).collect())
    };
    let mut lines = vec![line("partition", partitions.iter().map(|partition| partition.number.to_string()).collect())];
    lines.extend(listing.response.nodes.iter().map(row));
    lines.push("(L: leader, o: other voting replica)".to_owned());
    lines.join("\n")
}

/// A node that is being removed leaves the member list, which has its name, before it leaves the listing.
fn keep_names(before: &Listing, after: &mut Listing) {
    for node in after.response.nodes.iter_mut().filter(|node| node.name.is_empty()) {
        if let Some(was) = before.node(node.id) {
            node.name.clone_from(&was.name);
        }
    }
}

fn state_changes(before: &Listing, after: &Listing) -> Vec<String> {
    let mut lines = Vec::new();
    let factor = after.settings().replication_factor;
    if factor != before.settings().replication_factor {
        lines.push(format!("the replication factor is now {factor}"));
    }
    for node in after.response.nodes.iter().filter(|node| !node.name.is_empty()) {
        let state = Listing::describe_state(node);
        if before.node(node.id).is_none_or(|was| Listing::describe_state(was) != state) {
            lines.push(format!("{} is {state}", after.name(node.id)));
        }
    }
    let removed = before.response.nodes.iter().filter(|node| after.node(node.id).is_none());
    lines.extend(removed.map(|node| format!("{} is removed", before.name(node.id))));
    let obstacle = after.obstacle().filter(|_| after.response.waiting != before.response.waiting);
    lines.extend(obstacle.map(|obstacle| format!("waiting: {obstacle}")));
    lines
}

/// The partitions that splits and merges have replaced, if any.
fn replacement(before: &Listing, after: &Listing) -> Option<String> {
    let only_in = |one: &Listing, other: &Listing| -> Vec<String> {
        let numbers = one.response.partitions.iter().map(|partition| partition.number);
        numbers.filter(|number| other.partition(*number).is_none()).map(|number| number.to_string()).collect()
    };
    match (&only_in(before, after)[..], only_in(after, before).join(", ")) {
        ([], _) => None,
        ([source], targets) => Some(format!("partition {source} was split into {targets}")),
        (sources, targets) => Some(format!("partitions {} were replaced by {targets}", sources.join(", "))),
    }
}

fn finished_moves(before: &Listing, after: &Listing) -> Vec<String> {
    let only_in = |one: &PartitionPlacement, other: &PartitionPlacement| -> Vec<u64> {
        one.voters.iter().copied().filter(|voter| !other.voters.contains(voter)).collect()
    };
    let describe = |now: &PartitionPlacement| {
        let was = before.partition(now.number)?;
        let (from, to) = (before.names(&only_in(was, now)), after.names(&only_in(now, was)));
        let change = match (from.is_empty(), to.is_empty()) {
            (true, true) => return None,
            (true, false) => format!("added to {to}"),
            (false, true) => format!("dropped from {from}"),
            (false, false) => format!("moved from {from} to {to}"),
        };
        Some(format!("partition {} {change}", now.number))
    };
    after.response.partitions.iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use api::sinew::v1::ListNodesResponse;

    use super::*;

    /// A listing with these nodes, and one partition on the first of them.
    fn listing(nodes: &[(u64, &str)]) -> Listing {
        let partitions = vec![PartitionPlacement { number: 1, voters: vec![nodes[0].0], ..Default::default() }];
        let nodes = nodes.iter().map(|&(id, name)| Node { id, name: name.to_owned(), ..Default::default() }).collect();
        Listing { response: ListNodesResponse { nodes, partitions, ..Default::default() } }
    }

    #[test]
    fn a_node_keeps_its_name_after_it_has_left_the_member_list() {
        let mut changes = Changes::default();
        changes.on_listing(listing(&[(2, "node2"), (1, "node1")]));
        for _ in 0..2 {
            assert_eq!(changes.on_listing(listing(&[(2, ""), (1, "node1")])), [""; 0]);
        }
        let lines = changes.on_listing(listing(&[(1, "node1")]));
        assert_eq!(lines, ["node2 is removed", "partition 1 moved from node2 to node1"]);
    }
}

//! The timeline of a run: when each node was the leader, down, cut off or paused.

use std::collections::BTreeMap;

use base::{Ballot, GroupId, NodeId};

use crate::fault::{Fault, Link};

/// A state of a node that lasts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpanKind {
    /// It leads.
    Leads,
    /// Its process does not run.
    Down,
    /// Its process is paused.
    Paused,
    /// Its disk is stalled.
    Stalled,
}

/// A period in which a node was in some state, in world time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Span {
    /// The node.
    pub node: NodeId,
    /// The state.
    pub kind: SpanKind,
    /// The start time.
    pub from: u64,
    /// The end time.
    pub until: u64,
    /// A description for reports.
    pub label: String,
}

/// A period in which a link was cut.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cut {
    /// The link.
    pub link: Link,
    /// The start time.
    pub from: u64,
    /// The end time.
    pub until: u64,
}

/// The period for which a transaction was open in one partition, so that conflicting requests had to wait.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Locked {
    /// The node that received the client's request.
    pub coordinator: NodeId,
    /// All its partitions.
    pub participants: Vec<GroupId>,
    /// The one in which it was open.
    pub group: GroupId,
    /// When the first node had applied its prepare.
    pub from: u64,
    /// When the first node had applied its end.
    pub until: Option<u64>,
}

/// Messages between nodes in some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    /// Messages sent, arrived or not.
    pub messages: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Entries of earlier ballots in the appends among them.
    pub sent_again: u64,
}

/// Length of the pieces in which traffic is counted, in microseconds.
const TRAFFIC_US: u64 = 100_000;

/// Spans, cuts and single events of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Timeline {
    /// The states of nodes.
    pub spans: Vec<Span>,
    /// Links that were cut.
    pub cuts: Vec<Cut>,
    /// Faults, when they began.
    pub faults: Vec<(u64, String)>,
    /// Snapshots installed.
    pub snapshots: Vec<(u64, NodeId)>,
    /// Locks of transactions.
    pub locks: Vec<Locked>,
    /// When everything healed.
    pub healed_at: Option<u64>,
    /// The voters of group 0 at the end of the run.
    pub(crate) final_voters: Vec<NodeId>,
    /// The holders of each partition with a row in the topology, at the end of the run.
    pub(crate) final_holders: BTreeMap<GroupId, Vec<NodeId>>,
    traffic: BTreeMap<u64, Traffic>,
    /// The elections of all groups, in order.
    elections: Vec<(u64, GroupId, NodeId)>,
    leading: BTreeMap<NodeId, (u64, Ballot)>,
    down: BTreeMap<NodeId, u64>,
}

impl Timeline {
    /// The traffic in a period, at a resolution of 100 ms.
    #[must_use]
    pub fn traffic(&self, from: u64, until: u64) -> Traffic {
        let pieces = self.traffic.range(from / TRAFFIC_US..until.div_ceil(TRAFFIC_US));
        pieces.fold(Traffic::default(), |sum, (_, piece)| Traffic {
            messages: sum.messages + piece.messages,
            bytes: sum.bytes + piece.bytes,
            sent_again: sum.sent_again + piece.sent_again,
        })
    }

    pub(crate) fn sends(&mut self, at: u64, bytes: usize, sent_again: usize) {
        let piece = self.traffic.entry(at / TRAFFIC_US).or_default();
        piece.messages += 1;
        piece.bytes += bytes as u64;
        piece.sent_again += sent_again as u64;
    }

    pub(crate) fn fault(&mut self, at: u64, fault: &Fault) {
        self.faults.push((at, fault.to_string()));
    }

    pub(crate) fn leads(&mut self, node: NodeId, ballot: Ballot, at: u64) {
        self.leading.insert(node, (at, ballot));
    }

    pub(crate) fn elected(&mut self, group: GroupId, node: NodeId, at: u64) {
        self.elections.push((at, group, node));
    }

    /// The node that each group had elected last at this time.
    pub(crate) fn leaders_at(&self, time: u64) -> BTreeMap<GroupId, NodeId> {
        let earlier = self.elections.iter().take_while(|(at, ..)| *at < time);
        earlier.map(|(_, group, node)| (*group, *node)).collect()
    }

    pub(crate) fn stops_leading(&mut self, node: NodeId, at: u64) {
        if let Some((from, ballot)) = self.leading.remove(&node) {
            let label = format!("leads {ballot}");
            self.spans.push(Span { node, kind: SpanKind::Leads, from, until: at, label });
        }
    }

    pub(crate) fn goes_down(&mut self, node: NodeId, at: u64) {
        self.down.insert(node, at);
    }

    pub(crate) fn comes_up(&mut self, node: NodeId, at: u64) {
        if let Some(from) = self.down.remove(&node) {
            self.spans.push(Span { node, kind: SpanKind::Down, from, until: at, label: "down".into() });
        }
    }

    pub(crate) fn pauses(&mut self, node: NodeId, from: u64, until: u64) {
        self.spans.push(Span { node, kind: SpanKind::Paused, from, until, label: "paused".into() });
    }

    pub(crate) fn stalls(&mut self, node: NodeId, from: u64, until: u64) {
        self.spans.push(Span { node, kind: SpanKind::Stalled, from, until, label: "disk stalled".into() });
    }

    pub(crate) fn cuts(&mut self, link: Link, from: u64, until: u64) {
        self.cuts.push(Cut { link, from, until });
    }

    pub(crate) fn installs(&mut self, node: NodeId, at: u64) {
        self.snapshots.push((at, node));
    }

    pub(crate) fn heals(&mut self, at: u64) {
        self.healed_at = Some(at);
        for cut in &mut self.cuts {
            cut.until = cut.until.min(at);
        }
        for span in &mut self.spans {
            span.until = span.until.min(at);
        }
    }

    /// Ends all open spans at the end of the run.
    pub(crate) fn close(&mut self, at: u64) {
        let (leading, down) = (std::mem::take(&mut self.leading), std::mem::take(&mut self.down));
        for (node, (from, ballot)) in leading {
            let label = format!("leads {ballot}");
            self.spans.push(Span { node, kind: SpanKind::Leads, from, until: at, label });
        }
        for (node, from) in down {
            self.spans.push(Span { node, kind: SpanKind::Down, from, until: at, label: "down".into() });
        }
        for cut in &mut self.cuts {
            cut.until = cut.until.min(at);
        }
        for span in &mut self.spans {
            span.until = span.until.min(at);
        }
    }
}

//! Per-peer traffic metrics, under the names that etcd's dashboards use.
//!
//! Invariant: only the node thread updates them. `/metrics` shows only current members, but its totals never fall.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::NodeId;
use parking_lot::Mutex;

use crate::metrics::{Counter, Histogram, header, line};

/// Traffic between this member and another one.
#[derive(Debug, Default)]
pub(crate) struct Link {
    pub(crate) sent_bytes: Counter,
    pub(crate) received_bytes: Counter,
    /// Messages that were not sent, and attempts to reach the member that failed.
    pub(crate) failures: Counter,
    /// Connections that were lost.
    pub(crate) lost: Counter,
    pub(crate) round_trip: Histogram,
    is_connected: AtomicBool,
}

impl Link {
    pub(crate) fn connected(&self) {
        self.is_connected.store(true, Ordering::Relaxed);
    }

    pub(crate) fn disconnected(&self) {
        self.is_connected.store(false, Ordering::Relaxed);
        self.lost.add(1);
    }
}

/// The traffic counters for all other members.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    /// The bytes of the links that were dropped. It is used only while `links` is locked.
    removed: Link,
}

impl Traffic {
    /// The counters of one member, created on first use.
    pub(crate) fn with(&self, id: NodeId) -> Arc<Link> {
        Arc::clone(self.links.lock().entry(id).or_default())
    }

    /// Whether there is a connection to a member.
    pub(crate) fn is_connected(&self, id: NodeId) -> bool {
        self.links.lock().get(&id).is_some_and(|link| link.is_connected.load(Ordering::Relaxed))
    }

    /// Drops the counters of removed members.
    pub(crate) fn forget(&self, was_removed: impl Fn(NodeId) -> bool) {
        let mut links = self.links.lock();
        for (_, link) in links.extract_if(.., |id, _| was_removed(*id)) {
            self.removed.sent_bytes.add(link.sent_bytes.get());
            self.removed.received_bytes.add(link.received_bytes.get());
        }
    }

    /// Writes the metrics, with `me` as the local member.
    pub(crate) fn write(&self, out: &mut String, me: NodeId, members: &[NodeId]) {
        let links = self.links.lock();
        // The last messages of a removed member can create its link again.
        let shown: Vec<_> = links.iter().filter(|(id, _)| members.contains(id)).collect();
        let mut family = |name: &str, kind: &str, help: &str, value: &dyn Fn(&Link) -> u64, label: &str| {
            header(out, name, kind, help);
            for (id, link) in &shown {
                line(out, format_args!("{name}{{{label}=\"{:x}\"}} {}", id.0, value(link)));
            }
        };
        let counter = "counter";
        let name = "etcd_network_peer_sent_bytes_total";
        family(name, counter, "Bytes sent to each peer.", &|link| link.sent_bytes.get(), "To");
        let name = "etcd_network_peer_received_bytes_total";
        family(name, counter, "Bytes received from each peer.", &|link| link.received_bytes.get(), "From");
        let name = "etcd_network_peer_sent_failures_total";
        family(name, counter, "Messages not sent, and failed attempts to connect.", &|link| link.failures.get(), "To");
        let remote = format!("Local=\"{:x}\",Remote", me.0);
        let name = "etcd_network_disconnected_peers_total";
        family(name, counter, "Connections lost to each peer.", &|link| link.lost.get(), &remote);
        let is_connected = |link: &Link| u64::from(link.is_connected.load(Ordering::Relaxed));
        let name = "etcd_network_active_peers";
        family(name, "gauge", "Whether there is a connection to the peer.", &is_connected, &remote);

        let name = "etcd_network_peer_round_trip_time_seconds";
        header(out, name, "histogram", "Heartbeat round-trip time, measured by the leader.");
        for (id, link) in &shown {
            Histogram::write_sum(&[&link.round_trip], out, name, &format!("To=\"{:x}\"", id.0));
        }
        let total = |count: fn(&Link) -> &Counter| {
            count(&self.removed).get() + links.values().map(|link| count(link).get()).sum::<u64>()
        };
        for (name, help, sum) in [
            ("sinew_peer_sent_bytes_total", "Bytes sent to peers.", total(|link| &link.sent_bytes)),
            ("sinew_peer_received_bytes_total", "Bytes received from peers.", total(|link| &link.received_bytes)),
        ] {
            header(out, name, counter, help);
            line(out, format_args!("{name} {sum}"));
        }
    }
}

//! The metrics of an edge. They describe its copy, under a member's names where the meaning is the same.

use super::{Counter, Metrics, counter, gauge, process};

/// Values that are sampled at each scrape of an edge.
#[expect(missing_docs, reason = "`render` has the help text of each metric")]
pub struct EdgeGauges<'a> {
    pub is_following: bool,
    pub has_auth: bool,
    pub staleness_ms: Option<u64>,
    pub loads: &'a Counter,
    pub local_reads: &'a Counter,
    pub forwarded_calls: &'a Counter,
    pub client_connections: usize,
    pub copy: Option<CopyGauges>,
}

/// The values that exist once a copy is loaded.
#[derive(Default)]
pub struct CopyGauges {
    /// The size of the copy on disk.
    pub size_bytes: u64,
    /// `None` if it cannot be read.
    pub state: Option<mvcc::State>,
    /// The watches that the copy serves.
    pub watches: watch_hub::Counts,
}

impl EdgeGauges<'_> {
    /// The text of `GET /metrics`.
    pub fn render(&self, metrics: &Metrics) -> String {
        let mut text = String::new();
        let out = &mut text;
        gauge(out, "sinew_edge_following", "Whether the edge follows an upstream.", u8::from(self.is_following));
        let help = "Whether the cluster has authentication enabled.";
        gauge(out, "sinew_edge_authentication", help, u8::from(self.has_auth));
        if let Some(staleness_ms) = self.staleness_ms {
            let help = "Upper bound on the age of the copy; absent while it is unknown.";
            gauge(out, "sinew_edge_staleness_seconds", help, staleness_ms as f64 / 1000.0);
        }
        counter(out, "sinew_edge_loads_total", "Full copies loaded from an upstream.", self.loads);
        counter(out, "sinew_edge_local_reads_total", "Reads served from the copy.", self.local_reads);
        counter(out, "sinew_edge_forwarded_calls_total", "Calls forwarded to an upstream.", self.forwarded_calls);
        if let Some(CopyGauges { size_bytes, state, watches }) = &self.copy {
            gauge(out, "etcd_mvcc_db_total_size_in_bytes", "Size of the copy.", size_bytes);
            if let Some(state) = state {
                gauge(out, "etcd_debugging_mvcc_current_revision", "Revision of the copy.", state.revision);
                gauge(out, "etcd_debugging_mvcc_compact_revision", "Compaction revision of the copy.", state.compacted);
                gauge(out, "etcd_debugging_mvcc_keys_total", "Number of keys in the copy.", state.keys);
            }
            gauge(out, "etcd_debugging_mvcc_watcher_total", "Watches served from the copy.", watches.watchers);
            let help = "Watches that are not up to date.";
            gauge(out, "etcd_debugging_mvcc_slow_watcher_total", help, watches.slow_watchers);
        }
        gauge(out, "sinew_client_connections_open", "Client connections that are open.", self.client_connections);
        super::write_duties(out, &metrics.duties);
        metrics.calls.write(out);
        process::write(out);
        text
    }
}

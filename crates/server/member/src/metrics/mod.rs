//! Counters and histograms, exported in the Prometheus text format. They use etcd's names where the meaning is the
//! same.
//!
//! A new metric is a field of `Metrics` or `Gauges`, and is rendered here or in the file of its family, such as
//! `peers`. Gauges get their values in `api_server::http::metrics`. A metric that appears only at times also needs an
//! example in `samples`, from which the reference is generated.

pub mod calls;
pub(crate) mod disks;
pub mod edge;
mod limits;
pub(crate) mod line_limit;
mod names;
pub(crate) mod peers;
pub mod process;
pub mod queues;
pub(crate) mod refusals;
mod remote_calls;
mod replication;
pub mod samples;
mod snapshots;
mod topology;
mod transactions;

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base::NodeId;
use mvcc::{Alarm, AlarmKind};
use placement::Topology;

use crate::config::{API_VERSION, CLUSTER_VERSION};
use crate::duties::{Duties, Duty};
use crate::metrics::calls::AllCalls;
use crate::metrics::disks::Disks;
use crate::metrics::line_limit::LineLimit;
use crate::metrics::peers::Traffic;
use crate::metrics::queues::Queues;
use crate::metrics::refusals::Refusals;
use crate::metrics::remote_calls::RemoteCalls;
use crate::metrics::snapshots::Snapshots;

pub use names::Names;

/// A monotonic counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Increases the counter.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The buckets of etcd's disk histograms, 1 ms doubling up to 8.192 s, extended downwards for faster disks.
const BOUNDS: [u64; 18] = [
    62, 125, 250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000, 128_000, 256_000, 512_000, 1_024_000,
    2_048_000, 4_096_000, 8_192_000,
];

/// Durations in microseconds, sorted into buckets.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    buckets: [AtomicU64; BOUNDS.len() + 1],
    sum: AtomicU64,
}

impl Histogram {
    pub(crate) fn observe(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = BOUNDS.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(micros, Ordering::Relaxed);
    }

    /// Whether nothing was observed.
    pub(crate) fn is_empty(&self) -> bool {
        self.buckets.iter().all(|bucket| bucket.load(Ordering::Relaxed) == 0)
    }

    fn write(&self, out: &mut String, name: &str, help: &str) {
        header(out, name, "histogram", help);
        Self::write_sum(&[self], out, name, "");
    }

    /// Writes one series, the sum of `parts`, with its `labels`. The header is written once, before all series of a
    /// name.
    pub(crate) fn write_sum(parts: &[&Self], out: &mut String, name: &str, labels: &str) {
        let sum = |value: &dyn Fn(&Self) -> &AtomicU64| -> u64 {
            parts.iter().map(|part| value(part).load(Ordering::Relaxed)).sum()
        };
        let comma = if labels.is_empty() { "" } else { "," };
        let mut count = 0;
        for (at, bound) in BOUNDS.iter().enumerate() {
            count += sum(&|part| &part.buckets[at]);
            line(out, format_args!("{name}_bucket{{{labels}{comma}le=\"{}\"}} {count}", *bound as f64 / 1e6));
        }
        count += sum(&|part| &part.buckets[BOUNDS.len()]);
        line(out, format_args!("{name}_bucket{{{labels}{comma}le=\"+Inf\"}} {count}"));
        let labels = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
        line(out, format_args!("{name}_sum{labels} {}", sum(&|part| &part.sum) as f64 / 1e6));
        line(out, format_args!("{name}_count{labels} {count}"));
    }
}

/// Everything this node counts.
#[derive(Debug, Default)]
#[expect(missing_docs, reason = "`render` has the help text of each metric")]
pub struct Metrics {
    pub calls: AllCalls,
    pub duties: Arc<Duties>,
    pub queues: Queues,
    /// Unary calls that exceeded the slow-request threshold, and the rate limit for logging them.
    pub slow_calls: Counter,
    pub slow_call_lines: LineLimit,
    pub(crate) refusals: Refusals,
    pub(crate) disks: Disks,
    pub(crate) commands_applied: Counter,
    pub(crate) rows_written: Counter,
    pub(crate) member_comparisons: Counter,
    /// Corruption checks that failed, or left out a member.
    pub(crate) incomplete_comparisons: Counter,
    /// Bytes that the applied commands took in the log.
    pub(crate) command_bytes: Counter,
    pub(crate) proposals_failed: Counter,
    pub(crate) leader_changes: Counter,
    pub(crate) traffic: Traffic,
    pub(crate) snapshots: Snapshots,
    pub(crate) remote_calls: RemoteCalls,
    pub(crate) peer_sent_messages: Counter,
    pub(crate) peer_dropped: Counter,
    /// Heartbeats that left later than twice their interval.
    pub(crate) late_heartbeats: Counter,
    /// Batches of commands, and large reads, that took long.
    pub(crate) slow_applies: Counter,
    /// Reads that no leader confirmed in time, and those that were refused.
    pub(crate) slow_reads: Counter,
    pub(crate) failed_reads: Counter,
    pub healthy_responses: Counter,
    pub unhealthy_responses: Counter,
    pub client_connections: Counter,
    pub client_connections_refused: Counter,
    pub(crate) wal_fsync: Histogram,
    pub(crate) engine_write: Histogram,
    pub puts: Counter,
    pub ranges: Counter,
    pub deletes: Counter,
    pub txns: Counter,
    pub(crate) leases_granted: Counter,
    pub(crate) leases_revoked: Counter,
    pub leases_renewed: Counter,
    pub watch_history_reads: Counter,
}

/// Values that are sampled at each scrape.
#[derive(Debug, Default)]
#[expect(missing_docs, reason = "`render` has the help text of each metric")]
pub struct Gauges {
    /// Whether the client may see the names of queues, limits and archives.
    pub names: Names,
    /// The id of this member.
    pub member: NodeId,
    pub is_learner: bool,
    pub is_standby: bool,
    pub is_damaged: bool,
    pub unreachable_members: usize,
    pub keys: u64,
    pub has_leader: bool,
    /// With several partitions: how many, and how many of those held here have no leader.
    pub partitions: Option<(usize, usize)>,
    pub held_partitions: usize,
    pub under_replicated: usize,
    pub topology: Arc<Topology>,
    pub complete_revision: i64,
    pub transactions: Option<node::TxnCounts>,
    pub long_wait_ms: u64,
    pub is_leader: bool,
    pub applied_index: u64,
    pub committed_index: u64,
    pub log_first_index: u64,
    pub pending_proposals: u64,
    pub db_size_bytes: u64,
    /// Negative if there is no quota, as in etcd.
    pub quota_bytes: i64,
    pub revision: i64,
    pub compacted_revision: i64,
    pub watch: watch_hub::Counts,
    pub client_connections: usize,
    pub queued_requests: u64,
    pub limits: Vec<api::sinew::v1::LimitStatus>,
    /// The backups, the lag of a standby, and the fence.
    pub replication: api::sinew::v1::ReplicationStatusResponse,
    pub members: Vec<NodeId>,
    pub alarms: Vec<Alarm>,
    /// Certificates, and what they are used for.
    pub certificates: Vec<(&'static str, tls::LoadedCertificate)>,
}

/// A write or a read of the state that takes longer counts as slow: etcd's `--warning-apply-duration`.
const SLOW: Duration = Duration::from_millis(100);

impl Metrics {
    /// Runs a read that may take long.
    pub(crate) fn time_read<T>(&self, read: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let found = read();
        self.applied_in(begun.elapsed());
        found
    }

    /// Records the duration of a write or read of the state.
    pub(crate) fn applied_in(&self, took: Duration) {
        if took > SLOW {
            self.slow_applies.add(1);
        }
    }

    /// The text of `GET /metrics`.
    pub fn render(&self, gauges: &Gauges) -> String {
        let mut out = String::with_capacity(8192);
        let o = &mut out;
        header(o, "etcd_server_id", "gauge", "The ID of this member, in hexadecimal.");
        line(o, format_args!("etcd_server_id{{server_id=\"{:x}\"}} 1", gauges.member.0));
        header(o, "etcd_server_version", "gauge", "The etcd version whose API is served.");
        line(o, format_args!("etcd_server_version{{server_version=\"{API_VERSION}\"}} 1"));
        header(o, "etcd_cluster_version", "gauge", "The etcd version whose features the cluster has.");
        line(o, format_args!("etcd_cluster_version{{cluster_version=\"{CLUSTER_VERSION}\"}} 1"));
        gauge(o, "etcd_server_is_learner", "Whether this member is a learner.", u64::from(gauges.is_learner));
        gauge(o, "sinew_standby", "Whether the cluster is a standby.", u64::from(gauges.is_standby));
        gauge(
            o,
            "sinew_data_damaged",
            "Whether stored data is damaged, and not repaired yet.",
            u64::from(gauges.is_damaged),
        );
        gauge(o, "sinew_unreachable_members", "Members that this one cannot reach.", gauges.unreachable_members as u64);
        gauge(o, "etcd_server_has_leader", "Whether group 0 has a known leader.", u64::from(gauges.has_leader));
        if let Some((all, lacking)) = gauges.partitions {
            gauge(o, "sinew_partitions", "Number of partitions.", all);
            gauge(o, "sinew_partitions_held", "Partitions with a replica on this member.", gauges.held_partitions);
            gauge(o, "sinew_partitions_without_leader", "Held partitions without a known leader.", lacking);
            let help = "Partitions led by this member that have an unresponsive or lagging replica.";
            gauge(o, "sinew_partitions_without_replica", help, gauges.under_replicated);
            let help = "The revision at which all partitions can be read on this member without a leader.";
            gauge(o, "sinew_partitions_complete_revision", help, gauges.complete_revision);
            self.remote_calls.write(o);
        }
        topology::render(o, &gauges.topology, |node| node == gauges.member || self.traffic.is_connected(node));
        transactions::render_long_wait(o, gauges.long_wait_ms);
        if let Some(counts) = &gauges.transactions {
            transactions::render(o, counts);
        }
        self.snapshots.render(o);
        gauge(o, "etcd_server_is_leader", "Whether this member leads group 0.", u64::from(gauges.is_leader));
        counter(o, "etcd_server_leader_changes_seen_total", "Leader changes seen.", &self.leader_changes);
        gauge(o, "etcd_server_proposals_committed_total", "Commit index of group 0.", gauges.committed_index);
        gauge(o, "etcd_server_proposals_applied_total", "Applied index of group 0.", gauges.applied_index);
        gauge(o, "sinew_log_first_index", "First index in the log of group 0.", gauges.log_first_index);
        gauge(o, "etcd_server_proposals_pending", "Writes in progress.", gauges.pending_proposals);
        counter(o, "etcd_server_proposals_failed_total", "Writes that failed or timed out.", &self.proposals_failed);
        counter(o, "etcd_server_heartbeat_send_failures_total", "Heartbeats sent too late.", &self.late_heartbeats);
        counter(o, "etcd_server_slow_apply_total", "Writes and large reads over 100 ms.", &self.slow_applies);
        counter(o, "etcd_server_slow_read_indexes_total", "Read barriers that timed out.", &self.slow_reads);
        counter(o, "etcd_server_read_indexes_failed_total", "Read barriers that failed.", &self.failed_reads);
        counter(o, "etcd_server_health_success", "Successful health checks.", &self.healthy_responses);
        counter(o, "etcd_server_health_failures", "Failed health checks.", &self.unhealthy_responses);
        gauge(o, "etcd_server_quota_backend_bytes", "Storage quota, or -1 if unlimited.", gauges.quota_bytes);
        gauge(o, "etcd_mvcc_db_total_size_in_bytes", "Size of the stored data.", gauges.db_size_bytes);
        gauge(o, "etcd_mvcc_db_total_size_in_use_in_bytes", "Same as the total size.", gauges.db_size_bytes);
        gauge(o, "etcd_debugging_mvcc_current_revision", "Newest revision seen by this member.", gauges.revision);
        gauge(o, "etcd_debugging_mvcc_compact_revision", "Last compacted revision.", gauges.compacted_revision);
        gauge(o, "etcd_debugging_mvcc_keys_total", "Number of keys stored on this member.", gauges.keys);
        counter(o, "etcd_debugging_lease_granted_total", "Leases granted via this member.", &self.leases_granted);
        counter(o, "etcd_debugging_lease_revoked_total", "Leases revoked via this member.", &self.leases_revoked);
        counter(o, "etcd_debugging_lease_renewed_total", "Leases renewed via this member.", &self.leases_renewed);
        counter(o, "etcd_mvcc_put_total", "Put requests.", &self.puts);
        counter(o, "etcd_mvcc_range_total", "Range requests.", &self.ranges);
        counter(o, "etcd_mvcc_delete_total", "DeleteRange requests.", &self.deletes);
        counter(o, "etcd_mvcc_txn_total", "Txn requests.", &self.txns);
        let watch = &gauges.watch;
        gauge(o, "etcd_debugging_mvcc_watch_stream_total", "Open watch streams.", watch.streams);
        gauge(o, "etcd_debugging_mvcc_watcher_total", "Active watches.", watch.watchers);
        gauge(o, "etcd_debugging_mvcc_slow_watcher_total", "Watches that are not up to date.", watch.slow_watchers);
        gauge(o, "etcd_debugging_mvcc_pending_events_total", "Events waiting to be sent.", watch.pending);
        header(o, "etcd_debugging_mvcc_events_total", "counter", "Events sent to watches.");
        line(o, format_args!("etcd_debugging_mvcc_events_total {}", watch.events));
        counter(o, "sinew_watch_history_reads_total", "Pages of history read for watches.", &self.watch_history_reads);
        self.wal_fsync.write(
            o,
            "etcd_disk_wal_fsync_duration_seconds",
            "Latency of one write and fdatasync of the log.",
        );
        self.engine_write.write(
            o,
            "etcd_disk_backend_commit_duration_seconds",
            "Latency of applying one batch of entries to the engine.",
        );
        write_certificates(o, &gauges.certificates);
        self.calls.write(o);
        process::write(o);
        self.traffic.write(o, gauges.member, &gauges.members);
        counter(o, "sinew_peer_sent_messages_total", "Messages sent to peers.", &self.peer_sent_messages);
        counter(o, "sinew_peer_dropped_messages_total", "Messages dropped: peer queue full.", &self.peer_dropped);
        counter(o, "sinew_member_comparisons_total", "Corruption checks completed.", &self.member_comparisons);
        counter(
            o,
            "sinew_member_comparisons_incomplete_total",
            "Corruption checks that failed, or left out a member.",
            &self.incomplete_comparisons,
        );
        counter(o, "sinew_commands_applied_total", "Writes applied from the logs.", &self.commands_applied);
        counter(
            o,
            "sinew_rows_written_total",
            "Rows of the engine that applied entries wrote or deleted.",
            &self.rows_written,
        );
        counter(o, "sinew_client_connections_total", "Client connections accepted.", &self.client_connections);
        counter(
            o,
            "sinew_client_connections_refused_total",
            "Client connections refused because of the connection limit.",
            &self.client_connections_refused,
        );
        gauge(o, "sinew_client_connections_open", "Client connections that are open.", gauges.client_connections);
        counter(o, "sinew_slow_requests_total", "Requests over the slow-request threshold.", &self.slow_calls);
        gauge(o, "sinew_requests_queued", "Requests that wait for their turn or a rate limit.", gauges.queued_requests);
        limits::render(o, &gauges.limits, gauges.names);
        if gauges.is_leader {
            self.queues.write_backlogs(o, gauges.names);
        }
        self.queues.write_runs(o, gauges.names);
        replication::render(o, &gauges.replication, gauges.names);
        self.refusals.write(o);
        self.disks.write(o);
        write_duties(o, &self.duties);
        write_alarms(o, &gauges.members, &gauges.alarms);
        out
    }
}

/// Writes both alarms of each member, active or not, so that an alerting rule also sees an alarm clear. Then writes the
/// alarms of removed members and of the whole cluster.
fn write_alarms(out: &mut String, members: &[NodeId], alarms: &[Alarm]) {
    let name = "sinew_alarm";
    header(out, name, "gauge", "Whether an alarm is active, by kind and member; member 0 is the whole cluster.");
    let both = |member| [AlarmKind::NoSpace, AlarmKind::Corrupt].map(|kind| Alarm { member, kind });
    let others = alarms.iter().copied().filter(|alarm| !members.contains(&alarm.member));
    for alarm in members.iter().copied().flat_map(both).chain(others) {
        let (member, is_up) = (alarm.member.0, u8::from(alarms.contains(&alarm)));
        let kind = match alarm.kind {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        };
        line(out, format_args!("{name}{{kind=\"{kind}\",member=\"{member:x}\"}} {is_up}"));
    }
}

fn write_duties(out: &mut String, duties: &Duties) {
    let name = "sinew_duty_failing";
    header(out, name, "gauge", "Whether a background duty keeps failing.");
    for &duty in Duty::ALL {
        line(out, format_args!("{name}{{duty=\"{}\"}} {}", duty.label(), u8::from(duties.is_failing(duty))));
    }
}

fn write_certificates(out: &mut String, certificates: &[(&str, tls::LoadedCertificate)]) {
    if certificates.is_empty() {
        return;
    }
    let name = "sinew_certificate_expiry_timestamp_seconds";
    header(out, name, "gauge", "Earliest expiry of a certificate in each file, as Unix time.");
    for (used_for, tls::LoadedCertificate { file, facts }) in certificates {
        let file = file.display().to_string().replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        line(out, format_args!("{name}{{used_for=\"{used_for}\",file=\"{file}\"}} {}", facts.not_after));
    }
}

pub(crate) fn header(out: &mut String, name: &str, kind: &str, help: &str) {
    line(out, format_args!("# HELP {name} {help}"));
    line(out, format_args!("# TYPE {name} {kind}"));
}

pub(crate) fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    writeln!(out, "{text}").expect("writing to a String cannot fail");
}

pub(crate) fn counter(out: &mut String, name: &str, help: &str, counter: &Counter) {
    header(out, name, "counter", help);
    line(out, format_args!("{name} {}", counter.get()));
}

pub(crate) fn gauge(out: &mut String, name: &str, help: &str, value: impl std::fmt::Display) {
    header(out, name, "gauge", help);
    line(out, format_args!("{name} {value}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_reports_all_alarms() {
        let mut out = String::new();
        let alarms = [0, 0xb].map(|member| Alarm { member: NodeId(member), kind: AlarmKind::Corrupt });
        write_alarms(&mut out, &[NodeId(0xa), NodeId(0xb)], &alarms);
        let series = |kind, member, is_up| format!("{{kind=\"{kind}\",member=\"{member}\"}} {is_up}\n");
        for line in
            [series("NOSPACE", "a", 0), series("NOSPACE", "b", 0), series("CORRUPT", "b", 1), series("CORRUPT", "0", 1)]
        {
            assert!(out.contains(&line), "{line}: {out}");
        }
    }

    #[test]
    fn histogram_buckets_are_cumulative_and_bounds_inclusive() {
        let histogram = Histogram::default();
        for micros in [62, 63, 9_000_000] {
            histogram.observe(Duration::from_micros(micros));
        }
        let mut out = String::new();
        histogram.write(&mut out, "h", "help");
        assert!(out.contains("h_bucket{le=\"0.000062\"} 1\n"), "{out}");
        assert!(out.contains("h_bucket{le=\"0.000125\"} 2\n"));
        assert!(out.contains("h_bucket{le=\"8.192\"} 2\n"));
        assert!(out.contains("h_bucket{le=\"+Inf\"} 3\n"));
        assert!(out.contains("h_count 3\n"));
        out.clear();
        Histogram::write_sum(&[&histogram, &histogram], &mut out, "h", "To=\"1\"");
        assert!(out.contains("h_bucket{To=\"1\",le=\"+Inf\"} 6\n") && out.contains("h_count{To=\"1\"} 6\n"), "{out}");
    }
}

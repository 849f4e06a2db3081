//! Sample scrapes of imaginary servers, from which `docs/reference/metrics.md` is generated.
//!
//! Invariant: together they have a series of every metric. The generator fails if the source names one that they lack.

use std::sync::Arc;

use api::sinew::v1::{CopyProgress, Limit, LimitBound, LimitStatus, QueueBacklog};
use base::NodeId;
use tls::{CertificateInfo, LoadedCertificate};

use super::edge::{CopyGauges, EdgeGauges};
use super::{Counter, Gauges, Metrics};

/// The text of `/metrics` on each kind of server. Each member has the features of the one before it.
#[derive(Debug)]
pub struct MetricSamples {
    /// A member that has a peer and has served a request.
    pub member: String,
    /// A member with TLS.
    pub tls: String,
    /// A member with a limit for clients.
    pub limited: String,
    /// The leader of a cluster with a queue.
    pub queued: String,
    /// A member of a standby that has a backup.
    pub replicated: String,
    /// A member with several partitions.
    pub partitioned: String,
    /// A member of a managed cluster.
    pub managed: String,
    /// An edge that has loaded its copy.
    pub edge: String,
}

impl MetricSamples {
    /// Renders the samples with the code that serves real scrapes.
    #[must_use]
    pub fn render() -> Self {
        let metrics = Metrics::default();
        metrics.traffic.with(NodeId(2)).connected();
        drop(metrics.calls.for_thread().start("/etcdserverpb.KV/Range", None));
        let mut gauges = Gauges { members: vec![NodeId(1), NodeId(2)], ..Gauges::default() };
        let member = metrics.render(&gauges);
        gauges.certificates = vec![("clients", certificate()), ("members", certificate())];
        let tls = metrics.render(&gauges);
        let limit = Limit { bounds: vec![LimitBound::default()], ..Limit::default() };
        gauges.limits = vec![LimitStatus { limit: Some(limit), ..LimitStatus::default() }];
        let limited = metrics.render(&gauges);
        gauges.is_leader = true;
        metrics
            .queues
            .set(vec![QueueBacklog { workers: Some(0), ..QueueBacklog::default() }], super::queues::Clauses::default());
        metrics.queues.runs("", &["committed"]);
        let queued = metrics.render(&gauges);
        gauges.replication.backups = vec![CopyProgress::default()];
        gauges.replication.standby = Some(CopyProgress::default());
        let replicated = metrics.render(&gauges);
        gauges.partitions = Some((2, 0));
        gauges.transactions = Some(node::TxnCounts::default());
        let partitioned = metrics.render(&gauges);
        Arc::make_mut(&mut gauges.topology).is_managed = true;
        let zero = &Counter::default();
        let edge = EdgeGauges {
            is_following: true,
            has_auth: false,
            staleness_ms: Some(0),
            loads: zero,
            local_reads: zero,
            forwarded_calls: zero,
            client_connections: 0,
            copy: Some(CopyGauges { state: Some(mvcc::State::FRESH), ..CopyGauges::default() }),
        };
        Self {
            member,
            tls,
            limited,
            queued,
            replicated,
            partitioned,
            managed: metrics.render(&gauges),
            edge: edge.render(&metrics),
        }
    }
}

fn certificate() -> LoadedCertificate {
    let facts = CertificateInfo {
        common_name: String::new(),
        hosts: Vec::new(),
        issuer: String::new(),
        serial: Vec::new(),
        not_before: 0,
        not_after: 0,
    };
    LoadedCertificate { file: "member.pem".into(), facts }
}

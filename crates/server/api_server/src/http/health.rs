//! The health endpoints `/health`, `/livez` and `/readyz`.
//!
//! Under a numeric replication factor they describe this member and group 0, so that the loss of one partition does not
//! take the members that serve the others out of service. Only `/readyz?consistency=` always needs every partition.

use std::sync::Arc;
use std::time::Duration;

use base::{Consistency, HistoryId};
use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Full;
use member::errors::Error;
use member::metrics::Metrics;
use member::request::{NodeClient, OnLearner, Reader, RequestPath};
use member::shared::readiness::depends_on_partitions;
use member::state::MemberState;
use mvcc::AlarmKind;

use super::{Probe, Query, health_response, text};

/// A health probe fails if it does not complete within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The conditions behind `/livez` and `/readyz`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// A read at this consistency level, which a learner serves too.
    Read(Consistency),
}

const LIVEZ: [Check; 1] = [Check::SerializableRead];
const READYZ: [Check; 4] = [Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::Read(Consistency::Strong) => "strong_read",
            Self::Read(Consistency::Bounded(_)) => "bounded_read",
            Self::Read(Consistency::Session(_)) => "session_read",
            Self::Read(Consistency::Snapshot) => "snapshot_read",
            Self::Read(Consistency::Eventual) => "eventual_read",
        }
    }
}

/// Runs health checks.
pub(crate) struct Health {
    state: Arc<MemberState>,
    node: Arc<NodeClient>,
    reader: Arc<Reader>,
}

impl Health {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), node: Arc::clone(&path.node), reader: Arc::clone(&path.reader) }
    }

    /// Serves `/health`, and counts the result.
    pub(super) async fn serve_health(&self, query: &Query<'_>) -> Response<Full<Bytes>> {
        let response = self.health(query).await;
        let Metrics { healthy_responses, unhealthy_responses, .. } = &*self.state.metrics;
        (if response.status().is_success() { healthy_responses } else { unhealthy_responses }).add(1);
        response
    }

    /// Serves `/livez`, `/readyz` and the paths below them. Any other path is not found.
    pub(super) async fn serve_probe(&self, path: &str, query: &Query<'_>) -> Response<Full<Bytes>> {
        if matches!(path, "/readyz" | "/readyz/") && query.has("consistency") {
            return self.probe_levels(query).await;
        }
        match path.strip_prefix("/livez").map(|rest| (rest, &LIVEZ[..])).or_else(|| {
            let rest = path.strip_prefix("/readyz")?;
            Some((rest, &READYZ[..]))
        }) {
            Some(("" | "/", checks)) => self.probe(checks, query).await,
            Some((one, _)) if one.starts_with('/') => {
                let name = &one[1..];
                match READYZ.iter().find(|check| check.name() == name) {
                    Some(check) => self.probe(&[*check], query).await,
                    None => text(StatusCode::NOT_FOUND, "no such check\n"),
                }
            }
            _ => super::not_found(),
        }
    }

    /// `/readyz?consistency=LEVEL`: whether this member serves reads at each of the given levels.
    async fn probe_levels(&self, query: &Query<'_>) -> Response<Full<Bytes>> {
        let checks: Vec<_> = match query.levels() {
            Ok(levels) => [Check::DataCorruption].into_iter().chain(levels.into_iter().map(Check::Read)).collect(),
            Err(problem) => return text(StatusCode::BAD_REQUEST, &problem),
        };
        self.probe(&checks, query).await
    }

    async fn probe(&self, checks: &[Check], query: &Query<'_>) -> Response<Full<Bytes>> {
        let mut lines = String::new();
        let mut failed = false;
        for check in checks {
            if query.all("exclude").any(|name| name == check.name()) {
                lines.push_str(&format!("[+]{} excluded: ok\n", check.name()));
                continue;
            }
            match self.run(*check).await {
                Ok(()) => lines.push_str(&format!("[+]{} ok\n", check.name())),
                Err(reason) => {
                    failed = true;
                    lines.push_str(&format!("[-]{} failed: {reason}\n", check.name()));
                }
            }
        }
        if !failed && checks == READYZ && self.has_full_partition() {
            // Stay ready: load balancers must keep sending reads here.
            lines.push_str("[+]reads only: alarm NOSPACE is active, and writes that need space are refused\n");
        }
        if !failed && checks == READYZ && self.state.stores.is_importing() {
            lines.push_str(
                "[+]reads only: this cluster is a standby, and refuses writes until its import is finished\n",
            );
        }
        if !failed && checks == READYZ && self.state.access.state.is_fenced() {
            lines.push_str("[+]reads only: this cluster is fenced for a switch, and refuses writes\n");
        }
        match (failed, query.has("verbose")) {
            (true, _) => text(StatusCode::SERVICE_UNAVAILABLE, &lines),
            (false, true) => text(StatusCode::OK, &format!("{lines}ok\n")),
            (false, false) => text(StatusCode::OK, "ok\n"),
        }
    }

    async fn health(&self, query: &Query<'_>) -> Response<Full<Bytes>> {
        let excluded = |name: &str| query.all("exclude").any(|excluded| excluded == name);
        for alarm in self.state.quota.alarms() {
            let name = match alarm.kind {
                AlarmKind::NoSpace if alarm.member != self.state.me && !self.has_full_partition() => continue,
                AlarmKind::NoSpace => "NOSPACE",
                AlarmKind::Corrupt => "CORRUPT",
            };
            if !excluded(name) {
                return unhealthy(&format!("ALARM {name}"));
            }
        }
        let serializable = query.all("serializable").any(|value| value == "true");
        if !serializable && !self.state.damage.is_intact() {
            return unhealthy("DATA DAMAGED");
        }
        if !serializable && !self.state.node_status.has_leader() {
            return unhealthy("RAFT NO LEADER");
        }
        let check = if serializable { Check::SerializableRead } else { Check::LinearizableRead };
        health_response(self.run(check).await.map_err(|reason| format!("RANGE ERROR:{reason}")))
    }

    /// Whether a partition that this member holds refuses writes for lack of space.
    fn has_full_partition(&self) -> bool {
        self.state.quota.is_alarmed_in(&self.state.topology.get(), &self.state.stores.held())
    }

    async fn run(&self, check: Check) -> Result<(), String> {
        match check {
            Check::DataCorruption if self.state.quota.is_corrupt() => Err(String::from("alarm CORRUPT is active")),
            Check::DataCorruption if !self.state.damage.is_intact() => {
                Err(self.state.damage.problem().unwrap_or_default())
            }
            // A restart would not help, so this check of `/livez` passes during a repair.
            Check::DataCorruption | Check::SerializableRead => {
                self.state.stores.held_state().map(drop).map_err(|fault| fault.to_string())
            }
            Check::LinearizableRead if self.state.is_restoring() => {
                Err(String::from("the restored cluster has not completed its first start"))
            }
            Check::LinearizableRead => match tokio::time::timeout(PROBE_TIMEOUT, self.read()).await {
                Ok(Ok(())) if let count @ 1.. = self.state.node_status.lagging().len() => {
                    Err(format!("this member stays behind the leader in {count} partitions"))
                }
                Ok(Ok(())) if !depends_on_partitions(&self.state.topology.get()) => Ok(()),
                Ok(Ok(())) => match self.state.node_status.leaderless().len() {
                    0 => Ok(()),
                    count => Err(format!("no leader in {count} partitions")),
                },
                Ok(Err(status)) => Err(status.to_string()),
                Err(_) => Err(String::from("etcdserver: request timed out")),
            },
            Check::Read(_) if !self.has_started() => Err(String::from("this member is still starting")),
            Check::Read(level) => match tokio::time::timeout(PROBE_TIMEOUT, self.read_at(level)).await {
                Ok(result) => result.map_err(|status| status.to_string()),
                Err(_) => Err(String::from("etcdserver: request timed out")),
            },
            Check::NonLearner => {
                if self.state.node_status.is_learner() {
                    Err(String::from("this member is a learner"))
                } else {
                    Ok(())
                }
            }
        }
    }

    /// A linearizable read. It covers the local partitions only during startup, because it would wake the idle ones.
    async fn read(&self) -> Result<(), Error> {
        self.node.read_point(OnLearner::Reject).await?;
        let groups = self.state.stores.held_beside_meta();
        if !self.has_started() && depends_on_partitions(&self.state.topology.get()) && !groups.is_empty() {
            self.node.read_barrier(groups, OnLearner::Reject).await?;
        }
        Ok(())
    }

    /// Waits until a read of all keys could be served at `level`.
    async fn read_at(&self, level: Consistency) -> Result<(), Error> {
        // A snapshot read must name a revision; it is served locally whenever an eventual read is.
        let level = if level == Consistency::Snapshot { Consistency::Eventual } else { level };
        self.reader.wait_until_readable(level).await
    }
}

impl Probe for Health {
    fn has_started(&self) -> bool {
        self.state.was_ready()
    }

    fn history(&self) -> Option<HistoryId> {
        // A row that cannot be read is reported as damage. Meanwhile the history is unknown.
        HistoryId::new(member::request::replication_status(&self.state).ok()?.history_id)
    }

    async fn serves(&self, level: Consistency) -> bool {
        self.run(Check::DataCorruption).await.is_ok() && self.run(Check::Read(level)).await.is_ok()
    }
}

fn unhealthy(reason: &str) -> Response<Full<Bytes>> {
    health_response(Err(reason.to_owned()))
}

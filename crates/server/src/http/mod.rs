//! Plain HTTP on the client port: health, version, metrics. Same paths and answers as etcd's.

use std::time::Duration;

use base::Revision;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use mvcc::AlarmKind;
use node::consistency::Consistency;
use placement::Reach;
use serde_json::json;
use tonic::Status;

use crate::config::API_VERSION;
use crate::metrics::{Gauges, Metrics};
use crate::request::Gateway;

/// A health probe that gets no answer within this time is a failed one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers one request.
pub(crate) async fn serve<B>(gateway: &Gateway, request: &Request<B>) -> Response<Full<Bytes>> {
    let query = Query::new(request.uri().query().unwrap_or_default());
    let path = request.uri().path();
    if request.method() != Method::GET && request.method() != Method::HEAD {
        return text(StatusCode::METHOD_NOT_ALLOWED, "only GET is served here; the API is gRPC\n");
    }
    match path {
        "/health" => {
            let answer = health(gateway, &query).await;
            let Metrics { healthy_answers, unhealthy_answers, .. } = &*gateway.context.metrics;
            (if answer.status().is_success() { healthy_answers } else { unhealthy_answers }).add(1);
            answer
        }
        "/version" => json_answer(
            StatusCode::OK,
            &json!({
                "etcdserver": API_VERSION, "etcdcluster": "3.7.0", "storage": "3.7.0",
                "sinew": env!("CARGO_PKG_VERSION"),
            }),
        ),
        "/metrics" => metrics(gateway),
        "/readyz" | "/readyz/" if query.has("consistency") => probe_levels(gateway, &query).await,
        _ => match path.strip_prefix("/livez").map(|rest| (rest, &LIVEZ[..])).or_else(|| {
            let rest = path.strip_prefix("/readyz")?;
            Some((rest, &READYZ[..]))
        }) {
            Some(("" | "/", checks)) => probe(gateway, checks, &query).await,
            Some((one, _)) if one.starts_with('/') => {
                let name = &one[1..];
                match READYZ.iter().find(|check| check.name() == name) {
                    Some(check) => probe(gateway, &[*check], &query).await,
                    None => text(StatusCode::NOT_FOUND, "no such check\n"),
                }
            }
            _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        },
    }
}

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

    async fn run(self, gateway: &Gateway) -> Result<(), String> {
        match self {
            Self::DataCorruption if gateway.context.quota.is_corrupt() => Err(String::from("alarm CORRUPT is up")),
            // A damaged engine or log stops the node; while it runs, its own state can be read.
            Self::DataCorruption | Self::SerializableRead => {
                gateway.context.stores.state().map(drop).map_err(|fault| fault.to_string())
            }
            Self::LinearizableRead => match tokio::time::timeout(PROBE_TIMEOUT, read(gateway)).await {
                Ok(Ok(())) => match gateway.context.node_status.leaderless().len() {
                    0 => Ok(()),
                    count => Err(format!("no leader in {count} partitions")),
                },
                Ok(Err(status)) => Err(status.message().to_owned()),
                Err(_) => Err(String::from("etcdserver: request timed out")),
            },
            Self::Read(_) if !gateway.context.readiness.borrow().is_reached() => {
                Err(String::from("this member is still starting"))
            }
            Self::Read(level) => match tokio::time::timeout(PROBE_TIMEOUT, read_at(gateway, level)).await {
                Ok(result) => result.map_err(|status| status.message().to_owned()),
                Err(_) => Err(String::from("etcdserver: request timed out")),
            },
            Self::NonLearner => {
                if gateway.context.node_status.is_learner() {
                    Err(String::from("this member is a learner"))
                } else {
                    Ok(())
                }
            }
        }
    }
}

/// A linearizable read. Only a member that is starting reads all partitions: later that would wake the idle ones.
async fn read(gateway: &Gateway) -> Result<(), Status> {
    gateway.read_point().await?;
    let is_starting = !gateway.context.readiness.borrow().is_reached();
    if is_starting && gateway.context.stores.has_several() {
        gateway.read_barrier(Reach::All).await?;
    }
    Ok(())
}

/// Waits until a read of all keys could be served at `level`.
async fn read_at(gateway: &Gateway, level: Consistency) -> Result<(), Status> {
    // A snapshot read must name a revision; it is served locally whenever an eventual read is.
    let level = if level == Consistency::Snapshot { Consistency::Eventual } else { level };
    gateway.reading_at(level).readable(Reach::All, false, Revision(0)).await.map(drop)
}

/// `/readyz?consistency=LEVEL`: whether this member serves reads at each of the given levels.
async fn probe_levels(gateway: &Gateway, query: &Query<'_>) -> Response<Full<Bytes>> {
    let mut checks = vec![Check::DataCorruption];
    for level in query.all("consistency") {
        // Some HTTP clients escape the `=` of `bounded=1s`.
        match level.replace("%3D", "=").replace("%3d", "=").parse() {
            Ok(level) => checks.push(Check::Read(level)),
            Err(advice) => return text(StatusCode::BAD_REQUEST, &format!("invalid consistency level: {advice}\n")),
        }
    }
    probe(gateway, &checks, query).await
}

async fn probe(gateway: &Gateway, checks: &[Check], query: &Query<'_>) -> Response<Full<Bytes>> {
    let mut lines = String::new();
    let mut failed = false;
    for check in checks {
        if query.all("exclude").any(|name| name == check.name()) {
            lines.push_str(&format!("[+]{} excluded: ok\n", check.name()));
            continue;
        }
        match check.run(gateway).await {
            Ok(()) => lines.push_str(&format!("[+]{} ok\n", check.name())),
            Err(reason) => {
                failed = true;
                lines.push_str(&format!("[-]{} failed: {reason}\n", check.name()));
            }
        }
    }
    if !failed && checks == READYZ && gateway.context.quota.is_out_of_space() {
        // Stay ready: load balancers must keep sending reads here.
        lines.push_str("[+]reads only: alarm NOSPACE is up, and writes that need space are refused\n");
    }
    match (failed, query.has("verbose")) {
        (true, _) => text(StatusCode::SERVICE_UNAVAILABLE, &lines),
        (false, true) => text(StatusCode::OK, &format!("{lines}ok\n")),
        (false, false) => text(StatusCode::OK, "ok\n"),
    }
}

async fn health(gateway: &Gateway, query: &Query<'_>) -> Response<Full<Bytes>> {
    let excluded = |name: &str| query.all("exclude").any(|excluded| excluded == name);
    for alarm in gateway.context.quota.alarms() {
        let name = match alarm.kind {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        };
        if !excluded(name) {
            return unhealthy(&format!("ALARM {name}"));
        }
    }
    let serializable = query.all("serializable").any(|value| value == "true");
    if !serializable && gateway.context.node_status.look(|status| status.leader.is_none()) {
        return unhealthy("RAFT NO LEADER");
    }
    let check = if serializable { Check::SerializableRead } else { Check::LinearizableRead };
    match check.run(gateway).await {
        Ok(()) => json_answer(StatusCode::OK, &json!({ "health": "true", "reason": "" })),
        Err(reason) => unhealthy(&format!("RANGE ERROR:{reason}")),
    }
}

fn unhealthy(reason: &str) -> Response<Full<Bytes>> {
    json_answer(StatusCode::SERVICE_UNAVAILABLE, &json!({ "health": "false", "reason": reason }))
}

fn metrics(gateway: &Gateway) -> Response<Full<Bytes>> {
    let context = &gateway.context;
    let me = context.member_list.me().id;
    let state = context.stores.state();
    let status = context.node_status.get();
    let leaders = context.node_status.leaders();
    let lacking = context.node_status.leaderless().len();
    let gauges = Gauges {
        member: me,
        is_learner: context.node_status.is_learner(),
        keys: state.as_ref().map_or(0, |state| state.keys),
        has_leader: status.leader.is_some(),
        partitions: (!leaders.is_empty()).then(|| (leaders.len() - 1, lacking)),
        under_replicated: context.node_status.under_replicated().len(),
        complete_revision: context.stores.complete_to().0,
        transactions: context.node_status.transactions(),
        is_leader: status.leader == Some(me),
        applied_index: status.applied.0,
        committed_index: status.commit.0,
        log_first_index: status.first.0,
        pending_proposals: context.admission.proposals() as u64,
        db_size_bytes: context.stored_bytes(),
        quota_bytes: context.quota.quota_for_etcd(),
        revision: state.as_ref().map_or(0, |state| state.revision.0),
        compacted_revision: state.as_ref().map_or(0, |state| state.compacted.0),
        watch: context.publisher.counts(),
        client_connections: context.clients.count(),
        members: context.member_list.members().iter().map(|member| member.id).collect(),
        alarms: context.quota.alarms(),
        certificates: context.certificates.kept(),
    };
    let mut response = text(StatusCode::OK, &context.metrics.render(&gauges));
    let kind = http::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}

/// Reads `a=b&c` queries, without decoding percent-escapes.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn new(query: &'a str) -> Self {
        Self(query)
    }

    fn pairs(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    fn has(&self, name: &str) -> bool {
        self.pairs().any(|(found, _)| found == name)
    }

    fn all(&self, name: &str) -> impl Iterator<Item = &'a str> {
        self.pairs().filter(move |(found, _)| *found == name).map(|(_, value)| value)
    }
}

fn text(status: StatusCode, body: &str) -> Response<Full<Bytes>> {
    answer(status, "text/plain; charset=utf-8", Bytes::copy_from_slice(body.as_bytes()))
}

fn json_answer(status: StatusCode, body: &serde_json::Value) -> Response<Full<Bytes>> {
    answer(status, "application/json", Bytes::from(body.to_string()))
}

fn answer(status: StatusCode, kind: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static(kind));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_read_with_and_without_values() {
        let query = Query::new("verbose&exclude=a&exclude=b");
        assert!(query.has("verbose") && !query.has("a"));
        assert_eq!(query.all("exclude").collect::<Vec<_>>(), ["a", "b"]);
    }
}

//! The `sinew.v1.Insight` service: a member's hot prefixes, largest keys and busiest clients, and scrubs.

use std::sync::Arc;

use api::sinew::v1 as pb;
use member::errors::Error;
use member::request::{Insight, Inspection, Inspector, RequestPath};
use member::state::MemberState;
use tonic::{Request, Response, Status};

/// The default number of entries in each list.
const ENTRIES: usize = 10;
/// The maximum number of entries in each list.
const ENTRIES_MAX: usize = 100;

/// Serves `sinew.v1.Insight`.
pub(crate) struct InsightService {
    state: Arc<MemberState>,
    inspector: Arc<Inspector>,
    inspection: Arc<Inspection>,
}

impl InsightService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            inspector: Arc::clone(&path.inspector),
            inspection: Arc::clone(&path.inspection),
        }
    }
}

#[tonic::async_trait]
impl pb::insight_server::Insight for InsightService {
    async fn top(&self, request: Request<pb::TopRequest>) -> Result<Response<pb::TopResponse>, Status> {
        let request = request.into_inner();
        let limit = match request.limit {
            0 => ENTRIES,
            limit => ENTRIES_MAX.min(limit as usize),
        };
        let found = self.inspector.report(limit, request.clients_only).await?;
        Ok(Response::new(pb::TopResponse {
            reclamation_bytes_left: self.state.maintenance.reclamation_bytes_left(),
            scrub_bytes_left: self.state.maintenance.scrubs.bytes_left(),
            hash_bytes_left: self.inspection.hash_bytes_left(),
            long_wait: self.state.node_status.long_wait(),
            ..top_response(self.state.me.0, found, limit)
        }))
    }

    async fn scrub(&self, _: Request<pb::ScrubRequest>) -> Result<Response<pb::ScrubResponse>, Status> {
        let found = self.state.maintenance.scrubs.run().await.map_err(|fault| Error::unavailable(fault.to_string()))?;
        let damage = self.state.damage.after_scrub(found.damage).unwrap_or_default();
        Ok(Response::new(pb::ScrubResponse { bytes: found.bytes, damage }))
    }
}

fn top_response(member_id: u64, found: Insight, limit: usize) -> pb::TopResponse {
    let Insight { all, prefixes, stored, connections, callers, clients } = found;
    let prefixes = prefixes.into_iter().map(|(prefix, heat, size)| pb::Prefix {
        prefix: prefix.into(),
        reads_per_second: heat.reads,
        writes_per_second: heat.writes,
        written_bytes_per_second: heat.written_bytes,
        keys: size.keys,
        bytes: size.bytes,
    });
    let largest =
        stored.largest.iter().take(limit).map(|(key, bytes)| pb::LargeKey { key: key.clone(), bytes: *bytes });
    pb::TopResponse {
        member_id,
        reads_per_second: all.reads,
        writes_per_second: all.writes,
        prefixes: prefixes.collect(),
        stored: Some(pb::Stored {
            keys: stored.all.keys,
            bytes: stored.all.bytes,
            keys_seen: stored.keys_seen,
            largest: largest.collect(),
        }),
        connections: connections as u64,
        callers,
        clients,
        ..Default::default()
    }
}

//! Measures the workload of the cluster for `sinew.v1.Nodes/Advise`. [`placement::admin`] draws the conclusions.
//!
//! Invariant: a cluster that could get no advice is not measured, and the sample of a large store is reused for a
//! minute.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::sinew::v1 as pb;
use member::errors::Error;
use member::request::{Inspector, Peers, Reports, RequestPath, TopologyEditor};
use member::shared::hot_prefixes::HotPrefixes;
use member::state::MemberState;
use placement::admin::{Advice, Finding, Workload};
use tracing::debug;

/// The call with which a member fetches the load of another.
pub(super) const LOAD: &str = "/sinew.v1.Members/Load";
/// The most prefixes that a member reports.
const PREFIXES_MAX: usize = 256;
/// `sinew status` must not wait for a partition that is unavailable.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(1);

/// Finds out whether more partitions would help.
pub(crate) struct Advisor {
    state: Arc<MemberState>,
    editor: Arc<TopologyEditor>,
    inspector: Arc<Inspector>,
    peers: Arc<Peers>,
}

impl Advisor {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            editor: Arc::clone(&path.topology_editor),
            inspector: Arc::clone(&path.inspector),
            peers: Arc::clone(&path.peers),
        }
    }

    pub(crate) async fn response(&self) -> pb::AdviseResponse {
        let Some(Advice { finding, remedy }) = self.advise().await else { return pb::AdviseResponse::default() };
        let caveat = match finding {
            Finding::Busy(..) | Finding::HotKey(_) => "if `sinew top` shows one client as the cause, see `sinew limit`",
            _ => "",
        };
        pb::AdviseResponse { finding: finding.to_string(), command: remedy.to_string(), caveat: caveat.to_owned() }
    }

    async fn advise(&self) -> Option<Advice> {
        let routing = self.state.stores.routing.get();
        if self.state.topology.get().auto.is_some() {
            return self.editor.cluster(self.editor.reports().await).automatic_advice();
        }
        if self.state.stores.is_importing() || !self.editor.cluster(Reports::new()).may_need_advice(routing.map()) {
            return None;
        }
        let (reports, sample, loads) = tokio::join!(self.editor.reports(), self.sample(), self.loads());
        let mut workload = Workload { sample, ..Workload::default() };
        for load in loads {
            workload.request_rate += load.requests_per_second;
            for prefix in load.prefixes {
                *workload.hot_prefixes.entry(prefix.prefix.into()).or_default() += prefix.requests_per_second;
            }
        }
        self.editor.cluster(reports).advice(routing.map(), &workload)
    }

    /// Empty if the store cannot be sampled now. The number of nodes may still call for advice.
    async fn sample(&self) -> Vec<(Vec<u8>, u64)> {
        // A slow sample continues, so that the next call finds it.
        let inspector = Arc::clone(&self.inspector);
        let sampling = tokio::spawn(async move { inspector.sample().await });
        let sample = match tokio::time::timeout(MEASURE_TIMEOUT, sampling).await {
            Ok(Ok(sample)) => sample,
            Ok(Err(stopped)) => Err(Error::internal(stopped.to_string())),
            Err(elapsed) => Err(Error::internal(elapsed.to_string())),
        };
        sample.inspect_err(|error| debug!(%error, "cannot sample the store for advice")).unwrap_or_default()
    }

    /// The load of every member that responds.
    async fn loads(&self) -> Vec<pb::LoadResponse> {
        let me = self.state.me;
        let others =
            self.state.member_list.members().into_iter().map(|member| member.id).filter(|id| *id != me).collect();
        let mut loads = self.peers.call_each(others, LOAD, &pb::LoadRequest {}).await;
        loads.push(own_load(&self.state.hot_prefixes));
        loads
    }
}

/// This member's response to [`LOAD`].
pub(super) fn own_load(hot_prefixes: &HotPrefixes) -> pb::LoadResponse {
    let (rates, all) = hot_prefixes.rates(Instant::now());
    let mut prefixes = Vec::with_capacity(rates.len());
    for (prefix, heat) in rates {
        prefixes
            .push(pb::load_response::Prefix { prefix: prefix.into(), requests_per_second: heat.reads + heat.writes });
    }
    prefixes.sort_by(|one, other| other.requests_per_second.total_cmp(&one.requests_per_second));
    prefixes.truncate(PREFIXES_MAX);
    pb::LoadResponse { requests_per_second: all.reads + all.writes, prefixes }
}

//! Measures the usage of quotas: scans each prefix in each replica once, and exchanges the sums with the leader of
//! group 0.
//!
//! Invariant: nothing is sent without a quota, and no usage is written to a log. A member that cannot reach the leader
//! keeps the last state of each quota.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{GroupId, NodeId};
use bytes::Bytes;
use mvcc::{Journal, Limit, Usage, View};
use placement::Role;
use tokio::sync::watch;
use tracing::warn;

use crate::clock;
use crate::duties::Duty;
use crate::errors::Error;
use crate::events::observation::Observation;
use crate::limits::{Fill, USAGE};
use crate::request::{BlockingReads, Peers, RequestPath};
use crate::state::MemberState;

/// A write takes up to three intervals to affect the state of its quota on all members.
const INTERVAL: Duration = Duration::from_millis(250);
/// How long a member waits for a leader that may have been replaced meanwhile.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// A scan takes turns with the reads of clients after this many bytes.
const PAGE_BYTES: i64 = 8 * 1024 * 1024;

/// The tasks that measure quotas.
pub(super) struct QuotaUsage {
    state: Arc<MemberState>,
    blocking: Arc<BlockingReads>,
    peers: Arc<Peers>,
}

impl QuotaUsage {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), blocking: Arc::clone(&path.blocking), peers: Arc::clone(&path.peers) }
    }

    /// Runs until `stop` changes. A long scan does not delay the reports of other prefixes.
    pub(super) async fn run(self, mut stop: watch::Receiver<bool>) {
        let scans = async {
            loop {
                self.scan_new_prefixes().await;
                clock::next_poll(INTERVAL).await;
            }
        };
        let exchanges = async {
            loop {
                let exchanged = self.exchange().await;
                self.state.duties.record(Duty::ReportQuotas, &exchanged);
                clock::next_poll(INTERVAL).await;
            }
        };
        tokio::select! {
            _ = scans => {}
            _ = exchanges => {}
            _ = stop.changed() => {}
        }
    }

    /// The targets of a split are scanned too, so that their usage is known when they take over.
    async fn scan_new_prefixes(&self) {
        let MemberState { limits, stores, .. } = &*self.state;
        let prefixes = limits.quota_prefixes();
        limits.meters.retain(&prefixes);
        let mut result = Ok(());
        for prefix in &prefixes {
            let topology = stores.topology();
            for group in stores.each().into_keys().filter(|group| topology.role(*group) != Role::Retired) {
                if let Err(error) = self.maybe_scan(group, prefix).await {
                    limits.meters.forget(group);
                    result = Err(format!("group {group}: {error}"));
                }
            }
        }
        self.state.duties.record(Duty::MeasureQuotas, &result);
    }

    async fn maybe_scan(&self, group: GroupId, prefix: &Bytes) -> Result<(), Error> {
        let MemberState { limits, stores, .. } = &*self.state;
        let open = || -> Result<_, Error> {
            let view = Arc::<dyn View>::from(stores.of(group)?.view());
            let (index, revision) = (node::applied_index(mvcc::mark(&*view)?)?, mvcc::state(&*view)?.newest());
            Ok((view, index, revision))
        };
        let Some((scan, view)) = limits.meters.begin_scan(group, prefix, open)? else { return Ok(()) };
        let (mut usage, mut next) = (Usage::default(), Some(prefix.clone()));
        while let Some(from) = next {
            let (view, prefix) = (Arc::clone(&view), prefix.clone());
            let page;
            (page, next) = self.blocking.run(move || Usage::scan(&*view, &prefix, &from, PAGE_BYTES)).await??;
            usage += page;
        }
        limits.meters.finish_scan(group, prefix, scan, usage);
        Ok(())
    }

    async fn exchange(&self) -> Result<(), String> {
        let MemberState { me, limits, stores, node_status, .. } = &*self.state;
        if limits.quota_prefixes().is_empty() {
            limits.forget_reports();
            return Ok(());
        }
        let live = stores.routing.partitions();
        let held: Vec<_> = live.iter().copied().filter(|group| stores.is_complete(*group)).collect();
        let leader = node_status.look(|status| status.leader);
        if leader == Some(*me) {
            let is_one_lost = self.state.locator.with(|locator| locator.has_unavailable_partition());
            let observed = LazyCell::new(|| {
                let journal = Journal::load(&*stores.cluster());
                journal.inspect_err(|fault| warn!(%fault, "cannot read the last state of the quotas")).ok()
            });
            let recorded =
                |limit: &Limit| observed.as_ref().map_or(Fill::Below, |it| Observation::of(it).fill_of(limit));
            limits.decide_quotas((&held, &live), is_one_lost, &recorded, Instant::now());
            return Ok(());
        }
        limits.forget_reports();
        let Some(leader) = leader else { return Ok(()) };
        let reported = tokio::time::timeout(EXCHANGE_TIMEOUT, self.report(leader, &held)).await;
        reported.unwrap_or_else(|_| Err(format!("no response within {EXCHANGE_TIMEOUT:?}")))
    }

    async fn report(&self, leader: NodeId, held: &[GroupId]) -> Result<(), String> {
        let (limits, leader) = (&self.state.limits, self.peers.open(leader).await?);
        let response = leader.call(USAGE, limits.usage_request(held)).await.map_err(|error| error.to_string())?;
        limits.follow_quotas(response).map_err(|error| error.to_string())
    }
}

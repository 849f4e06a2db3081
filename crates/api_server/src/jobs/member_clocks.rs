//! Compares the members' wall clocks, so that jobs do not depend on the leader's clock alone. [`Clock`] derives the
//! agreed time from the offsets.

use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1::{ClockRequest, ClockResponse};
use base::{Instant, NodeId};
use jobs::Clock;
use member::clock::{self, unix_ms};
use member::request::{CLOCK, Peers, RequestPath};
use member::shared::node_status::votes;
use member::state::MemberState;
use tokio::task::JoinSet;

/// How long the result of a comparison is cached.
const CACHE_TTL: Duration = Duration::from_secs(30);
/// The retry delay after a comparison without a result.
const RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// A member that does not respond within this time is left out.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The last comparison of the members' clocks.
pub(super) struct MemberClocks {
    state: Arc<MemberState>,
    peers: Arc<Peers>,
    clock: Option<Clock>,
    /// When to compare again.
    next: Option<Instant>,
}

impl MemberClocks {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), peers: Arc::clone(&path.peers), clock: None, next: None }
    }

    /// The time that most members agree on, refreshed periodically; `None` until enough of them have responded.
    pub(super) async fn current(&mut self) -> Option<Clock> {
        let me = self.state.me;
        let voters = || self.state.member_list.members().into_iter().map(|member| member.id);
        let voters: Vec<NodeId> =
            self.state.node_status.look(|status| voters().filter(|id| votes(status, *id)).collect());
        // A single voter skips the cache, so that it follows a change of its clock at once.
        if voters.len() > 1 && self.next.is_some_and(|next| clock::now() < next) {
            return self.clock;
        }
        let mut calls = JoinSet::new();
        for id in voters.iter().copied().filter(|id| *id != me) {
            calls.spawn(tokio::time::timeout(CALL_TIMEOUT, ahead_ms(Arc::clone(&self.peers), id)));
        }
        let offsets = calls.join_all().await;
        let ahead: Vec<i64> = offsets.into_iter().filter_map(|response| response.ok()?).collect();
        let now = clock::now();
        let agreed = Clock::agree(unix_ms(), now, &ahead, voters.len());
        self.next = Some(now + if agreed.is_some() { CACHE_TTL } else { RETRY_BACKOFF });
        // Without a new result the previous one is kept, and advances with the monotonic clock.
        self.clock = agreed.or(self.clock);
        self.clock
    }
}

/// How far a member's clock is ahead of the local one; `None` if the call fails.
async fn ahead_ms(peers: Arc<Peers>, id: NodeId) -> Option<i64> {
    let member = peers.open(id).await.ok()?;
    let (before, sent_at) = (unix_ms(), clock::now());
    let response: ClockResponse = member.call(CLOCK, ClockRequest {}).await.ok()?;
    // Assume that the member read its clock halfway through the round trip.
    let halfway = u64::try_from(clock::now().since(sent_at).as_millis() / 2).unwrap_or(0);
    i64::try_from(i128::from(response.unix_ms) - i128::from(before + halfway)).ok()
}

//! Compares the members' wall clocks, so that jobs do not depend on one member's clock. [`Clock`] derives the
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
use parking_lot::Mutex;
use tokio::task::JoinSet;

/// How long the result of a comparison is cached.
const CACHE_TTL: Duration = Duration::from_secs(30);
/// The retry delay after a comparison without a result.
const RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// A member that does not respond within this time is left out.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A larger change of this member's wall clock ends the caching, because the other clocks may have changed too.
const JUMP_MS_MAX: u64 = 1000;

/// The time that most members agree on.
pub(crate) struct MemberClocks {
    state: Arc<MemberState>,
    peers: Arc<Peers>,
    last: Mutex<Comparison>,
    /// Held during a comparison.
    comparing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone, Copy, Default)]
struct Comparison {
    clock: Option<Clock>,
    /// When to compare again.
    next: Instant,
    /// See [`own_offset_ms`].
    own_offset_ms: i64,
    /// This member is the only voter, so it follows a change of its clock at once.
    is_alone: bool,
}

impl Comparison {
    fn is_outdated(&self) -> bool {
        clock::now() >= self.next || own_offset_ms().abs_diff(self.own_offset_ms) > JUMP_MS_MAX
    }

    fn now_ms(&self) -> u64 {
        match self.clock {
            Some(agreed) if !self.is_alone => agreed.now_ms(clock::now()),
            _ => unix_ms(),
        }
    }
}

impl MemberClocks {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            peers: Arc::clone(&path.peers),
            last: Mutex::default(),
            comparing: Arc::default(),
        }
    }

    /// The agreed time, refreshed periodically; `None` until enough members have responded.
    pub(crate) async fn current(&self) -> Option<Clock> {
        let _comparing = self.comparing.lock().await;
        let last = *self.last.lock();
        if last.is_alone || last.is_outdated() {
            self.compare().await;
        }
        self.last.lock().clock
    }

    /// The agreed time in Unix milliseconds, or the local time until enough members have responded.
    pub(crate) async fn now_ms(&self) -> u64 {
        self.current().await;
        self.last.lock().now_ms()
    }

    /// Like [`Self::now_ms`], but repeats an outdated comparison in the background instead of waiting for it.
    pub(crate) fn cached_now_ms(self: &Arc<Self>) -> u64 {
        let last = *self.last.lock();
        if last.is_outdated()
            && let Ok(comparing) = Arc::clone(&self.comparing).try_lock_owned()
        {
            let clocks = Arc::clone(self);
            tokio::spawn(async move {
                clocks.compare().await;
                drop(comparing);
            });
        }
        last.now_ms()
    }

    async fn compare(&self) {
        let me = self.state.me;
        let voters = || self.state.member_list.members().into_iter().map(|member| member.id);
        let voters: Vec<NodeId> =
            self.state.node_status.look(|status| voters().filter(|id| votes(status, *id)).collect());
        // Taken first, so that a jump during the comparison outdates it.
        let own_offset_ms = own_offset_ms();
        let mut calls = JoinSet::new();
        for id in voters.iter().copied().filter(|id| *id != me) {
            calls.spawn(tokio::time::timeout(CALL_TIMEOUT, ahead_ms(Arc::clone(&self.peers), id)));
        }
        let offsets = calls.join_all().await;
        let ahead: Vec<i64> = offsets.into_iter().filter_map(|response| response.ok()?).collect();
        let now = clock::now();
        let agreed = Clock::agree(unix_ms(), now, &ahead, voters.len());
        let next = now + if agreed.is_some() { CACHE_TTL } else { RETRY_BACKOFF };
        let mut last = self.last.lock();
        // Without a new result the previous one is kept, and advances with the monotonic clock.
        *last = Comparison { clock: agreed.or(last.clock), next, own_offset_ms, is_alone: voters == [me] };
    }
}

/// How far this member's wall clock is ahead of its monotonic clock.
fn own_offset_ms() -> i64 {
    unix_ms().wrapping_sub(clock::now().0 / 1000).cast_signed()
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

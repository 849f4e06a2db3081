//! Delays a client's request for its rate limits, and a write for its turn.
//!
//! Invariant: a request is delayed or refused before it has any effect. A caller without the permission for some keys
//! takes nothing from the limits of their prefixes, so it cannot slow down those who have it. An exempt call takes
//! nothing from any limit, but waits for its turn.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::limits::ADMISSION_UNIT_BYTES;
use mvcc::{Command, Need, RangeRequest, Right, Span};
use procedures::read::Subject;

use super::{Authorizer, Context, accesses};
use crate::errors::{self, Error};
use crate::limits::{Charges, Cost, Enforced};
use crate::memory;
use crate::metrics::refusals::Reason;
use crate::shared::call_timing::{self, Stage};
use crate::shared::fair_queue::{Capacity, FairQueue, Permit};
use crate::shared::member_list::MemberList;
use crate::state::MemberState;

/// How long a request may wait for a rate limit.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The writes that one client may have in flight. A write counts once more for each [`ADMISSION_UNIT_BYTES`], so this
/// is also what a leader sends ahead to a follower: a distant quorum is not slowed down.
const WRITES_PER_CLIENT_MAX: usize = 2048;
/// The same for all clients. It is below the bounds at which a group refuses writes.
const WRITES_MAX: usize = 6 * WRITES_PER_CLIENT_MAX;
/// The same under any memory limit, so that a member of a large cluster still batches small writes.
const WRITES_MIN: usize = 256;
/// Beyond this, a connection may have only one waiting write. It bounds their memory to 256 MiB.
const WRITES_WAITING_MAX: usize = 65_536;

/// Applies the rate limits, and the turns of writes.
pub(super) struct Throttle {
    pub(super) state: Arc<MemberState>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) writes: FairQueue,
}

/// The queue of a member's writes.
///
/// The writes of all members may go to the same keys, whose replicas then hold them all, as log entries or as open
/// records. So the members divide one budget among them. A leader that refused prepares instead would have to drop
/// those that other partitions have already queued.
pub(super) fn write_queue(members: Arc<MemberList>) -> FairQueue {
    FairQueue::following(move || {
        let units_max = memory::requests_bytes_max() / ADMISSION_UNIT_BYTES;
        let own_units = (units_max / members.count().max(1)).max(WRITES_MIN);
        Capacity {
            units: WRITES_MAX.min(own_units),
            share: WRITES_PER_CLIENT_MAX.min(own_units / 2),
            waiting_max: WRITES_WAITING_MAX.min(units_max),
        }
    })
}

impl Throttle {
    /// Waits until a read may start. It must then pay for its bytes.
    pub(super) async fn admit_read(&self, context: &Context, subject: Subject<'_>) -> Result<Charges, Error> {
        if !self.state.limits.has_rates() || matches!(subject, Subject::Range(range) if is_health_check(range)) {
            return Ok(Charges::default());
        }
        let cost = if accesses::reads_ranges(subject) { Cost::Range } else { Cost::Get };
        Box::pin(self.wait_for_rates(context, subject.needs(), Right::Read, cost)).await
    }

    /// Waits until a write may be proposed. Leases need no turn, and administration does not wait at all.
    pub(super) async fn admit_write(&self, context: &Context, command: &Command) -> Result<Option<Permit>, Error> {
        let has_keys =
            matches!(command, Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_) | Command::Settle(_));
        if context.requester.account().is_none() || !has_keys && !matches!(command, Command::LeaseGrant(_)) {
            return Ok(None);
        }
        let bytes = accesses::bytes(command);
        let refusals = &self.state.metrics.refusals;
        if self.state.limits.has_rates() {
            let admitted = Box::pin(self.wait_for_rates(context, command.needs(), Right::Write, Cost::Write(bytes)));
            admitted.await.map_err(|error| refusals.counted(Reason::Limit, error))?;
        }
        if !has_keys {
            return Ok(None);
        }
        let turn = self.writes.acquire(&context.requester, 1 + bytes / ADMISSION_UNIT_BYTES, None).await;
        turn.map(Some).ok_or_else(|| refusals.counted(Reason::Overloaded, errors::overloaded()))
    }

    async fn wait_for_rates(
        &self,
        context: &Context,
        mut needs: Vec<Need>,
        right: Right,
        cost: Cost,
    ) -> Result<Charges, Error> {
        needs.retain(|need| matches!(need, Need::Keys(needed, _) if *needed == right));
        let take = |wait_max| Charges::take(self.limits_of(context, &needs), cost, wait_max, Instant::now());
        let taken = take(DELAY_MAX);
        let wait = taken.as_ref().map_or(DELAY_MAX, |(_, wait)| *wait);
        if !wait.is_zero() {
            // A refusal is delayed too: a client that retries at once would otherwise cost more than before.
            let _queued = context.requester.queued();
            call_timing::waits(Stage::Queueing, tokio::time::sleep(wait)).await;
        }
        taken.or_else(|_| take(Duration::ZERO)).map(|(charges, _)| charges).map_err(|enforced| {
            enforced.count_refused(Instant::now());
            errors::rate_limited(&enforced.limit.name)
        })
    }

    fn limits_of(&self, context: &Context, needs: &[Need]) -> Vec<Arc<Enforced>> {
        let Some(account) = context.requester.account().filter(|_| !context.requester.is_exempt()) else {
            return Vec::new();
        };
        let mut limits = self.state.limits.of_keys(needs.iter().filter_map(span_of));
        if !limits.is_empty() && self.state.access.is_on() && self.authorizer.check(context, needs).is_err() {
            limits.clear();
        }
        limits.extend(self.state.limits.of_client(account));
        limits
    }
}

const fn span_of(need: &Need) -> Option<&Span> {
    if let Need::Keys(_, span) = need { Some(span) } else { None }
}

/// Whether this is the read of `endpoint health` or of Kubernetes' probes, the heartbeat of an edge, which counts one
/// key, or the read of `sinew status`, which counts an empty range.
fn is_health_check(range: &RangeRequest) -> bool {
    match (&range.key[..], &range.range_end[..]) {
        (b"health" | b"/health" | b"/registry/health", b"") => true,
        (_, b"") | (b"sinew-jobs/", b"sinew-jobs/!") => range.count_only,
        _ => false,
    }
}

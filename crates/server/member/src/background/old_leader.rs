//! Refuses a rolling upgrade of a cluster that is below the baseline version. See docs/upgrading.md.
//!
//! A leader of release 0.6 raises the cluster version only when all members support the new one, so an absent member
//! keeps it low. This member cannot serve then, and stops while release 0.6 can still open its directory.
//!
//! Invariant: it stops only while that leader confirms its reads. Its own state proves nothing, because it may lag
//! behind the cluster.

use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, Fault, GroupId, Instant};
use node::{Request, Response};
use tokio::sync::watch;

use crate::clock;
use crate::shared::mailbox::{Completion, Mailbox};
use crate::state::MemberState;

/// How long the leader may take to raise the version. It needs about two seconds once all members run.
const RAISE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the member reaches the baseline, or `stop` changes.
pub(super) async fn run(state: Arc<MemberState>, mailbox: Arc<Mailbox>, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        biased;
        () = state.member_list.wait_for_baseline() => {}
        _ = stop.changed() => {}
        () = wait_until_held_back(&state, &mailbox) => state.failure.request_stop(refusal(&state)),
    }
}

/// Whether this member is below the baseline, and group 0 has a leader of the previous release.
pub(super) fn is_followed(state: &MemberState) -> bool {
    let leader = state.node_status.look(|status| status.leader);
    let supported = leader.and_then(|leader| state.member_list.supported_by(leader));
    !state.member_list.is_at_baseline() && supported.is_some_and(|version| version < ClusterVersion::LATEST)
}

async fn wait_until_held_back(state: &MemberState, mailbox: &Arc<Mailbox>) {
    let mut wait = WaitForRaise::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The read may have applied the raise, so the version is checked again after it.
        let is_held_back = is_followed(state) && has_caught_up(mailbox).await && is_followed(state);
        if wait.has_timed_out(clock::now(), is_held_back) {
            return;
        }
    }
}

/// Waits until the member has applied everything committed before the call. The node client would delay this request.
async fn has_caught_up(mailbox: &Arc<Mailbox>) -> bool {
    let completion = mailbox.submit(Request::Read { group: GroupId::META }).completion().await;
    matches!(completion, Some(Completion::Node(Response::ReadReady)))
}

fn refusal(state: &MemberState) -> Fault {
    let (version, baseline) = (state.member_list.cluster_version(), ClusterVersion::BASELINE);
    let (previous, own) = (ClusterVersion::PREVIOUS.release(), ClusterVersion::LATEST.release());
    Fault::Refused(format!(
        "the cluster has version {version}, but a rolling upgrade to {own} needs version {baseline}: its leader waits \
         for a member that is absent or runs a release before {previous}. Start this member with Sinew {previous} \
         again, which can still use its data directory. Then start the absent member with {previous} or remove it, and \
         repeat the upgrade. Alternatively, stop all members and upgrade them together"
    ))
}

/// Since when every observation has shown that the leader keeps the cluster below the baseline.
#[derive(Default)]
struct WaitForRaise {
    since: Option<Instant>,
}

impl WaitForRaise {
    /// Records an observation, and returns whether the member must stop.
    fn has_timed_out(&mut self, now: Instant, is_held_back: bool) -> bool {
        if !is_held_back {
            self.since = None;
            return false;
        }
        now.since(*self.since.get_or_insert(now)) >= RAISE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `observations` are by second. `expected` is the first second at which the member stops.
    #[track_caller]
    fn check(observations: &[(u64, bool)], expected: Option<u64>) {
        let mut wait = WaitForRaise::default();
        let stops = |(second, is_held_back): &&(u64, bool)| {
            wait.has_timed_out(Instant::default() + Duration::from_secs(*second), *is_held_back)
        };
        assert_eq!(observations.iter().find(stops).map(|(second, _)| *second), expected);
    }

    #[test]
    fn a_member_stops_after_ten_seconds_below_the_baseline() {
        check(&[(0, true), (9, true), (10, true)], Some(10));
    }

    #[test]
    fn the_time_without_a_leader_or_for_catching_up_does_not_count() {
        check(&[(0, false), (3600, false)], None);
        check(&[(0, false), (60, true), (69, true), (70, true)], Some(70));
    }

    #[test]
    fn an_interruption_restarts_the_wait() {
        check(&[(0, true), (10, false)], None);
        check(&[(0, true), (9, false), (11, true), (20, true), (21, true)], Some(21));
    }
}

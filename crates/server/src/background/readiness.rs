//! Finds out when a starting member is ready, that is, when clients' requests will succeed at once.
//!
//! Invariant: a member is reported ready once, and only after the leader has confirmed its reads and it has become a
//! voter, unless it is to stay a learner. What happens to the member later is reported by `/readyz`, which checks each
//! time.

use base::GroupId;
use std::sync::Arc;
use std::time::Duration;

use node::{Request, Response};
use tokio::sync::watch;

use super::read_barrier;
use crate::request::Gateway;
use crate::shared::mailbox::Answer;
use crate::shared::node_status::{learns, votes};
use crate::shared::readiness::Readiness;

/// Reads that must succeed one after the other. The first waits until the member has caught up, which may take seconds;
/// the second for what was written meanwhile, which is what the first client would have to wait for.
const READS: u32 = 2;
/// Time between two checks.
const LOOK: Duration = Duration::from_millis(20);

/// Follows the start of the member until it is ready or `stop` changes.
pub(crate) async fn follow(gateway: Gateway, mut stop: watch::Receiver<bool>) {
    let context = Arc::clone(&gateway.context);
    let reached = reach(&gateway);
    tokio::pin!(reached);
    loop {
        let now = tokio::select! {
            now = &mut reached => now,
            () = tokio::time::sleep(LOOK) => match context.node_status.look(|status| status.leader) {
                None => Readiness::NoLeader,
                Some(_) => Readiness::CatchingUp,
            },
            _ = stop.changed() => return,
        };
        context.readiness.send_if_modified(|known| std::mem::replace(known, now) != now);
        if now.is_reached() {
            return;
        }
    }
}

/// Returns when the member is ready.
async fn reach(gateway: &Gateway) -> Readiness {
    let mut reads = 0;
    loop {
        reads = if has_caught_up(gateway).await { reads + 1 } else { 0 };
        if reads >= READS
            && let Some(ready) = place(gateway)
        {
            return ready;
        }
        if reads != 1 {
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Waits until the member has applied everything committed before the call. Not through the gateway, which refuses a
/// learner's reads: a learner must have the data before it may vote.
async fn has_caught_up(gateway: &Gateway) -> bool {
    let answer = gateway.mailbox.ask(Request::Read { group: GroupId::META }).answer().await;
    matches!(answer, Some(Answer::Node(Response::ReadReady)))
        && (!gateway.context.stores.has_several() || read_barrier::pass(gateway).await)
}

/// What the member is ready for, if its role is final; `None` if it is still to become a voter.
fn place(gateway: &Gateway) -> Option<Readiness> {
    let context = &gateway.context;
    let me = context.member_list.me().id;
    let (votes, learns) = context.node_status.look(|status| (votes(status, me), learns(status, me)));
    let is_promoted = || context.member_list.member(me).is_some_and(|member| member.promotes);
    match (votes, learns) {
        (true, false) => Some(Readiness::Ready),
        (false, true) if !is_promoted() => Some(Readiness::ReadyToLearn),
        _ => None,
    }
}

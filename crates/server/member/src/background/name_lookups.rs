//! Reports slow and failed lookups of the other members' names.
//!
//! Invariant: a name is looked up here only while it has a problem. An open connection needs no lookup, so the report
//! would otherwise outlast its cause.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::clock;
use crate::duties::Duty;
use crate::peer::lookups;
use crate::state::MemberState;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until `stop` changes.
pub(super) async fn run(state: Arc<MemberState>, mut stop: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            () = clock::next_poll(POLL_INTERVAL) => {}
            _ = stop.changed() => return,
        }
        let urls = urls_with_problems(&state);
        match lookups::problem(&urls) {
            Some(problem) => state.duties.on_failure(Duty::ResolveNames, &problem),
            None => state.duties.on_success(Duty::ResolveNames),
        }
        // This only starts the lookups. A later round sees their results.
        lookups::resolve(&urls, Duration::ZERO).await;
    }
}

fn urls_with_problems(state: &MemberState) -> Vec<String> {
    let others = state.member_list.members().into_iter().filter(|member| member.id != state.me);
    let urls = others.flat_map(|member| member.peer_urls);
    urls.filter(|url| lookups::problem(std::slice::from_ref(url)).is_some()).collect()
}

//! Detects that this member runs at another address than the one that is registered for it.
//!
//! Invariant: flags that are only out of date cause no report, and neither does an address that only this machine
//! cannot use. The check ends as soon as any peer has connected to this member.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::clock;
use crate::config::{Address, Listen, TlsMode};
use crate::peer::survey;
use crate::shared::peer_url::overlap;
use crate::state::MemberState;

/// Peers retry their connections more often than this.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The task that publishes [`crate::shared::node_status::NodeStatus::address_problem`].
pub(super) struct AddressCheck {
    state: Arc<MemberState>,
    /// The URLs at which this member may be: those that it advertises, or else those on which it listens.
    candidates: [Vec<String>; 2],
}

impl AddressCheck {
    pub(super) fn new(state: &Arc<MemberState>) -> Self {
        let listened = state.config.listen_peer.iter().filter_map(url_of).collect();
        Self { state: Arc::clone(state), candidates: [state.config.initial_advertise_peer_urls.clone(), listened] }
    }

    /// Checks the address until a peer has used it, or `stop` changes.
    pub(super) async fn run(self, mut stop: watch::Receiver<bool>) {
        loop {
            tokio::select! {
                () = clock::next_poll(POLL_INTERVAL) => {}
                _ = stop.changed() => return,
            }
            if self.state.node_status.was_dialled() {
                return;
            }
            self.state.node_status.publish_address_problem(self.problem().await);
        }
    }

    async fn problem(&self) -> Option<String> {
        let id = self.state.me;
        let (mine, others): (Vec<_>, Vec<_>) = self.state.member_list.members().into_iter().partition(|it| it.id == id);
        let registered = &mine.first()?.peer_urls;
        if !others.iter().any(|other| self.state.metrics.traffic.is_connected(other.id))
            || self.leads_here(registered).await
        {
            return None;
        }
        let actual = self.actual_urls().await;
        let owner = others.iter().find(|other| actual.is_some_and(|urls| overlap(&other.peer_urls, urls)));
        let first = owner.map_or_default(|owner| {
            format!("first register {} at another address, if necessary a temporary one, and then ", owner.name)
        });
        Some(format!(
            "this member is not reachable at its registered address {}; if it has moved, {first}run: sinew member \
             update {:x} --peer-urls={}",
            registered.join(","),
            id.0,
            actual.map_or_else(|| String::from("URL"), |urls| urls.join(","))
        ))
    }

    async fn actual_urls(&self) -> Option<&[String]> {
        for urls in &self.candidates {
            if self.leads_here(urls).await {
                return Some(urls);
            }
        }
        None
    }

    async fn leads_here(&self, urls: &[String]) -> bool {
        survey::verify_address(&self.state.certificates, urls, self.state.incarnation).await.is_ok()
    }
}

/// The URL of a listener with a specific IP address.
fn url_of(listen: &Listen) -> Option<String> {
    let Address::Tcp(address) = &listen.address else { return None };
    let scheme = if listen.tls_mode == TlsMode::Plain { "http" } else { "https" };
    (!address.ip().is_unspecified()).then(|| format!("{scheme}://{address}"))
}

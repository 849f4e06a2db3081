//! Applies [`tls::dial`] to peer URLs.
//!
//! A step that is retried includes the lookup in its timeout, since the next attempt gets the late result. A check that
//! is made only once calls [`wait`] first. Otherwise a slow name server would make it pass or fail without evidence.

use std::time::Duration;

use futures_util::future::join_all;
use tls::dial::{self, LookupError, Verification};

use crate::shared::peer_url::PeerUrl;

/// By default, the resolver has up to three name servers, and waits about 5 s for each.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);

/// Waits for the lookups of those URLs that have no known address. The connection that follows reports a failure.
pub async fn wait(urls: &[String]) {
    resolve(urls, TIMEOUT).await;
}

/// The TCP URLs with each IP address that is known within `limit`, and without regard to TLS.
pub(crate) async fn resolve(urls: &[String], limit: Duration) -> Vec<String> {
    let authorities: Vec<_> = urls.iter().filter_map(|url| authority(url)).collect();
    let mut lookups = Vec::new();
    for authority in &authorities {
        lookups.push(dial::resolve_within(authority, Verification::Handshake, limit));
    }
    let addresses = join_all(lookups).await.into_iter().flatten().flat_map(|resolved| resolved.addresses);
    addresses.map(|address| format!("http://{address}")).collect()
}

/// The first problem with the lookups of these URLs.
pub(crate) fn problem(urls: &[String]) -> Option<LookupError> {
    urls.iter().find_map(|url| dial::lookup_problem(&authority(url)?))
}

/// Adds a problem with the lookups of these URLs to the reason of a failure, without repeating it.
pub(crate) fn explain(reason: String, urls: &[String]) -> String {
    match problem(urls).map(|problem| problem.to_string()) {
        Some(problem) if !reason.contains(&problem) => format!("{reason}; {problem}"),
        _ => reason,
    }
}

/// Describes a timeout that has included connecting to `url`.
pub(crate) fn describe_timeout(url: &str, limit: Duration) -> String {
    dial::describe_timeout(&authority(url).unwrap_or_default(), limit)
}

/// Makes the next connection to `url` prefer another address.
pub(crate) fn rotate(url: &str) {
    if let Some(authority) = authority(url) {
        dial::rotate(&authority);
    }
}

/// Whether an attempt to connect to these URLs can involve a lookup, or more than one address.
pub(crate) fn is_indirect(urls: &[String]) -> bool {
    urls.len() > 1 || urls.iter().filter_map(|url| authority(url)).any(|authority| dial::address_count(&authority) > 0)
}

fn authority(url: &str) -> Option<String> {
    match PeerUrl::of(url)? {
        PeerUrl::Tcp(url) => Some(url.authority()),
        PeerUrl::Unix(_) => None,
    }
}

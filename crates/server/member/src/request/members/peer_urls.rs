//! Validates the peer URLs that a client gives to a member.

use std::collections::BTreeSet;

use base::NodeId;

use crate::errors::Error;
use crate::shared::member_list::{Member, MemberList};
use crate::shared::peer_url::{self, PeerUrl};

/// Validates peer URLs from a client, and normalizes them as a starting member normalizes its own. URLs with which no
/// member could start are rejected.
pub(crate) fn checked(urls: &[String]) -> Result<Vec<String>, Error> {
    let is_bare = |url: &str| {
        url.trim().split_once("://").is_some_and(|(_, rest)| !rest.trim_end_matches('/').contains(['/', '?', '@', '#']))
    };
    let address = |url: &String| {
        let is_valid =
            |address: &PeerUrl| matches!(address, PeerUrl::Unix(_)) || is_bare(url) && address.is_reachable();
        PeerUrl::of(url).filter(is_valid)
    };
    let addresses: Option<BTreeSet<PeerUrl>> = urls.iter().map(address).collect();
    match addresses.filter(|addresses| !addresses.is_empty() && addresses.len() == urls.len()) {
        Some(addresses) => Ok(addresses.iter().map(PeerUrl::to_string).collect()),
        None => Err(Error::invalid("etcdserver: given member URLs are invalid")),
    }
}

/// Refuses URLs if another member has the same address in a different spelling. The state machine compares strings, so
/// it rejects identical URLs itself.
pub(super) fn refuse_taken(member_list: &MemberList, id: Option<NodeId>, urls: &[String]) -> Result<(), Error> {
    let is_there = |member: &Member| {
        let is_text = member.peer_urls.iter().any(|url| urls.contains(url));
        Some(member.id) != id && !is_text && peer_url::overlap(&member.peer_urls, urls)
    };
    match member_list.members().iter().any(is_there) {
        true => Err(precondition("Peer URLs already exists")),
        false => Ok(()),
    }
}

fn precondition(text: &str) -> Error {
    Error::precondition(format!("etcdserver: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_must_be_distinct_addresses() {
        let texts = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>();
        assert_eq!(checked(&texts(&["http://b:1", "http://a:1"])).ok(), Some(texts(&["http://a:1", "http://b:1"])));
        assert_eq!(checked(&texts(&["HTTP://A:1/"])).ok(), Some(texts(&["http://a:1"])), "normalized as at startup");
        assert_eq!(checked(&texts(&["https://a:1"])).ok(), Some(texts(&["https://a:1"])));
        for wrong in [
            &[][..],
            &["b:1"],
            &["http://a"],
            &["ftp://a:1"],
            &["http://a:1", "http://A:1/"],
            &["http://a:1/path"],
            &["http://u@a:1"],
            &["http://0.0.0.0:1"],
        ] {
            let error = checked(&texts(wrong)).expect_err("refused");
            assert_eq!(error.to_string(), "etcdserver: given member URLs are invalid", "{wrong:?}");
        }
    }
}

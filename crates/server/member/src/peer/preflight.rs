//! The calls with which a node without data checks its settings, before it changes a cluster or its own directory.
//! See docs/formats/join.md.
//!
//! Invariant: these calls change nothing.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use base::{ClusterId, GroupId, NodeId};
use bytes::Bytes;
use placement::admin::disk_bytes_needed;
use prost::Message as _;
use storage::FreeSpace;
use tonic::Status;
use tracing::debug;

use crate::clock;
use crate::config::{Config, PortKind};
use crate::peer::call::{self, Request};
use crate::peer::context::Shared;
use crate::peer::protection::Protection;
use crate::peer::{lookups, vetting};
use crate::shared::certificates::Certificates;
use crate::shared::disk_space::low_bytes;
use crate::shared::member_list::{Member, MemberList};
use crate::shared::peer_url::PeerUrl;
use crate::startup::has_grown;

/// The call with which a joining node fetches a [`Description`]. It needs no cluster ID.
pub(super) const DESCRIBE: &str = "/sinew.v1.Members/Describe";
/// The call with which a founding member without data checks that it has not run before.
pub(super) const CHECK_FOUNDER: &str = "/sinew.v1.Members/CheckFounder";
/// How long a starting node waits for a member that need not respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The largest difference between the wall clocks of a joining node and a member: a tenth of an auth token's default
/// lifetime.
const CLOCK_SKEW_MS_MAX: u64 = 30_000;

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct FounderRequest {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(string, tag = "2")]
    name: String,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct FounderResponse {
    /// Why the sender must not start; empty if nothing is known against it.
    #[prost(string, tag = "1")]
    refusal: String,
}

/// The properties of a cluster that a joining node must fit.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Description {
    /// The ID of the consensus protocol.
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    /// The founding partition layout, if there are several partitions.
    #[prost(string, optional, tag = "2")]
    pub partitioning: Option<String>,
    /// Whether the partitions may have changed since.
    #[prost(bool, tag = "3")]
    pub has_grown: bool,
    /// The size on disk of the only partition, which every node receives; absent if there are several.
    #[prost(uint64, optional, tag = "4")]
    pub single_partition_bytes: Option<u64>,
    /// The wall clock of the responding member.
    #[prost(uint64, tag = "5")]
    pub unix_ms: u64,
    /// How the responding member protects its client port; absent before release 0.7.
    #[prost(message, optional, tag = "6")]
    pub client_protection: Option<Protection>,
    /// The same for its peer port.
    #[prost(message, optional, tag = "7")]
    pub peer_protection: Option<Protection>,
}

impl Description {
    /// Refuses default listeners that are less protected than those of the member, which has responded at `url`.
    pub fn check_listeners(&self, config: &Config, url: &str) -> Result<(), String> {
        // A response without TLS shows enough about the peer port, even if the member reports nothing.
        let observed = PeerUrl::of(url).is_some_and(|url| !url.is_secure()).then(Protection::none);
        for &kind in &config.default_listeners {
            let member = match kind {
                PortKind::Client => self.client_protection.as_ref(),
                PortKind::Peer => self.peer_protection.as_ref().or(observed.as_ref()),
            };
            Protection::of(config, kind).check_against(member, kind)?;
        }
        Ok(())
    }

    /// Refuses a default client listener that needs no certificate where the member requires one. A node that already
    /// has data checks only this, so that the members can change their other settings one at a time.
    pub fn check_client_certificates(&self, config: &Config) -> Result<(), String> {
        let own = Protection::of(config, PortKind::Client);
        let is_default = config.default_listeners.contains(&PortKind::Client);
        match &self.client_protection {
            Some(member) if is_default && own.bypasses_certificates_of(member) => {
                own.check_against(Some(member), PortKind::Client)
            }
            _ => Ok(()),
        }
    }

    /// Refuses a skewed clock, with which this node and the members would reject each other's tokens as expired.
    /// `own_unix_ms` spans the call, so that a slow response does not count as skew.
    pub(super) fn check_clock(&self, own_unix_ms: RangeInclusive<u64>) -> Result<(), String> {
        let ahead_ms = own_unix_ms.start().saturating_sub(self.unix_ms);
        let behind_ms = self.unix_ms.saturating_sub(*own_unix_ms.end());
        let (skew_ms, direction) = if ahead_ms > 0 { (ahead_ms, "ahead of") } else { (behind_ms, "behind") };
        if skew_ms <= CLOCK_SKEW_MS_MAX {
            return Ok(());
        }
        Err(format!(
            "this node's clock is {} s {direction} that member's ({} here, {} there), and the limit is {} s: \
             synchronize the clocks of both machines, for example with NTP",
            skew_ms.div_ceil(1000),
            clock::utc(own_unix_ms.end() / 1000),
            clock::utc(self.unix_ms / 1000),
            CLOCK_SKEW_MS_MAX / 1000
        ))
    }

    /// Refuses a disk that the only partition would fill. Its alarm would stop the writes of the whole cluster.
    pub fn check_disk(&self, data_dir: &Path) -> Result<(), String> {
        let Some(bytes) = self.single_partition_bytes else { return Ok(()) };
        let Some(space) = FreeSpace::at(data_dir).map_err(|fault| fault.to_string())? else { return Ok(()) };
        let needed_bytes = disk_bytes_needed(bytes).saturating_add(low_bytes(space.total_bytes));
        if needed_bytes <= space.free_bytes {
            return Ok(());
        }
        Err(format!(
            "this node needs {} MiB of disk space for the cluster's data and its log, but {} has only {} MiB: free \
             space, or choose another --data-dir",
            needed_bytes.div_ceil(1 << 20),
            data_dir.display(),
            space.free_bytes >> 20
        ))
    }
}

/// Fetches the description from the member at `url`, in a single attempt.
pub async fn fetch_description(certificates: &Certificates, url: &str) -> Result<Description, String> {
    let request = Request { cluster: ClusterId(0), method: DESCRIBE.to_owned(), message: Bytes::new() };
    lookups::wait(&[url.to_owned()]).await;
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, call::single(certificates, url, &request)).await;
    response.map_err(|_| lookups::describe_timeout(url, RESPONSE_TIMEOUT))?
}

/// The reason why `other` would reject this node, which is about to found the cluster of `member_list`. The handshake
/// has the last word, so a member that does not respond has no objection.
pub async fn objection(certificates: &Certificates, member_list: &MemberList, other: &Member) -> Option<String> {
    let me = member_list.me();
    let message = FounderRequest { member_id: me.id.0, name: me.name.clone() }.encode_to_vec().into();
    let request = Request { cluster: member_list.cluster(), method: CHECK_FOUNDER.to_owned(), message };
    let call = async {
        let mut response = Err(String::from("the member has no peer URL"));
        for url in &other.peer_urls {
            response = call::single::<FounderResponse>(certificates, url, &request).await;
            if response.is_ok() {
                break;
            }
        }
        response
    };
    lookups::wait(&other.peer_urls).await;
    let response =
        tokio::time::timeout(RESPONSE_TIMEOUT, call).await.unwrap_or_else(|elapsed| Err(elapsed.to_string()));
    let log = |reason: &String| debug!(peer = %other.name, %reason, "a founding member did not check this node");
    Some(response.inspect_err(log).ok()?.refusal).filter(|refusal| !refusal.is_empty())
}

/// The response to [`CHECK_FOUNDER`]. A node connects as a member only once its data directory is complete, so one
/// that is on record has had another directory.
pub(super) fn check_founder(shared: &Shared, message: Bytes) -> Result<Bytes, Status> {
    let request = FounderRequest::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let id = NodeId(request.member_id);
    let refusal = if shared.member_list.was_removed(id) {
        vetting::removed(shared, id, &request.name)
    } else if shared.noted.borrow().contains_key(&id) {
        vetting::lost_data(shared, id, &request.name)
    } else {
        String::new()
    };
    Ok(FounderResponse { refusal }.encode_to_vec().into())
}

/// The response to [`DESCRIBE`].
pub(super) fn describe(shared: &Shared) -> Bytes {
    let report = shared.node_status.report();
    let single_partition = report.replicas.iter().find(|replica| replica.partition == GroupId::META);
    let description = Description {
        single_partition_bytes: single_partition.map(|replica| report.disk_bytes(replica)),
        protocol: shared.own.protocol.into(),
        partitioning: shared.own.partitioning.clone(),
        has_grown: has_grown(&shared.topology.get()),
        unix_ms: clock::unix_ms(),
        client_protection: Some(shared.own.client_protection.clone()),
        peer_protection: Some(shared.own.peer_protection.clone()),
    };
    description.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let description = Description {
            protocol: 1,
            partitioning: Some("4 1".into()),
            has_grown: true,
            single_partition_bytes: Some(9),
            unix_ms: 7,
            client_protection: None,
            peer_protection: None,
        };
        assert_eq!(description.encode_to_vec(), b"\x08\x01\x12\x034 1\x18\x01\x20\x09\x28\x07");
        let protections = Description {
            client_protection: Some(Protection::default()),
            peer_protection: Some(Protection::none()),
            ..Description::default()
        };
        assert_eq!(protections.encode_to_vec(), b"\x32\x00\x3a\x04\x08\x02\x10\x02");
        assert_eq!(FounderRequest { member_id: 7, name: "n".into() }.encode_to_vec(), b"\x08\x07\x12\x01n");
        assert_eq!(FounderResponse { refusal: "no".into() }.encode_to_vec(), b"\x0a\x02no");
    }

    #[test]
    fn only_a_skew_that_the_duration_of_the_call_cannot_explain_is_refused() {
        let check = |unix_ms| Description { unix_ms, ..Description::default() }.check_clock(100_000..=160_000);
        assert_eq!([70_000, 130_000, 190_000].map(check), [Ok(()), Ok(()), Ok(())]);
        for (unix_ms, expected) in [
            (69_999, "is 31 s ahead of that member's (1970-01-01T00:02:40Z here, 1970-01-01T00:01:09Z there)"),
            (190_001, "is 31 s behind"),
            (u64::MAX, "behind"),
        ] {
            let refusal = check(unix_ms).expect_err("a skewed clock");
            assert!(refusal.contains(expected), "{refusal}");
        }
    }

    #[test]
    fn the_only_partition_must_fit_on_the_disk() {
        let check = |single_partition_bytes| {
            Description { single_partition_bytes, ..Description::default() }.check_disk(&std::env::temp_dir())
        };
        assert_eq!([None, Some(1000)].map(check), [Ok(()), Ok(())]);
        assert!(check(Some(1 << 60)).is_err_and(|refusal| refusal.contains("MiB of disk space")));
    }
}

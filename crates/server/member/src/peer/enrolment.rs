//! The joining node's side of `--join`: it requests admission from any member, and then fetches its identity from that
//! member with an ordinary join request. See docs/formats/join.md; `request::enrolment` is the member's side.
//! Meanwhile the node responds to surveys, with which the member verifies the advertised address.
//!
//! Invariant: every request carries the incarnation that the node has stored, and the cluster admits an incarnation
//! only once. So each step can be repeated after a timeout or a crash, and a single member's response is enough.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::sinew::v1::{AdmitRequest, AdmitResponse};
use base::{ClusterId, ClusterVersion, NodeId};
use bytes::Bytes;
use prost::Message;
use tonic::Code;
use tracing::warn;

use crate::clock::unix_ms;
use crate::config::Config;
use crate::peer::call::{self, ADMIT, Request};
use crate::peer::join::{self, JoinRequest, JoinResponse, Joined};
use crate::peer::lookups;
use crate::peer::preflight::{DESCRIBE, Description};
use crate::peer::survey::{self, Response};
use crate::shared::certificates::Certificates;
use crate::shared::settings::Settings;
use crate::startup::{StartError, block_on};

/// How long a cluster that is unreachable or has no leader is retried.
const ENROLMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member may take to decide. Without a leader, it responds after its request timeout.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a [`Failure::Suspect`] is retried. With `--initial-cluster-state auto`, name servers may take the whole
/// [`ENROLMENT_TIMEOUT`] to learn of a new pod.
const SUSPECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// Why an attempt failed.
#[derive(Debug, PartialEq, Eq)]
enum Failure {
    /// Another attempt may succeed.
    Transient(String),
    /// The member cannot connect to the advertised address, or its clock differs. This node is probably misconfigured,
    /// but its name or route may be new, or the fault may be that one member's.
    Suspect(String),
    /// The operator must act first.
    Final(String),
}

/// Checks the flags of this node against the cluster, before it requests admission.
pub type Check = fn(&Config, &Description) -> Result<(), String>;

/// Joins the cluster at the addresses of `--join`.
///
/// # Errors
/// A message for the operator that says how to proceed.
pub fn enrol(
    config: &Arc<Config>,
    certificates: &Arc<Certificates>,
    incarnation: u64,
    check: Check,
) -> Result<Joined, StartError> {
    block_on(async {
        let mut responders = survey::spawn_responders(config, certificates, Response::Empty { incarnation, plan: 0 })?;
        let (config, certificates) = (Arc::clone(config), Arc::clone(certificates));
        let joined = tokio::task::spawn_blocking(move || request_admission(&config, &certificates, incarnation, check));
        let joined = joined.await.map_err(|error| StartError::Thread("join", error.into()))?;
        responders.shutdown().await;
        joined.map_err(StartError::Config)
    })?
}

fn request_admission(
    config: &Config,
    certificates: &Certificates,
    incarnation: u64,
    check: Check,
) -> Result<Joined, String> {
    let request = AdmitRequest {
        incarnation,
        name: config.name.clone(),
        peer_urls: config.initial_advertise_peer_urls.clone(),
        zone: config.zone.clone(),
        weight: config.weight,
        token: config.join_token.clone().unwrap_or_default(),
        cluster_version: ClusterVersion::LATEST.0,
        settings: Settings::of(config).report(),
    };
    // All nodes may share one list of addresses. This node does not respond at its own address yet.
    let urls: Vec<&String> = config.join.iter().filter(|url| !request.peer_urls.contains(url)).collect();
    if urls.is_empty() {
        return Err(String::from("--join names only this node itself: use the peer address of a running member"));
    }
    let deadline = Instant::now() + ENROLMENT_TIMEOUT;
    let suspect_timeout = if config.initial_cluster_state.is_auto() { ENROLMENT_TIMEOUT } else { SUSPECT_TIMEOUT };
    // While a rolling update changes the shared token, only some members have that of this node.
    let refusals_max = if config.initial_cluster_state.is_auto() { urls.len() } else { 1 };
    let (mut failures, mut suspect_since) = (BTreeMap::new(), None);
    while Instant::now() < deadline {
        let mut refusals = 0;
        for url in &urls {
            let checked = describe(certificates, url).and_then(|cluster| {
                check(config, &cluster).map_err(Failure::Final)?;
                cluster.check_listeners(config, url).map_err(Failure::Final)
            });
            let (reason, is_final) = match checked.and_then(|()| attempt(certificates, url, &request)) {
                Ok(joined) => return Ok(joined),
                Err(Failure::Transient(reason)) => (reason, false),
                Err(Failure::Suspect(reason)) => {
                    (reason, suspect_since.get_or_insert_with(Instant::now).elapsed() >= suspect_timeout)
                }
                Err(Failure::Final(reason)) => (reason, true),
            };
            refusals += usize::from(is_final);
            if refusals >= refusals_max {
                return Err(format!("cannot join the cluster at {url}: {reason}"));
            }
            lookups::rotate(url);
            if failures.insert(url, reason.clone()).as_ref() != Some(&reason) {
                warn!(%url, %reason, "cannot join the cluster yet; retrying");
            }
        }
        std::thread::sleep(RETRY_BACKOFF);
    }
    let failures: Vec<String> = failures.iter().map(|(url, reason)| format!("{url}: {reason}")).collect();
    Err(format!(
        "cannot join the cluster within {ENROLMENT_TIMEOUT:?} ({}): check that --join names the peer port of a running \
         member, not its client port; with TLS, also check this node's peer certificates and clock",
        failures.join("; ")
    ))
}

/// Fetches the description of the cluster, and compares the clocks.
fn describe(certificates: &Certificates, url: &str) -> Result<Description, Failure> {
    let request = Request { cluster: ClusterId(0), method: DESCRIBE.to_owned(), message: Bytes::new() };
    let sent_unix_ms = unix_ms();
    let body = join::exchange(certificates, url, DECISION_TIMEOUT, |out| request.encode(out));
    let description: Description = decode(body.map_err(Failure::Transient)?)?;
    description.check_clock(sent_unix_ms..=unix_ms()).map_err(Failure::Suspect)?;
    Ok(description)
}

fn attempt(certificates: &Certificates, url: &str, request: &AdmitRequest) -> Result<Joined, Failure> {
    let body = join::exchange(certificates, url, DECISION_TIMEOUT, |out| admit_call(request).encode(out));
    let admitted = decision(body.map_err(Failure::Transient)?)?;
    for notice in &admitted.notices {
        warn!("{notice}");
    }
    let (incarnation, peer_urls) = (request.incarnation, request.peer_urls.clone());
    let request = JoinRequest { incarnation, peer_urls, cluster_version: ClusterVersion::LATEST };
    // Behind a load balancer this may reach another member, which has not applied the admission yet.
    match join::attempt(certificates, url, &request).map_err(Failure::Transient)? {
        JoinResponse::Welcome(joined) if joined.node == NodeId(admitted.member_id) && joined.managed.is_some() => {
            Ok(*joined)
        }
        JoinResponse::Welcome(_) => Err(Failure::Transient(String::from("the member has not applied the admission"))),
        JoinResponse::Refused(reason) => Err(Failure::Transient(reason)),
    }
}

fn admit_call(request: &AdmitRequest) -> Request {
    Request { cluster: ClusterId(0), method: ADMIT.to_owned(), message: request.encode_to_vec().into() }
}

/// Decodes the response to a request for admission.
fn decision(body: Bytes) -> Result<AdmitResponse, Failure> {
    match decode(body)? {
        AdmitResponse { member_id: 0, refusal, .. } => Err(Failure::Final(refusal)),
        admitted => Ok(admitted),
    }
}

/// Decodes the response to a call without a cluster ID.
fn decode<M: Message + Default>(body: Bytes) -> Result<M, Failure> {
    match call::decode_response(body).map_err(malformed)? {
        Ok(message) => M::decode(message).map_err(malformed),
        Err(status) if status.code() == Code::NotFound => Err(Failure::Suspect(status.message().to_owned())),
        Err(status) => Err(Failure::Transient(status.message().to_owned())),
    }
}

fn malformed(error: impl std::fmt::Display) -> Failure {
    Failure::Transient(format!("{}: {error}", join::NOT_A_PEER))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn golden_bytes() {
        let request = AdmitRequest {
            incarnation: 9,
            name: "n".into(),
            peer_urls: vec!["u".into()],
            zone: "z".into(),
            weight: 100,
            token: "t".into(),
            cluster_version: 3,
            settings: Vec::new(),
        };
        let mut out = Vec::new();
        admit_call(&request).encode(&mut out);
        let golden = b"SINEWC\x01\0\x17/sinew.v1.Members/Admit\x19\
                       \x09\x09\0\0\0\0\0\0\0\x12\x01n\x1a\x01u\x22\x01z\x28\x64\x32\x01t\x38\x03";
        assert_eq!(out, golden);
        let admitted = AdmitResponse { member_id: 7, refusal: String::new(), notices: vec!["hi".into()] };
        assert_eq!(decision(Bytes::from_static(b"\x01\x06\x08\x07\x1a\x02hi")), Ok(admitted));
    }

    #[test]
    fn only_refusals_are_final() {
        let failure = |body: &'static [u8]| decision(Bytes::from_static(body)).expect_err("not admitted");
        assert_eq!(failure(b"\x01\x04\x12\x02no"), Failure::Final("no".into()));
        assert_eq!(failure(b"\x03\x0e\x09no leader"), Failure::Transient("no leader".into()));
        assert_eq!(failure(b"\x03\x05\x02no"), Failure::Suspect("no".into()));
        assert_matches!(failure(b"HTTP/1.1"), Failure::Transient(_));
    }
}

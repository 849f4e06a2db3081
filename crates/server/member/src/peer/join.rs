//! Joining a cluster: a node with an empty data directory requests its member ID from the members of the cluster that
//! it was added to.
//!
//! Invariant: a node that lost its data is never allowed to vote under its old identity. Every voter has had the data,
//! because new members start as learners. A member therefore refuses the request if it knows that the requesting member
//! is a voter, or has seen it with another data directory (see `vetting::admit`). A majority of the other members must
//! respond, so that at least one of them has stored the promotion to voter. In a managed cluster, only the voters of
//! group 0 count. See docs/formats/join.md.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use base::codec::{put_bytes, put_list, put_varint};
use base::{ClusterId, ClusterVersion, DecodeError, NodeId, Reader};
use bytes::{Bytes, BytesMut};
use placement::Topology;
use socket2::{Domain, SockAddr, Socket, Type};
use tls::dial;

use crate::config::{Config, InitialMember};
use crate::peer::socket::NO_CERTIFICATES;
use crate::peer::{frame, lookups};
use crate::shared::certificates::Certificates;
use crate::shared::member_list::Member;
use crate::shared::peer_url::{self, PeerUrl};
use crate::startup::block_on;

/// Every request begins with this: "SINEWJ" and the version of the format.
const MAGIC: &[u8; 7] = b"SINEWJ\x01";
/// The prefix of the pseudo-URL that carries the cluster version.
const VERSION_SCHEME: &str = "sinew-level:";
/// How long unresponsive members are retried.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Duration = Duration::from_millis(250);
/// The timeout for one attempt to reach one member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const MEMBERS_MAX: u64 = 1024;
/// The explanation of a response that cannot be decoded.
pub(super) const NOT_A_PEER: &str = "it does not speak the peer protocol";

/// Requests the identity of the member with these peer URLs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JoinRequest {
    /// The random ID of the data directory that is about to be created.
    pub(crate) incarnation: u64,
    pub(crate) peer_urls: Vec<String>,
    /// The highest cluster version that the sender supports.
    pub(crate) cluster_version: ClusterVersion,
}

/// The response to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum JoinResponse {
    /// The sender is this member.
    Welcome(Box<Joined>),
    /// The sender may not join, for this reason.
    Refused(String),
}

/// The identity of a joining node, and its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The ID of the cluster.
    pub cluster: ClusterId,
    /// The member ID of the joining node.
    pub node: NodeId,
    /// The ID of the meta group's consensus protocol.
    pub protocol: u8,
    /// The current members.
    pub members: Vec<Member>,
    /// The partition layout, if there are several partitions.
    pub partitioning: Option<String>,
    /// Present if the cluster is managed.
    pub managed: Option<Managed>,
}

/// What a joining node learns about a managed cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Managed {
    /// The current topology.
    pub topology: Topology,
    /// The voters of group 0.
    pub(crate) voters: Vec<NodeId>,
}

impl Joined {
    /// The members of which a majority must confirm the joining node's identity.
    fn witnesses(&self) -> impl Iterator<Item = &Member> {
        let votes = |id| self.managed.as_ref().is_none_or(|managed| managed.voters.contains(&id));
        self.members.iter().filter(move |member| member.id != self.node && votes(member.id))
    }
}

impl JoinRequest {
    /// Whether the first frame of a connection is a join request.
    pub(crate) fn is(body: &[u8]) -> bool {
        body.starts_with(MAGIC)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&self.incarnation.to_le_bytes());
        let mut texts = self.peer_urls.clone();
        texts.push(format!("{VERSION_SCHEME}{}", self.cluster_version));
        put_texts(out, &texts);
    }

    pub(crate) fn decode(body: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        for expected in MAGIC {
            if reader.u8("join magic")? != *expected {
                return Err(reader.error("join magic"));
            }
        }
        let incarnation = reader.u64("incarnation")?;
        let (versions, peer_urls): (Vec<_>, Vec<_>) =
            texts(&mut reader, "peer url")?.into_iter().partition(|text| text.starts_with(VERSION_SCHEME));
        let cluster_version = versions.first().and_then(|text| text[VERSION_SCHEME.len()..].parse().ok());
        let cluster_version = cluster_version.ok_or_else(|| reader.error("cluster version"))?;
        reader.finish("end of join request")?;
        Ok(Self { incarnation, peer_urls, cluster_version: ClusterVersion(cluster_version) })
    }
}

impl JoinResponse {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Welcome(joined) => {
                let Joined { cluster, node, protocol, members, partitioning, managed } = &**joined;
                out.push(match (managed, partitioning) {
                    (None, None) => 1,
                    (None, Some(_)) => 3,
                    (Some(_), None) => 4,
                    (Some(_), Some(_)) => 5,
                });
                put_varint(out, cluster.0);
                put_varint(out, node.0);
                out.push(*protocol);
                put_varint(out, members.len() as u64);
                for member in members {
                    put_varint(out, member.id.0);
                    put_bytes(out, member.name.as_bytes());
                    put_texts(out, &member.peer_urls);
                }
                if let Some(partitioning) = partitioning {
                    put_bytes(out, partitioning.as_bytes());
                }
                if let Some(Managed { topology, voters }) = managed {
                    put_bytes(out, &topology.encode());
                    put_list(out, voters, |out, voter| put_varint(out, voter.0));
                }
            }
            Self::Refused(reason) => {
                out.push(2);
                put_bytes(out, reason.as_bytes());
            }
        }
    }

    pub(crate) fn decode(body: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        let response = match reader.u8("join answer")? {
            tag @ (1 | 3..=5) => Self::Welcome(Box::new(Joined {
                cluster: ClusterId(reader.varint("cluster id")?),
                node: NodeId(reader.varint("node id")?),
                protocol: reader.u8("consensus protocol")?,
                members: {
                    let count = count(&mut reader, "number of members")?;
                    (0..count).map(|_| read_member(&mut reader)).collect::<Result<_, _>>()?
                },
                partitioning: matches!(tag, 3 | 5).then(|| reader.text("partitions")).transpose()?,
                managed: matches!(tag, 4 | 5).then(|| read_managed(&mut reader)).transpose()?,
            })),
            2 => Self::Refused(reader.text("reason")?),
            _ => return Err(reader.error("join answer")),
        };
        reader.finish("end of join answer")?;
        Ok(response)
    }
}

fn read_managed(reader: &mut Reader) -> Result<Managed, DecodeError> {
    let topology = Topology::decode(reader.bytes("topology")?)?;
    Ok(Managed { topology, voters: reader.list(|reader| reader.varint("voter").map(NodeId))? })
}

fn read_member(reader: &mut Reader) -> Result<Member, DecodeError> {
    let id = NodeId(reader.varint("node id")?);
    let name = reader.text("name")?;
    Ok(Member { id, name, peer_urls: texts(reader, "peer url")?, promotes: false })
}

fn put_texts(out: &mut Vec<u8>, texts: &[String]) {
    put_varint(out, texts.len() as u64);
    for text in texts {
        put_bytes(out, text.as_bytes());
    }
}

fn count(reader: &mut Reader, what: &'static str) -> Result<u64, DecodeError> {
    let count = reader.varint(what)?;
    if count > MEMBERS_MAX { Err(reader.error(what)) } else { Ok(count) }
}

fn texts(reader: &mut Reader, what: &'static str) -> Result<Vec<String>, DecodeError> {
    let count = count(reader, what)?;
    (0..count).map(|_| reader.text(what)).collect()
}

/// Queries the members named in the flags, and the members that they name, until a majority agrees. A refusal is final.
///
/// # Errors
/// A message for the operator that says how to proceed.
pub fn request_admission(config: &Config, certificates: &Certificates, incarnation: u64) -> Result<Joined, String> {
    let peer_urls = config.initial_advertise_peer_urls.clone();
    let request = JoinRequest { incarnation, peer_urls, cluster_version: ClusterVersion::LATEST };
    let with_alternative_urls = with_alternative_urls(config, &request);
    let mine = |member: &&InitialMember| {
        member.name == config.name || peer_url::overlap(&member.peer_urls, &request.peer_urls)
    };
    let named = config.initial_cluster.iter().filter(|member| !mine(member));
    let mut urls: Vec<String> = named.flat_map(|member| &member.peer_urls).cloned().collect();
    if urls.is_empty() {
        return Err(String::from(
            "--initial-cluster-state is existing, but --initial-cluster names no other member: list the members of \
             the cluster to join, as printed by `sinew member add`",
        ));
    }
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut admissions: BTreeMap<String, Joined> = BTreeMap::new();
    let mut last_error = String::new();
    loop {
        for url in urls.clone() {
            if admissions.contains_key(&url) {
                continue;
            }
            let attempt = |request| attempt(certificates, &url, request);
            let response = match (attempt(&request), &with_alternative_urls) {
                (Ok(JoinResponse::Refused(reason)), Some(request)) => match attempt(request) {
                    Ok(JoinResponse::Refused(_)) => Ok(JoinResponse::Refused(reason)),
                    response => response,
                },
                (response, _) => response,
            };
            match response {
                Ok(JoinResponse::Refused(reason)) => return Err(format!("cannot join the cluster: {reason}")),
                Ok(JoinResponse::Welcome(joined)) => {
                    let others = joined.witnesses().flat_map(|member| &member.peer_urls);
                    urls.extend(others.filter(|other| !urls.contains(other)).cloned().collect::<Vec<_>>());
                    admissions.insert(url, *joined);
                }
                Err(error) => {
                    lookups::rotate(&url);
                    last_error = format!("{url}: {error}");
                }
            }
        }
        if let Some(joined) = agreed(&admissions) {
            return Ok(joined);
        }
        if Instant::now() > deadline {
            return Err(format!(
                "cannot join the cluster: {} of its members responded, but a majority of the other members must; \
                 {last_error}",
                admissions.len()
            ));
        }
        std::thread::sleep(RETRY_BACKOFF);
    }
}

/// The same request with every other form of this node's URLs: IP addresses instead of host names, and the URLs that
/// `--initial-cluster` has for it. The cluster may know the node by any of them.
fn with_alternative_urls(config: &Config, request: &JoinRequest) -> Option<JoinRequest> {
    let listed = config.initial_cluster.iter().filter(|member| member.name == config.name);
    let listed = listed.flat_map(|member| member.peer_urls.clone());
    let mut peer_urls = request.peer_urls.clone();
    for url in peer_url::with_ip_addresses(&request.peer_urls).into_iter().chain(listed) {
        if !peer_urls.contains(&url) {
            peer_urls.push(url);
        }
    }
    (peer_urls != request.peer_urls).then_some(JoinRequest { peer_urls, ..*request })
}

/// The answer on which more than half of the witnesses agree, if there is one.
fn agreed(admissions: &BTreeMap<String, Joined>) -> Option<Joined> {
    let first = admissions.values().next()?;
    let Joined { cluster, node, protocol, ref partitioning, .. } = *first;
    // The newest topology, or else the longest list, comes from the most up-to-date member.
    let age =
        |joined: &&Joined| (joined.managed.as_ref().map(|managed| managed.topology.version), joined.members.len());
    let newest = admissions.values().max_by_key(age)?;
    let agree = |joined: &Joined| {
        (joined.cluster, joined.node, joined.protocol, &joined.partitioning) == (cluster, node, protocol, partitioning)
    };
    let agrees = |member: &&Member| member.peer_urls.iter().any(|url| admissions.get(url).is_some_and(agree));
    let (all, agreeing) = (newest.witnesses().count(), newest.witnesses().filter(agrees).count());
    (agreeing > all / 2).then(|| Joined {
        cluster,
        node,
        protocol,
        partitioning: partitioning.clone(),
        ..newest.clone()
    })
}

/// Sends a join request to one member.
pub(super) fn attempt(certificates: &Certificates, url: &str, request: &JoinRequest) -> Result<JoinResponse, String> {
    let body = exchange(certificates, url, ATTEMPT_TIMEOUT, |out| request.encode(out))?;
    JoinResponse::decode(body).map_err(|error| format!("{NOT_A_PEER}: {error}"))
}

/// Sends one frame on a new connection, and waits for one in return. This blocks.
pub(super) fn exchange(
    certificates: &Certificates,
    url: &str,
    timeout: Duration,
    encode: impl FnOnce(&mut Vec<u8>),
) -> Result<Bytes, String> {
    let mut request = Vec::new();
    frame::put(&mut request, encode);
    let place = PeerUrl::of(url).ok_or("invalid peer URL")?;
    let stream = connect(&place).map_err(|error| error.to_string())?;
    stream.set_read_timeout(Some(timeout)).map_err(|error| error.to_string())?;
    if !place.is_secure() {
        return round_trip(stream, &request);
    }
    let tls = certificates.peer.as_ref().ok_or(NO_CERTIFICATES)?;
    round_trip(tls.connect_blocking(stream, place.host())?, &request)
}

fn connect(url: &PeerUrl) -> io::Result<Socket> {
    match url {
        PeerUrl::Tcp(url) => {
            block_on(connect_tcp(&url.authority())).map_err(|error| io::Error::other(error.to_string()))?
        }
        PeerUrl::Unix(url) => {
            let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
            // This also bounds the wait for a listener whose backlog is full.
            socket.set_write_timeout(Some(ATTEMPT_TIMEOUT))?;
            socket.connect(&SockAddr::unix(url.path())?)?;
            Ok(socket)
        }
    }
}

/// A node that joins cannot recognize its cluster yet, and may be about to send a token.
async fn connect_tcp(authority: &str) -> io::Result<Socket> {
    dial::resolve_within(authority, dial::Verification::None, lookups::TIMEOUT).await.map_err(io::Error::other)?;
    let connecting = dial::connect(authority, dial::Verification::None);
    let Ok(connected) = tokio::time::timeout(ATTEMPT_TIMEOUT, connecting).await else {
        return Err(io::Error::new(io::ErrorKind::TimedOut, dial::describe_timeout(authority, ATTEMPT_TIMEOUT)));
    };
    let (stream, _) = connected.map_err(io::Error::other)?;
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    Ok(stream.into())
}

fn round_trip(mut stream: impl Read + Write, request: &[u8]) -> Result<Bytes, String> {
    let text = |error: io::Error| tls::messages::explain(&error, None, tls::messages::Side::Dialling);
    stream.write_all(request).map_err(text)?;
    let mut input = BytesMut::new();
    loop {
        if input.starts_with(b"HTTP/") {
            return Err(String::from("it speaks HTTP, like a client port: use a peer port, by default 2380"));
        }
        if let Some(body) = frame::take(&mut input).map_err(|error| format!("{NOT_A_PEER}: {error}"))? {
            return Ok(body);
        }
        let mut chunk = [0; 4096];
        match stream.read(&mut chunk).map_err(text)? {
            0 => return Err(String::from("it closed the connection")),
            count => input.extend_from_slice(&chunk[..count]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        Member { id: NodeId(id), name: "a".into(), peer_urls: vec![format!("u{id}")], promotes: false }
    }

    #[test]
    fn golden_bytes_and_no_prefix_is_accepted() {
        let request = JoinRequest { incarnation: 9, peer_urls: vec!["u".into()], cluster_version: ClusterVersion(2) };
        let mut out = Vec::new();
        request.encode(&mut out);
        assert_eq!(out, b"SINEWJ\x01\x09\0\0\0\0\0\0\0\x02\x01u\x0dsinew-level:2");
        let without_version = Bytes::from_static(b"SINEWJ\x01\x09\0\0\0\0\0\0\0\x01\x01u");
        assert!(JoinRequest::decode(without_version).is_err());
        assert!(JoinRequest::is(&out) && JoinRequest::decode(out.clone().into()) == Ok(request));
        for cut in 0..out.len() {
            assert!(JoinRequest::decode(Bytes::copy_from_slice(&out[..cut])).is_err());
        }
        let welcome = |partitioning, managed| {
            JoinResponse::Welcome(Box::new(Joined {
                cluster: ClusterId(1),
                node: NodeId(2),
                protocol: 1,
                members: vec![member(3)],
                partitioning,
                managed,
            }))
        };
        let managed = Some(Managed { topology: Topology::default(), voters: vec![NodeId(3)] });
        let mut tail = Vec::new();
        put_bytes(&mut tail, &Topology::default().encode());
        tail.extend(b"\x01\x03");
        let one_partition = [b"\x04\x01\x02\x01\x01\x03\x01a\x01\x02u3", &tail[..]].concat();
        let several = [b"\x05\x01\x02\x01\x01\x03\x01a\x01\x02u3\x034 1", &tail[..]].concat();
        let responses: [(JoinResponse, &[u8]); 5] = [
            (welcome(None, managed.clone()), &one_partition),
            (welcome(Some("4 1".into()), managed), &several),
            (welcome(None, None), b"\x01\x01\x02\x01\x01\x03\x01a\x01\x02u3"),
            (welcome(Some("4 1".into()), None), b"\x03\x01\x02\x01\x01\x03\x01a\x01\x02u3\x034 1"),
            (JoinResponse::Refused("no".into()), b"\x02\x02no"),
        ];
        for (response, golden) in responses {
            let mut out = Vec::new();
            response.encode(&mut out);
            assert_eq!(out, golden);
            assert_eq!(JoinResponse::decode(out.into()), Ok(response));
        }
    }

    #[test]
    fn a_majority_of_the_other_members_must_agree() {
        let joined = |node: u64| Joined {
            cluster: ClusterId(1),
            node: NodeId(node),
            protocol: 1,
            members: vec![member(1), member(2), member(3), member(9)],
            partitioning: None,
            managed: None,
        };
        let mut admissions = BTreeMap::new();
        assert!(agreed(&admissions).is_none());
        admissions.insert(String::from("u1"), joined(9));
        assert!(agreed(&admissions).is_none(), "one of three");
        admissions.insert(String::from("u2"), joined(8));
        assert!(agreed(&admissions).is_none(), "they contradict each other");
        admissions.insert(String::from("u3"), joined(9));
        assert_eq!(agreed(&admissions).map(|joined| joined.node), Some(NodeId(9)));
    }

    #[test]
    fn only_the_voters_of_a_managed_cluster_count() {
        let joined = Joined {
            cluster: ClusterId(1),
            node: NodeId(9),
            protocol: 1,
            members: (1..=9).map(member).collect(),
            partitioning: None,
            managed: Some(Managed { topology: Topology::default(), voters: [1, 2, 3].map(NodeId).into() }),
        };
        let agree = |ids: &[u64]| agreed(&ids.iter().map(|id| (format!("u{id}"), joined.clone())).collect()).is_some();
        assert!(agree(&[1, 3]));
        assert!(!agree(&[1, 4, 5, 6, 7, 8]));
    }
}

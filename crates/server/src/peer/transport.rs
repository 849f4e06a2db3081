//! Connections to and from the other nodes, all on the node thread.
//!
//! Each node dials every other node and sends on that connection; it receives on the connections the others dialled.
//! If a peer has moved to an unknown address, the node sends on the connection that the peer made.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{ClusterVersion, Fault, GroupId, NodeId};
use bytes::BytesMut;
use node::{Event, PeerMessage};
use storage::starts::Start;
use tls::Socket;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tracing::{debug, info, warn};

use crate::peer::call::{self, Question};
use crate::peer::context::{self, Dependencies, OwnData, PeerRecords, Shared};
use crate::peer::frame;
use crate::peer::hello::{Hello, Welcome};
use crate::peer::inbox::Inbox;
use crate::peer::introduction::{self, Hearing, HostMessage};
use crate::peer::join::JoinRequest;
use crate::peer::outgoing::Outgoing;
use crate::peer::renewal::keep_renewing;
use crate::peer::socket::{self, PEERS, read_frame, read_rest, set_keepalive};
use crate::peer::vetting::{self, Refusal};
use crate::shared::member_list::Member;
use crate::shared::port::Port;

/// A dialled or accepted connection must introduce itself within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// First and longest pause between attempts to reach a peer.
const REDIAL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// Connections from peers, introduced or not.
const ACCEPTED_MAX: usize = 256;

/// The connections of this node.
pub(crate) struct Transport {
    shared: Rc<Shared>,
    /// The member list's version when the members were last read from it.
    version: Option<u64>,
    touched: Vec<NodeId>,
}

impl Transport {
    /// Starts dialling all other members and accepting on `listeners`. Must be called inside a `LocalRuntime`.
    pub(crate) fn start(
        dependencies: Dependencies,
        PeerRecords { known, starts }: PeerRecords,
        own: OwnData,
        listeners: Vec<(TcpListener, Arc<Port>)>,
        inbox: Rc<Inbox>,
    ) -> Self {
        let Dependencies { member_list, failure, node_status, metrics, certificates, questions } = dependencies;
        let shared = Rc::new(Shared {
            me: member_list.me(),
            member_list,
            noted: RefCell::new(known.noted().clone()),
            known: Arc::new(Mutex::new(known)),
            introduction: RefCell::new(introduction::frames(&HostMessage::Starts(starts.own().clone()))),
            starts: Arc::new(Mutex::new(starts)),
            own,
            failure,
            node_status,
            inbox,
            peers: RefCell::default(),
            metrics,
            certificates,
            questions,
            accepted: Cell::new(0),
            asking: Cell::new(false),
        });
        tokio::task::spawn_local(keep_renewing(Rc::clone(&shared)));
        for (listener, port) in listeners {
            tokio::task::spawn_local(accept(Rc::clone(&shared), listener, port));
        }
        let mut transport = Self { shared, version: None, touched: Vec::new() };
        transport.follow_members();
        transport
    }

    /// Starts connecting to new members, and stops with removed ones.
    pub(crate) fn follow_members(&mut self) {
        let version = self.shared.member_list.version();
        if self.version.replace(version) == Some(version) {
            return;
        }
        let members: BTreeMap<_, _> =
            self.shared.member_list.members().into_iter().map(|member| (member.id, member)).collect();
        let mut peers = self.shared.peers.borrow_mut();
        for (_, left) in peers.extract_if(.., |id, _| !members.contains_key(id)) {
            left.end();
        }
        for id in members.into_keys().filter(|id| *id != self.shared.me.id) {
            peers.entry(id).or_insert_with(|| {
                let outgoing = Rc::new(Outgoing::new(id, Rc::clone(&self.shared.inbox)));
                tokio::task::spawn_local(keep_dialling(Rc::clone(&self.shared), id, Rc::clone(&outgoing)));
                outgoing
            });
        }
    }

    /// Queues a message; dropped if the peer is not connected or its queue is full.
    pub(crate) fn send(&mut self, to: NodeId, message: &PeerMessage) {
        let peers = self.shared.peers.borrow();
        let Some(peer) = peers.get(&to) else { return };
        if !peer.put(message) {
            self.shared.metrics.peer_dropped.add(1);
            self.shared.metrics.traffic.with(to).failures.add(1);
            return;
        }
        if self.touched.last() != Some(&to) {
            self.touched.push(to);
        }
    }

    /// Ends the turn: wakes the connections that got something to send.
    pub(crate) fn flush(&mut self) {
        let peers = self.shared.peers.borrow();
        self.touched.drain(..).filter_map(|node| peers.get(&node)).for_each(|peer| peer.flush());
    }
}

/// Connects to a member, again and again, until it is removed. Its address may change meanwhile.
async fn keep_dialling(shared: Rc<Shared>, id: NodeId, outgoing: Rc<Outgoing>) {
    let mut pause = REDIAL.0;
    let mut last_error = String::new();
    let link = shared.metrics.traffic.with(id);
    while let Some(member) = shared.member_list.member(id).filter(|_| !outgoing.is_gone()) {
        match dial(&shared, &member).await {
            Ok(stream) => {
                info!(peer = %member.name, id = %format_args!("{:x}", member.id.0), "connected to peer");
                pause = REDIAL.0;
                last_error.clear();
                let ended = converse(&shared, &member, stream, &outgoing).await;
                warn!(peer = %member.name, id = %format_args!("{:x}", member.id.0), reason = %ended, "lost connection to peer");
            }
            Err(error) => {
                link.failures.add(1);
                outgoing.out_of_reach();
                // Logged once per reason, not once per attempt.
                if error != last_error {
                    warn!(peer = %member.name, id = %format_args!("{:x}", member.id.0), urls = ?member.peer_urls, %error, "cannot reach peer");
                    last_error = error;
                }
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(REDIAL.1);
    }
}

async fn dial(shared: &Shared, member: &Member) -> Result<Socket, String> {
    let mut error = String::from("no peer url");
    for url in &member.peer_urls {
        match tokio::time::timeout(HELLO_TIMEOUT, dial_url(shared, member, url)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(reason)) => error = reason,
            Err(_) => error = format!("{url}: no answer within {HELLO_TIMEOUT:?}"),
        }
    }
    Err(error)
}

async fn dial_url(shared: &Shared, member: &Member, url: &str) -> Result<Socket, String> {
    let mut stream = socket::dial(&shared.certificates, url).await.map_err(|error| format!("{url}: {error}"))?;
    let mut out = Vec::new();
    let hello = context::hello(shared, member.id);
    frame::put(&mut out, |out| hello.encode(out));
    socket::send(&mut stream, &out).await.map_err(|error| format!("{url}: {error}"))?;
    let mut input = BytesMut::new();
    let body = read_frame(&mut stream, &mut input).await.map_err(|error| format!("{url}: {error}"))?;
    match Welcome::decode(body).map_err(|error| format!("{url} does not speak the peer protocol: {error}"))? {
        Welcome::Refused(reason) => Err(format!("{url} refuses us: {reason}")),
        Welcome::MustStop(reason) => {
            // Going on would be dangerous: a member that never met this node might accept it as the member that it was.
            let fault = Fault::Refused(format!("{url} does not take this node for a member: {reason}"));
            shared.failure.fail("peer", fault);
            Err(reason)
        }
        Welcome::Accepted(hello) if hello.node != member.id || hello.cluster != shared.member_list.cluster() => Err(
            format!("{url} is member {:x} of cluster {:x}, expected {:x}", hello.node.0, hello.cluster.0, member.id.0),
        ),
        Welcome::Accepted(hello) => {
            vetting::check_incarnation(shared, &hello)
                .await
                .map_err(|refusal| format!("{url}: {}", refusal.reason()))?;
            shared.member_list.heard_from(hello.node, hello.name, hello.client_urls);
            Ok(stream)
        }
    }
}

/// Sends to a peer on the connection that this node made; returns why that ended. The peer sends on it, too, if it does
/// not know this node's address.
async fn converse(shared: &Shared, member: &Member, stream: Socket, outgoing: &Outgoing) -> String {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let turn = outgoing.reached();
    let link = shared.metrics.traffic.with(member.id);
    let introduction = shared.introduction.borrow().clone();
    let ended = tokio::select! {
        ended = turn.send(&introduction, &mut writer, &link.sent_bytes) => {
            Ended::from(ended.err().unwrap_or_else(|| String::from("another connection took its place")))
        }
        ended = hear(shared, (member.id, &member.name), &mut reader, BytesMut::new(), None) => ended,
    };
    part(ended, &mut writer).await
}

/// Why a connection ended.
struct Ended {
    reason: String,
    /// A start of the peer that the peer itself does not know: it runs on a stale copy of its data.
    unknown: Option<Start>,
}

impl From<String> for Ended {
    fn from(reason: String) -> Self {
        Self { reason, unknown: None }
    }
}

/// Before a connection closes, tells a peer with stale data that it must stop. Returns the reason for closing.
async fn part(ended: Ended, writer: &mut WriteHalf<Socket>) -> String {
    if let Some(start) = ended.unknown
        && let Err(error) = socket::send(writer, &introduction::frames(&HostMessage::Outdated(start.id))).await
    {
        debug!(%error, "a member with an old copy of its data was not told; it is when it connects again");
    }
    ended.reason
}

/// Whether this message says that its sender reads answers on the connection it dialled. Other peers close the
/// connection when they get one.
fn hears_answers(said: &PeerMessage) -> bool {
    matches!(said, PeerMessage::Understands(level) if *level >= ClusterVersion::HEARS_ANSWERS)
}

/// Sends to a peer on the connection that it made, whenever there is no other way; returns why that ended.
async fn answer(shared: &Shared, id: NodeId, writer: &mut WriteHalf<Socket>, answerable: &Notify) -> String {
    answerable.notified().await;
    let outgoing = loop {
        let found = shared.peers.borrow().get(&id).cloned();
        match found {
            Some(outgoing) => break outgoing,
            // The peer became known a moment ago, and has no queue yet.
            None => tokio::time::sleep(REDIAL.1).await,
        }
    };
    let link = shared.metrics.traffic.with(id);
    loop {
        let turn = outgoing.needed().await;
        let introduction = shared.introduction.borrow().clone();
        info!(id = %format_args!("{:x}", id.0), "answering a peer on the connection that it made");
        if let Err(error) = turn.send(&introduction, writer, &link.sent_bytes).await {
            return error;
        }
    }
}

async fn accept(shared: Rc<Shared>, listener: TcpListener, port: Arc<Port>) {
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                if shared.accepted.get() >= ACCEPTED_MAX {
                    warn!(%address, "too many peer connections, one refused");
                    continue;
                }
                shared.accepted.set(shared.accepted.get() + 1);
                let (shared, port) = (Rc::clone(&shared), Arc::clone(&port));
                tokio::task::spawn_local(async move {
                    let ended = receive(&shared, stream, address, &port).await;
                    debug!(%address, reason = %ended, "peer connection ended");
                    shared.accepted.set(shared.accepted.get() - 1);
                });
            }
            Err(error) => {
                // Out of file descriptors, for one: the listener stays, the next attempt may work.
                warn!(%error, "cannot accept peer connections");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Serves one accepted connection until it ends; returns why.
async fn receive(shared: &Shared, stream: TcpStream, address: SocketAddr, port: &Port) -> String {
    if let Err(error) = set_keepalive(&stream) {
        return error.to_string();
    }
    let Some(mut stream) = port.greet(stream, address, HELLO_TIMEOUT, &PEERS).await else {
        return String::from("it did not come so far as to introduce itself");
    };
    let mut input = BytesMut::new();
    let hello = match tokio::time::timeout(HELLO_TIMEOUT, read_frame(&mut stream, &mut input)).await {
        Err(_) => return format!("no hello within {HELLO_TIMEOUT:?}"),
        Ok(Err(error)) => {
            warn!(%address, %error, "a connection to the peer port does not speak the peer protocol");
            return error;
        }
        Ok(Ok(body)) if JoinRequest::is(&body) => return vetting::answer_join(shared, stream, address, body).await,
        Ok(Ok(body)) if Question::is(&body) => return call::serve(shared, stream, input, body).await,
        Ok(Ok(body)) => match Hello::decode(body) {
            Ok(hello) => hello,
            Err(error) => {
                warn!(%address, %error, "a connection to the peer port does not speak the peer protocol");
                return error.to_string();
            }
        },
    };
    let refusal = vetting::vet(shared, &hello).await.err();
    let welcome = match &refusal {
        Some(Refusal::Unknown(reason)) => Welcome::Refused(reason.clone()),
        Some(Refusal::MustStop(reason)) => Welcome::MustStop(reason.clone()),
        None => Welcome::Accepted(context::hello(shared, hello.node)),
    };
    let refusal = refusal.map(Refusal::reason);
    let mut out = Vec::new();
    frame::put(&mut out, |out| welcome.encode(out));
    if let Err(error) = socket::send(&mut stream, &out).await {
        return error;
    }
    if let Some(reason) = refusal {
        let certificate = stream.shown().map(tracing::field::display);
        warn!(%address, peer = %hello.name, id = %format_args!("{:x}", hello.node.0), certificate, %reason, "peer refused");
        return reason;
    }
    shared.member_list.heard_from(hello.node, hello.name.clone(), hello.client_urls);
    let (mut reader, mut writer) = tokio::io::split(stream);
    let answerable = Notify::new();
    let ended = tokio::select! {
        ended = hear(shared, (hello.node, &hello.name), &mut reader, input, Some(&answerable)) => ended,
        ended = answer(shared, hello.node, &mut writer, &answerable) => Ended::from(ended),
    };
    part(ended, &mut writer).await
}

/// Receives messages from a peer until the connection ends; returns why. `answerable` is notified when the peer has
/// said that it reads answers on this connection.
async fn hear(
    shared: &Shared,
    (id, name): (NodeId, &str),
    reader: &mut ReadHalf<Socket>,
    mut input: BytesMut,
    answerable: Option<&Notify>,
) -> Ended {
    let mut hearing = Hearing::default();
    let mut version = shared.member_list.version();
    let mut whole_by = None;
    let link = shared.metrics.traffic.with(id);
    loop {
        if version != shared.member_list.version() {
            version = shared.member_list.version();
            if shared.member_list.was_removed(id) {
                return String::from("it is no member any more").into();
            }
        }
        match frame::take(&mut input) {
            Ok(Some(body)) => match PeerMessage::decode(body) {
                Ok(PeerMessage::Forward { group, payload, .. }) if !is_command(group, &payload) => {
                    // In the log, such a command would stop every node.
                    warn!(peer = %name, "peer forwarded a command that does not decode");
                    return String::from("a command that does not decode").into();
                }
                Ok(PeerMessage::Host(word)) => {
                    whole_by = None;
                    let heeded = match hearing.take(word) {
                        Ok(None) => Ok(()),
                        Ok(Some(said)) => on_introduction(shared, id, name, said).await,
                        Err(reason) => Err(String::from(reason).into()),
                    };
                    if let Err(ended) = heeded {
                        return ended;
                    }
                }
                Ok(_) if hearing.is_open() => return String::from("its introduction is not whole").into(),
                Ok(message) => {
                    whole_by = None;
                    if let Some(answerable) = answerable.filter(|_| hears_answers(&message)) {
                        answerable.notify_one();
                    }
                    shared.inbox.push(Event::Peer(id, message));
                }
                Err(error) => {
                    warn!(peer = %name, %error, "peer sent a message that does not decode");
                    return error.to_string().into();
                }
            },
            Ok(None) => match read_rest(reader, &mut input, &mut whole_by).await {
                Ok(bytes) => link.received_bytes.add(bytes as u64),
                Err(error) => return error.into(),
            },
            Err(error) => {
                warn!(peer = %name, %error, "peer sent a broken frame");
                return error.to_string().into();
            }
        }
    }
}

/// Handles a peer's introduction, before any later message from that peer is processed.
async fn on_introduction(shared: &Shared, id: NodeId, name: &str, said: HostMessage) -> Result<(), Ended> {
    match said {
        HostMessage::Starts(latest) => {
            let Some(start) = vetting::compare_starts(shared, id, latest).await? else { return Ok(()) };
            let reason = String::from("it has an old copy of its data, and lacks what it has acknowledged since");
            warn!(peer = %name, id = %format_args!("{:x}", id.0), %reason, "peer refused");
            Err(Ended { reason, unknown: Some(start) })
        }
        HostMessage::Outdated(start_id) => {
            vetting::admit_outdated(shared, name, start_id).await;
            Err(String::from("it does not listen to this node").into())
        }
    }
}

/// Whether a forwarded payload may enter the log of this group.
fn is_command(group: GroupId, payload: &bytes::Bytes) -> bool {
    let (authorized, command) = node::revision_oracle::split_authorized(payload);
    (authorized.is_none() || group != GroupId::META) && mvcc::Command::decode(command).is_ok()
}

//! Opens, accepts and serves peer connections, all on the node thread.
//!
//! Each node dials every other node and sends on that outbound connection; it receives on the inbound connections. If a
//! peer has moved to an unknown address, the node sends on the inbound connection from that peer.
//!
//! Call connections pass the same checks here, and then move to client threads; see [`super::remote`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::{Fault, GroupId, NodeId};
use bytes::{Bytes, BytesMut};
use node::{Event, PeerMessage};
use parking_lot::Mutex;
use storage::starts::Start;
use tls::{Socket, Stream};
use tokio::io::{ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tracing::{debug, info, warn};

use crate::peer::call::{self, Request};
use crate::peer::context::{self, Dependencies, OwnData, PeerRecords, Shared};
use crate::peer::frame;
use crate::peer::hello::{Hello, Welcome};
use crate::peer::inbox::Inbox;
use crate::peer::introduction::{self, Decoder, HostMessage};
use crate::peer::join::JoinRequest;
use crate::peer::outgoing::Outgoing;
use crate::peer::remote::handover::{Dial, NodeSide};
use crate::peer::renewal::keep_renewing;
use crate::peer::socket::{self, Destination, DialError, PEERS, read_frame, read_rest, set_keepalive};
use crate::peer::vetting::{self, Refusal};
use crate::peer::{call_handshake, lookups, referral, support_window, survey};
use crate::shared::listening::Acceptor;
use crate::shared::member_list::Member;
use crate::shared::port::Port;

/// The timeout for the handshake of an outbound or inbound connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The initial and the maximum backoff between attempts to reach a peer.
const REDIAL_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// The initial backoff after the loss of a connection that outlasted the maximum one. If the peer has stopped, the
/// refusals start the elections.
const PROBE_BACKOFF: Duration = Duration::from_millis(5);
/// How often the last address of a peer is probed while an attempt waits for a lookup or for other addresses.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of inbound connections, including those still in the handshake. Each member keeps one for
/// messages, and opens others for single calls. A call connection counts only during its handshake.
const ACCEPTED_MAX: usize = 5 * placement::admin::NODES_MAX;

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
        listeners: Vec<(Acceptor, Arc<Port>)>,
        inbox: Rc<Inbox>,
    ) -> Self {
        let Dependencies {
            data_format,
            member_list,
            failure,
            node_status,
            topology,
            metrics,
            certificates,
            incoming_calls,
            remote_calls,
        } = dependencies;
        let NodeSide { dials, distributor } = remote_calls;
        let shared = Rc::new(Shared {
            me: member_list.me(),
            member_list,
            noted: RefCell::new(known.noted().clone()),
            known: Arc::new(Mutex::new(known)),
            latest_starts: RefCell::new(starts.own().clone()),
            starts: Arc::new(Mutex::new(starts)),
            own,
            failure,
            node_status,
            topology,
            inbox,
            peers: RefCell::default(),
            metrics,
            certificates,
            incoming_calls,
            call_connections: distributor,
            accepted: Cell::new(0),
            is_querying_members: Cell::new(false),
            data_format,
            standings: RefCell::default(),
        });
        tokio::task::spawn_local(keep_renewing(Rc::clone(&shared)));
        tokio::task::spawn_local(dial_for_calls(Rc::clone(&shared), dials));
        for (listener, port) in listeners {
            tokio::task::spawn_local(accept(Rc::clone(&shared), listener, port));
        }
        let mut transport = Self { shared, version: None, touched: Vec::new() };
        transport.follow_members();
        transport
    }

    /// Connects to new members and disconnects from removed ones. Returns whether the list has changed.
    pub(crate) fn follow_members(&mut self) -> bool {
        let version = self.shared.member_list.version();
        if self.version.replace(version) == Some(version) {
            return false;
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
        true
    }

    /// Whether a node has been removed from the cluster.
    pub(crate) fn was_removed(&self, id: NodeId) -> bool {
        self.shared.member_list.was_removed(id)
    }

    /// Queues a message; dropped if the peer is not connected or its queue is full.
    pub(crate) fn send(&mut self, to: NodeId, message: &PeerMessage) {
        let peers = self.shared.peers.borrow();
        let Some(peer) = peers.get(&to).filter(|_| support_window::may_send(&self.shared, to, message)) else { return };
        if !peer.put(message) {
            self.shared.metrics.peer_dropped.add(1);
            self.shared.metrics.traffic.with(to).failures.add(1);
            return;
        }
        if !self.touched.contains(&to) {
            self.touched.push(to);
        }
    }

    /// Starts the graceful shutdown of this node, which is being removed.
    pub(crate) fn leave(&self) {
        self.shared.failure.request_stop(self.removal());
    }

    /// The reason with which this node stops after its removal.
    pub(crate) fn removal(&self) -> Fault {
        Fault::Refused(vetting::removed(&self.shared, self.shared.me.id, &self.shared.me.name))
    }

    /// Records that the data directory is an old copy, which waits for the disk. Returns the reason for stopping.
    pub(crate) fn mark_outdated(&self) -> Fault {
        let mut starts = self.shared.starts.lock();
        starts.mark_outdated().err().unwrap_or_else(|| storage::starts::outdated(&starts.place(), self.shared.me.id))
    }

    /// Ends the turn: wakes the connections that got something to send.
    pub(crate) fn flush(&mut self) {
        let peers = self.shared.peers.borrow();
        self.touched.drain(..).filter_map(|node| peers.get(&node)).for_each(|peer| peer.flush());
    }
}

/// Keeps reconnecting to a member until it is removed. Its address may change between attempts.
async fn keep_dialling(shared: Rc<Shared>, id: NodeId, outgoing: Rc<Outgoing>) {
    let mut pause = REDIAL_BACKOFF.0;
    let mut last_error = String::new();
    // Only a refusal here shows that the peer has stopped. It may never have listened at its other addresses.
    let mut last_reached = None;
    let link = shared.metrics.traffic.with(id);
    while let Some(member) = shared.member_list.member(id).filter(|_| !outgoing.is_gone()) {
        let dialled = tokio::select! {
            biased;
            dialled = dial(&member, |url| dial_for_messages(&shared, id, url)) => dialled,
            never = keep_probing(&member, last_reached.as_ref(), &outgoing) => match never {},
        };
        match dialled {
            Ok((stream, destination)) => {
                last_reached = Some(destination);
                info!(peer = %member.name, id = %format_args!("{:x}", member.id.0), "connected to peer");
                last_error.clear();
                let connected_at = tokio::time::Instant::now();
                let ended = serve_outbound(&shared, &member, stream, &outgoing).await;
                pause = if connected_at.elapsed() > REDIAL_BACKOFF.1 { PROBE_BACKOFF } else { REDIAL_BACKOFF.0 };
                warn!(peer = %member.name, id = %format_args!("{:x}", member.id.0), reason = %ended, "lost connection to peer");
            }
            Err(DialError { reason: error, refused }) => {
                link.failures.add(1);
                outgoing.mark_unreachable();
                if last_reached.as_ref().is_some_and(|last| refused.contains(last)) {
                    report_refusal(&outgoing).await;
                }
                // Logged once per reason, not once per attempt.
                if error != last_error {
                    warn!(peer = %member.name, id = %format_args!("{:x}", member.id.0), urls = ?member.peer_urls, %error, "cannot reach peer");
                    last_error = error;
                }
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(REDIAL_BACKOFF.1);
    }
}

/// Reports the refusals at the peer's last address, so that a slow attempt to connect does not delay the elections.
async fn keep_probing(member: &Member, last_reached: Option<&Destination>, outgoing: &Outgoing) -> ! {
    if let Some(Destination::Tcp(address)) = last_reached
        && lookups::is_indirect(&member.peer_urls)
    {
        tokio::time::sleep(PROBE_INTERVAL).await;
        while TcpStream::connect(*address).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            outgoing.mark_unreachable();
            report_refusal(outgoing).await;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
    std::future::pending().await
}

async fn report_refusal(outgoing: &Outgoing) {
    // A connection that the peer has made takes over first. It shows that only a proxy has stopped.
    tokio::task::yield_now().await;
    outgoing.mark_refused();
}

/// Opens the call connections that client threads request.
async fn dial_for_calls(shared: Rc<Shared>, mut dials: mpsc::Receiver<Dial>) {
    while let Some(Dial { to, result }) = dials.recv().await {
        let shared = Rc::clone(&shared);
        tokio::task::spawn_local(async move {
            let dialled = match shared.member_list.member(to).filter(|_| to != shared.me.id) {
                Some(member) => dial(&member, |url| call_handshake::dial(&shared, to, url)).await.map_err(String::from),
                None => Err(String::from("not another member")),
            };
            let error = dialled.as_ref().err();
            if shared.peers.borrow().get(&to).is_some_and(|peer| peer.is_new_call_error(error)) {
                warn!(id = %format_args!("{:x}", to.0), error, "cannot open a connection for remote calls");
            }
            // The receiver is gone only while this member stops.
            drop(result.send(dialled));
        });
    }
}

/// Performs a handshake at the first URL of the member at which it succeeds.
async fn dial<'a, T, E, F>(member: &'a Member, handshake: impl Fn(&'a str) -> F) -> Result<T, DialError>
where
    E: Into<DialError>,
    F: Future<Output = Result<T, E>>,
{
    let mut error = DialError::from(String::from("the member has no peer URL"));
    for url in &member.peer_urls {
        let failure: DialError = match tokio::time::timeout(HELLO_TIMEOUT, handshake(url)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(failure)) => failure.into(),
            Err(_) => format!("{url}: {}", lookups::describe_timeout(url, HELLO_TIMEOUT)).into(),
        };
        lookups::rotate(url);
        error.reason = failure.reason;
        error.refused.extend(failure.refused);
    }
    Err(error)
}

async fn dial_for_messages(shared: &Rc<Shared>, to: NodeId, url: &str) -> Result<(Socket, Destination), DialError> {
    let with_url = |reason: String| format!("{url}: {reason}");
    let dialled = socket::dial(&shared.certificates, url, None).await;
    let (mut stream, destination) = dialled.map_err(|error| DialError { reason: with_url(error.reason), ..error })?;
    socket::send_frame(&mut stream, |out| context::hello(shared, to).encode(out)).await.map_err(with_url)?;
    let body = socket::read_one_frame(&mut stream).await.map_err(with_url)?;
    let welcome = Welcome::decode(body).map_err(|error| format!("{url} does not speak the peer protocol: {error}"))?;
    let is_refused = matches!(welcome, Welcome::Refused(_));
    let checked = check_welcome(shared, to, url, welcome).await;
    if is_refused || checked.is_ok() {
        referral::send(shared, to, url);
    }
    Ok(checked.map(|()| (stream, destination))?)
}

/// Checks that the member `to` has accepted this node, and still has its data.
pub(super) async fn check_welcome(shared: &Shared, to: NodeId, url: &str, welcome: Welcome) -> Result<(), String> {
    match welcome {
        Welcome::Refused(reason) => Err(format!("{url} refused the connection: {reason}")),
        Welcome::MustStop(reason) => {
            // Continuing would be unsafe: a member that has never seen this node might accept it under its old
            // identity.
            let fault = Fault::Refused(format!("{url} rejected this node as a member: {reason}"));
            shared.failure.fail("peer", fault);
            Err(reason)
        }
        Welcome::Accepted(hello) if hello.node != to || hello.cluster != shared.member_list.cluster() => {
            Err(format!("{url} is member {:x} of cluster {:x}, expected {:x}", hello.node.0, hello.cluster.0, to.0))
        }
        Welcome::Accepted(hello) => {
            vetting::check_incarnation(shared, &hello)
                .await
                .map_err(|refusal| format!("{url}: {}", refusal.reason()))?;
            shared.member_list.record_handshake(hello.node, hello.name, hello.client_urls);
            Ok(())
        }
    }
}

/// Serves an outbound connection, and returns why it closed. The peer also sends on it if it does not know this node's
/// address.
async fn serve_outbound(shared: &Shared, member: &Member, stream: Socket, outgoing: &Outgoing) -> String {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let permit = outgoing.reached();
    let link = shared.metrics.traffic.with(member.id);
    let introduction = introduction::frames(&HostMessage::Starts(shared.latest_starts.borrow().clone()));
    let ended = tokio::select! {
        ended = permit.send(&introduction, &mut writer, &link.sent_bytes) => {
            Ended::from(ended.err().unwrap_or_else(|| String::from("replaced by another connection")))
        }
        ended = receive_messages(shared, (member.id, &member.name), &mut reader, BytesMut::new(), None) => ended,
    };
    close(ended, &mut writer).await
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
async fn close(ended: Ended, writer: &mut WriteHalf<Socket>) -> String {
    if let Some(start) = ended.unknown
        && let Err(error) = socket::send(writer, &introduction::frames(&HostMessage::Outdated(start.id))).await
    {
        debug!(%error, "cannot notify a member that its data is stale; will retry when it reconnects");
    }
    ended.reason
}

/// Sends on an inbound connection whenever the peer is otherwise unreachable. Returns why the connection closed.
async fn send_on_inbound(shared: &Shared, id: NodeId, writer: &mut WriteHalf<Socket>, can_send: &Notify) -> String {
    can_send.notified().await;
    let outgoing = loop {
        let found = shared.peers.borrow().get(&id).cloned();
        match found {
            Some(outgoing) => break outgoing,
            // The peer became known a moment ago, and has no queue yet.
            None => tokio::time::sleep(REDIAL_BACKOFF.1).await,
        }
    };
    let link = shared.metrics.traffic.with(id);
    loop {
        let permit = outgoing.needed().await;
        let introduction = introduction::frames(&HostMessage::Starts(shared.latest_starts.borrow().clone()));
        info!(id = %format_args!("{:x}", id.0), "sending to a peer on its inbound connection");
        if let Err(error) = permit.send(&introduction, writer, &link.sent_bytes).await {
            return error;
        }
    }
}

async fn accept(shared: Rc<Shared>, listener: Acceptor, port: Arc<Port>) {
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                if shared.accepted.get() >= ACCEPTED_MAX {
                    warn!(%address, "refused a peer connection: too many connections");
                    continue;
                }
                shared.accepted.set(shared.accepted.get() + 1);
                let (shared, port) = (Rc::clone(&shared), Arc::clone(&port));
                tokio::task::spawn_local(async move {
                    let ended = serve_inbound(&shared, stream, address, &port).await;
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
async fn serve_inbound(shared: &Shared, stream: Stream, address: SocketAddr, port: &Port) -> String {
    if let Err(error) = set_keepalive(&stream) {
        return error.to_string();
    }
    let Some(mut stream) = port.greet(stream, address, HELLO_TIMEOUT, &PEERS).await else {
        return String::from("closed before the handshake");
    };
    let mut input = BytesMut::new();
    let first = match tokio::time::timeout(HELLO_TIMEOUT, read_frame(&mut stream, &mut input)).await {
        Err(_) => return format!("no hello within {HELLO_TIMEOUT:?}"),
        Ok(Err(error)) => return not_a_peer(address, &error),
        Ok(Ok(body)) => body,
    };
    let served = if JoinRequest::is(&first) {
        return vetting::respond_to_join(shared, stream, address, first).await;
    } else if survey::Request::is(&first) {
        return survey::respond_as_member(shared, stream, first).await;
    } else if Request::is(&first) {
        call::serve(shared, stream, address, input, first).await
    } else {
        return serve_messages(shared, stream, address, input, first).await;
    };
    served.err().unwrap_or_else(|| String::from("served a single call, or handed to a client thread"))
}

/// Logs that the first frame of a connection is malformed, and returns the reason.
pub(super) fn not_a_peer(address: SocketAddr, error: &dyn Display) -> String {
    warn!(%address, %error, "a connection to the peer port does not speak the peer protocol");
    error.to_string()
}

/// Responds to a hello with the verdict of [`vetting`]. Fails if the peer is refused.
pub(super) async fn welcome(
    shared: &Shared,
    stream: &mut Socket,
    address: SocketAddr,
    hello: &Hello,
    verdict: Result<(), Refusal>,
    encode: impl FnOnce(&Welcome, &mut Vec<u8>),
) -> Result<(), String> {
    let welcome = match &verdict {
        Err(Refusal::Unknown(reason)) => Welcome::Refused(reason.clone()),
        Err(Refusal::MustStop(reason)) => Welcome::MustStop(reason.clone()),
        Ok(()) => Welcome::Accepted(context::hello(shared, hello.node)),
    };
    socket::send_frame(stream, |out| encode(&welcome, out)).await?;
    if let Err(reason) = verdict.map_err(Refusal::reason) {
        let certificate = stream.shown().map(tracing::field::display);
        warn!(%address, peer = %hello.name, id = %format_args!("{:x}", hello.node.0), certificate, %reason, "peer refused");
        return Err(reason);
    }
    shared.member_list.record_handshake(hello.node, hello.name.clone(), hello.client_urls.clone());
    shared.node_status.dialled();
    Ok(())
}

/// Passes an accepted call connection to a client thread. `input` is what was read after the handshake.
pub(super) fn hand_over(shared: &Shared, from: NodeId, stream: Socket, input: &[u8]) -> Result<(), String> {
    if !input.is_empty() {
        return Err(String::from("the peer sent data before the end of the handshake"));
    }
    shared.call_connections.hand_over(from, stream).map_err(String::from)
}

/// Serves an inbound connection for messages, which began with `hello`; returns why it ended.
async fn serve_messages(
    shared: &Shared,
    mut stream: Socket,
    address: SocketAddr,
    input: BytesMut,
    hello: Bytes,
) -> String {
    let hello = match Hello::decode(hello) {
        Ok(hello) => hello,
        Err(error) => return not_a_peer(address, &error),
    };
    let verdict = vetting::vet(shared, &hello).await;
    if let Err(reason) = welcome(shared, &mut stream, address, &hello, verdict, Welcome::encode).await {
        return reason;
    }
    let (mut reader, mut writer) = tokio::io::split(stream);
    let can_send = Notify::new();
    let ended = tokio::select! {
        ended = receive_messages(shared, (hello.node, &hello.name), &mut reader, input, Some(&can_send)) => ended,
        ended = send_on_inbound(shared, hello.node, &mut writer, &can_send) => Ended::from(ended),
    };
    close(ended, &mut writer).await
}

/// Receives messages from a peer until the connection closes, and returns why. Notifies `can_send` once the peer has
/// announced a supported release.
async fn receive_messages(
    shared: &Shared,
    (id, name): (NodeId, &str),
    reader: &mut ReadHalf<Socket>,
    mut input: BytesMut,
    can_send: Option<&Notify>,
) -> Ended {
    let mut decoder = Decoder::default();
    let mut version = shared.member_list.version();
    let (mut frame_deadline, connected_at) = (None, tokio::time::Instant::now());
    let link = shared.metrics.traffic.with(id);
    loop {
        if version != shared.member_list.version() {
            version = shared.member_list.version();
            if shared.member_list.was_removed(id) {
                return String::from("the peer was removed from the cluster").into();
            }
        }
        match frame::take(&mut input) {
            Ok(Some(body)) => match PeerMessage::decode(body) {
                Ok(PeerMessage::Forward { group, payload, .. }) if !is_command(group, &payload) => {
                    // In the log, such a command would stop every node.
                    warn!(peer = %name, "peer forwarded a malformed command");
                    return String::from("malformed command").into();
                }
                Ok(PeerMessage::Host(word)) => {
                    frame_deadline = None;
                    let handled = match decoder.take(word) {
                        Ok(None) => Ok(()),
                        Ok(Some(message)) => on_introduction(shared, id, name, message).await,
                        Err(reason) => Err(String::from(reason).into()),
                    };
                    if let Err(ended) = handled {
                        return ended;
                    }
                }
                Ok(_) if !decoder.has_starts() => {
                    warn!(peer = %name, "peer sent a message before the list of its starts");
                    return String::from("missing list of starts").into();
                }
                Ok(mut message) => {
                    frame_deadline = None;
                    if !support_window::may_receive(shared, id, name, &message) {
                        continue;
                    }
                    if let Some(can_send) = can_send.filter(|_| matches!(message, PeerMessage::Understands(_))) {
                        can_send.notify_one();
                    }
                    if let PeerMessage::Report(report) = &mut message {
                        // A node that accepts no connection serves no remote call, so it must get no replica.
                        let peers = shared.peers.borrow();
                        report.is_healthy &= peers.get(&id).is_some_and(|peer| peer.is_at_its_address(connected_at));
                    }
                    shared.inbox.push(Event::Peer(id, message));
                }
                Err(error) => {
                    warn!(peer = %name, %error, "peer sent a malformed message");
                    return error.to_string().into();
                }
            },
            Ok(None) => match read_rest(reader, &mut input, &mut frame_deadline).await {
                Ok(bytes) => link.received_bytes.add(bytes as u64),
                Err(error) => return error.into(),
            },
            Err(error) => {
                warn!(peer = %name, %error, "peer sent a malformed frame");
                return error.to_string().into();
            }
        }
    }
}

/// Handles a peer's introduction, before any later message from that peer is processed.
async fn on_introduction(shared: &Shared, id: NodeId, name: &str, message: HostMessage) -> Result<(), Ended> {
    match message {
        HostMessage::Starts(latest) => {
            let Some(start) = vetting::compare_starts(shared, id, latest).await? else { return Ok(()) };
            let reason = String::from(vetting::STALE_DATA);
            warn!(peer = %name, id = %format_args!("{:x}", id.0), %reason, "peer refused");
            Err(Ended { reason, unknown: Some(start) })
        }
        HostMessage::Outdated(start_id) => {
            vetting::stop_if_stale(shared, name, start_id).await;
            Err(String::from("the peer reports that this node's data is stale").into())
        }
    }
}

/// Whether a forwarded payload may enter the log of this group.
fn is_command(group: GroupId, payload: &Bytes) -> bool {
    let (authorized, command) = node::revision_oracle::split_authorized(payload);
    (authorized.is_none() || group != GroupId::META) && mvcc::Command::decode(command).is_ok()
}

//! State shared by the tasks of all peer connections, which all run on the node thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use base::{ClusterVersion, NodeId};
use parking_lot::Mutex;
use storage::starts::LatestStarts;
use storage::{KnownPeers, Starts};
use tokio::sync::mpsc;

use crate::metrics::Metrics;
use crate::peer::call::Incoming;
use crate::peer::hello::Hello;
use crate::peer::inbox::Inbox;
use crate::peer::outgoing::Outgoing;
use crate::peer::protection::Protection;
use crate::peer::remote::handover::{Distributor, NodeSide};
use crate::peer::support_window::Standings;
use crate::shared::certificates::Certificates;
use crate::shared::failure::Failure;
use crate::shared::member_list::{Member, MemberList};
use crate::shared::node_status::NodeStatus;
use crate::shared::topology::SharedTopology;

/// The properties of this node that it sends in the handshake and in its description.
#[derive(Clone)]
pub(crate) struct OwnData {
    /// The ID of the meta group's consensus protocol.
    pub(crate) protocol: u8,
    /// The random ID of the data directory.
    pub(crate) incarnation: u64,
    /// The partition layout, if there are several partitions.
    pub(crate) partitioning: Option<String>,
    pub(crate) client_protection: Protection,
    pub(crate) peer_protection: Protection,
}

/// The parts of the server that peer connections use.
pub(crate) struct Dependencies {
    /// The format of the data directory at the start.
    pub(crate) data_format: ClusterVersion,
    pub(crate) member_list: Arc<MemberList>,
    pub(crate) failure: Arc<Failure>,
    pub(crate) node_status: Arc<NodeStatus>,
    pub(crate) topology: Arc<SharedTopology>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) certificates: Arc<Certificates>,
    /// Passes other members' requests to the client thread that serves them.
    pub(crate) incoming_calls: mpsc::Sender<Incoming>,
    pub(crate) remote_calls: NodeSide,
}

/// What the data directory records about other members and about this member's earlier starts.
pub(crate) struct PeerRecords {
    pub(crate) known: KnownPeers,
    pub(crate) starts: Starts,
}

/// What the connection tasks share.
pub(crate) struct Shared {
    pub(crate) me: Arc<Member>,
    pub(crate) member_list: Arc<MemberList>,
    /// The incarnations of other members that are recorded on disk. Only blocking threads touch the file.
    pub(crate) noted: RefCell<BTreeMap<NodeId, u64>>,
    pub(crate) known: Arc<Mutex<KnownPeers>>,
    /// The recorded starts of this and other members. Only blocking threads touch the file.
    pub(crate) starts: Arc<Mutex<Starts>>,
    /// This member's latest starts, sent before any message or call on every connection.
    pub(crate) latest_starts: RefCell<LatestStarts>,
    pub(crate) own: OwnData,
    pub(crate) failure: Arc<Failure>,
    pub(crate) node_status: Arc<NodeStatus>,
    pub(crate) topology: Arc<SharedTopology>,
    pub(crate) inbox: Rc<Inbox>,
    pub(crate) peers: RefCell<BTreeMap<NodeId, Rc<Outgoing>>>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) certificates: Arc<Certificates>,
    /// Passes other members' requests to the client thread that serves them.
    pub(crate) incoming_calls: mpsc::Sender<Incoming>,
    pub(crate) call_connections: Distributor,
    pub(crate) accepted: Cell<usize>,
    /// Set while the other members are being queried about an unknown node.
    pub(crate) is_querying_members: Cell<bool>,
    /// The format of the data directory at the start.
    pub(crate) data_format: ClusterVersion,
    pub(crate) standings: RefCell<Standings>,
}

/// The handshake message for member `to`.
pub(crate) fn hello(shared: &Shared, to: NodeId) -> Hello {
    Hello {
        cluster: shared.member_list.cluster(),
        node: shared.me.id,
        to,
        protocol: shared.own.protocol,
        incarnation: shared.own.incarnation,
        name: shared.me.name.clone(),
        client_urls: shared.member_list.client_urls(shared.me.id),
        partitioning: shared.own.partitioning.clone(),
    }
}

//! The request path: from a decoded request to its result.
//!
//! Each type has one responsibility, and uses only types further down in this table. [`RequestPath`] wires them
//! together for one client thread. Everything specific to one request is passed in its [`Context`].
//!
//! The entry points with the largest futures are not `async fn`, but return a `BoxFuture`, so that their callers do not
//! compile and check them again (decision 0034).
//!
//! | type | responsibility |
//! |---|---|
//! | `Holder` | the remote calls of other members, served from the local replicas |
//! | [`Commits`] | transactions with commit records, and their settlement |
//! | [`Kv`] | transactions, which may read or write, and fenced operations |
//! | [`Leases`], [`Members`], [`Authenticator`], [`Inspector`] | leases, membership, tokens and users, load reports |
//! | [`Importer`] | the steps of an import into a standby |
//! | [`Enrolment`] | the admission of nodes that start with `--join` |
//! | [`TopologyEditor`] | an operator's changes of the topology, and the reports that they depend on |
//! | [`LimitEditor`] | an operator's changes of the limits for clients |
//! | [`Writer`] | a write, from validation to acknowledgement |
//! | [`Reader`] | a read, from validation to its result |
//! | `Throttle` | rate limits, and the turns of writes |
//! | [`Acks`] | confirmation of a write by all members |
//! | [`Authorizer`] | permission checks and the audit log |
//! | [`Partitioned`] | requests that take several steps in a partitioned cluster |
//! | [`Backups`] | the contents of a snapshot file |
//! | [`Inspection`] | hashes, samples and revision counts of the whole store |
//! | `Views` | views of all keys that are as recent as a request requires |
//! | [`Feeds`] | changes and history for watches of remote partitions |
//! | `LocalMember`, `ServerHost` | the member on which the reads, procedures, splits and calls of [`node`] run |
//! | [`BlockingReads`] | large reads and large responses, a few at a time |
//! | [`NodeClient`], [`Peers`] | typed calls to the local node; calls to other members |
//!
//! Several files limit requests: `admission` by the number in flight, `write_limits` by entry size and storage quota,
//! and `quota_check` by the quota of a prefix. `request_memory` and `delete_check` apply the memory limit.

mod accesses;
mod ack;
mod admission;
mod authenticator;
mod authorizer;
mod backups;
mod commits;
mod context;
mod delete_check;
mod enrolment;
mod feeds;
mod fence;
pub mod health;
pub(crate) mod history_id;
mod holder;
mod host;
mod import;
mod insight;
mod inspection;
mod kv;
mod lease_ids;
mod leases;
mod limit_editor;
mod members;
mod node_client;
mod other_member;
mod page_permit;
mod pair_encoder;
mod partitioned;
mod quota_check;
mod read;
mod read_limits;
mod replication;
mod request_memory;
mod response_permit;
mod split;
mod throttle;
mod topology;
mod views;
mod write;
mod write_limits;

pub use accesses::of_command as accesses_of;
pub use accesses::{AccessKind, KeyAccess};
pub use ack::{Acks, CATCH_UP};
pub use authenticator::Authenticator;
pub use authorizer::Authorizer;
pub use backups::{Backups, Contents, RemoteBackup, WithoutLeader};
pub use commits::Commits;
pub use context::{Context, parse_option};
pub use enrolment::Enrolment;
pub use feeds::Feeds;
pub use fence::Fences;
pub(crate) use holder::Holder;
pub(crate) use host::{LocalMember, ServerHost};
pub use import::Importer;
pub use insight::{Insight, Inspector, Size, Stored};
pub use inspection::Inspection;
pub use kv::Kv;
pub use leases::Leases;
pub use limit_editor::{LIST_LIMITS, LimitEditor};
pub use members::{ListedMember, Members};
pub use node_client::{NodeClient, OnLearner};
pub use other_member::{CLOCK, HEALTH, OtherMember, Peers};
pub use page_permit::PagePermit;
pub use pair_encoder::{EncodedFields, PairEncoder};
pub use partitioned::Partitioned;
pub use read::{Cursor, Reader, TxnRead, read_whole_txn};
pub use read_limits::{BlockingReads, ReadPermits};
pub use replication::{ReplicationEditor, replication_status};
pub use request_memory::{MEDIUM_BYTES_MIN, WAITING_REQUESTS_MAX, request_permit};
pub use response_permit::{ResponsePermit, UNIT_BYTES};
pub use topology::{Proposal, REPORT, Reports, TopologyEditor, fetch_report, own_report};
pub(crate) use views::Views;
pub use write::Writer;

use std::sync::Arc;

use crate::clock::random;
use crate::errors::{self, Error};
use crate::peer::remote::Connections;
use crate::shared::call_timing;
use crate::shared::fair_queue::FairQueue;
use crate::shared::mailbox::Mailbox;
use crate::shared::quota::Reserve;
use crate::state::MemberState;
use ack::AckLinks;
use admission::Admission;
use backups::PinnedViews;
use insight::LastStored;
use lease_ids::LeaseIds;
use throttle::Throttle;
use write_limits::WriteLimits;

/// The parts of the request path that exist once per member, and that all client threads share.
pub struct Shared {
    admission: Arc<Admission>,
    blocking: Arc<BlockingReads>,
    writes: FairQueue,
    lease_ids: Arc<LeaseIds>,
    last_stored: Arc<LastStored>,
    ack_links: Arc<AckLinks>,
    connections: Arc<Connections>,
    pinned_views: Arc<PinnedViews>,
}

impl Shared {
    /// Creates the parts of the request path that all client threads share.
    pub fn new(state: &MemberState, connections: &Arc<Connections>) -> Self {
        Self {
            admission: Arc::default(),
            blocking: Arc::new(BlockingReads::new(state)),
            writes: throttle::write_queue(Arc::clone(&state.member_list)),
            lease_ids: Arc::new(LeaseIds::new(random())),
            last_stored: Arc::default(),
            ack_links: Arc::default(),
            connections: Arc::clone(connections),
            pinned_views: Arc::default(),
        }
    }
}

/// The request path of one client thread. Each service takes the state, and the parts that it calls.
#[expect(missing_docs, reason = "each field is a handle, which its type describes")]
pub struct RequestPath {
    pub state: Arc<MemberState>,
    pub node: Arc<NodeClient>,
    pub authorizer: Arc<Authorizer>,
    pub authenticator: Arc<Authenticator>,
    pub blocking: Arc<BlockingReads>,
    pub reader: Arc<Reader>,
    pub writer: Arc<Writer>,
    pub kv: Arc<Kv>,
    pub commits: Arc<Commits>,
    pub leases: Arc<Leases>,
    pub members: Arc<Members>,
    pub importer: Arc<Importer>,
    pub enrolment: Arc<Enrolment>,
    pub topology_editor: Arc<TopologyEditor>,
    pub limit_editor: Arc<LimitEditor>,
    pub replication_editor: Arc<ReplicationEditor>,
    pub acks: Arc<Acks>,
    pub peers: Arc<Peers>,
    pub inspector: Arc<Inspector>,
    pub partitioned: Arc<Partitioned>,
    pub backups: Arc<Backups>,
    pub inspection: Arc<Inspection>,
    pub feeds: Arc<Feeds>,
    pub(crate) member: Arc<LocalMember>,
    pub holder: Arc<Holder>,
}

impl RequestPath {
    /// Creates the request path of the client thread that owns `mailbox`.
    pub fn new(member: &Arc<MemberState>, shared: &Shared, mailbox: &Arc<Mailbox>) -> Self {
        let (state, blocking, heat) = (|| member.clone(), || shared.blocking.clone(), member.hot_prefixes.for_thread());
        let node = Arc::new(NodeClient::new(member, shared, mailbox));
        let peers =
            Arc::new(Peers { connections: shared.connections.clone(), member_list: member.member_list.clone() });
        let local = Arc::new(LocalMember {
            state: state(),
            node: node.clone(),
            mailbox: mailbox.clone(),
            connections: shared.connections.clone(),
            blocking: blocking(),
            write_limits: WriteLimits { state: state(), reserve: Reserve::Member },
            pinned_views: shared.pinned_views.clone(),
        });
        let feeds = Arc::new(Feeds { state: state(), member: local.clone() });
        let views = Arc::new(Views { member: local.clone() });
        let inspection =
            Arc::new(Inspection { state: state(), member: local.clone(), views: views.clone(), blocking: blocking() });
        let backups = Arc::new(Backups { state: state(), member: local.clone() });
        let partitioned = Arc::new(Partitioned { member: local.clone() });
        let authorizer = Arc::new(Authorizer { state: state(), node: node.clone(), partitioned: partitioned.clone() });
        let links = shared.ack_links.clone();
        let acks = Arc::new(Acks { state: state(), links, views: views.clone(), peers: peers.clone() });
        let throttle =
            Arc::new(Throttle { state: state(), authorizer: authorizer.clone(), writes: shared.writes.clone() });
        let reader = Arc::new(Reader {
            state: state(),
            throttle: throttle.clone(),
            views,
            member: local.clone(),
            feeds: feeds.clone(),
            authorizer: authorizer.clone(),
            blocking: blocking(),
            heat: heat.clone(),
        });
        let writer = Arc::new(Writer {
            state: state(),
            throttle,
            reader: reader.clone(),
            write_limits: WriteLimits { state: state(), reserve: Reserve::StateMachine },
            node: node.clone(),
            authorizer: authorizer.clone(),
            acks: acks.clone(),
            partitioned: partitioned.clone(),
            heat,
        });
        let editor = Arc::new(TopologyEditor {
            state: state(),
            node: node.clone(),
            writer: writer.clone(),
            peers: peers.clone(),
        });
        let kv = Arc::new(Kv { state: state(), reader: reader.clone(), writer: writer.clone() });
        Self {
            commits: Arc::new(Commits {
                state: state(),
                node: node.clone(),
                authorizer: authorizer.clone(),
                writer: writer.clone(),
                kv: kv.clone(),
            }),
            kv,
            leases: Arc::new(Leases {
                state: state(),
                ids: shared.lease_ids.clone(),
                node: node.clone(),
                partitioned: partitioned.clone(),
                authorizer: authorizer.clone(),
                writer: writer.clone(),
                blocking: blocking(),
            }),
            enrolment: Arc::new(Enrolment { state: state(), editor: editor.clone(), writer: writer.clone() }),
            members: Arc::new(Members::new(&editor)),
            limit_editor: Arc::new(LimitEditor {
                state: state(),
                node: node.clone(),
                writer: writer.clone(),
                peers: peers.clone(),
            }),
            replication_editor: Arc::new(ReplicationEditor {
                state: state(),
                node: node.clone(),
                writer: writer.clone(),
                blocking: blocking(),
            }),
            importer: Arc::new(Importer { state: state(), node: node.clone(), writer: writer.clone() }),
            authenticator: Arc::new(Authenticator {
                state: state(),
                node: node.clone(),
                authorizer: authorizer.clone(),
                writer: writer.clone(),
            }),
            inspector: Arc::new(Inspector {
                state: state(),
                last_stored: shared.last_stored.clone(),
                inspection: inspection.clone(),
            }),
            holder: Arc::new(Holder { state: state(), member: local.clone() }),
            state: state(),
            blocking: blocking(),
            topology_editor: editor,
            node,
            authorizer,
            reader,
            writer,
            acks,
            peers,
            partitioned,
            backups,
            inspection,
            feeds,
            member: local,
        }
    }
}

/// Runs work that must not be cancelled halfway, even if the client disconnects or its deadline passes.
pub async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    // The task fails only when the node stops, and then its progress is unknown.
    tokio::spawn(call_timing::propagate(work)).await.unwrap_or_else(|_| Err(errors::stopped_while_deciding()))
}

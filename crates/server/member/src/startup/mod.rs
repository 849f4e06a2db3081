//! What the start of a member, the start of an edge and the offline tools share.

mod error;
pub mod sockets;

use base::{NodeId, ReplicaId};
use kernel::{Member, Membership};
use placement::{BadPartitioning, Partitioning, Topology};

use crate::shared::member_list::MemberList;

pub use error::StartError;

/// The number of client threads. If `configured` is 0, it is half the number of cores.
pub fn client_threads(configured: usize) -> usize {
    match configured {
        0 => (std::thread::available_parallelism().map_or(1, usize::from) / 2).clamp(1, 64),
        threads => threads.min(256),
    }
}

/// The settings of a single-threaded runtime with up to this many blocking threads.
pub fn runtime(name: &'static str, blocking_threads: usize) -> tokio::runtime::Builder {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().max_blocking_threads(blocking_threads).thread_name(format!("sinew-{name}-blocking"));
    runtime
}

/// Runs requests to other nodes before this one has its threads.
pub fn block_on<T>(requests: impl Future<Output = T>) -> Result<T, StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| StartError::Thread("bootstrap", error))?;
    let result = runtime.block_on(requests);
    // A name lookup that has timed out must not delay the start.
    runtime.shutdown_background();
    Ok(result)
}

/// Parses the partitioning from another member or from the data directory; `None` is the default.
pub fn parse_partitioning(agreement: Option<&str>) -> Result<Partitioning, String> {
    agreement
        .map_or(Ok(Partitioning::default()), |text| text.parse().map_err(|error: BadPartitioning| error.to_string()))
}

/// Whether the cluster has, or may by now have, other partitions than it was founded with.
pub fn has_grown(topology: &Topology) -> bool {
    topology.attempts > 0 || topology.growth.is_some()
}

/// The membership of a new group in which all these members vote.
pub fn initial_membership(member_list: &MemberList) -> Membership {
    membership_of(member_list.members().into_iter().map(|member| member.id))
}

/// The membership of a new group with these voters.
pub fn membership_of(voters: impl Iterator<Item = NodeId>) -> Membership {
    Membership::initial(&voters.map(|node| Member { replica: ReplicaId(node.0), node }).collect::<Vec<_>>())
}

//! Adds, removes and lists members through the API of etcd.

use api::etcdserverpb::cluster_client::ClusterClient;
use api::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};
use tonic::Status;
use tonic::transport::Channel;

use crate::support::client::Client;
use crate::support::cluster::{Cluster, set_flag};
use crate::support::scenario::eventually;

pub(crate) const NOT_ENOUGH: &str = "etcdserver: re-configuration failed due to not enough started members";

impl Client {
    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    pub(crate) async fn add(&self, url: &str, is_learner: bool) -> Result<MemberAddResponse, Status> {
        let request = MemberAddRequest { peer_urls: vec![url.to_owned()], is_learner };
        self.cluster().member_add(request).await.map(tonic::Response::into_inner)
    }

    pub(crate) async fn remove(&self, id: u64) -> Result<(), Status> {
        self.cluster().member_remove(MemberRemoveRequest { id }).await.map(drop)
    }

    pub(crate) async fn promote(&self, id: u64) -> Result<(), Status> {
        self.cluster().member_promote(MemberPromoteRequest { id }).await.map(drop)
    }

    pub(crate) async fn update(&self, id: u64, url: &str) -> Result<(), Status> {
        self.cluster().member_update(MemberUpdateRequest { id, peer_urls: vec![url.to_owned()] }).await.map(drop)
    }

    pub(crate) async fn id(&self) -> u64 {
        self.status().await.expect("a status").header.expect("a header").member_id
    }
}

/// Waits until a member's list of members is as wanted.
pub(crate) async fn listed(client: &Client, what: &str, is: impl Fn(&[Member]) -> bool) {
    eventually(what, || async {
        let list = client.members().await.map_err(|status| status.to_string())?.members;
        if is(&list) { Ok(()) } else { Err(format!("{list:?}")) }
    })
    .await;
}

pub(crate) fn votes(members: &[Member], id: u64) -> bool {
    members.iter().any(|member| member.id == id && !member.is_learner)
}

/// Empties a stopped node and points it at new ports, so that it can join as somebody new.
pub(crate) fn renew(cluster: &mut Cluster, at: usize, response: &MemberAddResponse) {
    let node = &mut cluster.nodes[at];
    let _ = std::fs::remove_dir_all(&node.data_dir);
    let new = response.member.as_ref().expect("the new member").id;
    let names = response.members.iter().flat_map(|member| {
        let name = if member.id == new { node.name.clone() } else { member.name.clone() };
        member.peer_urls.iter().map(move |url| format!("{name}={url}")).collect::<Vec<_>>()
    });
    let names = names.collect::<Vec<_>>().join(",");
    set_flag(&mut node.flags, "--initial-cluster", &names);
    set_flag(&mut node.flags, "--initial-cluster-state", "existing");
}

/// Waits until a member reports that it has no leader.
pub(crate) async fn wait_until_leaderless(cluster: &Cluster, at: usize) {
    eventually("the member knows no leader", || async {
        let status = cluster.client(at).status().await.map_err(|status| status.to_string())?;
        if status.leader == 0 { Ok(()) } else { Err(format!("{:x} leads", status.leader)) }
    })
    .await;
}

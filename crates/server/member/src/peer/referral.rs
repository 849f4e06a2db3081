//! Tells a peer which members this node knows, and with which data directories. See docs/formats/peer.md.
//!
//! A member that was down while another was added refuses it, and the members that could confirm it may all be gone by
//! then. So the new member learns the incarnation of the absent one from the others, and presents it later.
//!
//! Invariant: a referral counts only if it has the receiver's own incarnation. That proves that the receiver has not
//! lost its data, and that the sender is not left over from an earlier cluster with the same flags and so the same ID.

use std::rc::Rc;

use base::NodeId;
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;
use tracing::{debug, info};

use crate::peer::call::{self, Request};
use crate::peer::context::Shared;
use crate::peer::vetting;
use crate::shared::member_list::Member;

/// The single call that carries a referral, since the receiver may refuse the sender's handshake. Its response is
/// empty.
pub(super) const REFER: &str = "/sinew.v1.Members/Refer";

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Referral {
    #[prost(uint64, tag = "1")]
    sender: u64,
    #[prost(message, repeated, tag = "2")]
    members: Vec<KnownMember>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct KnownMember {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, repeated, tag = "3")]
    peer_urls: Vec<String>,
    #[prost(fixed64, optional, tag = "4")]
    incarnation: Option<u64>,
}

/// Sends a referral in the background to a member that has responded to a handshake.
pub(super) fn send(shared: &Rc<Shared>, to: NodeId, url: &str) {
    let noted = shared.noted.borrow();
    if !noted.contains_key(&to) {
        return;
    }
    let known = |Member { id, name, peer_urls, .. }| {
        let incarnation = noted.get(&id).copied();
        KnownMember { id: id.0, name, peer_urls, incarnation }
    };
    let members = shared.member_list.members().into_iter().map(known).collect();
    let message = Referral { sender: shared.me.id.0, members }.encode_to_vec().into();
    let request = Request { cluster: shared.member_list.cluster(), method: REFER.to_owned(), message };
    let (shared, url) = (Rc::clone(shared), url.to_owned());
    tokio::task::spawn_local(async move {
        // The next handshake sends another referral.
        if let Err(reason) = call::single::<()>(&shared.certificates, &url, &request).await {
            debug!(%url, %reason, "a peer did not accept the list of known members");
        }
    });
}

/// The response to [`REFER`].
pub(super) async fn receive(shared: &Shared, message: Bytes) -> Result<Bytes, Status> {
    let Referral { sender, members } =
        Referral::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let is_me = |member: &KnownMember| member.id == shared.me.id.0;
    if !members.iter().any(|member| is_me(member) && member.incarnation == Some(shared.own.incarnation)) {
        return Err(Status::failed_precondition("the sender knows this member with another data directory"));
    }
    if members.len() > placement::admin::NODES_MAX {
        return Err(Status::invalid_argument(format!("more than {} members", placement::admin::NODES_MAX)));
    }
    if vetting::is_unknown(shared, NodeId(sender)) {
        info!(id = %format_args!("{sender:x}"), "learned of a new member that knows this node");
        let unknown = members.iter().filter(|member| vetting::is_unknown(shared, NodeId(member.id))).cloned();
        let member =
            |KnownMember { id, name, peer_urls, .. }| Member { id: NodeId(id), name, peer_urls, promotes: false };
        shared.member_list.meet(unknown.map(member).collect());
    }
    for member in members.iter().filter(|member| !is_me(member) && shared.member_list.contains(NodeId(member.id))) {
        if let Some(incarnation) = member.incarnation {
            vetting::note_incarnation(shared, NodeId(member.id), incarnation).await.map_err(Status::internal)?;
        }
    }
    Ok(Bytes::new())
}

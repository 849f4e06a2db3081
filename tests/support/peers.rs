//! Frames and calls of the peer protocol (docs/formats/peer.md).

use crate::support::client::{put_request, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::scenario::eventually;

/// The method that opens a call connection.
pub(crate) const CONNECT: &[u8] = b"/sinew.v1.Members/Connect";

/// Writes with `sinew-ack: all`, for which the member calls every other.
pub(crate) async fn call_all_members(cluster: &Cluster, at: usize) {
    eventually("all members confirm", || async {
        let put = with_metadata("sinew-ack", "all", put_request("confirmed", "v"));
        cluster.client(at).kv().put(put).await.map(drop).map_err(|status| status.to_string())
    })
    .await;
}

pub(crate) fn frame(body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).expect("a short message").to_le_bytes();
    [&length, &crc32c::crc32c_append(crc32c::crc32c(&length), body).to_le_bytes(), body].concat()
}

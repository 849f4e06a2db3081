//! The handshake of a call connection ([`super::remote`]): the single call [`CONNECT`], which carries the hello and the
//! welcome of every peer connection, each after the latest starts of its sender. See docs/formats/peer.md.
//!
//! Invariant: no call is sent or served before both sides have checked the other's cluster, membership, incarnation and
//! starts. A member with stale data is only refused here; its connections for messages make it stop.

use std::net::SocketAddr;

use base::{DecodeError, NodeId, Reader};
use bytes::Bytes;
use storage::starts::LatestStarts;
use tls::Socket;

use crate::peer::call::{self, Request};
use crate::peer::context::{self, Shared};
use crate::peer::hello::{Hello, Welcome};
use crate::peer::remote::handover::Detached;
use crate::peer::{introduction, socket, support_window, transport, vetting};

/// The call after which a connection carries HTTP/2.
pub(super) const CONNECT: &str = "/sinew.v1.Members/Connect";

/// Opens a call connection to the member `to` at this URL.
pub(super) async fn dial(shared: &Shared, to: NodeId, url: &str) -> Result<Detached, String> {
    support_window::check_calls(shared, to)?;
    let message = encode(&shared.latest_starts.borrow(), |out| context::hello(shared, to).encode(out));
    let request = Request { cluster: shared.member_list.cluster(), method: CONNECT.to_owned(), message };
    let exchange = socket::exchange(&shared.certificates, url, |out| request.encode(out)).await;
    let (stream, body) = exchange.map_err(|error| format!("{url}: {error}"))?;
    let malformed = |error| format!("{url} does not speak the peer protocol: {error}");
    let (starts, welcome) = match call::decode_response(body).map_err(malformed)? {
        Ok(message) => decode(message, Welcome::decode).map_err(malformed)?,
        Err(status) => return Err(format!("{url} refused the connection: {}", status.message())),
    };
    transport::check_welcome(shared, to, url, welcome).await?;
    vetting::check_starts(shared, to, starts).await.map_err(|refusal| format!("{url}: {}", refusal.reason()))?;
    Ok(Detached::new(stream))
}

/// Responds to [`CONNECT`], and returns the member that is accepted.
pub(super) async fn accept(
    shared: &Shared,
    stream: &mut Socket,
    address: SocketAddr,
    message: Bytes,
) -> Result<NodeId, String> {
    let (starts, hello) = decode(message, Hello::decode).map_err(|error| transport::not_a_peer(address, &error))?;
    let verdict = match vetting::vet(shared, &hello).await {
        Ok(()) => vetting::check_starts(shared, hello.node, starts).await,
        refused => refused,
    };
    let verdict =
        verdict.and_then(|()| support_window::check_calls(shared, hello.node).map_err(vetting::Refusal::Unknown));
    let respond = |welcome: &Welcome, out: &mut Vec<u8>| {
        call::encode_response(&Ok(encode(&shared.latest_starts.borrow(), |out| welcome.encode(out))), out);
    };
    transport::welcome(shared, stream, address, &hello, verdict, respond).await?;
    Ok(hello.node)
}

/// Encodes the starts, and then a hello or a welcome.
pub(super) fn encode(starts: &LatestStarts, greeting: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut out = Vec::new();
    base::put!(&mut out, starts.last, starts.ids);
    greeting(&mut out);
    out.into()
}

pub(super) fn decode<T>(
    message: Bytes,
    greeting: fn(Bytes) -> Result<T, DecodeError>,
) -> Result<(LatestStarts, T), DecodeError> {
    let mut reader = Reader::new(message);
    let starts = LatestStarts { last: reader.read("number of the last start")?, ids: reader.read("start")? };
    if !introduction::is_valid(&starts) {
        return Err(reader.error("list of starts"));
    }
    Ok((starts, greeting(reader.take(reader.remaining(), "greeting")?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(last: u64, ids: Vec<u64>) -> Bytes {
        encode(&LatestStarts { last, ids }, |out| Welcome::Refused("no".into()).encode(out))
    }

    #[test]
    fn golden_bytes_and_no_prefix_is_accepted() {
        let golden = Bytes::from_static(b"\x03\x02\x07\xc8\x01\x02\x02no");
        assert_eq!(refusal(3, vec![7, 200]), golden);
        assert!((0..golden.len()).all(|length| decode(golden.slice(..length), Welcome::decode).is_err()));
        let expected = (LatestStarts { last: 3, ids: vec![7, 200] }, Welcome::Refused("no".into()));
        assert_eq!(decode(golden, Welcome::decode), Ok(expected));
    }

    #[test]
    fn malformed_lists_of_starts_are_rejected() {
        for (last, ids) in [(1, vec![]), (1, vec![7, 8]), (100, vec![7; 65]), (1, vec![1 << 60]), (1 << 52, vec![7])] {
            assert!(decode(refusal(last, ids), Welcome::decode).is_err(), "{last}");
        }
    }
}

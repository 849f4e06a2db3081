//! Fuzz tests for the frames and handshakes of peers.

use bytes::{Bytes, BytesMut};
use storage::starts::LatestStarts;

use crate::peer::call::{self, Request};
use crate::peer::hello::{Hello, Welcome};
use crate::peer::{call_handshake, frame, introduction};

fn hello() -> Hello {
    Hello {
        cluster: base::ClusterId(1),
        node: base::NodeId(2),
        to: base::NodeId(3),
        protocol: 1,
        incarnation: 4,
        name: "one".to_owned(),
        client_urls: vec!["http://127.0.0.1:2379".to_owned()],
        partitioning: Some(String::from("4 1 a/=keys")),
    }
}

#[test]
fn a_stream_of_frames_is_read_or_refused() {
    let mut stream = Vec::new();
    for body in [&b""[..], b"a body", &[7; 300]] {
        frame::put(&mut stream, |out| out.extend_from_slice(body));
    }
    // A frame's announced length is trusted, up to the frame limit, before its body arrives.
    let fuzz = fuzz::Fuzz::new("frames", env!("CARGO_MANIFEST_DIR")).seed(stream);
    fuzz.allocating(2 * base::limits::PEER_FRAME_BYTES_MAX as u64).run(|input| {
        let mut buffer = BytesMut::from(input);
        let mut taken = 0;
        while let Ok(Some(body)) = frame::take(&mut buffer) {
            taken += body.len() + frame::HEADER_BYTES;
        }
        assert!(taken <= input.len(), "{taken} bytes out of {}", input.len());
    });
}

#[test]
fn a_greeting_is_read_or_refused() {
    let (mut plain, mut accepted, mut refused) = (Vec::new(), Vec::new(), Vec::new());
    hello().encode(&mut plain);
    Welcome::Accepted(hello()).encode(&mut accepted);
    Welcome::Refused("go away".to_owned()).encode(&mut refused);
    let fuzz = fuzz::Fuzz::new("greetings", env!("CARGO_MANIFEST_DIR")).seed(plain).seed(accepted).seed(refused);
    fuzz.run(|input| {
        drop(Hello::decode(Bytes::copy_from_slice(input)));
        drop(Welcome::decode(Bytes::copy_from_slice(input)));
    });
}

#[test]
fn the_handshake_of_a_call_connection_is_read_or_refused() {
    let starts = LatestStarts { last: 300, ids: vec![(1 << 60) - 1, 7] };
    let request = call_handshake::encode(&starts, |out| hello().encode(out));
    let response = call_handshake::encode(&starts, |out| Welcome::Accepted(hello()).encode(out));
    fuzz::Fuzz::new("call_handshakes", env!("CARGO_MANIFEST_DIR")).seed(request).seed(response).run(|input| {
        drop(call_handshake::decode(Bytes::copy_from_slice(input), Welcome::decode));
        if let Ok((latest, _)) = call_handshake::decode(Bytes::copy_from_slice(input), Hello::decode) {
            // The receiver records the newest start, and may later send it in a word.
            let newest = latest.newest().expect("a start");
            assert!(latest.follow(newest));
            introduction::frames(&introduction::HostMessage::Outdated(newest.id));
        }
    });
}

#[test]
fn a_single_call_and_its_response_are_read_or_refused() {
    let (mut request, mut served, mut failed) = (Vec::new(), Vec::new(), Vec::new());
    Request { cluster: base::ClusterId(1), method: "/a/B".into(), message: "m".into() }.encode(&mut request);
    call::encode_response(&Ok("\x08\x07".into()), &mut served);
    call::encode_response(&Err(tonic::Status::not_found("no")), &mut failed);
    fuzz::Fuzz::new("single_calls", env!("CARGO_MANIFEST_DIR")).seed(request).seed(served).seed(failed).run(|input| {
        drop(Request::decode(Bytes::copy_from_slice(input)));
        drop(call::decode_message::<api::sinew::v1::ClockResponse>(Bytes::copy_from_slice(input)));
    });
}

//! Fuzz tests for the frames and handshakes of peers.

use bytes::{Bytes, BytesMut};

use crate::peer::frame;
use crate::peer::hello::{Hello, Welcome};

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

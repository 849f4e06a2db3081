//! Fuzz tests for network input: client requests in protobuf and JSON, and certificates.

use api::etcdserverpb as pb;
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use member::convert;
use mvcc::{Command, Limits, Op};
use prost::Message;

use crate::client_port::gzip;
use crate::client_port::unary::PREFIX_BYTES;
use crate::gateway::requests::Requests;
use crate::gateway::routes::Routes;
use crate::gateway::{decode, encode};

fn txn(depth: usize) -> pb::TxnRequest {
    use pb::request_op::Request;
    let range = pb::RangeRequest { key: "a".into(), range_end: "z".into(), limit: 5, ..Default::default() };
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), prev_kv: true, ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
    let mut success = vec![Request::RequestRange(range), Request::RequestPut(put), Request::RequestDeleteRange(delete)];
    if depth > 0 {
        success.push(Request::RequestTxn(txn(depth - 1)));
    }
    let compare =
        pb::Compare { key: "k".into(), target_union: Some(pb::compare::TargetUnion::Version(1)), ..Default::default() };
    let ops = |requests: Vec<Request>| requests.into_iter().map(|r| pb::RequestOp { request: Some(r) }).collect();
    pb::TxnRequest { compare: vec![compare], success: ops(success), failure: vec![pb::RequestOp { request: None }] }
}

#[test]
fn a_clients_request_is_translated_or_refused() {
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), lease: 7, ..Default::default() };
    let range = pb::RangeRequest { key: "k".into(), range_end: vec![0].into(), ..Default::default() };
    let fuzz = fuzz::Fuzz::new("requests", env!("CARGO_MANIFEST_DIR"))
        .seed(put.encode_to_vec())
        .seed(range.encode_to_vec())
        .seed(txn(0).encode_to_vec())
        .seed(txn(3).encode_to_vec());
    // A two-byte field can decode to an operation of hundreds of bytes. A request is bounded by its size, 1.5 MiB, and
    // by its number of operations.
    fuzz.allocating(16 << 20).run(|input| {
        let bytes = || Bytes::copy_from_slice(input);
        if let Ok(request) = pb::RangeRequest::decode(bytes()) {
            let _refused = convert::range_request(request).validate();
        }
        if let Ok(request) = pb::PutRequest::decode(bytes()) {
            assert_round_trips(&Command::Put(convert::put_request(request)));
        }
        if let Ok(request) = pb::DeleteRangeRequest::decode(bytes()) {
            assert_round_trips(&Command::DeleteRange(convert::delete_request(request)));
        }
        if let Ok(request) = pb::CompactionRequest::decode(bytes()) {
            assert_round_trips(&convert::compact_request(&request));
        }
        if let Ok(Ok(txn)) = pb::TxnRequest::decode(bytes()).map(convert::txn_request) {
            assert!(txn.is_read_only() || !txn.success.iter().chain(&txn.failure).all(|op| matches!(op, Op::Range(_))));
            assert_round_trips(&Command::Txn(txn));
        }
    });
}

/// Requests with the features of the JSON mapping, each for several methods, since unknown fields are ignored.
const JSON_SEEDS: [&str; 4] = [
    r#"{"key":"a2V5","value":"dmFs\ndWU=","lease":"7","prevKv":true,"range_end":"AA","sort_order":"DESCEND"}"#,
    r#"{"compare":[{"key":"aw==","target":"MOD","result":1,"mod_revision":2e1}],
        "success":[{"request_put":{"key":"aw=="}}],
        "failure":[{"requestTxn":{"success":[{"request_range":{"key":"-_8","sort_target":null}},{}]}}]}"#,
    r#"{"create_request":{"key":"aw==","filters":["NOPUT",1],"start_revision":-1}}
        {"cancel_request":{"watch_id":"0"}}"#,
    r#"{"job":{"name":"\u00e9\"\\","after":["a"]},"tasks":[{},{"key":"aw=="}],"other":[[{"a":[1.5,null,false]}]]}"#,
];

#[test]
fn a_json_request_is_converted_or_refused() {
    let routes = Routes::new();
    let paths = ["/v3/kv/put", "/v3/kv/range", "/v3/kv/txn", "/v3/watch", "/v3/sinew/jobs/submit"];
    let descriptors = paths.map(|path| &routes.find(path).expect("a route").request);
    let fuzz =
        JSON_SEEDS.iter().fold(fuzz::Fuzz::new("json", env!("CARGO_MANIFEST_DIR")), |fuzz, seed| fuzz.seed(*seed));
    let mut converted = 0;
    fuzz.slow(2).run(|input| {
        for descriptor in descriptors {
            let Ok(message) = decode::message(descriptor, input) else { continue };
            let mut json = Vec::new();
            encode::message(descriptor, &message.slice(PREFIX_BYTES..), &mut json).expect("a valid message");
            assert_eq!(decode::message(descriptor, &json), Ok(message), "the JSON form does not mean the same");
            converted += 1;
        }
    });
    assert!(converted > JSON_SEEDS.len() * paths.len(), "only {converted} inputs were valid");
}

#[test]
fn a_stream_of_json_requests_is_split_or_refused() {
    let descriptor = Routes::new().find("/v3/watch").expect("a route").request.clone();
    let fuzz = fuzz::Fuzz::new("json_streams", env!("CARGO_MANIFEST_DIR")).seed(JSON_SEEDS.join("\n"));
    fuzz.seed(JSON_SEEDS[2]).slow(4).run(|input| {
        let read = |piece_bytes| {
            let pieces: Vec<_> = input.chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
            let input = stream::iter(pieces).map(Ok).boxed();
            let mut requests = Requests::new(input, descriptor.clone(), <_>::default(), 1024);
            let next = || requests.next().now_or_never().expect("all input has arrived").ok().flatten();
            std::iter::from_fn(next).collect::<Vec<_>>()
        };
        assert_eq!(read(7), read(4096), "the requests depend on how the stream arrives");
    });
}

/// Mutations of small seeds do not reach the limits, so these inputs are built for them.
#[test]
fn the_memory_of_a_json_request_is_bounded() {
    let descriptor = Routes::new().find("/v3/kv/txn").expect("a route").request.clone();
    let list = |element: &str, count| format!(r#"{{"success":[{}{{}}]}}"#, element.repeat(count));
    let fuzz = fuzz::Fuzz::new("large_json", env!("CARGO_MANIFEST_DIR"))
        .seed(list(r#"{"request_put":{"lease":1}},"#, 33_000))
        .seed(list(r#"{"request_put":{"lease":1}},"#, 140_000))
        .seed(list("{},", 1_300_000))
        .seed("[".repeat(4_000_000));
    fuzz.allocating(48 << 20).slow(10_000).run(|input| drop(decode::message(&descriptor, input)));
}

#[test]
fn a_compressed_message_is_decompressed_or_refused() {
    const BYTES_MAX: usize = 10_000;
    let seed = |bytes: usize| gzip::packed(&vec![7; bytes])[PREFIX_BYTES..].to_vec();
    let fuzz = fuzz::Fuzz::new("gzip", env!("CARGO_MANIFEST_DIR")).seed(seed(100)).seed(seed(100 * BYTES_MAX));
    // Enough for gzip's window and tables.
    fuzz.allocating(256 << 10).run(|input| {
        if let Ok(message) = gzip::unpack(input, BYTES_MAX) {
            assert!(message.len() <= BYTES_MAX);
        }
    });
}

#[test]
fn a_certificate_is_read_or_refused_and_its_names_fit_a_line() {
    use tls::issue::{Authority, Subject};
    let authority = Authority::new("an authority", 1).expect("made");
    let hosts = vec!["*.one.example".to_owned(), "10.0.0.1".to_owned(), "::1".to_owned()];
    let issued = authority.issue(&Subject { common_name: "alice".to_owned(), hosts, days: 1 }).expect("made").der();
    let fuzz = fuzz::Fuzz::new("certificates", env!("CARGO_MANIFEST_DIR"));
    fuzz.seed(issued.to_vec()).seed(authority.own().der().to_vec()).run(|input| {
        if let Ok(facts) = tls::CertificateInfo::read(input) {
            assert!(!facts.to_string().contains(char::is_control), "{facts:?}");
        }
    });
}

/// Asserts that a valid command survives encoding and decoding.
fn assert_round_trips(command: &Command) {
    if command.validate(&Limits::default()).is_ok() {
        assert_eq!(Command::decode(command.encode()).as_ref(), Ok(command));
    }
}

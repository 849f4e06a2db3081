//! What an edge reports when its upstream connection fails during a call: `Unavailable` for a read, and an unknown
//! outcome for a write. The expectations are listed here, independently of `api::methods`.

use api::etcdserverpb as pb;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::downgrade_request::DowngradeAction;
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::watch_request::RequestUnion;
use api::sinew::v1;
use fake_server::Reply;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::support::client::{get_request, put_op};
use crate::support::edge::{Edge, Mode, Relay};
use crate::support::scenario::{TIMEOUT, run};

const READ: (Code, &str) = (Code::Unavailable, "sinew: the edge has lost the connection to its upstream");
const WRITE: (Code, &str) = (Code::Internal, "etcdserver: request timed out, possibly due to connection lost");

/// The methods that are safe to repeat with the request of [`plain_request`], by service.
const READS: [(&str, &[&str]); 17] = [
    ("KV", &["Range", "RangeStream", "Txn"]),
    ("Watch", &["Watch"]),
    ("Lease", &["LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"]),
    ("Cluster", &["MemberList"]),
    ("Maintenance", &["Alarm", "Status", "Hash", "HashKV", "Snapshot", "Downgrade"]),
    ("Auth", &["Authenticate", "AuthStatus", "UserGet", "UserList", "RoleGet", "RoleList"]),
    ("Election", &["Leader", "Observe"]),
    ("Commits", &["Ticket", "Settle"]),
    ("Events", &["List"]),
    ("Import", &["Status", "ExportUsers"]),
    ("Insight", &["Top", "Scrub"]),
    ("Jobs", &["Work", "Progress", "List", "Results", "Time"]),
    ("Limits", &["List"]),
    ("Nodes", &["List", "Availability", "Advise"]),
    ("Partitions", &["List", "Locate", "Transactions"]),
    ("Queues", &["Open", "Backlog", "GetTask", "ListTasks", "ListFailed", "ListSchedules"]),
    ("Replication", &["Status", "Readers"]),
];

/// A read of a key outside the edge's prefix, or else the method's default request.
fn plain_request(method: &str) -> Vec<u8> {
    let get = pb::RequestOp { request: Some(Operation::RequestRange(get_request("b"))) };
    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest { key: "b".into(), ..Default::default() });
    match method {
        "Range" | "RangeStream" => get_request("b").encode_to_vec(),
        "Txn" => pb::TxnRequest { success: vec![get], ..Default::default() }.encode_to_vec(),
        "Watch" => pb::WatchRequest { request_union: Some(create) }.encode_to_vec(),
        _ => Vec::new(),
    }
}

/// Starts an edge whose upstream begins a response on the `open` paths, and closes the connection on any other call.
async fn start(open: &'static [&str]) -> (Edge, Relay) {
    let upstream = fake_server::start(move |_, path| match path {
        "/grpc.health.v1.Health/Check" => Reply::Message(Vec::new()),
        _ if open.contains(&path) => Reply::Open(Vec::new()),
        _ => Reply::HangUp,
    });
    let relay = Relay::to(upstream.await).await;
    let mut edge = Edge::prepare(&relay.endpoint, &["--prefix=a/", "--upstream-timeout=60s"]);
    edge.restart();
    edge.wait_status("/livez", 200).await;
    (edge, relay)
}

/// Sends a request, and waits for the headers of its response.
async fn send(edge: &Edge, path: &str, message: &[u8]) -> http::Response<h2::RecvStream> {
    let socket = TcpStream::connect(edge.endpoint()).await.expect("a connection");
    let (mut sender, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
    tokio::spawn(connection);
    let request = http::Request::post(format!("http://localhost{path}")).header("content-type", "application/grpc");
    let (response, mut body) = sender.send_request(request.body(()).expect("a request"), false).expect("a stream");
    body.send_data(fake_server::frame(message), true).expect("an open stream");
    timeout(TIMEOUT, response).await.expect(path).expect(path)
}

/// Asserts the status with which a response ends.
async fn check(path: &str, response: http::Response<h2::RecvStream>, expected: (Code, &str)) {
    let (head, mut body) = response.into_parts();
    let mut metadata = head.headers;
    if !metadata.contains_key("grpc-status") {
        while timeout(TIMEOUT, body.data()).await.expect(path).transpose().expect(path).is_some() {}
        metadata = body.trailers().await.expect(path).expect("trailers");
    }
    let status = Status::from_header_map(&metadata).expect("a status");
    assert_eq!((status.code(), status.message()), expected, "{path}");
}

#[test]
fn a_lost_read_is_unavailable_and_a_lost_write_is_unknown() {
    run(async {
        let (edge, _relay) = start(&[]).await;
        let files = FileDescriptorSet::decode(api::FILE_DESCRIPTOR_SET).expect("valid descriptors").file;
        for (file, service) in files.iter().flat_map(|file| file.service.iter().map(move |it| (file, it))) {
            for method in service.method.iter().map(|method| method.name()) {
                let path = format!("/{}.{}/{method}", file.package(), service.name());
                let is_read = READS.iter().any(|(name, reads)| *name == service.name() && reads.contains(&method));
                let response = send(&edge, &path, &plain_request(method)).await;
                check(&path, response, if is_read { READ } else { WRITE }).await;
            }
        }
        let unknown = "/sinew.v1.Later/List";
        check(unknown, send(&edge, unknown, &[]).await, WRITE).await;
    });
}

#[test]
fn the_request_determines_whether_some_lost_calls_are_reads() {
    run(async {
        let (edge, _relay) = start(&[]).await;
        let txn = pb::TxnRequest { failure: vec![put_op("b", "1")], ..Default::default() };
        let alarm = pb::AlarmRequest { action: AlarmAction::Deactivate.into(), ..Default::default() };
        let downgrade = pb::DowngradeRequest { action: DowngradeAction::Enable.into(), ..Default::default() };
        let drain = v1::DrainNodeRequest { dry_run: true, ..Default::default() };
        let remove = v1::RemoveNodeRequest { dry_run: true, ..Default::default() };
        let configure = v1::ConfigureNodesRequest { dry_run: true, ..Default::default() };
        let leaders = v1::ConfigureLeadersRequest { settings: Some(configure.clone()), ..Default::default() };
        let recover = v1::RecoverPartitionRequest { dry_run: true, ..Default::default() };
        let grow = v1::GrowRequest { dry_run: true, ..Default::default() };
        for (path, message, expected) in [
            ("/etcdserverpb.KV/Txn", txn.encode_to_vec(), WRITE),
            ("/etcdserverpb.Maintenance/Alarm", alarm.encode_to_vec(), WRITE),
            ("/etcdserverpb.Maintenance/Downgrade", downgrade.encode_to_vec(), WRITE),
            ("/sinew.v1.Nodes/Drain", drain.encode_to_vec(), READ),
            ("/sinew.v1.Nodes/Remove", remove.encode_to_vec(), READ),
            ("/sinew.v1.Nodes/Configure", configure.encode_to_vec(), READ),
            ("/sinew.v1.Nodes/ConfigureLeaders", leaders.encode_to_vec(), READ),
            ("/sinew.v1.Nodes/RecoverPartition", recover.encode_to_vec(), READ),
            ("/sinew.v1.Nodes/Grow", grow.encode_to_vec(), READ),
        ] {
            check(path, send(&edge, path, &message).await, expected).await;
        }
    });
}

#[test]
fn a_call_that_is_lost_during_its_response_is_reported_in_the_same_way() {
    const PATHS: [&str; 3] = ["/v3electionpb.Election/Observe", "/sinew.v1.Jobs/Submit", "/sinew.v1.Nodes/List"];
    run(async {
        let (edge, relay) = start(&PATHS).await;
        let mut calls = Vec::new();
        for (path, expected) in PATHS.into_iter().zip([READ, WRITE, READ]) {
            calls.push((path, send(&edge, path, &[]).await, expected));
        }
        relay.set(Mode::Cut);
        for (path, response, expected) in calls {
            check(path, response, expected).await;
        }
    });
}

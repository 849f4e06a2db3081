//! Authorization of every API call for each kind of client: which are allowed, and which error the others receive.
//!
//! The calls come from the descriptors that the server publishes, and a call without a row here fails the test. With
//! `SINEW_TEST_BINARY=etcd` the same rows are checked against etcd, except for those in [`LAXER`].

use std::collections::BTreeSet;
use std::time::Duration;

use api::authpb::Permission;
use api::sinew::v1 as sinew;
use api::{etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};
use bytes::{Buf as _, BufMut as _};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;

use crate::support::auth::{Admin, sign_in};
use crate::support::certificates::Certificates;
use crate::support::cluster::Cluster;
use crate::support::environment::is_reference;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run_also_on_etcd};

/// Who calls, in the order of the letters in a row: without a token, with a wrong one, a user without a role, one who
/// may read k*, one who may write k*, and root.
const CALLERS: [&str; 6] = ["nobody", "forger", "newcomer", "reader", "writer", "root"];
/// Whose letter counts once more for a client with a certificate of that name and no token. It calls right after him.
const CERTIFIED: usize = 3;

/// A stream that says nothing for so long has let the caller in.
const SILENCE: Duration = Duration::from_secs(2);

/// Bytes as they are.
#[derive(Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut message = vec![0; input.remaining()];
        input.copy_to_slice(&mut message);
        Ok(Some(message))
    }
}

/// How the answer begins: y let in, n "who are you?", b a bad token, d denied, u no such call.
async fn call(channel: &Channel, path: &str, message: &[u8], token: Option<&str>) -> char {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.expect("a connection");
    let mut request = tonic::Request::new(tokio_stream::once(message.to_vec()));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().expect("text"));
    }
    let path = PathAndQuery::try_from(format!("/{path}")).expect("a path");
    let response = async {
        let mut responses = client.streaming(request, path, Raw).await?.into_inner();
        responses.message().await
    };
    let words = match tokio::time::timeout(SILENCE, response).await {
        Ok(Ok(Some(message))) => String::from_utf8_lossy(&message).into_owned(),
        Ok(Ok(None)) | Err(_) => String::new(),
        Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => return 'u',
        Ok(Err(status)) => status.message().to_owned(),
    };
    // A watch says it in its answer; and some calls of etcd 3.5 begin with another word.
    let says = |text: &str| {
        words.contains(&format!("etcdserver: {text}")) || (is_reference() && words.contains(&format!("auth: {text}")))
    };
    match () {
        () if says("user name is empty") => 'n',
        () if says("invalid auth token") => 'b',
        () if says("permission denied") => 'd',
        () => 'y',
    }
}

/// Call, message, and who is let in.
type Row = (&'static str, Vec<u8>, &'static str);

const READ: &str = "nbdydy";
const WRITE: &str = "nbddyy";
const BOTH: &str = "nbdddy";
const ROOT: &str = "nbdddy";
const USER: &str = "nbyyyy";
const OPEN: &str = "yyyyyy";

/// What etcd 3.5.1 does otherwise. It lets in more, as later releases do not; only the state of users is open to all
/// since then. The last two calls it does not have.
const LAXER: [(&str, &str); 61] = [
    ("etcdserverpb.KV/Compact", "ybyyyy"),
    ("etcdserverpb.Watch/Watch", "dddydy"),
    ("etcdserverpb.Lease/LeaseGrant", "ybyyyy"),
    ("etcdserverpb.Lease/LeaseKeepAlive", "yyyyyy"),
    ("etcdserverpb.Lease/LeaseTimeToLive", "yyyyyy"),
    ("etcdserverpb.Lease/LeaseLeases", "yyyyyy"),
    // It says nothing to those who may not see the leader.
    ("v3electionpb.Election/Observe", "yyyyyy"),
    ("etcdserverpb.Cluster/MemberAdd", "yyyyyy"),
    ("etcdserverpb.Cluster/MemberList", "yyyyyy"),
    ("etcdserverpb.Maintenance/Alarm", "ybyyyy"),
    ("etcdserverpb.Maintenance/Status", "yyyyyy"),
    ("etcdserverpb.Maintenance/MoveLeader", "yyyyyy"),
    ("etcdserverpb.Maintenance/Downgrade", "yyyyyy"),
    ("etcdserverpb.Auth/AuthStatus", "nbdddy"),
    ("etcdserverpb.KV/RangeStream", "uuuuuu"),
    ("sinew.v1.Commits/Commit", "uuuuuu"),
    ("sinew.v1.Commits/Settle", "uuuuuu"),
    ("sinew.v1.Commits/Ticket", "uuuuuu"),
    ("sinew.v1.Events/List", "uuuuuu"),
    ("sinew.v1.Import/Changes", "uuuuuu"),
    ("sinew.v1.Import/ExportUsers", "uuuuuu"),
    ("sinew.v1.Import/Finish", "uuuuuu"),
    ("sinew.v1.Import/Leases", "uuuuuu"),
    ("sinew.v1.Import/Status", "uuuuuu"),
    ("sinew.v1.Import/Users", "uuuuuu"),
    ("sinew.v1.Insight/Scrub", "uuuuuu"),
    ("sinew.v1.Insight/Top", "uuuuuu"),
    ("sinew.v1.Limits/Set", "uuuuuu"),
    ("sinew.v1.Limits/Remove", "uuuuuu"),
    ("sinew.v1.Limits/List", "uuuuuu"),
    ("sinew.v1.Replication/Status", "uuuuuu"),
    ("sinew.v1.Replication/Report", "uuuuuu"),
    ("sinew.v1.Replication/Forget", "uuuuuu"),
    ("sinew.v1.Replication/Fence", "uuuuuu"),
    ("sinew.v1.Replication/Readers", "uuuuuu"),
    ("sinew.v1.Nodes/Advise", "uuuuuu"),
    ("sinew.v1.Nodes/Availability", "uuuuuu"),
    ("sinew.v1.Nodes/Configure", "uuuuuu"),
    ("sinew.v1.Nodes/ConfigureLeaders", "uuuuuu"),
    ("sinew.v1.Nodes/Drain", "uuuuuu"),
    ("sinew.v1.Nodes/Grow", "uuuuuu"),
    ("sinew.v1.Nodes/List", "uuuuuu"),
    ("sinew.v1.Nodes/RecoverPartition", "uuuuuu"),
    ("sinew.v1.Nodes/Remove", "uuuuuu"),
    ("sinew.v1.Nodes/Token", "uuuuuu"),
    ("sinew.v1.Partitions/AddRule", "uuuuuu"),
    ("sinew.v1.Partitions/List", "uuuuuu"),
    ("sinew.v1.Partitions/Locate", "uuuuuu"),
    ("sinew.v1.Partitions/Resolve", "uuuuuu"),
    ("sinew.v1.Partitions/Transactions", "uuuuuu"),
    ("sinew.v1.Queues/Open", "uuuuuu"),
    ("sinew.v1.Queues/Backlog", "uuuuuu"),
    ("sinew.v1.Queues/GetTask", "uuuuuu"),
    ("sinew.v1.Queues/CancelTask", "uuuuuu"),
    ("sinew.v1.Queues/RetryTask", "uuuuuu"),
    ("sinew.v1.Queues/ChangeTasks", "uuuuuu"),
    ("sinew.v1.Queues/ListTasks", "uuuuuu"),
    ("sinew.v1.Queues/ListFailed", "uuuuuu"),
    ("sinew.v1.Queues/SetSchedule", "uuuuuu"),
    ("sinew.v1.Queues/RemoveSchedule", "uuuuuu"),
    ("sinew.v1.Queues/ListSchedules", "uuuuuu"),
];

/// The letters that must come, that of the certificate included.
fn expected(call: &str, row: &str) -> String {
    let theirs = LAXER.iter().find(|(name, _)| is_reference() && *name == call);
    let mut letters = theirs.map_or(row, |(_, letters)| letters).to_owned();
    letters.insert(CERTIFIED, char::from(letters.as_bytes()[CERTIFIED]));
    letters
}

fn row(call: &'static str, message: impl Message, expected: &'static str) -> Row {
    (call, message.encode_to_vec(), expected)
}

fn of_keys() -> Vec<Row> {
    let range = || pb::RangeRequest { key: "k".into(), ..Default::default() };
    let put = || pb::PutRequest { key: "k".into(), lease: 8, ..Default::default() };
    let op = |request| pb::RequestOp { request: Some(request) };
    let txn = pb::TxnRequest {
        failure: vec![op(pb::request_op::Request::RequestRange(range()))],
        success: vec![op(pb::request_op::Request::RequestPut(put()))],
        ..Default::default()
    };
    let record = || Some(sinew::CommitRecord { key: "k".into(), id: vec![0; 16].into(), ..Default::default() });
    let watch = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let watch = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(watch)) };
    vec![
        row("etcdserverpb.KV/Range", range(), READ),
        row("etcdserverpb.KV/RangeStream", range(), READ),
        row("etcdserverpb.KV/Put", put(), WRITE),
        row("etcdserverpb.KV/Txn", txn, BOTH),
        row("sinew.v1.Commits/Ticket", sinew::TicketRequest {}, USER),
        row("sinew.v1.Commits/Commit", sinew::CommitRequest { record: record(), txn: None }, WRITE),
        row("sinew.v1.Commits/Settle", sinew::SettleRequest { record: record() }, WRITE),
        row("etcdserverpb.KV/Compact", pb::CompactionRequest::default(), ROOT),
        row("etcdserverpb.Watch/Watch", watch, READ),
        row("etcdserverpb.Lease/LeaseGrant", pb::LeaseGrantRequest { id: 0, ttl: 60 }, USER),
        row("etcdserverpb.Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 8 }, WRITE),
        row("etcdserverpb.Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id: 8, keys: true }, READ),
        row("etcdserverpb.Lease/LeaseLeases", pb::LeaseLeasesRequest {}, READ),
        row("v3lockpb.Lock/Lock", lock::LockRequest { name: "k".into(), lease: 8 }, BOTH),
        row("v3lockpb.Lock/Unlock", lock::UnlockRequest { key: "k/8".into() }, WRITE),
        row("v3electionpb.Election/Campaign", campaign(), BOTH),
        row("v3electionpb.Election/Proclaim", election::ProclaimRequest { leader: leader(), value: "v".into() }, BOTH),
        row("v3electionpb.Election/Leader", election::LeaderRequest { name: "ke".into() }, READ),
        row("v3electionpb.Election/Observe", election::LeaderRequest { name: "ke".into() }, READ),
        row("v3electionpb.Election/Resign", election::ResignRequest { leader: leader() }, BOTH),
        row("etcdserverpb.Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 8 }, WRITE),
        row("etcdserverpb.KV/DeleteRange", pb::DeleteRangeRequest { key: "k".into(), ..Default::default() }, WRITE),
    ]
}

fn campaign() -> election::CampaignRequest {
    election::CampaignRequest { name: "ke".into(), lease: 8, value: "v".into() }
}

fn leader() -> Option<election::LeaderKey> {
    Some(election::LeaderKey { name: "ke".into(), key: "ke/8".into(), rev: 1, lease: 8 })
}

fn worker() -> sinew::WorkRequest {
    let hello = sinew::Hello { job: "none".to_owned(), held: Vec::new(), ..Default::default() };
    sinew::WorkRequest { is: Some(sinew::work_request::Is::Hello(hello)) }
}

/// It waits for a job that does not exist.
fn submission() -> sinew::SubmitRequest {
    let after = vec!["none".to_owned()];
    let job = Some(sinew::Definition { name: "a".to_owned(), after, ..Default::default() });
    sinew::SubmitRequest { job, tasks: Vec::new() }
}

fn change() -> sinew::ChangeRequest {
    let action = sinew::change_request::Action::Pause.into();
    sinew::ChangeRequest { job: "none".to_owned(), action, ..Default::default() }
}

fn of_members() -> Vec<Row> {
    let snapshot = pb::SnapshotRequest::default();
    vec![
        // Who is let in is told that no such member, or version, exists.
        row("etcdserverpb.Cluster/MemberAdd", pb::MemberAddRequest::default(), ROOT),
        row("etcdserverpb.Cluster/MemberRemove", pb::MemberRemoveRequest { id: 404 }, ROOT),
        row("etcdserverpb.Cluster/MemberUpdate", pb::MemberUpdateRequest { id: 404, peer_urls: Vec::new() }, ROOT),
        row("etcdserverpb.Cluster/MemberPromote", pb::MemberPromoteRequest { id: 404 }, ROOT),
        row("etcdserverpb.Cluster/MemberList", pb::MemberListRequest::default(), USER),
        row("etcdserverpb.Maintenance/Alarm", pb::AlarmRequest::default(), USER),
        row("etcdserverpb.Maintenance/Status", pb::StatusRequest::default(), USER),
        row("etcdserverpb.Maintenance/Defragment", pb::DefragmentRequest::default(), ROOT),
        row("etcdserverpb.Maintenance/Hash", pb::HashRequest::default(), ROOT),
        row("etcdserverpb.Maintenance/HashKV", pb::HashKvRequest::default(), ROOT),
        row("etcdserverpb.Maintenance/Snapshot", snapshot, ROOT),
        row("etcdserverpb.Maintenance/MoveLeader", pb::MoveLeaderRequest { target_id: 404 }, ROOT),
        row("sinew.v1.Events/List", sinew::ListEventsRequest::default(), USER),
        row("sinew.v1.Import/Changes", sinew::ImportChangesRequest::default(), ROOT),
        row("sinew.v1.Import/ExportUsers", sinew::ExportUsersRequest {}, ROOT),
        row("sinew.v1.Import/Finish", sinew::ImportFinishRequest::default(), ROOT),
        row("sinew.v1.Import/Leases", sinew::ImportLeasesRequest::default(), ROOT),
        row("sinew.v1.Import/Status", sinew::ImportStatusRequest::default(), USER),
        row("sinew.v1.Import/Users", sinew::ImportUsersRequest::default(), ROOT),
        row("sinew.v1.Insight/Scrub", sinew::ScrubRequest::default(), ROOT),
        row("sinew.v1.Insight/Top", sinew::TopRequest::default(), ROOT),
        row("sinew.v1.Limits/Set", sinew::SetLimitRequest::default(), ROOT),
        row("sinew.v1.Limits/Remove", sinew::RemoveLimitRequest::default(), ROOT),
        row("sinew.v1.Limits/List", sinew::ListLimitsRequest::default(), ROOT),
        row("sinew.v1.Replication/Status", sinew::ReplicationStatusRequest::default(), USER),
        row("sinew.v1.Replication/Report", sinew::ReportProgressRequest::default(), ROOT),
        row("sinew.v1.Replication/Forget", sinew::ForgetBackupRequest::default(), ROOT),
        row("sinew.v1.Replication/Fence", sinew::FenceRequest::default(), ROOT),
        row("sinew.v1.Replication/Readers", sinew::ReadersRequest { key: "k".into(), ..Default::default() }, READ),
        row("sinew.v1.Nodes/Advise", sinew::AdviseRequest {}, ROOT),
        row("sinew.v1.Nodes/Availability", sinew::AvailabilityRequest {}, USER),
        row("sinew.v1.Nodes/Configure", sinew::ConfigureNodesRequest::default(), ROOT),
        row("sinew.v1.Nodes/ConfigureLeaders", sinew::ConfigureLeadersRequest::default(), ROOT),
        row("sinew.v1.Nodes/Drain", sinew::DrainNodeRequest::default(), ROOT),
        row("sinew.v1.Nodes/Grow", sinew::GrowRequest::default(), ROOT),
        row("sinew.v1.Nodes/List", sinew::ListNodesRequest {}, ROOT),
        row("sinew.v1.Nodes/RecoverPartition", sinew::RecoverPartitionRequest::default(), ROOT),
        row("sinew.v1.Nodes/Remove", sinew::RemoveNodeRequest::default(), ROOT),
        row("sinew.v1.Nodes/Token", sinew::JoinTokenRequest::default(), ROOT),
        row("sinew.v1.Partitions/AddRule", sinew::AddRuleRequest { rule: "a/=2".to_owned() }, ROOT),
        row("sinew.v1.Partitions/List", sinew::ListPartitionsRequest::default(), ROOT),
        row("sinew.v1.Partitions/Locate", sinew::LocateRequest::default(), USER),
        row("sinew.v1.Partitions/Resolve", sinew::ResolveRequest { id: "1-1".to_owned() }, ROOT),
        row("sinew.v1.Partitions/Transactions", sinew::ListTransactionsRequest::default(), ROOT),
        // There is no such job, which only root may know.
        row("sinew.v1.Jobs/Work", worker(), ROOT),
        row("sinew.v1.Jobs/Submit", submission(), ROOT),
        row("sinew.v1.Jobs/Progress", sinew::ProgressRequest { job: "none".to_owned(), wait: false }, ROOT),
        row("sinew.v1.Jobs/List", sinew::ListRequest {}, ROOT),
        row("sinew.v1.Jobs/Time", sinew::TimeRequest {}, USER),
        row("sinew.v1.Jobs/Change", change(), ROOT),
        row("sinew.v1.Jobs/Results", sinew::ResultsRequest { job: "none".to_owned(), failed: false }, ROOT),
        row("etcdserverpb.Maintenance/Downgrade", pb::DowngradeRequest::default(), ROOT),
    ]
}

/// Only root has a permission for the lanes of this queue.
fn of_queues() -> Vec<Row> {
    let queue = || "mail".to_owned();
    vec![
        row("sinew.v1.Queues/Open", sinew::OpenQueueRequest { queue: queue(), ..Default::default() }, ROOT),
        row("sinew.v1.Queues/Backlog", sinew::BacklogRequest { queue: queue() }, ROOT),
        row("sinew.v1.Queues/GetTask", sinew::GetTaskRequest { queue: queue(), ..Default::default() }, ROOT),
        row("sinew.v1.Queues/CancelTask", sinew::CancelTaskRequest { queue: queue(), ..Default::default() }, ROOT),
        row("sinew.v1.Queues/RetryTask", sinew::RetryTaskRequest { queue: queue(), ..Default::default() }, ROOT),
        row(
            "sinew.v1.Queues/ChangeTasks",
            sinew::ChangeTasksRequest { queue: queue(), action: 1, ..Default::default() },
            ROOT,
        ),
        row("sinew.v1.Queues/ListTasks", sinew::ListTasksRequest { queue: queue(), ..Default::default() }, ROOT),
        row("sinew.v1.Queues/ListFailed", sinew::ListFailedRequest { queue: queue(), ..Default::default() }, ROOT),
        row("sinew.v1.Queues/SetSchedule", sinew::SetScheduleRequest { queue: queue(), ..Default::default() }, ROOT),
        row(
            "sinew.v1.Queues/RemoveSchedule",
            sinew::RemoveScheduleRequest { queue: queue(), ..Default::default() },
            ROOT,
        ),
        row("sinew.v1.Queues/ListSchedules", sinew::ListSchedulesRequest { queue: queue() }, ROOT),
    ]
}

fn of_users() -> Vec<Row> {
    let name = || "someone".to_owned();
    let perm = Some(Permission { key: "x".into(), ..Default::default() });
    let credentials = pb::AuthenticateRequest { name: "reader".to_owned(), password: "reader".to_owned() };
    let add = pb::AuthUserAddRequest { name: name(), password: "p".to_owned(), ..Default::default() };
    let password = pb::AuthUserChangePasswordRequest { name: name(), password: "q".to_owned(), ..Default::default() };
    let forbid = pb::AuthRoleRevokePermissionRequest { role: name(), key: "x".into(), ..Default::default() };
    vec![
        row("etcdserverpb.Auth/Authenticate", credentials, OPEN),
        row("etcdserverpb.Auth/AuthStatus", pb::AuthStatusRequest {}, OPEN),
        row("etcdserverpb.Auth/AuthEnable", pb::AuthEnableRequest {}, ROOT),
        row("etcdserverpb.Auth/UserAdd", add, ROOT),
        row("etcdserverpb.Auth/UserGet", pb::AuthUserGetRequest { name: name() }, ROOT),
        row("etcdserverpb.Auth/UserList", pb::AuthUserListRequest {}, ROOT),
        row("etcdserverpb.Auth/UserChangePassword", password, ROOT),
        row("etcdserverpb.Auth/RoleAdd", pb::AuthRoleAddRequest { name: name() }, ROOT),
        row("etcdserverpb.Auth/RoleGet", pb::AuthRoleGetRequest { role: name() }, ROOT),
        row("etcdserverpb.Auth/RoleList", pb::AuthRoleListRequest {}, ROOT),
        row("etcdserverpb.Auth/RoleGrantPermission", pb::AuthRoleGrantPermissionRequest { name: name(), perm }, ROOT),
        row("etcdserverpb.Auth/RoleRevokePermission", forbid, ROOT),
        row("etcdserverpb.Auth/UserGrantRole", pb::AuthUserGrantRoleRequest { user: name(), role: name() }, ROOT),
        row("etcdserverpb.Auth/UserRevokeRole", pb::AuthUserRevokeRoleRequest { name: name(), role: name() }, ROOT),
        row("etcdserverpb.Auth/RoleDelete", pb::AuthRoleDeleteRequest { role: name() }, ROOT),
        row("etcdserverpb.Auth/UserDelete", pb::AuthUserDeleteRequest { name: name() }, ROOT),
        // The last one: afterwards nobody is asked.
        row("etcdserverpb.Auth/AuthDisable", pb::AuthDisableRequest {}, ROOT),
    ]
}

/// The calls that the server shows to clients.
fn described() -> BTreeSet<String> {
    let files = prost_types::FileDescriptorSet::decode(api::FILE_DESCRIPTOR_SET).expect("descriptors");
    let services = files.file.iter().flat_map(|file| file.service.iter().map(move |service| (file, service)));
    services
        .flat_map(|(file, service)| {
            let name = format!("{}.{}", file.package(), service.name());
            service.method.iter().map(move |method| format!("{name}/{}", method.name()))
        })
        .collect()
}

/// Starts a cluster. Its first member serves clients with certificates at a port of their own, which is returned.
async fn start(certificates: &Certificates, size: usize, flags: &[&str]) -> (Cluster, String) {
    let mut cluster = Cluster::prepare(size, &[&["--bcrypt-cost=4"], flags].concat());
    let (node, secure) = (&mut cluster.nodes[0], format!("127.0.0.1:{}", free_port()));
    let listened = node.flags.iter().position(|flag| flag == "--listen-client-urls").expect("a flag") + 1;
    node.flags[listened] = format!("http://{},https://{secure}", node.endpoint());
    node.flags.push("--client-cert-auth".to_owned());
    node.flags.extend(certificates.flags(""));
    (0..size).for_each(|at| cluster.restart(at));
    cluster.wait_ready().await;
    (cluster, secure)
}

#[test]
fn every_call_admits_the_users_that_its_row_lists() {
    check_rows(1, &[]);
}

fn check_rows(size: usize, flags: &[&str]) {
    let rows: Vec<Row> = [of_keys(), of_members(), of_queues(), of_users()].into_iter().flatten().collect();
    assert_eq!(rows.iter().map(|row| row.0.to_owned()).collect::<BTreeSet<_>>(), described(), "each call has a row");
    run_also_on_etcd(async {
        let certificates = Certificates::new();
        certificates.issue(CALLERS[CERTIFIED], 1);
        let (cluster, secure) = start(&certificates, size, flags).await;
        let channel = cluster.client(0).channel();
        let mut admin = Admin::new(channel.clone());
        admin.add_user("newcomer", None).await;
        admin.add_user("reader", Some((api::authpb::permission::Type::Read, "k", "l"))).await;
        admin.add_user("writer", Some((api::authpb::permission::Type::Write, "k", "l"))).await;
        admin.enable().await;
        let mut callers = vec![(channel.clone(), None), (channel.clone(), Some("forged.token".to_owned()))];
        for name in &CALLERS[2..] {
            callers.push((channel.clone(), Some(sign_in(channel.clone(), name).await.expect("a token"))));
        }
        let root = callers.last().and_then(|(_, token)| token.clone());
        let certified = eventually("TLS", || certificates.client_as(CALLERS[CERTIFIED], &secure)).await;
        callers.insert(CERTIFIED + 1, (certified.channel(), None));
        let grant = pb::LeaseGrantRequest { id: 8, ttl: 600 }.encode_to_vec();
        assert_eq!(call(&channel, "etcdserverpb.Lease/LeaseGrant", &grant, root.as_deref()).await, 'y');
        let mut differences = Vec::new();
        for (path, message, row) in rows {
            let mut actual = String::new();
            for (channel, token) in &callers {
                actual.push(call(channel, path, &message, token.as_deref()).await);
            }
            let expected = expected(path, row);
            if actual != expected {
                differences.push(format!("{path}: expected {expected}, found {actual}"));
            }
        }
        assert!(
            differences.is_empty(),
            "for {CALLERS:?}, and a certificate after the {}:\n{}",
            CALLERS[CERTIFIED],
            differences.join("\n")
        );
    });
}

mod slow {
    use super::*;

    /// Every key is hashed on its own, so most requests need a partition that the serving member lacks.
    #[test]
    #[ignore = "slow"]
    fn permissions_are_the_same_on_a_member_that_lacks_partitions() {
        if !is_reference() {
            check_rows(3, &["--partitions=4", "--partition-rule==keys", "--replication-factor=1"]);
        }
    }
}

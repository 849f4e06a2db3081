//! Decodes the requests in etcd's log: its `InternalRaftRequest`, which is not part of its API, and v2 requests.
//!
//! Invariant: a request is harmless only if it is listed as such. One of a newer etcd is [`Logged::Unknown`].

use api::etcdserverpb as pb;
use bytes::Bytes;
use prost::{Message, Oneof};

/// The directory of the v2 store that holds the keys of clients.
const V2_KEYS: &[u8] = b"/1/";

/// The request in a log entry.
#[derive(Debug)]
pub(super) enum Logged {
    /// It changes nothing that is imported.
    Harmless,
    /// It writes a v2 key.
    V2Write,
    /// Its effect depends on the database.
    Request(Sender, Operation),
    Unknown,
}

impl Logged {
    pub(super) fn decode(data: Bytes) -> Self {
        if data.is_empty() {
            return Self::Harmless;
        }
        // As in etcd, whatever is not valid in the newer form is a v2 request.
        let Ok(Request { sender, operation }) = Request::decode(data.clone()) else {
            return V2Request::decode(data).map_or(Self::Unknown, |request| request.classify());
        };
        match operation {
            None => Self::Unknown,
            Some(Operation::V2(request)) => request.classify(),
            // A compaction only removes history, and after an import every lease starts with its full TTL.
            Some(
                Operation::Range(_)
                | Operation::Compaction(_)
                | Operation::LeaseCheckpoint(_)
                | Operation::Authenticate(_)
                | Operation::AuthStatus(_)
                | Operation::UserGet(_)
                | Operation::UserList(_)
                | Operation::RoleGet(_)
                | Operation::RoleList(_)
                | Operation::ClusterVersion(_)
                | Operation::MemberAttributes(_)
                | Operation::Downgrade(_),
            ) => Self::Harmless,
            Some(operation) => Self::Request(sender.unwrap_or_default(), operation),
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Request {
    #[prost(message, optional, tag = "100")]
    pub(crate) sender: Option<Sender>,
    #[prost(
        oneof = "Operation",
        tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 1000, 1011, 1012, 1013, 1100, 1101, 1102, 1103, 1104, 1105, 1106, 1107, 1200, 1201, 1202, 1203, 1204, 1300, 1301, 1302"
    )]
    pub(crate) operation: Option<Operation>,
}

/// The authenticated user, and the auth revision of its token.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Sender {
    #[prost(string, tag = "2")]
    pub(crate) user: String,
    #[prost(uint64, tag = "3")]
    pub(crate) auth_revision: u64,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Operation {
    #[prost(message, tag = "2")]
    V2(V2Request),
    #[prost(message, tag = "3")]
    Range(Ignored),
    #[prost(message, tag = "4")]
    Put(pb::PutRequest),
    #[prost(message, tag = "5")]
    DeleteRange(pb::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(pb::TxnRequest),
    #[prost(message, tag = "7")]
    Compaction(Ignored),
    #[prost(message, tag = "8")]
    LeaseGrant(pb::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    LeaseRevoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(pb::AlarmRequest),
    #[prost(message, tag = "11")]
    LeaseCheckpoint(Ignored),
    #[prost(message, tag = "1000")]
    AuthEnable(Ignored),
    #[prost(message, tag = "1011")]
    AuthDisable(Ignored),
    #[prost(message, tag = "1012")]
    Authenticate(Ignored),
    #[prost(message, tag = "1013")]
    AuthStatus(Ignored),
    #[prost(message, tag = "1100")]
    UserAdd(Named),
    #[prost(message, tag = "1101")]
    UserDelete(Named),
    #[prost(message, tag = "1102")]
    UserGet(Ignored),
    #[prost(message, tag = "1103")]
    UserChangePassword(Named),
    #[prost(message, tag = "1104")]
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1106")]
    UserList(Ignored),
    #[prost(message, tag = "1107")]
    RoleList(Ignored),
    #[prost(message, tag = "1200")]
    RoleAdd(Named),
    #[prost(message, tag = "1201")]
    RoleDelete(Named),
    #[prost(message, tag = "1202")]
    RoleGet(Ignored),
    #[prost(message, tag = "1203")]
    RoleGrantPermission(Named),
    #[prost(message, tag = "1204")]
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
    #[prost(message, tag = "1300")]
    ClusterVersion(Ignored),
    #[prost(message, tag = "1301")]
    MemberAttributes(Ignored),
    #[prost(message, tag = "1302")]
    Downgrade(Ignored),
}

/// A request whose fields do not matter.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Ignored {}

/// A request of which only the user or role matters. Passwords are not decoded.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Named {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
}

/// etcd 3.4 and 3.5 also use v2 requests for the attributes of members and for the cluster version.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct V2Request {
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) path: Bytes,
}

impl V2Request {
    fn classify(&self) -> Logged {
        match self.method.as_ref() {
            b"PUT" | b"POST" if self.path.starts_with(V2_KEYS) => Logged::V2Write,
            b"PUT" | b"POST" | b"DELETE" | b"QGET" | b"SYNC" => Logged::Harmless,
            _ => Logged::Unknown,
        }
    }
}

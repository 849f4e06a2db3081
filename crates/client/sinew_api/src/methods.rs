//! The table of gRPC methods, which authorization, metrics, the JSON gateway, the tools and edges all read.
//!
//! What `proto/` declares about a method is generated into `gen/methods.rs`. A row here adds the rest:
//!
//! | field | meaning |
//! |---|---|
//! | `access` | [`Access`] |
//! | `effect` | [`Effect`] |
//! | `json` (etcd's methods only) | [`Method::json_paths`] |
//! | `long` (optional) | [`Method::is_long_running`] |
//! | `read_if` (optional, unary methods only) | [`Method::read_if`] |
//!
//! Invariant: each method has exactly one row, or this crate does not compile.

use prost::Message;
use prost::bytes::Bytes;

use crate::etcdserverpb as pb;
use crate::etcdserverpb::alarm_request::AlarmAction;
use crate::etcdserverpb::downgrade_request::DowngradeAction;
use crate::sinew::v1;

/// The names and the kind of a method.
#[derive(Debug)]
pub struct Declaration {
    /// The gRPC path, such as `/etcdserverpb.KV/Put`.
    pub path: &'static str,
    /// The service with its package, such as `etcdserverpb.KV`.
    pub service: &'static str,
    /// The name within the service, such as `Put`.
    pub name: &'static str,
    /// Which sides stream.
    pub kind: Kind,
}

/// Which side of a call sends more than one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Neither.
    Unary,
    /// The client.
    ClientStream,
    /// The server.
    ServerStream,
    /// Both.
    BidiStream,
}

/// What a call requires before its request is decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Nothing: the call reveals no data, or is used to authenticate.
    Open,
    /// Any authenticated user.
    User,
    /// The root role.
    Root,
    /// Permissions that the request path derives from the request.
    Request,
}

impl Access {
    /// The requirement for a gRPC path. A path without one is refused while authentication is enabled.
    pub fn of(path: &str) -> Option<Self> {
        let is_standard = || path.starts_with("/grpc.health.v1.Health/") || path.starts_with("/grpc.reflection.");
        Method::find(path).map(Method::access).or_else(|| is_standard().then_some(Self::Open))
    }
}

/// What a call may change, which determines how its loss is reported (decision 0005).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// A client may repeat the call after any failure.
    Read,
    /// If no response arrives, the outcome is unknown.
    Write,
}

impl Effect {
    /// The effect of a method, if nothing is known about its request. An unknown method may write on a newer server.
    pub fn of(method: Option<Method>) -> Self {
        method.map_or(Self::Write, Method::effect)
    }
}

/// The request of a unary method.
pub trait UnaryRequest: Message {
    /// The gRPC path of the method.
    const PATH: &'static str;
    /// The response of the method.
    type Response: Message + Default;
}

macro_rules! methods {
    ($($name:ident => {
        access: $access:ident, effect: $effect:ident
        $(, json: $($json:literal)|+)? $(, long: $long:literal)? $(, read_if: $read_if:expr)?
    },)*) => {
        /// A gRPC method. As a `usize`, it is an index into [`Method::ALL`].
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[expect(missing_docs, reason = "`proto/` documents the methods")]
        pub enum Method { $($name),* }

        impl Method {
            /// All methods, in the order of the table.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The method with this gRPC path.
            pub fn find(path: &str) -> Option<Self> {
                // Unlike a loop, this compares with constants, whose lengths the compiler knows.
                $(if path == const { Self::$name.declaration().path } { return Some(Self::$name); })*
                None
            }

            /// The paths in the JSON gateway, without `/v3/`. The gateway derives those of Sinew's own services.
            pub const fn json_paths(self) -> &'static [&'static str] {
                match self { $(Self::$name => &[$($($json),+)?]),* }
            }

            /// Whether a unary call may block on other clients or scan all data, so that it is never logged as slow.
            pub const fn is_long_running(self) -> bool {
                match self { $($(Self::$name => $long,)?)* _ => false }
            }

            /// For a method that does not always write, a function that returns whether an encoded request only reads.
            pub fn read_if(self) -> Option<fn(Bytes) -> bool> {
                match self {
                    $($(Self::$name => Some(|message| Message::decode(message).is_ok_and($read_if)),)?)*
                    _ => None,
                }
            }

            const fn access(self) -> Access {
                match self { $(Self::$name => Access::$access),* }
            }

            const fn effect(self) -> Effect {
                match self { $(Self::$name => Effect::$effect),* }
            }
        }
    };
}

include!("gen/methods.rs");

// The most frequent calls come first, for `Method::find`. This is also the order in `/metrics`.
methods! {
    KvRange => { access: Request, effect: Read, json: "kv/range" },
    KvPut => { access: Request, effect: Write, json: "kv/put" },
    // An edge decodes every transaction, and treats one without writes as a read.
    KvTxn => { access: Request, effect: Write, json: "kv/txn" },
    KvDeleteRange => { access: Request, effect: Write, json: "kv/deleterange" },
    // This JSON path is Sinew's own.
    KvRangeStream => { access: Request, effect: Read, json: "kv/rangestream" },
    KvCompact => { access: Root, effect: Write, json: "kv/compaction", long: true },
    Watch => { access: Request, effect: Read, json: "watch" },
    LeaseGrant => { access: User, effect: Write, json: "lease/grant" },
    LeaseRevoke => { access: Request, effect: Write, json: "lease/revoke" | "kv/lease/revoke" },
    // Repeating a renewal is harmless.
    LeaseKeepAlive => { access: Request, effect: Read, json: "lease/keepalive" },
    LeaseTimeToLive => { access: Request, effect: Read, json: "lease/timetolive" | "kv/lease/timetolive" },
    LeaseLeases => { access: Request, effect: Read, json: "lease/leases" | "kv/lease/leases" },
    // Any user may list alarms; the request path allows only root to change them.
    MaintenanceAlarm => {
        access: User, effect: Write, json: "maintenance/alarm",
        read_if: |request: pb::AlarmRequest| request.action == AlarmAction::Get as i32
    },
    MaintenanceStatus => { access: User, effect: Read, json: "maintenance/status" },
    MaintenanceDefragment => { access: Root, effect: Write, json: "maintenance/defragment", long: true },
    MaintenanceHash => { access: Root, effect: Read, json: "maintenance/hash", long: true },
    MaintenanceHashKv => { access: Root, effect: Read, json: "maintenance/hashkv", long: true },
    MaintenanceSnapshot => { access: Root, effect: Read, json: "maintenance/snapshot" },
    MaintenanceMoveLeader => { access: Root, effect: Write, json: "maintenance/transfer-leadership", long: true },
    MaintenanceDowngrade => {
        access: Root, effect: Write, json: "maintenance/downgrade",
        read_if: |request: pb::DowngradeRequest| request.action == DowngradeAction::Validate as i32
    },
    ClusterMemberAdd => { access: Root, effect: Write, json: "cluster/member/add" },
    ClusterMemberRemove => { access: Root, effect: Write, json: "cluster/member/remove" },
    ClusterMemberUpdate => { access: Root, effect: Write, json: "cluster/member/update" },
    ClusterMemberList => { access: User, effect: Read, json: "cluster/member/list" },
    ClusterMemberPromote => { access: Root, effect: Write, json: "cluster/member/promote" },
    Lock => { access: Request, effect: Write, json: "lock/lock", long: true },
    LockUnlock => { access: Request, effect: Write, json: "lock/unlock" },
    ElectionCampaign => { access: Request, effect: Write, json: "election/campaign", long: true },
    ElectionProclaim => { access: Request, effect: Write, json: "election/proclaim" },
    ElectionLeader => { access: Request, effect: Read, json: "election/leader" },
    ElectionObserve => { access: Request, effect: Read, json: "election/observe" },
    ElectionResign => { access: Request, effect: Write, json: "election/resign" },
    AuthEnable => { access: Root, effect: Write, json: "auth/enable" },
    AuthDisable => { access: Root, effect: Write, json: "auth/disable" },
    AuthStatus => { access: Open, effect: Read, json: "auth/status" },
    Authenticate => { access: Open, effect: Read, json: "auth/authenticate" },
    AuthUserAdd => { access: Root, effect: Write, json: "auth/user/add" },
    // Users may read their own record and, with `AuthRoleGet`, their roles.
    AuthUserGet => { access: User, effect: Read, json: "auth/user/get" },
    AuthUserList => { access: Root, effect: Read, json: "auth/user/list" },
    AuthUserDelete => { access: Root, effect: Write, json: "auth/user/delete" },
    AuthUserChangePassword => { access: Root, effect: Write, json: "auth/user/changepw" },
    AuthUserGrantRole => { access: Root, effect: Write, json: "auth/user/grant" },
    AuthUserRevokeRole => { access: Root, effect: Write, json: "auth/user/revoke" },
    AuthRoleAdd => { access: Root, effect: Write, json: "auth/role/add" },
    AuthRoleGet => { access: User, effect: Read, json: "auth/role/get" },
    AuthRoleList => { access: Root, effect: Read, json: "auth/role/list" },
    AuthRoleDelete => { access: Root, effect: Write, json: "auth/role/delete" },
    AuthRoleGrantPermission => { access: Root, effect: Write, json: "auth/role/grant" },
    AuthRoleRevokePermission => { access: Root, effect: Write, json: "auth/role/revoke" },
    CommitsTicket => { access: User, effect: Read },
    CommitsCommit => { access: Request, effect: Write },
    // Repeating it is harmless.
    CommitsSettle => { access: Request, effect: Read },
    // The service omits the events about limits for other users than root.
    EventsList => { access: User, effect: Read },
    // `sinew status` shows every user whether the cluster is a standby.
    ImportStatus => { access: User, effect: Read },
    ImportChanges => { access: Root, effect: Write },
    ImportLeases => { access: Root, effect: Write },
    ImportUsers => { access: Root, effect: Write },
    ImportFinish => { access: Root, effect: Write },
    // It reveals password hashes, as a snapshot does.
    ImportExportUsers => { access: Root, effect: Read },
    // The response reveals keys and client addresses.
    InsightTop => { access: Root, effect: Read },
    InsightScrub => { access: Root, effect: Read, long: true },
    LimitsSet => { access: Root, effect: Write },
    LimitsRemove => { access: Root, effect: Write },
    LimitsList => { access: Root, effect: Read },
    // `sinew status` shows it to every user, and so does `/metrics`.
    ReplicationStatus => { access: User, effect: Read },
    ReplicationReport => { access: Root, effect: Write },
    ReplicationForget => { access: Root, effect: Write },
    ReplicationFence => { access: Root, effect: Write },
    ReplicationReaders => { access: Request, effect: Read },
    // The response reveals key counts.
    PartitionsList => { access: Root, effect: Read },
    PartitionsLocate => { access: User, effect: Read },
    PartitionsAddRule => { access: Root, effect: Write },
    // The response reveals other users' transactions.
    PartitionsTransactions => { access: Root, effect: Read },
    PartitionsResolve => { access: Root, effect: Write },
    NodesList => { access: Root, effect: Read },
    // `sinew status` needs it, and is open to every user.
    NodesAvailability => { access: User, effect: Read },
    NodesToken => { access: Root, effect: Write },
    NodesDrain => { access: Root, effect: Write, read_if: |request: v1::DrainNodeRequest| request.dry_run },
    NodesRemove => { access: Root, effect: Write, read_if: |request: v1::RemoveNodeRequest| request.dry_run },
    NodesConfigure => { access: Root, effect: Write, read_if: |request: v1::ConfigureNodesRequest| request.dry_run },
    NodesConfigureLeaders => {
        access: Root, effect: Write,
        read_if: |request: v1::ConfigureLeadersRequest| request.settings.is_some_and(|settings| settings.dry_run)
    },
    NodesRecoverPartition => {
        access: Root, effect: Write,
        read_if: |request: v1::RecoverPartitionRequest| request.dry_run
    },
    NodesGrow => { access: Root, effect: Write, read_if: |request: v1::GrowRequest| request.dry_run },
    // The response may name a prefix of keys.
    NodesAdvise => { access: Root, effect: Read },
    JobsSubmit => { access: Request, effect: Write },
    // A worker reconnects after any failure, and a result is accepted only once.
    JobsWork => { access: Request, effect: Read },
    JobsProgress => { access: Request, effect: Read, long: true },
    JobsList => { access: Request, effect: Read },
    JobsChange => { access: Request, effect: Write },
    JobsResults => { access: Request, effect: Read },
    JobsTime => { access: User, effect: Read },
    // Repeating it is harmless.
    QueuesOpen => { access: Request, effect: Read },
    QueuesBacklog => { access: Request, effect: Read },
    QueuesGetTask => { access: Request, effect: Read, long: true },
    QueuesCancelTask => { access: Request, effect: Write },
    QueuesRetryTask => { access: Request, effect: Write },
    QueuesChangeTasks => { access: Request, effect: Write },
    QueuesListTasks => { access: Request, effect: Read },
    QueuesListFailed => { access: Request, effect: Read },
    QueuesSetSchedule => { access: Request, effect: Write },
    QueuesRemoveSchedule => { access: Request, effect: Write },
    QueuesListSchedules => { access: Request, effect: Read },
    HealthCheck => { access: Open, effect: Read },
    HealthWatch => { access: Open, effect: Read },
}

#[cfg(test)]
mod tests {
    use std::any::type_name;
    use std::collections::BTreeMap;

    use prost_types::{FileDescriptorSet, MethodDescriptorProto};

    use super::*;

    /// The methods of the committed descriptors, by path.
    fn declared() -> BTreeMap<String, MethodDescriptorProto> {
        let mut methods = BTreeMap::new();
        for file in FileDescriptorSet::decode(crate::FILE_DESCRIPTOR_SET).expect("valid descriptors").file {
            for service in &file.service {
                let path = |name: &str| format!("/{}.{}/{name}", file.package(), service.name());
                methods.extend(service.method.iter().map(|method| (path(method.name()), method.clone())));
            }
        }
        methods
    }

    /// Whether `proto/` declares a unary method with this path and these types.
    fn is_declared<Request, Response>(path: &str) -> bool {
        // The generator changes the case of acronyms, as in `HashKvRequest`.
        let is_same =
            |rust: &str, proto: &str| rust.replace("::", ".").eq_ignore_ascii_case(&format!("sinew_api{proto}"));
        declared().get(path).is_some_and(|method| {
            is_same(type_name::<Request>(), method.input_type())
                && is_same(type_name::<Response>(), method.output_type())
                && !method.client_streaming()
                && !method.server_streaming()
        })
    }

    #[test]
    fn every_method_matches_its_declaration() {
        fn check<M: UnaryRequest>() {
            assert!(is_declared::<M, M::Response>(M::PATH), "{}", M::PATH);
        }
        for (path, expected) in declared() {
            let method = Method::find(&path).expect(&path);
            let Declaration { service, name, kind, .. } = *method.declaration();
            assert_eq!(format!("/{service}/{name}"), path);
            assert_eq!(matches!(kind, Kind::ClientStream | Kind::BidiStream), expected.client_streaming(), "{path}");
            assert_eq!(matches!(kind, Kind::ServerStream | Kind::BidiStream), expected.server_streaming(), "{path}");
            assert!(kind == Kind::Unary || !method.is_long_running() && method.read_if().is_none(), "{path}");
        }
        // A request that a streaming method shares, an acronym, and a shared response.
        check::<pb::RangeRequest>();
        check::<pb::HashKvRequest>();
        check::<v1::AvailabilityRequest>();
    }

    #[test]
    fn wrong_paths_types_and_streaming_methods_are_detected() {
        assert!(!is_declared::<pb::PutRequest, pb::PutResponse>("/etcdserverpb.Kv/Put"));
        assert!(!is_declared::<pb::TxnRequest, pb::PutResponse>("/etcdserverpb.KV/Put"));
        assert!(!is_declared::<pb::PutRequest, pb::TxnResponse>("/etcdserverpb.KV/Put"));
        assert!(!is_declared::<pb::RangeRequest, pb::RangeStreamResponse>("/etcdserverpb.KV/RangeStream"));
    }

    #[test]
    fn every_call_has_a_rule_and_every_rule_a_call() {
        let open: Vec<_> =
            declared().into_keys().filter(|path| Access::of(path).expect(path) == Access::Open).collect();
        assert_eq!(open, ["/etcdserverpb.Auth/AuthStatus", "/etcdserverpb.Auth/Authenticate"]);
        // The two methods of the health service have their own descriptors.
        assert_eq!(Method::ALL.len(), declared().len() + 2);
        assert_eq!(Access::of("/etcdserverpb.KV/New"), None);
        for path in ["/grpc.health.v1.Health/Check", "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"] {
            assert_eq!(Access::of(path), Some(Access::Open), "{path}");
        }
    }

    #[test]
    fn repeatable_methods_exist_and_all_others_count_as_writes() {
        for path in ["/etcdserverpb.KV/Range", "/etcdserverpb.Lease/LeaseKeepAlive", "/sinew.v1.Nodes/List"] {
            assert_eq!(Effect::of(Method::find(path)), Effect::Read, "{path}");
        }
        for path in ["/etcdserverpb.KV/Txn", "/etcdserverpb.Lease/LeaseGrant", "/sinew.v1.Later/Method"] {
            assert_eq!(Effect::of(Method::find(path)), Effect::Write, "{path}");
        }
    }

    #[test]
    fn a_request_that_is_not_understood_is_not_a_read() {
        let is_read = Method::MaintenanceAlarm.read_if().expect("it depends on the action");
        let request = |action| pb::AlarmRequest { action, ..Default::default() }.encode_to_vec().into();
        assert_eq!([0, 1, 2, 3].map(request).map(is_read), [true, false, false, false]);
        assert!(!is_read(Bytes::from_static(&[0xff])));
    }
}

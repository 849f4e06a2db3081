//! The HTTP paths of the gRPC methods.
//!
//! etcd's paths follow no rule, so they are listed. The paths of Sinew's own services are derived from the descriptors:
//! `sinew.v1.Jobs/Submit` is `/v3/sinew/jobs/submit`.
//!
//! Invariant: every method has a path; a test checks this.

use std::collections::HashMap;
use std::sync::Arc;

use http::Uri;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

/// Clients that were written for etcd 3.2 and 3.3 use the last two.
const PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];
const OWN_PACKAGE: &str = "sinew.v1";

/// The paths of etcd's methods, without their prefix.
const ETCD_PATHS: &[(&str, &[&str])] = &[
    ("etcdserverpb.KV.Range", &["kv/range"]),
    // This path is Sinew's own.
    ("etcdserverpb.KV.RangeStream", &["kv/rangestream"]),
    ("etcdserverpb.KV.Put", &["kv/put"]),
    ("etcdserverpb.KV.DeleteRange", &["kv/deleterange"]),
    ("etcdserverpb.KV.Txn", &["kv/txn"]),
    ("etcdserverpb.KV.Compact", &["kv/compaction"]),
    ("etcdserverpb.Watch.Watch", &["watch"]),
    ("etcdserverpb.Lease.LeaseGrant", &["lease/grant"]),
    ("etcdserverpb.Lease.LeaseRevoke", &["lease/revoke", "kv/lease/revoke"]),
    ("etcdserverpb.Lease.LeaseKeepAlive", &["lease/keepalive"]),
    ("etcdserverpb.Lease.LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"]),
    ("etcdserverpb.Lease.LeaseLeases", &["lease/leases", "kv/lease/leases"]),
    ("etcdserverpb.Cluster.MemberAdd", &["cluster/member/add"]),
    ("etcdserverpb.Cluster.MemberRemove", &["cluster/member/remove"]),
    ("etcdserverpb.Cluster.MemberUpdate", &["cluster/member/update"]),
    ("etcdserverpb.Cluster.MemberList", &["cluster/member/list"]),
    ("etcdserverpb.Cluster.MemberPromote", &["cluster/member/promote"]),
    ("etcdserverpb.Maintenance.Alarm", &["maintenance/alarm"]),
    ("etcdserverpb.Maintenance.Status", &["maintenance/status"]),
    ("etcdserverpb.Maintenance.Defragment", &["maintenance/defragment"]),
    ("etcdserverpb.Maintenance.Hash", &["maintenance/hash"]),
    ("etcdserverpb.Maintenance.HashKV", &["maintenance/hashkv"]),
    ("etcdserverpb.Maintenance.Snapshot", &["maintenance/snapshot"]),
    ("etcdserverpb.Maintenance.MoveLeader", &["maintenance/transfer-leadership"]),
    ("etcdserverpb.Maintenance.Downgrade", &["maintenance/downgrade"]),
    ("etcdserverpb.Auth.AuthEnable", &["auth/enable"]),
    ("etcdserverpb.Auth.AuthDisable", &["auth/disable"]),
    ("etcdserverpb.Auth.AuthStatus", &["auth/status"]),
    ("etcdserverpb.Auth.Authenticate", &["auth/authenticate"]),
    ("etcdserverpb.Auth.UserAdd", &["auth/user/add"]),
    ("etcdserverpb.Auth.UserGet", &["auth/user/get"]),
    ("etcdserverpb.Auth.UserList", &["auth/user/list"]),
    ("etcdserverpb.Auth.UserDelete", &["auth/user/delete"]),
    ("etcdserverpb.Auth.UserChangePassword", &["auth/user/changepw"]),
    ("etcdserverpb.Auth.UserGrantRole", &["auth/user/grant"]),
    ("etcdserverpb.Auth.UserRevokeRole", &["auth/user/revoke"]),
    ("etcdserverpb.Auth.RoleAdd", &["auth/role/add"]),
    ("etcdserverpb.Auth.RoleGet", &["auth/role/get"]),
    ("etcdserverpb.Auth.RoleList", &["auth/role/list"]),
    ("etcdserverpb.Auth.RoleDelete", &["auth/role/delete"]),
    ("etcdserverpb.Auth.RoleGrantPermission", &["auth/role/grant"]),
    ("etcdserverpb.Auth.RoleRevokePermission", &["auth/role/revoke"]),
    ("v3lockpb.Lock.Lock", &["lock/lock"]),
    ("v3lockpb.Lock.Unlock", &["lock/unlock"]),
    ("v3electionpb.Election.Campaign", &["election/campaign"]),
    ("v3electionpb.Election.Proclaim", &["election/proclaim"]),
    ("v3electionpb.Election.Leader", &["election/leader"]),
    ("v3electionpb.Election.Observe", &["election/observe"]),
    ("v3electionpb.Election.Resign", &["election/resign"]),
];

/// Whether `path` begins with one of the gateway's prefixes.
pub(crate) fn is_path(path: &str) -> bool {
    without_prefix(path).is_some()
}

/// A gRPC method.
#[derive(Debug)]
pub(crate) struct Route {
    /// Its gRPC path: `/etcdserverpb.KV/Put`.
    pub(super) uri: Uri,
    pub(crate) request: MessageDescriptor,
    pub(crate) response: MessageDescriptor,
    pub(super) receives_many: bool,
    pub(super) sends_many: bool,
    /// The method is `Range`, which clients may repeat after any error.
    pub(super) is_range: bool,
    /// A call may continue indefinitely after its last request.
    pub(super) is_open_ended: bool,
}

/// The methods by path.
pub(crate) struct Routes(HashMap<String, Arc<Route>>);

impl Routes {
    pub(crate) fn new() -> Self {
        let mut routes = HashMap::new();
        for method in methods() {
            let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
            let route = Arc::new(Route {
                uri: path.parse().expect("the names of services and methods are valid in a path"),
                request: method.input(),
                response: method.output(),
                receives_many: method.is_client_streaming(),
                sends_many: method.is_server_streaming(),
                is_range: method.full_name() == "etcdserverpb.KV.Range",
                is_open_ended: match method.full_name() {
                    "v3lockpb.Lock.Lock" | "v3electionpb.Election.Campaign" => true,
                    "etcdserverpb.Lease.LeaseKeepAlive" => false,
                    _ => method.is_server_streaming(),
                },
            });
            routes.extend(paths_of(&method).into_iter().map(|path| (path, Arc::clone(&route))));
        }
        Self(routes)
    }

    /// The method that is served at an HTTP path.
    pub(crate) fn find(&self, path: &str) -> Option<&Arc<Route>> {
        self.0.get(without_prefix(path)?)
    }

    /// Whether a method has this gRPC path.
    pub(super) fn has_method(&self, grpc_path: &str) -> bool {
        self.0.values().any(|route| route.uri.path() == grpc_path)
    }
}

fn without_prefix(path: &str) -> Option<&str> {
    PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix))
}

fn methods() -> Vec<MethodDescriptor> {
    let pool = DescriptorPool::decode(api::FILE_DESCRIPTOR_SET);
    let pool = pool.expect("the committed descriptors are valid: checked by a test");
    pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

fn paths_of(method: &MethodDescriptor) -> Vec<String> {
    let service = method.parent_service();
    if service.package_name() == OWN_PACKAGE {
        return vec![format!("sinew/{}/{}", service.name(), method.name()).to_ascii_lowercase()];
    }
    let listed = ETCD_PATHS.iter().filter(|(name, _)| *name == method.full_name());
    listed.flat_map(|(_, paths)| paths.iter().map(|path| (*path).to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_a_path_of_its_own_under_every_prefix() {
        let routes = Routes::new();
        for method in methods() {
            let paths = paths_of(&method);
            assert!(!paths.is_empty(), "{} has no path", method.full_name());
            for path in PREFIXES.iter().flat_map(|prefix| paths.iter().map(move |path| format!("{prefix}{path}"))) {
                let found = routes.find(&path).expect("a route").uri.path();
                assert_eq!(found[1..].replace('/', "."), method.full_name(), "{path}");
                assert!(routes.has_method(found));
            }
        }
        assert!(routes.find("/v3/sinew/jobs/submit").is_some_and(|route| route.receives_many && !route.sends_many));
        for path in ["/v3/kv/put/", "/v3/", "/v2/kv/put", "/kv/put", "/v3/KV/put"] {
            assert!(routes.find(path).is_none(), "{path}");
        }
    }

    #[test]
    fn every_listed_method_exists() {
        let methods = methods();
        for (name, _) in ETCD_PATHS {
            assert!(methods.iter().any(|method| method.full_name() == *name), "{name}");
        }
    }

    #[test]
    fn the_manual_lists_the_paths_of_etcd() {
        let manual = include_str!("../../../../docs/http.md");
        for path in ETCD_PATHS.iter().flat_map(|(_, paths)| *paths) {
            let (directory, name) = path.rsplit_once('/').unwrap_or((path, path));
            let (directory, name) = (format!("| `/v3/{directory}"), format!("{name}`"));
            assert!(manual.lines().any(|line| line.starts_with(&directory) && line.contains(&name)), "{path}");
        }
    }
}

//! The role required for each call that names no keys.
//!
//! Invariant: while authentication is enabled, a call without a row here is refused. Calls that name keys are
//! authorized by the request path, which knows the keys.

use mvcc::Need;

/// What a call requires before its request is decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Nothing: the call reveals no data, or is used to authenticate.
    Open,
    /// Any authenticated user.
    User,
    /// The root role.
    Root,
    /// Permissions that the request path derives from the request.
    Request,
}

const RULES: &[(&str, Rule)] = &[
    ("etcdserverpb.KV/Range", Rule::Request),
    ("etcdserverpb.KV/RangeStream", Rule::Request),
    ("etcdserverpb.KV/Put", Rule::Request),
    ("etcdserverpb.KV/DeleteRange", Rule::Request),
    ("etcdserverpb.KV/Txn", Rule::Request),
    ("etcdserverpb.KV/Compact", Rule::Root),
    ("etcdserverpb.Watch/Watch", Rule::Request),
    ("etcdserverpb.Lease/LeaseGrant", Rule::User),
    ("etcdserverpb.Lease/LeaseRevoke", Rule::Request),
    ("etcdserverpb.Lease/LeaseKeepAlive", Rule::Request),
    ("etcdserverpb.Lease/LeaseTimeToLive", Rule::Request),
    ("etcdserverpb.Lease/LeaseLeases", Rule::Request),
    ("etcdserverpb.Cluster/MemberAdd", Rule::Root),
    ("etcdserverpb.Cluster/MemberRemove", Rule::Root),
    ("etcdserverpb.Cluster/MemberUpdate", Rule::Root),
    ("etcdserverpb.Cluster/MemberPromote", Rule::Root),
    ("etcdserverpb.Cluster/MemberList", Rule::User),
    // Any user may list alarms; the request path allows only root to change them.
    ("etcdserverpb.Maintenance/Alarm", Rule::User),
    ("etcdserverpb.Maintenance/Status", Rule::User),
    ("etcdserverpb.Maintenance/Defragment", Rule::Root),
    ("etcdserverpb.Maintenance/Hash", Rule::Root),
    ("etcdserverpb.Maintenance/HashKV", Rule::Root),
    ("etcdserverpb.Maintenance/Snapshot", Rule::Root),
    ("etcdserverpb.Maintenance/MoveLeader", Rule::Root),
    ("etcdserverpb.Maintenance/Downgrade", Rule::Root),
    ("etcdserverpb.Auth/Authenticate", Rule::Open),
    ("etcdserverpb.Auth/AuthStatus", Rule::Open),
    // Users may read their own record and their roles.
    ("etcdserverpb.Auth/UserGet", Rule::User),
    ("etcdserverpb.Auth/RoleGet", Rule::User),
    ("etcdserverpb.Auth/AuthEnable", Rule::Root),
    ("etcdserverpb.Auth/AuthDisable", Rule::Root),
    ("etcdserverpb.Auth/UserAdd", Rule::Root),
    ("etcdserverpb.Auth/UserList", Rule::Root),
    ("etcdserverpb.Auth/UserDelete", Rule::Root),
    ("etcdserverpb.Auth/UserChangePassword", Rule::Root),
    ("etcdserverpb.Auth/UserGrantRole", Rule::Root),
    ("etcdserverpb.Auth/UserRevokeRole", Rule::Root),
    ("etcdserverpb.Auth/RoleAdd", Rule::Root),
    ("etcdserverpb.Auth/RoleList", Rule::Root),
    ("etcdserverpb.Auth/RoleDelete", Rule::Root),
    ("etcdserverpb.Auth/RoleGrantPermission", Rule::Root),
    ("etcdserverpb.Auth/RoleRevokePermission", Rule::Root),
    // The service omits the events about limits for other users than root.
    ("sinew.v1.Events/List", Rule::User),
    // `sinew status` shows every user whether the cluster is a standby.
    ("sinew.v1.Import/Status", Rule::User),
    ("sinew.v1.Import/Changes", Rule::Root),
    ("sinew.v1.Import/Leases", Rule::Root),
    ("sinew.v1.Import/Users", Rule::Root),
    ("sinew.v1.Import/Finish", Rule::Root),
    // The response reveals keys and client addresses.
    ("sinew.v1.Insight/Top", Rule::Root),
    ("sinew.v1.Limits/Set", Rule::Root),
    ("sinew.v1.Limits/Remove", Rule::Root),
    ("sinew.v1.Limits/List", Rule::Root),
    // `sinew status` shows it to every user, and so does `/metrics`.
    ("sinew.v1.Replication/Status", Rule::User),
    ("sinew.v1.Replication/Report", Rule::Root),
    ("sinew.v1.Replication/Forget", Rule::Root),
    ("sinew.v1.Replication/Fence", Rule::Root),
    ("sinew.v1.Partitions/AddRule", Rule::Root),
    // The responses reveal key counts, and other users' transactions.
    ("sinew.v1.Partitions/List", Rule::Root),
    ("sinew.v1.Partitions/Transactions", Rule::Root),
    ("sinew.v1.Partitions/Locate", Rule::User),
    ("sinew.v1.Partitions/Resolve", Rule::Root),
    // `sinew status` needs it, and is open to every user.
    ("sinew.v1.Nodes/Availability", Rule::User),
    ("sinew.v1.Nodes/List", Rule::Root),
    ("sinew.v1.Nodes/Token", Rule::Root),
    ("sinew.v1.Nodes/Drain", Rule::Root),
    ("sinew.v1.Nodes/Remove", Rule::Root),
    ("sinew.v1.Nodes/Configure", Rule::Root),
    ("sinew.v1.Nodes/RecoverPartition", Rule::Root),
    ("sinew.v1.Nodes/Grow", Rule::Root),
    // The response may name a prefix of keys.
    ("sinew.v1.Nodes/Advise", Rule::Root),
    ("sinew.v1.Jobs/Submit", Rule::Request),
    ("sinew.v1.Jobs/Work", Rule::Request),
    ("sinew.v1.Jobs/Progress", Rule::Request),
    ("sinew.v1.Jobs/List", Rule::Request),
    ("sinew.v1.Jobs/Change", Rule::Request),
    ("sinew.v1.Jobs/Results", Rule::Request),
    ("sinew.v1.Jobs/Time", Rule::User),
    ("v3lockpb.Lock/Lock", Rule::Request),
    ("v3lockpb.Lock/Unlock", Rule::Request),
    ("v3electionpb.Election/Campaign", Rule::Request),
    ("v3electionpb.Election/Proclaim", Rule::Request),
    ("v3electionpb.Election/Leader", Rule::Request),
    ("v3electionpb.Election/Observe", Rule::Request),
    ("v3electionpb.Election/Resign", Rule::Request),
];

/// Services that reveal no data.
const OPEN: [&str; 2] = ["grpc.health.v1.Health/", "grpc.reflection."];

/// The rule of a call, by its path; `None` for a call that has no rule.
pub(crate) fn rule(path: &str) -> Option<Rule> {
    let call = path.strip_prefix('/')?;
    if OPEN.iter().any(|service| call.starts_with(service)) {
        return Some(Rule::Open);
    }
    RULES.iter().find(|(name, _)| *name == call).map(|(_, rule)| *rule)
}

impl Rule {
    /// The required permission, if it is known before the request is decoded.
    pub(crate) fn need(self) -> Option<Need> {
        match self {
            Self::Open | Self::Request => None,
            Self::User => Some(Need::User),
            Self::Root => Some(Need::Root),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_call_has_a_rule_and_every_rule_a_call() {
        let files = FileDescriptorSet::decode(api::FILE_DESCRIPTOR_SET).expect("committed descriptors");
        let mut calls = BTreeSet::new();
        for file in &files.file {
            for service in &file.service {
                let name = |method: &str| format!("{}.{}/{method}", file.package(), service.name());
                calls.extend(service.method.iter().map(|method| name(method.name())));
            }
        }
        let rules: BTreeSet<_> = RULES.iter().map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(calls, rules, "left: declared methods; right: rules");
        assert_eq!(RULES.len(), rules.len(), "a call has one rule");
        assert_eq!(rule("/etcdserverpb.KV/New"), None);
        assert_eq!(rule("/grpc.health.v1.Health/Check"), Some(Rule::Open));
    }
}

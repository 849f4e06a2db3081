//! What an etcd database stores besides the changes to keys. The reader returns it, and the writer takes it.

use std::collections::{BTreeMap, BTreeSet};

use base::{LeaseId, Revision};
use mvcc::{Alarm, Permission, Secret};

/// Everything but the changes to keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metadata {
    /// The current revision. It is at least 1, the compaction floor and the revision of the last event.
    pub revision: Revision,
    /// The revision of the last compaction, whether or not it has finished; 0 if there was none.
    pub compaction_floor: Revision,
    /// The leases, in ascending order of their IDs.
    pub leases: Vec<Lease>,
    /// Users and roles.
    pub auth: Auth,
    /// The active alarms, which name members of the source cluster. They are never written.
    pub alarms: Vec<Alarm>,
}

/// A lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Lease {
    /// Its ID, which may be negative but not 0.
    pub id: LeaseId,
    /// The seconds that it was granted for.
    pub ttl_s: i64,
    /// The remaining seconds at the last checkpoint; 0 if there was none.
    pub remaining_s: i64,
}

/// Users, roles and the state of authentication.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Auth {
    /// Whether authentication is enabled.
    pub is_enabled: bool,
    /// The auth revision; 0 if none is stored.
    pub revision: u64,
    /// The users by name.
    pub users: BTreeMap<String, User>,
    /// The permissions of each role, sorted by their first key.
    pub roles: BTreeMap<String, Vec<Permission>>,
}

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct User {
    /// The bcrypt hash of the password. `None` for a user that can authenticate only with a certificate.
    pub password: Option<Secret>,
    /// The names of the roles. `root` may be among them although no such role is stored.
    pub roles: BTreeSet<String>,
}

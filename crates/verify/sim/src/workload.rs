//! The operations that clients perform, as plain data.
//!
//! Invariant: every value is written at most once in a run, so a response identifies the write that it observed.
//! Account balances are the exception: only their sum is checked.

use base::{NodeId, Prng};

use crate::config::Config;
use crate::random::{between, percent, pick, stream};

/// One request of a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedOperation {
    /// World time in microseconds after the start; later if the client is still busy.
    pub at: u64,
    /// Which client.
    pub client: u64,
    /// The node that receives the request.
    pub node: NodeId,
    /// The client's timeout, in microseconds.
    pub timeout_us: u64,
    /// The operation.
    pub intent: Intent,
}

/// An operation of the workload. Keys are numbers, from which their bytes are derived.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Intent {
    /// Store a unique value, with this many bytes of padding.
    Put {
        /// The key.
        key: u64,
        /// The number of bytes appended to the value.
        padding: u64,
    },
    /// Delete a key.
    Delete {
        /// The key.
        key: u64,
    },
    /// Delete the keys from one to below another.
    DeleteRange {
        /// The first key.
        from: u64,
        /// The exclusive end.
        until: u64,
    },
    /// Read a key.
    Get {
        /// The key.
        key: u64,
        /// Whether the node's local, possibly stale state is read.
        serializable: bool,
    },
    /// Read keys from one to below another.
    Range {
        /// The first key.
        from: u64,
        /// The exclusive end.
        until: u64,
        /// Whether the node's local, possibly stale state is read.
        serializable: bool,
    },
    /// Read at a past revision, this many before the latest.
    GetPast {
        /// The key.
        key: u64,
        /// The number of revisions to go back.
        back: u64,
    },
    /// Read a key and replace it if it is unchanged.
    Swap {
        /// The key.
        key: u64,
    },
    /// Read a list and append to it if it is unchanged.
    Append {
        /// The list.
        list: u64,
    },
    /// Read all lists and append to several of them if those are unchanged.
    AppendSeveral {
        /// The first list.
        first: u64,
        /// The number of consecutive lists, wrapping around.
        count: u64,
    },
    /// Read all accounts and move an amount between two if neither was changed meanwhile.
    Transfer {
        /// The account that is debited.
        from: u64,
        /// The account that is credited.
        to: u64,
        /// The amount.
        amount: u64,
        /// Whether the accounts are read from the node's local, possibly stale state.
        serializable: bool,
    },
    /// Read all accounts.
    Accounts {
        /// Whether the node's local, possibly stale state is read.
        serializable: bool,
    },
    /// Create one key of a pair if neither is there, else read both.
    Pair {
        /// The pair.
        pair: u64,
        /// Whether to create the second key rather than the first.
        second: bool,
    },
    /// Delete both keys of a pair.
    Unpair {
        /// The pair.
        pair: u64,
    },
    /// Create a unique key of the long-fork workload.
    Fork,
    /// Read all keys of the long-fork workload.
    Forks {
        /// Whether the node's local, possibly stale state is read.
        serializable: bool,
    },
    /// Write key 0 and another key in one transaction, without a compare.
    PutHot {
        /// The other key.
        other: u64,
        /// Whether the response has the previous pair of key 0.
        prev_kv: bool,
    },
    /// Write the same many keys as other clients in one transaction, and list the first few of all keys.
    PutMany {
        /// Whether it also deletes a range, so that it cannot vote before the earlier ones that do.
        deletes: bool,
    },
    /// Write two keys in one transaction, if the first is absent or not.
    PutBoth {
        /// One key.
        first: u64,
        /// Another key.
        second: u64,
    },
    /// Grant a lease with this time to live, in place of the one the client has.
    Grant {
        /// How long it lives without a renewal.
        ttl_s: i64,
    },
    /// Renew the client's lease.
    KeepAlive,
    /// Renew the lease that the client has revoked last.
    KeepAliveRevoked,
    /// Put a key on the client's lease.
    Attach {
        /// Which of its keys.
        key: u64,
    },
    /// Like [`Self::Attach`], in a transaction that also puts another key.
    AttachAndPut {
        /// The key that is attached.
        key: u64,
        /// The other key.
        other: u64,
    },
    /// End the client's lease.
    Revoke,
    /// Wait for a lock on the client's lease, or on a new one with this time to live. A client that holds a lock writes
    /// under it.
    Lock {
        /// The lock.
        lock: u64,
        /// How long a new lease lives without a renewal.
        ttl_s: i64,
    },
    /// Write under the token of the lock that the client believes it holds. Otherwise read the fenced key.
    Guarded {
        /// The lock whose fenced key is read otherwise.
        lock: u64,
    },
    /// Release the lock that the client believes it holds. Otherwise read the fenced key.
    Unlock {
        /// The lock whose fenced key is read otherwise.
        lock: u64,
    },
    /// Compact up to a past revision, this many before the latest.
    Compact {
        /// The number of revisions to go back.
        back: u64,
    },
}

/// Keys that hold values.
pub(crate) const KEYS_MAX: u64 = 40;
/// The prefix of those keys.
pub(crate) const VALUES: &str = "k";
/// The clients that write one of those keys at the same time.
const BURSTING_CLIENTS: u64 = 3;
/// The clients that send a wide transaction at the same time.
const WIDE_CLIENTS: u64 = 32;
/// The keys that such a transaction writes. It may delete the following ones.
pub(crate) const WIDE_KEYS: u64 = 12;
/// Keys that hold lists.
pub(crate) const LISTS: u64 = 4;
/// The key prefix of lists.
pub const LISTS_PREFIX: &str = "list/";
/// The key prefix of accounts.
pub(crate) const BANK: &str = "bank/";
/// Accounts.
pub(crate) const ACCOUNTS: u64 = 4;
/// What all balances add up to.
pub(crate) const TOTAL: i64 = 400;
/// The key prefix of pairs.
pub(crate) const PAIRS: &str = "pair/";
/// Pairs.
const PAIRS_MAX: u64 = 2;
/// The prefix of leased keys, which are in several directories.
pub(crate) const LEASED: &str = "leased";
/// Clients that have leases and nothing else.
const LEASING_CLIENTS: u64 = 2;
/// The prefix of lock names.
pub(crate) const LOCKS: &str = "lock/";
/// The prefix of fenced keys, which only the holder of a lock writes.
pub(crate) const FENCES: &str = "fence/";
/// Locks.
const LOCKS_MAX: u64 = 2;
/// Clients that want locks.
const LOCKING_CLIENTS: u64 = 4;
/// The key prefix of the long-fork workload, in which each key is written once.
pub(crate) const FORKS: &str = "fork/";

/// Derives the operations from the seed.
pub(crate) fn operations(config: &Config) -> Vec<PlannedOperation> {
    let mut prng = stream(config.seed, 3);
    let keys = *pick(&mut prng, &[1, 3, 10, KEYS_MAX]);
    let padding = *pick(&mut prng, &[20, 200, 2000, 4000]);
    let reads = between(&mut prng, 10, 70);
    let compactions = *pick(&mut prng, &[0, 1, 4]);
    let mut all = Vec::new();
    // Clients continue after the healing, so that recovery is tested under load.
    let end = config.duration.as_micros() as u64 + 4_000_000;
    for client in 0..config.clients {
        let pause = 1_000_000 * config.clients / config.operations_per_second.max(1);
        let mut at = between(&mut prng, 100_000, 1_500_000);
        let mut home = NodeId(between(&mut prng, 1, config.nodes));
        while at < end {
            if percent(&mut prng, 10) {
                home = NodeId(between(&mut prng, 1, config.nodes));
            }
            let intent = if config.mostly_transactions && config.is_ever_partitioned() && percent(&mut prng, 75) {
                draw_transaction(&mut prng, keys)
            } else {
                draw(&mut prng, keys, padding, reads, compactions)
            };
            let timeout_us = *pick(&mut prng, &[300_000, 1_500_000, 4_000_000, 9_000_000]);
            all.push(PlannedOperation { at, client, node: home, timeout_us, intent });
            at += between(&mut prng, pause / 4, pause * 7 / 4);
        }
    }
    all.extend(leases(config, end));
    all.extend(locks(config, end));
    if config.mostly_transactions && config.is_ever_partitioned() {
        all.extend(bursts(config, end));
    }
    if config.has_wide_bursts() {
        let first = all.iter().map(|operation| operation.client + 1).max().unwrap_or(0);
        all.extend(wide_bursts(config, first, end));
    }
    if config.overtakes && config.clients > 0 {
        let client = all.iter().map(|operation| operation.client + 1).max().unwrap_or(0);
        all.extend(overtaking(config, client, end));
    }
    all.sort_by_key(|operation| operation.at);
    all
}

/// The operations of lease clients: periodic renewals, some of them too late.
fn leases(config: &Config, end: u64) -> Vec<PlannedOperation> {
    let mut prng = stream(config.seed, 5);
    let mut all = Vec::new();
    for client in config.clients..config.clients + LEASING_CLIENTS.min(config.clients) {
        let mut at = between(&mut prng, 100_000, 1_500_000);
        while at < end {
            let intent = match prng.below(20) {
                0 => Intent::Grant { ttl_s: between(&mut prng, 1, 6) as i64 },
                1 => Intent::Revoke,
                2..9 => Intent::Attach { key: prng.below(4) },
                _ => Intent::KeepAlive,
            };
            let timeout_us = *pick(&mut prng, &[300_000, 1_500_000, 4_000_000]);
            let node = NodeId(between(&mut prng, 1, config.nodes));
            all.push(PlannedOperation { at, client, node, timeout_us, intent });
            at += if percent(&mut prng, 8) { 7_000_000 } else { between(&mut prng, 100_000, 1_500_000) };
        }
    }
    all
}

/// The operations of lock clients. They wait without renewing their lease, hold the lock, write, and sometimes sleep
/// beyond the lease's TTL.
fn locks(config: &Config, end: u64) -> Vec<PlannedOperation> {
    let mut prng = stream(config.seed, 6);
    let mut all = Vec::new();
    let first = config.clients + LEASING_CLIENTS.min(config.clients);
    for client in first..first + LOCKING_CLIENTS.min(config.clients) {
        let mut at = between(&mut prng, 100_000, 1_500_000);
        while at < end {
            let lock = prng.below(LOCKS_MAX);
            let intent = match prng.below(20) {
                0..7 => Intent::Lock { lock, ttl_s: between(&mut prng, 1, 6) as i64 },
                7..11 => Intent::Guarded { lock },
                11..16 => Intent::KeepAlive,
                16..19 => Intent::Unlock { lock },
                _ => Intent::Revoke,
            };
            let timeout_us = *pick(&mut prng, &[1_500_000, 4_000_000, 9_000_000]);
            let node = NodeId(between(&mut prng, 1, config.nodes));
            all.push(PlannedOperation { at, client, node, timeout_us, intent });
            at += if percent(&mut prng, 8) { 7_000_000 } else { between(&mut prng, 50_000, 800_000) };
        }
    }
    all
}

/// Simultaneous blind transactions on one key. They vote at once, so their decisions can arrive in any order.
fn bursts(config: &Config, end: u64) -> Vec<PlannedOperation> {
    let mut prng = stream(config.seed, 112);
    let mut all = Vec::new();
    let first = config.clients + LEASING_CLIENTS.min(config.clients) + LOCKING_CLIENTS.min(config.clients);
    let mut at = between(&mut prng, 100_000, 1_500_000);
    while at < end {
        for client in first..first + BURSTING_CLIENTS.min(config.clients) {
            let intent = Intent::PutHot { other: 1 + prng.below(KEYS_MAX - 1), prev_kv: percent(&mut prng, 50) };
            let node = NodeId(between(&mut prng, 1, config.nodes));
            all.push(PlannedOperation { at, client, node, timeout_us: 1_500_000, intent });
        }
        at += between(&mut prng, 100_000, 1_000_000);
    }
    all
}

/// The operations of the clients from `first` on, all of which send a wide transaction every few seconds.
fn wide_bursts(config: &Config, first: u64, end: u64) -> Vec<PlannedOperation> {
    let mut prng = stream(config.seed, 113);
    let mut all = Vec::new();
    let mut at = between(&mut prng, 1_000_000, 3_000_000);
    while at < end {
        let deleting_percent = *pick(&mut prng, &[30, 100, 100]);
        for client in first..first + WIDE_CLIENTS {
            let intent = Intent::PutMany { deletes: percent(&mut prng, deleting_percent) };
            let node = NodeId(between(&mut prng, 1, config.nodes));
            all.push(PlannedOperation { at, client, node, timeout_us: 9_000_000, intent });
        }
        at += between(&mut prng, 6_000_000, 12_000_000);
    }
    all
}

/// The operations of a client that sends a few requests without a pause, each to another node than the one before.
fn overtaking(config: &Config, client: u64, end: u64) -> Vec<PlannedOperation> {
    let mut prng = stream(config.seed, 117);
    let mut all = Vec::new();
    let mut at = between(&mut prng, 100_000, 1_500_000);
    while at < end {
        let key = prng.below(KEYS_MAX);
        let intents = match prng.below(2) {
            0 => vec![Intent::Put { key, padding: 0 }, Intent::Get { key, serializable: false }],
            _ => vec![Intent::Grant { ttl_s: 5 }, Intent::KeepAlive, Intent::Revoke, Intent::KeepAliveRevoked],
        };
        let mut node = prng.below(config.nodes);
        for intent in intents {
            node = (node + between(&mut prng, 1, (config.nodes - 1).max(1))) % config.nodes;
            all.push(PlannedOperation { at, client, node: NodeId(node + 1), timeout_us: 1_500_000, intent });
        }
        at += between(&mut prng, 100_000, 700_000);
    }
    all
}

fn draw(prng: &mut Prng, keys: u64, padding: u64, reads: u64, compactions: u64) -> Intent {
    let key = prng.below(keys);
    let serializable = percent(prng, 30);
    if percent(prng, compactions) {
        return Intent::Compact { back: prng.below(100) };
    }
    if percent(prng, reads) {
        return match prng.below(12) {
            0..=5 => Intent::Get { key, serializable },
            6 => Intent::GetPast { key, back: prng.below(200) },
            7 => Intent::Accounts { serializable },
            8 => Intent::Forks { serializable },
            _ => Intent::Range { from: key, until: key + 1 + prng.below(keys), serializable },
        };
    }
    match prng.below(26) {
        0..=7 => Intent::Put { key, padding: prng.below(padding + 1) },
        8..=9 => Intent::Delete { key },
        10 => Intent::DeleteRange { from: key, until: key + 1 + prng.below(3) },
        11..=14 => Intent::Swap { key },
        15..=17 => Intent::Append { list: prng.below(LISTS) },
        18..=20 => draw_transfer(prng, serializable),
        21 => Intent::Pair { pair: prng.below(PAIRS_MAX), second: false },
        22 => Intent::Pair { pair: prng.below(PAIRS_MAX), second: true },
        23 => Intent::Unpair { pair: prng.below(PAIRS_MAX) },
        24 => Intent::Fork,
        _ => Intent::PutBoth { first: key, second: prng.below(keys) },
    }
}

/// A transaction over several keys, or what shows its anomalies.
fn draw_transaction(prng: &mut Prng, keys: u64) -> Intent {
    match prng.below(16) {
        0..=4 => Intent::AppendSeveral { first: prng.below(LISTS), count: 2 + prng.below(2) },
        5..=7 => draw_transfer(prng, false),
        8..=9 => Intent::Pair { pair: prng.below(PAIRS_MAX), second: percent(prng, 50) },
        10 => Intent::Unpair { pair: prng.below(PAIRS_MAX) },
        11 => Intent::Fork,
        12 => Intent::Forks { serializable: false },
        _ => Intent::PutBoth { first: prng.below(keys), second: prng.below(KEYS_MAX) },
    }
}

fn draw_transfer(prng: &mut Prng, serializable: bool) -> Intent {
    let (from, step) = (prng.below(ACCOUNTS), 1 + prng.below(ACCOUNTS - 1));
    Intent::Transfer { from, to: (from + step) % ACCOUNTS, amount: 1 + prng.below(20), serializable }
}

/// The bytes of a key.
#[must_use]
pub fn key_bytes(key: u64) -> String {
    format!("{VALUES}{key:02}")
}

/// The bytes of a list's key.
#[must_use]
pub fn list_bytes(list: u64) -> String {
    format!("{LISTS_PREFIX}{list}")
}

/// The bytes of an account's key.
pub(crate) fn account_bytes(account: u64) -> String {
    format!("{BANK}{account}")
}

/// The name of a lock.
pub(crate) fn lock_name(lock: u64) -> String {
    format!("{LOCKS}{lock}")
}

/// The bytes of the key that the holders of a lock write.
pub(crate) fn fence_bytes(lock: u64) -> String {
    format!("{FENCES}{lock}")
}

/// The exclusive end of the range of keys with `prefix`, which ends in a slash.
pub(crate) fn prefix_end(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

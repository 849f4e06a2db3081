//! The state that the clients share, and the start and end of the load.
//!
//! Invariant: the history contains every request that touched the run's keys. It ends with a read of all remaining
//! keys, which exposes a lost write even if no client read it again.

mod lease_holder;
mod locker;
mod overtaker;
mod watcher;
mod worker;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use base::Prng;
use check::history::{Bytes, Header, Level, Range, Request, Revision, Workload};
use connect::Settings;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use self::overtaker::Overtaker;
use self::watcher::Watcher;
use self::worker::Worker;
use crate::args::ClusterArgs;
use crate::recorder::Recorder;

/// Accounts of the bank, with 100 on each at first.
pub(crate) const ACCOUNTS: u64 = 5;
/// Lists in use at a time.
pub(crate) const LISTS: u64 = 3;
/// Appends after which other lists are used, so that lists stay short.
pub(crate) const LIST_APPENDS: u64 = 100;
/// Pairs of which one key may exist.
pub(crate) const PAIRS: u64 = 50;
/// Keys of the long fork.
pub(crate) const FORKS_MAX: u64 = 100;

/// How long to wait for the cluster to respond, at the start and at the end.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);

/// What the clients share; all run on one thread.
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) endpoints: Vec<String>,
    pub(crate) recorder: Recorder,
    pub(crate) keys: u64,
    /// Time between two tasks of one client.
    pub(crate) pace: Duration,
    names: Names,
    /// The store's revision before the run.
    pub(crate) start_revision: Revision,
    /// The highest revision of any response.
    pub(crate) newest: Cell<Revision>,
    over: Cell<bool>,
    closing: Cell<bool>,
    elements: Cell<u64>,
}

/// How the keys of a run are named.
#[derive(Debug, Clone)]
pub(crate) struct Names {
    /// The prefix of all keys.
    pub(crate) prefix: String,
    /// Whether each key is its own directory, so that keys fall into different partitions if there are several.
    pub(crate) are_spread: bool,
}

impl Names {
    /// Creates the naming scheme for the run with this ID.
    pub(crate) fn new(run: &str, are_spread: bool) -> Self {
        Self {
            prefix: if are_spread { format!("sinew-check:{run}:") } else { format!("sinew-check/{run}/") },
            are_spread,
        }
    }

    /// Returns the key for `name`, or a key prefix if `name` ends in a slash.
    fn key(&self, name: &str) -> Bytes {
        let prefix = &self.prefix;
        match self.are_spread {
            false => format!("{prefix}{name}").into(),
            true if name.ends_with('/') => format!("{prefix}{}", name.replace('/', ":")).into(),
            true => format!("{prefix}{}/", name.replace('/', ":")).into(),
        }
    }
}

/// Builds the history header for a run.
pub(crate) fn header(endpoints: &[String], names: &Names, start_revision: i64) -> Header {
    let under = |name: &str| names.key(&format!("{name}/"));
    let total = 100 * ACCOUNTS.cast_signed();
    Header {
        nodes: endpoints.to_vec(),
        start_revision,
        workloads: vec![
            Workload::ListAppend { prefix: under("list") },
            Workload::Bank { prefix: under("bank"), accounts: ACCOUNTS, total },
            Workload::WriteSkew { prefix: under("pair") },
            Workload::LongFork { prefix: under("fork") },
            Workload::Fence { prefix: names.key(locker::FENCED) },
        ],
        ..Header::default()
    }
}

impl Shared {
    pub(crate) fn new(
        settings: &Settings,
        arguments: &ClusterArgs,
        recorder: Recorder,
        names: &Names,
        start_revision: Revision,
    ) -> Rc<Self> {
        Rc::new(Self {
            settings: settings.clone(),
            endpoints: settings.endpoints.clone(),
            recorder,
            keys: arguments.keys,
            pace: Duration::from_secs(1).mul_f64(arguments.clients as f64 / arguments.rate as f64),
            names: names.clone(),
            start_revision,
            newest: Cell::new(start_revision),
            over: Cell::new(false),
            closing: Cell::new(false),
            elements: Cell::new(0),
        })
    }

    pub(crate) fn key(&self, name: &str) -> Bytes {
        self.names.key(name)
    }

    /// Whether most of the load is to be transactions over several keys.
    pub(crate) const fn wants_transactions(&self) -> bool {
        self.names.are_spread
    }

    /// All keys that begin with `name`, which ends in a slash.
    pub(crate) fn range(&self, name: &str) -> Range {
        let key = self.key(name);
        let mut range_end = key.to_vec();
        if let Some(last) = range_end.last_mut() {
            *last += 1;
        }
        Range { key, range_end: range_end.into(), ..Range::default() }
    }

    pub(crate) fn next_element(&self) -> u64 {
        let element = self.elements.get();
        self.elements.set(element + 1);
        element
    }

    /// Whether nothing more is to be written.
    pub(crate) fn is_over(&self) -> bool {
        self.over.get()
    }

    /// Whether all writers have finished, so that the watches can be drained.
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.get()
    }
}

/// The client tasks, grouped by when they stop.
pub(crate) struct Clients {
    /// These run until the load is over.
    writers: Vec<JoinHandle<()>>,
    /// These run until all writers have finished.
    watchers: Vec<JoinHandle<()>>,
    /// An unused client number.
    next: u64,
}

/// Opens the bank and starts the clients. Must run inside a local set.
pub(crate) async fn start(shared: &Rc<Shared>, arguments: &ClusterArgs) -> Result<Clients, String> {
    let ClusterArgs { clients, watchers, lease_holders, lock_holders, seed, .. } = *arguments;
    let mut prng = Prng::new(seed);
    let mut first = Worker::new(Rc::clone(shared), clients, prng.next_u64());
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !first.open_bank().await {
        if Instant::now() > deadline {
            return Err("no endpoint accepts writes; check that the cluster is healthy".to_owned());
        }
    }
    let mut worker = |client| Worker::new(Rc::clone(shared), client, prng.next_u64());
    let mut writers: Vec<_> = (0..clients).map(|client| tokio::task::spawn_local(worker(client).work())).collect();
    let holders = clients + 1..clients + 1 + lease_holders;
    writers.extend(holders.clone().map(|client| tokio::task::spawn_local(lease_holder::hold(worker(client)))));
    let lockers = holders.end..holders.end + lock_holders;
    writers.extend(lockers.clone().map(|client| tokio::task::spawn_local(locker::hold(worker(client)))));
    let watchers = lockers.end..lockers.end + watchers;
    if shared.endpoints.len() > 1 {
        let overtaker = Overtaker {
            first: worker(watchers.end),
            second: worker(watchers.end + 1),
            uses_leases: lease_holders > 0,
            uses_watches: !watchers.is_empty(),
        };
        writers.push(tokio::task::spawn_local(overtaker.work()));
    }
    let next = watchers.end + 2;
    let watcher = |client| Watcher::new(Rc::clone(shared), client, prng.next_u64());
    let watchers = watchers.map(watcher).map(|watcher| tokio::task::spawn_local(watcher.work())).collect();
    Ok(Clients { writers, watchers, next })
}

/// Waits for the clients and reads the remaining keys. Returns whether the cluster responded.
pub(crate) async fn finish(shared: &Rc<Shared>, clients: Clients) -> bool {
    shared.over.set(true);
    for client in clients.writers {
        // A panic was already reported on standard error, and the history up to that point is still valid.
        let _ = client.await;
    }
    shared.recorder.close_gap();
    shared.closing.set(true);
    for client in clients.watchers {
        // A panic is ignored for the same reason.
        let _ = client.await;
    }
    let mut reader = Worker::new(Rc::clone(shared), clients.next, 0);
    let names = ["key/", "list/", "bank/", "pair/", "fork/", lease_holder::KEYS, locker::LOCKS, locker::FENCED];
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    for name in names {
        while reader.call(Request::Range(shared.range(name))).await.is_none() {
            if Instant::now() > deadline {
                return false;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
    // Read each node's local state. Try only once, because some may be down.
    for node in 0..shared.endpoints.len() as u64 {
        let mut reader = Worker::new(Rc::clone(shared), node, 0).on_connection(u64::MAX / 2);
        let range = Range { level: Level::Serializable, ..shared.range("key/") };
        reader.call(Request::Range(range)).await;
    }
    true
}

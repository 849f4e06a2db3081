//! Looks up names with the system's resolver, and keeps their records for the whole process.
//!
//! Invariant: a name has at most one lookup in progress, whose result is stored even if no caller still waits. It has
//! its own thread: in a runtime's blocking pool, it would delay disk IO and the end of the process.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::record::{Failure, Origin, Problem, Record, Verification};

/// A lookup has this long before known addresses are used.
const LOOKUP_GRACE: Duration = Duration::from_millis(250);
/// Beyond this number of names, the least recently used one is forgotten.
const NAMES_MAX: usize = 4096;

static NAMES: Mutex<Names> = Mutex::new(Names(BTreeMap::new()));

/// The lookup of a name has failed, or is slow. The text has no duration, so that callers can log it once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookupError {
    host: String,
    problem: Problem,
}

impl LookupError {
    fn new(authority: &str, problem: Problem) -> Self {
        Self { host: authority.rsplit_once(':').map_or(authority, |(host, _)| host).to_owned(), problem }
    }
}

impl fmt::Display for LookupError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = &self.host;
        match &self.problem {
            Problem::Slow => write!(out, "the lookup of {host} is slow: check the name servers"),
            Problem::Failed(reason) => {
                write!(out, "the lookup of {host} failed ({reason}): check the name and the name servers")
            }
        }
    }
}

impl std::error::Error for LookupError {}

/// The addresses of a name.
#[derive(Debug)]
pub struct Resolved {
    /// In the order in which to try them.
    pub addresses: Vec<SocketAddr>,
    /// Whether a current lookup has confirmed them.
    pub origin: Origin,
}

/// A remembered address has led to a server that is not known to be the right one.
#[derive(Debug)]
pub struct UnknownServer(LookupError);

impl fmt::Display for UnknownServer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the last known address does not lead to the same cluster, and {}", self.0)
    }
}

impl std::error::Error for UnknownServer {}

/// The addresses of `authority`. If the resolver fails or is late, they are the last known ones, provided that
/// `verification` can recognize the server.
///
/// # Errors
/// The name does not exist, or the resolver has failed and no address may be used.
pub async fn resolve(authority: &str, verification: Verification) -> Result<Resolved, LookupError> {
    if let Ok(address) = authority.parse() {
        return Ok(Resolved { addresses: vec![address], origin: Origin::Confirmed });
    }
    let requested_at = Instant::now();
    let mut updates = look_up(authority)?;
    let running_since = updates.borrow().running_since();
    if let Some(since) = running_since {
        let is_known = updates.borrow().origin(verification, requested_at).is_some();
        let limit = if is_known { LOOKUP_GRACE.saturating_sub(since.elapsed()) } else { Duration::MAX };
        // However the wait ends, the record has the outcome.
        drop(tokio::time::timeout(limit, updates.wait_for(|record| record.running_since() != Some(since))).await);
    }
    let record = updates.borrow();
    match record.origin(verification, requested_at) {
        Some(origin) => Ok(Resolved { addresses: record.addresses(), origin }),
        None => Err(LookupError::new(authority, record.problem(Instant::now()).unwrap_or(Problem::Slow))),
    }
}

/// Like [`resolve`], with a timeout.
///
/// # Errors
/// The same, or no address may be used by then.
pub async fn resolve_within(
    authority: &str,
    verification: Verification,
    limit: Duration,
) -> Result<Resolved, LookupError> {
    let resolved = tokio::time::timeout(limit, resolve(authority, verification)).await;
    resolved.unwrap_or_else(|_| Err(LookupError::new(authority, Problem::Slow)))
}

/// Takes the history ID that a server has `reported` on a new connection to `authority`. At a confirmed address it is
/// stored, and at a remembered one it must be the stored one.
///
/// # Errors
/// The connection must not be used.
pub fn check_history(authority: &str, origin: Origin, reported: Option<&[u8]>) -> Result<(), UnknownServer> {
    let mut is_usable = origin == Origin::Confirmed;
    update(authority, |record| is_usable = record.on_history(origin, reported));
    if is_usable {
        return Ok(());
    }
    Err(UnknownServer(lookup_problem(authority).unwrap_or_else(|| LookupError::new(authority, Problem::Slow))))
}

/// What is wrong with the current or the last lookup of `authority`.
pub fn lookup_problem(authority: &str) -> Option<LookupError> {
    let problem = find(authority)?.borrow().problem(Instant::now())?;
    Some(LookupError::new(authority, problem))
}

/// The number of addresses that lookups have found for `authority`; 0 for an IP address.
pub fn address_count(authority: &str) -> usize {
    find(authority).map_or(0, |record| record.borrow().addresses().len())
}

/// Makes later connections to `authority` try `address` first.
pub fn prefer(authority: &str, address: SocketAddr) {
    update(authority, |record| record.on_connected(address));
}

/// Makes later connections to `authority` try `address` last.
pub fn demote(authority: &str, address: SocketAddr) {
    update(authority, |record| record.demote(address));
}

/// Demotes the address of the last connection to `authority`, whose server has failed although it accepts connections.
pub fn rotate(authority: &str) {
    update(authority, Record::rotate);
}

/// Forgets all names in a forked child, which lacks the threads of the lookups in progress.
pub fn forget_inherited() {
    // Such a thread may have held the lock of its record.
    std::mem::forget(std::mem::take(&mut NAMES.lock().0));
}

fn update(authority: &str, change: impl FnOnce(&mut Record)) {
    if let Some(record) = find(authority) {
        record.send_modify(change);
    }
}

fn find(authority: &str) -> Option<watch::Sender<Record>> {
    NAMES.lock().0.get(authority).map(|entry| entry.record.clone())
}

/// Starts a lookup, unless one is in progress.
fn look_up(authority: &str) -> Result<watch::Receiver<Record>, LookupError> {
    let now = Instant::now();
    let Some(record) = NAMES.lock().get_or_insert(authority, now) else {
        return Err(LookupError::new(authority, Problem::Failed(format!("{NAMES_MAX} lookups are in progress"))));
    };
    if record.send_if_modified(|record| record.maybe_begin_lookup(now)) {
        let authority = authority.to_owned();
        let shared = record.clone();
        let spawned = std::thread::Builder::new().name(String::from("sinew-lookup")).spawn(move || {
            let result = query_resolver(&authority);
            shared.send_modify(|record| record.on_lookup(Instant::now(), result));
        });
        if let Err(error) = spawned {
            let failure = Failure::Unavailable(format!("cannot start a thread: {error}"));
            record.send_modify(|record| record.on_lookup(now, Err(failure)));
        }
    }
    Ok(record.subscribe())
}

/// The standard library makes the same call, but does not report which error it has returned.
fn query_resolver(authority: &str) -> Result<Vec<SocketAddr>, Failure> {
    let split = authority.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    let (host, port) = split.ok_or_else(|| Failure::Absent(String::from("expected a host and a port")))?;
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let entries = getaddrinfo(Some(host), None, Some(hints)).map_err(|error| match error.kind() {
        LookupErrorKind::NoName | LookupErrorKind::NoData => Failure::Absent(error.to_string()),
        _ => Failure::Unavailable(error.to_string()),
    })?;
    let mut addresses = Vec::new();
    for entry in entries {
        let mut address = entry.map_err(|error| Failure::Unavailable(error.to_string()))?.sockaddr;
        address.set_port(port);
        addresses.push(address);
    }
    Ok(addresses)
}

struct Names(BTreeMap<String, Entry>);

struct Entry {
    used_at: Instant,
    record: watch::Sender<Record>,
}

impl Names {
    /// A name stays while its lookup is in progress, so that the number of threads is bounded too.
    fn get_or_insert(&mut self, authority: &str, now: Instant) -> Option<watch::Sender<Record>> {
        if self.0.len() >= NAMES_MAX && !self.0.contains_key(authority) {
            let idle = self.0.iter().filter(|(_, entry)| entry.record.borrow().running_since().is_none());
            let oldest = idle.min_by_key(|(_, entry)| entry.used_at)?.0.clone();
            self.0.remove(&oldest);
        }
        let new = || Entry { used_at: now, record: watch::Sender::new(Record::default()) };
        let entry = self.0.entry(authority.to_owned()).or_insert_with(new);
        entry.used_at = now;
        Some(entry.record.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_idle_name_is_forgotten() {
        let mut names = Names(BTreeMap::new());
        let mut now = Instant::now();
        names.get_or_insert("running", now).unwrap().send_if_modified(|record| record.maybe_begin_lookup(now));
        for number in (1..NAMES_MAX).chain([1, NAMES_MAX]) {
            now += Duration::from_secs(1);
            names.get_or_insert(&number.to_string(), now).unwrap();
        }
        assert_eq!(names.0.len(), NAMES_MAX);
        assert_eq!(["running", "1", "2"].map(|name| names.0.contains_key(name)), [true, true, false]);
    }
}

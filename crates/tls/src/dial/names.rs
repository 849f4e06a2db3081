//! Looks up names with the system's resolver, and keeps their records for the whole process.
//!
//! Invariant: a name has at most one lookup in progress, whose result is stored even if no caller still waits. It has
//! its own thread: in a runtime's blocking pool, it would delay disk IO and the end of the process.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::record::{Problem, Record};

/// A lookup has this long before the last known addresses are used.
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

/// The addresses of `authority`, in the order in which to try them. If the lookup fails or is late, they are the last
/// known ones.
///
/// # Errors
/// No lookup of the name has succeeded yet.
pub async fn resolve(authority: &str) -> Result<Vec<SocketAddr>, LookupError> {
    if let Ok(address) = authority.parse() {
        return Ok(vec![address]);
    }
    let mut updates = look_up(authority)?;
    let running_since = updates.borrow().running_since();
    if let Some(since) = running_since {
        let is_known = !updates.borrow().addresses().is_empty();
        let limit = if is_known { LOOKUP_GRACE.saturating_sub(since.elapsed()) } else { Duration::MAX };
        // However the wait ends, the record has the outcome.
        drop(tokio::time::timeout(limit, updates.wait_for(|record| record.running_since() != Some(since))).await);
    }
    let record = updates.borrow();
    match record.problem(Instant::now()) {
        Some(problem) if record.addresses().is_empty() => Err(LookupError::new(authority, problem)),
        _ => Ok(record.addresses().to_vec()),
    }
}

/// Like [`resolve`], with a timeout.
///
/// # Errors
/// No lookup of the name has succeeded by then.
pub async fn resolve_within(authority: &str, limit: Duration) -> Result<Vec<SocketAddr>, LookupError> {
    let resolved = tokio::time::timeout(limit, resolve(authority)).await;
    resolved.unwrap_or_else(|_| Err(LookupError::new(authority, Problem::Slow)))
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

/// Makes later connections to `authority` try `address` last.
pub fn demote(authority: &str, address: SocketAddr) {
    update(authority, |record| record.demote(address));
}

/// Demotes the address of the last connection to `authority`, whose server has failed although it accepts connections.
pub fn rotate(authority: &str) {
    update(authority, Record::rotate);
}

pub(super) fn update(authority: &str, change: impl FnOnce(&mut Record)) {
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
            let result = authority.to_socket_addrs().map(Iterator::collect).map_err(|error| error.to_string());
            shared.send_modify(|record| record.on_lookup(Instant::now(), result));
        });
        if let Err(error) = spawned {
            record.send_modify(|record| record.on_lookup(now, Err(format!("cannot start a thread: {error}"))));
        }
    }
    Ok(record.subscribe())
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

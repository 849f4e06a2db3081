//! The audit log: who did what, from where, and whether it was allowed.
//!
//! ```text
//! {"time":"2026-01-02T03:04:05Z","user":"alice","from":"10.0.0.7:51234","call":"etcdserverpb.KV/Put",
//!  "keys":[{"write":"config/a"},{"read":"config/","to":"config0"}],"allowed":true}
//! {"call":"etcdserverpb.Auth/RoleGrantPermission","about":["app"],"keys":[{"read":"app/","to":"app0"}], and so on
//! ```
//!
//! Invariant: each authorization decision is one line of JSON, whatever bytes names and keys contain; a call that
//! accesses the store several times, such as `Lock`, has several. Values and passwords are never logged. A dedicated
//! thread writes the lines. If the disk is too slow, lines are dropped and the next one reports how many.
//! Polls of the console are the exception: while they are allowed, they are logged once a minute.

use std::fmt;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};

use bytes::Bytes;
use mvcc::{AuthChange, Command, Limit, LimitChange, Need, Right, Span};
use serde_json::{Map, Value, json};

use crate::clock;

/// The maximum number of lines queued for the writer thread.
const QUEUED_LINES_MAX: usize = 16_384;
/// The maximum number of keys listed in a line; further keys are only counted.
const KEYS_MAX: usize = 32;
/// The user name of an authentication attempt is truncated to this many characters, since anyone can send any length.
const NAME_CHARS_MAX: usize = 256;

/// A handle to the audit log's writer thread.
#[derive(Clone)]
pub struct AuditLog {
    lines: SyncSender<String>,
    missing: Arc<AtomicU64>,
}

impl fmt::Debug for AuditLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuditLog")
    }
}

/// The audit record of one call.
pub(crate) struct Entry<'a> {
    pub(crate) user: Option<&'a str>,
    pub(crate) from: Option<SocketAddr>,
    pub(crate) call: &'a str,
    /// The users, roles and limits that the call changes.
    pub(crate) about: &'a [&'a str],
    pub(crate) needs: &'a [Need],
    /// The reason, if the call was denied.
    pub(crate) refused: Option<&'a str>,
}

/// The users, roles and limits that a command changes, and the keys that it grants to a role or revokes from it.
pub(crate) fn changed(command: &Command) -> (Vec<&str>, Vec<Need>) {
    let change = match command {
        Command::Auth(change) => change,
        Command::Limit(change) => {
            let (LimitChange::Set { limit: Limit { name, .. }, .. } | LimitChange::Remove(name)) = &**change;
            return (vec![name], Vec::new());
        }
        _ => return Default::default(),
    };
    let rights = |read: bool, write: bool, span: Span| {
        let rights = [(read, Right::Read), (write, Right::Write)].into_iter().filter(|(has, _)| *has);
        rights.map(|(_, right)| Need::Keys(right, span.clone())).collect()
    };
    match change {
        AuthChange::Enable | AuthChange::Disable | AuthChange::Secret(_) => Default::default(),
        AuthChange::UserAdd(name, _)
        | AuthChange::UserDelete(name)
        | AuthChange::UserPassword(name, _)
        | AuthChange::RoleAdd(name)
        | AuthChange::RoleDelete(name) => (vec![name], Vec::new()),
        AuthChange::UserGrant(user, role) | AuthChange::UserRevoke(user, role) => (vec![user, role], Vec::new()),
        AuthChange::RoleGrant(role, permission) => {
            (vec![role], rights(permission.read, permission.write, permission.span()))
        }
        AuthChange::RoleRevoke(role, key, range_end) => (vec![role], rights(true, true, Span::new(key, range_end))),
    }
}

/// The name under which an authentication attempt is logged. An unknown name ends at its first colon: a client that has
/// a separate password sends all of `NAME:PASSWORD` as the name.
pub(crate) fn attempted_name(name: &str, is_known: bool) -> String {
    name.chars().take_while(|character| is_known || *character != ':').take(NAME_CHARS_MAX).collect()
}

impl AuditLog {
    /// Starts a thread that writes lines to `out`. It exits when the last handle is dropped.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(out: impl Write + Send + 'static) -> std::io::Result<Self> {
        let (lines, waiting) = sync_channel(QUEUED_LINES_MAX);
        let missing = Arc::<AtomicU64>::default();
        let counter = Arc::clone(&missing);
        std::thread::Builder::new().name("sinew-audit".to_owned()).spawn(move || write(out, &waiting, &counter))?;
        Ok(Self { lines, missing })
    }

    pub(crate) fn note(&self, entry: &Entry<'_>) {
        if let Err(TrySendError::Full(_)) = self.lines.try_send(entry.line(clock::unix_seconds())) {
            self.missing.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn write(mut out: impl Write, waiting: &Receiver<String>, missing: &AtomicU64) {
    // Warn once per run of failures, not once per line.
    let mut is_failing = false;
    while let Ok(line) = waiting.recv() {
        let missed = missing.swap(0, Ordering::Relaxed);
        let note = if missed == 0 { String::new() } else { format!("{}\n", json!({ "missing": missed })) };
        let written = out.write_all(format!("{note}{line}").as_bytes()).and_then(|()| out.flush());
        if let Err(error) = &written {
            missing.fetch_add(missed + 1, Ordering::Relaxed);
            if !is_failing {
                tracing::warn!(%error, "cannot write the audit log; entries are dropped until writing succeeds again");
            }
        }
        is_failing = written.is_err();
    }
}

/// Formats a key as text, escaping non-printable bytes.
fn text(key: &Bytes) -> Value {
    Value::String(key.escape_ascii().to_string())
}

fn named(need: &Need) -> Option<Value> {
    let (right, mut named) = match need {
        Need::User | Need::Root => return None,
        Need::Attached(right, lease) => {
            (right, Map::from_iter([("lease".to_owned(), json!(format!("{:x}", lease.0)))]))
        }
        Need::AllAttached(right) => (right, Map::from_iter([("lease".to_owned(), json!("all"))])),
        Need::Keys(right, span) => {
            let end = match span {
                Span::Key(_) => None,
                Span::Range(_, end) => Some(text(end)),
                Span::From(_) => Some(json!("\\x00")),
            };
            (right, end.map(|end| ("to".to_owned(), end)).into_iter().collect())
        }
    };
    let right = match right {
        Right::Read => "read",
        Right::Write => "write",
    };
    let key = if let Need::Keys(_, span) = need { text(span.start()) } else { json!(true) };
    named.insert(right.to_owned(), key);
    Some(Value::Object(named))
}

impl Entry<'_> {
    fn line(&self, now_s: u64) -> String {
        let mut line = Map::new();
        let mut put = |name: &str, value: Value| drop(line.insert(name.to_owned(), value));
        put("time", json!(clock::utc(now_s)));
        put("user", json!(self.user));
        put("from", json!(self.from.map(|from| from.to_string())));
        put("call", json!(self.call.trim_start_matches('/')));
        if !self.about.is_empty() {
            put("about", json!(self.about));
        }
        let keys: Vec<_> = self.needs.iter().filter_map(named).collect();
        if keys.len() > KEYS_MAX {
            put("more_keys", json!(keys.len() - KEYS_MAX));
        }
        if !keys.is_empty() {
            put("keys", keys.into_iter().take(KEYS_MAX).collect());
        }
        put("allowed", json!(self.refused.is_none()));
        if let Some(reason) = self.refused {
            put("reason", json!(reason));
        }
        format!("{}\n", Value::Object(line))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use base::LeaseId;

    use super::*;

    fn key(key: &'static [u8]) -> Span {
        Span::Key(Bytes::from_static(key))
    }

    #[test]
    fn a_line_is_one_object_whatever_names_and_keys_hold() {
        let needs = [
            Need::User,
            Need::Keys(Right::Write, key(b"a\n\"}\xff")),
            Need::Keys(Right::Read, Span::Range("b".into(), "c".into())),
            Need::Attached(Right::Write, LeaseId(255)),
        ];
        let entry = Entry {
            user: Some("eve\n{\"user\":\"root\"}\u{2028}"),
            from: Some("10.0.0.7:9".parse().expect("an address")),
            call: "/etcdserverpb.KV/Txn",
            about: &[],
            needs: &needs,
            refused: Some("etcdserver: permission denied"),
        };
        let line = entry.line(1_767_323_045);
        assert!(line.ends_with('\n') && line.lines().count() == 1, "{line}");
        let expected = json!({
            "time": "2026-01-02T03:04:05Z", "user": "eve\n{\"user\":\"root\"}\u{2028}", "from": "10.0.0.7:9",
            "call": "etcdserverpb.KV/Txn", "allowed": false, "reason": "etcdserver: permission denied",
            "keys": [{ "write": "a\\n\\\"}\\xff" }, { "read": "b", "to": "c" }, { "write": true, "lease": "ff" }],
        });
        assert_eq!(serde_json::from_str::<Value>(&line).expect("JSON"), expected);
    }

    #[test]
    fn an_auth_change_names_its_users_and_roles() {
        let permission = mvcc::Permission { key: "a".into(), range_end: "b".into(), read: true, write: false };
        let text = || "app".to_owned();
        for (change, expected) in [
            (AuthChange::UserGrant("al\n".to_owned(), text()), json!({ "about": ["al\n", "app"] })),
            (
                AuthChange::RoleGrant(text(), permission),
                json!({ "about": ["app"], "keys": [{ "read": "a", "to": "b" }] }),
            ),
            (
                AuthChange::RoleRevoke(text(), "a".into(), Bytes::new()),
                json!({ "about": ["app"], "keys": [{ "read": "a" }, { "write": "a" }] }),
            ),
            (AuthChange::UserPassword(text(), mvcc::Secret("hash".into())), json!({ "about": ["app"] })),
            (AuthChange::Enable, json!({})),
        ] {
            let command = Command::Auth(change);
            let (about, needs) = changed(&command);
            let entry = Entry { user: None, from: None, call: "/x", about: &about, needs: &needs, refused: None };
            let mut line: Value = serde_json::from_str(&entry.line(0)).expect("JSON");
            line.as_object_mut().expect("an object").retain(|name, _| ["about", "keys"].contains(&name.as_str()));
            assert_eq!(line, expected);
        }
    }

    #[test]
    fn many_keys_are_counted() {
        let needs = vec![Need::Keys(Right::Read, key(b"a")); KEYS_MAX + 5];
        let entry = Entry { user: None, from: None, call: "/x", about: &[], needs: &needs, refused: None };
        let line: Value = serde_json::from_str(&entry.line(0)).expect("JSON");
        assert_eq!((line["more_keys"].as_u64(), line["keys"].as_array().map(Vec::len)), (Some(5), Some(KEYS_MAX)));
    }

    /// A writer that blocks while the test holds its lock.
    struct Slow(Arc<Mutex<Vec<u8>>>);

    impl Write for Slow {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("no panic").extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_that_did_not_fit_are_counted_in_the_log() {
        let file = Arc::<Mutex<Vec<u8>>>::default();
        let held = file.lock().expect("no panic");
        let log = AuditLog::start(Slow(Arc::clone(&file))).expect("a thread");
        let entry = Entry { user: None, from: None, call: "/x", about: &[], needs: &[], refused: None };
        // The writer holds one line in addition to those in the queue.
        (0..QUEUED_LINES_MAX + 100).for_each(|_| log.note(&entry));
        drop(held);
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        let lines = loop {
            // The first line after the gap reports it.
            log.note(&entry);
            let text = String::from_utf8(file.lock().expect("no panic").clone()).expect("text");
            if let Some(line) = text.lines().find(|line| line.contains("missing")) {
                break line.to_owned();
            }
            assert!(std::time::Instant::now() < deadline, "the gap was not reported");
            std::thread::sleep(std::time::Duration::from_millis(5));
        };
        let missing: Value = serde_json::from_str(&lines).expect("JSON");
        assert!(missing["missing"].as_u64().is_some_and(|missing| missing >= 99), "{missing}");
    }
}

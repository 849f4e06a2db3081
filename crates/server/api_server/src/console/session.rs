//! Identifies the user of a request, and lists the keys that they may read.
//!
//! Invariant: that list only selects what to request. The request path authorizes every read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use member::errors::Error;
use member::request::{Authorizer, Context, RequestPath};
use member::state::MemberState;
use mvcc::{Auth, Need, RangeRequest, Span};
use serde_json::{Value, json};

use super::json::{base64, id};

/// How long a member tries to catch up before it refuses credentials.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The sender of a request.
pub(super) struct Session {
    /// `None` if authentication is disabled.
    pub(super) user: Option<String>,
    pub(super) is_root: bool,
    /// Sorted and disjoint.
    pub(super) readable: Vec<Interval>,
}

impl Session {
    pub(super) fn may_read(&self, key: &Bytes) -> bool {
        let started = &self.readable[..self.readable.partition_point(|interval| interval.key <= *key)];
        started.last().is_some_and(|interval| interval.end.as_ref().is_none_or(|end| key < end))
    }

    pub(super) fn may_read_all(&self) -> bool {
        self.readable == [Interval::of(Span::all())]
    }
}

/// A range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Interval {
    pub(super) key: Bytes,
    /// Exclusive; `None` means that there is no end.
    pub(super) end: Option<Bytes>,
}

impl Interval {
    pub(super) fn of(span: Span) -> Self {
        let (key, end) = match span {
            Span::Key(key) => (key.clone(), Some([&key[..], &[0]].concat().into())),
            Span::Range(key, end) => (key, Some(end)),
            Span::From(key) => (key, None),
        };
        // A request must not name the empty key.
        Self { key: key.max(Bytes::from_static(&[0])), end }
    }

    /// The request that reads these keys.
    pub(super) fn range(&self) -> RangeRequest {
        let range_end = self.end.clone().unwrap_or(Bytes::from_static(&[0]));
        RangeRequest { key: self.key.clone(), range_end, ..RangeRequest::default() }
    }

    /// The common keys, if there are any.
    pub(super) fn intersect(&self, other: &Self) -> Option<Self> {
        let key = (&self.key).max(&other.key).clone();
        let end = self.end.iter().chain(&other.end).min().cloned();
        end.as_ref().is_none_or(|end| key < *end).then_some(Self { key, end })
    }
}

/// Identifies users.
pub(super) struct Sessions {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
}

impl Sessions {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), authorizer: Arc::clone(&path.authorizer) }
    }

    /// Fails unless the sender is authenticated, or authentication is disabled. It needs no leader.
    pub(super) async fn identify(&self, context: &Context) -> Result<Session, Error> {
        let check = || self.authorizer.check(context, &[Need::User]);
        if let Err(refused) = check() {
            let allowed = self.authorizer.allow(context, || vec![Need::User]);
            tokio::time::timeout(CATCH_UP_TIMEOUT, allowed).await.map_err(|_| refused)??;
        }
        let name = check()?.1.map(|identity| identity.user);
        let (_, auth) = self.state.access.state.get();
        let user = name.as_ref().and_then(|name| auth.user(name));
        let is_root = name.is_none() || user.is_some_and(Auth::is_root);
        let roles = user.into_iter().flat_map(|user| &user.roles).filter_map(|role| auth.role(role));
        let spans = roles.flatten().filter(|permission| permission.read).map(|permission| permission.span());
        let readable = union(spans.chain(is_root.then(Span::all)).map(Interval::of).collect());
        Ok(Session { user: name, is_root, readable })
    }

    pub(super) fn describe(&self, session: &Session) -> Value {
        let interval = |keys: &Interval| json!({ "key": base64(&keys.key), "end": keys.end.as_deref().map(base64) });
        let me = self.state.member_list.me();
        json!({
            "auth_enabled": session.user.is_some(),
            "user": session.user,
            "root": session.is_root,
            "readable": session.readable.iter().map(interval).collect::<Value>(),
            "member": { "id": id(me.id.0), "name": me.name },
            "cluster_id": id(self.state.member_list.cluster().0),
            "version": env!("CARGO_PKG_VERSION"),
        })
    }
}

fn union(mut intervals: Vec<Interval>) -> Vec<Interval> {
    intervals.sort_by(|one, other| one.key.cmp(&other.key));
    let mut merged: Vec<Interval> = Vec::new();
    for next in intervals {
        match merged.last_mut() {
            Some(last) if last.end.as_ref().is_none_or(|end| next.key <= *end) => {
                last.end = last.end.take().zip(next.end).map(|(one, other)| one.max(other));
            }
            _ => merged.push(next),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval((key, end): (&'static str, &'static str)) -> Interval {
        Interval::of(Span::new(&key.into(), &end.into()))
    }

    #[test]
    fn overlapping_permissions_are_merged() {
        let granted = [("x", "\0"), ("b", "c"), ("a", "d"), ("d", "e"), ("k", ""), ("y", "z")];
        assert_eq!(union(granted.map(interval).into()), [("a", "e"), ("k", "k\0"), ("x", "\0")].map(interval));
    }

    #[test]
    fn a_key_is_readable_from_the_start_of_an_interval_until_before_its_end() {
        let session = Session { user: None, is_root: false, readable: [("b", "d"), ("x", "\0")].map(interval).into() };
        let readable = ["a", "b", "c", "d", "x", "z"].map(|key| session.may_read(&key.into()));
        assert_eq!(readable, [false, true, true, false, true, true]);
        assert!(!session.may_read_all());
    }

    #[test]
    fn an_intersection_is_never_empty() {
        assert_eq!(interval(("a", "c")).intersect(&interval(("b", "\0"))), Some(interval(("b", "c"))));
        assert_eq!(interval(("a", "c")).intersect(&interval(("c", "d"))), None);
    }
}

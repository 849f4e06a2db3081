//! Checks the permissions that a request needs against the roles of its user.
//!
//! Invariant: a span is permitted only if the user's permissions together cover every key in it. `model::auth::needs`
//! determines what a request needs.

use std::ops::Bound;

use bytes::Bytes;

use super::{Auth, ROOT, User};
use crate::model::auth::{Identity, Need, Permission, Right};
use crate::model::reject::{ReadError, Reject};
use crate::model::span::Span;
use crate::store::engine::View;
use crate::store::keys;

/// How far a permission reaches.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    /// Up to this key, which is not in it.
    To(Bytes),
    Everything,
}

impl Permission {
    fn allows(&self, right: Right) -> bool {
        match right {
            Right::Read => self.read,
            Right::Write => self.write,
        }
    }

    fn reach(&self) -> Reach {
        match self.span() {
            Span::Key(key) => Reach::To([&key[..], &[0]].concat().into()),
            Span::Range(_, end) => Reach::To(end),
            Span::From(_) => Reach::Everything,
        }
    }
}

impl Auth {
    /// Whether the user may do everything.
    #[must_use]
    pub fn is_root(user: &User) -> bool {
        user.roles.contains(ROOT)
    }

    /// Whether the user's roles together allow this for every key of the span.
    #[must_use]
    pub fn may(&self, user: &User, right: Right, wanted: &Span) -> bool {
        if Self::is_root(user) {
            return true;
        }
        let held = || {
            let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
            roles.flatten().filter(|permission| permission.allows(right))
        };
        let mut at = wanted.start().clone();
        loop {
            let is_covered = match wanted {
                Span::Key(only) => at > *only,
                Span::Range(_, end) => at >= *end,
                Span::From(_) => false,
            };
            if is_covered {
                return true;
            }
            // The one that reaches farthest from here.
            match held().filter(|permission| permission.span().contains(&at)).map(Permission::reach).max() {
                None => return false,
                Some(Reach::Everything) => return true,
                Some(Reach::To(end)) => at = end,
            }
        }
    }

    /// Whether whoever asks is allowed all of this; `None` is somebody without a name. `view` must show the leases.
    ///
    /// # Errors
    /// The refusal, in etcd's words; or damage.
    pub fn check(&self, who: Option<&Identity>, needs: &[Need], view: &dyn View) -> Result<(), ReadError> {
        if !self.enabled {
            return Ok(());
        }
        let who = who.filter(|who| !who.user.is_empty()).ok_or(Reject::UserEmpty)?;
        let user = self.users.get(&who.user);
        if user.is_some_and(|user| user.since > who.revision) {
            return Err(Reject::OldAuthRevision.into());
        }
        for need in needs {
            match need {
                Need::User => {}
                // Not bound to the auth revision, as in etcd: one change of users may follow the other.
                Need::Root => {
                    if !Self::is_root(user.ok_or(Reject::UserNotFound)?) {
                        return Err(Reject::PermissionDenied.into());
                    }
                }
                Need::Keys(right, span) => {
                    let user = self.current(who, user)?;
                    if !self.may(user, *right, span) {
                        return Err(Reject::PermissionDenied.into());
                    }
                }
                Need::Attached(right, lease) => {
                    self.check_attached(self.current(who, user)?, *right, keys::attachment_bounds(*lease), view)?;
                }
                Need::AllAttached(right) => {
                    self.check_attached(self.current(who, user)?, *right, keys::all_attachments(), view)?;
                }
            }
        }
        Ok(())
    }

    /// The user, if nothing has changed since it was recognized.
    fn current<'a>(&self, who: &Identity, user: Option<&'a User>) -> Result<&'a User, Reject> {
        if who.revision < self.revision {
            return Err(Reject::OldAuthRevision);
        }
        user.ok_or(Reject::PermissionDenied)
    }

    fn check_attached(
        &self,
        user: &User,
        right: Right,
        (from, to): (Bound<Bytes>, Bound<Bytes>),
        view: &dyn View,
    ) -> Result<(), ReadError> {
        if Self::is_root(user) {
            return Ok(());
        }
        for row in view.scan(from, to) {
            if !self.may(user, right, &Span::Key(keys::attached_key(&row?.0))) {
                return Err(Reject::PermissionDenied.into());
            }
        }
        Ok(())
    }
}

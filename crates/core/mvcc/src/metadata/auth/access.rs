//! Checks the permissions that a request needs against the roles of its user.
//!
//! Invariant: a span is permitted only if the user's permissions together cover every key in it. `model::auth::needs`
//! determines what a request needs.

use std::cell::LazyCell;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::coverage::Coverage;
use super::{Auth, ROOT, User};
use crate::model::auth::{Identity, Need, Right};
use crate::model::reject::{ReadError, Reject};
use crate::model::span::Span;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::state::state;

impl Auth {
    /// Whether the user may do everything.
    #[must_use]
    pub fn is_root(user: &User) -> bool {
        user.roles.contains(ROOT)
    }

    /// Whether the user's roles together allow this for every key of the span.
    #[must_use]
    pub fn may(&self, user: &User, right: Right, wanted: &Span) -> bool {
        Self::is_root(user) || self.coverage_of(user).allows(right, wanted)
    }

    /// Checks that the caller has all these permissions; `None` is an unauthenticated caller. `view` must contain the
    /// leases.
    ///
    /// # Errors
    /// The reject that etcd would return, or a fault if the store is corrupt.
    pub fn check(&self, who: Option<&Identity>, needs: &[Need], view: &dyn View) -> Result<(), ReadError> {
        if !self.enabled {
            return Ok(());
        }
        let who = who.filter(|who| !who.user.is_empty()).ok_or(Reject::UserEmpty)?;
        let user = self.users.get(&who.user);
        if user.is_some_and(|user| user.since > who.revision) {
            return Err(Reject::OldAuthRevision.into());
        }
        // It is looked up once for all keys of a request. `None` if the user is root.
        let coverage = LazyCell::new(|| user.filter(|user| !Self::is_root(user)).map(|user| self.coverage_of(user)));
        for need in needs {
            match need {
                Need::User => {}
                // As in etcd, this ignores the auth revision, so that an administrator can make consecutive changes.
                Need::Root => {
                    if !Self::is_root(user.ok_or(Reject::UserNotFound)?) {
                        return Err(Reject::PermissionDenied.into());
                    }
                }
                Need::Keys(right, span) => {
                    self.current(who, user)?;
                    if coverage.as_ref().is_some_and(|coverage| !coverage.allows(*right, span)) {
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

    /// Carries an identity over changes of other users and of roles: permissions are checked against the current state
    /// anyway. If the user was deleted or its password changed, the identity keeps its old revision and is rejected for
    /// it.
    ///
    /// A token from a later revision is lowered to this one, so that the meta group checks a write that a lagging
    /// member allowed against the later changes.
    #[must_use]
    pub fn at_current_revision(&self, identity: Identity) -> Identity {
        let is_unchanged = self.user(&identity.user).is_some_and(|user| user.since <= identity.revision);
        if is_unchanged { Identity { revision: self.revision, ..identity } } else { identity }
    }

    fn coverage_of(&self, user: &User) -> Arc<Coverage> {
        let permissions = user.roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        self.coverage.get_or_insert_with(&user.roles, || Coverage::new(permissions))
    }

    /// Returns the user, provided that the auth revision has not changed since authentication.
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
        // The keys of a retired store are checked in its targets.
        if Self::is_root(user) || state(view)?.is_retired() {
            return Ok(());
        }
        let coverage = self.coverage_of(user);
        for row in view.scan(from, to) {
            if !coverage.allows(right, &Span::Key(keys::attached_key(&row?.0))) {
                return Err(Reject::PermissionDenied.into());
            }
        }
        Ok(())
    }
}

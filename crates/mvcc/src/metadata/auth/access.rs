//! What a request needs to be allowed, and whether a user has it.
//!
//! Invariant: the needs of a command cover every key that it reads, compares, writes or answers with, on all of its
//! paths, nested transactions included. A property test runs commands and looks at what they touched.

use std::ops::Bound;

use base::LeaseId;
use bytes::Bytes;

use super::{Auth, Identity, Permission, ROOT, User};
use crate::model::command::{Command, DeleteRange, LeaseStep, Op, Put, RangeRequest, Txn};
use crate::model::reject::Reject;
use crate::model::span::Span;
use crate::read::range::ReadError;
use crate::store::engine::View;
use crate::store::keys;

/// What is done with keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// They are read, compared or watched.
    Read,
    /// They are put or deleted.
    Write,
}

/// One thing that a user must be allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    /// Nothing but to be a user.
    User,
    /// The root role.
    Root,
    /// A right for all keys of the span.
    Keys(Right, Span),
    /// A right for all keys that are attached to a lease.
    Attached(Right, LeaseId),
    /// A right for all keys that are attached to any lease.
    AllAttached(Right),
}

impl Command {
    /// What a user must be allowed to have this done.
    #[must_use]
    pub fn needs(&self) -> Vec<Need> {
        let mut needs = Vec::new();
        match self {
            Self::Put(put) => of_put(put, &mut needs),
            Self::DeleteRange(delete) => of_delete(delete, &mut needs),
            Self::Txn(txn) => of_txn(txn, &mut needs),
            Self::LeaseGrant(_) => needs.push(Need::User),
            Self::LeaseRevoke(revoke) => needs.push(Need::Attached(Right::Write, revoke.id)),
            Self::LeaseStep(LeaseStep::Revoke(lease)) => needs.push(Need::Attached(Right::Write, lease.id)),
            Self::Compact(_)
            | Self::LeaseExpire(_)
            | Self::LeaseCheckpoint(_)
            | Self::LeaseStep(_)
            | Self::Transaction(_)
            | Self::Alarm(_)
            | Self::Member(_)
            | Self::ReserveRevisions(_)
            | Self::ClusterVersion(_)
            | Self::Rule(_)
            | Self::Auth(_) => needs.push(Need::Root),
            Self::ByUser(request) => return request.command.needs(),
            Self::Stamped(stamped) => return stamped.command.needs(),
        }
        needs
    }

    /// Whether only clients have this done: a member proposes it for a user, or while users do not count.
    #[must_use]
    pub fn is_of_clients(&self) -> bool {
        match self {
            Self::Put(_) | Self::DeleteRange(_) | Self::Txn(_) | Self::LeaseGrant(_) | Self::LeaseRevoke(_) => true,
            Self::LeaseStep(step) => matches!(step, LeaseStep::Revoke(_)),
            Self::Auth(change) => !matches!(change, super::AuthChange::Secret(_)),
            Self::Compact(_)
            | Self::LeaseExpire(_)
            | Self::LeaseCheckpoint(_)
            | Self::Transaction(_)
            | Self::Alarm(_)
            | Self::Member(_)
            | Self::ReserveRevisions(_)
            | Self::Rule(_)
            | Self::ClusterVersion(_) => false,
            Self::ByUser(_) => true,
            Self::Stamped(stamped) => stamped.command.is_of_clients(),
        }
    }
}

impl RangeRequest {
    /// What a user must be allowed to read this.
    #[must_use]
    pub fn needs(&self) -> Vec<Need> {
        vec![Need::Keys(Right::Read, Span::new(&self.key, &self.range_end))]
    }
}

impl Txn {
    /// What a user must be allowed to have this done.
    #[must_use]
    pub fn needs(&self) -> Vec<Need> {
        let mut needs = Vec::new();
        of_txn(self, &mut needs);
        needs
    }
}

fn of_put(put: &Put, needs: &mut Vec<Need>) {
    needs.push(Need::Keys(Right::Write, Span::Key(put.key.clone())));
    if put.prev_kv {
        needs.push(Need::Keys(Right::Read, Span::Key(put.key.clone())));
    }
    if put.lease.0 != 0 {
        // Who shares a lease can lose his keys with it, and who may not revoke it must not hang anything on it.
        needs.push(Need::Attached(Right::Write, put.lease));
    }
}

fn of_delete(delete: &DeleteRange, needs: &mut Vec<Need>) {
    let span = Span::new(&delete.key, &delete.range_end);
    if delete.prev_kv {
        needs.push(Need::Keys(Right::Read, span.clone()));
    }
    needs.push(Need::Keys(Right::Write, span));
}

fn of_txn(txn: &Txn, needs: &mut Vec<Need>) {
    // Even one without operations tells something to its sender.
    needs.push(Need::User);
    needs.extend(txn.compares.iter().map(|compare| {
        let span = Span::new(&compare.key, &compare.range_end);
        Need::Keys(Right::Read, span)
    }));
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(range) => needs.append(&mut range.needs()),
            Op::Put(put) => of_put(put, needs),
            Op::DeleteRange(delete) => of_delete(delete, needs),
            Op::Txn(nested) => of_txn(nested, needs),
            Op::Empty => {}
        }
    }
}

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

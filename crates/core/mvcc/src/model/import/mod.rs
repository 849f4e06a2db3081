//! The steps of an import, which copies another store with its original revisions.
//!
//! Invariant: every step may be repeated or delayed. Changes apply only where they begin at the store's cursor, and the
//! cursor never moves back. `apply::machine::import` applies the steps, and `batcher` cuts a history into them.

mod batcher;
pub(crate) mod codec;

use std::collections::{BTreeMap, BTreeSet};

use base::limits::{IMPORT_EVENTS_MAX, IMPORT_LEASES_MAX, KEY_BYTES_MAX};
use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;

pub use batcher::ImportBatcher;

use crate::model::auth::{Permission, Secret};
use crate::model::command::LeaseGrant;
use crate::model::outcome::{Event, EventKind, KeyValue};
use crate::model::reject::Reject;

/// The highest revision or version that can be imported. It leaves as many again for later writes.
pub(crate) const NUMBER_MAX: i64 = 1 << 61;

/// A step of an import. Its outcome is the cursor after it.
///
/// Clients send the first four. With several partitions, `procedures::procedure` carries them out using the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Import {
    /// Applies changes if they begin at the cursor, and does nothing otherwise.
    Changes(ImportChanges),
    /// Adds, updates and removes leases.
    Leases(ImportLeases),
    /// Replaces all users and roles.
    Users(ImportUsers),
    /// Ends the import, if this is the revision of the cursor. The events of an incomplete revision are discarded.
    Finish(Revision),
    /// In group 0: stores changes that are about to be sent to the partitions, if they begin at the cursor and no
    /// others are stored. They are deleted when the cursor advances.
    Record(ImportChanges),
    /// In group 0: accepts no more changes, if this is the revision of the cursor and none are recorded.
    Freeze(Revision),
    /// In group 0, once it is frozen: notes that a partition has keys of these leases.
    Note(GroupId, Vec<LeaseId>),
    /// In a partition: like `Finish`, and replaces the lease copies by those that its keys need.
    Open {
        /// The revision of the cursor.
        revision: Revision,
        /// The number of the copies, which `Freeze` has assigned.
        number: u64,
    },
}

/// A position in the history of the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ImportCursor {
    /// All events up to this revision precede the position.
    pub revision: Revision,
    /// So do this many events of `revision + 1`. Nonzero only within a revision that spans several commands.
    pub events: u32,
}

/// The events between two positions. A store that holds only some of the keys receives only their events.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImportChanges {
    /// The cursor that the store must have.
    pub from: ImportCursor,
    /// The cursor afterwards. It is above `from`.
    pub to: ImportCursor,
    /// The events in the order of the source; those below its compaction floor in any order of keys.
    pub events: Vec<ImportEvent>,
}

/// One change of one key in the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImportEvent {
    /// The pair was written at its mod revision.
    Put(KeyValue),
    /// The key was deleted at this revision.
    Delete(Bytes, Revision),
}

/// Changes of the source's leases. Only the listed leases change, so an outdated step cannot remove a newer lease.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImportLeases {
    /// The leases to add or update, with their granted TTLs.
    pub leases: Vec<LeaseGrant>,
    /// The leases to remove before that. Their keys stay until the events that delete them arrive.
    pub removed: Vec<LeaseId>,
}

/// The users and roles of the source.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImportUsers {
    /// Whether authentication is enabled.
    pub is_enabled: bool,
    /// The auth revision of the source, or 0. If anything changes, the store's rises at least to it.
    pub revision: u64,
    /// The users by name.
    pub users: BTreeMap<String, ImportUser>,
    /// The permissions of each role, in any order.
    pub roles: BTreeMap<String, Vec<Permission>>,
}

/// A user of the source.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImportUser {
    /// The password hash; `None` for a user without a password.
    pub password: Option<Secret>,
    /// The names of the user's roles.
    pub roles: BTreeSet<String>,
}

impl Import {
    /// The checks that need no state.
    pub(crate) fn validate(&self) -> Result<(), Reject> {
        match self {
            Self::Changes(changes) | Self::Record(changes) => changes.validate(),
            Self::Leases(leases) => leases.validate(),
            Self::Users(users) => users.validate(),
            Self::Note(_, leases) => require(leases.len() <= IMPORT_LEASES_MAX && !leases.contains(&LeaseId(0))),
            Self::Finish(_) | Self::Freeze(_) | Self::Open { .. } => Ok(()),
        }
    }
}

impl ImportCursor {
    /// The position after all events of `revision`.
    #[must_use]
    pub const fn after(revision: Revision) -> Self {
        Self { revision, events: 0 }
    }
}

impl ImportChanges {
    /// The same positions without the events: what group 0 applies once the partitions have applied those.
    #[must_use]
    pub const fn without_events(&self) -> Self {
        Self { from: self.from, to: self.to, events: Vec::new() }
    }

    /// The changes for each of `partitions`, even for one without events. `place` returns the partition of a key.
    pub fn split(
        &self,
        partitions: impl IntoIterator<Item = GroupId>,
        place: impl Fn(&[u8]) -> GroupId,
    ) -> BTreeMap<GroupId, Self> {
        let mut parts: BTreeMap<_, _> = partitions.into_iter().map(|group| (group, self.without_events())).collect();
        for event in &self.events {
            if let Some(part) = parts.get_mut(&place(event.key())) {
                part.events.push(event.clone());
            }
        }
        parts
    }

    pub(crate) fn validate(&self) -> Result<(), Reject> {
        require(Revision(1) <= self.from.revision && self.from < self.to && self.to.revision.0 < NUMBER_MAX)?;
        // The events of the first revision are numbered from `from.events` on.
        let end = if self.to.revision == self.from.revision { self.to.events } else { u32::MAX };
        require(self.events.len() <= IMPORT_EVENTS_MAX.min((end - self.from.events) as usize))?;
        let last = Revision(self.to.revision.0 + i64::from(self.to.events > 0));
        for event in &self.events {
            check_name(event.key(), Reject::EmptyKey)?;
            require((Revision(2)..=last).contains(&event.revision()))?;
            if let ImportEvent::Put(pair) = event {
                require((Revision(1)..=pair.mod_revision).contains(&pair.create_revision))?;
                require((1..=NUMBER_MAX).contains(&pair.version))?;
            }
        }
        Ok(())
    }
}

impl ImportEvent {
    /// The key.
    #[must_use]
    pub const fn key(&self) -> &Bytes {
        match self {
            Self::Put(KeyValue { key, .. }) | Self::Delete(key, _) => key,
        }
    }

    /// The revision of the change.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        match self {
            Self::Put(KeyValue { mod_revision: revision, .. }) | Self::Delete(_, revision) => *revision,
        }
    }

    /// The bytes of its key and value.
    pub(crate) const fn bytes(&self) -> usize {
        match self {
            Self::Put(pair) => pair.key.len() + pair.value.len(),
            Self::Delete(key, _) => key.len(),
        }
    }
}

impl From<Event> for ImportEvent {
    fn from(event: Event) -> Self {
        match event.kind {
            EventKind::Put => Self::Put(event.kv),
            EventKind::Delete => Self::Delete(event.kv.key, event.kv.mod_revision),
        }
    }
}

impl ImportLeases {
    /// The steps that add these leases.
    pub fn adding(leases: &[LeaseGrant]) -> impl Iterator<Item = Self> {
        leases.chunks(IMPORT_LEASES_MAX).map(|page| Self { leases: page.to_vec(), removed: Vec::new() })
    }

    fn validate(&self) -> Result<(), Reject> {
        require(self.leases.len() + self.removed.len() <= IMPORT_LEASES_MAX)?;
        require(self.leases.iter().all(|lease| lease.id.0 != 0))?;
        self.leases.iter().try_for_each(LeaseGrant::validate)
    }
}

impl ImportUsers {
    /// Permissions are not checked for empty ranges, which older releases of etcd accept. They permit nothing.
    fn validate(&self) -> Result<(), Reject> {
        require(self.revision <= NUMBER_MAX.unsigned_abs())?;
        self.users.keys().try_for_each(|name| check_name(name.as_bytes(), Reject::UserEmpty))?;
        self.roles.keys().try_for_each(|name| check_name(name.as_bytes(), Reject::RoleEmpty))
    }
}

pub(crate) const fn require(condition: bool) -> Result<(), Reject> {
    if condition { Ok(()) } else { Err(Reject::ImportMalformed) }
}

/// Checks a name that becomes part of a row key.
const fn check_name(name: &[u8], if_empty: Reject) -> Result<(), Reject> {
    match name.len() {
        0 => Err(if_empty),
        1..=KEY_BYTES_MAX => Ok(()),
        _ => Err(Reject::KeyTooLong),
    }
}

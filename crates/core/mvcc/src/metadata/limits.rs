//! The limits for clients: one row in group 0, which snapshots include.
//!
//! Invariant: names are unique, and there are at most [`LimitSet::MAX`] limits. The row exists only if there is one.

use base::{DecodeError, Fault, codec};
use bytes::Bytes;

use crate::model::limit::{Limit, LimitChange};
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// The stored limits, in the order of their names. Some may have expired.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LimitSet(Vec<Limit>);

impl LimitSet {
    /// The maximum number of limits. Changing it needs a new cluster version.
    pub const MAX: usize = 256;

    /// The limits in a row of a snapshot, if it is their row.
    ///
    /// # Errors
    /// The row is malformed.
    pub fn in_row(row_key: &[u8], row: &Bytes) -> Result<Option<Self>, Fault> {
        (row_key == keys::LIMITS).then(|| Self::decode(row.clone())).transpose()
    }

    /// All limits.
    #[must_use]
    pub fn all(&self) -> &[Limit] {
        &self.0
    }

    /// Reads the limits from the store of group 0.
    ///
    /// # Errors
    /// The row is malformed.
    pub fn load(view: &dyn View) -> Result<Self, Fault> {
        view.get(keys::LIMITS)?.map_or(Ok(Self::default()), Self::decode)
    }

    /// Stages a change, and returns the limits after it. `None` if there are too many, or none has the name to remove.
    pub(crate) fn changed(&self, rows: &mut Staged, change: &LimitChange) -> Option<Self> {
        let mut limits = self.0.clone();
        match change {
            LimitChange::Set { limit, now_ms } => {
                limits.retain(|other| other.name != limit.name && other.applies_at(*now_ms));
                limits.insert(limits.partition_point(|other| other.name < limit.name), limit.clone());
            }
            LimitChange::Remove(name) => drop(limits.remove(limits.iter().position(|limit| limit.name == *name)?)),
        }
        (limits.len() <= Self::MAX).then(|| {
            rows.write(vec![(Bytes::from_static(keys::LIMITS), (!limits.is_empty()).then(|| codec::encode(&limits)))]);
            Self(limits)
        })
    }

    fn decode(row: Bytes) -> Result<Self, Fault> {
        let corrupt = |error: DecodeError| Fault::corrupt("row mlimits", error.to_string());
        codec::decode(row, "limits").map(Self).map_err(corrupt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::limit::{LimitSubject, Resource};
    use crate::store::engine::{Engine as _, MemEngine};

    fn set(name: &str, expires_ms: Option<u64>, now_ms: u64) -> LimitChange {
        let (subject, bounds) = (LimitSubject::Prefix("p".into()), [(Resource::Keys, 3)].into());
        LimitChange::Set { limit: Limit { name: name.into(), subject, bounds, is_observed: false, expires_ms }, now_ms }
    }

    /// Applies a change to the stored limits, and returns how many there are then.
    fn check(rows: &mut Staged, change: &LimitChange) -> Option<usize> {
        let before = LimitSet::load(rows).unwrap();
        let after = before.changed(rows, change);
        assert_eq!(LimitSet::load(rows).as_ref(), Ok(after.as_ref().unwrap_or(&before)));
        after.map(|limits| limits.all().len())
    }

    #[test]
    fn the_row_has_these_bytes_until_its_last_limit_is_removed() {
        let (mut rows, remove) = (Staged::new(MemEngine::new().view()), LimitChange::Remove("a".into()));
        assert_eq!(check(&mut rows, &set("a", None, 0)), Some(1));
        assert_eq!(rows.get(b"mlimits"), Ok(Some(Bytes::from_static(b"\x01\x01a\x01\x01p\x01\x06\x03\0\0"))));
        assert_eq!([check(&mut rows, &remove), check(&mut rows, &remove)], [Some(0), None]);
        assert_eq!(rows.get(b"mlimits"), Ok(None));
        assert!(LimitSet::in_row(b"mlimits", &Bytes::from_static(b"\x01\x01a")).is_err());
    }

    #[test]
    fn a_full_set_accepts_replacements_and_new_limits_once_others_have_expired() {
        let mut rows = Staged::new(MemEngine::new().view());
        for number in 0..LimitSet::MAX {
            assert_eq!(check(&mut rows, &set(&number.to_string(), Some(10), 0)), Some(number + 1));
        }
        assert_eq!(check(&mut rows, &set("new", None, 9)), None);
        assert_eq!(check(&mut rows, &set("7", None, 9)), Some(LimitSet::MAX));
        assert_eq!(check(&mut rows, &set("new", None, 10)), Some(2));
    }
}

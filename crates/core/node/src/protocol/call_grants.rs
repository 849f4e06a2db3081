//! A response of the revision oracle that a member forwards with a call, so that the holder need not request one.
//!
//! Invariant: the oracle has reported all its grants up to the revision to the calling member. To the holder this is a
//! response that was delayed for an unknown time: it shows up to where replicas are complete, but not that they are
//! recent, and nothing about users and roles.

use std::sync::Arc;

use base::codec::list_up_to;
use base::{DecodeError, GroupId, Index, Reader, Revision, codec, put};
use bytes::Bytes;
use placement::PARTITIONS_MAX;

use super::Grants;

/// No request of a read or a feed begins with this byte.
const PREFIX: u8 = 0;
/// Arithmetic on a higher revision could overflow.
const REVISION_MAX: i64 = i64::MAX - 16;

/// A revision, and what the partitions of a call must apply to be complete up to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CallGrants {
    pub(super) revision: Revision,
    pub(super) epoch: Index,
    /// The last grant of each partition, in ascending order.
    pub(super) last: Vec<(GroupId, Revision)>,
}

impl CallGrants {
    /// The revision, which the oracle has reached.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// The epoch and the grants of these partitions. One that is not listed may have been granted any revision.
    #[must_use]
    pub fn of(&self, partitions: &[GroupId]) -> (Index, Grants) {
        let mut grants = Grants::default();
        for partition in partitions {
            let position = self.last.binary_search_by_key(partition, |(listed, _)| *listed);
            grants.record(*partition, position.map_or(self.revision, |position| self.last[position].1));
        }
        (self.epoch, grants)
    }

    /// The body of a call: the grants, if there are any, and then the encoded request.
    #[must_use]
    pub fn prepend(grants: Option<Self>, request: Bytes) -> Bytes {
        let Some(grants) = grants else { return request };
        let mut out = Vec::with_capacity(64 + request.len());
        put!(&mut out, PREFIX, grants);
        out.extend_from_slice(&request);
        out.into()
    }

    /// The reverse of [`Self::prepend`].
    pub fn split(body: Bytes) -> Result<(Option<Arc<Self>>, Bytes), DecodeError> {
        if body.first() != Some(&PREFIX) {
            return Ok((None, body));
        }
        let mut reader = Reader::new(body.clone());
        reader.u8("prefix")?;
        let grants = reader.read_if("grants", |grants: &Self| (0..=REVISION_MAX).contains(&grants.revision.0))?;
        Ok((Some(Arc::new(grants)), body.slice(reader.position()..)))
    }
}

codec!(struct CallGrants { revision, epoch, last: list_up_to::<{ PARTITIONS_MAX as usize }, _> });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{KnownGrants, UNNAMED};

    const PARTITIONS: [GroupId; 2] = [GroupId(1), GroupId(2)];

    fn known() -> KnownGrants {
        let mut known = KnownGrants::default();
        known.record(Index(3), Revision(9), vec![(UNNAMED, Revision(4)), (GroupId(2), Revision(7))]);
        known
    }

    #[test]
    fn a_call_has_these_bytes() {
        let grants = known().for_call(&PARTITIONS, Revision(8));
        let request = Bytes::from_static(b"\x01");
        let body = CallGrants::prepend(grants.clone(), request.clone());
        assert_eq!(body, &b"\0\x10\x03\x02\x01\x08\x02\x0e\x01"[..]);
        assert_eq!(CallGrants::split(body.clone()), Ok((grants.map(Arc::new), request.clone())));
        assert_eq!(CallGrants::split(request.clone()), Ok((None, request)));
        for length in 1..body.len() - 1 {
            assert!(CallGrants::split(body.slice(..length)).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn a_revision_out_of_range_is_rejected() {
        for revision in [-1, i64::MAX].map(Revision) {
            let grants = CallGrants { revision, epoch: Index(1), last: Vec::new() };
            assert!(CallGrants::split(CallGrants::prepend(Some(grants), Bytes::new())).is_err(), "{revision}");
        }
    }

    #[test]
    fn grants_are_forwarded_only_if_they_reach_the_revision() {
        assert_eq!(known().for_call(&PARTITIONS, Revision(10)), None);
    }

    #[test]
    fn a_partition_that_is_not_listed_must_reach_the_revision() {
        let groups = [1, 2, 3].map(GroupId);
        let (_, grants) = known().for_call(&PARTITIONS, Revision(9)).unwrap().of(&groups);
        assert_eq!(groups.map(|group| grants.last_of(group).0), [4, 7, 9]);
    }
}

//! A segment: the changes of a cluster between two revisions, with the times at which it had some of them.
//!
//! Invariant: a segment has whole revisions, so no transaction is torn where an archive ends. One that was truncated or
//! altered, or that contradicts itself, is never returned.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};

use api::mvccpb::event::EventType;
use api::mvccpb::{Event, KeyValue};
use api::sinew::v1::{ImportUsersRequest, ImportedLease};
use base::HistoryId;
use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use prost::{Enumeration, Message};
use sha2::{Digest as _, Sha256};

use crate::catalog::segment_damage;
use crate::error::{Damage, Error};
use crate::retention::Policy;
use crate::settings::Settings;

/// The first bytes of a segment. The last of them is the version of the format.
const MAGIC: &[u8; 8] = b"SINEWSG1";
const DIGEST_BYTES: usize = 32;
/// The largest message, before compression. Only a single revision of that size could reach it.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// The cluster had reached `revision` at this time.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Mark {
    /// The time; see [`Clocks::recorded`](crate::Clocks::recorded).
    #[prost(uint64, tag = "1")]
    pub unix_ms: u64,
    /// The revision of a linearizable read that had just returned.
    #[prost(int64, tag = "2")]
    pub revision: i64,
}

/// Why a chain does not continue the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum Gap {
    /// It is the first.
    Start = 0,
    /// The cluster had compacted the changes in between.
    Compacted = 1,
    /// It is of another cluster, or of another history.
    Adopted = 2,
    /// The last segment was damaged.
    Damaged = 3,
    /// The last segment had a date in the future.
    FutureDate = 4,
}

/// The contents of a segment. A *chain* is a sequence of segments without a gap between their revisions.
#[derive(Clone, PartialEq, Message)]
pub struct Segment {
    /// Its number, from 1.
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    /// The number of the first segment of its chain.
    #[prost(uint64, tag = "2")]
    pub chain: u64,
    /// Why that chain began.
    #[prost(enumeration = "Gap", tag = "3")]
    pub gap: i32,
    /// The cluster.
    #[prost(uint64, tag = "4")]
    pub cluster_id: u64,
    /// The digest of the previous segment; empty in the first of a chain.
    #[prost(bytes = "bytes", tag = "5")]
    pub previous_digest: Bytes,
    /// The revision before its events.
    #[prost(int64, tag = "6")]
    pub after: i64,
    /// The revision up to which its events are complete.
    #[prost(int64, tag = "7")]
    pub through: i64,
    /// The events, in the order of a watch.
    #[prost(message, repeated, tag = "8")]
    pub events: Vec<Event>,
    /// Ascending, and none above `through`. The first repeats the last of the previous segment, so there is always one.
    #[prost(message, repeated, tag = "9")]
    pub marks: Vec<Mark>,
    /// A pair that the cluster had at `after`, see [`witness_of`]. It distinguishes clusters with the same ID.
    /// An empty key means that the cluster had no keys at `through`, unless a put has survived.
    #[prost(message, optional, tag = "10")]
    pub witness: Option<KeyValue>,
    /// The leases that are new, or all of them.
    #[prost(message, repeated, tag = "11")]
    pub leases: Vec<ImportedLease>,
    /// Whether `leases` has all of them.
    #[prost(bool, tag = "12")]
    pub has_all_leases: bool,
    /// Otherwise, the leases that have ended.
    #[prost(int64, repeated, tag = "13")]
    pub ended_leases: Vec<i64>,
    /// All users and roles, if they have changed.
    #[prost(message, optional, tag = "14")]
    pub users: Option<ImportUsersRequest>,
    /// The auth revision of the last users that were recorded, or at the start of the chain.
    #[prost(uint64, tag = "15")]
    pub auth_revision: u64,
    /// Whether authentication was enabled then.
    #[prost(bool, tag = "16")]
    pub auth_enabled: bool,
    /// What the archive remembers; absent if release 0.4 wrote the segment.
    #[prost(message, optional, tag = "17")]
    pub policy: Option<Policy>,
    /// The limits and the settings of automatic partitions, if they may have changed.
    #[prost(message, optional, tag = "18")]
    pub settings: Option<Settings>,
}

/// A segment as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encoded(pub Bytes);

/// A segment that is in an archive.
#[derive(Debug, Clone, PartialEq)]
pub struct Stored {
    /// Its contents.
    pub segment: Segment,
    /// The SHA-256 at its end.
    pub digest: Bytes,
}

/// A pair with the SHA-256 of its value in place of the value.
#[must_use]
pub fn witness_of(pair: &KeyValue) -> KeyValue {
    // A copy, because the key may share its memory with a whole segment.
    let key = Bytes::copy_from_slice(&pair.key);
    KeyValue { key, value: Sha256::digest(&pair.value).to_vec().into(), ..pair.clone() }
}

impl Segment {
    /// The history of its cluster, if that is known. A chain gains one when its cluster or its process is upgraded.
    #[must_use]
    pub fn history_id(&self) -> Option<HistoryId> {
        HistoryId::new(self.policy.as_ref()?.history_id)
    }

    /// The last mark.
    #[must_use]
    pub fn last_mark(&self) -> Mark {
        self.marks.last().copied().unwrap_or_default()
    }

    /// The witness at a revision from `after` to `through`: the last put, unless its key was deleted since.
    #[must_use]
    pub fn witness_at(&self, revision: i64) -> Option<KeyValue> {
        let mut deleted = BTreeSet::new();
        let pairs = self.events.iter().rev().filter_map(|event| Some((event.r#type(), event.kv.as_ref()?)));
        for (kind, pair) in pairs.filter(|(_, pair)| pair.mod_revision <= revision) {
            match kind {
                EventType::Delete => deleted.extend([&pair.key]),
                EventType::Put if deleted.contains(&pair.key) => {}
                EventType::Put => return Some(witness_of(pair)),
            }
        }
        self.witness.clone().filter(|witness| !deleted.contains(&witness.key))
    }

    /// Adds its leases to those that a reader has, and removes and returns the ones that have ended.
    pub fn update_leases(&self, known: &mut BTreeSet<i64>) -> Vec<i64> {
        let listed: BTreeSet<i64> = self.leases.iter().map(|lease| lease.id).collect();
        let ended = match self.has_all_leases {
            true => known.difference(&listed).copied().collect(),
            false => self.ended_leases.clone(),
        };
        known.extend(listed);
        for id in &ended {
            known.remove(id);
        }
        ended
    }

    /// Encodes it.
    ///
    /// # Errors
    /// It is too large to be read again.
    pub fn encode_object(&self) -> Result<Encoded, Error> {
        assert_eq!(self.contradiction(), None, "segment {} would be unreadable", self.sequence);
        let message = self.encode_to_vec();
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(Error::Refused(format!(
                "a revision up to {} changes more than {} MiB: compact the cluster past it, which causes a gap",
                self.through,
                MESSAGE_BYTES_MAX >> 20
            )));
        }
        let mut encoder = GzEncoder::new(MAGIC.to_vec(), Compression::fast());
        let mut object = encoder.write_all(&message).and_then(|()| encoder.finish()).expect("a vector takes any write");
        object.extend_from_slice(&Sha256::digest(&object));
        Ok(Encoded(object.into()))
    }

    fn contradiction(&self) -> Option<&'static str> {
        let revisions = || self.events.iter().map(|event| event.kv.as_ref().map_or(0, |pair| pair.mod_revision));
        let is_inside = |revision| self.after < revision && revision <= self.through;
        let are_ascending = |one: &Mark, next: &Mark| one.unix_ms <= next.unix_ms && one.revision <= next.revision;
        if !(1..=self.sequence).contains(&self.chain) || self.sequence == u64::MAX {
            Some("its numbers are invalid")
        } else if !(1..=self.through).contains(&self.after) || !revisions().is_sorted() || !revisions().all(is_inside) {
            Some("its events are out of order")
        } else if self.events.iter().any(|event| EventType::try_from(event.r#type).is_err()) {
            Some("an event has an unknown type")
        } else if self.marks.is_empty() || !self.marks.is_sorted_by(are_ascending) {
            Some("its times are out of order")
        } else {
            (self.last_mark().revision > self.through).then_some("a time is beyond its events")
        }
    }
}

impl Encoded {
    /// The SHA-256 at its end.
    #[must_use]
    pub fn digest(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0[self.0.len().saturating_sub(DIGEST_BYTES)..])
    }

    /// Verifies and decodes the object with this sequence number.
    ///
    /// # Errors
    /// It is damaged, or in the format of a later release.
    pub fn decode(&self, sequence: u64) -> Result<Stored, Error> {
        let damaged = |reason: &str| Error::from(segment_damage(sequence, &format!("is damaged: {reason}")));
        let (body, digest) = (&self.0[..self.0.len().saturating_sub(DIGEST_BYTES)], self.digest());
        if Sha256::digest(body)[..] != digest {
            return Err(damaged("it is truncated or altered, so its SHA-256 does not match"));
        }
        let Some(compressed) = body.strip_prefix(MAGIC) else {
            let unknown = segment_damage(sequence, "is in an unknown format; use a newer release of Sinew");
            return Err(Error::Refused(unknown.to_string()));
        };
        let mut message = Vec::new();
        let inflated = GzDecoder::new(compressed).take(MESSAGE_BYTES_MAX as u64 + 1).read_to_end(&mut message);
        if inflated.map_err(|error| damaged(&error.to_string()))? > MESSAGE_BYTES_MAX {
            return Err(damaged("it is too large"));
        }
        let segment = Segment::decode(Bytes::from(message)).map_err(|error| damaged(&error.to_string()))?;
        match segment.contradiction() {
            Some(reason) => Err(damaged(reason)),
            None if segment.sequence != sequence => Err(damaged(&format!("it is segment {}", segment.sequence))),
            None => Ok(Stored { segment, digest }),
        }
    }
}

impl Stored {
    /// The next segment of the chain, as yet without changes. It is all that is needed to check or write that one.
    #[must_use]
    pub fn successor(&self) -> Segment {
        let Segment { sequence, chain, gap, cluster_id, through, auth_revision, auth_enabled, .. } = self.segment;
        Segment {
            sequence: sequence + 1,
            chain,
            gap,
            cluster_id,
            previous_digest: self.digest.clone(),
            after: through,
            through,
            marks: vec![self.segment.last_mark()],
            witness: self.segment.witness_at(through),
            auth_revision,
            auth_enabled,
            policy: self.segment.policy.clone(),
            ..Segment::default()
        }
    }

    /// Checks that it is the [`Stored::successor`] of the segment before it.
    ///
    /// # Errors
    /// It is not.
    pub fn check_continues(&self, expected: &Segment) -> Result<(), Damage> {
        let link = |it: &Segment| (it.sequence, it.chain, it.cluster_id, it.after, it.previous_digest.clone());
        if link(&self.segment) == link(expected) {
            return Ok(());
        }
        Err(segment_damage(self.segment.sequence, "does not continue the previous segment: one of them was replaced"))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const MESSAGE: &[u8] = b"\x08\x03\x10\x02\x18\x01\x20\x09\x2a\x01d\x30\x04\x38\x06\
        \x42\x0a\x12\x08\x0a\x01a\x18\x05\x2a\x01v\x42\x09\x08\x01\x12\x05\x0a\x01w\x18\x06\x4a\x04\x08\x07\x10\x04\
        \x52\x03\x0a\x01w\x5a\x04\x08\x01\x10\x3c\x60\x01\x6a\x01\x02\x72\x02\x20\x08\x78\x08\x80\x01\x01";

    fn event(kind: EventType, key: &'static str, mod_revision: i64) -> Event {
        let value = if kind == EventType::Put { "v" } else { "" }.into();
        let pair = KeyValue { key: key.into(), mod_revision, value, ..KeyValue::default() };
        Event { r#type: kind.into(), kv: Some(pair), prev_kv: None }
    }

    fn sample() -> Segment {
        Segment {
            sequence: 3,
            chain: 2,
            gap: Gap::Compacted.into(),
            cluster_id: 9,
            previous_digest: "d".into(),
            after: 4,
            through: 6,
            events: vec![event(EventType::Put, "a", 5), event(EventType::Delete, "w", 6)],
            marks: vec![Mark { unix_ms: 7, revision: 4 }],
            witness: Some(KeyValue { key: "w".into(), ..KeyValue::default() }),
            leases: vec![ImportedLease { id: 1, ttl: 60 }],
            has_all_leases: true,
            ended_leases: vec![2],
            users: Some(ImportUsersRequest { auth_revision: 8, ..ImportUsersRequest::default() }),
            auth_revision: 8,
            auth_enabled: true,
            policy: None,
            settings: None,
        }
    }

    /// An object around any message. It is not compressed, so its bytes do not depend on the library.
    fn object(magic: &[u8], message: &[u8]) -> Encoded {
        let mut encoder = GzEncoder::new(magic.to_vec(), Compression::none());
        encoder.write_all(message).unwrap();
        let body = encoder.finish().unwrap();
        Encoded([&body[..], &Sha256::digest(&body)].concat().into())
    }

    #[test]
    fn a_segment_has_these_bytes() {
        assert_eq!(sample().encode_to_vec(), MESSAGE);
        for encoded in [object(b"SINEWSG1", MESSAGE), sample().encode_object().unwrap()] {
            assert_eq!(encoded.decode(3).map(|stored| stored.segment), Ok(sample()));
        }
    }

    #[test]
    fn the_policy_and_the_settings_follow_the_fields_of_release_0_4() {
        let policy = Policy {
            history_id: 2,
            former_history_ids: vec![1],
            retention_ms: 3,
            is_retention_inferred: true,
            adopted_unix_ms: Some(4),
            is_unconfirmed: true,
        };
        let added =
            b"\x8a\x01\x1b\x09\x02\0\0\0\0\0\0\0\x12\x08\x01\0\0\0\0\0\0\0\x18\x03\x20\x01\x28\x04\x30\x01\x92\x01\x02\x1a\0";
        let segment = Segment { policy: Some(policy), settings: Some(Settings::default()), ..sample() };
        assert_eq!(segment.encode_to_vec(), [MESSAGE, added].concat());
    }

    #[test]
    fn every_truncation_alteration_and_wrong_name_is_damage() {
        let whole = sample().encode_object().unwrap().0;
        let is_damaged = |bytes: Bytes, sequence| matches!(Encoded(bytes).decode(sequence), Err(Error::Damaged(_)));
        assert!(is_damaged(whole.clone(), 4));
        for at in 0..whole.len() {
            let mut altered = whole.to_vec();
            altered[at] ^= 1;
            assert!(is_damaged(whole.slice(..at), 3) && is_damaged(altered.into(), 3), "byte {at}");
        }
        assert_matches!(object(b"SINEWSG2", MESSAGE).decode(3), Err(Error::Refused(_)));
    }

    #[test]
    fn a_segment_that_contradicts_itself_is_damage() {
        let changes: [fn(&mut Segment); 6] = [
            |it| it.chain = 4,
            |it| it.through = 5,
            |it| it.events.reverse(),
            |it| it.events[0].r#type = 9,
            |it| it.marks.clear(),
            |it| it.marks[0].revision = 7,
        ];
        for change in changes {
            let mut segment = sample();
            change(&mut segment);
            assert_matches!(object(MAGIC, &segment.encode_to_vec()).decode(3), Err(Error::Damaged(_)), "{segment:?}");
        }
    }

    #[test]
    fn no_message_makes_a_reader_panic() {
        fuzz::Fuzz::new("segment", env!("CARGO_MANIFEST_DIR")).seed(MESSAGE).slow(20).allocating(4 << 20).run(
            |input| {
                if let Ok(stored) = object(MAGIC, input).decode(3) {
                    assert_eq!(stored.successor().contradiction(), None);
                }
            },
        );
    }

    #[test]
    fn the_witness_is_the_last_put_that_was_not_deleted() {
        let mut segment = sample();
        segment.events.push(event(EventType::Delete, "a", 7));
        let keys = [4, 5, 6, 7].map(|revision| segment.witness_at(revision).map(|pair| pair.key));
        assert_eq!(keys, [Some("w".into()), Some("a".into()), Some("a".into()), None]);
    }

    #[test]
    fn a_complete_list_of_leases_ends_all_others() {
        for (has_all_leases, ended, left) in [(true, vec![2, 3], vec![1]), (false, vec![2], vec![1, 3])] {
            let mut known = BTreeSet::from([2, 3]);
            assert_eq!(Segment { has_all_leases, ..sample() }.update_leases(&mut known), ended);
            assert_eq!(Vec::from_iter(known), left);
        }
    }
}

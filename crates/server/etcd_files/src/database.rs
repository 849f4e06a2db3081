//! Reads etcd's data from the buckets of a bbolt file: the metadata at once, and the events as a stream.
//!
//! Invariant: events are returned in the order in which etcd applied them, and every record is validated, because bbolt
//! has no checksums of its own.

use std::fs::File;
use std::path::{Path, PathBuf};

use base::{NodeId, Revision};
use bytes::Bytes;
use mvcc::{Event, EventKind};

use crate::bolt::{Bucket, Cursor, Reader};
use crate::error::{At, Error, Problem};
use crate::metadata::Metadata;
use crate::schema::{self, EventKey, bucket, field};

/// The newest storage version whose schema is known, as major and minor version.
const STORAGE_VERSION_MAX: (u32, u32) = (3, 7);

/// The figures that `etcdutl snapshot status` of etcd 3.5 prints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    /// The CRC-32C of all bucket names, keys and values.
    pub hash: u32,
    /// The revision of the last stored event; 0 if there is none.
    pub revision: Revision,
    /// The records in all buckets, including old versions of keys.
    pub total_keys: u64,
    /// The size of the database.
    pub total_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Database {
    pub(crate) path: PathBuf,
    pub(crate) reader: Reader,
    pub(crate) metadata: Metadata,
    /// The index of the last log entry that etcd has recorded as applied.
    pub(crate) consistent_index: u64,
    buckets: Vec<(Bytes, Bucket)>,
    keys: Bucket,
}

impl Database {
    pub(crate) fn open(path: &Path, file: File) -> Result<Self, Problem> {
        let reader = Reader::open(file)?;
        let buckets = reader.buckets()?;
        let (Some(keys), Some(_)) = (find(&buckets, bucket::KEY).cloned(), find(&buckets, bucket::META)) else {
            return Err(Problem::NotEtcd);
        };
        let (path, metadata) = (path.to_owned(), Metadata::default());
        let mut database = Self { path, reader, metadata, consistent_index: 0, buckets, keys };
        database.check_storage_version()?;
        database.consistent_index = database.field(bucket::META, field::CONSISTENT_INDEX, number)?.unwrap_or(0);
        database.metadata = database.read_metadata()?;
        Ok(database)
    }

    pub(crate) fn events(&self) -> Events<'_> {
        Events { database: self, cursor: self.reader.cursor(&self.keys), previous: None, has_failed: false }
    }

    pub(crate) fn status(&self) -> Result<Status, Problem> {
        let (revision, total_bytes) = (self.last_stored_revision()?, self.reader.bytes());
        let mut status = Status { hash: 0, revision, total_keys: 0, total_bytes };
        for (name, bucket) in &self.buckets {
            status.hash = crc32c::crc32c_append(status.hash, name);
            let mut cursor = self.reader.cursor(bucket);
            while let Some((key, value)) = cursor.next_record()? {
                status.hash = crc32c::crc32c_append(crc32c::crc32c_append(status.hash, &key), &value);
                status.total_keys += 1;
            }
        }
        Ok(status)
    }

    /// The IDs in a bucket of members.
    pub(crate) fn members(&self, bucket: &str) -> Result<Vec<NodeId>, Problem> {
        self.records(bucket, |key, _| u64::from_str_radix(str::from_utf8(&key).ok()?, 16).ok().map(NodeId))
    }

    /// etcd records its storage version from 3.6 on, and leaves it empty during an upgrade.
    fn check_storage_version(&self) -> Result<(), Problem> {
        let text = self.field(bucket::META, field::STORAGE_VERSION, |value| String::from_utf8(value.to_vec()).ok())?;
        let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(()) };
        let mut parts = text.split('.').map(str::parse::<u32>);
        match (parts.next(), parts.next()) {
            (Some(Ok(major)), Some(Ok(minor))) if (major, minor) <= STORAGE_VERSION_MAX => Ok(()),
            (Some(Ok(major)), Some(Ok(minor))) => Err(Problem::NewerVersion(format!("{major}.{minor}"))),
            _ => Err(Problem::Damaged("its storage version is invalid".to_owned())),
        }
    }

    fn read_metadata(&self) -> Result<Metadata, Problem> {
        let mut metadata = Metadata::default();
        // etcd resumes a scheduled compaction when it starts, and has already removed some of that history.
        for name in [field::FINISHED_COMPACTION, field::SCHEDULED_COMPACTION] {
            if let Some(compaction) = self.field(bucket::META, name, EventKey::decode)? {
                metadata.compaction_floor = metadata.compaction_floor.max(compaction.revision);
            }
        }
        // A compaction at the current revision removes the last event if that was a deletion.
        metadata.revision = self.last_stored_revision()?.max(metadata.compaction_floor).max(Revision(1));
        metadata.leases = self.records(bucket::LEASE, |key, value| schema::decode_lease(&key, value))?;
        metadata.leases.sort_unstable_by_key(|lease| lease.id);
        metadata.alarms =
            self.records(bucket::ALARM, |key, _| schema::decode_alarm(key))?.into_iter().flatten().collect();

        let auth = &mut metadata.auth;
        let flag = |value: &[u8]| matches!(value, [0 | 1]).then(|| value == [1]);
        auth.is_enabled = self.field(bucket::AUTH, field::AUTH_ENABLED, flag)?.unwrap_or(false);
        auth.revision = self.field(bucket::AUTH, field::AUTH_REVISION, number)?.unwrap_or(0);
        auth.users.extend(self.records(bucket::USERS, |key, value| schema::decode_user(&key, value))?);
        auth.roles.extend(self.records(bucket::ROLES, |key, value| schema::decode_role(&key, value))?);
        Ok(metadata)
    }

    fn last_stored_revision(&self) -> Result<Revision, Problem> {
        let Some(key) = self.reader.last_key(&self.keys)? else { return Ok(Revision(0)) };
        let key = EventKey::decode(&key).ok_or_else(|| Problem::Damaged("its last revision is invalid".to_owned()))?;
        Ok(key.revision)
    }

    /// Decodes the value of one key, if it exists.
    fn field<T>(&self, bucket: &str, name: &[u8], decode: impl Fn(&[u8]) -> Option<T>) -> Result<Option<T>, Problem> {
        let found =
            self.records(bucket, |key, value| if key == name { decode(&value).map(Some) } else { Some(None) })?;
        Ok(found.into_iter().flatten().next())
    }

    /// Decodes all records of a bucket. A bucket that does not exist is empty.
    fn records<T>(&self, name: &str, decode: impl Fn(Bytes, Bytes) -> Option<T>) -> Result<Vec<T>, Problem> {
        let mut records = Vec::new();
        let Some(bucket) = find(&self.buckets, name) else { return Ok(records) };
        let mut cursor = self.reader.cursor(bucket);
        while let Some((key, value)) = cursor.next_record()? {
            let invalid = || Problem::Damaged(format!("record {} of the bucket {name} is invalid", records.len() + 1));
            records.push(decode(key, value).ok_or_else(invalid)?);
        }
        Ok(records)
    }
}

fn find<'a>(buckets: &'a [(Bytes, Bucket)], name: &str) -> Option<&'a Bucket> {
    buckets.iter().find(|(known, _)| known == name).map(|(_, bucket)| bucket)
}

fn number(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

/// The stored changes to keys in the order of their revisions, without previous values. It ends after an error.
///
/// Above the compaction floor a revision is complete, or has no events at all. At or below the floor there is whatever
/// etcd has not removed: usually one version of each key, but also older versions and deletions.
#[derive(Debug)]
pub struct Events<'a> {
    database: &'a Database,
    cursor: Cursor<'a>,
    previous: Option<EventKey>,
    has_failed: bool,
}

impl Events<'_> {
    /// The bytes of the file that have been read so far.
    #[must_use]
    pub fn bytes_read(&self) -> u64 {
        self.cursor.bytes_read()
    }

    fn next_event(&mut self) -> Result<Option<Event>, Problem> {
        while let Some((key, value)) = self.cursor.next_record()? {
            let damaged = |what: String| Problem::Damaged(format!("{what} in page {}", self.cursor.page()));
            let at = EventKey::decode(&key).ok_or_else(|| damaged("a revision is invalid".to_owned()))?;
            let previous = self.previous.replace(at).filter(|previous| previous.revision == at.revision);
            let expected = previous.map_or(Some(0), |previous| previous.position.checked_add(1));
            if at.revision > self.database.metadata.compaction_floor && Some(at.position) != expected {
                return Err(damaged(format!("an event of revision {} is missing", at.revision)));
            }
            // An empty record only raises the revision. `etcdutl snapshot restore --bump-revision` writes one.
            if !value.is_empty() || at.kind == EventKind::Delete {
                let invalid = || damaged(format!("an event of revision {} is invalid", at.revision));
                return schema::decode_event(at, value).ok_or_else(invalid).map(Some);
            }
        }
        Ok(None)
    }
}

impl Iterator for Events<'_> {
    type Item = Result<Event, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        let event = self.next_event().at(&self.database.path);
        self.has_failed = event.is_err();
        event.transpose()
    }
}

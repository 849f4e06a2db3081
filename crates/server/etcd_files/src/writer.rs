//! Writes a snapshot that `etcdutl snapshot restore` and `etcdctl snapshot restore` accept.
//!
//! Invariant: memory does not grow with the number of events. The file has only what etcd 3.4 knows, and no members or
//! log position, which a restore replaces anyway. Newer versions upgrade it when they start.

use std::fs::File;
use std::io;

use base::Revision;
use bytes::Bytes;
use mvcc::Event;

use crate::bolt::{Builder, Tree};
use crate::checksum;
use crate::metadata::Metadata;
use crate::schema::{self, EventKey, bucket, field};

/// bbolt reads the page size from the file, so this suits machines with larger pages too.
const PAGE_BYTES: usize = 4096;

/// A snapshot that is being written. After an error, or without [`finish`](Self::finish), the file is useless.
#[derive(Debug)]
pub struct Writer<'a> {
    file: &'a File,
    builder: Builder<'a>,
    keys: Tree,
    last: Option<EventKey>,
}

impl<'a> Writer<'a> {
    /// `file` must be empty, and open for reading and writing.
    #[must_use]
    pub fn new(file: &'a File) -> Self {
        Self::with_page_size(file, PAGE_BYTES)
    }

    pub(crate) fn with_page_size(file: &'a File, page_bytes: usize) -> Self {
        Self { file, builder: Builder::new(file, page_bytes), keys: Tree::default(), last: None }
    }

    /// Adds the next event. The versions that have survived a compaction come first, also ordered by revision.
    ///
    /// # Errors
    /// The write failed, or the revision is lower than the one before.
    pub fn push(&mut self, event: &Event) -> io::Result<()> {
        let revision = event.kv.mod_revision;
        let lowest = self.last.map_or(Revision(2), |last| last.revision);
        if revision < lowest {
            return Err(invalid(format!("an event has revision {revision}, but at least {lowest} was expected")));
        }
        let position = self.last.filter(|last| last.revision == revision).map_or(0, |last| last.position + 1);
        let key = *self.last.insert(EventKey { revision, position, kind: event.kind });
        self.builder.push(&mut self.keys, key.encode(), schema::encode_event(event))
    }

    /// Writes the metadata and the checksum, syncs the file, and returns its size. etcd will start at the revision in
    /// `metadata`, even if the last event is older.
    ///
    /// # Errors
    /// The write failed, a name is too long for etcd, or the revision is below an event or the compaction floor.
    pub fn finish(mut self, metadata: &Metadata) -> io::Result<u64> {
        let &Metadata { revision, compaction_floor: floor, ref auth, .. } = metadata;
        let last = self.last.map_or(Revision(1), |last| last.revision);
        if revision < last.max(floor) {
            return Err(invalid(format!("revision {revision} is below revision {last} or the compaction at {floor}")));
        }
        if revision > last {
            // etcd continues after its last record. It reads an empty one as a put of the empty key, which no range and
            // no watch includes. `etcdutl snapshot restore --bump-revision` writes the same.
            self.builder.push(&mut self.keys, EventKey::start_of(revision).encode(), Bytes::new())?;
        }
        self.builder.finish_bucket(bucket::KEY, std::mem::take(&mut self.keys))?;

        let compactions = [field::FINISHED_COMPACTION, field::SCHEDULED_COMPACTION]
            .map(|name| (name.into(), EventKey::start_of(floor).encode()));
        self.write_bucket(bucket::META, compactions.into_iter().filter(|_| floor > Revision(0)))?;

        // The keys are compared as bytes, so negative IDs come last.
        let mut leases: Vec<_> = metadata.leases.iter().collect();
        leases.sort_unstable_by_key(|lease| lease.id.0.cast_unsigned());
        if let Some(pair) = leases.windows(2).find(|pair| pair[0].id == pair[1].id) {
            return Err(invalid(format!("lease {:x} is listed twice", pair[0].id.0)));
        }
        self.write_bucket(bucket::LEASE, leases.into_iter().map(schema::encode_lease))?;

        let state = [
            (field::AUTH_ENABLED, vec![auth.is_enabled.into()]),
            (field::AUTH_REVISION, auth.revision.max(1).to_be_bytes().to_vec()),
        ];
        self.write_bucket(bucket::AUTH, state.map(|(name, value)| (name.into(), value.into())))?;
        self.write_bucket(bucket::USERS, auth.users.iter().map(|(name, user)| schema::encode_user(name, user)))?;
        self.write_bucket(bucket::ROLES, auth.roles.iter().map(|(name, role)| schema::encode_role(name, role)))?;
        for name in [bucket::ALARM, bucket::CLUSTER, bucket::MEMBERS, bucket::MEMBERS_REMOVED] {
            self.write_bucket(name, [])?;
        }

        let database_bytes = self.builder.finish()?;
        checksum::append(self.file, database_bytes)?;
        self.file.sync_all()?;
        Ok(database_bytes + checksum::TRAILER_BYTES)
    }

    fn write_bucket(&mut self, name: &'static str, sorted: impl IntoIterator<Item = (Bytes, Bytes)>) -> io::Result<()> {
        let mut tree = Tree::default();
        for (key, value) in sorted {
            self.builder.push(&mut tree, key, value)?;
        }
        self.builder.finish_bucket(name, tree)
    }
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

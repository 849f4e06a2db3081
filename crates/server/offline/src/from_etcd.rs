//! Replays one of etcd's files into new stores, as the steps of an import.
//!
//! Invariant: every key keeps its revisions, versions and history, and no key expires that etcd would have kept.
//! Whatever Sinew cannot store is an error, and whatever it treats differently is a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base::limits::{KEY_BYTES_MAX, LEASE_TTL_S_MAX, REQUEST_BYTES_CEILING, REQUEST_BYTES_MAX};
use base::{Fault, GroupId, LeaseId, Revision, codec};
use bytes::Bytes;
use etcd_files::{Metadata, Source};
use member::access::password::is_bcrypt;
use mvcc::{
    Event, EventKind, Import, ImportBatcher, ImportLeases, ImportUser, ImportUsers, KeyValue, LeaseGrant,
    OfflineImport, ReadError, Reject, State,
};

use crate::input::visit_etcd;
use crate::progress::Progress;

/// The number of bytes of a key that a message shows.
const SHOWN_KEY_BYTES: usize = 100;

/// The compaction floor of the source, as a store records it.
pub(crate) fn floor(source: &Source) -> Revision {
    Some(source.metadata().compaction_floor).filter(|floor| floor.0 > 0).unwrap_or(State::FRESH.compacted)
}

/// An import of one of etcd's files in progress.
pub(crate) struct Replay<'a, F> {
    pub(crate) source: &'a Source,
    pub(crate) path: &'a Path,
    pub(crate) import: OfflineImport<'a, F>,
}

impl<F: Fn(&[u8]) -> GroupId> Replay<'_, F> {
    /// Imports the leases, keys, users and roles, and advances the cursor to `revision`. Returns a hash of them, and
    /// the warnings.
    pub(crate) fn everything(
        &mut self,
        revision: Revision,
        progress: &dyn Progress,
    ) -> Result<(u32, Vec<String>), Fault> {
        let metadata = self.source.metadata();
        self.leases(metadata.leases.iter().map(|lease| LeaseGrant { id: lease.id, ttl_s: lease.ttl_s }))?;
        self.execute(Import::Users(users(metadata)), "its users and roles")?;
        let mut findings = Findings::default();
        let leases: Vec<_> = metadata.leases.iter().map(|lease| (lease.id, lease.ttl_s)).collect();
        let settings = codec::encode(&(floor(self.source), metadata.auth.is_enabled, metadata.auth.revision));
        let mut hash = mvcc::append_hash(0, &settings, &codec::encode(&leases));
        self.events(revision, progress, |event| {
            let KeyValue { key, value, mod_revision, lease, .. } = &event.kv;
            hash = mvcc::append_hash(hash, key, &codec::encode(&(*mod_revision, *lease)));
            hash = mvcc::append_hash(hash, key, value);
            findings.take(event, metadata);
            true
        })?;
        // Otherwise the end of the import would expire these keys.
        let missing: BTreeSet<LeaseId> = findings.orphans.values().copied().collect();
        self.leases(missing.into_iter().map(|id| LeaseGrant { id, ttl_s: LEASE_TTL_S_MAX }))?;
        let of_files = self.source.warnings().iter().map(ToString::to_string);
        Ok((hash, of_files.chain(findings.warnings()).chain(password_warnings(metadata)).collect()))
    }

    /// Imports the events that `is_wanted` accepts, and advances the cursor to `revision`.
    pub(crate) fn events(
        &mut self,
        revision: Revision,
        progress: &dyn Progress,
        mut is_wanted: impl FnMut(&Event) -> bool,
    ) -> Result<(), Fault> {
        let mut batcher = ImportBatcher::new(self.import.cursor());
        visit_etcd(self.source, ("Restoring", progress), |event| {
            if !is_wanted(&event) {
                return Ok(());
            }
            check_size(self.path, &event.kv)?;
            batcher.push(event.into()).map_or(Ok(()), |changes| self.changes(changes))
        })?;
        batcher.complete(revision);
        batcher.take().map_or(Ok(()), |changes| self.changes(changes))
    }

    /// Ends the import, so that the stores accept writes.
    pub(crate) fn finish(mut self) -> Result<(), Fault> {
        self.execute(Import::Finish(self.import.cursor().revision), "its keys")
    }

    fn leases(&mut self, leases: impl Iterator<Item = LeaseGrant>) -> Result<(), Fault> {
        let leases: Vec<_> = leases.collect();
        ImportLeases::adding(&leases).try_for_each(|step| self.execute(Import::Leases(step), "its leases"))
    }

    fn changes(&mut self, changes: mvcc::ImportChanges) -> Result<(), Fault> {
        let what = format!("its changes from revision {} to {}", changes.from.revision, changes.to.revision);
        self.execute(Import::Changes(changes), &what)
    }

    fn execute(&mut self, step: Import, what: &str) -> Result<(), Fault> {
        self.import.execute(step).map_err(|error| match error {
            ReadError::Fault(fault) => fault,
            ReadError::Reject(Reject::ImportDiverged | Reject::ImportMalformed) => Fault::corrupt_with_remedy(
                self.path.display().to_string(),
                format!("{what} are inconsistent"),
                "use a snapshot of another member of etcd",
            ),
            ReadError::Reject(reject) => {
                Fault::Refused(format!("{}: cannot restore {what}: {reject}", self.path.display()))
            }
        })
    }
}

pub(crate) fn users(metadata: &Metadata) -> ImportUsers {
    let etcd_files::Auth { is_enabled, revision, users, roles } = metadata.auth.clone();
    let user = |(name, etcd_files::User { password, roles })| (name, ImportUser { password, roles });
    ImportUsers { is_enabled, revision, users: users.into_iter().map(user).collect(), roles }
}

/// etcd limits only the size of requests, and that limit can be raised without bound.
fn check_size(path: &Path, pair: &KeyValue) -> Result<(), Fault> {
    let (what, bytes, bytes_max) = match (pair.key.len(), pair.value.len()) {
        (key, _) if key > KEY_BYTES_MAX => ("key", key, KEY_BYTES_MAX),
        (_, value) if value > REQUEST_BYTES_CEILING => ("value of the key", value, REQUEST_BYTES_CEILING),
        _ => return Ok(()),
    };
    Err(Fault::Refused(format!(
        "{}: the {what} {} at revision {} has {bytes} bytes, and the limit is {bytes_max}: delete the key in etcd, \
         compact past the deletion, and save a new snapshot",
        path.display(),
        shown(&pair.key),
        pair.mod_revision
    )))
}

/// What the events so far have that the operator must know.
#[derive(Default)]
struct Findings {
    /// The keys whose latest version names a lease that does not exist.
    orphans: BTreeMap<Bytes, LeaseId>,
    /// The size of the largest pair.
    pair_bytes_max: usize,
    has_job_keys: bool,
}

impl Findings {
    fn take(&mut self, event: &Event, metadata: &Metadata) {
        let KeyValue { key, value, lease, .. } = &event.kv;
        let is_known = || metadata.leases.binary_search_by_key(lease, |known| known.id).is_ok();
        if event.kind == EventKind::Put && lease.0 != 0 && !is_known() {
            // A copy, because the key shares the memory of its page.
            self.orphans.insert(Bytes::copy_from_slice(key), *lease);
        } else {
            self.orphans.remove(key);
        }
        self.pair_bytes_max = self.pair_bytes_max.max(key.len() + value.len());
        self.has_job_keys |= key.starts_with(jobs::keys::ROOT.as_bytes());
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some((key, lease)) = self.orphans.first_key_value() {
            warnings.push(format!(
                "{} of the keys name a lease that does not exist, so etcd never expires them; for example, {} names \
                 lease {:016x}. These leases were created with the longest TTL; revoke them to delete the keys",
                self.orphans.len(),
                shown(key),
                lease.0
            ));
        }
        if self.pair_bytes_max > REQUEST_BYTES_MAX {
            warnings.push(format!(
                "the largest key and value have {} bytes: start the members with a larger --max-request-bytes, or \
                 clients cannot write such a value again",
                self.pair_bytes_max
            ));
        }
        if self.has_job_keys {
            warnings.push(format!(
                "some keys begin with {}, where Sinew stores jobs: it may change or delete them, so rename those that \
                 did not come from Sinew",
                jobs::keys::ROOT
            ));
        }
        warnings
    }
}

/// etcd stores whatever a client passes as a hash.
fn password_warnings(metadata: &Metadata) -> impl Iterator<Item = String> {
    let is_unusable = |user: &etcd_files::User| user.password.as_ref().is_some_and(|hash| !is_bcrypt(&hash.0));
    metadata.auth.users.iter().filter(move |(_, user)| is_unusable(user)).map(|(name, _)| {
        format!(
            "user {name:?} cannot authenticate, because its password is not a bcrypt hash: set one with `sinew user \
             passwd`"
        )
    })
}

fn shown(key: &[u8]) -> String {
    let (start, rest) = key.split_at(key.len().min(SHOWN_KEY_BYTES));
    format!("\"{}{}\"", start.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}

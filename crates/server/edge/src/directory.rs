//! The data directory of an edge. See `docs/formats/edge.md`.
//!
//! Invariant: the file `EDGE` names only a copy that is complete and durable, and is replaced atomically. Any other
//! copy was left by a crash, and is removed.

use std::fs::File;
use std::path::{Path, PathBuf};

use base::{Fault, HistoryId};
use serde::{Deserialize, Serialize};
use storage::disk::{SyncMode, create_directories, io_fault, read_file, replace_file};
use storage::{DataDir, Disk as _, OsDisk, is_unrelated};

use crate::saved_permissions::SavedPermissions;

const FILE: &str = "EDGE";
const FILE_BYTES_MAX: usize = 1024 * 1024;
const PERMISSIONS_FILE: &str = "PERMISSIONS";
const FORMAT: u32 = 1;
/// What precedes the number in the name of a copy's directory.
const COPY: &str = "copy-";
/// What a new directory may contain besides unrelated files.
const BEFORE_CREATION: [&str; 3] = ["LOCK", "EDGE.tmp", "fixtures"];

/// The contents of `EDGE`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct Record {
    format: u32,
    /// With other bytes than printable ASCII escaped.
    prefix: String,
    authentication: bool,
    copy: Option<CopyName>,
    /// The history ID of the copy. Release 0.4 ignores and removes it, so it never describes a copy of that release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    history: Option<u64>,
    /// Whether `PERMISSIONS` is as recent as the copy. Release 0.6 updates only the copy, and removes this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    permissions: bool,
}

/// Identifies a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopyName {
    number: u64,
    /// The cluster whose keys it has.
    pub(crate) cluster: u64,
}

/// The data directory, locked.
pub(crate) struct Directory {
    path: PathBuf,
    disk: OsDisk,
    record: Record,
    /// Not reused, since the files of an abandoned copy may still exist.
    last_number: u64,
    _lock: File,
}

impl Directory {
    /// Opens the directory of an edge with this prefix, or creates it if it is missing or empty.
    pub(crate) fn open(path: &Path, prefix: &[u8]) -> Result<Self, Fault> {
        create_directories(path)?;
        let disk = OsDisk::new(path, SyncMode::Durable);
        if !disk.exists(FILE)? {
            refuse_foreign(path, &disk)?;
        }
        let _lock = DataDir::lock(path)?;
        let prefix = prefix.escape_ascii().to_string();
        let record = match disk.exists(FILE)? {
            true => read(&disk)?,
            false => Record { format: FORMAT, prefix: prefix.clone(), ..Record::default() },
        };
        if record.prefix != prefix {
            return Err(Fault::Refused(format!(
                "data directory {} has the keys of --prefix \"{}\", not of \"{prefix}\"; use that prefix, or an empty \
                 directory",
                path.display(),
                record.prefix
            )));
        }
        let last_number = record.copy.map_or(0, |copy| copy.number);
        let mut directory = Self { path: path.to_owned(), disk, record: record.clone(), last_number, _lock };
        directory.store(record)?;
        directory.remove_abandoned()?;
        Ok(directory)
    }

    /// Whether the cluster had authentication enabled.
    pub(crate) const fn has_auth(&self) -> bool {
        self.record.authentication
    }

    /// Durably records whether the cluster has authentication enabled, and discards the saved permissions.
    pub(crate) fn set_auth(&mut self, authentication: bool) -> Result<(), Fault> {
        self.store(Record { authentication, permissions: false, ..self.record.clone() })
    }

    /// The permissions that were last saved.
    pub(crate) fn permissions(&self) -> Result<SavedPermissions, Fault> {
        if !self.record.permissions {
            return Ok(SavedPermissions::default());
        }
        // The number of users is bounded, but not the number of ranges that an administrator grants to one.
        let contents = read_file(&self.disk, PERMISSIONS_FILE, usize::MAX)?;
        serde_json::from_slice(&contents)
            .map_err(|error| Fault::corrupt(self.disk.describe(PERMISSIONS_FILE), error.to_string()))
    }

    /// Durably replaces the saved permissions.
    pub(crate) fn set_permissions(&mut self, permissions: &SavedPermissions) -> Result<(), Fault> {
        let text = serde_json::to_string(permissions).expect("the keys of its map are strings");
        replace_file(&self.disk, "", PERMISSIONS_FILE, format!("{text}\n").as_bytes())?;
        if self.record.permissions {
            return Ok(());
        }
        self.store(Record { permissions: true, ..self.record.clone() })
    }

    /// The current copy.
    pub(crate) const fn current(&self) -> Option<CopyName> {
        self.record.copy
    }

    /// The name for a new copy.
    pub(crate) const fn next_name(&mut self, cluster: u64) -> CopyName {
        self.last_number += 1;
        CopyName { number: self.last_number, cluster }
    }

    /// Durably makes a copy the current one, and discards the saved permissions, which belong to the previous one.
    pub(crate) fn set_current(&mut self, copy: CopyName, history: Option<HistoryId>) -> Result<(), Fault> {
        let history = history.map(HistoryId::get);
        self.store(Record { copy: Some(copy), history, permissions: false, ..self.record.clone() })
    }

    /// The history of the current copy, if it is known.
    pub(crate) fn history(&self) -> Option<HistoryId> {
        self.record.history.and_then(HistoryId::new)
    }

    /// Durably records the history that the current copy follows from now on.
    pub(crate) fn set_history(&mut self, history: Option<HistoryId>) -> Result<(), Fault> {
        self.store(Record { history: history.map(HistoryId::get), ..self.record.clone() })
    }

    /// The directory of a copy.
    pub(crate) fn path_of(&self, copy: CopyName) -> PathBuf {
        self.path.join(format!("{COPY}{}", copy.number))
    }

    fn store(&mut self, record: Record) -> Result<(), Fault> {
        let text = serde_json::to_string(&record).expect("a record has only numbers and strings");
        replace_file(&self.disk, "", FILE, format!("{text}\n").as_bytes())?;
        self.record = record;
        Ok(())
    }

    fn remove_abandoned(&self) -> Result<(), Fault> {
        let current = self.current().map(|copy| self.path_of(copy));
        let copies = self.disk.list("")?.into_iter().filter(|name| is_copy(name));
        let mut abandoned = copies.map(|name| self.path.join(name)).filter(|path| Some(path) != current.as_ref());
        abandoned.try_for_each(|path| std::fs::remove_dir_all(&path).map_err(|error| io_fault("remove", &path, &error)))
    }
}

/// Whether an edge could have given a directory this name.
fn is_copy(name: &str) -> bool {
    name.strip_prefix(COPY).is_some_and(|text| text.parse::<u64>().is_ok_and(|number| number.to_string() == text))
}

fn refuse_foreign(path: &Path, disk: &OsDisk) -> Result<(), Fault> {
    let is_foreign = |name: &String| !is_unrelated(&path.join(name)) && !BEFORE_CREATION.contains(&name.as_str());
    let Some(name) = disk.list("")?.into_iter().find(is_foreign) else { return Ok(()) };
    let problem = match disk.exists("IDENTITY")? {
        true => "belongs to a cluster member".to_owned(),
        false => format!("is not empty (it contains {name}) and does not belong to an edge"),
    };
    Err(Fault::Refused(format!("data directory {} {problem}; give the edge an empty directory", path.display())))
}

fn read(disk: &OsDisk) -> Result<Record, Fault> {
    let place = disk.describe(FILE);
    match serde_json::from_slice::<Record>(&read_file(disk, FILE, FILE_BYTES_MAX)?) {
        Ok(record) if record.format == FORMAT => Ok(record),
        Ok(Record { format, .. }) => Err(Fault::Refused(format!(
            "{place} has format {format}, this program reads {FORMAT}; use the version that wrote it, or an empty \
             directory"
        ))),
        Err(error) => Err(Fault::corrupt(place, error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_keeps_the_record_and_removes_an_unfinished_copy() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut directory = Directory::open(folder.path(), b"a\xff").expect("created");
        let (first, second) = (directory.next_name(7), directory.next_name(8));
        [first, second].into_iter().for_each(|copy| std::fs::create_dir(directory.path_of(copy)).expect("created"));
        directory.set_current(first, None).expect("stored");
        directory.set_auth(true).expect("stored");
        drop(directory);
        let notes = folder.path().join("copy-of-notes");
        std::fs::create_dir(&notes).expect("created");
        let golden = r#"{"format":1,"prefix":"a\\xff","authentication":true,"copy":{"number":1,"cluster":7}}"#;
        assert_eq!(std::fs::read_to_string(folder.path().join(FILE)).expect("read").trim_end(), golden);

        let mut directory = Directory::open(folder.path(), b"a\xff").expect("opened");
        assert_eq!((directory.current(), directory.has_auth()), (Some(first), true));
        assert_eq!([first, second].map(|copy| directory.path_of(copy).exists()), [true, false]);
        assert!(notes.exists());

        directory.set_history(HistoryId::new(9)).expect("stored");
        let golden = golden.replace("}}", r#"},"history":9}"#);
        assert_eq!(std::fs::read_to_string(folder.path().join(FILE)).expect("read").trim_end(), golden);
    }

    #[test]
    fn saved_permissions_count_only_while_the_record_names_them() {
        let folder = tempfile::tempdir().expect("a folder");
        let open = || Directory::open(folder.path(), b"").expect("opened");
        let saved = serde_json::from_str(r#"{"certificates_name_users":true,"users":{}}"#).expect("JSON");
        open().set_permissions(&saved).expect("stored");
        let golden = r#"{"format":1,"prefix":"","authentication":false,"copy":null,"permissions":true}"#;
        assert_eq!(std::fs::read_to_string(folder.path().join(FILE)).expect("read").trim_end(), golden);
        assert_eq!(open().permissions().expect("read"), saved);
        open().set_auth(true).expect("stored");
        assert_eq!(open().permissions().expect("read"), SavedPermissions::default());
        open().set_permissions(&saved).expect("stored");
        open().set_current(CopyName { number: 1, cluster: 7 }, None).expect("stored");
        assert_eq!(open().permissions().expect("read"), SavedPermissions::default());
    }
}

//! Stores the objects of an archive as files, for `objects`.
//!
//! An object is written as a locked draft, `NAME#RANDOM.part`, and gets its name once it is durable. The name of a
//! draft is never reused, so removing one by mistake can fail its write, but cannot damage an object.
//!
//! Invariant: the files are private, so every new file and subdirectory gets the archive's owner, or is not created.

use std::fs::{self, File, Metadata, TryLockError};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use durable::sync_name;
use rustix::fs::{Mode, OFlags};
use rustix::process::geteuid;
use tempfile::NamedTempFile;

use crate::catalog::{Catalog, Span};
use crate::error::Error;
use crate::objects::{CHANGES, SNAPSHOTS, Sink};
use crate::upload::Upload;

/// A snapshot is copied in pieces of this size, so that a process can stop between two of them.
const PIECE_BYTES: u64 = 8 << 20;
const DRAFT_SUFFIX: &str = ".part";
/// An unlocked draft is abandoned at this age. A younger one may be about to be locked, or be written by a machine
/// whose locks are not visible here.
const UNLOCKED_AGE: Duration = Duration::from_secs(5);
/// Some file systems do not lock drafts. That of a snapshot is then abandoned at this age.
const SNAPSHOT_DRAFT_AGE: Duration = Duration::from_secs(10 * 60);
/// The same for a segment.
const SEGMENT_DRAFT_AGE: Duration = Duration::from_secs(24 * 60 * 60);

/// An archive in a directory.
#[derive(Clone)]
pub(crate) struct Directory {
    root: PathBuf,
    /// `None` for root, who can read the files of any user. A volume of Kubernetes belongs to root, for example.
    owner: Option<Owner>,
}

#[derive(Clone, Copy)]
struct Owner {
    user: u32,
    group: u32,
}

impl Directory {
    pub(crate) fn open(root: &Path) -> Result<Self, String> {
        let found = if_present(root.metadata()).map_err(|error| failed("open", root, &error).to_string())?;
        // Creating it would hide a mistyped path, or a volume that is not mounted.
        let Some(metadata) = found.filter(Metadata::is_dir) else {
            return Err(format!("{} is not a directory: create it, or check the path", root.display()));
        };
        // An archive that has been written belongs to its writer, even in the directory of another user.
        let metadata = root.join(CHANGES).metadata().unwrap_or(metadata);
        let owner = (metadata.uid() != 0).then(|| Owner { user: metadata.uid(), group: metadata.gid() });
        Ok(Self { root: root.to_owned(), owner })
    }

    /// Refuses a user who cannot create files for the owner. Only an attempt shows that, because network file systems
    /// map users, and root may lack its capabilities.
    pub(crate) fn check_user(&self) -> Result<(), String> {
        let Some(owner) = self.owner.filter(|owner| owner.user != geteuid().as_raw()) else { return Ok(()) };
        let changes = self.root.join(CHANGES);
        let probed = if changes.is_dir() { &changes } else { &self.root };
        match tempfile::tempfile_in(probed).and_then(|file| assign(&file, Some(owner))) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Err(format!("cannot write to {}: {}", self.root.display(), wrong_user("it", owner.user)))
            }
            // A full disk must not prevent pruning. Each write repeats the check, and reports its own error.
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// A directory has no order, so all names are read, but only the files of the span are accessed.
    pub(crate) async fn list(&self, subdirectory: &str, span: Span) -> Result<Vec<(String, u64)>, Error> {
        // An archive whose volume has disappeared must not look empty.
        blocking("list", &self.root, |root| root.metadata()).await?;
        let sizes = move |path: &Path| files(path, &|name| span.contains(name), |metadata| Ok(metadata.len()));
        blocking("list", &self.root.join(subdirectory), sizes).await
    }

    pub(crate) async fn read(&self, name: &str, sink: Sink<'_>) -> Result<bool, Error> {
        let path = self.root.join(name);
        let Some((file, size)) = blocking("read", &path, |path| if_present(open(path))).await? else {
            return Ok(false);
        };
        for _ in 0..size.div_ceil(PIECE_BYTES) {
            sink(&read_piece(&file, &path).await?, size)?;
        }
        Ok(true)
    }

    pub(crate) async fn create(&self, name: &str, contents: Bytes) -> Result<bool, Error> {
        let owner = self.owner;
        blocking("write to", &self.root.join(name), move |path| {
            let draft = create_draft(path, owner)?;
            draft.as_file().write_all(&contents)?;
            publish(draft, path)
        })
        .await
    }

    pub(crate) async fn upload(&self, name: &str, mut source: Upload) -> Result<(), Error> {
        let (path, owner) = (self.root.join(name), self.owner);
        let mut draft = blocking("write to", &path, move |path| create_draft(path, owner)).await?;
        while let Some(piece) = source.next_piece(PIECE_BYTES as usize).await? {
            let append = move |_: &Path| durable::append(draft.as_file(), &piece).map(|()| draft);
            draft = blocking("write to", &path, append).await?;
        }
        // A snapshot with the same name has the same revision, and serves as well.
        blocking("write to", &path, move |path| publish(draft, path)).await.map(drop)
    }

    pub(crate) async fn delete(&self, names: &[String]) -> Result<(), Error> {
        for name in names {
            blocking("delete", &self.root.join(name), |path| if_present(fs::remove_file(path))).await?;
        }
        // Otherwise a power failure could bring a snapshot back without its segments.
        if let Some(name) = names.last() {
            blocking("delete", &self.root.join(name), |path| if_present(sync_name(path))).await?;
        }
        Ok(())
    }

    pub(crate) fn remove_abandoned_drafts(&self) -> Result<(), Error> {
        for (subdirectory, age_max) in [(SNAPSHOTS, SNAPSHOT_DRAFT_AGE), (CHANGES, SEGMENT_DRAFT_AGE)] {
            let parent = self.root.join(subdirectory);
            let found = files(&parent, &|name| is_draft(subdirectory, name), Metadata::modified);
            for (name, modified) in found.map_err(|error| failed("list", &parent, &error))? {
                let (path, age) = (parent.join(&name), modified.elapsed().unwrap_or_default());
                let is_abandoned = match File::open(&path).map(|file| file.try_lock_shared()) {
                    Ok(Err(TryLockError::WouldBlock)) => false,
                    Ok(Ok(())) if name.ends_with(DRAFT_SUFFIX) => age > UNLOCKED_AGE,
                    Ok(_) | Err(_) => age > age_max,
                };
                if is_abandoned {
                    if_present(fs::remove_file(&path)).map_err(|error| failed("remove", &path, &error))?;
                }
            }
        }
        Ok(())
    }
}

/// Runs an operation on another thread, so that a slow disk does not stop the other tasks.
async fn blocking<T: Send + 'static>(
    action: &'static str,
    path: &Path,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let path = path.to_owned();
    let task = tokio::task::spawn_blocking(move || operation(&path).map_err(|error| failed(action, &path, &error)));
    task.await.expect("a file operation neither panics nor is cancelled")
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

/// The names of the files in a subdirectory, each with one of its properties. Others may delete files meanwhile.
fn files<T>(
    path: &Path,
    is_wanted: &dyn Fn(&str) -> bool,
    property: fn(&Metadata) -> io::Result<T>,
) -> io::Result<Vec<(String, T)>> {
    let mut files = Vec::new();
    for entry in if_present(path.read_dir())?.into_iter().flatten() {
        if let Ok(name) = entry?.file_name().into_string()
            && is_wanted(&name)
            && let Some(metadata) = if_present(path.join(&name).metadata())?.filter(Metadata::is_file)
        {
            files.push((name, property(&metadata)?));
        }
    }
    Ok(files)
}

/// Opens a file, and returns its size too.
fn open(path: &Path) -> io::Result<(Arc<File>, u64)> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    Ok((Arc::new(file), size))
}

async fn read_piece(file: &Arc<File>, path: &Path) -> Result<Vec<u8>, Error> {
    let (file, mut piece) = (Arc::clone(file), Vec::new());
    blocking("read", path, move |_| file.take(PIECE_BYTES).read_to_end(&mut piece).map(|_| piece)).await
}

fn is_draft(subdirectory: &str, name: &str) -> bool {
    name.rsplit_once('#').is_some_and(|(object, _)| {
        let mut named = Catalog::default();
        named.add(&format!("{subdirectory}/{object}"), 1);
        named.bytes > 0
    })
}

fn create_draft(path: &Path, owner: Option<Owner>) -> io::Result<NamedTempFile> {
    let (parent, name) = path.parent().zip(path.file_name()).expect("an object is in a subdirectory");
    create_subdirectory(parent, owner)?;
    let prefix = format!("{}#", name.display());
    let draft = tempfile::Builder::new().prefix(&prefix).rand_bytes(12).suffix(DRAFT_SUFFIX).tempfile_in(parent)?;
    assign(draft.as_file(), owner)?;
    // On a file system without locks, only its age shows that a draft is abandoned.
    drop(draft.as_file().lock());
    Ok(draft)
}

fn create_subdirectory(path: &Path, owner: Option<Owner>) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(_) if path.exists() => return Ok(()),
        result => result?,
    }
    // The owner could have replaced it with a link to a directory that root must not give away.
    let created = rustix::fs::open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    match assign(&created.into(), owner) {
        Ok(()) => sync_name(path),
        Err(error) => fs::remove_dir(path).and(Err(error)),
    }
}

fn assign(file: &File, owner: Option<Owner>) -> io::Result<()> {
    match owner {
        Some(Owner { user, group }) if file.metadata()?.uid() != user => fchown(file, Some(user), Some(group)),
        Some(_) | None => Ok(()),
    }
}

/// Durably gives a draft its name. Returns false if the name is taken.
fn publish(draft: NamedTempFile, path: &Path) -> io::Result<bool> {
    draft.as_file().sync_all()?;
    // NFS has only hard links, and exFAT only a rename that does not replace its target.
    let named = fs::hard_link(draft.path(), path).or_else(|error| match error.kind() {
        ErrorKind::AlreadyExists => Err(error),
        _ => draft.persist_noclobber(path).map(drop).map_err(|failure| failure.error),
    });
    let is_created = match named {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) => {
            return Err(io::Error::other(format!(
                "{error}; the file system must support hard links or RENAME_NOREPLACE: use another one, or a bucket"
            )));
        }
        Err(error) => return Err(error),
    };
    // The caller relies on an existing object too, whose writer may have failed before this step.
    sync_name(path).map(|()| is_created)
}

fn failed(action: &str, path: &Path, error: &io::Error) -> Error {
    let mut text = format!("cannot {action} {}: {error}", path.display());
    if error.kind() == ErrorKind::PermissionDenied
        && let Some((nearest, user)) = path.ancestors().find_map(|path| Some((path, path.metadata().ok()?.uid())))
        && user != geteuid().as_raw()
    {
        let subject = if nearest == path { "it".into() } else { nearest.to_string_lossy() };
        text = format!("{text}; {}", wrong_user(&subject, user));
    }
    if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
        text += "; add disk space, shorten the retention, or run `sinew backup prune`";
    }
    Error::Unavailable(text)
}

fn wrong_user(subject: &str, owner: u32) -> String {
    let [owner, own] = [owner, geteuid().as_raw()].map(user_name);
    format!(
        "{subject} belongs to user {owner}, and this command runs as user {own}. Run it as the owner, or change the \
         owner of the archive with `chown -R {own}`"
    )
}

/// The name of a local user, or else the number.
fn user_name(user: u32) -> String {
    let (users, number) = (fs::read_to_string("/etc/passwd").unwrap_or_default(), user.to_string());
    let entry = users.lines().find(|line| line.split(':').nth(2) == Some(&number));
    entry.and_then(|line| line.split(':').next()).map_or(number, str::to_owned)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn only_abandoned_drafts_of_the_archive_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let live = create_draft(&root.path().join("changes/000000000001"), None).unwrap();
        live.as_file().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        fs::create_dir(root.path().join(SNAPSHOTS)).unwrap();
        let cases = [
            ("changes/000000000001#killed.part", 1, false),
            ("changes/000000000001#1", 60, true),
            ("changes/000000000001#2", 2000, false),
            ("snapshots/000000000007-19700101T000001.500Z-r42.snap#1", 1, true),
            ("snapshots/000000000007-19700101T000001.500Z-r42.snap#2", 60, false),
            ("changes/000000000003", 2000, true),
            ("changes/notes#1.part", 2000, true),
        ];
        for (name, age_minutes, _) in cases {
            let modified = SystemTime::now() - Duration::from_mins(age_minutes);
            File::create(root.path().join(name)).unwrap().set_modified(modified).unwrap();
        }
        Directory::open(root.path()).unwrap().remove_abandoned_drafts().unwrap();
        for (name, _, is_kept) in cases {
            assert_eq!(root.path().join(name).exists(), is_kept, "{name}");
        }
        assert!(live.path().exists());
    }
}

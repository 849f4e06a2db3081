//! The process or the machine stops before each file operation of a reclamation. What is left must open, with the right
//! rows.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::engine_basic::open_latest;
use crate::engine_reclaim::{Garbage, memory_directory};
use test_machine::failing_calls::observe_writes;

/// The files and directories below a root, by their relative paths. A directory has no content.
type Image = BTreeMap<PathBuf, Option<Vec<u8>>>;

/// The state of a file or directory.
#[derive(Clone)]
enum Inode {
    File(Vec<u8>),
    Directory(Vec<(PathBuf, u64)>),
}

/// States by the number of their inode.
#[derive(Default)]
struct Inodes {
    states: BTreeMap<u64, Inode>,
    /// An open inode keeps its number.
    open: BTreeMap<u64, File>,
}

impl Inodes {
    /// Records the present state of a path, and with `is_deep` that of everything below it. Returns its number.
    fn record(&mut self, path: &Path, is_deep: bool) -> u64 {
        let number = self.number(path);
        let state = if path.is_dir() {
            let paths = fs::read_dir(path).expect("a listing").map(|entry| entry.expect("an entry").path());
            let entry = |path: PathBuf| {
                let number = if is_deep { self.record(&path, true) } else { self.number(&path) };
                (path.file_name().expect("a name").into(), number)
            };
            Inode::Directory(paths.map(entry).collect())
        } else {
            Inode::File(fs::read(path).expect("a file"))
        };
        self.states.insert(number, state);
        number
    }

    fn number(&mut self, path: &Path) -> u64 {
        let file = File::open(path).expect("a file or directory");
        let number = file.metadata().expect("an inode").ino();
        self.open.insert(number, file);
        number
    }

    /// Adds what is below the inode `number` to an image: with these names, and the contents that `data` has.
    fn add_to(&self, image: &mut Image, data: &Self, (path, number): (PathBuf, u64)) {
        match (self.states.get(&number), data.states.get(&number)) {
            (Some(Inode::Directory(entries)), _) => {
                entries.iter().for_each(|(name, number)| self.add_to(image, data, (path.join(name), *number)));
                image.insert(path, None)
            }
            (_, Some(Inode::File(content))) => image.insert(path, Some(content.clone())),
            _ if self.open[&number].metadata().expect("an inode").is_dir() => image.insert(path, None),
            _ => image.insert(path, Some(Vec::new())),
        };
    }
}

/// Checks every state that a crash can leave on a disk that honours the syncs of these paths. Returns their number.
fn check_crashes(honours: impl Fn(&Path) -> bool) -> std::io::Result<Result<usize, String>> {
    let root = memory_directory();
    let expected = Garbage::write(root.path());
    let engine = open_latest(root.path(), Garbage::OPTIONS).expect("an engine");
    let (mut synced, mut images) = (Inodes::default(), BTreeSet::new());
    let top = synced.record(root.path(), true);
    let observe = |descriptor: Option<u64>| {
        let mut present = Inodes::default();
        present.record(root.path(), true);
        // The process is killed; the names survive a power loss, but no unsynced data; neither does.
        for (names, data) in [(&present, &present), (&present, &synced), (&synced, &synced)] {
            let mut image = Image::new();
            names.add_to(&mut image, data, (PathBuf::new(), top));
            images.insert(image);
        }
        let path = descriptor.map(|descriptor| fs::read_link(format!("/proc/self/fd/{descriptor}")).expect("a path"));
        if let Some(path) = path.filter(|path| honours(path)) {
            synced.record(&path, false);
        }
    };
    observe_writes(observe, || Garbage::free(&engine).expect("no failure"))?;
    let check = |image: &Image| {
        let copy = memory_directory();
        for (path, content) in image {
            let path = copy.path().join(path);
            content.as_ref().map_or_else(|| fs::create_dir_all(&path), |data| fs::write(&path, data)).expect("a copy");
        }
        expected.check(copy.path()).map_err(|problem| format!("{problem}, with {:?}", image.keys()))
    };
    Ok(images.iter().try_for_each(check).map(|()| images.len()))
}

#[test]
fn no_crash_during_a_reclamation_loses_or_revives_a_row() {
    match check_crashes(|_| true) {
        Ok(images) => assert!(images.as_ref().is_ok_and(|images| *images > 50), "{images:?}"),
        Err(error) => return test_machine::skip_for_lack_of(&format!("seccomp notifications ({error})")),
    }
    // The check notices if the names of new tables, or the files of the scratch tree, are not durable.
    assert!(check_crashes(|path| !path.ends_with("tables")).is_ok_and(|images| images.is_err()));
    assert!(check_crashes(|path| !path.to_string_lossy().contains("scratch")).is_ok_and(|images| images.is_err()));
}

//! A disk wrapper that leaves the underlying disk unchanged: writes, renames and removals are discarded.
//!
//! The log repairs its tail when it is opened, and reads only what it did not repair. Through this wrapper it can be
//! read while its files are preserved as evidence.

use std::sync::Arc;

use base::Fault;

use super::{Disk, File};

/// A view of another disk that changes nothing there.
pub struct UnchangedDisk(Arc<dyn Disk>);

struct UnchangedFile(Arc<dyn File>);

impl UnchangedDisk {
    /// Wraps `disk`.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self(disk)
    }
}

impl Disk for UnchangedDisk {
    fn create(&self, name: &str) -> Result<Arc<dyn File>, Fault> {
        let why = "these files are opened read-only";
        Err(Fault::Io { operation: "create", path: self.describe(name), cause: why.to_owned() })
    }

    fn open(&self, name: &str) -> Result<Arc<dyn File>, Fault> {
        Ok(Arc::new(UnchangedFile(self.0.open(name)?)))
    }

    fn create_dir(&self, _: &str) -> Result<(), Fault> {
        Ok(())
    }

    fn list(&self, dir: &str) -> Result<Vec<String>, Fault> {
        self.0.list(dir)
    }

    fn exists(&self, name: &str) -> Result<bool, Fault> {
        self.0.exists(name)
    }

    fn rename(&self, _: &str, _: &str) -> Result<(), Fault> {
        Ok(())
    }

    fn remove(&self, _: &str) -> Result<(), Fault> {
        Ok(())
    }

    fn sync_dir(&self, _: &str) -> Result<(), Fault> {
        Ok(())
    }

    fn free_bytes(&self, dir: &str) -> Result<Option<u64>, Fault> {
        self.0.free_bytes(dir)
    }

    fn describe(&self, name: &str) -> String {
        self.0.describe(name)
    }
}

impl File for UnchangedFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<(), Fault> {
        self.0.read_at(offset, into)
    }

    fn write_at(&self, _: u64, _: &[u8]) -> Result<(), Fault> {
        Ok(())
    }

    fn sync_data(&self) -> Result<(), Fault> {
        Ok(())
    }

    fn size(&self) -> Result<u64, Fault> {
        self.0.size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn writes_are_discarded() {
        let disk = MemDisk::new(1);
        disk.create("a").and_then(|file| file.write_at(0, b"old")).expect("written");
        let unchanged = UnchangedDisk::new(Arc::new(disk.clone()));
        let file = unchanged.open("a").expect("there");
        file.write_at(0, b"new").expect("ignored");
        unchanged.remove("a").expect("ignored");
        unchanged.rename("a", "b").expect("ignored");
        assert!(unchanged.create("c").is_err());
        let mut found = [0; 3];
        disk.open("a").and_then(|file| file.read_at(0, &mut found)).expect("still there");
        assert_eq!(&found, b"old");
    }
}

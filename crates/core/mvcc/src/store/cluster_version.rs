//! The [`ClusterVersion`]s that the log has reached, and the revision at which it reached each.
//!
//! Invariant: behaviour that differs between releases follows the cluster version in effect at the command or revision
//! in question. A log therefore yields the same state and hashes whichever release applies it, and however far a member
//! has progressed.

use base::{ClusterVersion, Code, DecodeError, Fault, Reader, Revision};
use bytes::Bytes;

use crate::store::engine::View;
use crate::store::keys;

/// The cluster versions above the first, ascending, each with the revision at which it was reached.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct VersionHistory(Vec<(ClusterVersion, Revision)>);

/// Returns the cluster version in `view`.
///
/// # Errors
/// [`Fault::Refused`] for a version above [`ClusterVersion::LATEST`].
pub fn cluster_version(view: &dyn View) -> Result<ClusterVersion, Fault> {
    VersionHistory::load(view).map(|versions| versions.current())
}

impl VersionHistory {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Fault> {
        let Some(row) = view.get(keys::CLUSTER_VERSION)? else { return Ok(Self::default()) };
        let versions = Self::decode(row).map_err(|error| Fault::corrupt("row mlevel", error.to_string()))?;
        refuse_unknown(versions.current())?;
        Ok(versions)
    }

    /// The current cluster version.
    pub(crate) fn current(&self) -> ClusterVersion {
        self.0.last().map_or(ClusterVersion::FIRST, |(version, _)| *version)
    }

    /// The cluster version in effect when `revision` was written. Every member that has the revision knows it.
    pub(crate) fn at(&self, revision: Revision) -> ClusterVersion {
        self.0.iter().rev().find(|(_, since)| *since < revision).map_or(ClusterVersion::FIRST, |(version, _)| *version)
    }

    /// Raises the cluster version to `to`, and returns whether it changed.
    ///
    /// # Errors
    /// [`Fault::Refused`] for a version above [`ClusterVersion::LATEST`].
    pub(crate) fn raise(&mut self, to: ClusterVersion, revision: Revision) -> Result<bool, Fault> {
        refuse_unknown(to)?;
        let is_new = to > self.current();
        if is_new {
            self.0.push((to, revision));
        }
        Ok(is_new)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        self.0.iter().for_each(|reached| reached.put(&mut out));
        out.into()
    }

    pub(crate) fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(row);
        let mut versions = Vec::new();
        while reader.remaining() > 0 {
            let (version, since) = reader.read("cluster version and its revision")?;
            if versions.last().map_or(ClusterVersion::FIRST, |(version, _)| *version) >= version {
                return Err(reader.error("order of cluster versions"));
            }
            versions.push((version, since));
        }
        Ok(Self(versions))
    }
}

/// A program must not apply a log whose rules it does not know.
fn refuse_unknown(version: ClusterVersion) -> Result<(), Fault> {
    if version <= ClusterVersion::LATEST {
        return Ok(());
    }
    Err(Fault::Refused(format!(
        "the cluster version is {version}, but this release supports cluster versions up to {}: start this member with \
         the release that the other members run",
        ClusterVersion::LATEST
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_have_these_bytes_and_each_revision_has_one() {
        let versions = VersionHistory(vec![(ClusterVersion(2), Revision(300)), (ClusterVersion(5), Revision(301))]);
        assert_eq!(versions.encode().as_ref(), b"\x02\xd8\x04\x05\xda\x04");
        assert_eq!(VersionHistory::decode(versions.encode()), Ok(versions.clone()));
        // Revision 300 may have been applied by a member that has not yet applied the version change.
        for (revision, version) in [(1, 1), (300, 1), (301, 2), (302, 5)] {
            assert_eq!(versions.at(Revision(revision)), ClusterVersion(version), "at {revision}");
        }
        assert_eq!(VersionHistory::default().current(), ClusterVersion::FIRST);
        for bytes in [&b"\x02"[..], b"\x01\x02", b"\x03\x02\x03\x02", b"\xff\xff\xff\xff\xff\x01\x02"] {
            assert!(VersionHistory::decode(Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
        }
    }
}

//! The cluster levels that the log has reached, and since when, see [`ClusterVersion`].
//!
//! Invariant: a rule that a release changed uses the level that was in force at the command, or revision, in question.
//! So a log gives the same state and the same hashes whichever release applies it, and however far a member has come.

use base::codec::{put_varint, put_varint_signed};
use base::{ClusterVersion, DecodeError, Fault, Reader, Revision};
use bytes::Bytes;

use crate::model::command_codec::read_level;
use crate::store::engine::View;
use crate::store::keys;

/// The levels above the first, ascending, each with the revision at which it was reached.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Levels(Vec<(ClusterVersion, Revision)>);

/// The cluster level in `view`.
///
/// # Errors
/// [`Fault::Refused`] for a level above [`ClusterVersion::LATEST`].
pub fn level(view: &dyn View) -> Result<ClusterVersion, Fault> {
    Levels::load(view).map(|levels| levels.now())
}

impl Levels {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Fault> {
        let Some(row) = view.get(keys::LEVEL)? else { return Ok(Self::default()) };
        let levels = Self::decode(row)
            .map_err(|error| Fault::Corrupt { place: String::from("row mlevel"), detail: error.to_string() })?;
        refuse_unknown(levels.now())?;
        Ok(levels)
    }

    /// The level now.
    pub(crate) fn now(&self) -> ClusterVersion {
        self.0.last().map_or(ClusterVersion::FIRST, |(level, _)| *level)
    }

    /// The level in force when `revision` was written. Every member that has the revision knows it.
    pub(crate) fn at(&self, revision: Revision) -> ClusterVersion {
        self.0.iter().rev().find(|(_, since)| *since < revision).map_or(ClusterVersion::FIRST, |(level, _)| *level)
    }

    /// Whether `to` is news.
    ///
    /// # Errors
    /// [`Fault::Refused`] for a level above [`ClusterVersion::LATEST`].
    pub(crate) fn raise(&mut self, to: ClusterVersion, revision: Revision) -> Result<bool, Fault> {
        refuse_unknown(to)?;
        let is_news = to > self.now();
        if is_news {
            self.0.push((to, revision));
        }
        Ok(is_news)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        for (level, since) in &self.0 {
            put_varint(&mut out, u64::from(level.0));
            put_varint_signed(&mut out, since.0);
        }
        out.into()
    }

    fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(row);
        let mut levels = Vec::new();
        while reader.remaining() > 0 {
            let level = read_level(&mut reader)?;
            let since = Revision(reader.varint_signed("revision of a level")?);
            if levels.last().map_or(ClusterVersion::FIRST, |(level, _)| *level) >= level {
                return Err(reader.error("order of levels"));
            }
            levels.push((level, since));
        }
        Ok(Self(levels))
    }
}

/// A program must not apply a log whose rules it does not know.
fn refuse_unknown(level: ClusterVersion) -> Result<(), Fault> {
    if level <= ClusterVersion::LATEST {
        return Ok(());
    }
    Err(Fault::Refused(format!(
        "the cluster is at level {level}, this program understands levels up to {}: start this member with the version \
         that the other members run",
        ClusterVersion::LATEST
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_have_these_bytes_and_a_revision_tells_its_level() {
        let levels = Levels(vec![(ClusterVersion(2), Revision(300)), (ClusterVersion(5), Revision(301))]);
        assert_eq!(levels.encode().as_ref(), b"\x02\xd8\x04\x05\xda\x04");
        assert_eq!(Levels::decode(levels.encode()), Ok(levels.clone()));
        // What was written at revision 300 may have been applied by a member that has yet to apply the level.
        for (revision, level) in [(1, 1), (300, 1), (301, 2), (302, 5)] {
            assert_eq!(levels.at(Revision(revision)), ClusterVersion(level), "at {revision}");
        }
        assert_eq!(Levels::default().now(), ClusterVersion::FIRST);
        for bytes in [&b"\x02"[..], b"\x01\x02", b"\x03\x02\x03\x02", b"\xff\xff\xff\xff\xff\x01\x02"] {
            assert!(Levels::decode(Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
        }
    }
}

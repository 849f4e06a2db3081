//! The initial members of the cluster, as given when the data directory was created.
//!
//! The log of a cluster lists its members only from the first change of membership on. Until then every member reads
//! the others and their addresses from this file, so that no later start needs the flags of the first one.

use std::fmt::Write as _;

use base::{Fault, NodeId};
use mvcc::MemberRecord;

use crate::disk::{Disk, read_file, replace_file};
use crate::layout::unescape;

const FILE: &str = "MEMBERS";
const FORMAT: &str = "sinew-members 1";
const FILE_BYTES_MAX: usize = 1 << 20;

/// The file `MEMBERS` of a data directory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FirstMembers {
    /// The token of the cluster that the member bootstrapped; `None` if it joined a running one.
    pub token: Option<String>,
    /// All members, this one too.
    pub members: Vec<MemberRecord>,
}

impl FirstMembers {
    /// Reads the file. Directories created by older releases have none.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if the file is not what was written; [`Fault::Io`].
    pub fn read(disk: &dyn Disk) -> Result<Option<Self>, Fault> {
        if !disk.exists(FILE)? {
            return Ok(None);
        }
        let contents = read_file(disk, FILE, FILE_BYTES_MAX)?;
        decode(&contents).map(Some).ok_or_else(|| {
            Fault::corrupt_with_remedy(
                disk.describe(FILE),
                "the list of initial members is damaged",
                "remove only this file, and start the member once with the --initial-cluster that it was first \
                 started with",
            )
        })
    }

    /// Writes the file, durably.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn write(&self, disk: &dyn Disk) -> Result<(), Fault> {
        replace_file(disk, "", FILE, self.encode().as_bytes())
    }

    fn encode(&self) -> String {
        let mut text = format!("{FORMAT}\n");
        // Writing to a String does not fail.
        let _ = match &self.token {
            Some(token) => writeln!(text, "founded {}", token.escape_default()),
            None => writeln!(text, "joined"),
        };
        for member in &self.members {
            let _ = writeln!(text, "member {:016x} {}", member.id.0, member.name.escape_default());
            for url in &member.peer_urls {
                let _ = writeln!(text, "url {}", url.escape_default());
            }
        }
        let crc = crc32c::crc32c(text.as_bytes());
        let _ = writeln!(text, "crc {crc:08x}");
        text
    }
}

fn decode(contents: &[u8]) -> Option<FirstMembers> {
    let text = std::str::from_utf8(contents).ok()?.strip_suffix('\n')?;
    let (body, last) = text.rsplit_once('\n')?;
    if last != format!("crc {:08x}", crc32c::crc32c(&contents[..=body.len()])) {
        return None;
    }
    let mut lines = body.lines();
    if lines.next()? != FORMAT {
        return None;
    }
    let token = match lines.next()?.split_once(' ') {
        Some(("founded", token)) => Some(unescape(token)?),
        None => None,
        Some(_) => return None,
    };
    let mut members: Vec<MemberRecord> = Vec::new();
    for line in lines {
        match line.split_once(' ')? {
            ("member", rest) => {
                let (id, name) = rest.split_once(' ')?;
                let (id, name) = (NodeId(u64::from_str_radix(id, 16).ok()?), unescape(name)?);
                members.push(MemberRecord { id, name, ..MemberRecord::default() });
            }
            ("url", url) => members.last_mut()?.peer_urls.push(unescape(url)?),
            _ => return None,
        }
    }
    Some(FirstMembers { token, members })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    fn first(token: Option<&str>) -> FirstMembers {
        let member = |id, name: &str, urls: &[&str]| MemberRecord {
            id: NodeId(id),
            name: name.to_owned(),
            peer_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
            ..MemberRecord::default()
        };
        let members = vec![member(10, "one \u{fc}", &["http://a:1", "http://b:1"]), member(11, "", &[])];
        FirstMembers { token: token.map(str::to_owned), members }
    }

    #[test]
    fn first_members_round_trip_and_a_missing_file_means_none() {
        let disk = MemDisk::new(1);
        assert_eq!(FirstMembers::read(&disk), Ok(None));
        for first in [first(Some("a token")), first(Some("")), first(None)] {
            first.write(&disk).expect("written");
            assert_eq!(FirstMembers::read(&disk), Ok(Some(first)));
        }
    }

    #[test]
    fn golden_text_and_every_damaged_byte_is_refused() {
        let text = first(Some("t")).encode();
        let (body, crc) = text.trim_end().rsplit_once('\n').expect("lines");
        let golden = "sinew-members 1\nfounded t\nmember 000000000000000a one \\u{fc}\nurl http://a:1\nurl \
                      http://b:1\nmember 000000000000000b ";
        assert_eq!((body, crc), (golden, "crc 81fe0df9"));
        for at in 0..text.len() {
            let mut bad = text.clone().into_bytes();
            bad[at] ^= 1;
            assert_eq!(decode(&bad), None, "byte {at}");
            assert_eq!(decode(&text.as_bytes()[..at]), None, "cut at {at}");
        }
    }
}

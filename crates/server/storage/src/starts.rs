//! Detects a member that returned with an old copy of its data, by the start history in that copy.
//!
//! Such a member has forgotten its promises and what it acknowledged since the copy was made. Every start generates a
//! random ID and appends it to a durable list of recent starts before the member sends any message. Each member durably
//! records the latest start that it has seen of every peer, and accepts a peer only if its list contains that start. A
//! member whose list was found to be outdated records that, and never starts from this data again: otherwise it could
//! keep restarting until the start that its peers remember is older than its whole list.
//!
//! A long-running member adds a start periodically. A copy made since the latest start has the list that the peers
//! expect, so only a leader that remembers its acknowledgements can detect it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, NodeId};

use crate::disk::{Disk, read_file, replace_file};

pub(crate) const FILE: &str = "STARTS";
const FORMAT: &str = "sinew-starts 1";
/// The file keeps a line for every removed member, and a member cannot start with a larger one.
const FILE_BYTES_MAX: usize = 64 << 20;
/// How many of its own starts a member remembers.
pub const STARTS_MAX: usize = 64;

/// One start of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Start {
    /// Starts are counted from 1, over the whole life of the data directory.
    pub number: u64,
    /// The random ID.
    pub id: u64,
}

/// The latest starts of a member: their numbers have no gap.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LatestStarts {
    /// The number of the last.
    pub last: u64,
    /// Their random IDs, oldest first.
    pub ids: Vec<u64>,
}

impl LatestStarts {
    /// The last one; none of a member that never started.
    #[must_use]
    pub fn newest(&self) -> Option<Start> {
        self.ids.last().map(|id| Start { number: self.last, id: *id })
    }

    /// Whether these starts are consistent with `met`, the latest start that peers have seen of the member. A start
    /// older than the whole list is assumed to be.
    #[must_use]
    pub fn follow(&self, met: Start) -> bool {
        let Some(back) = self.last.checked_sub(met.number) else { return false };
        let place = usize::try_from(back).ok().and_then(|back| self.ids.len().checked_sub(back + 1));
        place.is_none_or(|place| self.ids[place] == met.id)
    }

    fn add(&mut self, id: u64) {
        self.last += 1;
        self.ids.push(id);
        if self.ids.len() > STARTS_MAX {
            self.ids.remove(0);
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Contents {
    own: LatestStarts,
    met: BTreeMap<NodeId, Start>,
    /// Another member has seen a later start than those in `own`.
    is_outdated: bool,
}

/// The file `STARTS` of a data directory.
pub struct Starts {
    disk: Arc<dyn Disk>,
    noted: Contents,
}

impl Starts {
    /// Reads the file and durably adds a start. Call it at every start, before the member contacts its peers.
    ///
    /// # Errors
    /// [`Fault::Refused`] if this data was found to be an old copy; [`Fault::Corrupt`] if the file is not what was
    /// written; [`Fault::Io`].
    pub fn begin(disk: Arc<dyn Disk>, me: NodeId, id: u64) -> Result<Self, Fault> {
        let mut starts = Self { noted: read(&*disk)?, disk };
        if starts.noted.is_outdated {
            return Err(outdated(&starts.place(), me));
        }
        let mut noted = starts.noted.clone();
        noted.own.add(id);
        starts.store(noted)?;
        Ok(starts)
    }

    /// The data directory, for messages to the operator.
    #[must_use]
    pub fn place(&self) -> String {
        self.disk.describe("")
    }

    /// The latest starts from this data, this one included.
    #[must_use]
    pub const fn own(&self) -> &LatestStarts {
        &self.noted.own
    }

    /// Adds a start while the member is running, so that older copies of its data become detectable.
    ///
    /// # Errors
    /// [`Fault::Io`]; nothing has changed then.
    pub fn renew(&mut self, id: u64) -> Result<(), Fault> {
        let mut noted = self.noted.clone();
        noted.own.add(id);
        self.store(noted)
    }

    /// Checks the starts that a peer reports, and durably records the last one. Returns a recorded start that the peer
    /// lacks, if any: the peer then runs on an old copy of its data and must be rejected.
    ///
    /// # Errors
    /// [`Fault::Io`]; the peer must be rejected then.
    pub fn meet(&mut self, node: NodeId, starts: &LatestStarts) -> Result<Option<Start>, Fault> {
        let Some(newest) = starts.newest() else { return Ok(None) };
        let before = self.noted.met.get(&node).copied();
        let unknown = before.filter(|met| !starts.follow(*met));
        if unknown.is_some() && !planted(Defect::OldCopyTrusted) {
            return Ok(unknown);
        }
        if before != Some(newest) {
            let mut noted = self.noted.clone();
            noted.met.insert(node, newest);
            self.store(noted)?;
        }
        Ok(None)
    }

    /// Whether this data lacks the start `id`, which a peer has seen of this member. If so, it is durably marked as an
    /// old copy and can never be started again.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn lacks(&mut self, id: u64) -> Result<bool, Fault> {
        let is_outdated = !self.noted.own.ids.contains(&id);
        if is_outdated {
            self.mark_outdated()?;
        }
        Ok(is_outdated)
    }

    /// Durably marks this data as an old copy, which can never be started again.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn mark_outdated(&mut self) -> Result<(), Fault> {
        self.store(Contents { is_outdated: true, ..self.noted.clone() })
    }

    fn store(&mut self, noted: Contents) -> Result<(), Fault> {
        replace_file(&*self.disk, "", FILE, encode(&noted).as_bytes())?;
        self.noted = noted;
        Ok(())
    }
}

/// Why member `me` cannot start from the data directory `place`, and what to do.
#[must_use]
pub fn outdated(place: &str, me: NodeId) -> Fault {
    Fault::Refused(format!(
        "{place} is an old copy of this member's data: other members have seen it with newer data, and the writes that \
         it acknowledged since then are missing. If the newer data still exists, start with that. If not, and the \
         other members are running, replace this one: `sinew member remove {id:x}`, then `sinew member add` and an \
         empty data directory. If this copy is all that is left of the cluster: `sinew recover {place}`",
        id = me.0
    ))
}

/// Data written by older releases has no such file.
fn read(disk: &dyn Disk) -> Result<Contents, Fault> {
    if !disk.exists(FILE)? {
        return Ok(Contents::default());
    }
    let contents = read_file(disk, FILE, FILE_BYTES_MAX)?;
    decode(&contents).ok_or_else(|| {
        Fault::corrupt_with_remedy(disk.describe(FILE), "the list of starts is damaged", crate::advice::REPLACE_NODE)
    })
}

fn encode(noted: &Contents) -> String {
    let mut text = format!("{FORMAT}\nlast {}\n", noted.own.last);
    // Writing to a String does not fail.
    for id in &noted.own.ids {
        let _ = writeln!(text, "start {id:016x}");
    }
    for (node, Start { number, id }) in &noted.met {
        let _ = writeln!(text, "met {:016x} {number} {id:016x}", node.0);
    }
    if noted.is_outdated {
        text.push_str("outdated\n");
    }
    let crc = crc32c::crc32c(text.as_bytes());
    let _ = writeln!(text, "crc {crc:08x}");
    text
}

fn decode(contents: &[u8]) -> Option<Contents> {
    let text = std::str::from_utf8(contents).ok()?.strip_suffix('\n')?;
    let (body, last) = text.rsplit_once('\n')?;
    if last != format!("crc {:08x}", crc32c::crc32c(&contents[..=body.len()])) {
        return None;
    }
    let hex = |text: &str| u64::from_str_radix(text, 16).ok();
    let mut lines = body.lines();
    if lines.next()? != FORMAT {
        return None;
    }
    let mut noted = Contents::default();
    noted.own.last = lines.next()?.strip_prefix("last ")?.parse().ok()?;
    for line in lines {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["start", id] => noted.own.ids.push(hex(id)?),
            ["met", node, number, id] => {
                noted.met.insert(NodeId(hex(node)?), Start { number: number.parse().ok()?, id: hex(id)? });
            }
            ["outdated"] => noted.is_outdated = true,
            _ => return None,
        }
    }
    (noted.own.ids.len() as u64 <= noted.own.last).then_some(noted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    fn begin(disk: &MemDisk, id: u64) -> Starts {
        Starts::begin(Arc::new(disk.clone()), NodeId(9), id).expect("started")
    }

    #[test]
    fn a_list_follows_what_it_contains_and_what_is_older_than_all_of_it() {
        let list = LatestStarts { last: 9, ids: vec![70, 80, 90] };
        for (number, id, expected) in [
            (9, 90, true),
            (7, 70, true),
            (6, 1, true),
            (1, 1, true),
            (9, 91, false),
            (8, 90, false),
            (10, 100, false),
            (u64::MAX, 90, false),
        ] {
            assert_eq!(list.follow(Start { number, id }), expected, "{number} {id}");
        }
        assert!(!LatestStarts::default().follow(Start { number: 1, id: 1 }));
    }

    #[test]
    fn a_stale_copy_is_refused_and_never_starts_again() {
        let (host, guest) = (MemDisk::new(1), MemDisk::new(2));
        let id = NodeId(2);
        let mut met = begin(&host, 1);
        assert_eq!(met.meet(id, begin(&guest, 10).own()), Ok(None));
        let copy = guest.fork();
        assert_eq!(met.meet(id, begin(&guest, 11).own()), Ok(None));
        // The host forgets nothing in a crash.
        host.crash(7);
        let mut met = begin(&host, 2);
        let mut old = begin(&copy, 12);
        assert_eq!(met.meet(id, old.own()), Ok(Some(Start { number: 2, id: 11 })));
        assert_eq!(old.lacks(10), Ok(false), "that it knows");
        assert_eq!(old.lacks(11), Ok(true));
        assert!(matches!(Starts::begin(Arc::new(copy), NodeId(9), 13), Err(Fault::Refused(_))));
        assert_eq!(met.meet(id, begin(&guest, 14).own()), Ok(None), "the data itself is still welcome");
    }

    #[test]
    fn a_copy_from_before_a_renewal_is_refused() {
        let (host, guest) = (MemDisk::new(1), MemDisk::new(2));
        let (mut met, mut running) = (begin(&host, 1), begin(&guest, 10));
        assert_eq!(met.meet(NodeId(2), running.own()), Ok(None));
        let copy = guest.fork();
        running.renew(11).expect("noted");
        assert_eq!(met.meet(NodeId(2), running.own()), Ok(None));
        assert_eq!(met.meet(NodeId(2), begin(&copy, 12).own()), Ok(Some(Start { number: 2, id: 11 })));
    }

    #[test]
    fn simultaneous_copies_accept_each_other() {
        let disks = [MemDisk::new(1), MemDisk::new(2)];
        let meet = |disks: &[MemDisk; 2], ids: [u64; 2]| {
            let mut starts = [begin(&disks[0], ids[0]), begin(&disks[1], ids[1])];
            let own = [starts[0].own().clone(), starts[1].own().clone()];
            [starts[0].meet(NodeId(2), &own[1]), starts[1].meet(NodeId(1), &own[0])].map(|met| met == Ok(None))
        };
        assert_eq!(meet(&disks, [10, 20]), [true, true]);
        let copies = [disks[0].fork(), disks[1].fork()];
        assert_eq!(meet(&disks, [11, 21]), [true, true]);
        assert_eq!(meet(&copies, [12, 22]), [true, true]);
        assert_eq!(meet(&[disks[0].clone(), copies[1].clone()], [13, 23]), [false, false]);
    }

    #[test]
    fn the_list_is_bounded() {
        let disk = MemDisk::new(1);
        for id in 0..99 {
            begin(&disk, id);
        }
        let own = begin(&disk, 99).own().clone();
        assert_eq!((own.last, own.ids.len(), own.newest()), (100, STARTS_MAX, Some(Start { number: 100, id: 99 })));
    }

    #[test]
    fn golden_text_and_every_damaged_byte_is_refused() {
        let own = LatestStarts { last: 7, ids: vec![0xa, 0xb] };
        let met = BTreeMap::from([(NodeId(2), Start { number: 3, id: 0xc })]);
        let noted = Contents { own, met, is_outdated: true };
        let text = encode(&noted);
        let golden = "sinew-starts 1\nlast 7\nstart 000000000000000a\nstart 000000000000000b\nmet 0000000000000002 3 \
                      000000000000000c\noutdated\ncrc ";
        assert!(text.starts_with(golden), "{text}");
        assert_eq!(decode(text.as_bytes()), Some(noted));
        for at in 0..text.len() {
            let mut bad = text.clone().into_bytes();
            bad[at] ^= 1;
            assert_eq!(decode(&bad), None, "byte {at}");
            assert_eq!(decode(&text.as_bytes()[..at]), None, "cut at {at}");
        }
    }

    #[test]
    fn years_of_removed_members_do_not_prevent_a_start() {
        let disk = MemDisk::new(1);
        let mut starts = begin(&disk, 1);
        starts.noted.met = (1..=5 * 365 * 24).map(|id| (NodeId(id), Start { number: 1, id })).collect();
        starts.renew(2).expect("noted");
        assert_eq!(begin(&disk, 3).noted.met.len(), starts.noted.met.len());
    }
}

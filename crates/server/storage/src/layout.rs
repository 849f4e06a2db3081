//! The data directory: its layout, its identity, and the lock that gives one process exclusive use of it.
//!
//! ```text
//! LOCK       held with flock for the life of the process; its content is unused
//! IDENTITY   the owner of the directory, see [`Identity`]; text, replaced atomically, with a checksum
//! JOIN       the incarnation of a node that is about to join, see [`DataDir::reserve_incarnation`]
//! MEMBERS    the initial members, see [`crate::first_members`]
//! PEERS      the incarnations of the other nodes, see [`crate::peers`]
//! STARTS     the latest starts of this member, see [`crate::starts`]
//! RESERVE    space set aside for a full disk, see [`crate::free_space`]
//! member     keeps etcd from starting here, see [`crate::etcd_guard`]
//! wal/       the write-ahead log, or a link to it, see [`crate::wal_dir`]
//! engine/    the state machine's rows      snapshot/  scratch space for transfers
//! damaged/   engines that are being replaced, see [`crate::DamagedEngines`]
//! fixtures/  certificates that the member generates for itself, before any other file exists
//! ```
//! A directory belongs to one node of one cluster permanently: its log holds that node's promises. Creation ends with
//! [`DataDir::finish_creation`], after log and engine exist. Before that the node has promised nothing, and the next
//! start repeats the creation; after that a missing log is corruption.
//!
//! The format of a directory is the [`ClusterVersion`] that it has reached. A release that does not know that version,
//! and would apply older rules, refuses to open the directory.

use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::{ClusterId, ClusterVersion, Fault, GroupId, NodeId, ReplicaId};
use bytes::Bytes;
use kernel::Protocol;
use parking_lot::Mutex;
use rustix::fs::FlockOperation;

use crate::disk::{Disk, OsDisk, SyncMode, create_directories, io_fault, read_file, replace_file};
use crate::etcd_guard;
use crate::file_permissions;
use crate::unrelated_files::{LOST_AND_FOUND, is_unrelated};
use crate::wal::WalIdentity;

const LOCK: &str = "LOCK";
pub(crate) const IDENTITY: &str = "IDENTITY";
pub(crate) const JOIN: &str = "JOIN";
/// Named as in etcd. It may exist first, because joining a running cluster already requires a certificate.
const CERTIFICATES: &str = "fixtures";
const IDENTITY_BYTES_MAX: usize = 16 << 20;
/// The prefix of the line that describes the partitioning.
const PARTITIONS: &str = "partitions ";
/// The prefix of the line that holds the topology, in hexadecimal.
const TOPOLOGY: &str = "topology ";
const DIRECTORIES: [&str; 3] = ["wal", "engine", "snapshot"];

/// The identity of a data directory: the node and the cluster it belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// The node's human-readable name.
    pub name: String,
    /// A random number generated when the directory is created, see [`WalIdentity`]. In an expected identity it is used
    /// only for creation.
    pub incarnation: u64,
    /// What the members of a cluster with several partitions agree on: one line, whose meaning is the caller's.
    pub partitioning: Option<String>,
    /// The replicas in this directory: group, protocol, replica.
    pub replicas: Vec<(GroupId, Protocol, ReplicaId)>,
    /// In a managed cluster, an encoded topology that is at least as new as the last change of `replicas`.
    pub topology: Option<Bytes>,
}

impl Identity {
    /// The identity of the log in this directory.
    #[must_use]
    pub const fn wal(&self) -> WalIdentity {
        WalIdentity { cluster: self.cluster, node: self.node, incarnation: self.incarnation }
    }

    fn is_same_node(&self, other: &Self) -> bool {
        let of = |identity: &Self| (identity.cluster, identity.node, identity.partitioning.clone());
        of(self) == of(other) && self.replicas == other.replicas
    }

    /// The lowest format for this identity. An older release would serve one of several partitions as if it were the
    /// whole key space, or a missing one as if it were empty.
    const fn first_format(&self) -> ClusterVersion {
        match (&self.topology, &self.partitioning) {
            (Some(_), _) => ClusterVersion::TOPOLOGY,
            (None, Some(_)) => ClusterVersion::PARTITIONS,
            (None, None) => ClusterVersion::FIRST,
        }
    }

    fn encode(&self, finished: bool, format: ClusterVersion) -> String {
        let mut text = format!(
            "sinew-data {format}\ncluster {:016x}\nnode {:016x}\nname {}\nincarnation {:016x}\nstate {}\n",
            self.cluster.0,
            self.node.0,
            self.name.escape_default(),
            self.incarnation,
            if finished { "ready" } else { "creating" },
        );
        if let Some(partitioning) = &self.partitioning {
            let _ = writeln!(text, "{PARTITIONS}{partitioning}");
        }
        if let Some(topology) = &self.topology {
            let _ = writeln!(text, "{TOPOLOGY}{topology:x}");
        }
        for (group, protocol, replica) in &self.replicas {
            // Writing to a String does not fail.
            let _ = writeln!(text, "replica {:016x} {} {:016x}", group.0, protocol.id(), replica.0);
        }
        let crc = crc32c::crc32c(text.as_bytes());
        let _ = writeln!(text, "crc {crc:08x}");
        text
    }
}

/// A data directory, locked.
pub struct DataDir {
    path: PathBuf,
    /// The identity and the format in the file. Locked while the file is replaced.
    stored: Mutex<(Identity, ClusterVersion)>,
    finished: bool,
    disk: Arc<OsDisk>,
    /// Released when the process ends, however it ends.
    _lock: File,
}

impl DataDir {
    /// Opens the directory of the node `expected`, or creates it if it does not exist or is empty.
    ///
    /// # Errors
    /// [`Fault::Refused`] if another process has the directory, or it belongs to another cluster, node, replica or
    /// protocol, has a newer format, also holds etcd's data, or is not a data directory at all. [`Fault::Corrupt`] if
    /// the identity is damaged.
    pub fn open_or_create(path: impl Into<PathBuf>, expected: &Identity, mode: SyncMode) -> Result<Self, Fault> {
        let path = path.into();
        create_directories(&path)?;
        let disk = Arc::new(OsDisk::new(&path, mode));
        let fresh = match disk.exists(IDENTITY)? {
            true => false,
            false => {
                refuse_foreign(&path, &disk)?;
                true
            }
        };
        let lock = take_lock(&path)?;
        let (identity, finished, format) = if fresh {
            let format = expected.first_format();
            replace_file(&*disk, "", IDENTITY, expected.encode(false, format).as_bytes())?;
            (expected.clone(), false, format)
        } else {
            let (found, finished, format) = decode(&disk)?;
            if finished || found.is_same_node(expected) {
                check(&path, &found, expected)?;
                (found, finished, format)
            } else {
                // Nothing was promised yet, so the node's identity may have changed.
                begin_again(&path, &disk, expected)?;
                (expected.clone(), false, expected.first_format())
            }
        };
        if finished {
            etcd_guard::refuse_replaced(&path, identity.incarnation)?;
        }
        etcd_guard::place(&path, identity.incarnation)?;
        for directory in DIRECTORIES {
            disk.create_dir(directory)?;
        }
        file_permissions::tighten(&path, &DIRECTORIES);
        Ok(Self { path, stored: Mutex::new((identity, format)), finished, disk, _lock: lock })
    }

    /// Checks that `path` is a data directory or can become one, and changes nothing.
    ///
    /// # Errors
    /// [`Fault::Refused`] if it holds other files; [`Fault::Io`].
    pub fn check_usable(path: &Path) -> Result<(), Fault> {
        if !path.is_dir() || path.join(IDENTITY).exists() {
            return Ok(());
        }
        refuse_foreign(path, &OsDisk::new(path, SyncMode::Durable))
    }

    /// Locks the directory `path` and does nothing else; for work on a whole directory. Released when dropped.
    ///
    /// # Errors
    /// [`Fault::Refused`] if another process has the directory; [`Fault::Io`].
    pub fn lock(path: &Path) -> Result<File, Fault> {
        take_lock(path)
    }

    /// The protocol of a group in the directory `path`, if there is such a directory and it has the group.
    ///
    /// # Errors
    /// [`Fault::Refused`] if the directory has a newer format; [`Fault::Corrupt`] if its identity is damaged.
    pub fn protocol_of(path: impl Into<PathBuf>, group: GroupId) -> Result<Option<Protocol>, Fault> {
        let path = path.into();
        if !path.join(IDENTITY).exists() {
            return Ok(None);
        }
        let (identity, ..) = decode(&OsDisk::new(&path, SyncMode::Durable))?;
        Ok(identity.replicas.iter().find(|(found, ..)| *found == group).map(|(_, protocol, _)| *protocol))
    }

    /// The identity of the directory `path`, if it is a data directory whose creation is finished.
    ///
    /// # Errors
    /// [`Fault::Refused`] if the directory has a newer format; [`Fault::Corrupt`] if its identity is damaged.
    pub fn identity_of(path: &Path) -> Result<Option<Identity>, Fault> {
        if !path.join(IDENTITY).exists() {
            return Ok(None);
        }
        let (identity, finished, _) = decode(&OsDisk::new(path, SyncMode::Durable))?;
        Ok(finished.then_some(identity))
    }

    /// The format of the directory at `path`, if it has been created.
    ///
    /// # Errors
    /// As for [`Self::identity_of`].
    pub fn format_of(path: &Path) -> Result<Option<ClusterVersion>, Fault> {
        let stored = path.join(IDENTITY).exists().then(|| decode(&OsDisk::new(path, SyncMode::Durable))).transpose()?;
        Ok(stored.and_then(|(_, finished, format)| finished.then_some(format)))
    }

    /// Whether the directory was just created, or its creation was interrupted. If so, the log and engine may be
    /// created, and [`DataDir::finish_creation`] must be called.
    #[must_use]
    pub const fn is_fresh(&self) -> bool {
        !self.finished
    }

    /// Records that the log and engine exist, and must exist from here on. Call it before the node sends any message.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn finish_creation(&mut self) -> Result<(), Fault> {
        if !self.finished {
            let (identity, format) = self.stored.get_mut();
            replace_file(&*self.disk, "", IDENTITY, identity.encode(true, *format).as_bytes())?;
            self.finished = true;
        }
        if self.disk.exists(JOIN)? {
            self.disk.remove(JOIN)?;
        }
        Ok(())
    }

    /// Replaces the list of replicas and the topology that it follows, in one durable step.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn set_replicas(&self, replicas: Vec<(GroupId, Protocol, ReplicaId)>, topology: Bytes) -> Result<(), Fault> {
        let mut stored = self.stored.lock();
        let identity = Identity { replicas, topology: Some(topology), ..stored.0.clone() };
        let format = stored.1.max(identity.first_format());
        self.store(&identity, format)?;
        *stored = (identity, format);
        Ok(())
    }

    /// Records that the cluster has reached version `version`. Call it before storing anything in that version's
    /// format. A lower version changes nothing.
    ///
    /// # Errors
    /// [`Fault::Io`].
    pub fn raise_format(&self, version: ClusterVersion) -> Result<(), Fault> {
        let (identity, format) = &mut *self.stored.lock();
        if version > *format {
            self.store(identity, version)?;
            *format = version;
        }
        Ok(())
    }

    fn store(&self, identity: &Identity, format: ClusterVersion) -> Result<(), Fault> {
        replace_file(&*self.disk, "", IDENTITY, identity.encode(self.finished, format).as_bytes())
    }

    /// The stored identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.stored.lock().0.clone()
    }

    /// The format of the directory, which is the cluster version that it has reached.
    #[must_use]
    pub fn format(&self) -> ClusterVersion {
        self.stored.lock().1
    }

    /// The disk below the directory, for the log.
    #[must_use]
    pub fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.disk) as Arc<dyn Disk>
    }

    /// Directory of the engine.
    #[must_use]
    pub fn engine(&self) -> PathBuf {
        Self::engine_of(&self.path)
    }

    /// Directory of the engine of the data directory at `path`.
    #[must_use]
    pub fn engine_of(path: &Path) -> PathBuf {
        path.join("engine")
    }

    /// The directory for incoming and outgoing snapshots.
    #[must_use]
    pub fn snapshot(&self) -> PathBuf {
        self.path.join("snapshot")
    }

    /// The directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Removes what an interrupted creation for another node left behind. The directories stay, since one may be a mount
/// point.
fn begin_again(path: &Path, disk: &OsDisk, expected: &Identity) -> Result<(), Fault> {
    for directory in DIRECTORIES.map(|name| path.join(name)).iter().filter(|directory| directory.exists()) {
        empty(directory).map_err(|error| io_fault("empty", directory, &error))?;
    }
    replace_file(disk, "", IDENTITY, expected.encode(false, expected.first_format()).as_bytes())
}

fn empty(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name() == LOST_AND_FOUND {
            continue;
        }
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Only a directory without data is taken over. What an interrupted creation leaves behind is not data.
pub(crate) fn refuse_foreign(path: &Path, disk: &OsDisk) -> Result<(), Fault> {
    if ["member/snap/db", "snap/db"].iter().any(|database| path.join(database).exists()) {
        return Err(Fault::Refused(format!(
            "{0} is a data directory of etcd, which Sinew cannot run on. Stop etcd, and convert its data into a new \
             directory: `sinew snapshot restore {0} --data-dir NEW`, with this member's --name, --initial-cluster and \
             --initial-advertise-peer-urls. Restore all members from the same directory or snapshot",
            path.display()
        )));
    }
    // A disk for the log may be mounted here already.
    let is_place = |name: &str| DIRECTORIES.contains(&name) && is_bare(&path.join(name)).unwrap_or(false);
    let is_left_over = |name: &str| [LOCK, "IDENTITY.tmp", JOIN, "JOIN.tmp", CERTIFICATES].contains(&name);
    let is_accepted = |name: &str| is_left_over(name) || is_place(name) || is_unrelated(&path.join(name));
    match disk.list("")?.into_iter().find(|name| !is_accepted(name)) {
        None => Ok(()),
        Some(name) => Err(Fault::Refused(format!(
            "{} is not empty (it contains {name}) and is not a data directory: {IDENTITY} is missing. Choose an empty \
             directory; if this was a data directory, it is damaged: {}",
            path.display(),
            crate::advice::REPLACE_NODE
        ))),
    }
}

fn take_lock(path: &Path) -> Result<File, Fault> {
    let lock = path.join(LOCK);
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&lock)
        .map_err(|error| io_fault("open", &lock, &error))?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            Err(Fault::Refused(format!("data directory {} is in use by another process", path.display())))
        }
        Err(error) => Err(io_fault("lock", &lock, &error.into())),
    }
}

fn decode(disk: &OsDisk) -> Result<(Identity, bool, ClusterVersion), Fault> {
    let place = disk.describe(IDENTITY);
    let bytes = read_file(disk, IDENTITY, IDENTITY_BYTES_MAX)?;
    let text = String::from_utf8(bytes).unwrap_or_default();
    let damaged = |detail: &str| {
        Fault::corrupt_with_remedy(
            place.clone(),
            detail,
            format!(
                "restore the file from a backup of this same directory, if no replica has moved since; or, {}",
                crate::advice::REPLACE_NODE
            ),
        )
    };
    let format = text.lines().next().and_then(|line| line.strip_prefix("sinew-data ")).unwrap_or_default();
    let format = match format.parse().map(ClusterVersion) {
        Ok(format) if (ClusterVersion::FIRST..=ClusterVersion::LATEST).contains(&format) => format,
        Ok(format) if format > ClusterVersion::LATEST => {
            return Err(Fault::Refused(format!(
                "{place} has format {format}, this program reads up to {}; use the newer version that wrote it",
                ClusterVersion::LATEST
            )));
        }
        _ => return Err(damaged("the file does not start with the format")),
    };
    let Some((body, crc)) = text.strip_suffix('\n').and_then(|text| text.rsplit_once("crc ")) else {
        return Err(damaged("the checksum is missing"));
    };
    if crc != format!("{:08x}", crc32c::crc32c(body.as_bytes())) {
        return Err(damaged("the checksum does not match"));
    }
    let (identity, finished) = parse(body).ok_or_else(|| damaged("a line is malformed"))?;
    Ok((identity, finished, format))
}

fn parse(body: &str) -> Option<(Identity, bool)> {
    let mut lines = body.lines().skip(1);
    let mut field = |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix(' ');
    let hex = |text: &str| u64::from_str_radix(text, 16).ok();
    let cluster = ClusterId(hex(field("cluster")?)?);
    let node = NodeId(hex(field("node")?)?);
    let name = unescape(field("name")?)?;
    let incarnation = hex(field("incarnation")?)?;
    let finished = match field("state")? {
        "ready" => true,
        "creating" => false,
        _ => return None,
    };
    let mut lines = lines.peekable();
    let partitioning = lines.next_if(|line| line.starts_with(PARTITIONS));
    let partitioning = partitioning.map(|line| line[PARTITIONS.len()..].to_owned());
    let topology = match lines.next_if(|line| line.starts_with(TOPOLOGY)) {
        Some(line) => Some(parse_hex(&line[TOPOLOGY.len()..])?),
        None => None,
    };
    let mut replicas = Vec::new();
    for line in lines {
        let mut words = line.strip_prefix("replica ")?.split(' ');
        let group = GroupId(hex(words.next()?)?);
        let protocol = Protocol::from_id(words.next()?.parse().ok()?)?;
        let replica = ReplicaId(hex(words.next()?)?);
        replicas.push((group, protocol, replica));
    }
    Some((Identity { cluster, node, name, incarnation, partitioning, replicas, topology }, finished))
}

fn parse_hex(text: &str) -> Option<Bytes> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok()).collect()
}

/// The inverse of `str::escape_default`.
pub(crate) fn unescape(text: &str) -> Option<String> {
    let mut out = String::new();
    let mut rest = text.chars();
    while let Some(next) = rest.next() {
        if next != '\\' {
            out.push(next);
            continue;
        }
        out.push(match rest.next()? {
            't' => '\t',
            'n' => '\n',
            'r' => '\r',
            'u' => {
                let digits: String = rest.by_ref().skip(1).take_while(|&digit| digit != '}').collect();
                char::from_u32(u32::from_str_radix(&digits, 16).ok()?)?
            }
            plain => plain,
        });
    }
    Some(out)
}

fn check(path: &Path, found: &Identity, expected: &Identity) -> Result<(), Fault> {
    let refuse = |what: &str, found: String, expected: String, advice: &str| {
        Err(Fault::Refused(format!(
            "data directory {} belongs to {what} {found}, but this node is started as {what} {expected}; {advice}",
            path.display()
        )))
    };
    if found.cluster != expected.cluster {
        let advice = "set --data-dir to this node's own directory";
        return refuse("cluster", format!("{:x}", found.cluster.0), format!("{:x}", expected.cluster.0), advice);
    }
    if found.node != expected.node {
        let (mine, theirs) =
            (format!("{:x} ({})", expected.node.0, expected.name), format!("{:x} ({})", found.node.0, found.name));
        return refuse("node", theirs, mine, "every node needs a directory of its own; never copy one to another node");
    }
    if found.partitioning != expected.partitioning {
        let text = |identity: &Identity| identity.partitioning.clone().unwrap_or_else(|| String::from("1"));
        let advice = "partitions are fixed when a cluster is created: omit the partition flags";
        return refuse("a cluster with partitions", text(found), text(expected), advice);
    }
    for (group, protocol, replica) in &expected.replicas {
        let Some((_, stored_protocol, stored)) = found.replicas.iter().find(|(stored, ..)| stored == group) else {
            continue;
        };
        if stored_protocol != protocol {
            let advice = "the protocol is fixed when a cluster is created: omit --consensus, or set it to match";
            let (found, expected) = (stored_protocol.to_string(), protocol.to_string());
            return refuse(&format!("group {group} with protocol"), found, expected, advice);
        }
        if stored != replica {
            let advice = "this copy of the group was removed; add the node again with an empty data directory";
            return refuse(&format!("group {group} as replica"), stored.to_string(), replica.to_string(), advice);
        }
    }
    Ok(())
}

/// Whether a directory is empty, apart from `lost+found`.
pub(crate) fn is_bare(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        if entry?.file_name() != LOST_AND_FOUND {
            return Ok(false);
        }
    }
    Ok(true)
}

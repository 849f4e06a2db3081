//! Recognizes the files that others keep in a data directory, such as the configuration file of an installer.
//!
//! Invariant: a directory that may hold data of Sinew or etcd never counts as empty.

use std::path::Path;

/// The only entry of a new file system.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";
/// The entries of members and edges, and the database of etcd. Temporary copies end with `.tmp`.
const DATA_NAMES: [&str; 12] =
    ["LOCK", "IDENTITY", "JOIN", "MEMBERS", "PEERS", "STARTS", "RESERVE", "EDGE", "wal", "engine", "snapshot", "db"];
/// Snapshots, and the log of etcd. A compressed file has `.gz` after its extension.
const DATA_EXTENSIONS: [&str; 3] = ["snap", "db", "wal"];

/// Whether an entry of a data directory is neither data nor a sign of data. Hidden names belong to the file system or
/// its tools (`.snapshot`, `.nfs…`). Other subdirectories may hold data, and usually mean that the path is wrong.
#[must_use]
pub fn is_unrelated(entry: &Path) -> bool {
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    let (stem, extension) = name.trim_end_matches(".gz").rsplit_once('.').unwrap_or((&name, ""));
    // Tables and the segments of the log are numbered.
    let is_numbered = stem.starts_with(|it: char| it.is_ascii_digit()) && stem.chars().all(|it| it.is_ascii_hexdigit());
    let is_data =
        is_numbered || DATA_NAMES.contains(&name.trim_end_matches(".tmp")) || DATA_EXTENSIONS.contains(&extension);
    name.starts_with('.') || name == LOST_AND_FOUND || entry.is_file() && !is_data
}

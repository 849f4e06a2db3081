//! The default data directory, and the other places in the working directory where a member's data is likely to be.
//!
//! Invariant: a member that relies on a default creates no store beside existing data, because clients would take the
//! empty store for the real one. A data directory that already has a store is always used.

use std::path::{Path, PathBuf};

/// The data directory in the command line of the image, below its working directory.
const OF_IMAGE: &str = "data";

/// The default of `--data-dir`.
pub(super) fn default_for(name: &str) -> PathBuf {
    PathBuf::from(format!("{name}.sinew"))
}

/// Refuses to create a store while the data of the member `name` seems to be elsewhere in `working_dir`. `given` is
/// the value of `--data-dir`.
pub(super) fn refuse_overlooked_data(working_dir: &Path, name: &str, given: Option<&Path>) -> Result<(), String> {
    let default = working_dir.join(default_for(name));
    let of_image = working_dir.join(OF_IMAGE);
    let of_etcd = working_dir.join(format!("{name}.etcd"));
    let (new, candidates) = match given {
        None => (&*default, vec![&*of_etcd, &*of_image, working_dir]),
        // The image passes this path by default, but not if the container had other arguments.
        Some(given) if given == of_image => (given, vec![&*default]),
        Some(_) => return Ok(()),
    };
    if server::knows_its_cluster(new) {
        return Ok(());
    }
    for candidate in candidates {
        let (found, new) = (candidate.display(), new.display());
        if server::knows_its_cluster(candidate) {
            return Err(format!(
                "{found} has a member's data, but this member would create an empty store in {new}: to continue with \
                 that data, set `--data-dir {found}`; to start empty, name another directory with `--data-dir`"
            ));
        }
        if candidate.join("member/snap").is_dir() || (candidate == of_etcd && candidate.is_dir()) {
            return Err(format!(
                "{found} is a data directory of etcd, but this member would create an empty store in {new}. To \
                 continue with that data, stop etcd, and convert it: `sinew snapshot restore {found} --data-dir \
                 {new}`, with this member's `--name`, `--initial-cluster` and `--initial-advertise-peer-urls`. Restore \
                 all members from the same directory or snapshot. To start empty, set `--data-dir`"
            ));
        }
    }
    Ok(())
}

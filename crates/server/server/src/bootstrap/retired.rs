//! The data directory of a removed member whose volume is used again. It is renamed to `DIR.removed-ID`.
//!
//! Invariant: the instance that was removed stays removed, however often it is restarted. Its directory is deleted only
//! if it holds nothing but group 0, and a majority of that group has since admitted its successor.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::{Fault, GroupId};
use member::config::{ClusterState, Config, INSTANCE_ID_BYTES_MAX};
use member::shared::readiness::Readiness;
use storage::disk::{Disk as _, SyncMode, io_fault, read_file, replace_file, sync_name};
use storage::{DataDir, Identity, OsDisk, ReserveFile};
use tokio::sync::watch;
use tracing::{info, warn};

/// The file with the `--instance-id` that was last a member. A directory with only hidden files counts as empty.
const INSTANCE: &str = ".instance";
const INFIX: &str = ".removed-";

/// Records which instance uses the directory.
pub(super) fn record_instance(data_dir: &Path, instance: Option<&str>) -> Result<(), Fault> {
    match instance {
        Some(instance) if !was_used_by(data_dir, instance)? => {
            ReserveFile::of(data_dir).release_for_start()?;
            replace_file(&OsDisk::new(data_dir, SyncMode::Durable), "", INSTANCE, instance.as_bytes())
        }
        _ => Ok(()),
    }
}

/// Records the instance once the leader has confirmed its membership. Before that, it may be a new instance on the
/// volume of a removed member, whose survey reached nobody, and it must be able to join after its next start.
pub(crate) async fn record_instance_when_ready(config: Arc<Config>, mut readiness: watch::Receiver<Readiness>) {
    let ClusterState::Auto { instance, .. } = config.initial_cluster_state.clone() else { return };
    if readiness.wait_for(|readiness| readiness.is_reached()).await.is_ok() {
        tokio::task::spawn_blocking(move || {
            if let Err(fault) = record_instance(&config.data_dir, instance.as_deref()) {
                warn!(%fault, "cannot record --instance-id; if this member is removed, a restart adds it again");
            }
        });
    }
}

/// Renames the directory of a removed member, so that a new instance can join with an empty one.
pub(super) fn set_aside(data_dir: &Path, identity: &Identity, instance: Option<&str>) -> Result<(), Fault> {
    if instance.map_or(Ok(true), |instance| was_used_by(data_dir, instance))? {
        return Err(Fault::Refused(format!(
            "member {} was removed from the cluster, and a restart does not add it again. To rejoin, start it with an \
             empty data directory or a new --instance-id; in Kubernetes, delete the pod",
            identity.name
        )));
    }
    let mut target = data_dir.components().as_path().as_os_str().to_owned();
    target.push(format!("{INFIX}{:x}", identity.node.0));
    let target = PathBuf::from(target);
    fs::rename(data_dir, &target).map_err(|error| io_fault("rename", data_dir, &error))?;
    info!(old_data = %target.display(), "this member was removed; joining as a new member");
    sync_name(&target)
}

/// Deletes the directories of drained predecessors, and reports the others. A failure only wastes space.
pub(crate) fn delete_drained(data_dir: &Path) {
    if let Err(fault) = try_delete_drained(data_dir) {
        warn!(%fault, "cannot delete the data of removed members");
    }
}

fn try_delete_drained(data_dir: &Path) -> Result<(), Fault> {
    let data_dir = std::path::absolute(data_dir).map_err(|error| io_fault("resolve", data_dir, &error))?;
    let (Some(parent), Some(name)) = (data_dir.parent(), data_dir.file_name()) else { return Ok(()) };
    let Some(current) = DataDir::identity_of(&data_dir)? else { return Ok(()) };
    let prefix = format!("{}{INFIX}", name.display());
    for entry in OsDisk::new(parent, SyncMode::Durable).list("")? {
        let Some(id) = entry.strip_prefix(&prefix) else { continue };
        let path = parent.join(&entry);
        let is_drained = |old: Identity| {
            let is_predecessor = old.cluster == current.cluster && id == format!("{:x}", old.node.0);
            is_predecessor && old.replicas.iter().all(|(group, ..)| *group == GroupId::META)
        };
        if DataDir::identity_of(&path)?.is_some_and(is_drained) {
            fs::remove_dir_all(&path).map_err(|error| io_fault("remove", &path, &error))?;
            info!(path = %path.display(), "deleted the data directory of a drained member");
        } else {
            warn!(
                path = %path.display(),
                "keeping the data of a removed member that was not drained; delete it once all partitions are available"
            );
        }
    }
    Ok(())
}

fn was_used_by(data_dir: &Path, instance: &str) -> Result<bool, Fault> {
    let disk = OsDisk::new(data_dir, SyncMode::Durable);
    Ok(disk.exists(INSTANCE)? && read_file(&disk, INSTANCE, INSTANCE_ID_BYTES_MAX)? == instance.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use base::{ClusterId, NodeId, ReplicaId};
    use kernel::Protocol;

    use super::*;

    fn create(path: &Path, cluster: u64, node: u64, groups: &[GroupId]) -> Identity {
        let identity = Identity {
            cluster: ClusterId(cluster),
            node: NodeId(node),
            name: "n".into(),
            incarnation: node,
            partitioning: None,
            replicas: groups.iter().map(|group| (*group, Protocol::Raft, ReplicaId(1))).collect(),
            topology: None,
        };
        DataDir::open_or_create(path, &identity, SyncMode::Durable).unwrap().finish_creation().unwrap();
        identity
    }

    #[test]
    fn only_a_new_instance_sets_the_directory_aside() {
        let volume = tempfile::tempdir().unwrap();
        let data = volume.path().join("data/");
        let identity = create(&data, 1, 10, &[GroupId::META]);
        record_instance(&data, Some("first")).unwrap();
        record_instance(&data, Some("second")).unwrap();
        for instance in [None, Some("second")] {
            assert_matches!(set_aside(&data, &identity, instance), Err(Fault::Refused(_)), "{instance:?}");
        }
        set_aside(&data, &identity, Some("third")).unwrap();
        assert!(!data.exists());
        assert_eq!(DataDir::identity_of(&volume.path().join("data.removed-a")).unwrap(), Some(identity));
    }

    #[test]
    fn data_that_could_be_the_only_copy_is_kept() {
        let volume = tempfile::tempdir().unwrap();
        let data = volume.path().join("data");
        let old = ["1", "2", "3", "1.copy"].map(|id| volume.path().join(format!("data.removed-{id}")));
        create(&old[0], 1, 1, &[GroupId::META]);
        create(&old[1], 1, 2, &[GroupId::META, GroupId(1)]);
        create(&old[2], 2, 3, &[GroupId::META]);
        create(&old[3], 1, 1, &[GroupId::META]);
        try_delete_drained(&data).unwrap();
        assert!(old[0].exists(), "no successor has been admitted");
        create(&data, 1, 4, &[GroupId::META]);
        try_delete_drained(&data).unwrap();
        assert_eq!(old.map(|path| path.exists()), [false, true, true, true]);
    }
}

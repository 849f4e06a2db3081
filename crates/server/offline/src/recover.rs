//! Creates a single-member cluster or a snapshot from the data directories of stopped members, after the others are
//! permanently lost, or when damage cannot be repaired.
//!
//! Invariant: the original data is kept unchanged. The new directory is built from copies of the engines, and replaces
//! the original in one step. A recovery that fails or is interrupted loses nothing, and can be repeated. No partition,
//! key or log entry is left out unless the operator allows it.
//!
//! `survivors` opens each directory. `replica` rebuilds one group from them, and `unknown` tracks the rows that damage
//! has taken. `replayed` combines the groups that `selection` chooses.

pub(crate) mod at_start;
mod replayed;
mod replica;
mod selection;
mod survivors;
mod unknown;

use std::ops::Bound;
use std::path::{Path, PathBuf};

use base::{ClusterId, Fault, GroupId, NodeId, ReplicaId, Revision};
use kernel::Membership;
use member::clock::{random, unix_ms};
use member::config::INITIAL_CLUSTER_TOKEN;
use mvcc::MemberRecord;
use mvcc::snapshot::restore::first_revision;
use placement::PartitionCount;
use procedures::backup::{BUMP_REVISION, Backup};
use storage::{DataDir, FirstMembers, Identity, recovery_swap};

use self::replayed::Replayed;
use self::survivors::{Survivor, describe, identity};
use crate::output::write_snapshot;
use crate::progress::Unobserved;
use crate::seed_data::{Continuation, InitialMember};

/// What to recover, and how.
#[derive(Debug, Clone, Copy)]
pub struct RecoverOptions<'a> {
    /// The data directory that becomes the new cluster, unless a snapshot is written.
    pub data_dir: &'a Path,
    /// The data directories of other members of the same cluster. They are only read.
    pub other_dirs: &'a [PathBuf],
    /// The file to write the data to, instead of changing `data_dir`.
    pub snapshot: Option<&'a Path>,
    /// Whether partitions that no directory holds become empty. Otherwise the recovery is refused.
    pub allows_missing: bool,
    /// Whether the recovery continues without what damage has taken from every directory. Otherwise it is refused.
    pub allows_loss: bool,
    /// The least amount that is added to the revision.
    pub bump: i64,
    /// Whether to report the result only, and change nothing.
    pub dry_run: bool,
}

impl<'a> RecoverOptions<'a> {
    /// The recovery of one directory that holds everything.
    #[must_use]
    pub const fn of(data_dir: &'a Path) -> Self {
        Self {
            data_dir,
            other_dirs: &[],
            snapshot: None,
            allows_missing: false,
            allows_loss: false,
            bump: BUMP_REVISION,
            dry_run: false,
        }
    }
}

/// A member whose data directory was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoverySource {
    /// Its ID.
    pub member: NodeId,
    /// Its name.
    pub name: String,
    /// The groups of which it has the most advanced replica.
    pub groups: Vec<GroupId>,
}

/// What a recovery found, and what it did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The members, in the order of their directories.
    pub sources: Vec<RecoverySource>,
    /// The partitions that no directory holds. Their keys are lost.
    pub missing: Vec<GroupId>,
    /// The damage in the directories.
    pub damage: Vec<String>,
    /// The key ranges, other rows and log entries of which no directory has an intact copy.
    pub losses: Vec<String>,
    /// The partitions that were taken from a replica which the cluster had already replaced.
    pub outdated: Vec<GroupId>,
    /// Whether the planner chose the members of the old cluster.
    pub was_managed: bool,
    /// The number of partitions of the new cluster, if splits have changed the partitions or the rules.
    pub repartitioned: Option<PartitionCount>,
    /// The number of keys.
    pub keys: u64,
    /// The last revision in the data.
    pub revision: Revision,
    /// The revision at which the new cluster continues.
    pub continues_at: Revision,
    /// Where the old data was moved; `None` after a dry run, and if a snapshot was written.
    pub before: Option<PathBuf>,
    /// Where the log was, if that is outside the data directory; the new one is inside.
    pub log_was_in: Option<PathBuf>,
}

/// Creates a single-member cluster or a snapshot from the data directories of stopped members.
///
/// # Errors
/// [`Fault::Refused`] if a path is not a member's data directory or is in use, if the directories are not of distinct
/// members of one cluster, or if they lack a partition or other data; [`Fault::Corrupt`]; [`Fault::Io`].
pub fn recover(options: &RecoverOptions<'_>) -> Result<Recovered, Fault> {
    if let Some(file) = options.snapshot.filter(|file| file.exists()) {
        return Err(Fault::Refused(format!("{} already exists: a snapshot never overwrites a file", file.display())));
    }
    let data_dirs: Vec<&Path> =
        [options.data_dir].into_iter().chain(options.other_dirs.iter().map(|dir| &**dir)).collect();
    let (mut locks, mut identities) = (Vec::new(), Vec::new());
    for data_dir in &data_dirs {
        let is_interrupted = recovery_swap::is_interrupted(data_dir)?;
        if !is_interrupted {
            // Check this before anything is created there: the path may not be a data directory.
            check_fits(data_dir, &identity(data_dir)?, &identities)?;
        }
        locks.push(DataDir::lock(data_dir)?);
        if is_interrupted {
            resume(data_dir, options.dry_run)?;
            check_fits(data_dir, &identity(data_dir)?, &identities)?;
        }
        identities.push((*data_dir, identity(data_dir)?));
    }
    let stagings: Vec<_> = data_dirs.iter().map(|dir| recovery_swap::staging_dir(dir)).collect::<Result<_, _>>()?;
    let survivors = data_dirs.iter().zip(&stagings).map(|(data_dir, staging)| Survivor::open(data_dir, staging));
    let recovered = survivors.collect::<Result<Vec<_>, _>>().and_then(|survivors| {
        let new_dir = stagings[0].join("new");
        let mut recovered = write(options, &survivors, &new_dir)?;
        drop(survivors);
        if !options.dry_run && options.snapshot.is_none() {
            recovered.before = Some(recovery_swap::swap_in(options.data_dir, &new_dir)?);
        }
        Ok(recovered)
    });
    stagings.iter().try_for_each(|staging| recovery_swap::clear(staging))?;
    recovered
}

/// Completes an interrupted recovery of a locked directory.
fn resume(data_dir: &Path, dry_run: bool) -> Result<(), Fault> {
    if dry_run {
        return Err(Fault::Refused(format!(
            "a recovery of {} was interrupted shortly before completion: start the member to finish it, or run the \
             same command without --dry-run",
            data_dir.display()
        )));
    }
    recovery_swap::resume(data_dir).map(drop)
}

/// Refuses a directory unless it belongs to a further member of the cluster of the `earlier` ones.
fn check_fits(data_dir: &Path, identity: &Identity, earlier: &[(&Path, Identity)]) -> Result<(), Fault> {
    for (other_dir, other) in earlier {
        let problem = if other.cluster != identity.cluster {
            format!("different clusters ({:x} and {:x})", other.cluster.0, identity.cluster.0)
        } else if other.node == identity.node {
            format!("the same member, {}", describe(identity))
        } else {
            continue;
        };
        return Err(Fault::Refused(format!(
            "{} and {} belong to {problem}: specify one data directory for each member of one cluster. A directory \
             that was already recovered belongs to a new cluster",
            other_dir.display(),
            data_dir.display()
        )));
    }
    Ok(())
}

/// Combines the data, and writes the snapshot or the directory `new_dir` unless this is a dry run.
fn write(options: &RecoverOptions<'_>, survivors: &[Survivor], new_dir: &Path) -> Result<Recovered, Fault> {
    let replayed = Replayed::of(survivors)?;
    let missing = replayed.missing();
    if !missing.is_empty() && !options.allows_missing {
        return Err(incomplete(survivors, &replayed));
    }
    let place = |(group, loss): (GroupId, String)| match group {
        GroupId::META if replayed.count() == 1 => loss,
        GroupId::META => format!("group 0: {loss}"),
        partition => format!("partition {}: {loss}", partition.0),
    };
    let losses: Vec<String> = replayed.losses().into_iter().map(place).collect();
    if !losses.is_empty() && !options.allows_loss {
        return Err(Fault::Refused(format!(
            "because of damage, no data directory has an intact and current copy of:\n  {}\nNothing was changed. Pass \
             the data directories of more members, restore a snapshot with `sinew snapshot restore`, or continue \
             without this data with `sinew recover --allow-missing-data`",
            losses.join("\n  ")
        )));
    }
    let backup = replayed.backup()?;
    let state = mvcc::state(&*backup.rows)?;
    let source = |survivor: &Survivor| RecoverySource {
        member: survivor.identity.node,
        name: survivor.identity.name.clone(),
        groups: replayed.groups_from(survivor),
    };
    let founded = backup.origin.layout.partitioning(state.revision).map;
    let recovered = Recovered {
        sources: survivors.iter().map(source).collect(),
        missing,
        damage: survivors.iter().flat_map(|survivor| survivor.damage.clone()).collect(),
        losses,
        outdated: replayed.outdated()?,
        was_managed: replayed.is_managed()?,
        repartitioned: (founded != *replayed.founded()).then(|| founded.founding_count()),
        keys: state.keys,
        revision: state.revision,
        continues_at: first_revision(backup.origin.start(options.bump), unix_ms()),
        before: None,
        log_was_in: std::fs::read_link(options.data_dir.join("wal")).ok(),
    };
    match options.snapshot {
        _ if options.dry_run => {}
        Some(file) => write_snapshot(file, backup, 0, &Unobserved).map(drop)?,
        None => write_data_dir(new_dir, &survivors[0], &replayed.members()?, &backup, recovered.continues_at)?,
    }
    Ok(recovered)
}

/// The refusal of directories that lack a partition, because the new cluster would lack its keys.
fn incomplete(survivors: &[Survivor], replayed: &Replayed<'_>) -> Fault {
    let missing: Vec<_> = replayed.missing().iter().map(|partition| partition.0.to_string()).collect();
    let subject = match survivors {
        [only] => format!("member {} lacks", describe(&only.identity)),
        _ => format!("the {} data directories lack", survivors.len()),
    };
    Fault::Refused(format!(
        "{subject} {} of {} partitions ({}), and a recovery needs all of them: pass the data directories of more \
         members to `sinew recover`, restore a snapshot with `sinew snapshot restore`, or give up the missing keys \
         with `sinew recover --allow-missing-partitions`",
        missing.len(),
        replayed.count(),
        missing.join(", ")
    ))
}

/// Creates the data directory of the new cluster. The cluster gets a new ID, so that returning members of the old
/// cluster are rejected; the member keeps its ID and its address.
fn write_data_dir(
    new_dir: &Path,
    survivor: &Survivor,
    known: &[MemberRecord],
    backup: &Backup,
    start: Revision,
) -> Result<(), Fault> {
    let (node, name) = (survivor.identity.node, &survivor.identity.name);
    let named = survivor.first.iter().flat_map(|first| &first.members);
    let me = known.iter().chain(named).find(|member| member.id == node && !member.peer_urls.is_empty());
    let me = me.map(|me| MemberRecord { name: name.clone(), promotes: false, removed: false, ..me.clone() });
    // Keep the old cluster's token, since the flags may still specify it.
    let token = survivor.first.as_ref().and_then(|first| first.token.clone());
    let member = InitialMember {
        cluster: ClusterId(random()),
        node,
        name: name.clone(),
        incarnation: random(),
        protocol: survivor.protocol,
        layout: backup.origin.layout.clone(),
        membership: Membership::initial(&[kernel::Member { replica: ReplicaId(node.0), node }]),
        topology: backup.origin.layout.topology([node], None),
        first: FirstMembers {
            token: Some(token.unwrap_or_else(|| INITIAL_CLUSTER_TOKEN.to_owned())),
            members: me.into_iter().collect(),
        },
        wal_dir: None,
    };
    member.write_data_dir(new_dir, start, |stores| {
        stores.copy(Continuation::Compacted { from: backup.origin.revision }, |take| {
            for row in backup.rows.scan(Bound::Unbounded, Bound::Unbounded) {
                let (key, value) = row?;
                take(key, value)?;
            }
            Ok(())
        })
    })
}

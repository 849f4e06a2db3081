//! `sinew recover`: creates a single-member cluster or a snapshot from the data of surviving members.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use base::GroupId;
use clap::Args;
use connect::{Failure, private_files, terminal};
use offline::{RecoverOptions, Recovered, RecoverySource};
use procedures::backup::BUMP_REVISION;

/// Instructions printed after a recovery.
const NEXT_STEPS: &str = "
Next:
  1. Start this member as before.
  2. For each other member, run `sinew member add NAME --peer-urls=URL`, then start it
     with an empty data directory and --initial-cluster-state existing.";
/// The same for a cluster with a replication factor, or one that nodes had joined.
const NEXT_STEPS_MANAGED: &str = "
Next:
  1. Start this member as before. It holds every partition.
  2. Run `sinew node token`, then start each other member with an empty data directory,
     --join and --join-token.
  3. The replication factor becomes 3. To change it, run `sinew node set --replication-factor`.";
const OLD_MEMBERS: &str = "\
Do not restart the old members with their data. The new cluster rejects them, but a
majority of them would continue as the old cluster, alongside this one.";

/// Arguments of `recover`.
#[derive(Debug, Args)]
#[command(after_help = "\
Use this command when a majority of the members is permanently lost. If enough
of them can be restarted with their data, restart them instead: that loses no
writes. If only some partitions have lost their majority, use `sinew partition
recover`. Use it also if data is damaged and no member can repair it.

Stop the surviving members first. With several data directories, each partition
is taken from the one that has the most of its log. All of that data is kept,
including writes that may not have been committed. Writes that were not
replicated to these members are lost. Damaged keys are taken from whichever
directory has an intact and current copy, so pass all directories.

The first directory becomes a cluster of one, with all data. If that is too much
for one member, write a snapshot, and restore it on several members with
`sinew snapshot restore --replication-factor`.

Examples:
  sinew recover --dry-run /var/lib/sinew   Show what would be recovered
  sinew recover /var/lib/sinew             Recover the member
  sinew recover /mnt/one /mnt/two /mnt/three --snapshot all.snap")]
pub(crate) struct RecoverArgs {
    /// Data directory of the surviving member
    data_dir: PathBuf,
    /// Data directories of other surviving members; they are not changed
    other_dirs: Vec<PathBuf>,
    /// Show what would be recovered, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Write the data to this snapshot file, and change no data directory
    #[arg(long, value_name = "FILE", conflicts_with = "bump_revision")]
    snapshot: Option<PathBuf>,
    /// Accept the loss of the partitions that are in none of the directories
    #[arg(long)]
    allow_missing_partitions: bool,
    /// Accept the loss of the keys and log entries that are damaged in all of the directories
    #[arg(long)]
    allow_missing_data: bool,
    /// Increase the revision by at least this amount. The clock usually raises it further. 0 is treated as 1
    #[arg(long, value_name = "COUNT", default_value_t = BUMP_REVISION, value_parser = clap::value_parser!(i64).range(0..))]
    bump_revision: i64,
}

/// Runs `recover`.
///
/// # Errors
/// Fails if the directories cannot be recovered.
pub(crate) fn run(arguments: &RecoverArgs) -> Result<(), Failure> {
    private_files::by_default();
    let options = RecoverOptions {
        data_dir: &arguments.data_dir,
        other_dirs: &arguments.other_dirs,
        snapshot: arguments.snapshot.as_deref(),
        allows_missing: arguments.allow_missing_partitions,
        allows_loss: arguments.allow_missing_data,
        bump: arguments.bump_revision,
        dry_run: arguments.dry_run,
    };
    let recovered = offline::recover(&options).map_err(|fault| Failure::Request(fault.to_string()))?;
    Ok(terminal::stdout().write_all(report(&options, &recovered).as_bytes())?)
}

fn report(options: &RecoverOptions<'_>, recovered: &Recovered) -> String {
    let mut lines = findings(recovered);
    match (&recovered.before, options.snapshot) {
        (Some(before), _) => lines.extend(new_cluster(options.data_dir, before, recovered)),
        (None, Some(_)) if options.dry_run => {
            lines.extend(["Nothing was changed. To write the snapshot:".to_owned(), command(options)]);
        }
        (None, Some(file)) => lines.extend([
            format!("Snapshot saved at {}. The data directories were not changed.", file.display()),
            "Next, run `sinew snapshot restore --replication-factor` on each member of a new cluster.".to_owned(),
            OLD_MEMBERS.to_owned(),
        ]),
        (None, None) => lines.extend([
            format!("Nothing was changed. To go on with this alone, at revision {} or higher:", recovered.continues_at),
            command(options),
        ]),
    }
    lines.join("\n") + "\n"
}

/// What the directories hold, and what they lack.
fn findings(recovered: &Recovered) -> Vec<String> {
    let Recovered { sources, missing, damage, losses, outdated, keys, revision, .. } = recovered;
    let mut lines: Vec<String> = damage.iter().map(|found| format!("Damage: {found}.")).collect();
    if let [RecoverySource { member, name, .. }] = &sources[..] {
        lines.push(format!("Member {:x} ({name}) holds {keys} keys, up to revision {revision}.", member.0));
    } else {
        lines.push(format!("{} members hold {keys} keys, up to revision {revision}:", sources.len()));
        lines.extend(sources.iter().map(|RecoverySource { member, name, groups }| match &groups[..] {
            [] => format!("  {:x} ({name}) has nothing newer than the others", member.0),
            _ => format!("  {:x} ({name}) provides groups {}", member.0, numbers(groups)),
        }));
    }
    lines.push(format!("Writes after revision {revision} may be missing if only the lost members held them."));
    if !missing.is_empty() {
        lines.push(format!("ALL KEYS of these partitions are missing: {}.", numbers(missing)));
    }
    if !losses.is_empty() {
        lines.push(
            "This data is MISSING because of the damage, apart from keys that were written again since:".to_owned(),
        );
        lines.extend(losses.iter().map(|loss| format!("  {loss}")));
    } else if !damage.is_empty() {
        lines.push(
            "No key is lost to the damage: the directories and their logs together have an intact copy of each."
                .to_owned(),
        );
    }
    if !outdated.is_empty() {
        lines.push(format!(
            "These partitions come from replicas that had been replaced, and may lack much older writes too: {}.",
            numbers(outdated)
        ));
    }
    lines
}

fn new_cluster(data_dir: &Path, before: &Path, recovered: &Recovered) -> Vec<String> {
    let data_dir = data_dir.display();
    let mut lines = vec![
        format!("Recovered: {data_dir} is a new cluster of one now, at revision {}:", recovered.continues_at),
        "the revision was increased so that clients cannot mistake an old value for a new one.".to_owned(),
        format!("The data as it was is in {}: remove it once you have verified the recovery.", before.display()),
    ];
    if let Some(wal_dir) = &recovered.log_was_in {
        lines.extend([
            format!("Its log stays in {}. The new log is in {data_dir}/wal:", wal_dir.display()),
            "start without --wal-dir, or set it to an empty directory and follow the instructions printed at startup."
                .to_owned(),
        ]);
    }
    lines.extend(recovered.repartitioned.map(|count| {
        format!("The cluster had grown. It has {count} partitions now: omit --partitions and --partition-rule.")
    }));
    lines.extend([if recovered.was_managed { NEXT_STEPS_MANAGED } else { NEXT_STEPS }, OLD_MEMBERS].map(str::to_owned));
    lines
}

/// The command that performs what a dry run has shown.
fn command(options: &RecoverOptions<'_>) -> String {
    let mut arguments = vec![format!("  sinew recover {}", options.data_dir.display())];
    arguments.extend(options.other_dirs.iter().map(|data_dir| data_dir.display().to_string()));
    arguments.extend(options.snapshot.map(|file| format!("--snapshot {}", file.display())));
    arguments.extend(options.allows_missing.then(|| "--allow-missing-partitions".to_owned()));
    arguments.extend(options.allows_loss.then(|| "--allow-missing-data".to_owned()));
    arguments.join(" ")
}

fn numbers(groups: &[GroupId]) -> String {
    groups.iter().map(|group| group.0.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use base::{NodeId, Revision};

    use super::*;

    fn source(member: u64, name: &str, groups: &[u64]) -> RecoverySource {
        let groups = groups.iter().copied().map(GroupId).collect();
        RecoverySource { member: NodeId(member), name: name.to_owned(), groups }
    }

    fn dry_run() -> Recovered {
        Recovered {
            sources: vec![source(0xab, "one", &[0])],
            missing: Vec::new(),
            damage: Vec::new(),
            losses: Vec::new(),
            outdated: Vec::new(),
            was_managed: false,
            repartitioned: None,
            keys: 3,
            revision: Revision(7),
            continues_at: Revision(17),
            before: None,
            log_was_in: Some("/fast/wal".into()),
        }
    }

    #[track_caller]
    fn check(options: &RecoverOptions<'_>, recovered: &Recovered, expected: &[&str], unexpected: &str) {
        let text = report(options, recovered);
        assert!(expected.iter().all(|expected| text.contains(expected)) && !text.contains(unexpected), "{text}");
    }

    #[test]
    fn the_report_states_what_may_be_missing_and_what_to_do_next() {
        let options = RecoverOptions::of(Path::new("/data"));
        let expected =
            ["ab (one) holds 3 keys, up to revision 7.", "may be missing", "Nothing was changed", "revision 17"];
        check(&RecoverOptions { dry_run: true, ..options }, &dry_run(), &expected, "/fast");
        let done = Recovered { before: Some("/data/before".into()), ..dry_run() };
        let expected =
            ["may be missing", "is in /data/before", "member add", "revision 17", "Its log stays in /fast/wal"];
        check(&options, &done, &expected, "--join");
        let grown = Recovered { was_managed: true, repartitioned: "8".parse().ok(), ..done };
        check(&options, &grown, &["--join", "8 partitions now"], "member add");
    }

    #[test]
    fn the_report_names_the_source_of_each_group_and_the_missing_partitions() {
        let (other_dirs, snapshot) = (&["/two".into(), "/three".into()][..], Some(Path::new("all.snap")));
        let options =
            RecoverOptions { other_dirs, snapshot, allows_missing: true, ..RecoverOptions::of(Path::new("/one")) };
        let sources = vec![source(1, "one", &[0, 2]), source(2, "two", &[4]), source(3, "three", &[])];
        let found =
            Recovered { sources, missing: vec![GroupId(1), GroupId(3)], outdated: vec![GroupId(4)], ..dry_run() };
        let expected = ["(one) provides groups 0, 2", "(three) has nothing", "missing: 1, 3.", "too: 4.", "saved at"];
        check(&options, &found, &expected, "cluster of one");
        let command = "sinew recover /one /two /three --snapshot all.snap --allow-missing-partitions";
        check(&RecoverOptions { dry_run: true, ..options }, &found, &[command], "saved at");
    }
}

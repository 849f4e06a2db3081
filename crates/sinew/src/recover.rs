//! `sinew recover`: creates a single-member cluster from the data of one surviving member.

use std::io::Write as _;
use std::path::PathBuf;

use clap::Args;
use connect::{Failure, private_files};
use node::backup::BUMP_REVISION;
use server::Recovered;

/// Instructions printed after a recovery.
const NEXT_STEPS: &str = "
Next:
  1. Start this member as before.
  2. For each other member, run `sinew member add NAME --peer-urls=URL`, then start it
     with an empty data directory and --initial-cluster-state existing.
Do not restart the old members with their data. The new cluster rejects them, but a
majority of them would continue as the old cluster, alongside this one.
";

/// Arguments of `recover`.
#[derive(Debug, Args)]
#[command(after_help = "\
Use this command when a majority of the members is permanently lost. If enough
of them can be restarted with their data, restart them instead: that loses no
writes.

Stop the surviving member first. If several members survive, recover the one
with the highest revision. All data on this member is kept, including writes that may not have been
committed. Writes that were not replicated to this member are lost.

Examples:
  sinew recover --dry-run /var/lib/sinew   Show what would be recovered
  sinew recover /var/lib/sinew             Recover the member")]
pub(crate) struct RecoverArgs {
    /// Data directory of the surviving member
    data_dir: PathBuf,
    /// Show what would be recovered, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Increase the revision by this amount. Choose a value greater than the number of revisions that this member may
    /// have missed. 0 is treated as 1
    #[arg(long, value_name = "COUNT", default_value_t = BUMP_REVISION, value_parser = clap::value_parser!(i64).range(0..))]
    bump_revision: i64,
}

/// Runs `recover`.
///
/// # Errors
/// Fails if the directory cannot be recovered.
pub(crate) fn run(arguments: &RecoverArgs) -> Result<(), Failure> {
    private_files::by_default();
    let recovered = server::recover(&arguments.data_dir, arguments.bump_revision, arguments.dry_run);
    let recovered = recovered.map_err(|fault| Failure::Request(fault.to_string()))?;
    Ok(std::io::stdout().lock().write_all(report(arguments, &recovered).as_bytes())?)
}

fn report(arguments: &RecoverArgs, recovered: &Recovered) -> String {
    let Recovered { member, name, keys, revision, continues_at, before, log_was_in } = recovered;
    let data_dir = arguments.data_dir.display();
    let mut lines = vec![
        format!("Member {:x} ({name}) holds {keys} keys, up to revision {revision}.", member.0),
        format!("Writes after revision {revision} may be missing if only the lost members held them."),
    ];
    let Some(before) = before else {
        lines.push(format!("Nothing was changed. To go on with this alone, at revision {continues_at}:"));
        lines.push(format!("  sinew recover {data_dir}"));
        return lines.join("\n") + "\n";
    };
    lines.extend([
        format!("Recovered: {data_dir} is a new cluster of one now, at revision {continues_at}:"),
        "the revision was increased so that clients cannot mistake an old value for a new one.".to_owned(),
        format!("The data as it was is in {}: remove it once you have verified the recovery.", before.display()),
    ]);
    if let Some(wal_dir) = log_was_in {
        lines.extend([
            format!("Its log stays in {}. The new log is in {data_dir}/wal:", wal_dir.display()),
            "start without --wal-dir, or set it to an empty directory and follow the instructions printed at startup."
                .to_owned(),
        ]);
    }
    lines.push(NEXT_STEPS.to_owned());
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use base::{NodeId, Revision};

    use super::*;

    #[test]
    fn the_report_says_what_may_be_missing_and_what_to_do_next() {
        let mut arguments = RecoverArgs { data_dir: "/data".into(), dry_run: true, bump_revision: 10 };
        let dry_run = Recovered {
            member: NodeId(0xab),
            name: "one".to_owned(),
            keys: 3,
            revision: Revision(7),
            continues_at: Revision(17),
            before: None,
            log_was_in: Some("/fast/wal".into()),
        };
        let text = report(&arguments, &dry_run);
        let expected =
            ["ab (one) holds 3 keys, up to revision 7.", "may be missing", "Nothing was changed", "revision 17"];
        assert!(expected.iter().all(|expected| text.contains(expected)) && !text.contains("/fast"), "{text}");
        arguments.dry_run = false;
        let text = report(&arguments, &Recovered { before: Some("/data/before".into()), ..dry_run });
        let expected =
            ["may be missing", "is in /data/before", "member add", "revision 17", "Its log stays in /fast/wal"];
        assert!(expected.iter().all(|expected| text.contains(expected)), "{text}");
    }
}

//! Groups the commands in the output of `sinew --help`. clap has headings only for flags.

use clap::Command;

/// Each heading with its commands.
const GROUPS: [(&str, &[&str]); 8] = [
    ("Run servers", &["demo", "serve", "edge"]),
    ("Read and write keys", &["put", "get", "del", "txn", "explain", "watch"]),
    ("Coordinate programs", &["lease", "lock", "elect", "job", "queue"]),
    (
        "Operate a cluster",
        &[
            "status",
            "top",
            "events",
            "endpoint",
            "member",
            "node",
            "partition",
            "move-leader",
            "limit",
            "alarm",
            "compaction",
            "defrag",
            "scrub",
            "downgrade",
        ],
    ),
    (
        "Back up, recover and migrate",
        &["backup", "snapshot", "hashkv", "revert", "recover", "migrate", "make-mirror", "verify"],
    ),
    ("Control access", &["auth", "user", "role", "cert"]),
    ("Test and measure", &["bench", "check", "sim", "compare-protocols"]),
    ("Other commands", &["ctl", "completion", "manual", "version"]),
];

/// Replaces the list of commands in the help by one list for each group.
pub(crate) fn grouped(command: Command) -> Command {
    let style = *command.get_styles().get_header();
    let lists = GROUPS.map(|(heading, names)| {
        let commands = names.iter().map(|name| {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            Command::new(*name).about(about.cloned().unwrap_or_default())
        });
        let mut list =
            Command::new("").subcommands(commands).disable_help_subcommand(true).help_template("{subcommands}");
        format!("{style}{heading}:{style:#}\n{}\n", list.render_help().ansi())
    });
    let (lists, options) = (lists.concat(), format!("{style}Options:{style:#}"));
    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{lists}{options}\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let command = crate::cli::command();
        let mut all: Vec<_> = command.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name).collect();
        let mut listed = GROUPS.map(|(_, names)| names).concat();
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, all);
        assert!(grouped(command).render_help().to_string().contains("\n\nCoordinate programs:\n  lease  Grant"));
    }
}

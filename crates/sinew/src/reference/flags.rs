//! Generates `flags.md` and `commands.md` from the parser's definition, including the flags that `--help` hides.

use std::collections::BTreeMap;

use clap::{Arg, Args as _, Command};
use connect::Globals;
use connect::flags::go_style;

use super::markdown::{codes, prose, table};
use super::variables;

const SERVERS: &str = "# Server flags

The flags of [`sinew serve`](#sinew-serve) and [`sinew edge`](#sinew-edge), and the [etcd flags](#other-etcd-flags) that
are ignored or refused. For everything else, see [commands](commands.md).

- A flag overrides its [variable](variables.md). `serve` also reads each variable with `ETCD_` in place of `SINEW_`.
- With `--config-file`, all other flags and variables are ignored. They are an error if they name the data directory or
  a security setting that the file lacks.
- A switch also takes a value, as in `--enable-log-rotation=false`.
- A [duration](../times.md#durations) has a unit, as in `500ms`, `1m30s` or `30d`.
- A URL is `http://HOST:PORT`, `https://HOST:PORT`, `unix://PATH`, or `unixs://PATH` for TLS on a Unix socket.
";

const COMMANDS: &str = "# Commands

`sinew COMMAND --help` adds examples and exit codes to this page. `serve` and `edge` have [their own page](flags.md).
Through a link named `etcdctl` or `etcdutl` the binary runs `sinew ctl`, and through one named `etcd`, `sinew serve`.
See also the syntax of [times and durations](../times.md).
";

/// A command that shares this many flags with an earlier one refers to it instead of repeating them.
const SHARED_FLAGS_MIN: usize = 4;

/// The syntax, default and description of an argument.
type Row = [String; 3];

pub(super) fn servers(root: &Command) -> Result<String, String> {
    let [serve, edge] = ["serve", "edge"].map(|name| root.find_subcommand(name).expect("a subcommand"));
    let ineffective = crate::serve::with_compatibility(Command::new("etcd"));
    let is_effective = |flag: &&Arg| ineffective.get_arguments().all(|other| other.get_id() != flag.get_id());
    let flags: Vec<&Arg> = serve.get_arguments().filter(is_effective).collect();
    let mut page = format!("{SERVERS}\n## sinew serve\n\n{}.\n", about(serve)?);
    let mut headings: Vec<&str> = Vec::new();
    for title in flags.iter().filter(|flag| !flag.is_hide_set()).chain(&flags).map(|flag| heading(flag)) {
        if !headings.contains(&title) {
            headings.push(title);
            let rows = server_table(serve, flags.iter().copied().filter(|flag| heading(flag) == title))?;
            page += &format!("\n### {title}\n{rows}");
        }
    }
    let of_serve = rows(serve)?;
    let (shared, own): (Vec<&Arg>, Vec<&Arg>) =
        edge.get_arguments().partition(|flag| row(flag).is_ok_and(|row| of_serve.contains(&row)));
    page += &format!("\n## sinew edge\n\n{}.\n{}", about(edge)?, server_table(edge, own.into_iter())?);
    let names = |is_hidden| codes(shared.iter().filter(|flag| flag.is_hide_set() == is_hidden).map(|flag| name(flag)));
    page += &format!("\nAs in `serve`: {}.\n\nAccepted and ignored: {}.\n", names(false), names(true));

    let mut by_effect = BTreeMap::<String, Vec<String>>::new();
    for flag in ineffective.get_arguments() {
        let [.., effect] = row(flag)?;
        by_effect.entry(effect).or_default().push(name(flag));
    }
    page += "\n## Other etcd flags\n\n`serve` recognises these flags of etcd and of earlier releases, and their \
             variables. A refused flag prevents startup.\n";
    Ok(page + &table(["flags", "effect"], by_effect.into_iter().rev().map(|(effect, names)| [codes(names), effect])))
}

pub(super) fn commands(root: &Command) -> Result<String, String> {
    let mut commands: Vec<&Command> =
        root.get_subcommands().filter(|command| !["serve", "edge"].contains(&command.get_name())).collect();
    commands.sort_by_key(|command| command.get_name());
    let index: Vec<String> = commands.iter().map(|command| format!("[{0}](#sinew-{0})", command.get_name())).collect();
    let client = rows(&go_style(Globals::augment_args(Command::new("client"))))?;
    let mut page = format!("{COMMANDS}\n{}\n\n## Client flags\n\n", index.join(", "));
    page +=
        "Commands that connect to a cluster share these flags, which can also be set with [variables](variables.md).\n";
    page += &table(["flag", "default", "description"], client.clone());
    let mut earlier = vec![("client flags".to_owned(), client)];
    for command in commands {
        page += &section(command, "sinew", &mut earlier)?;
    }
    Ok(page)
}

/// Describes a command and its subcommands. `earlier` has the title and the rows of each section so far.
fn section(command: &Command, parent: &str, earlier: &mut Vec<(String, Vec<Row>)>) -> Result<String, String> {
    let title = format!("{parent} {}", command.get_name());
    let mut text = format!("\n{} {title}\n\n{}.", "#".repeat(title.split(' ').count()), about(command)?);
    let mut own = rows(command).map_err(|error| format!("{title}: {error}"))?;
    for (other, rows) in &*earlier {
        let is_shared = |row: &Row| row[0].starts_with("`-") && rows.contains(row);
        let shared: Vec<&str> = own.iter().filter(|row| is_shared(row)).map(|row| row[0].as_str()).collect();
        if shared.len() >= SHARED_FLAGS_MIN {
            let link = format!("[{other}](#{})", other.to_lowercase().replace(' ', "-"));
            let flags = if shared.len() == rows.len() {
                "Also takes the".to_owned()
            } else {
                format!("For {}, see", shared.join(", "))
            };
            text += &format!(" {flags} {link}.");
            own.retain(|row| !is_shared(row));
        }
    }
    if command.get_name() == "ctl" {
        // Its subcommands have sections under their own names.
        text += &format!(" Runs {}.", codes(command.get_subcommands().map(Command::get_name)));
    }
    text += &format!("\n{}", table(["argument", "default", "description"], own.clone()));
    earlier.push((title.clone(), own));
    let (brief, long): (Vec<&Command>, Vec<&Command>) = command
        .get_subcommands()
        .filter(|_| command.get_name() != "ctl")
        .partition(|inner| !inner.has_subcommands() && inner.get_arguments().all(Arg::is_positional));
    text += &table(["subcommand", "description"], brief.into_iter().map(summary).collect::<Result<Vec<_>, _>>()?);
    for inner in long {
        text += &section(inner, &title, earlier)?;
    }
    Ok(text)
}

/// The usage and description of a subcommand that has no flags.
fn summary(command: &Command) -> Result<[String; 2], String> {
    let (mut usage, mut description) = (codes([command]), about(command)?);
    for [syntax, _, help] in rows(command)? {
        usage += &format!(" {syntax}");
        description += &format!("<br>{syntax}: {help}");
    }
    Ok([usage, description])
}

fn server_table<'a>(command: &Command, flags: impl Iterator<Item = &'a Arg>) -> Result<String, String> {
    let read = variables::read_by(command.get_name());
    let rows = flags.map(|flag| {
        let variable = read.iter().find(|variable| variables::flag_of(variable) == name(flag));
        let variable = variable.map_or_default(|variable| format!("<br>`{variable}`"));
        row(flag).map(|[syntax, default, help]| [syntax + &variable, default, help])
    });
    Ok(table(["flag and variable", "default", "description"], rows.collect::<Result<Vec<_>, _>>()?))
}

fn heading(flag: &Arg) -> &str {
    if flag.is_hide_set() { "Not shown in the help" } else { flag.get_help_heading().unwrap_or("General") }
}

fn about(command: &Command) -> Result<String, String> {
    let about = command.get_long_about().or(command.get_about());
    let about = about.ok_or_else(|| format!("the command {command} has no description; add a doc comment"))?;
    Ok(prose(about.to_string().trim_end_matches('.')))
}

fn rows(command: &Command) -> Result<Vec<Row>, String> {
    command.get_positionals().chain(command.get_arguments().filter(|flag| !flag.is_positional())).map(row).collect()
}

fn name(argument: &Arg) -> String {
    argument.get_long().map_or_else(|| argument.get_id().to_string(), |long| format!("--{long}"))
}

fn row(argument: &Arg) -> Result<Row, String> {
    let help = argument.get_long_help().or(argument.get_help());
    let help = help.ok_or_else(|| format!("{} has no help text; add a doc comment", name(argument)))?.to_string();
    let is_switch = !argument.get_action().takes_values() || argument.is_require_equals_set();
    // Indented lines are a list of values, each followed by its meaning.
    let item = |line: &str| {
        let (value, meaning) = line.strip_prefix(' ')?.trim_start().split_once("  ")?;
        Some(format!("<br>`{value}`: {meaning}"))
    };
    let help = help.lines().map(|line| item(line).unwrap_or_else(|| line.to_owned())).collect::<Vec<_>>().join(" ");
    // A default that the parser does not apply itself is stated at the end of the help text.
    let (mut help, default) = match help.strip_suffix(']').and_then(|help| help.rsplit_once("[default: ")) {
        Some((help, default)) => (
            prose(help),
            if default.contains(' ') || ["none", "all"].contains(&default) { prose(default) } else { codes([default]) },
        ),
        None if argument.is_required_set() => (prose(&help), "required".to_owned()),
        None => {
            let values = argument.get_default_values().iter().map(|value| value.to_string_lossy());
            (prose(&help), codes(values.filter(|value| !value.is_empty() && value != "false")))
        }
    };
    for value in argument.get_possible_values().iter().filter(|_| !is_switch) {
        let meaning = value.get_help().map_or_default(|help| format!(": {}", prose(&help.to_string())));
        help += &format!("<br>`{}`{meaning}", value.get_name());
    }
    Ok([syntax(argument, is_switch), default, help])
}

fn syntax(argument: &Arg, is_switch: bool) -> String {
    let longs = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
    let short = argument.get_short().map(|short| format!("-{short}"));
    let names: Vec<String> = short.into_iter().chain(longs.map(|long| format!("--{long}"))).collect();
    let value = argument.get_value_names().filter(|_| !is_switch).unwrap_or_default().join(" ");
    let separator = if argument.is_last_set() { "--" } else { "" };
    let is_repeated = matches!(argument.get_action(), clap::ArgAction::Append) && !value.ends_with(['.', ']']);
    let more = if argument.get_value_delimiter().is_some() { ",..." } else { "..." };
    codes([format!("{}{separator} {value}{}", names.join(", "), if is_repeated { more } else { "" }).trim()])
}

#[test]
fn new_flag_appears_even_if_hidden_and_needs_a_help_text() {
    let pages = |name: &str, flag: Arg| {
        let root = crate::cli::command().mut_subcommand(name, |command| match name {
            "lease" => command.mut_subcommand("grant", |grant| grant.arg(flag)),
            _ => command.arg(flag),
        });
        if ["serve", "edge"].contains(&name) { servers(&root) } else { commands(&root) }
    };
    for name in ["serve", "edge", "demo", "lease"] {
        let flag = Arg::new("planted").long("planted").value_name("N").default_value("7").hide(true);
        assert!(pages(name, flag.clone()).unwrap_err().contains("--planted has no help text"), "{name}");
        assert!(pages(name, flag.help("New")).unwrap().contains("| `--planted N` | `7` | New |"), "{name}");
    }
}

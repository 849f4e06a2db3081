//! Generates `variables.md`. The variables of flags are recorded from the parser's lookups; the others are listed here.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use clap::Command;

use super::literals::{self, Literal};
use super::markdown::{codes, table};

const INTRODUCTION: &str = "# Environment variables

Most variables [set a flag](#variables-that-set-flags), such as `SINEW_ENDPOINTS`. The others are listed first.
";

const OF_FLAGS: &str = "
## Variables that set flags

Each variable is named after its [server flag](flags.md) or [client flag](commands.md#client-flags): `SINEW_DATA_DIR`
sets `--data-dir`. The command line overrides `SINEW_`, which overrides `ETCD_` (read only by `serve`) and `ETCDCTL_`
(only by clients). An empty variable counts as unset. `serve` warns about variables that have one of its prefixes but
match no flag. It also reads those of the [etcd flags that it ignores or refuses](flags.md#other-etcd-flags).
";

const ETCD_PREFIXES: [&str; 2] = ["ETCD_", "ETCDCTL_"];

/// Name, commands and meaning.
type Variable = [&'static str; 3];

const READ: &[Variable] = &[
    ["ETCDCTL_WATCH_KEY", "`watch`", "The key to watch, in place of the argument"],
    ["ETCDCTL_WATCH_RANGE_END", "`watch`", "The end of the range; requires `ETCDCTL_WATCH_KEY`"],
    ["ETCD_UNSUPPORTED_ARCH", "`serve`", "Ignored without a warning"],
    ["ETCD_VERSION", "`serve`", "Ignored without a warning"],
    ["NOTIFY_SOCKET", "`serve`, `edge`", "The socket on which readiness is reported; set by systemd"],
    ["PATH", "`job`, `lock`, `queue`, `watch`", "The directories that are searched for the command to run"],
    ["PLANTED_LEAK", "`serve`, `edge`", "Makes a debug build leak, for [a test](../testing.md#endurance)"],
    [
        "PORTABLE_FALLBACKS",
        "all",
        "Makes a debug build on Linux use [the fallbacks for other systems](../decisions/0067-platforms.md)",
    ],
    ["SINEW_BINARY", "the libraries", "The program that [a test](../queues.md#test) starts, in place of `sinew`"],
];

/// Libraries read these, so they do not occur in the source.
const READ_BY_LIBRARIES: &[Variable] = &[
    ["TMPDIR", "`check`, `demo`, `job`, `migrate`, `queue`", "The directory for temporary files; `/tmp` by default"],
    ["SSL_CERT_FILE", "all that use TLS", "A file that replaces the system's CA certificates, if no flag names one"],
    ["SSL_CERT_DIR", "all that use TLS", "The same for a directory of certificates"],
    ["NO_COLOR", "all", "Disables colours in the help"],
];

const SET: &[Variable] = &[
    ["ETCD_LOCK_KEY", "`lock`", "The key that represents the lock"],
    ["ETCD_LOCK_REV", "`lock`", "The revision of the store when the lock was acquired"],
    [
        "SINEW_FENCE",
        "`lock`, `job`, `queue`",
        "`KEY=TOKEN`, on a line after the inherited ones, so `sinew` writes only while those locks and tasks are held",
    ],
    ["ETCD_WATCH_REVISION", "`watch`", "The revision in the header of the watch response"],
    ["ETCD_WATCH_EVENT_TYPE", "`watch`", "`\"PUT\"` or `\"DELETE\"`, including the quotes"],
    ["ETCD_WATCH_KEY", "`watch`", "The key of the event, quoted as a Go string"],
    ["ETCD_WATCH_VALUE", "`watch`", "The value of the event, quoted as a Go string"],
    [
        "SINEW_TASK",
        "`job`, `queue`",
        "`JOB/NUMBER` or `QUEUE/ID`, percent-encoded: an idempotency key that is the same in every attempt of a task",
    ],
    ["SINEW_TOKEN", "`job`, `queue`", "A fencing token that increases with every attempt"],
    ["SINEW_TRY", "`job`, `queue`", "The number of the attempt, starting at 1"],
    ["SINEW_TARGET", "`job`", "The target key of the task; unset if it has none"],
    [
        "SINEW_CHANGES",
        "`job`, `queue`",
        "A file for `put` and `del` lines, which are committed with the [result](../jobs.md)",
    ],
];

pub(super) fn page(root: &Command, literals: &[Literal]) -> Result<String, String> {
    let used: Vec<&Literal> = literals.iter().filter(|literal| is_variable(literal)).collect();
    literals::compare(&used, &READ.iter().chain(SET).map(|row| row[0]).collect::<Vec<_>>(), file!())?;
    let cells = |[name, commands, meaning]: &Variable| [codes([name]), (*commands).to_owned(), (*meaning).to_owned()];
    let read = table(["variable", "read by", "meaning"], READ.iter().chain(READ_BY_LIBRARIES).map(cells));
    let set = table(["variable", "set by", "value"], SET.iter().map(cells));
    Ok(format!(
        "{INTRODUCTION}\n## Variables without a flag\n{read}\n## Variables for child processes\n{set}{OF_FLAGS}{}",
        of_flags(root)
    ))
}

/// The variables that the parser looks up for a subcommand, in order.
pub(super) fn read_by(subcommand: &str) -> Vec<String> {
    let names = RefCell::new(Vec::new());
    let record = |name: &str| {
        names.borrow_mut().push(name.to_owned());
        None
    };
    crate::cli::expand(vec!["sinew".into(), subcommand.into()], &record).expect("no configuration file is read");
    names.into_inner()
}

/// The flag that a variable sets.
pub(super) fn flag_of(variable: &str) -> String {
    format!("--{}", variable.split_once('_').expect("a prefix").1.to_lowercase().replace('_', "-"))
}

fn of_flags(root: &Command) -> String {
    let ineffective = crate::serve::with_compatibility(Command::new("etcd"));
    let ineffective: Vec<String> = ineffective.get_arguments().map(|flag| format!("--{}", flag.get_id())).collect();
    let of_clients = read_by("ctl");
    let mut readers = BTreeMap::<String, BTreeSet<String>>::new();
    for command in root.get_subcommands() {
        let (name, mut read) = (command.get_name(), read_by(command.get_name()));
        let is_client = of_clients.iter().all(|variable| read.contains(variable));
        read.retain(|variable| name != "serve" || !ineffective.contains(&flag_of(variable)));
        for variable in read.into_iter().chain(read_by_clap(command)) {
            let is_shared = is_client && of_clients.contains(&variable);
            let reader = if is_shared { "client commands".to_owned() } else { codes([name]) };
            readers.entry(variable).or_default().insert(reader);
        }
    }
    let rows =
        readers.iter().filter(|(variable, _)| !is_alternative(variable, &readers)).map(|(variable, commands)| {
            let alternatives = ETCD_PREFIXES.map(|prefix| variable.replacen("SINEW_", prefix, 1));
            let alternatives = alternatives.iter().filter(|name| is_alternative(name, &readers));
            [codes([variable]), codes(alternatives), Vec::from_iter(commands.clone()).join(", ")]
        });
    table(["variable", "alternative", "read by"], rows)
}

/// Whether a variable with one of etcd's prefixes is read, and so is its counterpart with Sinew's.
fn is_alternative(variable: &str, readers: &BTreeMap<String, BTreeSet<String>>) -> bool {
    let name = ETCD_PREFIXES.iter().find_map(|prefix| variable.strip_prefix(prefix));
    readers.contains_key(variable) && name.is_some_and(|name| readers.contains_key(&format!("SINEW_{name}")))
}

/// The variables of `#[arg(env)]`, which bypass the lookup.
fn read_by_clap(command: &Command) -> Vec<String> {
    let own = command.get_arguments().filter_map(|flag| Some(flag.get_env()?.to_string_lossy().into_owned()));
    own.chain(command.get_subcommands().flat_map(read_by_clap)).collect()
}

fn is_variable(literal: &Literal) -> bool {
    // `read_by_clap` lists these.
    if literal.follows(&[",env="]) {
        return false;
    }
    let has_prefix = ETCD_PREFIXES.iter().chain(&["SINEW_"]).any(|prefix| literal.text.starts_with(prefix));
    (has_prefix && !literal.text.ends_with('_')) || literal.follows(&["var(", "var_os(", "lookup(", ".env("])
}

#[test]
fn new_variable_must_be_documented() {
    for code in [
        r#"std::env::var("PLANTED")"#,
        r#"child.env("PLANTED", "1")"#,
        r#"const NAME: &str = "PLANTED"; var_os(NAME)"#,
        r#"helper("SINEW_PLANTED")"#,
    ] {
        let error = page(&Command::new("sinew"), &literals::planted(code)).unwrap_err();
        assert!(error.contains("PLANTED` is not documented"), "{code}: {error}");
    }
    let demo = Command::new("demo").arg(clap::Arg::new("planted").env("PLANTED"));
    assert!(of_flags(&Command::new("sinew").subcommand(demo)).contains("| `PLANTED` |  | `demo` |"));
}

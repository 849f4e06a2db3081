//! Parses the command line into an [`Invocation`].
//!
//! Invariant: a flag on the command line takes precedence over `SINEW_<FLAG>`, which takes precedence over etcd's
//! variable. All three go through the same parser and the same validation.

mod flag_order;
mod groups;

use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::path::Path;

use bench::BenchArgs;
use check_cluster::CheckArgs;
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Args, Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use connect::Globals;
use connect::flags::{go_style, with_environment};
use connect::identity::IdentityArgs;
use connect::security::TlsArgs;
use ctl::{BackupArgs, MigrateArgs, TopArgs, VerifyArgs};

use crate::cert::CertArgs;
use crate::demo::DemoArgs;
use crate::recover::RecoverArgs;
use crate::serve::{EdgeFlags, ServeFlags, Sources};
use crate::shell_docs::{CompletionArgs, ManualArgs};
use crate::sim::SimArgs;
use crate::sim::compare::CompareArgs;

const EXAMPLES: &str = "\
Examples:
  sinew demo                   Start a local three-member cluster
  sinew put greeting hello     Write a key
  sinew get greeting           Read it back
  sinew status                 Show the health of the cluster
  sinew serve --name one --data-dir /var/lib/sinew
                               Run a member with its own data directory

Existing etcd clients work unchanged. These commands are compatible with
etcdctl: put, get, del, txn, watch, compaction, lease, lock, elect, endpoint,
member, auth, user, role, alarm, defrag, move-leader, snapshot, make-mirror,
hashkv and version. You can also run them as `sinew ctl COMMAND`, or through a
link named etcdctl or etcdutl.

Exit codes:
  0    Success
  1    The request was rejected, the cluster was unreachable, or the server
       failed
  2    Invalid usage
  3    The outcome of the transaction is unknown (txn begin, txn outcome)
  4    The stores differ (verify)
  5    A transaction with this ID was already committed (txn begin --id)
  130  Terminated by a second interrupt";

/// The subcommands that take the client flags but are not etcdctl's, and so not subcommands of `ctl`.
const NON_ETCDCTL_SUBCOMMANDS: [&str; 5] = ["status", "top", "backup", "migrate", "verify"];

#[derive(Debug, Parser)]
#[command(
    name = "sinew",
    version,
    about = "A transactional, strongly consistent key-value store compatible with the etcd v3 API",
    after_help = EXAMPLES,
    subcommand_required = true,
    arg_required_else_help = true
)]
struct Cli {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Run a cluster member
    Serve(Box<ServeFlags>),
    /// Serve reads and watches from a local copy, and forward all other requests
    Edge(Box<EdgeFlags>),
    /// Run a local test cluster in this terminal
    Demo(DemoArgs),
    /// Generate a certificate authority, and TLS certificates for members and clients
    Cert(CertArgs),
    /// Show cluster availability, fault tolerance, leadership and replication lag
    Status(ctl::StatusArgs),
    /// Show a live view of hot spots, data sizes and connected clients
    Top(TopArgs),
    /// Back up every change continuously, and extract the state of any moment
    Backup(Box<BackupArgs>),
    /// Copy the changes of a running etcd or Sinew into a standby cluster
    Migrate(Box<MigrateArgs>),
    /// Compare the keys, leases, users and roles of two stores
    Verify(Box<VerifyArgs>),
    /// Create a new cluster from the data of surviving or damaged members
    Recover(RecoverArgs),
    /// Measure the throughput and latency of a cluster
    Bench(Box<BenchArgs>),
    /// Simulate clusters with injected faults and check their correctness
    Sim(SimArgs),
    /// Compare how the consensus protocols handle the same simulated faults
    CompareProtocols(CompareArgs),
    /// Check the consistency of a recorded history or a running cluster
    Check(CheckArgs),
    /// Run an etcdctl-compatible client command
    Ctl {
        #[command(subcommand)]
        subcommand: CtlCommand,
    },
    /// Print a shell completion script
    Completion(CompletionArgs),
    /// Generate man pages for all commands
    Manual(ManualArgs),
    #[command(flatten)]
    Client(ctl::Command),
}

/// The subcommands of etcdctl.
#[derive(Debug, Subcommand)]
enum CtlCommand {
    /// Check the consistency or write performance of a cluster
    Check(CheckArgs),
    #[command(flatten)]
    Client(ctl::Command),
}

/// A parsed command line.
#[derive(Debug)]
pub(crate) enum Invocation {
    /// Run a member.
    Serve(Box<ServeFlags>, Sources),
    /// Run an edge.
    Edge(Box<EdgeFlags>, Sources),
    /// Run a cluster.
    Demo(DemoArgs),
    /// Generate certificates.
    Cert(CertArgs),
    /// Describe the cluster.
    Status(ctl::StatusArgs, Box<Globals>),
    /// Show what the cluster is busy with.
    Top(TopArgs, Box<Globals>),
    /// Write or read an archive.
    Backup(Box<BackupArgs>, Box<Globals>),
    /// Follow another store, or finish the import.
    Migrate(Box<MigrateArgs>, Box<Globals>),
    /// Compare two stores.
    Verify(Box<VerifyArgs>, Box<Globals>),
    /// Recover a cluster from one member.
    Recover(RecoverArgs),
    /// Run a benchmark.
    Bench(Box<BenchArgs>),
    /// Simulate.
    Sim(Box<SimArgs>),
    /// Simulate, under every protocol.
    CompareProtocols(Box<CompareArgs>),
    /// Check a history or a cluster.
    Check(Box<CheckArgs>, Box<Globals>),
    /// Print a completion script.
    Completion(CompletionArgs),
    /// Write the man pages.
    Manual(ManualArgs),
    /// Run a client subcommand.
    Client(Box<ctl::Command>, Box<Globals>),
}

/// Parses the arguments, which start with the program name. `lookup` reads one environment variable. Prints
/// any warnings, except those of a server, which logs them.
///
/// # Errors
/// Returns usage errors, and also the output of `--help` and `--version`.
pub(crate) fn parse(args: Vec<OsString>, lookup: &dyn Fn(&str) -> Option<OsString>) -> Result<Invocation, clap::Error> {
    let (args, mut sources) = expand(args, lookup)?;
    let matches = match_arguments(&args).map_err(|error| with_sources(error, &sources))?;
    let cli = Cli::from_arg_matches(&matches)?;
    sources.note_line_breaks(&args);
    if !matches!(cli.action, Action::Serve(_) | Action::Edge(_)) {
        for note in &sources.notes {
            // If standard error is closed, the command can still do its work.
            let _ = writeln!(connect::terminal::stderr(), "Warning: {note}");
        }
    }
    let globals = || Globals::from_arg_matches(innermost(&matches)).map(Box::new);
    Ok(match cli.action {
        Action::Serve(flags) => {
            let ignored = crate::serve::ignored_flags(innermost(&matches));
            sources.notes.extend(ignored.iter().map(|note| sources.substitute(note)).collect::<Vec<_>>());
            Invocation::Serve(flags, sources)
        }
        Action::Edge(flags) => Invocation::Edge(flags, sources),
        Action::Demo(arguments) => Invocation::Demo(arguments),
        Action::Cert(arguments) => Invocation::Cert(arguments),
        Action::Status(arguments) => Invocation::Status(arguments, globals()?),
        Action::Top(arguments) => Invocation::Top(arguments, globals()?),
        Action::Backup(arguments) => Invocation::Backup(arguments, globals()?),
        Action::Migrate(arguments) => Invocation::Migrate(arguments, globals()?),
        Action::Verify(arguments) => Invocation::Verify(arguments, globals()?),
        Action::Recover(arguments) => Invocation::Recover(arguments),
        Action::Bench(arguments) => Invocation::Bench(arguments),
        Action::Sim(arguments) => Invocation::Sim(Box::new(arguments)),
        Action::CompareProtocols(arguments) => Invocation::CompareProtocols(Box::new(arguments)),
        Action::Completion(arguments) => Invocation::Completion(arguments.for_link(client_link(&args))),
        Action::Manual(arguments) => Invocation::Manual(arguments),
        Action::Check(arguments) | Action::Ctl { subcommand: CtlCommand::Check(arguments) } => {
            Invocation::Check(Box::new(arguments), globals()?)
        }
        Action::Ctl { subcommand: CtlCommand::Client(subcommand) } | Action::Client(subcommand) => {
            Invocation::Client(Box::new(subcommand), globals()?)
        }
    })
}

/// The complete command definition.
pub(crate) fn command() -> Command {
    Cli::command().mut_subcommands(with_all_flags)
}

/// The command definition without the flags that exist only for compatibility with etcd.
pub(crate) fn documented() -> Command {
    Cli::command().mut_subcommands(with_documented_flags)
}

fn with_all_flags(subcommand: Command) -> Command {
    match subcommand.get_name() {
        "serve" => go_style(crate::serve::with_compatibility(subcommand)),
        _ => with_documented_flags(subcommand),
    }
}

fn with_documented_flags(subcommand: Command) -> Command {
    match subcommand.get_name() {
        "serve" | "bench" => go_style(subcommand),
        "edge" => crate::serve::edge_command(subcommand),
        name if takes_globals(name) => with_globals(subcommand),
        _ => subcommand,
    }
}

/// Reorders only arguments that are invalid as they stand, so that the meaning of valid ones cannot change.
fn match_arguments(args: &[OsString]) -> Result<ArgMatches, clap::Error> {
    // Completing every subcommand would take longer than most requests.
    let definition = || match args.get(1).and_then(|name| name.to_str()).filter(|name| Action::has_subcommand(name)) {
        Some(chosen) => {
            Cli::command().mut_subcommands(|it| if it.get_name() == chosen { with_all_flags(it) } else { it })
        }
        None => groups::grouped(command()),
    };
    match definition().try_get_matches_from(args) {
        Err(error) if error.kind() == ErrorKind::UnknownArgument => {
            definition().try_get_matches_from(flag_order::subcommands_first(command(), args).ok_or(error)?)
        }
        outcome => outcome,
    }
}

/// Adds the global client flags, preserving the subcommand's description.
fn with_globals(subcommand: Command) -> Command {
    let about = subcommand.get_about().cloned().unwrap_or_default();
    // `member li` abbreviates `member list`. `check` is excluded because its argument may be a file name.
    let abbreviates = subcommand.get_name() != "check";
    go_style(Globals::augment_args(subcommand)).about(about).long_about(None).infer_subcommands(abbreviates)
}

fn takes_globals(subcommand: &str) -> bool {
    subcommand == "ctl" || CtlCommand::has_subcommand(subcommand) || NON_ETCDCTL_SUBCOMMANDS.contains(&subcommand)
}

/// Normalises the arguments, and adds the settings from environment variables and the configuration file.
pub(crate) fn expand(
    mut args: Vec<OsString>,
    lookup: &dyn Fn(&str) -> Option<OsString>,
) -> Result<(Vec<OsString>, Sources), clap::Error> {
    let program = args.first().map(Path::new).and_then(Path::file_name);
    // As a subcommand of `ctl`, `completion` would take the abbreviation `comp` from `compaction`.
    if client_link(&args).is_some() && args.get(1).is_none_or(|first| first != "completion") {
        args.insert(1, "ctl".into());
    } else if program == Some(OsStr::new("etcd")) {
        args.insert(1, "serve".into());
    }
    if let Some(subcommand) = args.get(1).and_then(|arg| arg.to_str()).and_then(complete_subcommand) {
        args[1] = subcommand.into();
    }
    let first = args.get(1).and_then(|arg| arg.to_str()).unwrap_or_default().to_owned();
    let is_help_or_version = matches!(first.as_str(), "-h" | "--help" | "-V" | "--version");
    // `sinew --endpoints X get k`, as etcdctl allows.
    let first = if first.starts_with('-') && !is_help_or_version {
        let subcommand = take_non_etcdctl_subcommand(&mut args).unwrap_or_else(|| "ctl".to_owned());
        args.insert(1, subcommand.clone().into());
        subcommand
    } else {
        first
    };
    if first == "serve" {
        let serve = crate::serve::with_compatibility(ServeFlags::augment_args(Command::new("serve")));
        double_dashes(&mut args, &serve);
        let gathered = crate::serve::gather(args, &serve, lookup);
        return gathered.map_err(|text| clap::Error::raw(ErrorKind::ValueValidation, format!("{text}\n")));
    }
    if first == "edge" {
        let edge = EdgeFlags::augment_args(Command::new("edge"));
        let (args, used) = with_environment(args, 2, &edge, &["SINEW_"], lookup);
        return Ok((args, Sources::from_variables(used)));
    }
    if first == "bench" {
        // The other flags of `bench` differ from etcdctl's, even where the names match.
        let shared = Command::new("shared").arg(Arg::new("endpoints").long("endpoints"));
        let shared = IdentityArgs::augment_args(TlsArgs::augment_args(shared));
        let (args, used) = with_environment(args, 2, &shared, &["SINEW_", "ETCDCTL_"], lookup);
        return Ok((args, Sources::from_variables(used)));
    }
    if takes_globals(&first) {
        let globals = Globals::augment_args(Command::new("globals"));
        // After a flag, `perf` would be parsed as a file name rather than as a subcommand of `check`.
        let end = args.iter().position(|arg| arg == "--").unwrap_or(args.len());
        let at = if first == "check" { end } else { 2 };
        let (args, mut used) = with_environment(args, at, &globals, &["SINEW_", "ETCDCTL_"], lookup);
        let (args, more) = with_environment(args, at, &second_cluster_flags(&first), &["SINEW_"], lookup);
        used.extend(more);
        return Ok((args, Sources::from_variables(used)));
    }
    Ok((args, Sources::default()))
}

/// The name of the link through which the program runs, if it is that of one of etcd's client tools.
fn client_link(args: &[OsString]) -> Option<&'static str> {
    let program = Path::new(args.first()?).file_name()?;
    ["etcdctl", "etcdutl"].into_iter().find(|link| program == *link)
}

/// The flags such as `--from-user`, which can be set in the environment to keep passwords off the command line.
fn second_cluster_flags(subcommand: &str) -> Command {
    let flags = Command::new("flags");
    let (all, prefix) = match subcommand {
        "migrate" => (MigrateArgs::augment_args(flags.clone()), "from-"),
        "verify" => (VerifyArgs::augment_args(flags.clone()), "against-"),
        _ => return flags,
    };
    flags.args(all.get_arguments().filter(|flag| flag.get_long().is_some_and(|long| long.starts_with(prefix))))
}

/// Removes and returns `bench` or one of [`NON_ETCDCTL_SUBCOMMANDS`] if it follows the global flags.
fn take_non_etcdctl_subcommand(args: &mut Vec<OsString>) -> Option<String> {
    let grammar = go_style(Globals::augment_args(Command::new("sinew"))).allow_external_subcommands(true);
    let matches = grammar.try_get_matches_from(&*args).ok()?;
    let (subcommand, rest) = matches.subcommand()?;
    if subcommand != "bench" && !NON_ETCDCTL_SUBCOMMANDS.contains(&subcommand) {
        return None;
    }
    args.remove(args.len() - 1 - rest.get_many::<OsString>("").map_or(0, Iterator::count));
    Some(subcommand.to_owned())
}

/// The only subcommand that starts with `prefix`. etcdctl accepts `compact` for `compaction`, and scripts rely on it.
fn complete_subcommand(prefix: &str) -> Option<String> {
    if prefix.starts_with('-') || Action::has_subcommand(prefix) {
        return None;
    }
    let command = Cli::command();
    let names: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
    // A newer subcommand leaves an abbreviation to the one that had it: `ver` means `version`, as in etcdctl.
    let newer = [("verify", "version"), ("backup", "bench"), ("revert", "recover"), ("make-mirror", "manual")];
    let yields = |name: &str| newer.iter().any(|(newer, older)| *newer == name && older.starts_with(prefix));
    let is_candidate = |name: &str| name.starts_with(prefix) && !yields(name);
    let mut candidates = names.iter().filter(|name| is_candidate(name));
    match (candidates.next(), candidates.next()) {
        (Some(subcommand), None) if !prefix.is_empty() => Some((*subcommand).to_owned()),
        _ => None,
    }
}

/// etcd accepts `-name` for `--name`, and old unit files use it.
fn double_dashes(args: &mut [OsString], command: &Command) {
    for arg in args.iter_mut().skip(2) {
        let Some(flag) = arg.to_str().and_then(|text| text.strip_prefix('-')) else { continue };
        let name = flag.split('=').next().unwrap_or_default();
        if name.len() > 1 && command.get_arguments().any(|argument| argument.get_long() == Some(name)) {
            *arg = format!("--{flag}").into();
        }
    }
}

/// Makes an error name the variable or file key that a flag came from. Help output is left unchanged.
fn with_sources(error: clap::Error, sources: &Sources) -> clap::Error {
    if !error.use_stderr() {
        return error;
    }
    let text = error.to_string();
    // The usage line shows what to type, so it keeps its flags.
    let (message, usage) = text.split_at(text.find("\nUsage: ").unwrap_or(text.len()));
    let rewritten = sources.substitute(message) + usage;
    if rewritten == text {
        return error;
    }
    clap::Error::raw(error.kind(), rewritten.trim_start_matches("error: "))
}

fn innermost(matches: &ArgMatches) -> &ArgMatches {
    let mut matches = matches;
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    matches
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn no_environment(_: &str) -> Option<OsString> {
        None
    }

    fn read(args: &[&str]) -> Result<Invocation, clap::Error> {
        parse(args.iter().map(OsString::from).collect(), &no_environment)
    }

    #[test]
    fn the_usage_line_names_no_variable() {
        let lookup = |name: &str| (name == "SINEW_DATA_DIR").then(|| "d".into());
        let error = parse(["sinew", "edge"].map(OsString::from).into(), &lookup).expect_err("no upstream").to_string();
        assert!(error.contains("--data-dir <DIR>") && !error.contains("SINEW_"), "{error}");
    }

    fn endpoints(invocation: Invocation) -> Vec<String> {
        match invocation {
            Invocation::Client(_, globals)
            | Invocation::Status(_, globals)
            | Invocation::Top(_, globals)
            | Invocation::Migrate(_, globals)
            | Invocation::Verify(_, globals)
            | Invocation::Check(_, globals) => globals.settings().expect("fine").endpoints,
            other => panic!("not a client subcommand: {other:?}"),
        }
    }

    #[test]
    fn status_and_top_may_follow_flags() {
        for line in ["sinew --endpoints status status", "sinew --endpoints=status top -w json"] {
            assert_eq!(endpoints(read(&line.split(' ').collect::<Vec<_>>()).expect(line)), ["status"]);
        }
    }

    #[test]
    fn the_grammar_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn no_argument_shadows_a_global_flag() {
        // If two arguments share an ID, one is read with the value of the other.
        fn check(subcommand: &Command, globals: &Command) {
            for flag in globals.get_arguments() {
                let own = subcommand.get_arguments().find(|argument| argument.get_id() == flag.get_id());
                let is_same = |own: &Arg| own.get_long() == flag.get_long() && own.get_help() == flag.get_help();
                assert!(own.is_some_and(is_same), "{}: {flag}", subcommand.get_name());
            }
            subcommand
                .get_subcommands()
                .filter(|inner| inner.get_name() != "help")
                .for_each(|inner| check(inner, globals));
        }
        let globals = Globals::augment_args(Command::new("globals"));
        let mut command = command();
        command.build();
        for subcommand in command.get_subcommands().filter(|it| ctl::Command::has_subcommand(it.get_name())) {
            check(subcommand, &globals);
        }
    }

    #[test]
    fn help_describes_each_subcommand() {
        let overview = command().render_help().to_string();
        for about in ["Write a key", "Read a key", "Delete a key", "Run a transaction", "etcdctl-compatible", "Measure"]
        {
            assert!(overview.contains(about), "{about}: {overview}");
        }
        let mut command = command();
        command.build();
        let get = command.find_subcommand_mut("get").expect("exists").render_long_help().to_string();
        assert!(
            get.starts_with("Read a key") && get.contains("--endpoints") && get.contains("sinew get color"),
            "{get}"
        );
    }

    #[test]
    fn client_flags_may_appear_anywhere() {
        for args in [
            &["sinew", "get", "k", "--endpoints", "a:1,b:2"][..],
            &["sinew", "get", "--endpoints=a:1", "--endpoints=b:2", "k"],
            &["sinew", "--endpoints=a:1,b:2", "get", "k"],
            &["sinew", "ctl", "--endpoints=a:1,b:2", "get", "k"],
            &["sinew", "ctl", "get", "k", "--endpoints=a:1,b:2"],
            &["/usr/bin/etcdctl", "--endpoints=a:1,b:2", "get", "k"],
            &["etcdctl", "endpoint", "--endpoints=a:1,b:2", "health"],
            &["sinew", "endpoint", "status", "--cluster", "--endpoints=a:1,b:2"],
            &["sinew", "member", "list", "--endpoints=a:1,b:2"],
            &["sinew", "status", "--endpoints=a:1,b:2"],
            &["sinew", "top", "--once", "--endpoints=a:1,b:2"],
            &["sinew", "--endpoints=a:1,b:2", "migrate", "--from=c:3"],
            &["sinew", "verify", "--against=c:3", "--endpoints=a:1,b:2"],
            &["sinew", "check", "cluster", "--endpoints=a:1,b:2"],
        ] {
            let invocation = read(args).unwrap_or_else(|error| panic!("{args:?}: {error}"));
            assert_eq!(endpoints(invocation), ["a:1", "b:2"], "{args:?}");
        }
    }

    #[test]
    fn the_flags_of_bench_may_precede_it() {
        let Ok(Invocation::Bench(arguments)) = read(&["sinew", "--endpoints=a:1", "bench", "--clients=3"]) else {
            panic!("not accepted");
        };
        assert!(format!("{arguments:?}").contains("a:1"), "{arguments:?}");
    }

    #[test]
    fn client_flags_come_from_the_environment_too() {
        let lookup = |name: &str| match name {
            "ETCDCTL_ENDPOINTS" => Some("etcd:1".into()),
            "SINEW_ENDPOINTS" => Some("sinew:1".into()),
            _ => None,
        };
        let read = |args: &[&str]| endpoints(parse(args.iter().map(OsString::from).collect(), &lookup).expect("fine"));
        assert_eq!(read(&["sinew", "get", "k"]), ["sinew:1"]);
        assert_eq!(read(&["etcdctl", "endpoint", "health"]), ["sinew:1"]);
        assert_eq!(read(&["sinew", "get", "k", "--endpoints", "a:1"]), ["a:1"]);
        assert_eq!(read(&["sinew", "check", "perf", "--load=s"]), ["sinew:1"]);
        assert_eq!(read(&["sinew", "check", "--", "history"]), ["sinew:1"]);
        let args = ["sinew", "bench"].iter().map(OsString::from).collect();
        let Ok(Invocation::Bench(arguments)) = parse(args, &lookup) else { panic!("not accepted") };
        assert!(format!("{arguments:?}").contains("sinew:1"), "{arguments:?}");
        let only_etcd = |name: &str| if name == "ETCDCTL_ENDPOINTS" { Some("etcd:1".into()) } else { None };
        let args = ["sinew", "get", "k"].iter().map(OsString::from).collect();
        assert_eq!(endpoints(parse(args, &only_etcd).expect("fine")), ["etcd:1"]);
    }

    #[test]
    fn an_unambiguous_prefix_selects_a_subcommand() {
        let lookup = |name: &str| if name == "ETCDCTL_ENDPOINTS" { Some("a:1".into()) } else { None };
        for args in [
            &["sinew", "compact", "2"][..],
            &["sinew", "ctl", "compact", "2"],
            &["etcdctl", "comp", "2"],
            &["etcdctl", "--hex", "mem", "li"],
            &["sinew", "endp", "stat"],
            &["sinew", "ver"],
            &["etcdutl", "snap", "stat", "file"],
            &["etcdctl", "check", "perf"],
            &["etcdctl", "--hex", "check", "perf", "--load=s"],
        ] {
            let invocation = parse(args.iter().map(OsString::from).collect(), &lookup);
            let invocation = invocation.unwrap_or_else(|error| panic!("{args:?}: {error}"));
            assert_eq!(endpoints(invocation), ["a:1"], "{args:?}");
        }
        assert!(read(&["sinew", "comp", "2"]).is_err(), "compaction, or compare-protocols?");
        assert!(read(&["sinew", "", "2"]).is_err());
        assert_matches!(read(&["sinew", "ma", "pages"]), Ok(Invocation::Manual(_)));
        let Ok(Invocation::Check(arguments, _)) = read(&["sinew", "check", "cl"]) else { panic!("a file called cl") };
        assert!(format!("{arguments:?}").contains("\"cl\""), "{arguments:?}");
    }

    #[test]
    fn server_flags_do_not_leak_into_client_subcommands_and_back() {
        assert!(read(&["sinew", "serve", "--endpoints=a:1"]).is_err());
        assert!(read(&["sinew", "get", "k", "--data-dir=x"]).is_err());
        assert!(read(&["sinew", "nonsense"]).is_err());
        assert!(read(&["sinew"]).is_err());
    }

    #[test]
    fn single_dashes_are_accepted_where_etcd_accepts_them() {
        let Ok(Invocation::Serve(flags, _)) = read(&["sinew", "serve", "-name", "one", "-pre-vote=true"]) else {
            panic!("not accepted");
        };
        assert_eq!(flags.name, "one");
    }

    #[test]
    fn a_program_called_etcd_is_a_member() {
        let Ok(Invocation::Serve(flags, _)) = read(&["/usr/local/bin/etcd", "--name=one"]) else {
            panic!("not accepted");
        };
        assert_eq!(flags.name, "one");
        let lookup = |name: &str| if name == "ETCD_CONFIG_FILE" { Some("/nowhere".into()) } else { None };
        let requested = |args: &[&str]| parse(args.iter().map(OsString::from).collect(), &lookup);
        let Ok(Invocation::Serve(flags, _)) = requested(&["etcd", "--version"]) else { panic!("not answered") };
        assert!(flags.version);
        assert!(requested(&["etcd"]).is_err(), "without its settings it must not start");
    }

    #[test]
    fn a_wrong_variable_is_named() {
        let lookup = |name: &str| if name == "ETCD_ELECTION_TIMEOUT" { Some("soon".into()) } else { None };
        let args = ["sinew", "serve"].iter().map(OsString::from).collect();
        let error = parse(args, &lookup).expect_err("not a number").to_string();
        assert!(error.contains("ETCD_ELECTION_TIMEOUT") && !error.contains("--election-timeout"), "{error}");
    }

    #[test]
    fn help_names_flags_whatever_the_variables_are() {
        let lookup = |name: &str| if name == "ETCDCTL_ENDPOINTS" { Some("a:1".into()) } else { None };
        let args = ["sinew", "get", "--help"].iter().map(OsString::from).collect();
        let help = parse(args, &lookup).expect_err("help").to_string();
        assert!(help.starts_with("Read a key") && help.contains("--endpoints"), "{help}");
    }
}

//! The command line: which words mean what.
//!
//! Invariant: a flag given on the command line wins over `SINEW_<FLAG>`, which wins over etcd's own variable; all three
//! go through the same parser and the same checks.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use bench::BenchArgs;
use check_cluster::CheckArgs;
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Args, Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use connect::Globals;
use connect::flags::{go_style, with_environment};
use connect::identity::IdentityArgs;
use connect::security::TlsArgs;
use ctl::TopArgs;

use crate::cert::CertArgs;
use crate::demo::DemoArgs;
use crate::recover::RecoverArgs;
use crate::serve::{ServeFlags, Sources};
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
member, auth, user, role, alarm, defrag, move-leader, snapshot and version.
You can also run them as `sinew ctl COMMAND`, or through a link named etcdctl.

Exit codes:
  0    Success
  1    The request was rejected, the cluster was unreachable, or the server
       failed
  2    Invalid usage
  3    The outcome of the transaction is unknown (txn begin, txn outcome)
  130  Terminated by a second interrupt";

#[derive(Debug, Parser)]
#[command(
    name = "sinew",
    version,
    about = "An elastic, transactional, strongly consistent key-value store compatible with the etcd v3 API",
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
    /// Run a local test cluster in this terminal
    Demo(DemoArgs),
    /// Generate TLS certificates for testing
    Cert(CertArgs),
    /// Show cluster availability, fault tolerance, leadership and replication lag
    #[command(after_help = "Exits with code 0 if the cluster is available, and 1 otherwise.

Examples:
  sinew status
  sinew status -w json --endpoints 127.0.0.1:22379")]
    Status,
    /// Show a live view of hot spots, data sizes and connected clients
    Top(TopArgs),
    /// Create a new cluster from the data of one surviving member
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
        verb: CtlCommand,
    },
    /// Print a shell completion script
    Completion(CompletionArgs),
    /// Generate man pages for all commands
    Manual(ManualArgs),
    #[command(flatten)]
    Client(ctl::Command),
}

/// All that etcdctl has.
#[derive(Debug, Subcommand)]
enum CtlCommand {
    /// Check the consistency or write performance of a cluster
    Check(CheckArgs),
    #[command(flatten)]
    Client(ctl::Command),
}

/// What the words mean.
#[derive(Debug)]
pub(crate) enum Invocation {
    /// Run a member.
    Serve(Box<ServeFlags>, Sources),
    /// Run a cluster.
    Demo(DemoArgs),
    /// Make certificates.
    Cert(CertArgs),
    /// Describe the cluster.
    Status(Box<Globals>),
    /// Show what the cluster is busy with.
    Top(TopArgs, Box<Globals>),
    /// Save what is left.
    Recover(RecoverArgs),
    /// Measure.
    Bench(Box<BenchArgs>),
    /// Simulate.
    Sim(Box<SimArgs>),
    /// Simulate, under every protocol.
    CompareProtocols(Box<CompareArgs>),
    /// Judge.
    Check(Box<CheckArgs>, Box<Globals>),
    /// Tell a shell about the words.
    Completion(CompletionArgs),
    /// Tell `man` about them.
    Manual(ManualArgs),
    /// Ask the cluster something.
    Client(Box<ctl::Command>, Box<Globals>),
}

/// Reads the words, the program's name first. `lookup` reads one environment variable.
///
/// # Errors
/// What clap found wrong; also the answers to `--help` and `--version`.
pub(crate) fn parse(
    words: Vec<OsString>,
    lookup: &dyn Fn(&str) -> Option<OsString>,
) -> Result<Invocation, clap::Error> {
    let (words, mut sources) = expand(words, lookup)?;
    let matches = command().try_get_matches_from(words).map_err(|error| retold(error, &sources))?;
    let cli = Cli::from_arg_matches(&matches)?;
    let globals = || Globals::from_arg_matches(innermost(&matches)).map(Box::new);
    Ok(match cli.action {
        Action::Serve(flags) => {
            let ignored = crate::serve::ignored_flags(innermost(&matches));
            sources.notes.extend(ignored.iter().map(|note| sources.retell(note)).collect::<Vec<_>>());
            Invocation::Serve(flags, sources)
        }
        Action::Demo(arguments) => Invocation::Demo(arguments),
        Action::Cert(arguments) => Invocation::Cert(arguments),
        Action::Status => Invocation::Status(globals()?),
        Action::Top(arguments) => Invocation::Top(arguments, globals()?),
        Action::Recover(arguments) => Invocation::Recover(arguments),
        Action::Bench(arguments) => Invocation::Bench(arguments),
        Action::Sim(arguments) => Invocation::Sim(Box::new(arguments)),
        Action::CompareProtocols(arguments) => Invocation::CompareProtocols(Box::new(arguments)),
        Action::Completion(arguments) => Invocation::Completion(arguments),
        Action::Manual(arguments) => Invocation::Manual(arguments),
        Action::Check(arguments) | Action::Ctl { verb: CtlCommand::Check(arguments) } => {
            Invocation::Check(Box::new(arguments), globals()?)
        }
        Action::Ctl { verb: CtlCommand::Client(verb) } | Action::Client(verb) => {
            Invocation::Client(Box::new(verb), globals()?)
        }
    })
}

/// The whole grammar.
fn command() -> Command {
    documented().mut_subcommand("serve", |serve| go_style(crate::serve::with_compatibility(serve)))
}

/// The grammar without the flags that are only there because etcd has them.
pub(crate) fn documented() -> Command {
    let mut command = Cli::command();
    for name in verbs().into_iter().chain(["ctl", "status", "top", "check"].map(str::to_owned)) {
        command = command.mut_subcommand(name, with_globals);
    }
    command.mut_subcommand("serve", go_style).mut_subcommand("bench", go_style)
}

/// Adds the flags of all client verbs, and keeps what the verb says about itself.
fn with_globals(verb: Command) -> Command {
    let about = verb.get_about().cloned().unwrap_or_default();
    // `member ls` is nothing, `member li` is `member list`. Not where files stand beside verbs.
    let abbreviates = verb.get_name() != "check";
    go_style(Globals::augment_args(verb)).about(about).long_about(None).infer_subcommands(abbreviates)
}

fn verbs() -> Vec<String> {
    let holder = ctl::Command::augment_subcommands(Command::new("verbs"));
    holder.get_subcommands().map(|verb| verb.get_name().to_owned()).collect()
}

/// Brings the words into the one form the grammar knows and adds what stands elsewhere.
fn expand(
    mut words: Vec<OsString>,
    lookup: &dyn Fn(&str) -> Option<OsString>,
) -> Result<(Vec<OsString>, Sources), clap::Error> {
    let program = words.first().map(Path::new).and_then(Path::file_name);
    if program.is_some_and(|program| [OsStr::new("etcdctl"), OsStr::new("etcdutl")].contains(&program)) {
        words.insert(1, "ctl".into());
    } else if program == Some(OsStr::new("etcd")) {
        words.insert(1, "serve".into());
    }
    if let Some(verb) = words.get(1).and_then(|word| word.to_str()).and_then(begun) {
        words[1] = verb.into();
    }
    let first = words.get(1).and_then(|word| word.to_str()).unwrap_or_default().to_owned();
    let is_about_sinew = matches!(first.as_str(), "-h" | "--help" | "-V" | "--version");
    // `sinew --endpoints X get k`, as etcdctl allows.
    let first = if first.starts_with('-') && !is_about_sinew {
        let verb = take_own_verb(&mut words).unwrap_or_else(|| "ctl".to_owned());
        words.insert(1, verb.clone().into());
        verb
    } else {
        first
    };
    if first == "serve" {
        let serve = crate::serve::with_compatibility(ServeFlags::augment_args(Command::new("serve")));
        double_dashes(&mut words, &serve);
        let gathered = crate::serve::gather(words, &serve, lookup);
        return gathered.map_err(|text| clap::Error::raw(ErrorKind::ValueValidation, format!("{text}\n")));
    }
    if first == "bench" {
        // Its other flags are not those of etcdctl, even where they have the same name.
        let shared = Command::new("shared").arg(Arg::new("endpoints").long("endpoints"));
        let shared = IdentityArgs::augment_args(TlsArgs::augment_args(shared));
        let (words, used) = with_environment(words, 2, &shared, &["SINEW_", "ETCDCTL_"], lookup);
        return Ok((words, Sources::from_variables(used)));
    }
    if ["ctl", "status", "top", "check"].contains(&first.as_str()) || verbs().contains(&first) {
        let globals = Globals::augment_args(Command::new("globals"));
        // Behind a flag, `perf` would not be a verb of `check` but the name of a file.
        let end = words.iter().position(|word| word == "--").unwrap_or(words.len());
        let at = if first == "check" { end } else { 2 };
        let (words, used) = with_environment(words, at, &globals, &["SINEW_", "ETCDCTL_"], lookup);
        return Ok((words, Sources::from_variables(used)));
    }
    Ok((words, Sources::default()))
}

/// Takes `status` or `top` out from behind the flags of all verbs: etcdctl has neither, so `ctl` does not.
fn take_own_verb(words: &mut Vec<OsString>) -> Option<String> {
    let grammar = go_style(Globals::augment_args(Command::new("sinew"))).allow_external_subcommands(true);
    let matches = grammar.try_get_matches_from(&*words).ok()?;
    let (verb, rest) = matches.subcommand().filter(|(verb, _)| ["status", "top"].contains(verb))?;
    words.remove(words.len() - 1 - rest.get_many::<OsString>("").map_or(0, Iterator::count));
    Some(verb.to_owned())
}

/// The one verb that begins with `word`: etcdctl takes `compact` for `compaction`, and so do scripts.
fn begun(word: &str) -> Option<String> {
    let command = Cli::command();
    let names: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
    let mut begun = names.iter().filter(|name| name.starts_with(word));
    match (begun.next(), begun.next()) {
        (Some(verb), None) if !word.is_empty() => Some((*verb).to_owned()),
        _ => None,
    }
}

/// etcd accepts `-name` for `--name`, and old unit files use it.
fn double_dashes(words: &mut [OsString], command: &Command) {
    for word in words.iter_mut().skip(2) {
        let Some(flag) = word.to_str().and_then(|text| text.strip_prefix('-')) else { continue };
        let name = flag.split('=').next().unwrap_or_default();
        if name.len() > 1 && command.get_arguments().any(|argument| argument.get_long() == Some(name)) {
            *word = format!("--{flag}").into();
        }
    }
}

/// Someone who did not type a flag must be told where it comes from. Not in the answer to `--help`, which explains it.
fn retold(error: clap::Error, sources: &Sources) -> clap::Error {
    if !error.use_stderr() {
        return error;
    }
    let text = error.to_string();
    let told = sources.retell(&text);
    if told == text {
        return error;
    }
    clap::Error::raw(error.kind(), told.trim_start_matches("error: "))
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
    use super::*;

    fn no_environment(_: &str) -> Option<OsString> {
        None
    }

    fn read(words: &[&str]) -> Result<Invocation, clap::Error> {
        parse(words.iter().map(OsString::from).collect(), &no_environment)
    }

    fn endpoints(invocation: Invocation) -> Vec<String> {
        match invocation {
            Invocation::Client(_, globals)
            | Invocation::Status(globals)
            | Invocation::Top(_, globals)
            | Invocation::Check(_, globals) => globals.settings().expect("fine").endpoints,
            other => panic!("not a client verb: {other:?}"),
        }
    }

    #[test]
    fn status_and_top_may_stand_behind_flags() {
        for line in ["sinew --endpoints status status", "sinew --endpoints=status top -w json"] {
            assert_eq!(endpoints(read(&line.split(' ').collect::<Vec<_>>()).expect(line)), ["status"]);
        }
    }

    #[test]
    fn the_grammar_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn no_word_of_a_verb_hides_a_flag_of_all_verbs() {
        // Two arguments with one id: the value of the one is read as that of the other.
        fn check(verb: &Command, globals: &Command) {
            for flag in globals.get_arguments() {
                let own = verb.get_arguments().find(|argument| argument.get_id() == flag.get_id());
                assert!(own.is_some_and(|own| own.get_long() == flag.get_long()), "{}: {flag}", verb.get_name());
            }
            verb.get_subcommands().filter(|inner| inner.get_name() != "help").for_each(|inner| check(inner, globals));
        }
        let globals = Globals::augment_args(Command::new("globals"));
        let mut command = command();
        command.build();
        for name in verbs() {
            check(command.find_subcommand(&name).expect("a verb"), &globals);
        }
    }

    #[test]
    fn help_says_what_each_verb_does() {
        let overview = command().render_help().to_string();
        for about in ["Write a key", "Read a key", "Delete a key", "Compare, then act", "etcdctl-compatible", "Measure"]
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
    fn client_flags_may_stand_anywhere() {
        for words in [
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
            &["sinew", "check", "cluster", "--endpoints=a:1,b:2"],
        ] {
            let invocation = read(words).unwrap_or_else(|error| panic!("{words:?}: {error}"));
            assert_eq!(endpoints(invocation), ["a:1", "b:2"], "{words:?}");
        }
    }

    #[test]
    fn client_flags_come_from_the_environment_too() {
        let lookup = |name: &str| match name {
            "ETCDCTL_ENDPOINTS" => Some("etcd:1".into()),
            "SINEW_ENDPOINTS" => Some("sinew:1".into()),
            _ => None,
        };
        let read =
            |words: &[&str]| endpoints(parse(words.iter().map(OsString::from).collect(), &lookup).expect("fine"));
        assert_eq!(read(&["sinew", "get", "k"]), ["sinew:1"]);
        assert_eq!(read(&["etcdctl", "endpoint", "health"]), ["sinew:1"]);
        assert_eq!(read(&["sinew", "get", "k", "--endpoints", "a:1"]), ["a:1"]);
        assert_eq!(read(&["sinew", "check", "perf", "--load=s"]), ["sinew:1"]);
        assert_eq!(read(&["sinew", "check", "--", "history"]), ["sinew:1"]);
        let words = ["sinew", "bench"].iter().map(OsString::from).collect();
        let Ok(Invocation::Bench(arguments)) = parse(words, &lookup) else { panic!("not accepted") };
        assert!(format!("{arguments:?}").contains("sinew:1"), "{arguments:?}");
        let only_etcd = |name: &str| if name == "ETCDCTL_ENDPOINTS" { Some("etcd:1".into()) } else { None };
        let words = ["sinew", "get", "k"].iter().map(OsString::from).collect();
        assert_eq!(endpoints(parse(words, &only_etcd).expect("fine")), ["etcd:1"]);
    }

    #[test]
    fn a_verb_may_be_written_as_far_as_it_is_clear() {
        let lookup = |name: &str| if name == "ETCDCTL_ENDPOINTS" { Some("a:1".into()) } else { None };
        for words in [
            &["sinew", "compact", "2"][..],
            &["sinew", "ctl", "compact", "2"],
            &["etcdctl", "comp", "2"],
            &["etcdctl", "--hex", "mem", "li"],
            &["sinew", "endp", "stat"],
            &["etcdutl", "snap", "stat", "file"],
            &["etcdctl", "check", "perf"],
            &["etcdctl", "--hex", "check", "perf", "--load=s"],
        ] {
            let invocation = parse(words.iter().map(OsString::from).collect(), &lookup);
            let invocation = invocation.unwrap_or_else(|error| panic!("{words:?}: {error}"));
            assert_eq!(endpoints(invocation), ["a:1"], "{words:?}");
        }
        assert!(read(&["sinew", "comp", "2"]).is_err(), "compaction, or compare-protocols?");
        assert!(read(&["sinew", "", "2"]).is_err());
        let Ok(Invocation::Check(arguments, _)) = read(&["sinew", "check", "cl"]) else { panic!("a file called cl") };
        assert!(format!("{arguments:?}").contains("\"cl\""), "{arguments:?}");
    }

    #[test]
    fn server_flags_do_not_leak_into_client_verbs_and_back() {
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
        let asked = |words: &[&str]| parse(words.iter().map(OsString::from).collect(), &lookup);
        let Ok(Invocation::Serve(flags, _)) = asked(&["etcd", "--version"]) else { panic!("not answered") };
        assert!(flags.version);
        assert!(asked(&["etcd"]).is_err(), "without its settings it must not start");
    }

    #[test]
    fn a_wrong_variable_is_named() {
        let lookup = |name: &str| if name == "ETCD_ELECTION_TIMEOUT" { Some("soon".into()) } else { None };
        let words = ["sinew", "serve"].iter().map(OsString::from).collect();
        let error = parse(words, &lookup).expect_err("not a number").to_string();
        assert!(error.contains("ETCD_ELECTION_TIMEOUT") && !error.contains("--election-timeout"), "{error}");
    }

    #[test]
    fn help_names_flags_whatever_the_variables_are() {
        let lookup = |name: &str| if name == "ETCDCTL_ENDPOINTS" { Some("a:1".into()) } else { None };
        let words = ["sinew", "get", "--help"].iter().map(OsString::from).collect();
        let help = parse(words, &lookup).expect_err("help").to_string();
        assert!(help.starts_with("Read a key") && help.contains("--endpoints"), "{help}");
    }
}

//! `watch`: parses the arguments, prints events, and runs a command for each.
//!
//! Invariant: each event is printed once, whatever happens to the connection; see [`Watcher`].

pub(crate) use std::ffi::OsString;
use std::process::Command;

use api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use api::mvccpb::event::EventType;
use bytes::Bytes;
use clap::{Args, FromArgMatches as _};
use connect::flags::go_style;
use connect::{Client, Failure, Format, Settings};
use sinew_client::raw::watcher::{Notification, Watcher};
use tokio::sync::mpsc;

use crate::print::Output;
use crate::quote::quoted;
use crate::streams::Streams;
use crate::{kv, txn};

/// The number of input lines that are read ahead.
const LINES_AHEAD: usize = 64;

/// Arguments of `watch`.
#[derive(Debug, Clone, Args)]
#[command(
    override_usage = "sinew watch [OPTIONS] <KEY> [RANGE_END] [-- COMMAND ...]",
    after_help = "If its endpoint fails, the watch resumes at the next one without missing or repeating
events. COMMAND is run for each event, with ETCD_WATCH_REVISION,
ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE in its environment.

KEY and RANGE_END can also be set with ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END.
With -i, these commands are read from standard input:
  watch [OPTIONS] <KEY> [RANGE_END] [-- COMMAND ...]
  progress

Examples:
  sinew watch color
  sinew watch --prefix users/ --prev-kv
  sinew watch color --rev 42               start at revision 42
  sinew watch config -- systemctl reload my-service"
)]
pub struct WatchArgs {
    /// Key, and optionally the exclusive end of a range
    #[arg(value_name = "KEY [RANGE_END]")]
    operands: Vec<OsString>,
    /// Read watch commands from standard input
    #[arg(short, long)]
    interactive: bool,
    /// Watch all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Revision to start at; 0 shows only new events
    #[arg(long, default_value_t = 0, hide_default_value = true, allow_hyphen_values = true)]
    rev: i64,
    /// Also print the previous key-value pair of each event
    #[arg(long)]
    prev_kv: bool,
    /// Request periodic progress notifications from the server
    #[arg(long)]
    progress_notify: bool,
    /// Command to run for each event
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// A watch to create, and the command to run for each of its events.
#[derive(Debug, Clone, PartialEq)]
struct Plan {
    create: WatchCreateRequest,
    command: Vec<OsString>,
}

/// The key and range end from the environment.
#[derive(Debug, Default)]
struct Preset(Vec<OsString>);

impl Preset {
    fn from_environment() -> Result<Self, Failure> {
        let value = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        match (value("ETCDCTL_WATCH_KEY"), value("ETCDCTL_WATCH_RANGE_END")) {
            (None, Some(end)) => {
                let end = end.to_string_lossy();
                Err(usage(&format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end:?}")))
            }
            (key, end) => Ok(Self(key.into_iter().chain(end).collect())),
        }
    }
}

impl WatchArgs {
    fn plan(&self, preset: &Preset) -> Result<Plan, Failure> {
        if !preset.0.is_empty() && !self.operands.is_empty() {
            return Err(usage("bad number of arguments (found conflicting environment key)"));
        }
        let arguments = if self.operands.is_empty() { &preset.0 } else { &self.operands };
        if arguments.is_empty() || arguments.len() > 2 {
            return Err(usage("watch needs one argument as key and an optional argument as range_end"));
        }
        if arguments.len() > 1 && self.prefix {
            return Err(usage("`range_end` and `--prefix` are mutually exclusive"));
        }
        let (mut key, range_end) = kv::span(arguments, self.prefix, false)?;
        if key.is_empty() {
            key = Bytes::from_static(b"\0");
        }
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            progress_notify: self.progress_notify,
            prev_kv: self.prev_kv,
            ..Default::default()
        };
        Ok(Plan { create, command: self.command.clone() })
    }

    /// Parses the arguments of an interactive `watch` line.
    fn from_line(arguments: Vec<OsString>) -> Result<Self, String> {
        let grammar = go_style(Self::augment_args(clap::Command::new("watch").no_binary_name(true)));
        let matches = grammar.try_get_matches_from(arguments).map_err(|error| error.to_string())?;
        Self::from_arg_matches(&matches).map_err(|error| error.to_string())
    }
}

/// A command of the interactive mode.
enum Input {
    Watch(Box<Plan>),
    Progress,
}

/// Watches until the server ends the watch; with `-i` until the input ends.
pub(crate) async fn run(arguments: &WatchArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    if settings.style.format == Format::Table {
        return Err(usage("table not supported as output format"));
    }
    let preset = Preset::from_environment()?;
    let mut watcher = Watcher::new(&Client::new(settings));
    let mut commands: Vec<Vec<OsString>> = Vec::new();
    let mut lines = if arguments.interactive {
        lines()?
    } else {
        let plan = arguments.plan(&preset)?;
        watcher.watch(plan.create);
        commands.push(plan.command);
        mpsc::channel(1).1
    };
    loop {
        let report = |message| writeln!(streams.err, "{message}").map_err(Failure::from);
        let notification = if arguments.interactive {
            tokio::select! {
                notification = watcher.next(report) => notification?,
                line = lines.recv() => {
                    let line = line.ok_or_else(|| Failure::Request("error reading watch request line: EOF".into()))?;
                    match parse_input(&line, &preset) {
                        Ok(Input::Watch(plan)) => {
                            watcher.watch(plan.create);
                            commands.push(plan.command);
                        }
                        Ok(Input::Progress) => watcher.request_progress(),
                        Err(reason) => writeln!(streams.err, "{reason}")?,
                    }
                    continue;
                }
            }
        } else {
            watcher.next(report).await?
        };
        let Notification { number, response } = notification;
        let command = number.and_then(|number| commands.get(number)).cloned().unwrap_or_default();
        let has_ended = response.canceled;
        show(response, command, settings, streams).await?;
        if has_ended && !arguments.interactive {
            return Err(Failure::Request("watch is canceled by the server".to_owned()));
        }
    }
}

/// Prints a response and runs the command for each of its events.
async fn show(
    response: WatchResponse,
    command: Vec<OsString>,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if response.canceled {
        writeln!(streams.err, "watch was canceled ({})", reason(&response))?;
    }
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    if response.events.is_empty() && !response.canceled {
        writeln!(streams.out, "progress notify: {revision}")?;
    }
    let output = Output::Watch(response);
    streams.show(&output, settings)?;
    let Output::Watch(response) = output else { unreachable!("constructed above") };
    let Some((program, arguments)) = command.split_first() else { return Ok(()) };
    for event in &response.events {
        let kv = event.kv.clone().unwrap_or_default();
        let kind = if event.r#type() == EventType::Delete { "DELETE" } else { "PUT" };
        let mut process = Command::new(program);
        process.args(arguments);
        process.env("ETCD_WATCH_REVISION", revision.to_string());
        process.env("ETCD_WATCH_EVENT_TYPE", quoted(kind.as_bytes()));
        process.env("ETCD_WATCH_KEY", quoted(&kv.key));
        process.env("ETCD_WATCH_VALUE", quoted(&kv.value));
        // Run on a separate thread: the command may take long, and the connection must stay alive.
        let ran = tokio::task::spawn_blocking(move || process.status()).await;
        let error = match ran.map_err(|error| error.to_string()) {
            Ok(Ok(status)) if status.success() => continue,
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error,
        };
        return Err(Failure::Request(format!("command {program:?} error ({error})")));
    }
    Ok(())
}

fn reason(response: &WatchResponse) -> &str {
    match (response.compact_revision, response.cancel_reason.as_str()) {
        (1.., _) => "etcdserver: mvcc: required revision has been compacted",
        (_, "") => "no reason given",
        (_, reason) => reason,
    }
}

fn parse_input(line: &str, preset: &Preset) -> Result<Input, String> {
    let mut arguments =
        txn::split_arguments(line).map_err(|_| format!("Invalid command: {line} (a quote is not closed)"))?;
    if arguments.is_empty() {
        return Err(format!("Invalid command: {line} (watch and progress supported)"));
    }
    match arguments.remove(0).to_str() {
        Some("watch") if arguments.is_empty() && preset.0.is_empty() => {
            Err(format!("Invalid command {line} (command type or key is not provided)"))
        }
        Some("watch") => match WatchArgs::from_line(arguments)?.plan(preset) {
            Ok(plan) => Ok(Input::Watch(Box::new(plan))),
            Err(Failure::Usage(reason) | Failure::Request(reason) | Failure::Server(_, reason)) => {
                Err(format!("Invalid command {line} ({reason})"))
            }
            Err(Failure::Silent | Failure::Exit(_)) => Err(format!("Invalid command {line}")),
        },
        Some("progress") => Ok(Input::Progress),
        _ => Err(format!("Invalid command {line} (only support watch)")),
    }
}

/// Reads the lines of standard input on a separate thread, because the read cannot be interrupted.
fn lines() -> Result<mpsc::Receiver<String>, Failure> {
    let (sender, lines) = mpsc::channel(LINES_AHEAD);
    let read = move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    };
    std::thread::Builder::new().name("lines".to_owned()).spawn(read)?;
    Ok(lines)
}

fn usage(text: &str) -> Failure {
    Failure::Usage(text.to_owned())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn plan(arguments: &[&str]) -> Result<Plan, Failure> {
        let arguments = arguments.iter().map(OsString::from).collect();
        WatchArgs::from_line(arguments).map_err(Failure::Usage)?.plan(&Preset::default())
    }

    #[test]
    fn arguments_become_a_watch() {
        let arguments = ["a", "--prefix", "--rev=7", "--prev-kv", "--progress-notify=false", "--", "echo", "-n"];
        let plan = plan(&arguments).expect("fine");
        let expected = WatchCreateRequest {
            key: "a".into(),
            range_end: "b".into(),
            start_revision: 7,
            prev_kv: true,
            ..Default::default()
        };
        assert_eq!(plan, Plan { create: expected, command: vec!["echo".into(), "-n".into()] });
    }

    #[test]
    fn an_empty_key_is_the_smallest_one() {
        let everything = plan(&["", "--prefix"]).expect("fine").create;
        assert_eq!((&everything.key[..], &everything.range_end[..]), (&b"\0"[..], &b"\0"[..]));
        let first = plan(&[""]).expect("fine").create;
        assert_eq!((&first.key[..], &first.range_end[..]), (&b"\0"[..], &b""[..]));
    }

    #[test]
    fn contradictions_are_refused() {
        for arguments in [&[][..], &["a", "b", "c"], &["a", "b", "--prefix"], &["--", "echo"]] {
            assert_matches!(plan(arguments), Err(Failure::Usage(_)), "{arguments:?}");
        }
        let arguments = WatchArgs::from_line(vec!["a".into()]).expect("fine");
        assert!(arguments.plan(&Preset(vec!["k".into()])).is_err());
    }

    #[test]
    fn the_environment_names_the_key() {
        let arguments = WatchArgs::from_line(vec!["--".into(), "echo".into()]).expect("fine");
        let plan = arguments.plan(&Preset(vec!["k".into(), "m".into()])).expect("fine");
        assert_eq!((&plan.create.key[..], &plan.create.range_end[..]), (&b"k"[..], &b"m"[..]));
    }

    #[test]
    fn interactive_commands_are_parsed() {
        let preset = Preset::default();
        assert!(
            matches!(parse_input("watch \"a b\" --rev 3", &preset), Ok(Input::Watch(plan)) if plan.create.key == "a b")
        );
        assert!(matches!(parse_input("progress", &preset), Ok(Input::Progress)));
        for (line, reason) in [
            ("", "watch and progress supported"),
            ("foo", "only support watch"),
            ("watch", "key is not provided"),
            ("watch \"a", "not closed"),
            ("watch a --sideways", "--sideways"),
        ] {
            let error = parse_input(line, &preset).err().unwrap_or_default();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}

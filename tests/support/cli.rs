//! Runs the subcommands of the program under test.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::process::{Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, Node};
use crate::support::environment::binary;
use crate::support::scenario::TIMEOUT;

/// What a program that stops by itself said and how it ended.
pub(crate) struct Ended {
    pub(crate) status: ExitStatus,
    pub(crate) output: String,
}

/// Runs a command that should end by itself; kills it and fails the test if it does not.
pub(crate) fn run_to_end(mut command: Command) -> Ended {
    let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
    let output = || -> File { file.reopen().expect("a temporary file") };
    // Both ends append to one file, so that the order of the lines is kept.
    let log = OpenOptions::new().append(true).open(file.path()).expect("a temporary file");
    let mut process =
        command.stdout(log.try_clone().expect("a handle")).stderr(log).spawn().expect("the program starts");
    let deadline = Instant::now() + TIMEOUT;
    let status = loop {
        if let Some(status) = process.try_wait().expect("a child process") {
            break status;
        }
        if Instant::now() > deadline {
            process.kill().expect("kill -9");
            process.wait().expect("a dead process");
            let said = std::io::read_to_string(output()).unwrap_or_default();
            panic!("{command:?} should have ended by itself; it said:\n{said}");
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    let output = std::io::read_to_string(&mut file).expect("output in UTF-8");
    Ended { status, output }
}

pub(crate) fn sinew(words: &[&str]) -> Ended {
    let mut command = Command::new(binary());
    command.args(words);
    run_to_end(command)
}

/// How to restore the data of a member.
pub(crate) fn restore_words<'a>(file: &'a str, node: &'a Node) -> Vec<&'a str> {
    let own = [
        "--name",
        "--data-dir",
        "--initial-cluster",
        "--initial-advertise-peer-urls",
        "--partitions",
        "--partition-rule",
    ];
    let flags = node.flags.chunks(2).filter(|pair| own.contains(&pair[0].as_str()));
    ["snapshot", "restore", file].into_iter().chain(flags.flatten().map(String::as_str)).collect()
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub(crate) fn done(words: &[&str]) -> String {
    let ended = sinew(words);
    assert_eq!(ended.status.code(), Some(0), "{words:?}: {}", ended.output);
    ended.output
}

/// Runs a command that must fail with a message that contains `part`.
#[track_caller]
pub(crate) fn refused(words: &[&str], part: &str) {
    let ended = sinew(words);
    assert!(ended.status.code() == Some(1) && ended.output.contains(part), "{words:?}: {part}: {}", ended.output);
}

pub(crate) fn done_at(cluster: &Cluster, words: &[&str]) -> String {
    done(&[words, &["--endpoints", &cluster.nodes[0].endpoint()]].concat())
}

/// Runs a verb at one endpoint.
pub(crate) fn ctl(endpoint: &str, user: &str, words: &[&str]) -> Ended {
    let mut command = Command::new(binary());
    command.args(words).args(["--endpoints", endpoint]).env("ETCDCTL_USER", user);
    run_to_end(command)
}

pub(crate) fn says(ended: Ended, succeeds: bool, part: &str) {
    assert!(ended.status.success() == succeeds && ended.output.contains(part), "{part}: {}", ended.output);
}

/// Runs a client verb against `endpoints` with `input` on its standard input.
pub(crate) fn verb(endpoints: &str, words: &[&str], input: &str) -> Output {
    let mut command = Command::new(binary());
    command.args(words).env("ETCDCTL_ENDPOINTS", endpoints);
    let mut process = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let mut stdin = process.stdin.take().expect("a pipe");
    // A verb that does not read its input may be gone already.
    let _ = stdin.write_all(input.as_bytes());
    drop(stdin);
    process.wait_with_output().expect("the program ends")
}

/// The verb must succeed; returns what it printed.
pub(crate) fn prints(endpoints: &str, words: &[&str], input: &str) -> String {
    let output = verb(endpoints, words, input);
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(0), "{words:?} printed\n{out}\n{err}");
    out.into_owned()
}

/// Runs a command without blocking the test's other tasks, checks its exit code, and returns its output.
pub(crate) async fn exits(code: i32, line: &str) -> String {
    let owned = line.to_owned();
    let ended = tokio::task::spawn_blocking(move || sinew(&owned.split(' ').collect::<Vec<_>>())).await;
    let ended = ended.expect("the command ends");
    assert_eq!(ended.status.code(), Some(code), "{line}: {}", ended.output);
    ended.output
}

/// Like [`exits`], and checks that the output contains `expected`.
pub(crate) async fn check(code: i32, line: &str, expected: &str) {
    let output = exits(code, line).await;
    assert!(output.contains(expected), "{line}: no {expected:?} in: {output}");
}

/// Runs a verb with this text as its input.
pub(crate) fn typed(cluster: &Cluster, verb: &str, words: &[&str], text: &str) -> Ended {
    let mut command = std::process::Command::new(binary());
    command.arg(verb).args(words).arg(format!("--endpoints={}", cluster.endpoints().join(",")));
    let input = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(input.path(), text).expect("a temporary file");
    let done = command.stdin(input.reopen().expect("a temporary file")).output().expect("the program runs");
    let output = [done.stdout, done.stderr].concat();
    Ended { status: done.status, output: String::from_utf8_lossy(&output).into_owned() }
}

/// The result of a client command.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

//! Shorthands for the most frequent uses of [`Cli`].

use crate::support::background::Ended;
use crate::support::cli::Cli;
use crate::support::cluster::{Cluster, Node};
use crate::support::files::file;
use crate::support::scenario::eventually;

pub(crate) fn sinew(words: &[&str]) -> Ended {
    Cli::new(words).run()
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
        "--replication-factor",
    ];
    let flags = node.flags.chunks(2).filter(|pair| own.contains(&pair[0].as_str()));
    ["snapshot", "restore", file].into_iter().chain(flags.flatten().map(String::as_str)).collect()
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub(crate) fn done(words: &[&str]) -> String {
    Cli::new(words).succeeds()
}

/// Runs a command that must fail with a message that contains `part`.
#[track_caller]
pub(crate) fn refused(words: &[&str], part: &str) {
    Cli::new(words).fails(1, part);
}

pub(crate) fn done_at(cluster: &Cluster, words: &[&str]) -> String {
    done(&[words, &["--endpoints", &cluster.nodes[0].endpoint()]].concat())
}

/// Runs a verb at one endpoint.
pub(crate) fn ctl(endpoint: &str, user: &str, words: &[&str]) -> Ended {
    Cli::new(words).args(["--endpoints", endpoint]).env("ETCDCTL_USER", user).run()
}

pub(crate) fn says(ended: Ended, succeeds: bool, part: &str) {
    assert!(ended.status.success() == succeeds && ended.output.contains(part), "{part}: {}", ended.output);
}

/// The verb must succeed; returns what it printed.
pub(crate) fn prints(endpoints: &str, words: &[&str], input: &str) -> String {
    let ran = Cli::new(words).env("ETCDCTL_ENDPOINTS", endpoints).input(input).run_split();
    assert_eq!(ran.code, Some(0), "{words:?}: {ran:?}");
    ran.out
}

/// Runs a command without blocking the test's other tasks, checks its exit code, and returns its output.
pub(crate) async fn exits(code: i32, line: &str) -> String {
    let ended = Cli::new(line.split(' ')).spawn().ended().await;
    assert_eq!(ended.status.code(), Some(code), "{line}: {}", ended.output);
    ended.output
}

/// Like [`exits`], and checks that the output contains `expected`.
pub(crate) async fn check(code: i32, line: &str, expected: &str) {
    let output = exits(code, line).await;
    assert!(output.contains(expected), "{line}: no {expected:?} in: {output}");
}

/// Runs commands, separated by semicolons, on a cluster.
pub(crate) async fn apply(cluster: &Cluster, lines: &str) {
    for line in lines.split("; ") {
        exits(0, &format!("{line} --endpoints={}", cluster.endpoints().join(","))).await;
    }
}

/// Waits until the full report of `sinew status` contains `expected`.
pub(crate) async fn status_shows(cluster: &Cluster, expected: &str) {
    eventually(expected, || async {
        let output = Cli::new(["status"]).endpoints(&cluster.endpoints()).spawn().ended().await.output;
        output.contains(expected).ok_or(output)
    })
    .await;
}

/// Runs a verb with this text as its input.
pub(crate) fn typed(cluster: &Cluster, verb: &str, words: &[&str], text: &str) -> Ended {
    let input = file(text);
    Cli::new([verb]).args(words).endpoints(&cluster.endpoints()).stdin(input.reopen().expect("a file")).run()
}

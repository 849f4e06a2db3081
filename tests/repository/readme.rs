//! Runs the example commands of the README, the first steps and the operator pages exactly as they are written.

use std::os::unix::fs::symlink;
use std::path::Path;

use crate::support::archive::{TestArchive, stop};
use crate::support::background::Ran;
use crate::support::cli::Cli;
use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::environment::binary;
use crate::support::ports::{free_port, free_ports, unused_url};
use crate::support::scenario::{SCENARIO_TIMEOUT, run};

/// The line that puts `sinew` where the others look for it.
const INSTALL: &str = "cargo install --path crates/sinew";
/// The first command, and the same without the build.
const RUN: &str = "cargo run -- demo";
const DEMO: &str = "sinew demo";

/// A line after a `$`, with what belongs to it, and what the page says that it prints.
struct Typed {
    words: String,
    printed: String,
}

#[test]
fn the_commands_of_the_first_pages_work_in_order() {
    run(async {
        let mut lines = typed("README.md");
        let install = lines.iter().position(|line| line.words.starts_with(INSTALL)).expect("how to install it");
        assert!(lines[0].words.starts_with(RUN), "the README does not start with {RUN}");
        let is_cargo = |line: &Typed| line.words.starts_with("cargo ");
        assert!(lines[..install].iter().all(is_cargo), "`sinew` is typed before it is installed");
        assert!(xtask::root().join("crates/sinew/Cargo.toml").exists(), "what {INSTALL} installs");
        lines.drain(..=install);
        assert!(!lines.is_empty(), "nothing is done with the demonstration");
        lines.extend(typed("docs/first-steps.md"));
        lines.extend(typed("docs/troubleshooting.md"));
        lines.extend(typed("docs/backup.md"));

        let folder = tempfile::tempdir().expect("a temporary folder");
        // What `cargo install` leaves behind: the program under its name, in a folder of the path.
        symlink(binary(), folder.path().join("sinew")).expect("a link");
        // With `exec`, the demo is the process that is killed at the end.
        let words = format!("exec {DEMO} --base-port {}", free_ports(6));
        let demo = in_shell(folder.path(), &words).isolate_temporary_files().spawn_split();
        let endpoints = demo.rest_of_line("ETCDCTL_ENDPOINTS=").await;
        for line in lines {
            let command = in_shell(folder.path(), &line.words).env("ETCDCTL_ENDPOINTS", &endpoints);
            let Ran { code, out, err } = command.timeout(SCENARIO_TIMEOUT).run_split();
            assert_eq!(code, Some(0), "{}\n{out}{err}", line.words);
            assert!(line.printed.is_empty() || out.trim_end() == line.printed.trim_end(), "{}\n{out}{err}", line.words);
        }
    });
}

/// A directory replaces the bucket, and free ports replace the default ones.
#[test]
fn the_restore_drill_finds_the_keys_of_a_lost_cluster() {
    run(async {
        let (cluster, archive) = (Cluster::start(1).await, TestArchive::in_directory());
        let backup = archive.start(&cluster, "");
        archive.reaches(put(&cluster.client(0), "app/color", "blue").await).await;
        stop(backup).await;
        drop(cluster);

        let page = std::fs::read_to_string(xtask::root().join("docs/backup.md")).expect("a page");
        let (_, section) = page.split_once("# Restore drill\n").expect("the heading");
        let drill = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh\n")).expect("the commands");
        let address = format!("127.0.0.1:{}", free_port());
        let drill = drill.replace("s3://backups/orders", &archive.url).replace("127.0.0.1:2379", &address);
        assert!(drill.contains(&address) && !drill.contains("s3://"), "the drill uses other addresses:\n{drill}");

        let folder = tempfile::tempdir().expect("a temporary folder");
        symlink(binary(), folder.path().join("sinew")).expect("a link");
        // The trap stops the drill's server if a command fails.
        let script = format!("set -e; trap 'kill %1; wait' ERR\n{drill}");
        let url = format!("http://{address}");
        let Ran { code, out, err } = in_shell(folder.path(), &script)
            .envs([("SINEW_LISTEN_CLIENT_URLS", &url), ("SINEW_ADVERTISE_CLIENT_URLS", &url)])
            .env("SINEW_LISTEN_PEER_URLS", unused_url())
            .envs([("SINEW_DIAL_TIMEOUT", "30s"), ("SINEW_COMMAND_TIMEOUT", "30s")])
            .timeout(SCENARIO_TIMEOUT)
            .run_split();
        assert_eq!(code, Some(0), "{drill}{out}{err}");
        assert!(out.lines().any(|line| line == "app/color"), "{drill}{out}{err}");
        assert_eq!(folder.path().read_dir().expect("the folder").count(), 1, "the drill leaves files behind");
    });
}

#[test]
fn the_manual_states_what_users_of_etcd_and_of_earlier_releases_do_not_expect() {
    for (page, statement) in [
        ("README.md", "v2 API"),
        ("docs/compatibility.md", "v2 API"),
        ("docs/compatibility.md", "may still raise the revision"),
        ("docs/compatibility.md", "`Barrier` recipe"),
        ("docs/tls.md", "sinew serve --listen-peer-urls https://10.0.0.1:2380 --initial-advertise-peer-urls https://"),
        ("CHANGELOG.md", "`sinew status` has new wording, and exits with code 1"),
    ] {
        let text = std::fs::read_to_string(xtask::root().join(page)).expect("a page");
        let unwrapped = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(unwrapped.contains(statement), "{page} does not say: {statement}");
    }
}

/// The lines after a `$` in the examples of a page; a text for standard input belongs to its command.
fn typed(page: &str) -> Vec<Typed> {
    let text = std::fs::read_to_string(xtask::root().join(page)).expect("a page");
    let examples = text.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next());
    let commands = examples.flat_map(|example| example.split("$ ").skip(1));
    let commands = commands.map(|command| {
        let end = command.find("\nEND\n").map_or_else(|| command.find('\n'), |at| Some(at + "\nEND".len()));
        let (words, printed) = command.split_at(end.unwrap_or(command.len()));
        Typed { words: words.to_owned(), printed: printed.trim_start_matches('\n').to_owned() }
    });
    commands.collect()
}

fn in_shell(path: &Path, words: &str) -> Cli {
    let others = std::env::var("PATH").unwrap_or_default();
    Cli::program("bash").current_dir(path).args(["-c", words]).env("PATH", format!("{}:{others}", path.display()))
}

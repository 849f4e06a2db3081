//! Members and commands that use only Unix sockets. All of them run in one temporary directory, which holds the files.

use std::fs;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use ::tls::issue::{Subject, write};
use rustix::process::Signal;

use crate::support::background::{Background, Ended};
use crate::support::certificates::Certificates;
use crate::support::cli::Cli;
use crate::support::environment::binary;
use crate::support::http::{HEALTH, PUT, exchange};
use crate::support::scenario::{eventually, run};

/// A working directory.
struct Directory(tempfile::TempDir);

impl Directory {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The program with these arguments, in which `$DIR` is this directory, and a umask that admits the group.
    fn command(&self, args: &str) -> Cli {
        let args = args.replace("$DIR", self.0.path().to_str().expect("a path in UTF-8"));
        Cli::program("sh")
            .args(["-c", r#"umask 007 && exec "$0" "$@""#])
            .arg(binary())
            .args(args.split_whitespace())
            .current_dir(&self.0)
    }

    fn start(&self, name: &str, flags: &str) -> Background {
        self.command(&format!("serve --name={name} {flags}")).spawn()
    }

    /// Repeats a command until it succeeds with `expected` in its output, and returns that.
    async fn until(&self, args: &str, expected: &str) -> String {
        eventually(args, || async {
            match self.command(&format!("--dial-timeout=200ms {args}")).run() {
                Ended { status, output } if status.success() && output.contains(expected) => Ok(output),
                Ended { output, .. } => Err(output),
            }
        })
        .await
    }

    fn fails(&self, args: &str, expected: &str) {
        let Ended { status, output } = self.command(args).run();
        assert!(!status.success() && output.contains(expected), "{args}: {output}");
    }

    fn sockets(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.0).expect("a directory").map(|entry| entry.expect("an entry"));
        let sockets = entries.filter(|entry| entry.file_type().expect("a file type").is_socket());
        let mut names: Vec<_> = sockets.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }
}

#[test]
fn socket_files_are_replaced_only_if_stale_and_removed_at_shutdown() {
    run(async {
        let directory = Directory::new();
        let flags = "--listen-client-urls=unix://localhost:0,unix://$DIR/Client --listen-peer-urls=unix://peer:0 \
                     --listen-metrics-urls=unix://$DIR/metrics,unix://missing/skipped \
                     --listen-client-http-urls=unix://json --client-threads=2";
        let all = ["Client", "json", "localhost:0", "metrics", "peer:0"];
        let member = directory.start("one", flags);
        directory.until("--endpoints=unix://localhost:0 put k kept", "OK").await;
        directory.until("--endpoints=unix:Client member list", "unix://peer:0, unix://").await;
        assert_eq!(fs::metadata(directory.path("Client")).expect("a file").permissions().mode() & 0o777, 0o770);
        let status = |socket: &str, request| {
            let stream = UnixStream::connect(directory.path(socket)).expect("a connection");
            exchange(stream, request, &["Host: localhost"]).status
        };
        assert_eq!([status("metrics", HEALTH), status("json", PUT), status("metrics", PUT)], [200, 200, 404]);

        fs::write(directory.path("file"), "data").expect("a file");
        for (path, expected) in [
            ("Client", "the socket is in use"),
            ("file", "is not a socket"),
            ("missing/socket", "directory does not exist"),
            (&"x".repeat(108), "the limit for sockets is 107"),
        ] {
            let other = "serve --name=other --listen-client-urls=unix://other --listen-peer-urls=unix://";
            directory.fails(&format!("{other}{path}"), expected);
        }
        assert_eq!(fs::read(directory.path("file")).expect("a file"), b"data");
        directory.until("--endpoints=unix://$DIR/Client get k", "kept").await;

        drop(member);
        assert_eq!(directory.sockets(), all, "a killed member leaves its files, and one that failed to start does not");
        let mut member = directory.start("one", flags);
        directory.until("--endpoints=unix://$DIR/Client get k", "kept").await;
        assert!(member.stop(Signal::TERM).await.success());
        assert_eq!(directory.sockets(), [""; 0]);
        directory.fails("--endpoints=unix://Client --dial-timeout=100ms get k", "No such file");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_cluster_grows_over_unix_sockets_with_and_without_tls() {
        run(async {
            let (directory, certificates) = (Directory::new(), Certificates::new());
            let subject = Subject { common_name: "server".to_owned(), hosts: vec!["localhost".to_owned()], days: 1 };
            let issued = certificates.authority.issue(&subject).expect("a certificate");
            write(&certificates.pair("server"), &issued.certificate, &issued.key).expect("files");
            let [client_tls, peer_tls] = ["", "peer-"].map(|prefix| certificates.flags(prefix).join(" "));
            let start = |name, client: &str, peer: &str, more: &str| {
                let timing = "--heartbeat-interval=50 --election-timeout=500 --unsafe-no-fsync";
                let urls = format!("--listen-client-urls={client} --listen-peer-urls={peer}");
                directory.start(name, &format!("{urls} {peer_tls} {timing} {more}"))
            };
            let _one = start("one", "unix://one", "unixs://localhost:1", "--partitions=4");
            directory.until("--endpoints=unix://one put k first", "OK").await;

            directory.until("--endpoints=unix://one member add two --peer-urls=unix://$DIR/two.peer", "added").await;
            directory.fails(
                "--endpoints=unix://one member add x --peer-urls=unix:$DIR/two.peer --learner",
                "already exists",
            );
            let existing =
                "--initial-cluster-state=existing --initial-cluster=one=unixs://localhost:1,two=unix://$DIR/two.peer";
            let _two = start("two", "unix://two", "unix://$DIR/two.peer", existing);
            directory.until("--endpoints=unix://two get k", "first").await;

            let three = "unixs://$DIR/localhost:3,unixs://other.example:3";
            let joining = format!("--join=unixs://localhost:1 {client_tls}");
            let _three = start("three", three, "unixs://$DIR/localhost:2", &joining);
            let [ca, certificate, key] = ["ca.crt", "client.crt", "client.key"].map(|name| certificates.file(name));
            let tls = format!("--cacert={} --cert={} --key={}", ca.display(), certificate.display(), key.display());
            directory.until(&format!("--endpoints=unixs://localhost:3 {tls} get k"), "first").await;
            // As with etcdctl, certificate flags turn TLS on for `unix://` too.
            directory.until(&format!("--endpoints=unix://localhost:3 {tls} put k second"), "OK").await;
            directory
                .fails(&format!("--endpoints=unixs://other.example:3 {tls} --dial-timeout=1s get k"), "other.example");
            directory.until("--endpoints=unix://two get k", "second").await;

            // Now each member reaches the partitions of the others through remote calls.
            directory.until("--endpoints=unix://one node set --replication-factor=1", "").await;
            for key in ["a", "b", "c", "d", "e", "f"] {
                directory.until(&format!("--endpoints=unix://two put {key} remote"), "OK").await;
            }
            let all = directory.until("--endpoints=unix://one get a z", "second").await;
            assert_eq!(all.matches("remote").count(), 6, "{all}");
        });
    }
}

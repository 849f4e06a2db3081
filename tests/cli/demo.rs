//! `sinew demo` adds, drains, kills and removes nodes on commands from its standard input. It also runs with
//! the fallbacks for systems other than Linux.

use std::path::Path;

use rustix::process::Signal;

use crate::support::background::Background;
use crate::support::cli::Cli;
use crate::support::commands::prints;
use crate::support::ports::free_ports;
use crate::support::scenario::{eventually, run};

struct Demo {
    process: Background,
    /// The length of the output that has been matched.
    matched_bytes: usize,
}

impl Demo {
    fn start(folder: &Path, base_port: u16) -> Self {
        let command = Cli::new(["demo", "--partitions=16", "--base-port", &base_port.to_string()])
            .arg("--data-dir")
            .arg(folder.join("data"));
        Self { process: command.interactive().spawn(), matched_bytes: 0 }
    }

    /// Enters a line, and waits until these texts have appeared in this order.
    async fn check(&mut self, line: &str, texts: &[&str]) {
        self.process.send(line);
        for text in texts {
            let end = eventually(text, || async {
                let output = self.process.output();
                output[self.matched_bytes..].find(text).map(|at| at + text.len()).ok_or(output)
            });
            self.matched_bytes += end.await;
        }
    }

    async fn interrupt(mut self) {
        self.process.signal(Signal::INT);
        self.process.close_input();
        self.process.succeeds().await;
    }
}

/// Only a debug build reads the variable, so this always runs the binary that was built with the test.
#[test]
#[cfg(debug_assertions)]
fn the_demo_and_client_commands_work_with_the_portable_fallbacks() {
    run(async {
        let portable =
            |line: &str| Cli::program(env!("CARGO_BIN_EXE_sinew")).args(line.split(' ')).env("PORTABLE_FALLBACKS", "1");
        let command = portable(&format!("demo --base-port={}", free_ports(6)));
        let demo = Demo { process: command.isolate_temporary_files().interactive().spawn(), matched_bytes: 0 };
        let endpoints = demo.process.rest_of_line("ETCDCTL_ENDPOINTS=").await;
        let client = |line: &str| portable(line).env("ETCDCTL_ENDPOINTS", &endpoints);

        assert_eq!(client("put greeting hello").succeeds(), "OK\n");
        assert_eq!(client("get greeting").succeeds(), "greeting\nhello\n");
        client("job submit greet --from-keys greeting").succeeds();
        let report = client("job work greet -- cat").succeeds();
        assert!(report.contains("1 task committed"), "{report}");
        let report =
            portable(&format!("bench --endpoints={endpoints} --rate=100 --duration=100ms --warmup=0s")).succeeds();
        assert!(report.contains("needs Linux"), "{report}");

        // On Linux, each member would have a timer descriptor.
        let descriptors =
            std::fs::read_dir(format!("/proc/{}/fd", demo.process.pid().as_raw_nonzero())).expect("it runs");
        let targets: Vec<_> = descriptors.flatten().filter_map(|entry| std::fs::read_link(entry.path()).ok()).collect();
        assert!(!targets.iter().any(|target| target == Path::new("anon_inode:[timerfd]")), "{targets:?}");
        demo.interrupt().await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_demo_shows_partitions_moving_and_resumes_with_its_new_nodes() {
        run(async {
            let (folder, base_port) = (tempfile::tempdir().expect("a temporary folder"), free_ports(8));
            let mut demo = Demo::start(folder.path(), base_port);
            demo.check("dance", &["A cluster of 3 is running", "unknown command \"dance\""]).await;
            prints(&format!("127.0.0.1:{base_port}"), &["put", "greeting", "hello"], "");
            demo.check("drain node7", &["error: sinew: no node has the name"]).await;
            demo.check("add", &["added node4", " to node4\n", "all moves have finished", "\nnode4 "]).await;
            demo.check("kill node2", &["node2 is dead", "moved from node2 to "]).await;
            demo.check("start node2", &["node2 is serving"]).await;
            demo.check("drain node2", &["node2 is drained"]).await;
            demo.check("remove node2", &["node2 is removed"]).await;
            let output = demo.process.output();
            assert!(!output.contains("stopping the node"), "a removal is logged as an error: {output}");
            demo.interrupt().await;

            let mut demo = Demo::start(folder.path(), base_port);
            demo.check("list", &["A cluster of 3 is running", "node1", "node3", "node4", "replication factor 3"]).await;
            assert_eq!(prints(&format!("127.0.0.1:{}", base_port + 6), &["get", "greeting"], ""), "greeting\nhello\n");
            demo.interrupt().await;
        });
    }
}

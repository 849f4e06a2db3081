//! `sinew demo` adds, drains, kills and removes nodes on commands from its standard input.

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
            demo.interrupt().await;

            let mut demo = Demo::start(folder.path(), base_port);
            demo.check("list", &["A cluster of 3 is running", "node1", "node3", "node4", "replication factor 3"]).await;
            assert_eq!(prints(&format!("127.0.0.1:{}", base_port + 6), &["get", "greeting"], ""), "greeting\nhello\n");
            demo.interrupt().await;
        });
    }
}

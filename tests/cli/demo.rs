//! `sinew demo` adds, drains, kills and removes nodes on commands from its standard input.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::cli::prints;
use crate::support::environment::binary;
use crate::support::ports::free_ports;
use crate::support::scenario::{eventually, run};

struct Demo {
    process: Child,
    output: PathBuf,
    /// The length of the output that has been matched.
    matched_bytes: usize,
}

impl Demo {
    fn start(folder: &Path, base_port: u16) -> Self {
        let output = folder.join("output");
        let log = std::fs::File::create(&output).expect("a file");
        let mut command = Command::new(binary());
        command.args(["demo", "--partitions=16", "--base-port", &base_port.to_string()]);
        command.arg("--data-dir").arg(folder.join("data"));
        command.stdin(Stdio::piped()).stdout(log.try_clone().expect("a handle")).stderr(log);
        Self { process: command.spawn().expect("the program starts"), output, matched_bytes: 0 }
    }

    /// Enters a line, and waits until these texts have appeared in this order.
    async fn check(&mut self, line: &str, texts: &[&str]) {
        writeln!(self.process.stdin.as_mut().expect("a pipe"), "{line}").expect("the demo reads its input");
        for text in texts {
            let end = eventually(text, || async {
                let output = std::fs::read_to_string(&self.output).expect("the output");
                output[self.matched_bytes..].find(text).map(|at| at + text.len()).ok_or(output)
            });
            self.matched_bytes += end.await;
        }
    }

    fn interrupt(mut self) {
        kill_process(Pid::from_child(&self.process), Signal::INT).expect("Ctrl-C");
        assert!(self.process.wait().expect("the demo ends").success());
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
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
        demo.interrupt();

        let mut demo = Demo::start(folder.path(), base_port);
        demo.check("list", &["A cluster of 3 is running", "node1", "node3", "node4", "replication factor 3"]).await;
        assert_eq!(prints(&format!("127.0.0.1:{}", base_port + 6), &["get", "greeting"], ""), "greeting\nhello\n");
        demo.interrupt();
    });
}

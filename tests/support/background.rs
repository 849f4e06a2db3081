//! Long-running commands, whose output a test can wait for.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::support::cli::Ended;
use crate::support::scenario::eventually;

/// A command that is killed when the test ends.
pub(crate) struct Background {
    process: Child,
    log: PathBuf,
}

impl Background {
    pub(crate) fn start(command: Command, log: PathBuf) -> Self {
        Self::spawn(command, Stdio::null(), log)
    }

    /// Starts a command that reads the lines given to [`Self::send`].
    pub(crate) fn start_interactive(command: Command, log: PathBuf) -> Self {
        Self::spawn(command, Stdio::piped(), log)
    }

    fn spawn(mut command: Command, input: Stdio, log: PathBuf) -> Self {
        let file = File::create(&log).expect("a log");
        command.stdin(input).stdout(file.try_clone().expect("a handle")).stderr(file);
        Self { process: command.spawn().expect("the program starts"), log }
    }

    pub(crate) fn send(&self, line: &str) {
        writeln!(self.process.stdin.as_ref().expect("an interactive command"), "{line}").expect("it reads its input");
    }

    pub(crate) fn output(&self) -> String {
        std::fs::read_to_string(&self.log).expect("the log")
    }

    pub(crate) async fn prints(&self, expected: &str) {
        self.prints_after(0, expected).await;
    }

    /// Waits for `expected` after the first `offset` bytes of the output.
    pub(crate) async fn prints_after(&self, offset: usize, expected: &str) {
        eventually(expected, || async {
            let log = self.output();
            if log[offset..].contains(expected) { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Waits until the command has exited with code 0.
    pub(crate) async fn succeeds(self) {
        let Ended { status, output } = self.ended().await;
        assert!(status.success(), "{status}: {output}");
    }

    /// Waits until the command has exited.
    pub(crate) async fn ended(mut self) -> Ended {
        let process = RefCell::new(&mut self.process);
        let status = eventually("the command exits", || async {
            process.borrow_mut().try_wait().expect("a child process").ok_or_else(|| "it still runs".to_owned())
        })
        .await;
        Ended { status, output: self.output() }
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.process.kill().expect("killed");
        self.process.wait().expect("a child process");
    }
}

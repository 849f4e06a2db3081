//! A child process that `Cli` has started: its input, output, signals and exit.
//!
//! Output is written to files, so a process never blocks on a full pipe. A wait that times out fails the test.

use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::scenario::eventually;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The result of a command, with both output streams in the order in which it wrote them.
pub(crate) struct Ended {
    pub(crate) status: ExitStatus,
    pub(crate) output: String,
}

/// The result of a command whose output streams were split.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// The settings of a `Cli`, whose methods describe them.
pub(super) struct Options {
    pub(super) stdin: Stdio,
    pub(super) input: Option<String>,
    pub(super) log: Option<PathBuf>,
    pub(super) temporary: Option<TempDir>,
    pub(super) timeout: Duration,
    pub(super) is_split: bool,
}

/// A process that is killed when this is dropped.
#[must_use]
pub(crate) struct Background {
    process: Child,
    command_line: String,
    timeout: Duration,
    log: PathBuf,
    /// The same as `log`, unless the streams are split.
    stdout: PathBuf,
    lines_read: usize,
    temporary: Option<TempDir>,
    _outputs: TempDir,
}

impl Background {
    pub(super) fn start(mut command: Command, options: Options) -> Self {
        let Options { stdin, input, log, temporary, timeout, is_split } = options;
        let outputs = tempfile::tempdir().expect("a temporary directory");
        let log = log.unwrap_or_else(|| outputs.path().join("log"));
        let stdout = if is_split { outputs.path().join("stdout") } else { log.clone() };
        let append = |path: &Path| OpenOptions::new().create(true).append(true).open(path).expect("an output file");
        let command_line = format!("{command:?}");
        let process = command.stdin(stdin).stdout(append(&stdout)).stderr(append(&log)).spawn();
        let mut process = process.unwrap_or_else(|error| panic!("{command_line} does not start: {error}"));
        if let Some(input) = input
            && let Err(error) = process.stdin.take().expect("a pipe").write_all(input.as_bytes())
        {
            // A command may exit without reading its input.
            assert_eq!(error.kind(), ErrorKind::BrokenPipe, "{command_line}");
        }
        Self { process, command_line, timeout, log, stdout, lines_read: 0, temporary, _outputs: outputs }
    }

    pub(crate) fn send(&self, line: &str) {
        self.write(&format!("{line}\n"));
    }

    pub(crate) fn write(&self, text: &str) {
        let mut input = self.process.stdin.as_ref().expect("an interactive command");
        input.write_all(text.as_bytes()).expect("the command reads its input");
    }

    pub(crate) fn close_input(&mut self) {
        self.process.stdin = None;
    }

    /// The output so far. If the streams are split, only standard error.
    pub(crate) fn output(&self) -> String {
        read_partial(&self.log)
    }

    /// Standard output so far. Unless the streams are split, it includes standard error.
    pub(crate) fn stdout(&self) -> String {
        read_partial(&self.stdout)
    }

    /// Waits for `expected` in [`Self::output`].
    pub(crate) async fn prints(&self, expected: &str) {
        self.prints_after(0, expected).await;
    }

    /// Waits for `expected` after the first `offset` bytes of the output.
    pub(crate) async fn prints_after(&self, offset: usize, expected: &str) {
        wait_for(&self.log, expected, |text| text[offset..].find(expected)).await;
    }

    pub(crate) async fn prints_times(&self, count: usize, expected: &str) {
        wait_for(&self.log, expected, |text| (text.matches(expected).count() >= count).then_some(())).await;
    }

    /// Waits for a line of standard output that contains `marker`, and returns the text after the marker.
    pub(crate) async fn rest_of_line(&self, marker: &str) -> String {
        let find = |text: &str| complete_lines(text).find_map(|line| Some(line.split_once(marker)?.1.to_owned()));
        wait_for(&self.stdout, marker, find).await
    }

    /// Waits for `count` lines of standard output after those that earlier calls returned.
    pub(crate) async fn next_lines(&mut self, count: usize) -> Vec<String> {
        let first = self.lines_read;
        self.lines_read += count;
        wait_for(&self.stdout, "more lines", |text| {
            let lines: Vec<_> = complete_lines(text).skip(first).take(count).map(str::to_owned).collect();
            (lines.len() == count).then_some(lines)
        })
        .await
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("a signal");
    }

    /// Sends a signal, and waits for the exit.
    pub(crate) async fn stop(&mut self, signal: Signal) -> ExitStatus {
        self.signal(signal);
        self.wait().await
    }

    /// kill -9, and waits until the process is gone. It may have exited already.
    pub(crate) fn kill(&mut self) {
        self.process.kill().expect("kill -9");
        self.process.wait().expect("a child process");
    }

    /// The exit status, or `None` while the process runs.
    pub(crate) fn exited(&mut self) -> Option<ExitStatus> {
        self.process.try_wait().expect("a child process")
    }

    pub(crate) async fn wait(&mut self) -> ExitStatus {
        let since = Instant::now();
        loop {
            match self.poll(since) {
                Some(status) => return status,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub(crate) async fn ended(mut self) -> Ended {
        self.wait().await;
        self.block()
    }

    pub(crate) async fn ended_split(mut self) -> Ran {
        self.wait().await;
        self.block_split()
    }

    /// Waits until the command has exited with code 0, and checks that it has removed its isolated temporary files.
    pub(crate) async fn succeeds(mut self) {
        let status = self.wait().await;
        assert!(status.success(), "{}: {status}: {}", self.command_line, self.output());
        if let Some(directory) = &self.temporary {
            let left: Vec<_> = fs::read_dir(directory).expect("a directory").collect();
            assert!(left.is_empty(), "{} left temporary files behind: {left:?}", self.command_line);
        }
    }

    /// Waits until the command [prints](Self::prints) `expected` and [succeeds](Self::succeeds).
    pub(crate) async fn finishes(self, expected: &str) {
        self.prints(expected).await;
        self.succeeds().await;
    }

    /// Blocks the thread until the process has exited.
    pub(super) fn block(&mut self) -> Ended {
        let since = Instant::now();
        loop {
            match self.poll(since) {
                Some(status) => {
                    return Ended { status, output: fs::read_to_string(&self.log).expect("output in UTF-8") };
                }
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    pub(super) fn block_split(&mut self) -> Ran {
        let Ended { status, output: err } = self.block();
        Ran { code: status.code(), out: fs::read_to_string(&self.stdout).expect("output in UTF-8"), err }
    }

    fn poll(&mut self, since: Instant) -> Option<ExitStatus> {
        let status = self.exited();
        let is_stuck = status.is_none() && since.elapsed() > self.timeout;
        assert!(!is_stuck, "{} still runs after {:?}:\n{}", self.command_line, self.timeout, self.output());
        status
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The lines of `text`, except one that is still being written.
pub(crate) fn complete_lines(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'))
}

/// Reads a file that may end in the middle of a character.
fn read_partial(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).expect("an output file")).into_owned()
}

async fn wait_for<T>(path: &Path, what: &str, find: impl Fn(&str) -> Option<T>) -> T {
    eventually(what, || async {
        let text = read_partial(path);
        find(&text).ok_or(text)
    })
    .await
}

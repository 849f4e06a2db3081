//! Builds and runs commands: those of the program under test, of an earlier release, or of a shell around them.
//!
//! Standard output and standard error are captured together and in order. The methods that end in `_split` keep them
//! apart. `run` blocks the scenario's other tasks, and `spawn().ended().await` does not.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::background::{Background, Ended, Options, Ran};
use crate::support::environment::client_binary;
use crate::support::scenario::TIMEOUT;

/// A command that has not started yet. By default its standard input is empty.
#[must_use]
pub(crate) struct Cli {
    command: Command,
    options: Options,
}

impl Cli {
    /// A subcommand of the program under test.
    pub(crate) fn new(arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        Self::program(client_binary()).args(arguments)
    }

    pub(crate) fn program(program: impl AsRef<OsStr>) -> Self {
        let options = Options {
            stdin: Stdio::null(),
            input: None,
            log: None,
            temporary: None,
            timeout: TIMEOUT,
            is_split: false,
        };
        Self { command: Command::new(program), options }
    }

    pub(crate) fn arg(self, argument: impl AsRef<OsStr>) -> Self {
        self.args([argument])
    }

    pub(crate) fn args(mut self, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        self.command.args(arguments);
        self
    }

    pub(crate) fn endpoints(self, endpoints: &[String]) -> Self {
        self.arg(format!("--endpoints={}", endpoints.join(",")))
    }

    pub(crate) fn env(self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.envs([(name, value)])
    }

    pub(crate) fn envs(mut self, variables: impl IntoIterator<Item = (impl AsRef<OsStr>, impl AsRef<OsStr>)>) -> Self {
        self.command.envs(variables);
        self
    }

    pub(crate) fn current_dir(mut self, directory: impl AsRef<Path>) -> Self {
        self.command.current_dir(directory);
        self
    }

    /// Puts `wrapper`, such as `strace -f`, in front of the command line.
    pub(crate) fn wrapped_in(self, wrapper: &[impl AsRef<OsStr>]) -> Self {
        let Some((program, arguments)) = wrapper.split_first() else { return self };
        let mut command = Command::new(program);
        command.args(arguments).arg(self.command.get_program()).args(self.command.get_args());
        command.envs(self.command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        if let Some(directory) = self.command.get_current_dir() {
            command.current_dir(directory);
        }
        Self { command, ..self }
    }

    pub(crate) fn stdin(mut self, source: impl Into<Stdio>) -> Self {
        self.options.stdin = source.into();
        self
    }

    /// Keeps standard input open for [`Background::send`].
    pub(crate) fn interactive(self) -> Self {
        self.stdin(Stdio::piped())
    }

    /// Pipes `text` to standard input, and then closes it.
    pub(crate) fn input(mut self, text: &str) -> Self {
        self.options.input = Some(text.to_owned());
        self.interactive()
    }

    /// Appends the output to a file that outlives the process.
    pub(crate) fn log_to(mut self, path: &Path) -> Self {
        self.options.log = Some(path.to_owned());
        self
    }

    /// Gives the command its own `TMPDIR`, which [`Background::succeeds`] expects to be empty.
    pub(crate) fn isolate_temporary_files(mut self) -> Self {
        let directory = self.options.temporary.insert(tempfile::tempdir().expect("a temporary directory"));
        self.command.env("TMPDIR", directory.path());
        self
    }

    /// Sets how long to wait for the exit, instead of [`TIMEOUT`].
    pub(crate) fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    pub(crate) fn as_std_mut(&mut self) -> &mut Command {
        &mut self.command
    }

    pub(crate) fn spawn(self) -> Background {
        Background::start(self.command, self.options)
    }

    pub(crate) fn spawn_split(self) -> Background {
        Background::start(self.command, Options { is_split: true, ..self.options })
    }

    pub(crate) fn run(self) -> Ended {
        self.spawn().block()
    }

    pub(crate) fn run_split(self) -> Ran {
        self.spawn_split().block_split()
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub(crate) fn succeeds(self) -> String {
        self.check(0, "")
    }

    /// Runs a command that must exit with `code` and print `message`.
    #[track_caller]
    pub(crate) fn fails(self, code: i32, message: &str) {
        self.check(code, message);
    }

    #[track_caller]
    fn check(self, code: i32, expected: &str) -> String {
        let line = format!("{:?}", self.command);
        let Ended { status, output } = self.run();
        assert_eq!(status.code(), Some(code), "{line}: {output}");
        assert!(output.contains(expected), "{line}: no {expected:?} in: {output}");
        output
    }
}

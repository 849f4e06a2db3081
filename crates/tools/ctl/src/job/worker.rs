//! A worker: a thread that runs a command for one task after another.
//!
//! Invariant: when a task must stop, its command is killed, its output is discarded, and the worker is free
//! immediately. A command receives its task on standard input; if it exits with 0, its standard output is the result.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use bytes::Bytes;
use connect::{Failure, terminal};
use jobs::task::RunId;
use jobs::{End, Task, txn};
use parking_lot::Mutex;
use rustix::io::{Errno, ioctl_fionread};
use rustix::process::{Pid, Signal};
use sinew_client::raw::fences;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::convert;
use super::process::{Pipes, Process, kill_group, read_pending};
use super::queue::duration_ms;
use super::template::{Template, safe_name, without_line_break};
use crate::guardian::sessions::Sessions;
use crate::txn::changes_of;

/// The exit code with which a command reports a permanent failure.
const PERMANENT_FAILURE: i32 = 65;
/// The exit code with which a command defers the task of a queue: `EX_TEMPFAIL` of sysexits.h.
const DEFERRAL: i32 = 75;
/// For how long, unless the command prints a duration.
const DEFERRAL_MS_DEFAULT: u64 = 10_000;
/// How much of the end of standard error is searched for the reason of a failure.
const ERROR_BYTES_MAX: usize = 64 * 1024;
/// How much of it a queue stores. The server cuts off the end of an error of more than 4 KiB.
const DETAIL_BYTES_MAX: usize = 3 * 1024;
/// How long to wait for unexpected startup output from a `--lines` command before sending its first task.
const BANNER_WAIT: Duration = Duration::from_millis(50);
/// How long output is still collected after a command has exited, if a descendant holds its pipes open. A filter such
/// as the one in `exec > >(tee log)` finishes only after the command.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// A supervisor may signal a command and its worker together. The failure of such a command waits this long, so that
/// the worker is known to be stopping.
const SIGNAL_WAIT: Duration = Duration::from_millis(200);
/// The pause before a task is released because the worker lacks a resource.
const SHORTAGE_PAUSE: Duration = Duration::from_secs(1);

/// How tasks are run.
#[derive(Debug, Clone)]
pub(super) struct RunOptions {
    /// The program and its arguments.
    pub(super) command: Template,
    /// The result is the new value of the target.
    pub(super) updates: bool,
    /// The command keeps running and receives one task per line.
    pub(super) by_line: bool,
    pub(super) result_bytes_max: usize,
    /// The fences of the worker, which its commands inherit.
    pub(super) fences: Vec<Vec<u8>>,
}

impl RunOptions {
    fn has_program_per_task(&self) -> bool {
        self.command.arguments()[0].as_encoded_bytes().contains(&b'{')
    }

    /// Checks that the command can run, because otherwise every task would fail.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if let Some(name) = self.command.placeholder().filter(|_| self.by_line) {
            return Err(Failure::Usage(format!(
                "with --lines one process runs many tasks, so the command cannot contain {name}"
            )));
        }
        let name = Path::new(&self.command.arguments()[0]);
        if self.has_program_per_task() {
            return Ok(());
        }
        let is_program = |path: &Path| path.metadata().is_ok_and(|found| found.is_file() && found.mode() & 0o111 != 0);
        let folders = std::env::var_os("PATH").unwrap_or_default();
        let is_there = match name.components().count() {
            1 if !name.as_os_str().as_encoded_bytes().contains(&b'/') => {
                std::env::split_paths(&folders).any(|folder| is_program(&folder.join(name)))
            }
            _ => is_program(name),
        };
        match is_there {
            true => Ok(()),
            false => {
                Err(Failure::Usage(format!("cannot run {}: no such program; no task was claimed", program_name(self))))
            }
        }
    }
}

/// One task for a worker.
pub(super) struct Assignment {
    pub(super) id: RunId,
    /// The same in every run.
    pub(super) name: String,
    /// The key whose create revision is the token while the run holds the task.
    pub(super) fence: Bytes,
    /// The attempts that the task has used up.
    pub(super) tries: u32,
    pub(super) is_of_queue: bool,
    pub(super) task: Task,
    /// The value of the target, with its revision.
    pub(super) target: Option<(Bytes, base::Revision)>,
    pub(super) stop: Arc<Stop>,
}

/// Why the worker cannot run any task. It is set before the report of the run that has shown it.
#[derive(Debug, Clone, Default)]
pub(super) struct WorkerFault(Arc<OnceLock<String>>);

impl WorkerFault {
    pub(super) fn reason(&self) -> Option<String> {
        self.0.get().map(|reason| format!("{reason}; the task was left to other workers"))
    }
}

/// Why a run has no end of its own.
enum Trouble {
    /// The command has started, or the task is the cause.
    Task(String),
    /// The worker could not start it: what it tried, and the error.
    Worker(String, io::Error),
}

impl From<String> for Trouble {
    fn from(reason: String) -> Self {
        Self::Task(reason)
    }
}

impl Trouble {
    fn into_end(self, fault: &WorkerFault) -> End {
        match self {
            Self::Task(reason) => return End::Failed(reason, false),
            Self::Worker(action, error) if is_shortage(&error) => {
                // A closed standard error must not end the other tasks.
                let _ = writeln!(terminal::stderr(), "{action}: {error}; the task is left to other workers");
                std::thread::sleep(SHORTAGE_PAUSE);
            }
            Self::Worker(action, error) => drop(fault.0.get_or_init(|| format!("{action}: {error}"))),
        }
        End::Released
    }
}

/// Whether the machine lacks a resource, which may pass.
fn is_shortage(error: &io::Error) -> bool {
    let shortages = [Errno::AGAIN, Errno::NOMEM, Errno::MFILE, Errno::NFILE, Errno::NOSPC, Errno::TXTBSY];
    Errno::from_io_error(error).is_some_and(|errno| shortages.contains(&errno))
}

/// Stops a command from another thread.
#[derive(Debug, Default)]
pub(super) struct Stop {
    state: Mutex<Stopping>,
    requested: Notify,
}

#[derive(Debug, Default)]
struct Stopping {
    running: Option<Pid>,
    reason: Option<End>,
}

impl Stop {
    /// Kills the command. `end` is reported instead of its own outcome.
    pub(super) fn now(&self, end: End) {
        let mut stopping = self.state.lock();
        stopping.reason.get_or_insert(end);
        if let Some(group) = stopping.running {
            // The worker thread may not get to it if the program is about to exit.
            kill_group(group);
        }
        self.requested.notify_one();
    }

    /// Runs `work` for this process. Returns `None` if the run is stopped first; the caller then kills the process.
    async fn guard<T>(&self, process: Pid, work: impl Future<Output = T>) -> Option<T> {
        self.state.lock().running = Some(process);
        let result = tokio::select! {
            biased;
            () = self.requested.notified() => None,
            result = work => Some(result),
        };
        // The ID may soon belong to another process.
        let mut stopping = self.state.lock();
        stopping.running = None;
        result.filter(|_| stopping.reason.is_none())
    }

    fn reason(&self) -> Option<End> {
        self.state.lock().reason.clone()
    }
}

/// Starts `count` worker threads, which call `report` after each run. They exit when the sender is dropped.
pub(super) fn start(
    options: &RunOptions,
    count: u64,
    fault: &WorkerFault,
    report: impl Fn(RunId, End) + Clone + Send + 'static,
) -> Result<mpsc::Sender<Assignment>, Failure> {
    let (sender, tasks) = mpsc::channel();
    let tasks = Arc::new(Mutex::new(tasks));
    let sessions = Sessions::start().map_err(|error| Failure::Request(format!("cannot start a guardian: {error}")))?;
    let sessions = Arc::new(sessions);
    for number in 0..count {
        let (options, tasks, report) = (options.clone(), Arc::clone(&tasks), report.clone());
        let sessions = Arc::clone(&sessions);
        let runtime = Handle::current();
        let fault = fault.clone();
        let run = move || work(&options, &tasks, &sessions, &runtime, &fault, report);
        let started = std::thread::Builder::new().name(format!("worker-{number}")).spawn(run);
        started.map_err(|error| Failure::Request(format!("cannot start a worker: {error}")))?;
    }
    Ok(sender)
}

/// Runs tasks until the channel is closed, and calls `report` after each.
fn work(
    options: &RunOptions,
    tasks: &Mutex<mpsc::Receiver<Assignment>>,
    sessions: &Sessions,
    runtime: &Handle,
    fault: &WorkerFault,
    report: impl Fn(RunId, End),
) {
    let mut coprocess = None;
    loop {
        let next = tasks.lock().recv();
        let Ok(task) = next else { break };
        let end = match options.by_line {
            _ if options.updates && matches!(task.target, Some((_, base::Revision(0)))) => {
                Ok(End::Failed("its target does not exist, so it cannot be updated".to_owned(), true))
            }
            _ if options.updates && task.target.is_none() => {
                Ok(End::Failed("it has no target, so there is nothing to update".to_owned(), true))
            }
            true => runtime.block_on(execute_line(options, &task, sessions, &mut coprocess)),
            false => runtime.block_on(execute(options, &task, sessions)),
        };
        let end = end.unwrap_or_else(|trouble| trouble.into_end(fault));
        report(task.id, task.stop.reason().unwrap_or(end));
    }
}

/// The standard input of the command.
fn input(task: &Assignment) -> Bytes {
    task.target.as_ref().map_or_else(|| task.task.payload.clone(), |(value, _)| value.clone())
}

/// Runs the command once.
async fn execute(options: &RunOptions, task: &Assignment, sessions: &Sessions) -> Result<End, Trouble> {
    let mut command = match prepared(options, task) {
        Ok(command) => command,
        Err(reason) => return Ok(End::Failed(reason, true)),
    };
    let changes = tempfile_for_changes(task)?;
    command.env("SINEW_CHANGES", &changes.0).stderr(Stdio::piped());
    let guarded = sessions.begin_run();
    guarded.announce_at_start(&mut command);
    let (mut process, pipes) = spawn(options, command)?;
    let captured = task
        .stop
        .guard(process.id, capture(&mut process, pipes, &input(task), options.result_bytes_max, DRAIN_TIMEOUT))
        .await;
    if !matches!(captured, Some(Ok(Captured::Exited { .. }))) {
        process.kill();
    }
    match captured.transpose().map_err(|error| format!("cannot read the output of the command: {error}"))? {
        None => Ok(End::Released),
        Some(Captured::TooLarge) => Ok(too_large(options)),
        Some(Captured::Exited { status, output, .. }) if status.success() => {
            let file = open_changes(&changes.0, &task.stop).await.map_err(Failure::from);
            let changes =
                file.and_then(changes_of).map_err(|failure| failure.text().unwrap_or("cannot be read").to_owned());
            let changes = changes.and_then(convert::changes).map_err(|error| format!("$SINEW_CHANGES: {error}"))?;
            Ok(done(options, task, output, changes))
        }
        Some(Captured::Exited { status, output, .. }) if task.is_of_queue && status.code() == Some(DEFERRAL) => {
            let text = String::from_utf8_lossy(&output);
            let delay_ms = if text.trim().is_empty() { Ok(DEFERRAL_MS_DEFAULT) } else { duration_ms(text.trim()) };
            let advice = "print a delay such as 30s, or nothing";
            Ok(End::Deferred(delay_ms.map_err(|error| format!("exit code {DEFERRAL}: {advice} ({error})"))?))
        }
        Some(Captured::Exited { status, errors, .. }) => {
            wait_if_signalled(status).await;
            let mut error = describe_exit(status, &errors);
            if task.is_of_queue {
                append_details(&mut error, &errors);
            }
            Ok(End::Failed(error, status.code() == Some(PERMANENT_FAILURE)))
        }
    }
}

/// The command has succeeded, so a shortage of the worker must not fail its task.
async fn open_changes(path: &Path, stop: &Stop) -> io::Result<std::fs::File> {
    loop {
        match std::fs::File::open(path) {
            Err(error) if is_shortage(&error) && stop.reason().is_none() => tokio::time::sleep(SHORTAGE_PAUSE).await,
            opened => return opened,
        }
    }
}

/// See [`SIGNAL_WAIT`]. A shell reports the signal of its child as an exit code.
async fn wait_if_signalled(status: ExitStatus) {
    let signal = status.signal().or(status.code().map(|code| code - 128));
    if [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT].iter().any(|stop| signal == Some(stop.as_raw())) {
        tokio::time::sleep(SIGNAL_WAIT).await;
    }
}

/// What a command produced.
enum Captured {
    Exited { status: ExitStatus, output: Vec<u8>, errors: Vec<u8> },
    TooLarge,
}

/// Feeds a command and collects its output. Descendants that keep the pipes open delay this by `drain_timeout`.
async fn capture(
    process: &mut Process,
    pipes: Pipes,
    task: &[u8],
    bytes_max: usize,
    drain_timeout: Duration,
) -> io::Result<Captured> {
    let Pipes { mut input, output: mut stdout, errors } = pipes;
    let mut stderr = errors.expect("standard error is piped");
    let mut feed = std::pin::pin!(async move {
        // A command need not read its task.
        let _ = input.write_all(task).await;
    });
    let (mut output, mut errors, mut chunk) = (Vec::new(), Vec::new(), [0; 4096]);
    let (mut stdin_open, mut stdout_open, mut stderr_open) = (true, true, true);
    // One stream for the whole run, because a chunk can end within a character.
    let mut forwarded = terminal::stderr();
    let mut exited: Option<ExitStatus> = None;
    let mut drained = std::pin::pin!(tokio::time::sleep(drain_timeout));
    let status = loop {
        if let Some(status) = exited.filter(|_| !stdout_open && !stderr_open) {
            break status;
        }
        tokio::select! {
            status = process.exited(), if exited.is_none() => {
                exited = Some(status?);
                drained.set(tokio::time::sleep(drain_timeout));
            }
            () = &mut drained, if exited.is_some() => (stdout_open, stderr_open) = (false, false),
            () = &mut feed, if stdin_open => stdin_open = false,
            count = stdout.read_buf(&mut output), if stdout_open => stdout_open = count? > 0,
            count = stderr.read(&mut chunk), if stderr_open => {
                let count = count?;
                stderr_open = count > 0;
                forward_errors(&chunk[..count], &mut forwarded, &mut errors);
            }
        }
        if output.len() > bytes_max {
            return Ok(Captured::TooLarge);
        }
    };
    output.extend(read_pending(&stdout)?);
    forward_errors(&read_pending(&stderr)?, &mut forwarded, &mut errors);
    Ok(if output.len() > bytes_max { Captured::TooLarge } else { Captured::Exited { status, output, errors } })
}

fn too_large(options: &RunOptions) -> End {
    let most = options.result_bytes_max;
    End::Failed(format!("the result has more than {most} bytes; store it elsewhere and return a reference"), true)
}

/// Builds the outcome of a successful run: its result and its changes.
fn done(options: &RunOptions, task: &Assignment, mut output: Vec<u8>, mut changes: jobs::Changes) -> End {
    if let (true, Some(name), Some((value, revision))) = (options.updates, &task.task.target, &task.target) {
        // Tools such as `echo` and `jq` add a newline that the value did not have.
        if output.ends_with(b"\n") && !value.ends_with(b"\n") {
            output.pop();
        }
        let key = Bytes::from(name.clone());
        changes.conditions.push(txn::is_changed_at(key.clone(), *revision));
        let value = std::mem::take(&mut output).into();
        changes.ops.push(mvcc::Op::Put(mvcc::Put { key, value, ignore_lease: true, ..mvcc::Put::default() }));
    }
    match changes.check() {
        Ok(()) => End::Done(output.into(), changes),
        Err(error) => End::Failed(error, true),
    }
}

/// The temporary file for a task's changes. It is removed on drop.
struct ChangesFile(std::path::PathBuf);

impl Drop for ChangesFile {
    fn drop(&mut self) {
        // A leftover temporary file is harmless.
        let _ = std::fs::remove_file(&self.0);
    }
}

fn tempfile_for_changes(task: &Assignment) -> Result<ChangesFile, Trouble> {
    let name = format!("sinew-changes-{}-{:08x}-{}", std::process::id(), task.id.0, task.id.1);
    let path = std::env::temp_dir().join(name);
    let made = connect::private_files::options().create_new(true).open(&path);
    made.map(|_| ChangesFile(path.clone()))
        .map_err(|error| Trouble::Worker(format!("cannot create {}", path.display()), error))
}

/// Forwards a command's standard error, and retains its tail.
fn forward_errors(bytes: &[u8], forwarded: &mut terminal::Stream, kept: &mut Vec<u8>) {
    // If our standard error is closed, the reason is still reported to the cluster.
    let _ = forwarded.write_all(bytes);
    kept.extend_from_slice(bytes);
    if kept.len() > 2 * ERROR_BYTES_MAX {
        kept.drain(..kept.len() - ERROR_BYTES_MAX);
    }
}

/// The exit code or signal, and the last line of the command's standard error.
fn describe_exit(status: ExitStatus, stderr: &[u8]) -> String {
    let end = match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("ended by signal {signal}"),
        (None, None) => status.to_string(),
    };
    let text = String::from_utf8_lossy(stderr);
    match text.lines().rev().find(|line| !line.trim().is_empty()) {
        Some(line) => format!("{end}: {}", line.trim()),
        None => end,
    }
}

/// Appends the end of standard error, which takes the place of a traceback. A single line is in the error already.
fn append_details(error: &mut String, stderr: &[u8]) {
    let text = String::from_utf8_lossy(stderr);
    let text = text.trim();
    if text.contains('\n') {
        let start = text.floor_char_boundary(text.len().saturating_sub(DETAIL_BYTES_MAX));
        error.push('\n');
        error.push_str(&text[start..]);
    }
}

fn program_name(options: &RunOptions) -> String {
    options.command.arguments()[0].to_string_lossy().into_owned()
}

fn command_of(arguments: &[OsString]) -> Command {
    let mut command = Command::new(&arguments[0]);
    command.args(&arguments[1..]);
    command
}

fn spawn(options: &RunOptions, command: Command) -> Result<(Process, Pipes), Trouble> {
    Process::spawn(command).map_err(|error| {
        let action = format!("cannot run {}", program_name(options));
        let is_of_task = matches!(error.kind(), io::ErrorKind::ArgumentListTooLong | io::ErrorKind::InvalidInput);
        if is_of_task || options.has_program_per_task() && !is_shortage(&error) {
            Trouble::Task(format!("{action}: {error}"))
        } else {
            Trouble::Worker(action, error)
        }
    })
}

/// The command for a task, or why the task cannot run.
fn prepared(options: &RunOptions, assignment: &Assignment) -> Result<Command, String> {
    let Assignment { id: (_, token), name, fence, tries, task, .. } = assignment;
    let name = safe_name(name);
    let fences = fences::nested(&options.fences, fence, token.0);
    let mut command = command_of(&options.command.expand(&name, task)?);
    command
        .env("SINEW_TASK", name)
        .env("SINEW_TOKEN", token.to_string())
        .env("SINEW_TRY", (tries + 1).to_string())
        .env(fences::VARIABLE, OsString::from_vec(fences));
    match &task.target {
        Some(target) => command.env("SINEW_TARGET", target),
        // This worker may itself be the command of a task that has one.
        None => command.env_remove("SINEW_TARGET"),
    };
    Ok(command)
}

/// A long-running command that receives one task per line.
struct Coprocess {
    process: Process,
    input: pipe::Sender,
    output: BufReader<pipe::Receiver>,
}

/// How a [`Coprocess`] responded to a line.
enum Response {
    Line(Vec<u8>),
    /// It wrote output that belongs to no task.
    Stray,
    TooLarge,
    Exited(ExitStatus),
}

impl Coprocess {
    /// Whether there is pending output that belongs to no task. The next task would mistake it for its result.
    fn has_stray_output(&self) -> bool {
        !self.output.buffer().is_empty() || ioctl_fionread(self.output.get_ref()).is_ok_and(|bytes| bytes > 0)
    }

    /// Writes a line and reads one. Both happen at once: a command may respond while it still reads.
    async fn exchange(&mut self, line: &[u8], bytes_max: usize) -> io::Result<Response> {
        if self.has_stray_output() {
            return Ok(Response::Stray);
        }
        let Self { process, input, output } = self;
        let mut response = Vec::new();
        let mut limited = output.take(bytes_max as u64 + 1);
        let read = async {
            limited.read_until(b'\n', &mut response).await?;
            if response.ends_with(b"\n") { Ok(()) } else { Err(io::Error::from(io::ErrorKind::UnexpectedEof)) }
        };
        // Why the exchange failed shows in the response and in the exit status.
        let exited = tokio::select! {
            biased;
            _ = async { tokio::try_join!(input.write_all(line), read) } => None,
            status = process.exited() => Some(status?),
        };
        if exited.is_some() {
            response.extend(read_pending(output.get_ref())?);
        }
        let is_line = response.pop_if(|last| *last == b'\n').is_some();
        Ok(match exited {
            _ if response.len() > bytes_max => Response::TooLarge,
            _ if is_line && (response.contains(&b'\n') || self.has_stray_output()) => Response::Stray,
            _ if is_line => Response::Line(response),
            Some(status) => Response::Exited(status),
            None => {
                self.process.kill();
                Response::Exited(self.process.exited().await?)
            }
        })
    }
}

/// Sends a task to the coprocess, starting it if necessary, and reads the result.
async fn execute_line(
    options: &RunOptions,
    task: &Assignment,
    sessions: &Sessions,
    coprocess: &mut Option<Coprocess>,
) -> Result<End, Trouble> {
    let mut line = task.target.as_ref().map_or(without_line_break(&task.task.payload), |(value, _)| value).to_vec();
    if line.contains(&b'\n') {
        return Ok(End::Failed("the task has several lines, but --lines requires exactly one".to_owned(), true));
    }
    line.push(b'\n');
    // The task must not be charged for a process that has exited while it was idle.
    let mut current = match coprocess.take().filter(|idle| !idle.process.has_exited()) {
        Some(coprocess) => coprocess,
        None => {
            let (process, Pipes { input, output, .. }) = spawn(options, command_of(options.command.arguments()))?;
            std::thread::sleep(BANNER_WAIT);
            Coprocess { process, input, output: BufReader::new(output) }
        }
    };
    // Between tasks, the end of its input suffices.
    let guarded = sessions.begin_run();
    guarded
        .announce(current.process.id)
        .map_err(|error| Trouble::Worker("cannot reach the guardian".to_owned(), error))?;
    let response = task.stop.guard(current.process.id, current.exchange(&line, options.result_bytes_max)).await;
    match response {
        Some(Ok(Response::Line(_))) => *coprocess = Some(current),
        // The next task gets a new process.
        _ => current.process.kill(),
    }
    match response.transpose().map_err(|error| format!("cannot read the output of the command: {error}"))? {
        None => Ok(End::Released),
        Some(Response::Line(line)) => Ok(done(options, task, line, jobs::Changes::default())),
        Some(Response::TooLarge) => Ok(too_large(options)),
        Some(Response::Stray) => {
            Err("the command wrote more than one line for a task: send all other output to standard error"
                .to_owned()
                .into())
        }
        Some(Response::Exited(status)) => {
            wait_if_signalled(status).await;
            Err(format!("the command did not respond with a line ({status})").into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_that_arrives_after_the_exit_of_the_command_is_kept() {
        let mut command = Command::new("sh");
        command.args(["-c", "exit"]).stderr(Stdio::piped());
        let (mut process, pipes) = Process::spawn(command).expect("a shell");
        process.exited().await.expect("an exit status");
        // The test holds standard output open, as a filter of the command would.
        let (mut filter, output) = pipe::pipe().expect("a pipe");
        let pipes = Pipes { output, ..pipes };
        let mut captured = std::pin::pin!(capture(&mut process, pipes, b"", 100, Duration::from_secs(60)));
        // The first poll notices the exit.
        let is_waiting = tokio::select! {
            biased;
            _ = &mut captured => false,
            () = std::future::ready(()) => true,
        };
        assert!(is_waiting, "the run ended while its output was still open");
        filter.write_all(b"late").await.expect("a write");
        drop(filter);
        assert!(matches!(captured.await, Ok(Captured::Exited { output, .. }) if output == b"late"));
    }
}

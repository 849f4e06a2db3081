//! A worker: a thread that runs a command for one task after another.
//!
//! Invariant: when a task must stop, the whole process group of its command goes, and what it said does not count. A
//! command gets its task on standard input; exit code 0 makes its standard output the result.

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use bytes::Bytes;
use jobs::{End, Place, Run, txn};
use rustix::io::ioctl_fionread;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

use super::wire;
use crate::ctl::Failure;
use crate::ctl::txn::changes_of;

/// With this exit code a command says that another run would not help.
const IN_VAIN: i32 = 65;
/// Bytes of standard error that are looked through for the reason of a failure.
const ERROR_BYTES_MAX: usize = 64 * 1024;
/// Bytes that every pipe takes without a reader.
const PIPE_BYTES_MIN: usize = 4096;
/// How long a command of `--lines` gets to show that it writes something before its first task.
const BANNER_WAIT: Duration = Duration::from_millis(50);
/// What is replaced in the words of a command.
const PLACEHOLDERS: [&str; 3] = ["{target}", "{task}", "{payload}"];

/// How tasks are run.
#[derive(Debug, Clone)]
pub(super) struct Orders {
    /// The program and its arguments; `{target}`, `{task}` and `{payload}` are replaced.
    pub(super) command: Vec<OsString>,
    /// The result is the new value of the target.
    pub(super) updates: bool,
    /// The command stays, and gets a task a line.
    pub(super) by_line: bool,
    pub(super) result_bytes_max: usize,
}

impl Orders {
    /// Whether the command can run: every task would fail otherwise.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let is_used = |name: &&str| self.command.iter().any(|word| word.to_string_lossy().contains(name));
        if let Some(name) = PLACEHOLDERS.into_iter().find(is_used).filter(|_| self.by_line) {
            return Err(Failure::Usage(format!("with --lines one command runs many tasks, so it cannot have {name}")));
        }
        let name = Path::new(&self.command[0]);
        // What stands in the task is known only then.
        if name.as_os_str().as_encoded_bytes().contains(&b'{') {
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
                Err(Failure::Usage(format!("cannot run {}: there is no such program; no task was taken", shown(self))))
            }
        }
    }
}

/// One task for a worker.
pub(super) struct Assignment {
    /// Where its job lies.
    pub(super) place: Place,
    pub(super) run: Box<Run>,
    /// The value of the target, with its revision.
    pub(super) target: Option<(Bytes, base::Revision)>,
    pub(super) stop: Arc<Stop>,
}

/// Ends a command from another thread.
#[derive(Debug, Default)]
pub(super) struct Stop(Mutex<Stopping>);

/// What workers did.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) committed: u64,
    pub(super) failed: u64,
    pub(super) lost: u64,
}

impl std::fmt::Display for Tally {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { committed, failed, lost } = self;
        write!(out, "{committed} tasks committed, {failed} runs failed, {lost} lost or refused")
    }
}

#[derive(Debug, Default)]
struct Stopping {
    running: Option<Pid>,
    reason: Option<End>,
}

impl Stop {
    fn lock(&self) -> std::sync::MutexGuard<'_, Stopping> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Kills the command. `end` is reported instead of what it says.
    pub(super) fn now(&self, end: End) {
        let mut stopping = self.lock();
        stopping.reason.get_or_insert(end);
        if let Some(group) = stopping.running {
            // It may have ended by itself.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    fn begins(&self, child: &Child) {
        let mut stopping = self.lock();
        stopping.running = Some(Pid::from_child(child));
        if stopping.reason.is_some() {
            let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
        }
    }

    /// After this nothing is killed: the number may soon belong to another process.
    fn ends(&self) {
        self.lock().running = None;
    }

    fn reason(&self) -> Option<End> {
        self.lock().reason.clone()
    }
}

/// Starts so many workers; `report` hears how each run ended. They end when the sender is gone.
pub(super) fn start(
    orders: &Orders,
    count: u64,
    report: impl Fn(u32, base::Revision, End) + Clone + Send + 'static,
) -> Result<mpsc::Sender<Assignment>, Failure> {
    let (sender, tasks) = mpsc::channel();
    let tasks = Arc::new(Mutex::new(tasks));
    for number in 0..count {
        let (orders, tasks, report) = (orders.clone(), Arc::clone(&tasks), report.clone());
        let run = move || work(&orders, &tasks, report);
        let started = std::thread::Builder::new().name(format!("worker-{number}")).spawn(run);
        started.map_err(|error| Failure::Request(format!("cannot start a worker: {error}")))?;
    }
    Ok(sender)
}

/// Takes tasks until there are no more; `report` hears how each ended.
fn work(orders: &Orders, tasks: &Mutex<mpsc::Receiver<Assignment>>, report: impl Fn(u32, base::Revision, End)) {
    let mut partner = None;
    loop {
        let next = tasks.lock().unwrap_or_else(PoisonError::into_inner).recv();
        let Ok(task) = next else { break };
        let end = match orders.by_line {
            _ if orders.updates && matches!(task.target, Some((_, base::Revision(0)))) => {
                Ok(End::Failed("its target does not exist, so it cannot be updated".to_owned(), true))
            }
            _ if orders.updates && task.target.is_none() => {
                Ok(End::Failed("it has no target, so there is nothing to update".to_owned(), true))
            }
            true => converse(orders, &task, &mut partner),
            false => execute(orders, &task),
        };
        let end = task.stop.reason().unwrap_or_else(|| end.unwrap_or_else(|reason| End::Failed(reason, false)));
        report(task.run.index, task.run.token, end);
    }
    if let Some(Partner { mut child, input, .. }) = partner {
        drop(input);
        // Its tasks are done; how it ends does not matter.
        let _ = child.wait();
    }
}

/// What the command reads.
fn input(task: &Assignment) -> Bytes {
    task.target.as_ref().map_or_else(|| task.run.task.payload.clone(), |(value, _)| value.clone())
}

/// Runs the command once.
fn execute(orders: &Orders, task: &Assignment) -> Result<End, String> {
    let changes = tempfile_for_changes(task)?;
    let mut command = prepared(orders, Some(task));
    command.env("SINEW_CHANGES", &changes.0).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| format!("cannot run {}: {error}", shown(orders)))?;
    task.stop.begins(&child);
    let (to, from, errors) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let input = input(task);
    let (output, said) = std::thread::scope(|scope| {
        scope.spawn(move || {
            // A command need not read its task.
            if let Some(mut to) = to {
                let _ = to.write_all(&input);
            }
        });
        let said = scope.spawn(move || tail(errors));
        let mut output = Vec::new();
        let limit = orders.result_bytes_max as u64 + 1;
        let read = from.map_or(Ok(0), |from| from.take(limit).read_to_end(&mut output));
        (read.map(|_| output), said.join().unwrap_or_default())
    });
    let status = finish(&mut child, &task.stop)?;
    let output = output.map_err(|error| format!("cannot read what the command says: {error}"))?;
    match status.code() {
        // It may have ended because nobody read on.
        _ if output.len() > orders.result_bytes_max => Ok(too_large(orders)),
        Some(0) => {
            let text = std::fs::read_to_string(&changes.0).map_err(|error| format!("$SINEW_CHANGES: {error}"))?;
            done(orders, task, output, &text)
        }
        _ => Ok(End::Failed(explained(status, &said), status.code() == Some(IN_VAIN))),
    }
}

fn too_large(orders: &Orders) -> End {
    let most = orders.result_bytes_max;
    End::Failed(format!("the result has more than {most} bytes: store it elsewhere and name it"), true)
}

/// The result and what changes with it.
fn done(orders: &Orders, task: &Assignment, mut output: Vec<u8>, text: &str) -> Result<End, String> {
    let mut changes = changes_of(text).and_then(wire::changes).map_err(|error| format!("$SINEW_CHANGES: {error}"))?;
    if let (true, Some(name), Some((_, revision))) = (orders.updates, &task.run.task.target, &task.target) {
        if output.last() == Some(&b'\n') {
            output.pop();
        }
        let key = Bytes::from(name.clone());
        changes.conditions.push(txn::is_changed_at(key.clone(), *revision));
        changes.ops.push(txn::put(key, std::mem::take(&mut output).into()));
    }
    Ok(match changes.check() {
        Ok(()) => End::Done(output.into(), changes),
        Err(error) => End::Failed(error, true),
    })
}

/// A file for the changes that a task makes; it goes with this value.
struct ChangesFile(std::path::PathBuf);

impl Drop for ChangesFile {
    fn drop(&mut self) {
        // A file that stays in the temporary folder does no harm.
        let _ = std::fs::remove_file(&self.0);
    }
}

fn tempfile_for_changes(task: &Assignment) -> Result<ChangesFile, String> {
    let name = format!("sinew-changes-{}-{:08x}-{}", std::process::id(), task.run.index, task.run.token.0);
    let path = std::env::temp_dir().join(name);
    let made = crate::private::options().create_new(true).open(&path);
    made.map(|_| ChangesFile(path.clone())).map_err(|error| format!("cannot make {}: {error}", path.display()))
}

/// The end of what a command writes to standard error, which is passed on.
fn tail(errors: Option<impl Read>) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut buffer = [0; 4096];
    let Some(mut errors) = errors else { return kept };
    while let Ok(count @ 1..) = errors.read(&mut buffer) {
        // If nobody reads ours, the reason is still reported.
        let _ = std::io::stderr().write_all(&buffer[..count]);
        kept.extend_from_slice(&buffer[..count]);
        if kept.len() > 2 * ERROR_BYTES_MAX {
            kept.drain(..kept.len() - ERROR_BYTES_MAX);
        }
    }
    kept
}

/// The exit code or signal, and the last line of what the command said.
fn explained(status: ExitStatus, said: &[u8]) -> String {
    let end = match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("ended by signal {signal}"),
        (None, None) => status.to_string(),
    };
    let text = String::from_utf8_lossy(said);
    match text.lines().rev().find(|line| !line.trim().is_empty()) {
        Some(line) => format!("{end}: {}", line.trim()),
        None => end,
    }
}

/// Waits for the end of a command that may be killed until then.
fn finish(child: &mut Child, stop: &Stop) -> Result<ExitStatus, String> {
    let process = Pid::from_child(child);
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    // Without taking the status away: until then the number stays with this process.
    while let Err(rustix::io::Errno::INTR) = waitid(WaitId::Pid(process), options) {}
    stop.ends();
    child.wait().map_err(|error| format!("cannot wait for the command: {error}"))
}

fn shown(orders: &Orders) -> String {
    orders.command[0].to_string_lossy().into_owned()
}

/// The command, with what it is to know of its task.
fn prepared(orders: &Orders, task: Option<&Assignment>) -> Command {
    let words = orders.command.iter().map(|word| match task {
        Some(task) => replaced(word, task),
        None => word.clone(),
    });
    let words: Vec<_> = words.collect();
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
    if let Some(task) = task {
        let Assignment { run, place, .. } = task;
        let fence = [&run.key(place)[..], format!("={}", run.token.0).as_bytes()].concat();
        command
            .env("SINEW_TASK", format!("{}/{:08x}", place.job(), run.index))
            .env("SINEW_TOKEN", run.token.0.to_string())
            .env("SINEW_TRY", (run.holder.past.tries() + 1).to_string())
            .env("SINEW_FENCE", OsString::from_vec(fence));
        if let Some(target) = &run.task.target {
            command.env("SINEW_TARGET", target);
        }
    }
    command
}

fn replaced(word: &OsString, Assignment { run, place, .. }: &Assignment) -> OsString {
    let mut bytes = word.as_bytes().to_vec();
    let task = format!("{}/{:08x}", place.job(), run.index);
    let target = run.task.target.as_deref().unwrap_or_default();
    let values = [target.as_bytes(), task.as_bytes(), &run.task.payload];
    let mut at = 0;
    while at < bytes.len() {
        match PLACEHOLDERS.iter().zip(values).find(|(name, _)| bytes[at..].starts_with(name.as_bytes())) {
            Some((name, value)) => {
                bytes.splice(at..at + name.len(), value.iter().copied());
                at += value.len();
            }
            None => at += 1,
        }
    }
    // An argument cannot have one.
    bytes.retain(|&byte| byte != 0);
    OsString::from_vec(bytes)
}

/// A command that stays and gets a task a line.
struct Partner {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Partner {
    /// Whether output waits that answers no task. The next task would take it for its result.
    fn has_stray_output(&self) -> bool {
        !self.output.buffer().is_empty() || ioctl_fionread(self.output.get_ref()).is_ok_and(|bytes| bytes > 0)
    }

    /// Writes a line, and returns the answer: with its line break, unless it is broken off or too long.
    fn exchange(&mut self, line: &[u8], bytes_max: usize) -> Vec<u8> {
        let Self { child, input, output } = self;
        let mut answer = Vec::new();
        let mut hear = || {
            Read::take(&mut *output, bytes_max as u64 + 1).read_until(b'\n', &mut answer).is_ok()
                && answer.ends_with(b"\n")
        };
        if line.len() <= PIPE_BYTES_MIN {
            if input.write_all(line).is_ok() {
                hear();
            }
            return answer;
        }
        // A command that answers while it reads stops reading when nobody hears it.
        std::thread::scope(|scope| {
            scope.spawn(|| input.write_all(line));
            if !hear() {
                let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
            }
        });
        answer
    }
}

/// Says a line and hears one.
fn converse(orders: &Orders, task: &Assignment, partner: &mut Option<Partner>) -> Result<End, String> {
    let mut line = input(task).to_vec();
    if line.contains(&b'\n') {
        return Ok(End::Failed("the task has several lines, and --lines takes one".to_owned(), true));
    }
    line.push(b'\n');
    let mut with = match partner.take() {
        Some(partner) => partner,
        None => {
            let mut child =
                prepared(orders, None).spawn().map_err(|error| format!("cannot run {}: {error}", shown(orders)))?;
            let (input, output) = (child.stdin.take(), child.stdout.take());
            let (input, output) = input.zip(output).ok_or("the command has no standard input and output")?;
            std::thread::sleep(BANNER_WAIT);
            Partner { child, input, output: BufReader::new(output) }
        }
    };
    task.stop.begins(&with.child);
    let spoke_first = with.has_stray_output();
    let mut answer = if spoke_first { Vec::new() } else { with.exchange(&line, orders.result_bytes_max) };
    let is_line = answer.pop_if(|last| *last == b'\n').is_some();
    let is_stray = spoke_first || is_line && with.has_stray_output();
    if is_line && !is_stray {
        task.stop.ends();
        if task.stop.reason().is_none() {
            *partner = Some(with);
            return done(orders, task, answer, "");
        }
    }
    // Killed, dead, or not a line: the next task gets another one.
    let _ = kill_process_group(Pid::from_child(&with.child), Signal::KILL);
    let status = finish(&mut with.child, &task.stop)?;
    if is_stray {
        let reason = "the command wrote more than one line for a task: send all other output to standard error";
        return Ok(End::Failed(reason.to_owned(), false));
    }
    if answer.len() > orders.result_bytes_max {
        return Ok(too_large(orders));
    }
    Ok(End::Failed(format!("the command did not answer with a line ({status})"), false))
}

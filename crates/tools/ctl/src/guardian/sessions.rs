//! The guardian of a worker, which kills the sessions of its running commands when the worker's pipe closes.
//!
//! Invariant: a session is announced before its command runs a task, so no death of the worker lets one escape. Each
//! message is one write of a run's number and a process ID, in which 0 ends the run.

use std::collections::BTreeMap;
use std::io::{self, BufReader, PipeReader, PipeWriter, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group};

use super::{NAME, own_program};

/// The guardian lets messages accumulate for this long, so that it is not woken for each task.
const READ_INTERVAL: Duration = Duration::from_millis(10);
/// The time after which a guardian that was killed is replaced.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// A worker's side of its guardian, which exits when this and all its runs are dropped.
pub(crate) struct Sessions {
    messages: Arc<PipeWriter>,
    next_number: AtomicU32,
}

/// One run. Its session is guarded from its announcement until this is dropped.
pub(crate) struct GuardedRun {
    messages: Arc<PipeWriter>,
    number: u32,
}

impl Sessions {
    pub(crate) fn start() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let guardian = spawn(&reader)?;
        std::thread::Builder::new().name("guardian".to_owned()).spawn(move || supervise(guardian, &reader))?;
        Ok(Self { messages: Arc::new(writer), next_number: AtomicU32::new(0) })
    }

    pub(crate) fn begin_run(&self) -> GuardedRun {
        GuardedRun { messages: Arc::clone(&self.messages), number: self.next_number.fetch_add(1, Ordering::Relaxed) }
    }
}

impl GuardedRun {
    /// Announces the session of a command that is running already.
    pub(crate) fn announce(&self, leader: Pid) -> io::Result<()> {
        send(&self.messages, self.number, Some(leader))
    }

    /// Makes a command announce itself before its program starts. It must then lead a session.
    pub(crate) fn announce_at_start(&self, command: &mut Command) {
        let (messages, number) = (Arc::clone(&self.messages), self.number);
        #[expect(unsafe_code, reason = "only the child knows its ID before its program starts")]
        // SAFETY: `getpid` and `write` are async-signal-safe, and nothing is allocated.
        unsafe {
            command.pre_exec(move || send(&messages, number, Some(getpid())));
        }
    }
}

impl Drop for GuardedRun {
    fn drop(&mut self) {
        // The worker keeps the pipe's other end open, so this cannot fail.
        let _ = send(&self.messages, self.number, None);
    }
}

/// Kills a whole session, including descendants that made their own process group, as `timeout` does.
pub(crate) fn kill_session(leader: Pid) {
    // Each may have exited already, or belong to another user by now.
    let _ = kill_process_group(leader, Signal::KILL);
    for member in platform::system().session_members(leader) {
        let _ = kill_process(member, Signal::KILL);
    }
}

/// The main function of the guardian, whose standard input is the pipe.
pub(super) fn guard() -> io::Result<()> {
    let mut messages = BufReader::with_capacity(64 * 1024, io::stdin());
    let mut running = BTreeMap::new();
    let (mut number, mut leader) = ([0; 4], [0; 4]);
    let error = loop {
        if let Err(error) = messages.read_exact(&mut number).and_then(|()| messages.read_exact(&mut leader)) {
            break error;
        }
        match Pid::from_raw(i32::from_ne_bytes(leader).max(0)) {
            Some(leader) => running.insert(number, leader),
            None => running.remove(&number),
        };
        if messages.buffer().is_empty() {
            std::thread::sleep(READ_INTERVAL);
        }
    };
    if error.kind() != io::ErrorKind::UnexpectedEof {
        return Err(error);
    }
    running.into_values().for_each(kill_session);
    Ok(())
}

fn send(mut messages: &PipeWriter, number: u32, leader: Option<Pid>) -> io::Result<()> {
    let mut message = [0; 8];
    message[..4].copy_from_slice(&number.to_ne_bytes());
    message[4..].copy_from_slice(&Pid::as_raw(leader).to_ne_bytes());
    messages.write_all(&message)
}

fn spawn(messages: &PipeReader) -> io::Result<Child> {
    // In a process group of its own, it outlives a signal for the worker's group.
    let mut command = Command::new(own_program()?);
    command.arg0(NAME).process_group(0).stdin(messages.try_clone()?).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Replaces a guardian that was killed, because the pipe would otherwise fill, and block the worker.
fn supervise(first: Child, messages: &PipeReader) {
    let mut guardian = Ok(first);
    while !guardian.and_then(|mut child| child.wait()).is_ok_and(|status| status.success()) {
        std::thread::sleep(RESTART_DELAY);
        guardian = spawn(messages);
    }
}

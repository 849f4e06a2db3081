//! A child process of a worker, with its pipes.
//!
//! Invariant: a worker never waits for the end of a pipe alone, because any descendant may hold it open. A process is
//! reaped only after its [`Process`] is dropped, so until then its ID cannot belong to another process.

use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc;

use rustix::io::{Errno, ioctl_fionread};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, setsid, waitid};
use tokio::net::unix::pipe;
use tokio::sync::watch;

use crate::guardian::sessions::kill_session;

/// A command that leads its own session and process group.
pub(super) struct Process {
    pub(super) id: Pid,
    exit: watch::Receiver<Option<Result<ExitStatus, Errno>>>,
    /// Dropping this lets the waiting thread reap the process.
    _unreaped: mpsc::Sender<()>,
}

/// The standard streams of a [`Process`].
pub(super) struct Pipes {
    pub(super) input: pipe::Sender,
    pub(super) output: pipe::Receiver,
    /// Present if standard error is piped.
    pub(super) errors: Option<pipe::Receiver>,
}

impl Process {
    /// Starts a command. Must be called within the runtime.
    pub(super) fn spawn(mut command: Command) -> io::Result<(Self, Pipes)> {
        // A new session has no controlling terminal, so opening /dev/tty fails. In a background process group of our
        // session, reading the terminal would suspend the command until its timeout.
        #[expect(unsafe_code, reason = "std has no stable setsid; the call is async-signal-safe")]
        unsafe {
            command.pre_exec(|| Ok(setsid().map(drop)?));
        }
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let id = Pid::from_child(&child);
        let (input, output, errors) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let ((exited, exit), (unreaped, released)) = (watch::channel(None), mpsc::channel());
        let waiting = std::thread::Builder::new().spawn(move || {
            exited.send_replace(Some(wait_without_reaping(id)));
            while released.recv().is_ok() {}
            child.wait()
        });
        let pipes = waiting.and_then(|_| {
            Ok(Pipes {
                input: pipe::Sender::from_owned_fd(input.expect("standard input is piped").into())?,
                output: pipe::Receiver::from_owned_fd(output.expect("standard output is piped").into())?,
                errors: errors.map(|errors| pipe::Receiver::from_owned_fd(errors.into())).transpose()?,
            })
        });
        let process = Self { id, exit, _unreaped: unreaped };
        let pipes = pipes.inspect_err(|_| process.kill())?;
        Ok((process, pipes))
    }

    /// Waits until the process itself has exited.
    pub(super) async fn exited(&mut self) -> io::Result<ExitStatus> {
        let status = *self.exit.wait_for(Option::is_some).await.map_err(io::Error::other)?;
        Ok(status.expect("waited for a status")?)
    }

    pub(super) fn has_exited(&self) -> bool {
        self.exit.borrow().is_some()
    }

    /// Kills its whole session.
    pub(super) fn kill(&self) {
        kill_session(self.id);
    }
}

/// Kills the process group of a [`Process`].
pub(super) fn kill_group(id: Pid) {
    // It may have exited already, or belong to another user by now.
    let _ = kill_process_group(id, Signal::KILL);
}

/// Reads what is in a pipe now, without waiting for more.
pub(super) fn read_pending(pipe: &pipe::Receiver) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(ioctl_fionread(pipe)?).map_err(io::Error::other)?];
    let count = rustix::io::read(pipe, &mut bytes[..])?;
    bytes.truncate(count);
    Ok(bytes)
}

fn wait_without_reaping(id: Pid) -> Result<ExitStatus, Errno> {
    loop {
        match waitid(WaitId::Pid(id), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT) {
            Ok(Some(status)) => {
                let raw = status.exit_status().map(|code| code << 8).or(status.terminating_signal());
                return raw.map(ExitStatus::from_raw).ok_or(Errno::INVAL);
            }
            Ok(None) | Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
}

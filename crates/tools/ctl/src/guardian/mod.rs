//! The guardian: a small process that ends a command and its descendants when its owner no longer can.
//!
//! ```text
//! owner ──pipe──► guardian ──► command ──► descendants
//! ```
//!
//! The owner sends one `Order` per line. The command ends at the last deadline, or when the pipe closes, so neither a
//! suspended nor a killed owner lets it continue. The guardian adopts orphans to find all descendants, because a
//! process group or session of their own would take the terminal from them.
//!
//! The commands of a worker have sessions of their own, and share the guardian of `sessions`.

pub(crate) mod sessions;

use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use connect::Failure;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// The name under which this program is a guardian.
pub const NAME: &str = "sinew-guardian";
/// The time from SIGTERM to SIGKILL.
const KILL_DELAY: Duration = Duration::from_secs(5);
/// How often the guardian checks whether the processes that it has signalled have exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timers stop while the machine is suspended, but the deadline does not.
const DEADLINE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The owner's side of a guardian. Dropping it ends the command.
pub(crate) struct Guardian {
    orders: pipe::Sender,
    exit: JoinHandle<io::Result<ExitStatus>>,
}

/// A message to a guardian.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// End the command at this uptime, unless a later order changes it.
    Deadline(Duration),
    /// Send SIGTERM to the command, and end its descendants once it has exited.
    Terminate,
}

impl Order {
    /// The deadline for an instant of this process.
    pub(crate) fn deadline(at: Instant) -> Self {
        // A pause between the two readings makes it earlier, never later.
        let uptime = platform::system().uptime();
        Self::Deadline(uptime + at.saturating_duration_since(Instant::now()))
    }

    fn line(self) -> String {
        match self {
            Self::Deadline(uptime) => format!("{}\n", uptime.as_millis()),
            Self::Terminate => "terminate\n".to_owned(),
        }
    }

    fn parse(line: &str) -> Option<Self> {
        match line {
            "terminate" => Some(Self::Terminate),
            _ => line.parse().ok().map(Duration::from_millis).map(Self::Deadline),
        }
    }
}

impl Guardian {
    /// Runs a command with these further variables, and with the streams and the terminal of this process.
    pub(crate) fn start(command: &[OsString], variables: &[(&str, &OsStr)], deadline: Instant) -> io::Result<Self> {
        // If the guardian itself is killed, this process takes over.
        platform::system().adopt_orphans()?;
        let (reader, mut writer) = io::pipe()?;
        // This process may be suspended as soon as the command runs.
        writer.write_all(Order::deadline(deadline).line().as_bytes())?;
        fcntl_setfd(&reader, FdFlags::empty())?;
        let mut guardian = Command::new(own_program()?);
        guardian.arg0(NAME).arg(reader.as_raw_fd().to_string()).args(command).envs(variables.iter().copied());
        let mut child = guardian.spawn()?;
        let exit = tokio::task::spawn_blocking(move || child.wait());
        Ok(Self { orders: pipe::Sender::from_owned_fd(writer.into())?, exit })
    }

    pub(crate) async fn send(&mut self, order: Order) {
        // This fails only if the guardian has exited, which `exited` reports.
        let _ = self.orders.write_all(order.line().as_bytes()).await;
    }

    /// Waits until the guardian has exited. Cancel-safe.
    pub(crate) async fn exited(&mut self) -> io::Result<ExitStatus> {
        (&mut self.exit).await?
    }
}

/// The exit code of the command whose guardian has ended with `status`. If that was killed, this ends the command.
pub(crate) async fn finish(status: ExitStatus) -> u8 {
    if status.signal().is_some() {
        Descendants { command: None, status: None }.end().await;
    }
    exit_code(status)
}

/// The main function of a guardian. Its arguments are the descriptor of the pipe and the command, or none for a worker.
///
/// # Errors
/// The command cannot run, or has failed.
pub fn run(arguments: &[OsString]) -> Result<(), Failure> {
    if arguments.is_empty() {
        return Ok(sessions::guard()?);
    }
    let usage = || Failure::Usage(format!("{NAME} is started by sinew itself"));
    let [descriptor, program, arguments @ ..] = arguments else { return Err(usage()) };
    let descriptor = descriptor.to_str().and_then(|text| text.parse().ok()).filter(|number| *number > 2);
    #[expect(unsafe_code, reason = "std has no safe way to take an inherited descriptor")]
    // SAFETY: the owner has left the pipe open for this process, which has opened nothing yet.
    let orders = unsafe { OwnedFd::from_raw_fd(descriptor.ok_or_else(usage)?) };
    fcntl_setfd(&orders, FdFlags::CLOEXEC).map_err(io::Error::from)?;
    platform::system().allow_huge_pages();
    platform::system().adopt_orphans()?;
    match crate::runtime()?.block_on(guard(orders, Command::new(program).args(arguments)))? {
        0 => Ok(()),
        code => Err(Failure::Exit(code)),
    }
}

async fn guard(orders: OwnedFd, command: &mut Command) -> Result<u8, Failure> {
    let mut orders = BufReader::new(pipe::Receiver::from_owned_fd(orders)?).lines();
    let mut exits = signal(SignalKind::child())?;
    // Signals for the whole process group also reach the command, which decides how to handle them. One that is
    // ignored, as SIGHUP is under `nohup`, must stay ignored for it.
    for kind in [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()] {
        if !platform::is_signal_ignored(kind.as_raw_value()) {
            drop(signal(kind)?);
        }
    }
    let shown = command.get_program().display().to_string();
    let child = command.spawn().map_err(|error| Failure::Request(format!("cannot run {shown}: {error}")))?;
    let id = Pid::from_child(&child);
    let mut descendants = Descendants { command: Some(id), status: None };
    let mut deadline = Duration::MAX;
    let mut is_terminating = false;
    loop {
        let left = deadline.saturating_sub(platform::system().uptime());
        tokio::select! {
            biased;
            _ = exits.recv() => descendants.reap(),
            line = orders.next_line() => match line.ok().flatten().as_deref().and_then(Order::parse) {
                Some(Order::Deadline(uptime)) => deadline = uptime,
                Some(Order::Terminate) => {
                    is_terminating = true;
                    send(id, Signal::TERM);
                }
                None => break,
            },
            () = sleep(left.min(DEADLINE_POLL_INTERVAL)) => if left.is_zero() { break },
        }
        if let Some(status) = descendants.status {
            // A shell that dies of a signal leaves its current command running.
            if is_terminating || status.signal().is_some() {
                descendants.end().await;
            }
            return Ok(exit_code(status));
        }
    }
    descendants.end().await;
    Ok(descendants.status.map_or(1, exit_code).max(1))
}

/// The descendants of this process, which adopts their orphans.
struct Descendants {
    /// The command, until it is reaped.
    command: Option<Pid>,
    status: Option<ExitStatus>,
}

impl Descendants {
    fn reap(&mut self) {
        while let Ok(Some((id, status))) = wait(WaitOptions::NOHANG) {
            if self.command.take_if(|command| *command == id).is_some() {
                self.status = Some(ExitStatus::from_raw(status.as_raw()));
            }
        }
    }

    fn running(&mut self) -> Vec<Pid> {
        self.reap();
        let mut running = platform::system().descendants();
        running.extend(self.command.filter(|command| !running.contains(command)));
        running
    }

    /// Sends SIGTERM to all, and later SIGKILL, until none is left. What they start meanwhile may be their cleanup.
    async fn end(&mut self) {
        let kill_at = Instant::now() + KILL_DELAY;
        for id in self.running() {
            send(id, Signal::TERM);
            send(id, Signal::CONT);
        }
        loop {
            let running = self.running();
            // A process that exits during a scan can hide its children from it, and has yet to be reaped.
            if running.is_empty() && self.running().is_empty() {
                return;
            }
            if Instant::now() >= kill_at {
                for id in running {
                    send(id, Signal::KILL);
                }
            }
            sleep(EXIT_POLL_INTERVAL).await;
        }
    }
}

fn send(id: Pid, signal: Signal) {
    // It may have exited already, or belong to another user. In that case the guardian keeps waiting for it.
    let _ = kill_process(id, signal);
}

/// As in shells, death by a signal is reported as 128 plus the signal number.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(1)
}

/// On Linux this works even if an upgrade has replaced the file.
fn own_program() -> io::Result<PathBuf> {
    match platform::system().procfs_parent() {
        Some(root) => Ok(root.join("proc/self/exe")),
        None => std::env::current_exe(),
    }
}

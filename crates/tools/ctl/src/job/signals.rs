//! The signals of a worker: those that stop it, and SIGCHLD when it is the init process of a container.
//!
//! Invariant: commands run in their own sessions and get no signals from the terminal, so the worker catches those and
//! kills the commands itself.

use std::io::Write as _;
use std::process::Command;

use connect::{Failure, terminal};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

/// Waits for SIGINT, SIGTERM, SIGHUP or SIGQUIT.
pub(super) async fn stop() {
    tokio::select! {
        () = terminate() => {}
        () = interrupt() => {}
    }
}

/// Calls `drain` on SIGTERM, and returns on any other stop signal.
pub(super) async fn drain_until_interrupted(drain: impl FnOnce()) {
    let mut interrupted = std::pin::pin!(interrupt());
    tokio::select! {
        () = &mut interrupted => return,
        () = terminate() => drain(),
    }
    // A closed standard error must not end the running tasks.
    let _ = writeln!(terminal::stderr(), "finishing the running tasks; SIGINT stops them");
    interrupted.await;
}

/// Waits for SIGTERM, after which a worker finishes its running tasks.
async fn terminate() {
    received(SignalKind::terminate()).await;
}

/// Waits for SIGINT, SIGHUP or SIGQUIT.
async fn interrupt() {
    tokio::select! {
        () = received(SignalKind::interrupt()) => {}
        () = unless_ignored(SignalKind::hangup()) => {}
        () = unless_ignored(SignalKind::quit()) => {}
    }
}

/// Waits for a signal. One that is ignored, as SIGHUP is under `nohup`, stays ignored.
async fn unless_ignored(kind: SignalKind) {
    if platform::is_signal_ignored(kind.as_raw_value()) {
        std::future::pending().await
    } else {
        received(kind).await;
    }
}

async fn received(kind: SignalKind) {
    // Without a handler, the default action of the signal still terminates the process.
    let Ok(mut signals) = signal(kind) else { return std::future::pending().await };
    signals.recv().await;
}

/// Whether orphaned descendants become children of this process, which must then reap them.
pub(crate) fn adopts_orphans() -> bool {
    getpid().is_init() || platform::system().is_subreaper()
}

/// Runs the same command line in a child, and reaps every process that exits until that child does.
///
/// A worker cannot wait for arbitrary children itself: it would take the exit statuses of its commands.
pub(crate) async fn run_as_init() -> Result<(), Failure> {
    let failed = |error: std::io::Error| Failure::Request(format!("cannot start the worker process: {error}"));
    let mut exits = signal(SignalKind::child()).map_err(failed)?;
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let program = std::env::current_exe().unwrap_or_else(|_| name.into());
    let worker = Pid::from_child(&Command::new(program).args(arguments).spawn().map_err(failed)?);
    let forward = |signal| {
        kill_process(worker, signal)
            .map_err(|error| Failure::Request(format!("cannot stop the worker process: {error}")))
    };
    let mut terminated = Box::pin(terminate());
    let mut interrupted = Box::pin(interrupt());
    loop {
        tokio::select! {
            _ = exits.recv() => {}
            () = &mut terminated => {
                terminated = Box::pin(terminate());
                forward(Signal::TERM)?;
            }
            () = &mut interrupted => {
                interrupted = Box::pin(interrupt());
                forward(Signal::INT)?;
            }
        }
        while let Ok(Some((id, status))) = wait(WaitOptions::NOHANG) {
            if id == worker {
                let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
                return match code.and_then(|code| u8::try_from(code).ok()) {
                    Some(0) => Ok(()),
                    Some(code) => Err(Failure::Exit(code)),
                    None => Err(Failure::Silent),
                };
            }
        }
    }
}

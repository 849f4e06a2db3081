//! Injects faults by running the user's command with `break` and `heal` alternately, on a separate thread.
//!
//! Invariant: the last fault is healed before the run ends, unless the command itself fails.

use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use connect::Failure;

/// A running nemesis.
pub(crate) struct Nemesis {
    stop: Sender<()>,
    messages: Receiver<String>,
    thread: JoinHandle<u64>,
}

impl Nemesis {
    /// Starts to break and heal, every `interval`.
    pub(crate) fn start(command: &str, interval: Duration) -> Result<Self, Failure> {
        let (stop, stopped) = channel();
        let (log, messages) = channel();
        let command = command.to_owned();
        let work = move || work(&command, interval, &stopped, &log);
        let thread = Builder::new().name("nemesis".to_owned()).spawn(work);
        let thread = thread.map_err(|error| Failure::Request(format!("cannot start the nemesis: {error}")))?;
        Ok(Self { stop, messages, thread })
    }

    /// Returns the messages produced since the previous call.
    pub(crate) fn messages(&self) -> Vec<String> {
        self.messages.try_iter().collect()
    }

    /// Heals the last fault and stops. Returns the number of injected faults and the remaining messages.
    pub(crate) fn finish(self) -> (u64, Vec<String>) {
        // The thread may have exited already.
        let _ = self.stop.send(());
        let broken = self.thread.join().unwrap_or(0);
        (broken, self.messages.try_iter().collect())
    }
}

fn work(command: &str, interval: Duration, stopped: &Receiver<()>, log: &Sender<String>) -> u64 {
    let mut broken = 0;
    let mut is_broken = false;
    loop {
        let is_over = !matches!(stopped.recv_timeout(interval), Err(RecvTimeoutError::Timeout));
        if is_over && !is_broken {
            return broken;
        }
        let action = if is_broken { "heal" } else { "break" };
        // The receiver is dropped only when the run is ending.
        let _ = log.send(run(command, action));
        broken += u64::from(!is_broken);
        is_broken = !is_broken;
        if is_over {
            return broken;
        }
    }
}

/// Runs the command with `action` as an additional argument, and describes the result.
fn run(command: &str, action: &str) -> String {
    let script = format!("{command} {action}");
    let status = Command::new("sh").args(["-c", &script]).stdin(Stdio::null()).stdout(Stdio::null()).status();
    match status {
        Ok(status) if status.success() => format!("nemesis: {action}"),
        Ok(status) => format!("nemesis: `{script}` failed ({status})"),
        Err(error) => format!("nemesis: `{script}` could not be run: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_injected_fault_is_healed_at_the_end() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let log = folder.path().join("log");
        let command = format!("echo >> {} ", log.display());
        let nemesis = Nemesis::start(&command, Duration::from_millis(5)).expect("a thread");
        let mut messages = Vec::new();
        while messages.is_empty() {
            messages.extend(nemesis.messages());
            std::thread::yield_now();
        }
        let (broken, rest) = nemesis.finish();
        messages.extend(rest);
        let words = std::fs::read_to_string(&log).expect("the log of the command");
        assert_eq!(words.lines().count(), messages.len());
        assert_eq!(messages.len() as u64, broken * 2, "{messages:?}");
        assert_eq!(words.lines().last(), Some("heal"));
    }

    #[test]
    fn a_command_that_fails_is_reported() {
        assert!(run("false", "break").contains("failed"));
        assert_eq!(run("true", "heal"), "nemesis: heal");
    }
}

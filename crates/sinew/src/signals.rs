//! Waits for a reason to stop a running member: a signal, or a fault such as a disk failure.
//!
//! The first SIGINT or SIGTERM requests a graceful shutdown, and a second one exits immediately. SIGHUP does not stop
//! the member; it reopens the log files.

use std::sync::mpsc;
use std::thread;

use connect::Failure;
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Exit code after a second signal, as shells report an interrupted program.
const EXIT_INTERRUPTED: i32 = 130;

/// Why the member should stop.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// SIGINT or SIGTERM was received.
    Signal,
    /// A member stopped by itself: its name, and why.
    Fault(String, String),
}

/// The installed handlers.
pub(crate) struct Signals {
    pub(crate) monitor: Monitor,
    received: mpsc::Receiver<StopReason>,
}

/// Reports the faults of members to [`Signals::wait`].
#[derive(Clone)]
pub(crate) struct Monitor {
    sender: mpsc::Sender<StopReason>,
}

impl Signals {
    /// Installs the handlers, replacing the default action of terminating the process. SIGHUP keeps its default action
    /// if `on_hangup` is `None`.
    ///
    /// # Errors
    /// Fails if a handler or its thread cannot be created.
    pub(crate) fn install(on_hangup: Option<impl Fn() + Send + 'static>) -> Result<Self, Failure> {
        let cannot = |error: std::io::Error| Failure::Request(format!("cannot handle signals: {error}"));
        let runtime = Builder::new_current_thread().enable_all().build().map_err(cannot)?;
        let handler = |kind| {
            let _inside = runtime.enter();
            signal(kind).map_err(cannot)
        };
        let (interrupt, terminate) = (handler(SignalKind::interrupt())?, handler(SignalKind::terminate())?);
        let hangup = on_hangup.map(|act| Ok::<_, Failure>((handler(SignalKind::hangup())?, act))).transpose()?;
        let (sender, received) = mpsc::channel();
        let signal_sender = sender.clone();
        let listen = move || {
            runtime.block_on(async {
                if let Some((hangup, act)) = hangup {
                    tokio::spawn(handle_hangups(hangup, act));
                }
                listen(interrupt, terminate, &signal_sender).await;
            });
        };
        thread::Builder::new().name("signals".to_owned()).spawn(listen).map_err(cannot)?;
        Ok(Self { monitor: Monitor { sender }, received })
    }

    /// Blocks until there is a reason to stop.
    pub(crate) fn wait(&self) -> StopReason {
        self.received.recv().expect("a sender lives as long as the receiver")
    }
}

impl Monitor {
    /// Requests a graceful shutdown, as a signal does.
    pub(crate) fn stop(&self) {
        // The receiver is dropped only when the program is exiting.
        let _ = self.sender.send(StopReason::Signal);
    }

    /// Monitors the member `name`. `ended` must block until that member stops.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(crate) fn watch(
        &self,
        name: &str,
        ended: impl FnOnce() -> Result<(), String> + Send + 'static,
    ) -> Result<(), Failure> {
        let (name, sender) = (name.to_owned(), self.sender.clone());
        let watch = move || {
            if let Err(fault) = ended() {
                // The receiver is dropped only when the program is exiting.
                let _ = sender.send(StopReason::Fault(name, fault));
            }
        };
        let spawned = thread::Builder::new().name("watch".to_owned()).spawn(watch);
        spawned.map(drop).map_err(|error| Failure::Request(format!("cannot monitor the member: {error}")))
    }
}

async fn listen(mut interrupt: Signal, mut terminate: Signal, sender: &mpsc::Sender<StopReason>) {
    let mut count = 0;
    loop {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        count += 1;
        // The receiver is dropped only when the program is exiting.
        let _ = sender.send(StopReason::Signal);
        if count == 2 {
            std::process::exit(EXIT_INTERRUPTED);
        }
    }
}

async fn handle_hangups(mut hangup: Signal, act: impl Fn()) {
    while hangup.recv().await.is_some() {
        act();
    }
}

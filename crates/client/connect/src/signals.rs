//! The signals that stop a client.

use tokio::signal::unix::{SignalKind, signal};

use crate::Failure;

/// The exit code after a signal, as shells report an interrupted program.
pub const EXIT_INTERRUPTED: u8 = 130;

/// Runs `work` until a signal arrives. The handlers are installed first, so it may create files that it removes when it
/// is dropped.
pub async fn interruptible<T, E: From<Failure>>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    tokio::select! {
        biased;
        () = stop() => Err(Failure::Exit(EXIT_INTERRUPTED).into()),
        result = work => result,
    }
}

/// Makes the next signal end the process, also while it blocks. Handlers cannot be removed once [`stop`] has run.
pub fn exit_on_stop() -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let wait = move || {
        runtime.block_on(stop());
        std::process::exit(EXIT_INTERRUPTED.into())
    };
    std::thread::Builder::new().spawn(wait).map(drop)
}

/// Waits for SIGINT or SIGTERM.
pub async fn stop() {
    let (Ok(mut interrupt), Ok(mut terminate)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        // Without handlers, the default action of the signals still terminates the process.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

//! Reports startup progress and readiness to the log and the service manager.
//!
//! Invariant: readiness is never reported before requests can succeed. Scripts wait for the text of the log line.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use connect::Failure;
use member::config::Address;
use member::shared::readiness::Readiness;
use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::time::timeout;

use super::systemd::ServiceManager;

/// Interval between progress notifications to the service manager.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How far each progress notification extends the startup timeout.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(30);
pub(super) const READY: &str = "ready to serve client requests";
const NO_LEADER: &str = "waiting for a leader: a majority of the members must be running and able to reach each other";
const CATCHING_UP: &str = "catching up with the other members";

/// Reports startup progress from a background thread.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub(super) fn announce(
    readiness: watch::Receiver<Readiness>,
    clients: Vec<Address>,
    manager: Arc<ServiceManager>,
) -> Result<(), Failure> {
    spawn(async move { follow(readiness, &clients, &manager).await })
}

/// Runs `then` once all members are ready. It never runs if one of them stops first.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub(crate) fn when_ready(
    members: Vec<watch::Receiver<Readiness>>,
    then: impl FnOnce() + Send + 'static,
) -> Result<(), Failure> {
    spawn(async move {
        for mut member in members {
            if member.wait_for(|readiness| readiness.is_reached()).await.is_err() {
                return;
            }
        }
        then();
    })
}

fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Result<(), Failure> {
    let cannot = |error: std::io::Error| Failure::Request(format!("cannot monitor readiness: {error}"));
    let runtime = Builder::new_current_thread().enable_time().build().map_err(cannot)?;
    thread::Builder::new().name("ready".to_owned()).spawn(move || runtime.block_on(work)).map_err(cannot)?;
    Ok(())
}

async fn follow(mut readiness: watch::Receiver<Readiness>, clients: &[Address], manager: &ServiceManager) {
    let mut reported = None;
    loop {
        let now = *readiness.borrow_and_update();
        let has_changed = reported.replace(now) != Some(now);
        match now {
            Readiness::Ready => {
                tracing::info!(?clients, "{READY}");
                return manager.ready(READY);
            }
            Readiness::ReadyToLearn => {
                tracing::info!(
                    ?clients,
                    "{READY}, as a learner: only reads that are serializable or specify a consistency level"
                );
                return manager.ready("ready, as a learner");
            }
            // As with etcd, the unit's own timeout decides how long to wait for the other members.
            Readiness::NoLeader if has_changed => manager.starting(NO_LEADER),
            Readiness::NoLeader => {}
            Readiness::CatchingUp => manager.progressing(CATCHING_UP, TIMEOUT_EXTENSION),
        }
        match timeout(PROGRESS_INTERVAL, readiness.changed()).await {
            Ok(Ok(())) => {}
            // The member has stopped.
            Ok(Err(_)) => return,
            // Log once what the member is waiting for.
            Err(_) if has_changed && now == Readiness::NoLeader => tracing::warn!("not ready: {NO_LEADER}"),
            Err(_) if has_changed => tracing::info!("not ready: {CATCHING_UP}"),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    /// Without a timely notification the service manager aborts the startup, and the next attempt starts from scratch.
    #[test]
    fn a_slow_start_extends_the_timeout_while_it_makes_progress() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("notify");
        let listener = UnixDatagram::bind(&path).expect("a socket");
        let receive = || {
            let mut bytes = [0; 200];
            let length = listener.recv(&mut bytes).expect("a notification");
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        };
        let manager = ServiceManager::at(path.as_os_str()).expect("an address");
        let (stages, readiness) = watch::channel(Readiness::NoLeader);
        announce(readiness, Vec::new(), Arc::new(manager)).expect("a thread");
        assert!(!receive().contains("EXTEND_TIMEOUT_USEC"), "waiting for a leader is not progress");
        stages.send_replace(Readiness::CatchingUp);
        assert!(receive().contains("\nEXTEND_TIMEOUT_USEC=30000000"));
        stages.send_replace(Readiness::Ready);
        assert!(receive().starts_with("READY=1\n"));
    }
}

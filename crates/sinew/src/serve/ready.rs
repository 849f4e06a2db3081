//! Who is told that a member is ready, and what it waits for until then.
//!
//! Invariant: nobody hears "ready" before requests succeed. Scripts wait for the words in the log.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use connect::Failure;
use server::Readiness;
use tokio::runtime::Builder;
use tokio::sync::watch;
use tokio::time::timeout;

use super::systemd::ServiceManager;

/// How often the service manager hears that the start makes progress, and how much time each word asks for.
const PROGRESS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(30));
const READY: &str = "ready to serve client requests";
const NO_LEADER: &str = "waiting for a leader: a majority of the members must be running and able to reach each other";
const CATCHING_UP: &str = "catching up with the other members";

/// Tells the log and the service manager how the start goes, from a thread of its own.
///
/// # Errors
/// The system refuses the thread.
pub(super) fn announce(
    readiness: watch::Receiver<Readiness>,
    clients: Vec<SocketAddr>,
    manager: Arc<ServiceManager>,
) -> Result<(), Failure> {
    apart(async move { follow(readiness, &clients, &manager).await })
}

/// Runs `then` once all are ready; never if one of them stops before.
///
/// # Errors
/// The system refuses the thread.
pub(crate) fn when_ready(
    members: Vec<watch::Receiver<Readiness>>,
    then: impl FnOnce() + Send + 'static,
) -> Result<(), Failure> {
    apart(async move {
        for mut member in members {
            if member.wait_for(|readiness| readiness.is_reached()).await.is_err() {
                return;
            }
        }
        then();
    })
}

fn apart(work: impl Future<Output = ()> + Send + 'static) -> Result<(), Failure> {
    let cannot = |error: std::io::Error| Failure::Request(format!("cannot monitor readiness: {error}"));
    let runtime = Builder::new_current_thread().enable_time().build().map_err(cannot)?;
    thread::Builder::new().name("ready".to_owned()).spawn(move || runtime.block_on(work)).map_err(cannot)?;
    Ok(())
}

async fn follow(mut readiness: watch::Receiver<Readiness>, clients: &[SocketAddr], manager: &ServiceManager) {
    let mut told = None;
    loop {
        let now = *readiness.borrow_and_update();
        let is_news = told.replace(now) != Some(now);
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
            // As with etcd, for as long as the unit allows: whether to wait for the others is not ours to say.
            Readiness::NoLeader if is_news => manager.starting(NO_LEADER),
            Readiness::NoLeader => {}
            Readiness::CatchingUp => manager.progressing(CATCHING_UP, PROGRESS.1),
        }
        match timeout(PROGRESS.0, readiness.changed()).await {
            Ok(Ok(())) => {}
            // The member has stopped.
            Ok(Err(_)) => return,
            // Said once: whoever looks at the log must see what is missing.
            Err(_) if is_news && now == Readiness::NoLeader => tracing::warn!("not ready: {NO_LEADER}"),
            Err(_) if is_news => tracing::info!("not ready: {CATCHING_UP}"),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    /// Without a word in time a service manager ends the start, and the next one begins with nothing.
    #[test]
    fn a_start_that_takes_long_asks_for_more_time_as_long_as_there_is_progress() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("notify");
        let listener = UnixDatagram::bind(&path).expect("a socket");
        let heard = || {
            let mut bytes = [0; 200];
            let length = listener.recv(&mut bytes).expect("words");
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        };
        let manager = ServiceManager::at(path.as_os_str()).expect("an address");
        let (stages, readiness) = watch::channel(Readiness::NoLeader);
        announce(readiness, Vec::new(), Arc::new(manager)).expect("a thread");
        assert!(!heard().contains("EXTEND_TIMEOUT_USEC"), "waiting for a leader is not progress");
        stages.send_replace(Readiness::CatchingUp);
        assert!(heard().contains("\nEXTEND_TIMEOUT_USEC=30000000"));
        stages.send_replace(Readiness::Ready);
        assert!(heard().starts_with("READY=1\n"));
    }
}

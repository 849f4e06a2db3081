//! The scenario `failover`: how long writes pause after the leader's process is killed, with etcd and with Sinew.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::figures::median;
use super::scenario::{HASHED, Run, report};
use crate::deployment::Deployment;
use crate::http::send;

/// Enough for every partition to have a writer, most of the time.
const WRITERS: usize = 32;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// The writers abandon a put after this time. etcd would not respond for seconds to one that it has forwarded in vain.
const PUT_TIMEOUT: Duration = Duration::from_millis(250);
/// How long the writers continue after the kill.
const OBSERVED: Duration = Duration::from_secs(4);

pub(super) fn pauses(run: &Run) -> Result<(), String> {
    let stores = [
        ("etcd", 3, None),
        ("one partition", 3, Some("")),
        ("16 partitions", 3, Some("--partitions=16 --partition-rule==keys")),
        ("16 partitions, factor 3", 6, Some(HASHED)),
    ];
    let mut pauses = stores.map(|_| Vec::new());
    for _ in 0..run.rounds(5) {
        for ((_, size, flags), pauses) in stores.into_iter().zip(&mut pauses) {
            pauses.push(kill_leader(run.start_store(size, flags)?)?.as_secs_f64() * 1e3);
        }
    }
    stores.into_iter().zip(pauses).try_for_each(|((label, size, _), mut pauses)| {
        let (median, longest) = (median(&mut pauses), pauses[pauses.len() - 1]);
        report(&format!("{size} nodes, {label}: {median:.0} ms, at most {longest:.0} ms"))
    })
}

/// The position of the leader of group 0.
pub(super) fn leader(deployment: &Deployment) -> Result<usize, String> {
    let status = deployment.status()?;
    let leader = status.iter().position(|it| it["Status"]["leader"] == it["Status"]["header"]["member_id"]);
    leader.ok_or_else(|| "no member is the leader".to_owned())
}

/// Kills the leader of group 0, and returns the longest pause of the writers at the other nodes.
fn kill_leader(mut deployment: Deployment) -> Result<Duration, String> {
    // Leaders move to their preferred nodes within a few election timeouts.
    thread::sleep(OBSERVED);
    let (leader, mut ports) = (leader(&deployment)?, deployment.cluster.http_ports());
    ports.remove(leader);
    let (ports, is_done) = (&ports, &AtomicBool::new(false));
    thread::scope(|scope| {
        let write = |nth| scope.spawn(move || longest_pause(ports[nth % ports.len()], nth, is_done));
        let writers: Vec<_> = (0..WRITERS).map(write).collect();
        thread::sleep(Duration::from_secs(1));
        deployment.cluster.kill(leader);
        thread::sleep(OBSERVED);
        is_done.store(true, Ordering::Relaxed);
        let pauses = writers.into_iter().map(|writer| writer.join().expect("a writer does not panic"));
        Ok(pauses.max().unwrap_or_default())
    })
}

/// Writes one key until `is_done`, and returns the longest time without an acknowledgement.
fn longest_pause(port: u16, writer: usize, is_done: &AtomicBool) -> Duration {
    let body = format!(r#"{{"key":"{}"}}"#, BASE64.encode(format!("writer{writer}")));
    let (mut longest, mut last) = (Duration::ZERO, Instant::now());
    while !is_done.load(Ordering::Relaxed) {
        thread::sleep(WRITE_INTERVAL);
        if send(port, "POST", "/v3/kv/put", &body, PUT_TIMEOUT).is_ok() {
            longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
        }
    }
    longest.max(last.elapsed())
}

//! Runs a scenario: its runtime, its timeouts and its random numbers.

use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, Instant};

pub(crate) use test_machine::{skip, skip_for_lack_of};
use tokio::task::LocalSet;

use crate::support::environment::is_reference;

/// How long a scenario may take before it counts as stuck. Far above what it needs: a busy machine is no failure.
pub(crate) const SCENARIO_TIMEOUT: Duration = Duration::from_secs(300);

/// How long to wait for something that must happen. Waits end as soon as it has.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a scenario, unless the program under test is etcd.
pub(crate) fn run(scenario: impl Future<Output = ()>) {
    run_with_timeout(SCENARIO_TIMEOUT, scenario);
}

/// Like [`run`], for a scenario that is meant to take longer.
pub(crate) fn run_with_timeout(timeout: Duration, scenario: impl Future<Output = ()>) {
    if !is_reference() {
        block_on(timeout, Box::pin(scenario));
    }
}

/// Runs a scenario that etcd must pass too.
pub(crate) fn run_also_on_etcd(scenario: impl Future<Output = ()>) {
    run_also_on_etcd_with_timeout(SCENARIO_TIMEOUT, scenario);
}

/// Like [`run_also_on_etcd`], for a scenario that is meant to take longer.
pub(crate) fn run_also_on_etcd_with_timeout(timeout: Duration, scenario: impl Future<Output = ()>) {
    block_on(timeout, Box::pin(scenario));
}

/// Gives the scenario its own runtime, on which it may spawn local tasks. Not generic, so that it is compiled once.
fn block_on(timeout: Duration, scenario: Pin<Box<dyn Future<Output = ()> + '_>>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let tasks = LocalSet::new();
        tokio::time::timeout(timeout, tasks.run_until(scenario)).await.expect("the scenario is stuck");
    });
}

/// Asks `attempt` until it says yes, or fails the test with `what` and the last answer.
pub(crate) async fn eventually<T, F: Future<Output = Result<T, String>>>(
    what: &str,
    mut attempt: impl FnMut() -> F,
) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Ok(found) => return found,
            Err(reason) => assert!(Instant::now() < deadline, "{what}: not after {TIMEOUT:?}: {reason}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The seed of this run: fixed unless the environment names one, so that a failure can be repeated.
pub(crate) fn seed(scenario: u64) -> base::Prng {
    let chosen = std::env::var("SINEW_TEST_SEED").ok().map(|text| text.parse::<u64>().expect("SINEW_TEST_SEED"));
    base::Prng::new(chosen.unwrap_or(20_261_121).wrapping_add(scenario))
}

/// A value that cannot be compressed.
pub(crate) fn random_value(prng: &mut base::Prng, bytes: u64) -> Vec<u8> {
    (0..bytes / 8).flat_map(|_| prng.next_u64().to_le_bytes()).collect()
}

/// A random duration between two numbers of milliseconds.
pub(crate) fn between(prng: &mut base::Prng, least_ms: u64, most_ms: u64) -> Duration {
    Duration::from_millis(least_ms + prng.below(most_ms - least_ms))
}

#[expect(clippy::print_stderr, reason = "figures are there to be read")]
pub(crate) fn say(figures: &str) {
    eprintln!("{figures}");
}

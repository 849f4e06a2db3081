//! Runs `sinew check cluster` alongside a scenario to generate load, record every response and return a verdict.
//!
//! The load runs until the scenario finishes, so the result does not depend on the speed of the machine.

use std::fs;
use std::time::Duration;

use ::check::history::{Lock, Operation, Outcome, Request, Response};
use rustix::process::Signal;
use serde_json::Value;

use crate::support::background::Background;
use crate::support::cli::Cli;
use crate::support::scenario::{TIMEOUT, eventually, say};

/// Longer than any scenario; it is ended by Ctrl-C.
const DURATION: &str = "10m";
/// A request to an unresponsive node must not hold its client until the scenario is over.
const FAULT_TIMEOUT: &str = "2s";
/// Without faults, a request waits longer than the server's own timeout.
const PLANNED_TIMEOUT: &str = "30s";
/// About four clients for each account of the bank.
const CONTENTION: [&str; 2] = ["--clients=21", "--transactions"];
/// Concurrent transfers conflict, so fewer than these can succeed of those that began before a step.
const TRANSFERS_PER_STEP: usize = 4;
/// The errors that the load provokes, by letting its leases expire and its locks pass to others.
const PROVOKED_ERRORS: [&str; 2] = ["lease not found", "fence"];
/// A request for a lock that waits longer may outlive its lease, which the load records as an unknown outcome.
const LOCK_WAIT_NS_MAX: u64 = 1_000_000_000;
/// Acknowledged writes that make a verdict worth something.
const WRITES_MIN: usize = 50;

/// A running load with its judge.
pub(crate) struct Judge {
    process: Background,
    /// Holds `history`, which has one line for each response.
    files: tempfile::TempDir,
}

impl Judge {
    /// Starts the load against `endpoints`, and waits until it runs.
    pub(crate) async fn start(endpoints: &[String], seed: u64) -> Self {
        Self::start_with(endpoints, seed, FAULT_TIMEOUT, &["--clients=6"]).await
    }

    /// The same with mostly transactions over several keys.
    pub(crate) async fn of_transactions(endpoints: &[String], seed: u64) -> Self {
        Self::start_with(endpoints, seed, FAULT_TIMEOUT, &["--clients=6", "--transactions"]).await
    }

    /// The same for a scenario without faults, in which no request is abandoned for being slow.
    pub(crate) async fn of_planned_changes(endpoints: &[String], seed: u64) -> Self {
        Self::start_with(endpoints, seed, PLANNED_TIMEOUT, &["--clients=6", "--transactions"]).await
    }

    /// Like [`Judge::of_transactions`], with so many clients that most transactions conflict.
    pub(crate) async fn of_contention(endpoints: &[String], seed: u64) -> Self {
        Self::start_with(endpoints, seed, FAULT_TIMEOUT, &CONTENTION).await
    }

    /// The same for a scenario without faults.
    pub(crate) async fn of_contention_without_faults(endpoints: &[String], seed: u64) -> Self {
        Self::start_with(endpoints, seed, PLANNED_TIMEOUT, &CONTENTION).await
    }

    async fn start_with(endpoints: &[String], seed: u64, timeout: &str, flags: &[&str]) -> Self {
        let files = tempfile::tempdir().expect("a temporary directory");
        let command = Cli::new(["check", "cluster", "--duration", DURATION, "--rate", "200", "-w", "json"])
            .args(["--command-timeout", timeout, "--dial-timeout", "1s", "--seed", &seed.to_string()])
            .args(flags)
            .args(["--endpoints", &endpoints.join(",")])
            .arg("--record")
            .arg(files.path().join("history"));
        let judge = Self { process: command.timeout(2 * TIMEOUT).spawn_split(), files };
        judge.process.prints("The load is running").await;
        judge
    }

    /// Parses the history on another thread. The proxies run on this one, so all links would stall meanwhile.
    async fn operations(&self) -> Vec<Operation> {
        let file = self.files.path().join("history");
        let parse = move || {
            let history = fs::read_to_string(file).unwrap_or_default();
            // The first line is the header, and the last one may be incomplete.
            history.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
        };
        tokio::task::spawn_blocking(parse).await.expect("parsing does not panic")
    }

    /// Waits until transfers succeed that have not begun yet.
    pub(crate) async fn wait_for_transfers(&self, step: &str) {
        let wanted = self.transfers().await + TRANSFERS_PER_STEP;
        eventually(&format!("transfers {step}"), || async {
            // Parsing the history takes CPU time from the nodes.
            tokio::time::sleep(Duration::from_secs(1)).await;
            let transfers = self.transfers().await;
            if transfers >= wanted { Ok(()) } else { Err(format!("{transfers} of {wanted}")) }
        })
        .await;
        say(&format!("{wanted} transfers {step}"));
    }

    /// The number of transfers between accounts that have been acknowledged.
    async fn transfers(&self) -> usize {
        let is_transfer = |operation: &&Operation| match (&operation.request, operation.response()) {
            (Request::Txn(txn), Some(Response::Txn { succeeded: true, .. })) => {
                matches!(&txn.compares[..], [from, _] if String::from_utf8_lossy(&from.key).contains("bank"))
            }
            _ => false,
        };
        self.operations().await.iter().filter(is_transfer).count()
    }

    /// Whether the history so far has enough writes, and something to judge for every property.
    async fn has_enough(&self) -> Result<(), String> {
        let (mut writes, mut locks, mut events) = (0, 0, 0);
        for operation in self.operations().await {
            let Some(response) = operation.response() else { continue };
            writes += usize::from(operation.request.may_write());
            match (&operation.request, response) {
                // A lock has a lease, too.
                (Request::Lock(Lock::Acquire { .. }), Response::Lock { .. }) => locks += 1,
                (_, Response::Watch { batches }) => events += batches.iter().flat_map(|batch| &batch.events).count(),
                _ => {}
            }
            if writes > WRITES_MIN && locks > 0 && events > 0 {
                return Ok(());
            }
        }
        Err(format!("{writes} writes, {locks} locks, {events} events: {}", self.process.output()))
    }

    /// Ends the load once it has done enough. Fails the test unless a correct store could have given all answers.
    pub(crate) async fn verdict(mut self) -> Value {
        self.finish().await
    }

    /// Like [`Judge::verdict`], and also fails the test if a request had an unknown outcome or an unprovoked error.
    pub(crate) async fn verdict_without_errors(mut self) {
        self.finish().await;
        let mut errors = self.operations().await;
        errors.retain(|operation| match &operation.outcome {
            Outcome::Done { .. } => false,
            Outcome::Failed { reason } => !PROVOKED_ERRORS.iter().any(|provoked| reason.contains(provoked)),
            Outcome::Unknown => {
                let has_waited = operation.returned.is_some_and(|at| at - operation.invoked > LOCK_WAIT_NS_MAX);
                !(has_waited && matches!(operation.request, Request::Lock(Lock::Acquire { .. })))
            }
        });
        assert!(errors.is_empty(), "{} errors, starting with {:?}", errors.len(), &errors[..errors.len().min(10)]);
    }

    async fn finish(&mut self) -> Value {
        // Faults that follow each other quickly leave the clients little time between two elections.
        eventually("the load does enough to be judged", || self.has_enough()).await;
        let status = self.process.stop(Signal::INT).await;
        let text = self.process.stdout();
        let json: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{text}{}", self.process.output()));
        let properties = json["properties"].as_array().expect("a list");
        // Many unknown outcomes, as on a slow machine, exhaust the search for an order that ignores revisions. The
        // order of the revisions, which must be possible all the same, is such an order.
        let gave_up = |one: &Value| one["property"] == "linearizable" && one["verdict"] == "undecided";
        assert!(properties.iter().all(|one| one["verdict"] == "possible" || gave_up(one)), "{text}");
        assert_eq!(status.code(), Some(i32::from(properties.iter().any(gave_up))), "{text}{}", self.process.output());
        assert_eq!(json["run"]["came_back"], true, "{text}");
        assert!(json["run"]["writes"].as_u64() > Some(WRITES_MIN as u64), "{text}");
        for property in ["revision-order", "linearizable", "session", "watch", "lease", "lock"] {
            let found = properties.iter().find(|one| one["property"] == property).expect("the property");
            assert!(found["judged"].as_u64() > Some(0) || gave_up(found), "{property} judged nothing: {text}");
        }
        json
    }
}

//! Executes one run, from its configuration to its report.

use std::mem::DropGuard;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::config::Config;
use crate::counters::Counters;
use crate::plan::plan;
use crate::report::{Failure, FailureKind, Report, Verdict};
use crate::timeline::Timeline;
use crate::world::World;

/// Executes a run. A panic in the code under test is reported as a failure, and the rest of that report is empty.
#[must_use]
pub fn run(config: &Config) -> Report {
    let plan = config.plan.clone().unwrap_or_else(|| plan(config));
    base::planted::plant(config.defect);
    let planted = DropGuard::new(None, base::planted::plant);
    let run = || catch_unwind(AssertUnwindSafe(|| World::new(config, &plan).run()));
    let (result, coverage) = plan.shape.thresholds.apply(run);
    drop(planted);
    result.map(|report| Report { coverage, ..report }).unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().cloned();
        let message = message.or_else(|| panic.downcast_ref::<&str>().map(|message| (*message).to_owned()));
        let detail = message.unwrap_or_else(|| "a panic without a message".to_owned());
        Report {
            verdict: Verdict::Failed(Failure { at: None, kind: FailureKind::Panic, detail }),
            trace_hash: 0,
            simulated_us: 0,
            counters: Counters::default(),
            coverage,
            effects: std::collections::BTreeMap::new(),
            history: Vec::new(),
            recorded: check::History::default(),
            timeline: Timeline::default(),
            lines: Vec::new(),
        }
    })
}

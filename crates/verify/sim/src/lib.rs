//! A deterministic simulator: a whole cluster in one thread and in virtual time, with injected faults.
//!
//! [`run()`] takes a [`Config`] and returns a [`Report`]. The node, the write-ahead log and the state machine are the
//! production code. Clock, network, disks and threads are models: this is the second host of `node`, after the server.
//!
//! ```text
//!  config ──► plan: faults, operations (plain data, may be given) ──► world ──► report
//!                                                                       │
//!    schedule: one queue of everything ◄──► machine: disk, engine, process (node, log, apply, io)
//!    network: unreliable links, cuts, clogs       clients: one request each at a time, history
//!    ledger: what is synced ── every promise      agreement: what all replicas share
//! ```
//!
//! [`shrink()`] reduces a failing run to a smaller one, and [`report_html`] shows a run as a page.
//!
//! Invariant: a run is a function of its configuration, byte for byte. The crate prints nothing.

mod agreement;
mod availability;
mod backup;
mod clock;
mod commit;
mod compare;
mod config;
mod confirmations;
mod counters;
mod elastic;
mod fault;
mod groups;
mod growth;
mod history;
mod history_check;
mod html;
mod identity;
mod import_source;
mod leases;
mod ledger;
mod locks;
mod machine;
mod meetings;
mod members;
mod network;
mod plan;
mod planted;
mod random;
mod replica_ledger;
mod report;
mod restrictions;
mod revisions;
mod routes;
mod run;
mod schedule;
mod settled;
mod shrink;
mod soak;
mod split_ledger;
mod stored_logs;
mod stores;
mod timeline;
mod trace;
mod transactions;
mod watches;
mod workload;
mod world;

pub use availability::{BrokenLinks, Outage, Saturated, Scenario, Services, Victim};
pub use commit::{CommitFault, CommitRow};
pub use compare::{Measurements, Play, Row, Script, play};
pub use config::{Config, JobWork, Profile, Releases};
pub use counters::{Counter, Counters};
pub use elastic::{MoveStep, Task};
pub use fault::{CommitStep, Damage, Fault, FaultKind, Link, Weather};
pub use growth::{Disruption, Goal, SplitStep};
pub use history::{ClientReply, ClientRequest, Held, Operation};
pub use html::report_html;
pub use plan::{Plan, PlannedFault, Shape, plan};
pub use planted::{Aim, HUNTS, Hunt};
pub use report::{Failure, FailureKind, Report, Verdict};
pub use run::run;
pub use shrink::{Shrunk, shrink};
pub use soak::{Tally, soak};
pub use timeline::{Cut, Locked, Span, SpanKind, Timeline, Traffic};
pub use trace::Line;
pub use watches::WatchRecord;
pub use workload::{Intent, LISTS_PREFIX, PlannedOperation, key_bytes, list_bytes};
pub use world::testbed::{Received, Testbed, TestbedClient};

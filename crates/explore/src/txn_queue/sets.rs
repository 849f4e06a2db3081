//! The exhaustive searches.
//!
//! Invariant: each names the situations that it exists for, and fails if it does not reach them.

use base::Revision;
use bytes::Bytes;
use mvcc::{Command, Compare, CompareResult, CompareTarget, Op, Put, RangeRequest, Txn};
use txn::CommitProtocol;

use super::requests::{GROUPS, Request, attach, put};
use super::{Budget, Config, Situation as S};

/// The searches of every test run.
#[must_use]
pub fn small() -> Vec<Config> {
    let mut searches = coarse();
    searches.retain(|config| !["pairs", "plain-end", "switch", "seal", "recovery"].contains(&config.name));
    searches
}

/// Under parallel commit, with immediate responses.
fn coarse() -> Vec<Config> {
    let none = Budget::default();
    let failing = txn(&[("c", "9")], vec![set("a", "3")], Vec::new());
    let branching = txn(&[("c", "9")], vec![set("c", "3")], vec![set("a", "3")]);
    let reader = txn(&[], vec![get("a", 0), set("d", "4")], Vec::new());
    let past = txn(&[], vec![get("a", 2), set("d", "4")], Vec::new());
    let attaching = txn(&[], vec![Op::Put(attach("b", "5")), set("d", "5")], Vec::new());
    let keeping = txn(&[], vec![Op::Put(Put { ignore_lease: true, ..put("b", "6") }), set("c", "6")], Vec::new());
    let creating = txn(&[], vec![set("b", "8"), set("d", "8")], Vec::new());
    let fenced = txn(&[("a", "0"), ("b", "8")], vec![set("c", "8")], Vec::new());
    let write = Request::new(Command::Put(put("a", "7")));
    let locking = Request { is_locking: true, ..swap() };
    vec![
        search("swap", &[blind(), swap()], none, &[S::EarlyVote, S::DelayedVote, S::DelayedWrite, S::EarlyFailure]),
        search("abort", &[failing, swap()], none, &[S::DelayedVote, S::EarlyFailure]),
        search("branches", &[branching, swap()], none, &[S::Narrowed]),
        search("pairs", &[blind(), reader, write.clone()], none, &[S::IncompleteVote, S::Conflict]),
        search("write", &[swap(), write], none, &[S::Conflict]),
        search("reject", &[attaching.clone(), keeping], none, &[S::Rejected, S::DelayedVote]),
        search("end", &[attaching, Request::end(&GROUPS[..2])], none, &[S::EndWaits, S::LeaseSealed]),
        search("plain-end", &[creating, fenced, Request::end(&GROUPS[..1])], none, &[S::EndSkipped]),
        search("switch", &[locking, blind()], none, &[S::LocksMeetQueue, S::QueueMeetsLocks]),
        search("compaction", &[blind(), past], Budget { compactions: 1, ..none }, &[S::Compacted]),
        search("seal", &[blind(), swap()], Budget { seals: 1, ..none }, &[S::WriteAfterSeal, S::VoteAfterSeal]),
        search("election", &[blind(), swap()], Budget { elections: 1, ..none }, &[S::ElectedWhileBlocked]),
        search("recovery", &[blind()], Budget { recoveries: 1, ..none }, &[S::RecoveryCommits]),
        search(
            "lost-revision",
            &[blind()],
            Budget { lost_revisions: 1, resends: 1, ..none },
            &[S::RevisionsDiffer, S::MissedRevision],
        ),
    ]
}

/// The searches of the soak, including those with more faults or with every delay.
#[must_use]
pub fn large(protocol: CommitProtocol) -> Vec<Config> {
    let mut searches = coarse();
    // Decision records multiply the states, so the other combinations are left to the walks.
    match protocol {
        CommitProtocol::Parallel => {
            let reader = txn(&[], vec![get("a", 0), set("d", "4")], Vec::new());
            let budget = Budget { losses: 1, ..Budget::default() };
            let losses = search("losses", &[blind(), reader], budget, &[S::IncompleteVote]);
            searches.push(Config { is_coarse: false, ..losses });
        }
        CommitProtocol::TwoPhase | CommitProtocol::ThreePhase => {
            searches.retain(|config| ["swap", "abort", "write", "end"].contains(&config.name));
        }
    }
    searches.into_iter().map(|config| Config { protocol, ..config }).collect()
}

fn search(name: &'static str, requests: &[Request], budget: Budget, goals: &'static [S]) -> Config {
    Config { name, protocol: CommitProtocol::Parallel, requests: requests.to_vec(), budget, is_coarse: true, goals }
}

fn blind() -> Request {
    txn(&[], vec![set("a", "1"), set("c", "1")], Vec::new())
}

fn swap() -> Request {
    txn(&[("a", "0")], vec![set("a", "2"), set("b", "2"), set("c", "2")], Vec::new())
}

/// A transaction that checks whether keys have these values.
fn txn(values: &[(&'static str, &'static str)], success: Vec<Op>, failure: Vec<Op>) -> Request {
    let compares = values.iter().map(|&(key, value)| Compare {
        key: key.into(),
        range_end: Bytes::new(),
        result: CompareResult::Equal,
        target: CompareTarget::Value(value.into()),
    });
    Request::new(Command::Txn(Txn { compares: compares.collect(), success, failure }))
}

fn set(key: &'static str, value: &'static str) -> Op {
    Op::Put(put(key, value))
}

fn get(key: &'static str, revision: i64) -> Op {
    Op::Range(RangeRequest { key: key.into(), revision: Revision(revision), ..RangeRequest::default() })
}

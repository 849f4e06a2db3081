//! The exhaustive searches.
//!
//! Invariant: each names the situations that it exists for, and fails if it does not reach them.

use base::Revision;
use bytes::Bytes;
use mvcc::{Command, Compare, CompareResult, CompareTarget, DeleteRange, Op, Put, RangeRequest, Txn};
use txn::CommitProtocol;

use super::memo::Memos;
use super::requests::{GROUPS, Old, OldCoordinator, Request, attach, put};
use super::{Budget, Config, Delays, Situation as S};
use Size::{Large, Medium, Small};

/// The tier of tests that has time for a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Size {
    /// Every test run.
    Small,
    /// The slow tests.
    Medium,
    /// The soak.
    Large,
}

/// All searches of a protocol.
#[must_use]
pub fn searches(protocol: CommitProtocol) -> Vec<Config> {
    let mut searches = Searches { protocol, all: Vec::new() };
    searches.add_queues();
    searches.add_lease_ends();
    searches.add_recoveries();
    searches.add_faults();
    searches.add_forgetting();
    searches.add_old_logs();
    searches.add_old_leaders();
    searches.all
}

struct Searches {
    protocol: CommitProtocol,
    all: Vec<Config>,
}

/// The size of a search under parallel, two-phase and three-phase commit. It is left out for the missing ones.
type Sizes = &'static [Size];

const SMALL: Sizes = &[Small, Small, Small];
const GROWING: Sizes = &[Small, Small, Medium];
const RECOVERED: &[S] = &[S::RecoveryCommits, S::RecoveryAborts];
const USUAL: Delays = Delays { entries: false, responses: false, outcomes: true };
const LATE_ENTRIES: Delays = Delays { entries: true, ..USUAL };
const LATE_RESPONSES: Delays = Delays { responses: true, ..USUAL };

impl Searches {
    fn add(&mut self, sizes: Sizes, config: Config) {
        let nth = CommitProtocol::ALL.iter().position(|protocol| *protocol == self.protocol).expect("a protocol");
        self.all.extend(sizes.get(nth).map(|&size| Config { protocol: self.protocol, size, ..config }));
    }

    /// The same, but three-phase commit delivers outcomes at once. It would otherwise have millions of states.
    fn add_reduced(&mut self, sizes: Sizes, mut config: Config) {
        config.delays.outcomes = self.protocol != CommitProtocol::ThreePhase;
        self.add(sizes, config);
    }

    /// Requests that conflict in the state machines.
    fn add_queues(&mut self) {
        let none = Budget::default();
        let failing = txn(&[("c", "9")], vec![set("a", "3")], Vec::new());
        let branching = txn(&[("c", "9")], vec![set("c", "3")], vec![set("a", "3")]);
        let past = txn(&[], vec![get("a", 2), set("d", "4")], Vec::new());
        let scanning = txn(&[], vec![range("a", "c"), set("c", "4")], Vec::new());
        let swapped = &[S::EarlyVote, S::DelayedVote, S::DelayedWrite, S::EarlyFailure];
        self.add(SMALL, search("swap", &[blind(), swap()], none, swapped));
        self.add(SMALL, search("abort", &[failing, swap()], none, &[S::DelayedVote, S::EarlyFailure]));
        self.add(SMALL, search("branches", &[branching, swap()], none, &[S::Narrowed]));
        self.add(SMALL, search("phantom", &[creating(), scanning], none, &[S::IncompleteVote]));
        self.add(SMALL, search("write", &[swap(), write()], none, &[S::Conflict]));
        self.add(SMALL, search("reject", &[attaching(), keeping("b")], none, &[S::Rejected, S::DelayedVote]));
        let pairs = search("pairs", &[blind(), reader(), write()], none, &[S::IncompleteVote, S::Conflict]);
        self.add(&[Small, Small, Large], pairs);
        let compaction = Budget { compactions: 1, ..none };
        self.add(GROWING, search("compaction", &[blind(), past], compaction, &[S::Compacted]));
        let sealed = &[S::WriteAfterSeal, S::VoteAfterSeal];
        self.add(GROWING, search("seal", &[blind(), swap()], Budget { seals: 1, ..none }, sealed));
    }

    /// The end of a lease races with each way to use that lease, and with a put that attaches a key to it.
    fn add_lease_ends(&mut self) {
        let none = Budget::default();
        let joint = Request::end(&GROUPS[..2]);
        let plain = Request::end(&GROUPS[..1]);
        let attach = Request::new(Command::Put(attach("b", "7")));
        let fenced = txn(&[("a", "0"), ("b", "8")], vec![set("c", "8")], Vec::new());
        let delete = DeleteRange { key: "a".into(), range_end: "d".into(), prev_kv: true };
        self.add(SMALL, search("end", &[attaching(), joint.clone()], none, &[S::EndWaits, S::LeaseSealed]));
        self.add(&[Small], search("plain-end", &[creating(), fenced, plain.clone()], none, &[S::EndSkipped]));
        for (name, user, skipped) in [
            ("attach", attaching(), &[S::EndSkipped][..]),
            ("detach", blind(), &[S::EndSkipped]),
            ("keep", keeping("a"), &[S::EndSkipped]),
            ("delete", Request::new(Command::DeleteRange(delete)), &[S::EndSkipped]),
            // With its complete vote, a reader no longer keeps the lease alive.
            ("read", txn(&[], vec![range("a", "c"), set("d", "4")], Vec::new()), &[]),
        ] {
            let requests = [user.clone(), attach.clone(), joint.clone()];
            self.add(&[Small, Large, Large], search(&format!("end-{name}"), &requests, none, &[S::EndWaits]));
            let requests = [user, attach.clone(), plain.clone()];
            self.add(&[Small], search(&format!("plain-end-{name}"), &requests, none, skipped));
        }
    }

    /// Recoveries race with the coordinator of one transaction, and with each other.
    fn add_recoveries(&mut self) {
        let recovery = Budget { recoveries: 1, ..Budget::default() };
        let (timed_out, competing): (&[S], &[S]) = match self.protocol {
            CommitProtocol::Parallel => (RECOVERED, RECOVERED),
            CommitProtocol::TwoPhase => (RECOVERED, &[S::RecoveryCommits, S::RecoveryOutbid]),
            CommitProtocol::ThreePhase => (&[S::AbortedAlone], &[S::RecoveryCommits, S::RecoveryOutbid]),
        };
        self.add(SMALL, single("recovery", recovery, RECOVERED));
        self.add_reduced(SMALL, single("timeout", Budget { timeouts: 1, ..recovery }, timed_out));
        // With a single acceptor, the preempted one has time for another attempt.
        let resends = u8::from(self.protocol == CommitProtocol::TwoPhase);
        self.add_reduced(SMALL, single("recoveries", Budget { recoveries: 2, resends, ..recovery }, competing));
        let abandoned = &[S::Abandoned, S::RecoveryCommits];
        self.add_reduced(SMALL, single("crash", Budget { crashes: 1, ..recovery }, abandoned));
        self.add_reduced(SMALL, single("duplicate", Budget { duplicates: 1, ..recovery }, RECOVERED));
        let loss = Budget { losses: 1, resends: 1, ..recovery };
        self.add_reduced(&[Medium, Small, Large], single("loss", loss, RECOVERED));
        let responses = single("late-responses", recovery, RECOVERED);
        self.add_reduced(GROWING, Config { delays: LATE_RESPONSES, ..responses });
        self.add_reduced(GROWING, Config { delays: LATE_ENTRIES, ..single("late-entries", recovery, RECOVERED) });
        let election = single("recovered-election", Budget { elections: 1, ..recovery }, &[S::Gap, S::RecoveryCommits]);
        self.add_reduced(&[Medium, Small, Large], Config { delays: LATE_ENTRIES, ..election });
        let restart = search("restart", &[blind()], Budget { resends, ..recovery }, RECOVERED);
        self.add(&[Medium, Small], restart);
        let queued = search("queued-recovery", &[blind(), successor()], recovery, &[S::RecoveryAborts, S::DelayedVote]);
        self.add_reduced(&[Medium, Small, Large], Config { restarts: false, ..queued });
    }

    /// Faults that the coordinator overcomes alone.
    fn add_faults(&mut self) {
        let resend = Budget { resends: 1, ..Budget::default() };
        let responses = single("lost-response", Budget { losses: 1, ..resend }, &[]);
        self.add(SMALL, Config { delays: LATE_RESPONSES, ..responses });
        let election = single("election", Budget { elections: 1, ..resend }, &[S::Gap]);
        self.add_reduced(SMALL, Config { delays: LATE_ENTRIES, ..election });
        let missed = &[S::RevisionsDiffer, S::MissedRevision];
        self.add(SMALL, search("lost-revision", &[blind()], Budget { lost_revisions: 1, ..resend }, missed));
        let election = Budget { elections: 1, ..Budget::default() };
        self.add(GROWING, search("queued-election", &[blind(), swap()], election, &[S::ElectedWhileBlocked]));
        let loss = Budget { losses: 1, ..Budget::default() };
        let pairs = search("lost-pairs", &[blind(), reader()], loss, &[S::IncompleteVote, S::ReadsMissing]);
        self.add(&[Small, Medium], Config { delays: Delays { entries: true, ..LATE_RESPONSES }, ..pairs });
    }

    /// Partitions forget a transaction, or are removed, while messages about it are in flight.
    fn add_forgetting(&mut self) {
        let forget = Budget { forgets: 1, ..Budget::default() };
        let late = &[S::Forgotten, S::FinishedToForget, S::Late];
        let unknown = &[S::Forgotten, S::FinishedToForget, S::Unknown];
        self.add(SMALL, single("forgetting", Budget { forgets: 2, duplicates: 1, ..forget }, late));
        self.add_reduced(GROWING, single("forgotten-recovery", Budget { recoveries: 1, ..forget }, unknown));
        let twice = Budget { forgets: 2, recoveries: 1, ..forget };
        self.add_reduced(&[Medium, Medium, Large], single("forgotten-twice", twice, unknown));
        self.add(&[Large, Large], single("forgotten-recoveries", Budget { recoveries: 2, ..forget }, unknown));
        let removal = Budget { seals: 1, removals: 1, ..forget };
        self.add(SMALL, single("removal", removal, &[S::FoundRemoved]));
        let recovered = single("removed-recovery", Budget { recoveries: 1, ..removal }, &[S::FoundRemoved]);
        self.add_reduced(&[Medium, Medium, Large], recovered);
    }

    /// The stores begin with the records of a transaction with locks, beside a new transaction and a write.
    fn add_old_logs(&mut self) {
        let none = Budget::default();
        let recovery = Budget { recoveries: 1, ..none };
        let beside = |name: &str, old, budget, goals| Config {
            restarts: false,
            ..search(name, &[old, blind(), write()], budget, goals)
        };
        let gone = |prepared, later_entries| old(swap(), prepared, OldCoordinator::Gone { later_entries });
        let waits = &[S::LocksAbort, S::WaitsForLocks, S::QueueMeetsLocks];
        self.add_reduced(SMALL, beside("old-first", gone(&[0], 0), recovery, waits));
        self.add(GROWING, beside("old-second", gone(&[1], 0), recovery, &[S::LocksAbort, S::QueueMeetsLocks]));
        let acceptors = match self.protocol {
            CommitProtocol::Parallel => 0,
            CommitProtocol::TwoPhase => 1,
            CommitProtocol::ThreePhase => 3,
        };
        for entries in 0..=acceptors + 1 {
            let (sizes, goals): (_, &[S]) = match entries {
                _ if 2 * entries > acceptors || acceptors == 0 => (GROWING, &[S::LocksCommit]),
                0 => (GROWING, &[S::LocksAbort]),
                _ => (SMALL, &[S::LocksCommit, S::LocksAbort]),
            };
            self.add(sizes, beside(&format!("old-both-{entries}"), gone(&[0, 1], entries), recovery, goals));
        }
        if self.protocol == CommitProtocol::TwoPhase {
            for (entries, goals) in [(0, &[S::LocksAbort]), (1, &[S::LocksCommit])] {
                let mut apart = gone(&[0, 1], entries);
                apart.old = apart.old.map(|old| Old { decider: Some(GROUPS[2]), ..old });
                self.add(SMALL, beside(&format!("old-apart-{entries}"), apart, recovery, goals));
            }
        }
        let running = |prepared| old(swap(), prepared, OldCoordinator::Running);
        self.add(SMALL, beside("old-running-both", running(&[0, 1]), none, &[S::LocksCommit, S::WaitsForLocks]));
        self.add(GROWING, beside("old-running-second", running(&[1]), none, &[S::LocksAbort, S::LocksMeetQueue]));
        let requests = [running(&[0, 1]), write()];
        let election = search("old-election", &requests, Budget { elections: 1, ..none }, &[S::LocksCommit]);
        self.add(SMALL, Config { delays: LATE_ENTRIES, ..election });
    }

    /// A leader of an earlier release prepares such a transaction late, so it commits above the revisions of writes.
    fn add_old_leaders(&mut self) {
        let upgrade = Budget { old_leaders: 1, ..Budget::default() };
        let reading = old(txn(&[("a", "0")], vec![set("c", "2")], Vec::new()), &[0], OldCoordinator::Running);
        let unrelated = || Request::new(Command::Put(put("b", "7")));
        let requests = [reading.clone(), unrelated(), unrelated(), write()];
        let waits = &[S::LocksCommit, S::OutcomeWaits, S::WaitsForLocks];
        self.add(&[Small, Small, Large], search("old-leader", &requests, upgrade, waits));
        let requests = [reading, unrelated(), Request::end(&GROUPS[..1])];
        self.add(&[Small, Small, Large], search("old-lease", &requests, upgrade, &[S::LocksCommit, S::EndSkipped]));
    }
}

impl Config {
    /// For scenarios: a transaction that waits in the queue, and two recoveries. It is too large for a search.
    #[must_use]
    pub fn queued_recoveries() -> Self {
        search("queued-recoveries", &[blind(), successor()], Budget { recoveries: 2, ..Budget::default() }, &[])
    }

    /// Any partition loses its quorum at any moment of a transaction. Only three-phase commit passes this search.
    #[must_use]
    pub fn outage(protocol: CommitProtocol) -> Self {
        let budget = Budget { outages: 1, crashes: 1, ..Budget::default() };
        Self { protocol, ..single("outage", budget, &[S::OpenAtOutage, S::Abandoned]) }
    }
}

/// One transaction that does not restart.
fn single(name: &str, budget: Budget, goals: &[S]) -> Config {
    Config { restarts: false, ..search(name, &[blind()], budget, goals) }
}

fn search(name: &str, requests: &[Request], budget: Budget, goals: &[S]) -> Config {
    Config {
        name: name.to_owned(),
        protocol: CommitProtocol::Parallel,
        size: Small,
        requests: requests.to_vec(),
        budget,
        delays: USUAL,
        restarts: true,
        goals: goals.to_vec(),
        memos: Memos::default(),
    }
}

/// The request as a transaction with locks that has prepared in these partitions.
fn old(request: Request, prepared: &[usize], coordinator: OldCoordinator) -> Request {
    let prepared = prepared.iter().map(|partition| GROUPS[*partition]).collect();
    Request { old: Some(Old { prepared, coordinator, decider: None }), ..request }
}

fn blind() -> Request {
    txn(&[], vec![set("a", "1"), set("c", "1")], Vec::new())
}

fn swap() -> Request {
    txn(&[("a", "0")], vec![set("a", "2"), set("b", "2"), set("c", "2")], Vec::new())
}

/// It cannot vote before [`blind`] has ended, and succeeds if that commits.
fn successor() -> Request {
    txn(&[("a", "1")], vec![set("a", "2"), set("c", "2")], Vec::new())
}

fn reader() -> Request {
    txn(&[], vec![get("a", 0), set("d", "4")], Vec::new())
}

fn creating() -> Request {
    txn(&[], vec![set("b", "8"), set("d", "8")], Vec::new())
}

fn attaching() -> Request {
    txn(&[], vec![Op::Put(attach("b", "5")), set("d", "5")], Vec::new())
}

fn keeping(key: &'static str) -> Request {
    txn(&[], vec![Op::Put(Put { ignore_lease: true, ..put(key, "6") }), set("c", "6")], Vec::new())
}

fn write() -> Request {
    Request::new(Command::Put(put("a", "7")))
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

fn range(from: &'static str, to: &'static str) -> Op {
    Op::Range(RangeRequest { key: from.into(), range_end: to.into(), ..RangeRequest::default() })
}

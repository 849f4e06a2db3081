//! The searches of the revision oracle: a small set that every test run exhausts, and for each planted defect the
//! search or scenario that must find it.

use std::str::FromStr;

use base::planted::Defect;
use node::revision_oracle::Confirmer;

use super::world::Budget;
use super::{Config, Situation};

const NOTHING: Budget = Budget {
    clock_elections: 0,
    partition_elections: 0,
    writes: 0,
    reads: 0,
    calls: 0,
    repeats: 0,
    resends: 0,
    reminders: 0,
    duplicates: 0,
    crashes: 0,
    imports: 0,
};

const BASE: Config = Config {
    name: "",
    nodes: 2,
    partitions: 1,
    window: 2,
    requests_confirm: false,
    confirmer: Confirmer::Leader,
    is_settled: false,
    has_unnamed_requests: false,
    is_unreserved: false,
    has_split: false,
    transactions: 0,
    is_faultless: false,
    budget: NOTHING,
    goals: &[],
    states_max: usize::MAX,
};

/// A search in which all replicas are settled.
const fn search(name: &'static str, budget: Budget, goals: &'static [Situation]) -> Config {
    Config { name, budget, goals, window: 8, requests_confirm: true, is_settled: true, ..BASE }
}

/// The same with requesters that confirm the oracle's leader.
const fn at_once(name: &'static str, budget: Budget, goals: &'static [Situation]) -> Config {
    Config { confirmer: Confirmer::Requester, ..search(name, budget, goals) }
}

/// Small exhaustive searches. Together they cover every pair of: an election of either kind, a read, and two writes.
#[must_use]
pub fn small() -> Vec<Config> {
    use Situation::{
        Inherited, LateResponse, NewOracle, OldOracle, Read, ReadImported, ReadOvertaken, Void, Written, WrittenLater,
    };
    let all = [
        Config {
            name: "clock",
            budget: Budget { clock_elections: 1, writes: 2, ..NOTHING },
            goals: &[Written, NewOracle, OldOracle],
            ..BASE
        },
        Config {
            name: "clock-reads",
            budget: Budget { clock_elections: 1, writes: 1, reads: 1, ..NOTHING },
            goals: &[Written, Read, NewOracle, OldOracle],
            ..BASE
        },
        Config {
            name: "partition",
            budget: Budget { partition_elections: 2, writes: 2, ..NOTHING },
            goals: &[Written, WrittenLater, Void],
            ..BASE
        },
        Config {
            name: "partition-reads",
            budget: Budget { partition_elections: 1, writes: 1, reads: 1, ..NOTHING },
            goals: &[Written, WrittenLater, Read, ReadOvertaken],
            ..BASE
        },
        Config {
            name: "repeats",
            budget: Budget { writes: 1, reads: 1, repeats: 1, ..NOTHING },
            goals: &[Written, Read, LateResponse],
            ..BASE
        },
        Config {
            name: "duplicates",
            budget: Budget { writes: 1, reads: 1, duplicates: 1, ..NOTHING },
            goals: &[Written, Read],
            ..BASE
        },
        Config {
            name: "crash",
            budget: Budget { partition_elections: 1, writes: 1, crashes: 1, ..NOTHING },
            goals: &[Written, WrittenLater],
            ..BASE
        },
        Config {
            name: "reservations",
            window: 1,
            requests_confirm: true,
            is_unreserved: true,
            budget: Budget { clock_elections: 1, writes: 2, ..NOTHING },
            goals: &[Written, NewOracle, OldOracle, Inherited],
            ..BASE
        },
        Config {
            name: "reservations-crash",
            is_unreserved: true,
            budget: Budget { clock_elections: 1, writes: 1, crashes: 1, ..NOTHING },
            goals: &[Written, NewOracle, Inherited],
            ..BASE
        },
        Config {
            name: "import",
            budget: Budget { imports: 1, writes: 1, reads: 1, ..NOTHING },
            goals: &[Written, ReadImported],
            ..BASE
        },
        Config {
            name: "import-reads",
            budget: Budget { imports: 1, clock_elections: 1, reads: 1, ..NOTHING },
            goals: &[ReadImported, NewOracle],
            ..BASE
        },
        Config {
            name: "import-crash",
            budget: Budget { imports: 1, clock_elections: 1, writes: 1, crashes: 1, ..NOTHING },
            goals: &[Written, NewOracle, Inherited],
            ..BASE
        },
    ];
    // In the largest search, no request's confirmation matters.
    let confirming = all[..4].iter().filter(|config| config.name != "partition");
    let confirming = confirming.map(|config| Config { requests_confirm: true, ..config.clone() });
    all.iter().cloned().chain(confirming).collect()
}

/// Small exhaustive searches of reads that rely on grants.
#[must_use]
pub fn with_grants() -> Vec<Config> {
    use Situation::{LateResponse, NewOracle, Read, ReadByGrants, ReadImported, ReadOvertaken, ReadSealed, Written};
    let one_each = Budget { writes: 1, reads: 1, ..NOTHING };
    vec![
        search("grants-clock", Budget { clock_elections: 1, ..one_each }, &[ReadByGrants, NewOracle]),
        search("grants-partition", Budget { partition_elections: 1, ..one_each }, &[ReadByGrants, ReadOvertaken]),
        search("grants-repeats", Budget { repeats: 1, ..one_each }, &[ReadByGrants, LateResponse]),
        search("grants-duplicates", Budget { duplicates: 1, ..one_each }, &[ReadByGrants, LateResponse]),
        search("grants-reads", Budget { reads: 2, ..one_each }, &[ReadByGrants]),
        search("grants-import", Budget { imports: 1, ..one_each }, &[Written, ReadImported]),
        Config { partitions: 2, ..search("grants-writes", Budget { writes: 2, ..one_each }, &[ReadByGrants]) },
        Config { has_unnamed_requests: true, ..search("grants-unnamed", one_each, &[ReadByGrants]) },
        // One read learns the epoch of the switch, and the next one the grant of the target.
        Config {
            partitions: 2,
            has_split: true,
            ..search("grants-split", Budget { reads: 2, ..one_each }, &[Written, Read, ReadSealed])
        },
    ]
}

/// Small exhaustive searches of the rules that save round trips: requesters confirm the oracle's leader, their requests
/// overlap or are resent, and holders get their grants from callers.
#[must_use]
pub fn without_waiting() -> Vec<Config> {
    use Situation::{HeldByGrants, NewOracle, OldOracle, Overlap, Read, ReadImported, ReadSealed, Written};
    let read = Budget { writes: 1, reads: 1, ..NOTHING };
    let call = Budget { writes: 1, calls: 1, ..NOTHING };
    let writes = Budget { writes: 2, ..NOTHING };
    vec![
        at_once("at-once-reads", Budget { clock_elections: 1, ..read }, &[Read, NewOracle, OldOracle]),
        at_once("at-once-writes", Budget { clock_elections: 1, ..writes }, &[Overlap, NewOracle, OldOracle]),
        at_once("at-once-resends", Budget { resends: 1, ..read }, &[Written, Read]),
        at_once("at-once-import", Budget { imports: 1, ..read }, &[Written, ReadImported]),
        search("overlap-reads", Budget { reads: 1, ..writes }, &[Overlap, Read]),
        search("overlap-resends", Budget { resends: 1, clock_elections: 1, ..writes }, &[Overlap, NewOracle]),
        search("calls", Budget { calls: 2, ..call }, &[HeldByGrants]),
        search("calls-clock", Budget { clock_elections: 1, ..call }, &[HeldByGrants, NewOracle]),
        search("calls-partition", Budget { partition_elections: 1, ..call }, &[HeldByGrants]),
        Config { partitions: 2, has_split: true, ..search("calls-split", call, &[Written, Read, ReadSealed]) },
    ]
}

/// Small exhaustive searches of transactions that are named to the oracle, first with leaders that confirm themselves
/// and then with requesters that do.
#[must_use]
pub fn with_transactions() -> Vec<Config> {
    use Situation::{NewOracle, OldOracle, OrderedTwice, Overlap, Prepared, Read, Vetoed, WrittenLater};
    let named = |name, budget, goals| Config { transactions: 1, ..search(name, budget, goals) };
    let faultless = |name, budget, goals| Config { is_faultless: true, ..named(name, budget, goals) };
    let read = Budget { reads: 1, ..NOTHING };
    let write = Budget { writes: 1, ..NOTHING };
    let all = [
        named("named-network-reads", read, &[Prepared, Vetoed, Read]),
        named("named-network-writes", write, &[Prepared, Vetoed, Overlap]),
        named("named-network-duplicates", Budget { duplicates: 1, ..write }, &[Prepared, Vetoed]),
        named("named-network-repeats", Budget { repeats: 1, ..read }, &[Prepared, Vetoed, Read]),
        named("named-clock-writes", Budget { clock_elections: 1, ..write }, &[Prepared, NewOracle, OldOracle]),
        named("named-clock-reads", Budget { clock_elections: 1, ..read }, &[Prepared, NewOracle, Read]),
        named("named-clock-resends", Budget { clock_elections: 1, resends: 1, ..NOTHING }, &[OrderedTwice]),
        named("named-partition-writes", Budget { partition_elections: 1, ..write }, &[Prepared, WrittenLater]),
        named("named-partition-reads", Budget { partition_elections: 1, ..read }, &[WrittenLater, Read]),
        faultless("faultless-reads", Budget { reads: 1, ..write }, &[Prepared, Overlap, Read]),
        faultless("faultless-resends", Budget { resends: 1, ..write }, &[Prepared, Overlap]),
        Config { window: 1, ..faultless("faultless-windows", write, &[Prepared]) },
        Config { transactions: 2, ..faultless("faultless-transactions", write, &[Prepared, Overlap]) },
        Config {
            partitions: 2,
            ..faultless("faultless-reminders", Budget { reminders: 2, ..NOTHING }, &[OrderedTwice])
        },
    ];
    // Promises multiply the states, and have no bearing on a request that is abandoned.
    let confirming = all.iter().filter(|config| config.budget.partition_elections + config.budget.repeats == 0);
    let confirming = confirming.map(|config| Config { confirmer: Confirmer::Requester, ..config.clone() });
    all.iter().cloned().chain(confirming).collect()
}

/// The search that must find a defect of the revision oracle. For defects too deep for a search, see [`scenario`].
#[must_use]
pub fn for_defect(defect: Defect) -> Option<Config> {
    let named = |name| {
        with_grants().into_iter().chain(without_waiting()).chain(with_transactions()).find(|config| config.name == name)
    };
    let budget = match defect {
        Defect::EarlierEpochTrusted | Defect::IdleSinceEarlierEpoch => return named("grants-clock"),
        Defect::SwitchKeepsEpoch | Defect::IdleDespiteSuccessor => return named("grants-split"),
        Defect::UnnamedGrantIgnored => return named("grants-unnamed"),
        Defect::GrantAtFirstRevision => return named("grants-writes"),
        Defect::DescendingResponseUsed | Defect::SettleAfterOldestRequest => return named("overlap-reads"),
        Defect::HolderUsesOwnGrants => return named("calls-partition"),
        Defect::OrderedWithoutAll | Defect::DescendingOrderUsed => return named("named-network-writes"),
        Defect::GrantToLastNamer | Defect::SettleIgnoresNames => return named("named-network-reads"),
        Defect::ClockWithoutProof => Budget { clock_elections: 1, writes: 1, reads: 1, ..NOTHING },
        Defect::ClockBeforeEpochStart | Defect::WindowNotDurable | Defect::WindowOfAnother => {
            Budget { clock_elections: 1, writes: 2, duplicates: 1, ..NOTHING }
        }
        Defect::RevisionsKept | Defect::RequestBeforeEpochStart => {
            Budget { partition_elections: 2, writes: 2, ..NOTHING }
        }
        Defect::SettleWithoutProof => Budget { partition_elections: 1, writes: 1, reads: 1, ..NOTHING },
        Defect::SettleIgnoresRequests | Defect::SettleAtCommit | Defect::ReadInParallel => {
            Budget { writes: 1, reads: 1, ..NOTHING }
        }
        Defect::RevisionsWhileImporting => Budget { imports: 1, writes: 1, ..NOTHING },
        Defect::StaleImportCursor => Budget { imports: 1, reads: 1, ..NOTHING },
        _ => return None,
    };
    Some(Config { name: defect.id(), window: 1, budget, states_max: 3_000_000, ..BASE })
}

/// A scripted scenario that exposes a defect too deep for a search. Each step is a prefix of its description.
#[must_use]
pub fn scenario(defect: Defect) -> Option<(Config, &'static [&'static str])> {
    let (budget, steps): (_, &[_]) = match defect {
        // The second leader writes twice with one question. Its first entry gives way to one of the first leader, who
        // does not know that it was replaced, and the second one survives.
        Defect::OneRevisionPerRound => (
            Budget { partition_elections: 2, writes: 4, reads: 1, ..NOTHING },
            &[
                "a client writes to g1 at n2",
                "n2 requests revisions",
                "n1 receives from n2: AllocateFor",
                "a quorum has confirmed that n1 leads g0",
                "n2 receives from n1: Time",
                "a client writes to g1 at n2",
                "n2 requests revisions",
                "n1 receives from n2: AllocateFor",
                "a quorum has confirmed that n1 leads g0",
                "n2 receives from n1: Time",
                "n1 leads g1 and finds []",
                "g1 decides",
                "n1 applies",
                "a client reads at n1",
                "n1 requests revisions",
                "n1 receives from n1: AllocateFor",
                "a quorum has confirmed that n1 leads g0",
                "n1 receives from n1: Grants",
                "n1 receives from n1: Settle",
                "a quorum has confirmed that n1 leads g1",
                "n1 receives from n1: Settled",
                "a client writes to g1 at n1",
                "a client writes to g1 at n1",
                "n1 requests revisions",
                "n1 receives from n1: AllocateFor",
                "a quorum has confirmed that n1 leads g0",
                "n1 receives from n1: Time",
                "n2 leads g1 and finds [2.n1:EpochStart, 1.n2:Write(1, 2), 2.n1:Write(3, 0)]",
                "g1 decides 1.n2:Write(1, 2)",
                "g1 decides 2.n1:Write(3, 0)",
            ],
        ),
        // The second read is served with the confirmation that was asked for the first one. In between another node
        // leads the partition, and writes.
        Defect::SettleOldProof => (
            Budget { partition_elections: 1, writes: 1, reads: 2, ..NOTHING },
            &[
                "a client reads at n2",
                "n2 requests revisions",
                "n1 receives from n2: AllocateFor",
                "a quorum has confirmed that n1 leads g0",
                "n2 receives from n1: Grants",
                "n2 receives from n2: Settle",
                "n1 leads g1 and finds []",
                "g1 decides",
                "n1 applies",
                "a client writes to g1 at n1",
                "n1 requests revisions",
                "n1 receives from n1: AllocateFor",
                "a quorum has confirmed that n1 leads g0",
                "n1 receives from n1: Time",
                "g1 decides",
                "a client reads at n2",
                "n2 requests revisions",
                "n1 receives from n2: AllocateFor",
                "a quorum has confirmed that n1 leads g0",
                "n2 receives from n1: Grants",
                "n2 receives from n2: Settle",
                "a quorum has confirmed that n2 leads g1",
                "n2 receives from n2: Settled",
                "n2 receives from n2: Settled",
            ],
        ),
        // The first leader reserves one revision and gives out two. Its successor starts after the reservation.
        Defect::WindowPastReservation => (
            Budget { clock_elections: 1, writes: 2, repeats: 1, ..NOTHING },
            &[
                "a client writes to g1 at n2",
                "a client writes to g1 at n2",
                "n2 requests revisions",
                "n1 receives from n2: AllocateFor",
                "a quorum has confirmed that n1 leads g0",
                "g0 decides",
                "n2 leads g0",
                "g0 decides",
                "n2 applies",
                "n2 applies",
                "n2 times out its requests",
                "n2 requests revisions",
                "n2 receives from n2: AllocateFor",
                "a quorum has confirmed that n2 leads g0",
                "g0 decides",
                "n2 applies",
            ],
        ),
        // Both participants name the transaction to a replaced oracle, whose successor has served a write.
        Defect::OrderUnconfirmed => (
            Budget { clock_elections: 1, writes: 1, ..NOTHING },
            &[
                "n2 leads g0",
                "g0 decides",
                "n2 applies",
                "g0 decides",
                "n2 applies",
                "a client writes to g1 at n2",
                "n2 requests revisions",
                "n2 receives from n2: Request",
                "n2 receives from n9: Promise",
                "n2 receives from n2: Unconfirmed",
                "g1 decides",
                "n2 admits transaction 0",
                "n2 requests revisions",
                "n1 receives from n2: Request",
                "n1 receives the name of transaction 0",
                "n2 receives from n1: Ordered",
                "g1 decides",
            ],
        ),
        // The revision of the transaction arrives after another node has led the partition, and has written.
        Defect::NamesKept => (
            Budget { partition_elections: 2, writes: 1, ..NOTHING },
            &[
                "n2 admits transaction 0",
                "n2 requests revisions",
                "n1 receives from n2: Request",
                "a quorum has confirmed that n1 leads g0",
                "n2 receives from n1: Confirmed",
                "n1 receives the name of transaction 0",
                "n1 leads g1",
                "g1 decides",
                "n1 applies",
                "a client writes to g1 at n1",
                "n1 requests revisions",
                "n1 receives from n1: AllocateFor",
                "a quorum has confirmed that n1 leads g0",
                "n1 receives from n1: Time",
                "g1 decides",
                "n2 leads g1",
                "n2 receives from n1: Ordered",
                "g1 decides",
                "g1 decides",
            ],
        ),
        _ => return None,
    };
    let is_unreserved = defect == Defect::WindowPastReservation;
    let window = if is_unreserved { 1 } else { 8 };
    let transactions = u8::from(matches!(defect, Defect::OrderUnconfirmed | Defect::NamesKept));
    let confirmer = if defect == Defect::OrderUnconfirmed { Confirmer::Requester } else { Confirmer::Leader };
    Some((Config { name: defect.id(), window, confirmer, is_unreserved, transactions, budget, ..BASE }, steps))
}

impl FromStr for Config {
    type Err = String;

    /// Parses comma-separated `name=number` bounds. The defaults are two nodes, one partition, windows of two
    /// revisions, and 0 for everything else.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut config = Self { name: "custom", ..BASE };
        for bound in text.split(',') {
            let wrong = || format!("{bound:?} is not a valid bound; example: writes=2,reads=1,clock_elections=1");
            let (name, number) = bound.split_once('=').ok_or_else(wrong)?;
            let number: u8 = number.parse().map_err(|_| wrong())?;
            let budget = &mut config.budget;
            match name {
                "nodes" => config.nodes = number.clamp(1, 5).into(),
                "partitions" => config.partitions = number.clamp(1, 5).into(),
                "window" => config.window = number.clamp(1, 9).into(),
                "questions_confirm" => config.requests_confirm = number > 0,
                "settled" => config.is_settled = number > 0,
                "unnamed_requests" => config.has_unnamed_requests = number > 0,
                "unreserved" => config.is_unreserved = number > 0,
                "requesters_confirm" => {
                    config.confirmer = if number > 0 { Confirmer::Requester } else { Confirmer::Leader };
                }
                "transactions" => config.transactions = number,
                "faultless" => config.is_faultless = number > 0,
                "reminders" => budget.reminders = number,
                "clock_elections" => budget.clock_elections = number,
                "partition_elections" => budget.partition_elections = number,
                "writes" => budget.writes = number,
                "reads" => budget.reads = number,
                "repeats" => budget.repeats = number,
                "resends" => budget.resends = number,
                "duplicates" => budget.duplicates = number,
                "imports" => budget.imports = number.min(9),
                "crashes" => budget.crashes = number,
                _ => return Err(wrong()),
            }
        }
        Ok(config)
    }
}

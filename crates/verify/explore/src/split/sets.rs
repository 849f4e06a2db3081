//! The searches that are run.

use base::planted::Defect;

use super::{Budget, Config, Situation, Source};

/// The searches that every test run exhausts.
#[must_use]
pub fn small(source: Source) -> Vec<Config> {
    let none = Budget::default();
    let search = |name, budget, goals| Config {
        name,
        source,
        initial_keys: &[0, 1],
        written_keys: &[0],
        page_events_max: 8,
        has_catch_ups: false,
        budget,
        goals,
    };
    let commit =
        search("commit", Budget { commits: 1, ..none }, &[Situation::SettledInTarget, Situation::PreventedInTarget]);
    if source == Source::Pair {
        let (write, transaction) = (Budget { writes: 1, ..none }, Budget { transactions: 1, ..none });
        let late = Budget { timeouts: 1, plans: 1, ..none };
        return vec![
            commit,
            search("write", write, &[Situation::Completed, Situation::RequestMoved]),
            search("compaction", Budget { compactions: 1, ..none }, &[Situation::MergedUnequalFloors]),
            Config {
                initial_keys: &[3],
                ..search("lease", Budget { expiries: 1, ..none }, &[Situation::LeaseEndedInTarget])
            },
            search("late-steps", late, &[Situation::LateStep, Situation::SwitchLost]),
            search("abort", Budget { aborts: 1, ..none }, &[Situation::ReopenedAfterSeal]),
            search("two-copiers", Budget { elections: 1, ..none }, &[Situation::SwitchedByOldLeader]),
            Config {
                written_keys: &[1],
                ..search("transaction", transaction, &[Situation::CommitInBothSources, Situation::CommitAfterSeal])
            },
        ];
    }
    let mut searches = vec![
        commit,
        Config {
            page_events_max: 2,
            ..search(
                "compaction",
                Budget { writes: 1, compactions: 1, ..none },
                &[Situation::Completed, Situation::CompactedDuringCopy, Situation::CopiedFromFloor],
            )
        },
        Config {
            initial_keys: &[2],
            written_keys: &[3],
            ..search(
                "lease",
                Budget { writes: 1, expiries: 1, ..none },
                &[Situation::RequestMoved, Situation::LeaseEndedInTarget],
            )
        },
        search(
            "late-steps",
            Budget { writes: 1, timeouts: 1, plans: 1, ..none },
            &[Situation::LateStep, Situation::CopyIgnored, Situation::SwitchLost],
        ),
        search("abort", Budget { writes: 1, aborts: 1, ..none }, &[Situation::ReopenedAfterSeal]),
        search("two-copiers", Budget { writes: 1, elections: 1, ..none }, &[Situation::SwitchedByOldLeader]),
    ];
    if source == Source::Partition {
        let budget = Budget { writes: 1, transactions: 1, ..none };
        let goals = &[Situation::CommitAfterSeal, Situation::PrepareRefused, Situation::WriteConflicted];
        searches.push(Config { written_keys: &[0, 1], ..search("transaction", budget, goals) });
        let goals = &[Situation::RefusedInQueue, Situation::ReleasedAfterSeal];
        searches.push(search("queue", Budget { transactions: 2, ..none }, goals));
    }
    searches
}

/// The search `commit` with a second request, such as an expiry or the next commit of the ID.
#[must_use]
pub fn two_commit_requests(source: Source) -> Config {
    let budget = Budget { commits: 2, ..Budget::default() };
    Config { name: "two-commit-requests", budget, goals: &[Situation::ExpiredInTarget], ..small(source).swap_remove(0) }
}

/// The search that finds a defect; `None` if only walks do.
#[must_use]
pub fn for_defect(defect: Defect) -> Option<Config> {
    let (source, name) = match defect {
        Defect::OpenedBeforeDrained | Defect::CopiedPastPrepared | Defect::SealedPrepares => {
            (Source::Partition, "transaction")
        }
        Defect::SealedReads => (Source::Partition, "abort"),
        Defect::SealedEndsLeases | Defect::NotesNotInherited => (Source::Partition, "lease"),
        Defect::ImportAtAnyCursor => (Source::Partition, "late-steps"),
        Defect::MergedFromOneSource => (Source::Pair, "write"),
        Defect::MergedEventsCollide => (Source::Pair, "transaction"),
        Defect::MergedAtLowerFloor => (Source::Pair, "compaction"),
        Defect::UpperNotesNotInherited => (Source::Pair, "lease"),
        Defect::SettlementNotStored | Defect::RecordsNotInherited => (Source::Partition, "commit"),
        Defect::RecordFloorNotRaised | Defect::SettlePassesQueue => {
            return Some(two_commit_requests(Source::Partition));
        }
        _ => return None,
    };
    small(source).into_iter().find(|config| config.name == name)
}

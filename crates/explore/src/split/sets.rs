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
    let mut searches = vec![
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
        let goals = &[Situation::CommitAfterSeal, Situation::PrepareRefused];
        searches.push(Config { written_keys: &[0, 1], ..search("transaction", budget, goals) });
    }
    searches
}

/// The search that finds a defect; `None` if only walks do.
#[must_use]
pub fn for_defect(defect: Defect) -> Option<Config> {
    let name = match defect {
        Defect::OpenedBeforeDrained | Defect::CopiedPastPrepared | Defect::SealedPrepares => "transaction",
        Defect::SealedReads => "abort",
        Defect::SealedEndsLeases | Defect::NotesNotInherited => "lease",
        Defect::ImportAtAnyCursor => "late-steps",
        _ => return None,
    };
    small(Source::Partition).into_iter().find(|config| config.name == name)
}

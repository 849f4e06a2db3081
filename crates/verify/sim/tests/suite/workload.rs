//! The simulated clients send the mix of requests that their configuration specifies.

use std::time::Duration;

use base::Revision;
use mvcc::{AddedRules, Command, OutcomeResult};
use placement::Topology;
use procedures::routing::Routing;
use sim::{ClientReply, ClientRequest, Config, LISTS_PREFIX, Verdict, run};

#[test]
fn in_a_load_of_transactions_seven_in_ten_are_over_several_partitions() {
    let configs = (0..200).map(|seed| Config::cluster_in_turn(seed, Duration::from_secs(15)));
    let (mut all, mut cross_partition, mut appends) = (0, 0, 0);
    for config in configs.filter(|config| config.mostly_transactions).take(6) {
        let routing = Routing::of(&config.map(), &Topology::default(), &AddedRules::default()).expect("a routing");
        let report = run(&config);
        assert_eq!(report.verdict, Verdict::Passed, "seed {}", config.seed);
        for operation in &report.history {
            let ClientRequest::Write(command @ Command::Txn(txn)) = &operation.request else { continue };
            let ClientReply::Outcome(outcome) = &operation.reply else { continue };
            let is_cross_partition =
                mvcc::cross_partition::split(command, &|span, _| routing.groups(&routing.reach_of(span, Revision(0))))
                    .len()
                    > 1;
            let is_append = txn.compares.iter().any(|compare| compare.key.starts_with(LISTS_PREFIX.as_bytes()));
            let succeeded = matches!(&outcome.result, OutcomeResult::Txn(result) if result.succeeded);
            all += 1;
            cross_partition += usize::from(is_cross_partition);
            appends += usize::from(is_cross_partition && is_append && succeeded);
        }
    }
    assert!(all > 300 && cross_partition * 10 >= all * 7, "{cross_partition} of {all}");
    assert!(appends > 30, "{appends} appends over several partitions");
}

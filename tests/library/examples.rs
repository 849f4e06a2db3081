//! The programs in `examples/rust`. They are compiled into this binary, so that the test never runs a stale one.

#[path = "../../examples/rust/cache.rs"]
mod cache;
#[path = "../../examples/rust/elected_service.rs"]
mod elected_service;
#[path = "../../examples/rust/job.rs"]
mod job;
#[path = "../../examples/rust/orders.rs"]
mod orders;
#[path = "../../examples/rust/transfer.rs"]
mod transfer;

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::partitions::SIXTEEN;
use crate::support::scenario::run;

/// Set in the child process, which has the endpoints in its environment.
const IS_CHILD: &str = "SINEW_TEST_EXAMPLES";

#[test]
fn the_examples_can_be_run_twice() {
    if std::env::var_os(IS_CHILD).is_some() {
        transfer::main().expect("transfer");
        elected_service::main().expect("elected_service");
        cache::main().expect("cache");
        job::main().expect("job");
        return orders::main().expect("orders");
    }
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        for _ in 0..2 {
            let output = Cli::program(std::env::current_exe().expect("a path"))
                .args(["--nocapture", "the_examples_can_be_run_twice"])
                .envs([(IS_CHILD, "1"), ("SINEW_ENDPOINTS", &cluster.endpoints()[0])])
                .succeeds();
            for line in ["ann has 70 left", "planned round 3", "the color is blue", "two words: 2\nand three more: 3"] {
                assert!(output.contains(line), "{output}");
            }
            let shipped = "shipped a parcel for ann\nno order for bob: out of stock\nshipped a parcel for eve";
            assert!(output.contains(shipped), "{output}");
        }
    });
}

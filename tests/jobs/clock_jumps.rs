//! A member whose wall clock jumps while it runs.

use crate::support::cluster::Cluster;
use crate::support::environment::faketime_library;
use crate::support::jobs::{done, job, start};
use crate::support::scenario::{run, skip_for_lack_of};

/// The first attempt sets the member's clock back by an hour, the second forward by two, and the third succeeds.
const TASK: &str = r#"
    case $(cat "$0") in +0) next=-1h ;; -1h) next=+1h ;; *) exit 0 ;; esac
    echo $next > "$0.new"; mv "$0.new" "$0"; exit 1
"#;

#[test]
fn tasks_are_retried_when_the_clock_jumps_by_an_hour_in_both_directions() {
    let Some(library) = faketime_library() else { return skip_for_lack_of("faketime") };
    run(async {
        let directory = tempfile::tempdir().expect("a directory");
        let offset = directory.path().join("offset").display().to_string();
        std::fs::write(&offset, "+0\n").expect("an offset");
        let mut cluster = Cluster::prepare(1, &[]);
        let (library, file) = (format!("LD_PRELOAD={library}"), format!("FAKETIME_TIMESTAMP_FILE={offset}"));
        let wrapper = ["env", &library, &file, "FAKETIME_NO_CACHE=1", "FAKETIME_DONT_FAKE_MONOTONIC=1"];
        cluster.nodes[0].wrapper = wrapper.map(str::to_owned).into();
        cluster.restart(0);
        cluster.wait_ready().await;
        cluster.succeeds(0, &["put", "task/1", ""]).await;
        done(&cluster, &["submit", "j", "--from-keys", "task/", "--pause", "100ms", "--tries", "3"]);
        start(job(&cluster, &["work", "j", "--", "sh", "-c", TASK, &offset])).succeeds().await;
        assert_eq!(std::fs::read_to_string(&offset).expect("the offset"), "+1h\n");
        assert_eq!(done(&cluster, &["result", "j", "--failed"]), "");
    });
}

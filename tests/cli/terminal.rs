//! Stored text does not control a terminal, and reaches a pipe unchanged.

use api::etcdserverpb::{LeaseGrantRequest, PutRequest};

use crate::support::cli::Cli;
use crate::support::client::put_request;
use crate::support::cluster::Cluster;
use crate::support::environment::client_binary;
use crate::support::files::{file, path};
use crate::support::jobs;
use crate::support::scenario::{run, skip_for_lack_of};

/// Sets the title of the window, and clears the screen.
const TEXT: &str = "\x1b]0;title\x07\x1b[2J";
const ESCAPED: &str = r"\x1b]0;title\a\x1b[2J";

fn has_script() -> bool {
    let works = test_machine::probe(&["script", "-qec", "test -t 1", "/dev/null"]);
    if !works {
        skip_for_lack_of("`script` of util-linux, and a pseudoterminal");
    }
    works
}

/// `sinew ARGUMENTS` on a terminal. A shell splits the arguments, in which `$TEXT` stands for [`TEXT`].
fn on_terminal(cluster: &Cluster, arguments: &str) -> Cli {
    Cli::program("script")
        .args(["-qec", &format!(r#"set -f; exec "$PROGRAM" {arguments}"#), "/dev/null"])
        .env("PROGRAM", client_binary())
        .env("SHELL", "/bin/sh")
        .env("TEXT", TEXT)
        .env("SINEW_ENDPOINTS", cluster.endpoints().join(","))
}

/// Checks that `output` has the text `count` times, and only in its escaped form.
#[track_caller]
fn check(output: &str, count: usize) {
    assert!(!output.contains("\x1b]") && !output.contains('\x07'), "{output:?}");
    assert_eq!(output.matches(ESCAPED).count(), count, "{output:?}");
}

#[test]
fn keys_and_values_are_escaped_only_on_a_terminal() {
    if !has_script() {
        return;
    }
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        client.leases().lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }).await.expect("a lease");
        let value = format!("{TEXT}\n\tgrüße");
        client.put_request(PutRequest { lease: 7, ..put_request(TEXT, value.clone()) }).await.expect("a put");

        let output = on_terminal(&cluster, "get $TEXT").succeeds();
        check(&output, 2);
        assert!(output.contains("\r\n\tgrüße\r\n"), "{output:?}");
        check(&on_terminal(&cluster, "get --history --print-value-only $TEXT").succeeds(), 1);
        check(&on_terminal(&cluster, "get -w protobuf $TEXT").succeeds(), 2);
        check(&on_terminal(&cluster, "lease timetolive --keys 7").succeeds(), 1);
        let watch = on_terminal(&cluster, "watch --rev=1 $TEXT").spawn();
        watch.prints("grüße").await;
        check(&watch.output(), 2);

        // Standard error is still a terminal here.
        let saved = file("");
        on_terminal(&cluster, &format!("get $TEXT >{}", path(&saved))).succeeds();
        let exact = format!("{TEXT}\n{value}\n");
        assert_eq!(std::fs::read_to_string(&saved).expect("the output"), exact);
        assert_eq!(Cli::new(["get", TEXT]).endpoints(&cluster.endpoints()).succeeds(), exact);
    });
}

#[test]
fn the_output_of_tasks_is_escaped_on_a_terminal() {
    if !has_script() {
        return;
    }
    run(async {
        let cluster = Cluster::start(1).await;
        let tasks = file(serde_json::json!(TEXT).to_string());
        jobs::done(&cluster, &["submit", "a", "-f", path(&tasks)]);
        let worker = r#"job work a -- sh -c 'printf %s "$TEXT"; printf "%s\n" "$TEXT" >&2'"#;
        check(&on_terminal(&cluster, worker).succeeds(), 1);
        check(&on_terminal(&cluster, "job result a").succeeds(), 1);
        assert_eq!(jobs::done(&cluster, &["result", "a"]), format!("{TEXT}\n"));
    });
}

#[test]
fn errors_are_escaped_on_a_terminal() {
    if !has_script() {
        return;
    }
    run(async {
        let cluster = Cluster::start(1).await;
        let failed = on_terminal(&cluster, "job submit a -f missing/$TEXT").run();
        assert!(!failed.status.success(), "{:?}", failed.output);
        check(&failed.output, 1);
        // The parser of the command line removes control sequences from its errors.
        let refused = on_terminal(&cluster, "get a --limit $TEXT").run();
        assert_eq!(refused.status.code(), Some(2), "{:?}", refused.output);
        check(&refused.output, 0);
    });
}

#[test]
fn top_redraws_the_terminal_with_its_own_control_sequences() {
    if !has_script() {
        return;
    }
    run(async {
        let cluster = Cluster::start(1).await;
        on_terminal(&cluster, "top --interval=100ms").spawn().prints_times(2, "\x1b[J").await;
    });
}

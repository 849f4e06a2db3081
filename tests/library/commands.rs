//! `lock`, `elect`, `txn` and `explain`: failover, lost responses, large transactions and commit protocols.

use rustix::process::Signal;

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::library::{Loss, connect, has_keys, lossy_relay};
use crate::support::partitions::SIXTEEN;
use crate::support::scenario::run;

/// Runs a command, and checks its exit code and a part of its output.
async fn check(endpoints: &[String], line: &str, input: &str, code: i32, expected: &str) {
    let command = Cli::new(line.split(' '))
        .args(["--command-timeout=60s", "--dial-timeout=60s"])
        .endpoints(endpoints)
        .input(input);
    let ended = command.spawn().ended().await;
    let tail = &ended.output[ended.output.len().saturating_sub(1000)..];
    assert!(ended.status.code() == Some(code) && tail.contains(expected), "{line}: {}: {tail}", ended.status);
}

#[test]
fn waiting_commands_keep_their_positions_when_their_member_is_killed() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let (mut endpoints, victim) = (cluster.endpoints(), (cluster.leader().await + 1) % 3);
        endpoints.rotate_left(victim);
        let db = connect(&endpoints[1..]).await;
        let held = db.elect("queue", "first").await.expect("a lock");
        let spawn = |line: &str| Cli::new(line.split(' ')).endpoints(&endpoints).spawn();
        let (observer, mut lock) = (spawn("elect -l queue"), spawn("lock queue"));
        has_keys(&db, "queue/", 2).await;
        let candidate = spawn("elect queue third");
        has_keys(&db, "queue/", 3).await;
        observer.prints("first").await;
        let mut waiting = db.list("queue/").await.expect("a list");
        waiting.retain(|pair| pair.key != held.key());

        cluster.kill(victim);
        held.release().await.expect("released");
        lock.prints("queue/").await;
        assert_eq!(db.list("queue/").await.expect("a list"), waiting);
        assert_eq!(candidate.output(), "");
        assert!(lock.stop(Signal::TERM).await.success());
        candidate.prints("third").await;
        observer.prints("third").await;
        assert_eq!(observer.output().matches("first").count(), 1);
    });
}

#[test]
fn an_id_that_was_committed_has_its_own_exit_code() {
    run(async {
        let cluster = Cluster::start(1).await;
        for (line, code, expected) in [
            ("txn begin --id pay-1", 0, "committed at"),
            ("txn begin --id pay-1", 5, "Error: the id pay-1 was already used"),
            ("txn outcome pay-2", 1, "not committed"),
            ("txn begin --id pay-2", 1, "use another id"),
        ] {
            let input = if line.contains("begin") { "put a 1\ncommit\n" } else { "" };
            check(&cluster.endpoints(), line, input, code, expected).await;
        }
    });
}

#[test]
fn a_named_commit_is_settled_although_the_first_query_fails() {
    run(async {
        let cluster = Cluster::start(1).await;
        for (key, loss, line, code, expected) in [
            ("lost/1", Loss::Response, "txn begin --id one", 0, "committed at"),
            ("lost/2", Loss::Request, "txn begin --id two", 1, "never will be"),
            ("lost/3", Loss::Response, "txn begin", 3, "unknown"),
        ] {
            let relay = lossy_relay(&cluster.endpoints()[0], key, loss).await;
            check(&[relay], line, &format!("put {key} 1\ncommit\n"), code, expected).await;
        }
    });
}

#[test]
fn a_command_chooses_the_commit_protocol() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let ignoring = [fake_server::start(|_, _| fake_server::Reply::Message(Vec::new())).await];
        let (sections, lines) = ("\nput o/1 a\nput o/3 b\n\n\n", "put o/1 a\nput o/3 b\ncommit\n");
        for (line, input, expected) in [
            ("explain --commit-protocol three-phase", sections, "three-phase commit"),
            ("txn --commit-protocol two-phase", sections, "SUCCESS"),
            ("txn begin --commit-protocol two-phase", lines, "committed at"),
            ("txn --commit-protocol parallel begin", lines, "committed at"),
        ] {
            check(&cluster.endpoints(), line, input, 0, expected).await;
            check(&ignoring, line, input, 1, "does not support commit protocols").await;
        }
        check(&ignoring, "txn --commit-protocol quick", "", 2, "choose parallel").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_transaction_reads_ten_thousand_keys_and_commits() {
        run(async {
            let cluster = Cluster::start_with(1, &SIXTEEN).await;
            let (endpoints, puts) = (cluster.endpoints(), (0..10_000).map(|key| format!("put many/{key} 1\n")));
            check(&endpoints, "txn begin", &(puts.collect::<String>() + "commit\n"), 0, "committed at").await;
            check(&endpoints, "txn begin", "get many/ --prefix\nput sum 1\ncommit\n", 0, "committed at").await;
            check(&endpoints, "txn begin", "del many/ --prefix\ncommit\n", 1, "needs 10001 guards").await;
            let db = connect(&endpoints).await;
            let held = db.lock("counting").await.expect("a lock");
            let counted = held.transact(async |tx| {
                let count = tx.list("many/").await?.len();
                tx.put("sum", count.to_string());
                Ok::<_, sinew_client::Error>(count)
            });
            assert_eq!(counted.await.expect("a commit"), 10_000);
        });
    }
}

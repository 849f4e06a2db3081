//! `sinew revert`, and `get --history` for a range.

use api::authpb::permission::Type;
use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseGrantRequest, PutRequest, TxnRequest};
use serde_json::Value;

use crate::support::auth::{Admin, DENIED};
use crate::support::background::Ran;
use crate::support::cli::Cli;
use crate::support::client::{Client, prefix_request, put_op, put_request, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, says, sinew};
use crate::support::scenario::{eventually, run};

/// Runs a command line that must end with this exit code and print `expected`.
#[track_caller]
fn check(cluster: &Cluster, line: &str, code: i32, expected: &str) -> String {
    let endpoint = format!("--endpoints={}", cluster.endpoints()[0]);
    let ended = sinew(&line.split(' ').chain([&*endpoint]).collect::<Vec<_>>());
    assert!(ended.status.code() == Some(code) && ended.output.contains(expected), "{line}: {}", ended.output);
    ended.output
}

async fn contents(client: &Client, prefix: &str) -> Vec<String> {
    let kvs = client.range(prefix_request(prefix)).await.expect("a range").kvs;
    kvs.iter().map(|kv| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii())).collect()
}

/// Writes the keys `app/000` to `app/299`, and returns the revision.
async fn fill(client: &Client) -> i64 {
    let mut last = 0;
    for first in (0..300).step_by(50) {
        let success = (first..first + 50).map(|at| put_op(&format!("app/{at:03}"), at.to_string())).collect();
        last = revision(client.txn(TxnRequest { success, ..Default::default() }).await.expect("puts").header.as_ref());
    }
    last
}

#[test]
fn a_deleted_prefix_is_reverted_except_for_locks_and_concurrent_changes() {
    run(async {
        // Below the default, so that the batches have to be halved.
        let cluster = Cluster::start_with(1, &["--max-txn-ops=50"]).await;
        let client = cluster.client(0);
        let grant = LeaseGrantRequest { ttl: 600, id: 0 };
        let lease = LeaseClient::new(client.channel()).lease_grant(grant).await.expect("a lease").into_inner().id;
        client.put_request(PutRequest { lease, ..put_request("app/lock", "held") }).await.expect("a put");
        let good = fill(&client).await;
        let mut expected = contents(&client, "app/").await;
        check(&cluster, "del --prefix app/", 0, "301");
        for key in ["app/007", "app/new", "apple"] {
            client.put(key, "later").await.expect("a put");
        }
        let damaged = contents(&client, "app/").await;

        let history = check(&cluster, "get --prefix app/ --history --limit=4", 0, "");
        let counts: Vec<_> = history.lines().filter_map(|line| Some(line.split_once(": ")?.1)).collect();
        assert_eq!(counts, ["1 put, 0 deletes", "1 put, 0 deletes", "0 puts, 301 deletes", "50 puts, 0 deletes"]);
        assert!(history.ends_with(&format!("revision {good}: 50 puts, 0 deletes\n")), "{history}");

        let revert = format!("revert --prefix app/ --to-revision={good}");
        let plan = check(&cluster, &format!("{revert} --dry-run"), 0, "Plan: recreate 299, change 1, delete 1.");
        for part in ["change   \"app/007\"", "delete   \"app/new\"", "skip     \"app/lock\"", "several transactions"] {
            assert!(plan.contains(part), "{plan}");
        }
        check(&cluster, &revert, 1, "not confirmed");
        assert_eq!(contents(&client, "app/").await, damaged);

        let mut process =
            Cli::new(revert.split(' ')).env("SINEW_ENDPOINTS", &cluster.endpoints()[0]).interactive().spawn_split();
        let undo = process.rest_of_line("--to-revision ").await.replace('.', "");
        client.put("app/123", "concurrent").await.expect("a put");
        process.send("y");
        process.close_input();
        let Ran { code, out, err: errors } = process.ended_split().await;
        assert_eq!(code, Some(1), "{errors}");
        assert!(errors.contains("\"app/123\" was changed by another client"), "{errors}");
        assert!(out.lines().any(|line| line.starts_with("Reverted 300 keys")));
        expected[123] = "app/123=concurrent".to_owned();
        assert_eq!(expected.pop().as_deref(), Some("app/lock=held"));
        assert_eq!(contents(&client, "app/").await, expected);
        assert_eq!(contents(&client, "apple").await, ["apple=later"]);

        check(&cluster, &format!("revert --prefix app/ --to-revision={undo} --yes"), 0, "Reverted 301 keys");
        assert_eq!(contents(&client, "app/").await, damaged);
        check(&cluster, &format!("revert app/007 --to-revision={good} --yes"), 0, "Reverted 1 key in 1 transaction.");
        check(&cluster, &format!("revert app/007 --to-revision={good}"), 0, "Nothing to revert.");
        check(&cluster, &format!("revert --all --to-revision={good} --dry-run"), 0, "delete   \"apple\"");

        check(&cluster, "revert app/007 --to-revision=4000000000", 1, "future revision");
        check(&cluster, "revert --prefix  --to-revision=1", 2, "use --all");
        check(&cluster, "revert app/9 app/0 --to-revision=1", 2, "must be greater");
        check(&cluster, &format!("revert app/ --to-revision={good}"), 0, "Is --prefix missing");
        check(&cluster, "revert app/007", 2, "--to-revision");
        check(&cluster, "revert app/007 --to-revision=0", 2, "--to-revision");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_restricted_user_reverts_from_a_snapshot_and_repeats_after_a_refusal() {
        run(async {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let file = folder.path().join("good.snap");
            let file = file.to_str().expect("a path in UTF-8");
            let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
            let (client, endpoint) = (cluster.client(0), &cluster.endpoints()[0]);
            let good = fill(&client).await;
            check(&cluster, &format!("snapshot save {file}"), 0, "");
            check(&cluster, "del --prefix app/", 0, "300");
            let last = revision(client.put("app/007", "later").await.expect("a put").header.as_ref());
            check(&cluster, &format!("compaction {last}"), 0, "");
            check(&cluster, &format!("revert --prefix app/ --to-revision={good}"), 1, "is compacted; use --archive");
            check(&cluster, "get --prefix app/ --history", 0, &format!("before revision {last} has been compacted"));

            let mut admin = Admin::new(client.channel());
            admin.add_user("app", Some((Type::Readwrite, "app/", "app0"))).await;
            admin.enable().await;
            let run_as = |user, line: &str| ctl(endpoint, user, &line.split(' ').collect::<Vec<_>>());
            let revert = format!("revert --prefix app/ --snapshot={file} --only-deleted --yes -w json");
            says(run_as("app:app", &format!("revert --all --snapshot={file} --yes")), false, DENIED);
            says(run_as("root:root", "limit set stop --prefix app/2 --writes-per-second 0"), true, "");
            says(run_as("app:app", &revert), false, "was not applied. Raise the limit, run `sinew limit remove stop`");
            says(run_as("root:root", "limit remove stop"), true, "");
            let report: Value = eventually("the limit is lifted", || async {
                let ended = run_as("app:app", &revert);
                let report = ended.output.lines().find_map(|line| serde_json::from_str(line).ok());
                report.filter(|_| ended.status.success()).ok_or(ended.output)
            })
            .await;
            assert_eq!([&report["recreate"], &report["reverted"], &report["change"]], [171, 171, 0], "{report}");
            says(run_as("app:app", "get --prefix app/ --count-only -w fields"), true, "\"Count\" : 300");
            says(run_as("app:app", "get app/007"), true, "later");
        });
    }
}

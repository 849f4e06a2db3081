//! Edge cases of jobs: unusual commands, schedules, missing permissions, and workers that reconnect on a new stream.

use api::etcdserverpb::{ResponseOp, TxnResponse, response_op};
use api::sinew::v1 as pb;
use api::sinew::v1::insight_client::InsightClient;
use api::sinew::v1::jobs_client::JobsClient;
use api::sinew::v1::work_request::Is as Say;
use api::sinew::v1::work_response::Is as Received;
use fake_server::Reply;
use prost::Message as _;
use serde_json::json;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::commands;
use crate::support::environment::has_partitions;
use crate::support::files::{file, path};
use crate::support::jobs::{MODES, done, job, refused, start, wait_for_key};
use crate::support::json_client::Http;
use crate::support::partitions::SIXTEEN;
use crate::support::scenario::{eventually, run, run_also_on_etcd, skip};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs `sinew LINE` and expects it to succeed.
fn sinew(cluster: &Cluster, line: &str) {
    Cli::new(words(line)).env("SINEW_ENDPOINTS", cluster.endpoints().join(",")).succeeds();
}

/// Expects `sinew job LINE` to fail for this reason.
fn check_refused(cluster: &Cluster, line: &str, reason: &str) {
    let output = refused(cluster, &words(line));
    assert!(output.contains(reason), "{line}: {output}");
}

/// The command that has a schedule miss the last three hours.
fn miss_three_hours(schedule: &str) -> String {
    let now_ms = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis();
    format!("put sinew-jobs/-/cron/{schedule}/last {{\"time_ms\":{}}}", now_ms - 3 * 3_600_000)
}

async fn wait_for_list(cluster: &Cluster, text: &str, count: usize) {
    eventually(text, || async {
        let list = done(cluster, &["list", "--user=root:pw"]);
        if list.matches(text).count() >= count { Ok(()) } else { Err(list) }
    })
    .await;
}

/// The user `ann` may read and write the keys of jobs, `bob` may read them.
fn enable_users(cluster: &Cluster) {
    for user in ["root", "ann", "bob"] {
        sinew(cluster, &format!("user add {user}:pw"));
        sinew(cluster, &format!("role add {user}"));
        sinew(cluster, &format!("user grant-role {user} {user}"));
    }
    sinew(cluster, "role grant-permission ann readwrite sinew-jobs/ --prefix");
    sinew(cluster, "role grant-permission bob read sinew-jobs/ --prefix");
    sinew(cluster, "auth enable");
}

/// Opens a stream for the job `a`, says one thing, and leaves with the first answer.
async fn visit(cluster: &Cluster, held: Option<pb::Run>, say: Say) -> Received {
    let hello = Say::Hello(pb::Hello { job: "a".to_owned(), held: held.into_iter().collect(), ..Default::default() });
    let says = tokio_stream::iter([hello, say].map(|is| pb::WorkRequest { is: Some(is) }));
    let received = JobsClient::new(cluster.client(0).channel()).work(says.chain(tokio_stream::pending())).await;
    received
        .expect("a stream")
        .into_inner()
        .message()
        .await
        .expect("an answer")
        .and_then(|received| received.is)
        .expect("a word")
}

#[test]
fn a_repeated_report_learns_that_it_counted_and_a_huge_one_does_not_count() {
    run(async {
        let cluster = Cluster::start(1).await;
        done(&cluster, &["submit", "a", "-f", path(&file("1\n2"))]);
        for (bytes, times, counts) in [(1_200_000, 1, false), (1, 2, true)] {
            let received = visit(&cluster, None, Say::Ready(pb::Ready { more: 1 })).await;
            let Received::Task(pb::Task { run, .. }) = received else { panic!("{received:?}") };
            for _ in 0..times {
                let report = Say::Done(pb::Done { run, result: vec![0; bytes].into(), ..Default::default() });
                assert_eq!(
                    visit(&cluster, run, report).await,
                    Received::Outcome(pb::Outcome { run, counts, conflict: false })
                );
            }
        }
    });
}

#[test]
fn a_report_is_not_refused_while_another_stream_can_commit_it() {
    run(async {
        let cluster = Cluster::start(1).await;
        done(&cluster, &["submit", "a", "-f", path(&file("1\n2"))]);
        let received = visit(&cluster, None, Say::Ready(pb::Ready { more: 1 })).await;
        let Received::Task(pb::Task { run, .. }) = received else { panic!("{received:?}") };
        let report = || Say::Done(pb::Done { run, ..Default::default() });
        let later = async {
            tokio::time::sleep(std::time::Duration::from_millis(300)).await;
            visit(&cluster, run, report()).await
        };
        let counted = Received::Outcome(pb::Outcome { run, counts: true, conflict: false });
        assert_eq!(tokio::join!(visit(&cluster, None, report()), later), (counted.clone(), counted));
    });
}

#[test]
fn a_report_above_the_message_limit_ends_its_stream_with_an_error() {
    run(async {
        let cluster = Cluster::start(1).await;
        done(&cluster, &["submit", "a", "-f", path(&file("1"))]);
        let hello = Say::Hello(pb::Hello { job: "a".to_owned(), held: Vec::new(), ..Default::default() });
        let report = Say::Done(pb::Done { result: vec![0; 3_000_000].into(), ..Default::default() });
        let requests = tokio_stream::iter([hello, report].map(|is| pb::WorkRequest { is: Some(is) }));
        let responses = JobsClient::new(cluster.client(0).channel()).work(requests).await;
        let error = responses.expect("a stream").into_inner().message().await.expect_err("3 MB");
        assert!(error.message().contains("the limit is: 2097152 bytes"), "{error}");
    });
}

#[test]
fn a_run_that_a_signal_ends_uses_up_the_only_attempt() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        for (name, mode) in ["a", "b"].into_iter().zip(MODES) {
            done(&cluster, &["submit", name, "--tries=1", "-f", path(&file("1"))]);
            done(&cluster, &["work", name, mode, "--", "sh", "-c", "kill -INT $PPID; sleep 60"]);
            assert!(done(&cluster, &["work", name, "--", "cat"]).contains("0 tasks committed"));
            check_refused(&cluster, &format!("status {name}"), "its worker was stopped");
        }
    });
}

#[test]
fn a_worker_waits_for_a_schedule_and_gets_every_missed_time() {
    run(async {
        let cluster = Cluster::start_with(1, &["--quota-backend-bytes", "20000000"]).await;
        let many = file("1\n".repeat(50_000));
        done(&cluster, &["submit", "other", "-f", path(&file("1"))]);
        for (flags, reason) in [
            ("--zone Asia/Tokyo", "--cron"),
            ("--from-keys m/", "--cron"),
            ("--cron @daily --from-keys=", "give a non-empty prefix"),
            ("--cron @daily --from-keys sinew-jobs/", "give a non-empty prefix"),
            ("--cron @daily --from-keys m/ --after nope", "there is no job"),
            ("--cron @daily --from-keys m/ --after other --overlap wait", "use --after-any"),
            ("--cron @daily --from-keys m/ --missed all --overlap skip", "wait or allow"),
            (&format!("--cron @daily -f {}", path(&many)), "more than half"),
        ] {
            check_refused(&cluster, &format!("schedule s {flags}"), reason);
        }
        sinew(&cluster, "job schedule s --cron @hourly --from-keys m/ --missed all");
        sinew(&cluster, "put m/1 a");
        let mut worker = start(job(&cluster, &words("work s -- cat")));
        sinew(&cluster, &miss_three_hours("s"));
        wait_for_list(&cluster, "1 of 1, ended", 3).await;
        sinew(&cluster, "job schedule s --remove");
        assert!(worker.wait().await.success());
    });
}

#[test]
fn a_worker_without_a_permission_says_which_and_ends() {
    run_also_on_etcd(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
        sinew(&cluster, "put m/1 a");
        sinew(&cluster, "job submit a --from-keys m/ --tries 1");
        enable_users(&cluster);
        for mode in MODES {
            check_refused(&cluster, &format!("work a {mode} --user=bob:pw -- cat"), "write permission on sinew-jobs/");
            check_refused(
                &cluster,
                &format!("work a {mode} --user=ann:pw -- cat"),
                "read permission on its target m/1",
            );
        }
    });
}

/// Expects a job with one task to succeed in its first attempt.
fn check_first_attempt(cluster: &Cluster, name: &str) {
    done(cluster, &["work", name, "--user=root:pw", "--", "printenv", "SINEW_TRY"]);
    assert_eq!(done(cluster, &["result", name, "--user=root:pw"]), "1\n");
}

#[test]
fn a_worker_that_loses_its_lock_ends_and_uses_up_no_attempt() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let client = cluster.client(0);
        for (name, mode) in ["a", "b"].into_iter().zip(MODES) {
            done(&cluster, &["submit", name, "-f", path(&file("1"))]);
            client.put("leader", "").await.expect("a put");
            let token = client.get("leader").await.expect("a read").kvs[0].create_revision;
            let work = job(&cluster, &["work", name, mode, "--", "sleep", "60"]);
            let worker = start(work.env("SINEW_FENCE", format!("leader={token}")));
            wait_for_key(&client, "sinew-jobs/", "\"session\"").await;
            sinew(&cluster, "del leader");
            let ended = worker.ended().await;
            assert!(
                !ended.status.success() && ended.output.contains("fence does not hold"),
                "{mode}: {}",
                ended.output
            );
            check_first_attempt(&cluster, name);
        }
    });
}

#[test]
fn a_forbidden_change_fails_only_its_task() {
    run_also_on_etcd(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
        enable_users(&cluster);
        for (name, mode) in ["a", "b"].into_iter().zip(MODES) {
            done(&cluster, &["submit", name, "--tries=1", "--user=ann:pw", "-f", path(&file("1\n2"))]);
            let script = "grep -q 2 || echo put secret 1 > $SINEW_CHANGES";
            let output = done(&cluster, &["work", name, mode, "--user=ann:pw", "--", "sh", "-c", script]);
            assert!(output.contains("1 task committed"), "{mode}: {output}");
        }
    });
}

#[test]
fn a_schedule_lists_only_the_keys_that_its_role_may_read() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
        sinew(&cluster, "role add sinew-schedules");
        sinew(&cluster, "role grant-permission sinew-schedules read open/ --prefix");
        enable_users(&cluster);
        check_refused(&cluster, "schedule s --cron @hourly --from-keys secret/ --user=ann:pw", "permission denied");
        for name in ["open", "secret"] {
            sinew(&cluster, &format!("put {name}/1 a --user=root:pw"));
            let schedule = format!(r#"{{"cron":"@hourly","zone":"UTC","from_keys":"{name}/"}}"#);
            sinew(&cluster, &format!("put sinew-jobs/-/cron/{name} {schedule}\n --user=ann:pw"));
            sinew(&cluster, &format!("{} --user=ann:pw", miss_three_hours(name)));
        }
        wait_for_list(&cluster, "0 of 1, running", 1).await;
        wait_for_list(&cluster, "sinew-schedules may not read the keys with the prefix \"secret/\"", 1).await;
    });
}

#[test]
fn verify_finds_forgotten_runs_and_a_key_above_its_limit() {
    run_also_on_etcd(async {
        let cluster = Cluster::start(1).await;
        // Nobody takes back the runs of a job that waits.
        for line in ["put m/0 a", "put m/1 a", "job submit a --from-keys m/", "job submit b --from-keys m/ --after a"] {
            sinew(&cluster, line);
        }
        let holder = r#"{"session":"1","since_ms":1,"past":{"key":"k"}}"#;
        for index in 0..2 {
            sinew(&cluster, &format!("del sinew-jobs/@m%2F/b/q/0/{index:08x}"));
            sinew(&cluster, &format!("put sinew-jobs/@m%2F/b/r/{index:08x} {holder}"));
        }
        let verdict = refused(&cluster, &["verify", "b"]);
        assert!(verdict.contains("2 runs have no worker") && verdict.contains("2 tasks with the key"), "{verdict}");
    });
}

/// The response of a real member to the read of the job `one`.
async fn job_response() -> Reply {
    let cluster = Cluster::start(1).await;
    done(&cluster, &["submit", "one", "-f", path(&file("1"))]);
    let key = jobs::keys::job("one");
    let range = cluster.client(0).get(std::str::from_utf8(&key).expect("UTF-8")).await.expect("a read");
    let responses = vec![ResponseOp { response: Some(response_op::Response::ResponseRange(range)) }];
    Reply::Message(TxnResponse { succeeded: true, responses, ..TxnResponse::default() }.encode_to_vec())
}

#[test]
fn a_step_whose_response_was_dropped_is_not_reported_as_refused() {
    run(async {
        let job = job_response().await;
        // The command reads the job and the time, and then writes.
        let server = fake_server::start(move |number, _| match number {
            0 => job.clone(),
            1 => Reply::Message(Vec::new()),
            _ => Reply::HeadersOnly("11", "the request was executed at revision 7, but its response is too large"),
        });
        let line = format!("job pause one --endpoints {} --command-timeout 30s", server.await);
        commands::check(1, &line, "it is unknown whether the job was changed").await;
    });
}

/// A submission starts with reads, which need a majority too. So both calls create their jobs first, and stay open
/// until the followers are paused. Their next step is a write that the leader appends but cannot commit.
#[test]
fn a_submission_with_an_unknown_outcome_invites_no_automatic_retry() {
    // More than one step can write, so that the job is created before the requests end.
    const TASKS: usize = 2_000;
    if has_partitions() {
        return skip("another member may lead the partition of the job");
    }
    run(async {
        let cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let client = cluster.client(leader);

        // The last byte of the body is withheld.
        let body = json!({"job": {"name": "json"}, "tasks": vec![json!({}); TASKS]}).to_string();
        let head = format!("Host: localhost\r\nContent-Length: {}", body.len() + 2);
        let mut http = Http::connect(&cluster.nodes[leader].endpoint()).await;
        http.write(&format!("POST /v3/sinew/jobs/submit HTTP/1.1\r\n{head}\r\n\r\n{body}\n")).await;

        let definition = pb::Definition { name: "grpc".to_owned(), ..pb::Definition::default() };
        let first = pb::SubmitRequest { job: Some(definition), tasks: vec![pb::NewTask::default(); TASKS] };
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        sender.send(first).await.expect("an open channel");
        let mut submitter = JobsClient::new(client.channel());

        let over_json = async {
            for key in ["sinew-jobs/-/job/grpc", "sinew-jobs/-/job/json"] {
                eventually("the job is created", || async {
                    let found = client.get(key).await.map_err(|status| status.to_string())?;
                    if found.kvs.is_empty() { Err(format!("{key} does not exist")) } else { Ok(()) }
                })
                .await;
            }
            (0..3).filter(|at| *at != leader).for_each(|at| cluster.pause(at));
            drop(sender);
            http.write("\n").await;
            http.reply().await
        };
        let (submitted, reply) = tokio::join!(submitter.submit(ReceiverStream::new(requests)), over_json);

        let message = "the tasks may not have been written";
        let status = submitted.expect_err("there is no majority");
        assert_eq!(status.code(), Code::Internal, "{status:?}");
        assert!(status.message().contains(message), "{status:?}");
        reply.assert_error(500, 13, message);
    });
}

#[test]
fn a_worker_reconnects_if_the_server_dies_before_it_reports_the_time() {
    run(async {
        let job = job_response().await;
        // With two endpoints, a connection counts as open once it has responded to a health check. The worker opens
        // one and reads the job twice. Its request for the time then fails, and so does each endpoint once.
        let server = fake_server::start(move |number, method| match number {
            1 | 2 => job.clone(),
            3..=5 => Reply::HangUp,
            _ if method.ends_with("/Time") => Reply::HeadersOnly("5", "the worker has reconnected"),
            _ => Reply::Message(Vec::new()),
        });
        let flags = format!("--endpoints {0},{0} --dial-timeout 30s --command-timeout 30s", server.await);
        commands::check(1, &format!("job work {flags} one -- cat"), "the worker has reconnected").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn idle_jobs_are_not_scanned_until_one_of_their_tasks_runs() {
        run(async {
            let cluster = Cluster::start(1).await;
            for name in 'a'..='t' {
                done(&cluster, &["submit", &name.to_string(), "-f", path(&file("1"))]);
            }
            // The rate is an average, which must first rise. A scan of all jobs in each round is 400 reads per second.
            tokio::time::sleep(std::time::Duration::from_secs(3)).await;
            eventually("few reads", || async {
                let top = InsightClient::new(cluster.client(0).channel()).top(pb::TopRequest::default()).await;
                let reads = top.expect("statistics").into_inner().reads_per_second;
                if reads < 60.0 { Ok(()) } else { Err(format!("{reads} per second")) }
            })
            .await;
            done(&cluster, &["work", "t", "--", "cat"]);
            assert!(done(&cluster, &["status", "t", "--watch"]).contains(" ended at "));
        });
    }

    #[test]
    #[ignore = "slow"]
    fn long_lines_pass_and_deleted_targets_stay_deleted() {
        run_also_on_etcd(async {
            let cluster = Cluster::start(1).await;
            let long = file(format!("\"{}\"", "x".repeat(300_000)));
            done(&cluster, &["submit", "a", "--task-bytes=400000", "-f", path(&long)]);
            check_refused(&cluster, "work a --lines -- echo {task}", "cannot contain {task}");
            done(&cluster, &words("work a --lines -- cat"));
            check_refused(&cluster, "status a", "more than 65536 bytes");
            done(&cluster, &["retry", "a"]);
            done(&cluster, &words("work a --lines --result-bytes=400000 -- cat"));
            assert_eq!(done(&cluster, &["result", "a"]).len(), 300_001);
            for line in ["put d/1 a", "job submit d --from-keys d/", "del d/1", "job work d --update -- echo b"] {
                sinew(&cluster, line);
            }
            check_refused(&cluster, "status d", "its target does not exist");
            done(&cluster, &["submit", "e", "--tries=1", "-f", path(&file("1"))]);
            done(&cluster, &["work", "e", "--lines", "--", "sh", "-c", "read task; printf 'one\\ntwo\\n'; cat"]);
            check_refused(&cluster, "status e", "more than one line");
            done(&cluster, &["retry", "e"]);
            done(&cluster, &words("work e --update -- cat"));
            check_refused(&cluster, "status e", "it has no target");
        });
    }
}

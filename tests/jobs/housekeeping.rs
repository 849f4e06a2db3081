//! The leader's housekeeping of jobs: after a compaction, with many ended jobs, and when it cannot proceed.

use api::etcdserverpb::{RequestOp, TxnRequest};
use api::sinew::v1::ListRequest;
use api::sinew::v1::jobs_client::JobsClient;
use jobs::{Counts, Job, JobState, Rules, Task};

use crate::support::cli::Cli;
use crate::support::client::{Client, compact, put, put_op};
use crate::support::cluster::Cluster;
use crate::support::contention::wait_for_count;
use crate::support::files::{file, path};
use crate::support::jobs::{done, job, start, wait_for_key};
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};

const DAY_MS: u64 = 24 * 3_600_000;
const YEAR_MS: u64 = 366 * DAY_MS;

fn now_ms() -> u64 {
    u64::try_from(std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis()).expect("a time")
}

/// A job as the schedule creates it.
fn new_job(schedule: &str) -> Job {
    let lane = jobs::Lane { name: "0000".to_owned(), from: 0 };
    Job { schedule: Some(schedule.to_owned()), ..Job::new(vec![lane], Rules::default(), now_ms()) }
}

fn ended_job(keep_ms: u64) -> Job {
    let rules = Rules { keep_ms, ..Rules::default() };
    Job { state: JobState::Ended, report: Some(Counts::default()), has_begun: true, rules, ..new_job("s") }
}

fn job_op(name: &str, job: &Job) -> RequestOp {
    put_op(&format!("sinew-jobs/-/job/{name}"), jobs::record::encode(job))
}

fn schedule_op(name: &str, tasks: &str) -> RequestOp {
    put_op(&format!("sinew-jobs/-/cron/{name}"), format!("{{\"cron\":\"@yearly\",\"zone\":\"UTC\"}}\n{tasks}"))
}

fn last_op(schedule: &str, time_ms: u64) -> RequestOp {
    put_op(&format!("sinew-jobs/-/cron/{schedule}/last"), format!("{{\"time_ms\":{time_ms}}}"))
}

async fn write(client: &Client, ops: impl IntoIterator<Item = RequestOp>) {
    let mut ops = ops.into_iter().peekable();
    while ops.peek().is_some() {
        let success = ops.by_ref().take(128).collect();
        client.txn(TxnRequest { success, ..TxnRequest::default() }).await.expect("a write");
    }
}

#[test]
fn a_scheduled_job_runs_or_ends_with_a_reason_after_a_compaction() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        let tasks: Vec<Task> = jobs::input::read(b"1\n2", 100).expect("two tasks");
        let progress = format!("1 {}", jobs::job::List::of(&tasks).hash());
        let cases = [
            ("fresh", "s", ["\"open\"", "\"tasks\":2"]),
            ("resumed", "s", ["\"open\"", "\"tasks\":2"]),
            ("changed", "s", ["\"ended\"", "has been compacted"]),
            ("orphan", "gone", ["\"ended\"", "its schedule was removed"]),
            ("invalid", "bad", ["\"ended\"", "are invalid"]),
        ];
        write(&client, [schedule_op("s", "1\n2"), schedule_op("bad", "{")]).await;
        put(&client, "sinew-jobs/0000/resumed/load", progress).await;
        put(&client, "sinew-jobs/0000/changed/load", "1 another-list").await;
        // The leader does not load a job until it names a schedule, so the compaction always comes first.
        write(&client, cases.map(|(name, ..)| job_op(name, &Job { schedule: None, ..new_job("") }))).await;
        compact(&client, put(&client, "other", "").await).await;
        write(&client, cases.map(|(name, schedule, _)| job_op(name, &new_job(schedule)))).await;
        for (name, _, texts) in cases {
            for text in texts {
                wait_for_key(&client, &format!("sinew-jobs/-/job/{name}"), text).await;
            }
        }
    });
}

/// Starts a member with little memory and `ended` copies of a job, and checks that their schedule continues.
async fn check_accumulation(kept: &Job, ended: usize, schedules: usize) -> Cluster {
    let mut cluster = Cluster::start_with(1, &["--memory-limit", "200MiB"]).await;
    write(&cluster.client(0), (0..ended).map(|number| job_op(&format!("s-0{number:013}"), kept))).await;
    let others = (0..schedules).map(|number| format!("other{number}"));
    write(&cluster.client(0), others.flat_map(|name| [schedule_op(&name, "1"), last_op(&name, now_ms())])).await;
    cluster.kill(0);
    cluster.restart(0);
    cluster.wait_ready().await;

    let client = cluster.client(0);
    write(&client, [schedule_op("s", "1"), last_op("s", now_ms() - YEAR_MS), job_op("brief", &ended_job(1))]).await;
    wait_for_key(&client, "sinew-jobs/-/job/s-2", "\"open\"").await;
    wait_for_count(&client, "sinew-jobs/-/job/brief", 0).await;
    // The server finds the jobs for a library's worker, and the command line finds them itself.
    check_stream_opens(&client).await;
    let worker = start(job(&cluster, &["work", "s", "--", "cat"]));
    worker.prints_times(1, "1 task committed").await;
    write(&client, [job_op("s-3", &new_job("s"))]).await;
    worker.prints_times(2, "1 task committed").await;
    done(&cluster, &["schedule", "s", "--remove"]);
    worker.succeeds().await;
    cluster
}

/// The call returns once the schedule `s` has a job that needs workers.
async fn check_stream_opens(client: &Client) {
    use api::sinew::v1::{Hello, WorkRequest, work_request};
    let hello = work_request::Is::Hello(Hello { job: "s".to_owned(), held: Vec::new(), ..Default::default() });
    let requests = tokio_stream::iter([WorkRequest { is: Some(hello) }]);
    JobsClient::new(client.channel()).work(requests).await.expect("a stream");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_schedule_continues_beside_more_ended_jobs_than_fit_into_a_response() {
        run(async {
            // Large definitions exceed a response sooner, and a full page too.
            let kept = Job { list: "0".repeat(4000), ..ended_job(YEAR_MS) };
            let cluster = check_accumulation(&kept, 1100, 10).await;
            let listed = JobsClient::new(cluster.client(0).channel()).list(ListRequest::default()).await;
            assert_eq!(listed.expect("a list").into_inner().jobs.len(), 1102);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn failing_housekeeping_and_a_schedule_that_keeps_skipping_are_findings() {
        run(async {
            let cluster = Cluster::start(1).await;
            let client = cluster.client(0);
            let long_ago_ms = now_ms() - 4 * YEAR_MS;
            let ops = [
                schedule_op("s", "1"),
                last_op("s", long_ago_ms),
                job_op("s-1", &Job { state: JobState::Paused, since_ms: long_ago_ms, tasks: 1, ..new_job("s") }),
                put_op("sinew-jobs/0000/s-1/q/0/00000000", "{}"),
                put_op("sinew-jobs/-/cron/s/running", "s-1"),
                put_op("sinew-jobs/-/job/broken", "?"),
            ];
            write(&client, ops).await;
            wait_for_failing_duties(&cluster, 2.0).await;
            let status = Cli::new(["status"]).env("SINEW_ENDPOINTS", cluster.nodes[0].endpoint()).succeeds();
            let status = status.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(status.contains("s-1 is still paused") && status.contains("job broken"), "{status}");
            done(&cluster, &["cancel", "s-1"]);
            client.delete("sinew-jobs/-/job/broken").await.expect("a delete");
            wait_for_failing_duties(&cluster, 0.0).await;
        });
    }

    async fn wait_for_failing_duties(cluster: &Cluster, expected: f64) {
        eventually("the failing duties", || async {
            let failing = metrics(cluster, 0).await.sum("sinew_duty_failing");
            if (failing - expected).abs() < 0.5 { Ok(()) } else { Err(format!("{failing}, not {expected}")) }
        })
        .await;
    }
}

mod soak {
    use std::time::Duration;

    use api::sinew::v1::TopRequest;
    use api::sinew::v1::insight_client::InsightClient;

    use super::*;
    use crate::support::scenario::run_with_timeout;

    #[test]
    #[ignore = "soak"]
    fn the_leader_reads_nothing_beside_a_year_of_ended_jobs() {
        run_with_timeout(Duration::from_secs(900), async {
            // One job for every five minutes.
            let cluster = check_accumulation(&ended_job(YEAR_MS), 365 * 24 * 12, 1000).await;
            eventually("no reads", || async {
                let top = InsightClient::new(cluster.client(0).channel()).top(TopRequest::default()).await;
                let reads = top.expect("statistics").into_inner().reads_per_second;
                if reads < 1.0 { Ok(()) } else { Err(format!("{reads} per second")) }
            })
            .await;
        });
    }

    #[test]
    #[ignore = "soak"]
    fn a_job_expires_although_no_leader_lasts_as_long_as_its_retention() {
        run(async {
            let mut cluster = Cluster::start(1).await;
            done(&cluster, &["submit", "a", "--keep", "8s", "-f", path(&file("1"))]);
            done(&cluster, &["work", "a", "--", "cat"]);
            while cluster.client(0).get("sinew-jobs/-/job/a").await.expect("a read").count > 0 {
                cluster.kill(0);
                cluster.restart(0);
                cluster.wait_ready().await;
                tokio::time::sleep(Duration::from_secs(4)).await;
            }
            wait_for_count(&cluster.client(0), "sinew-jobs/-/", 0).await;
        });
    }
}

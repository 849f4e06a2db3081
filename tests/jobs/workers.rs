//! `sinew job` with real workers: every task is committed exactly once, even when workers are killed.

use std::collections::BTreeMap;

use crate::support::background::Background;
use crate::support::client::prefix_request;
use crate::support::cluster::Cluster;
use crate::support::files::{file, path};
use crate::support::jobs::{MODES, done, job, refused, start};
use crate::support::partitions::SIXTEEN;
use crate::support::scenario::{between, eventually, run, run_also_on_etcd, seed};

/// Kills workers at random moments and starts others, until the job has ended.
async fn kill_until_ended(cluster: &Cluster, name: &str, work: &[&str], scenario: u64) -> u32 {
    let mut prng = seed(scenario);
    let mut workers: Vec<Background> = (0..3).map(|_| start(job(cluster, work))).collect();
    let mut kills = 0;
    loop {
        tokio::time::sleep(between(&mut prng, 200, 700)).await;
        let status = job(cluster, &["status", name]).run().output;
        if status.contains(" ended at ") {
            break;
        }
        // Not for ever: a lost task waits for the end of a session.
        if kills < 12 {
            let at = usize::try_from(prng.below(3)).expect("small");
            workers[at].kill();
            workers[at] = start(job(cluster, work));
            kills += 1;
        }
    }
    kills
}

#[test]
fn a_cancelled_job_stops_its_workers_and_limits_hold() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let tasks: String = (0..40).map(|at| format!("{{\"payload\": {at}, \"key\": \"k{}\"}}\n", at % 2)).collect();
        done(&cluster, &["submit", "long", "-f", path(&file(tasks)), "--limit", "3"]);
        done(&cluster, &["submit", "next", "-f", path(&file("1")), "--after-any", "long"]);
        let mut worker = job(&cluster, &["work", "long", "--parallel", "8", "--", "sleep", "60"]).spawn();
        eventually("two tasks run: one for each key", || async {
            let status = job(&cluster, &["status", "long"]).run().output;
            if status.contains("running 2 ") { Ok(()) } else { Err(status) }
        })
        .await;
        done(&cluster, &["verify", "long"]);
        let cancelled = done(&cluster, &["cancel", "long", "--reason", "a test"]);
        assert!(cancelled.contains("40 tasks cancelled"), "{cancelled}");
        assert!(refused(&cluster, &["status", "long"]).contains("because a test"));
        for words in [&["list"][..], &["work", "long", "--", "cat"]] {
            assert!(done(&cluster, words).contains(": cancelled because a test"), "{words:?}");
        }
        worker.wait().await;
        done(&cluster, &["work", "next", "--", "cat"]);
        assert_eq!(done(&cluster, &["result", "next"]), "1\n");
    });
}

#[test]
fn bad_input_is_explained_and_writes_nothing() {
    run_also_on_etcd(async {
        let cluster = Cluster::start_with(1, &["--quota-backend-bytes", "20000000"]).await;
        let broken = refused(&cluster, &["submit", "a", "-f", path(&file("\"fine\"\n{\"target\": 7}\n"))]);
        assert!(broken.contains("line 2: \"target\" is the name of a key"), "{broken}");
        assert!(
            refused(&cluster, &["submit", "a/b", "-f", path(&file("1"))]).contains("'/' is not allowed in the name")
        );
        assert!(refused(&cluster, &["submit", "a", "-f", path(&file(""))]).contains("has no tasks"));
        assert!(refused(&cluster, &["submit", "a", "--from-keys", "/none/"]).contains("no key starts with"));
        let many = "1\n".repeat(50_000);
        assert!(refused(&cluster, &["submit", "a", "-f", path(&file(many))]).contains("more than half of the"));
        for words in [&["status", "none"][..], &["work", "none", "--", "cat"], &["cancel", "none"], &["verify", "none"]]
        {
            assert!(refused(&cluster, words).contains("there is no job \"none\""), "{words:?}");
        }
        let written = cluster.client(0).range(prefix_request("sinew-jobs/")).await.expect("a read").kvs;
        assert!(written.is_empty(), "{written:?}");
        // As Windows saves it.
        let windows: Vec<u8> = "\u{feff}\"one\"\r\n\"two\"\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(done(&cluster, &["submit", "b", "-f", path(&file(windows))]), "b: 2 tasks\n");
        assert_eq!(
            done(&cluster, &["submit", "c", "-f", path(&file("\"\"\"from a spreadsheet\"\"\"\r\n"))]),
            "c: 1 tasks\n"
        );
        assert!(refused(&cluster, &["work", "b", "--", "no-such-program"]).contains("no such program"));
        let other = refused(&cluster, &["submit", "b", "-f", path(&file("1"))]);
        assert!(other.contains("a job \"b\" with different tasks already exists"), "{other}");
        let one = file("1");
        for _ in 0..2 {
            done(&cluster, &["submit", "d", "-f", path(&one), "--deadline", "1h"]);
        }
        assert!(refused(&cluster, &["submit", "d", "-f", path(&one), "--deadline", "2h"]).contains("different rules"));
    });
}

#[test]
fn a_schedule_makes_one_job_for_the_times_that_it_missed() {
    run(async {
        let cluster = Cluster::start(1).await;
        let wrong = refused(&cluster, &["schedule", "s", "--cron", "61 * * * *", "-f", path(&file("1"))]);
        assert!(wrong.contains("\"61\" is not a valid minute"), "{wrong}");
        let shown = done(&cluster, &["schedule", "s", "--cron", "* * * * *", "-f", path(&file("1\n2"))]);
        assert_eq!(shown.lines().count(), 6, "{shown}");
        // As if the last planned time that was dealt with were long ago: nobody waits for a minute here.
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a clock").as_millis();
        let last = format!("{{\"time_ms\":{},\"skipped\":0}}", now - 300_000);
        cluster.client(0).put("sinew-jobs/-/cron/s/last", last).await.expect("a put");
        let list = eventually("a job of the schedule", || async {
            let list = job(&cluster, &["list"]).run().output;
            if list.contains("0 of 2, running") { Ok(list) } else { Err(list) }
        })
        .await;
        assert_eq!(list.lines().count(), 1, "one for the last of the times that were missed: {list}");
        done(&cluster, &["schedule", "s", "--remove"]);
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_hundred_machines_are_upgraded_while_workers_are_killed() {
        run(async {
            let cluster = Cluster::start_with(1, &SIXTEEN).await;
            let client = cluster.client(0);
            for at in 0..100 {
                client.put(&format!("/machines/m{at:03}"), "version 1").await.expect("a put");
            }
            assert_eq!(
                done(&cluster, &["submit", "rollout", "--from-keys", "/machines/", "--pause", "50ms"]),
                "rollout: 100 tasks\n"
            );
            let work = [
                "work",
                "rollout",
                "--direct",
                "--ttl=2",
                "--parallel",
                "4",
                "--update",
                "--",
                "sh",
                "-c",
                "sleep 0.1; sed s/1/2/",
            ];
            let kills = kill_until_ended(&cluster, "rollout", &work, 71).await;
            assert!(kills > 0, "no worker was killed");
            let machines = client.range(prefix_request("/machines/")).await.expect("a read").kvs;
            assert_eq!(machines.len(), 100);
            for machine in machines {
                assert_eq!((&machine.value[..], machine.version), (&b"version 2"[..], 2), "{machine:?}");
            }
            let verdict = done(&cluster, &["verify", "rollout", "--update"]);
            assert!(verdict.contains("each of 100 tasks is accounted for exactly once"), "{verdict}");
            let status = done(&cluster, &["status", "rollout"]);
            assert!(status.contains("100 committed, 0 failed"), "{status}");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn word_counts_are_those_of_a_plain_run() {
        run_also_on_etcd(async {
            let cluster = Cluster::start(1).await;
            let mut prng = seed(72);
            let words = ["sea", "salt", "rope", "wind", "tide", "gull"];
            let text: Vec<String> = (0..300)
                .map(|_| (0..40).map(|_| words[prng.below(6) as usize]).collect::<Vec<_>>().join(" "))
                .collect();
            let tasks: String = text.iter().map(|line| format!("\"{line}\"\n")).collect();
            done(&cluster, &["submit", "words", "-f", path(&file(tasks)), "--pause", "50ms"]);
            let count = "tr ' ' '\\n' | sort | uniq -c";
            let work = ["work", "words", "--direct", "--ttl", "2", "--parallel", "4", "--", "sh", "-c", count];
            kill_until_ended(&cluster, "words", &work, 73).await;
            let mut counted = BTreeMap::<String, u64>::new();
            for line in done(&cluster, &["result", "words"]).lines() {
                let (count, word) = line.trim().split_once(' ').expect("a count and a word");
                *counted.entry(word.to_owned()).or_default() += count.parse::<u64>().expect("a number");
            }
            let mut expected = BTreeMap::<String, u64>::new();
            for word in text.iter().flat_map(|line| line.split(' ')) {
                *expected.entry(word.to_owned()).or_default() += 1;
            }
            assert_eq!(counted, expected);
            done(&cluster, &["verify", "words"]);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn workers_outlive_the_death_of_the_server() {
        run(async {
            let mut cluster = Cluster::start_with(1, &SIXTEEN).await;
            let tasks: String = (0..3000).map(|at| format!("{at}\n")).collect();
            done(&cluster, &["submit", "numbers", "-f", path(&file(&tasks)), "--pause", "50ms"]);
            let work = |mode| ["work", "numbers", mode, "--ttl", "2", "--parallel", "8", "--lines", "--", "cat"];
            let workers = MODES.map(|mode| start(job(&cluster, &work(mode))));
            let mut prng = seed(74);
            for _ in 0..3 {
                tokio::time::sleep(between(&mut prng, 200, 600)).await;
                cluster.kill(0);
                cluster.restart(0);
                cluster.wait_ready().await;
            }
            for mut worker in workers {
                let ended = worker.wait().await;
                assert!(ended.success(), "{ended}");
            }
            assert_eq!(done(&cluster, &["result", "numbers"]), tasks);
            done(&cluster, &["verify", "numbers"]);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn the_job_service_delivers_tasks_while_workers_are_killed() {
        run(async {
            let cluster = Cluster::start_with(3, &[&SIXTEEN[..], &["--replication-factor=1"]].concat()).await;
            let tasks: String = (0..120).map(|at| format!("{at}\n")).collect();
            done(&cluster, &["submit", "served", "-f", path(&file(&tasks)), "--pause", "50ms"]);
            let work = ["work", "served", "--parallel", "4", "--", "sh", "-c", "sleep 0.1; cat"];
            kill_until_ended(&cluster, "served", &work, 75).await;
            assert_eq!(done(&cluster, &["result", "served"]), tasks);
            done(&cluster, &["verify", "served"]);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn tasks_fail_with_reasons_and_are_retried_on_demand() {
        run_also_on_etcd(async {
            let cluster = Cluster::start(1).await;
            let tasks = file("\"good\"\n\"bad\"\n\"slow\"\n");
            done(
                &cluster,
                &["submit", "mixed", "-f", path(&tasks), "--tries", "2", "--pause", "10ms", "--timeout", "2s"],
            );
            let script = "read task; test $task = good || { test $task = slow && sleep 30; echo no route to host >&2; exit 3; }; \
                      echo put seen/$SINEW_TASK $SINEW_TOKEN > $SINEW_CHANGES; echo fine";
            let worked = done(&cluster, &["work", "mixed", "--parallel", "3", "--", "sh", "-c", script]);
            assert!(worked.contains("1 task committed, 4 runs failed"), "{worked}");
            let status = refused(&cluster, &["status", "mixed"]);
            assert!(
                status.contains("exit code 3: no route to host") && status.contains("no result within 2s"),
                "{status}"
            );
            assert!(status.contains("Retried   2 times after an error, 0 times after a lost worker"), "{status}");
            assert_eq!(done(&cluster, &["result", "mixed"]), "fine\n");
            let seen = cluster.client(0).get("seen/mixed/00000000").await.expect("a read").kvs;
            assert_eq!(seen.len(), 1, "what a task changes is written with its result");
            done(&cluster, &["retry", "mixed"]);
            done(&cluster, &["work", "mixed", "--parallel", "3", "--", "echo", "{payload}"]);
            assert_eq!(done(&cluster, &["result", "mixed"]), "fine\nbad\nslow\n");
            done(&cluster, &["verify", "mixed"]);
            done(&cluster, &["remove", "mixed"]);
            let left = cluster.client(0).range(prefix_request("sinew-jobs/")).await.expect("a read").kvs;
            assert_eq!(left.into_iter().map(|kv| kv.key).collect::<Vec<_>>(), ["sinew-jobs/removed/mixed"]);
        });
    }
}

//! `sinew check`: verdicts on history files, and on a cluster in which a node is killed during the run.

use std::collections::{BTreeMap, BTreeSet};

use rustix::process::Signal;

use crate::support::background::Ran;
use crate::support::cli::Cli;
use crate::support::client::prefix_request;
use crate::support::cluster::Cluster;
use crate::support::ports::free_port;
use crate::support::scenario::{SCENARIO_TIMEOUT, eventually, run};

const HEADER: &str = r#"{"format":"sinew-history","version":1,"start_revision":1,"numbering":"dense"}"#;
const PUT: &str = r#"{"id":1,"client":1,"node":0,"invoked":1,"returned":2,"request":{"put":{"key":"a","value":"1"}},"outcome":{"done":{"revision":2,"response":{"put":{}}}}}"#;
const TRUE_READ: &str = r#"{"id":2,"client":2,"node":0,"invoked":3,"returned":4,"request":{"range":{"key":"a"}},"outcome":{"done":{"revision":2,"response":{"range":{"kvs":[{"key":"a","value":"1","create":2,"mod":2,"version":1}],"count":1}}}}}"#;
const STALE_READ: &str = r#"{"id":2,"client":2,"node":0,"invoked":3,"returned":4,"request":{"range":{"key":"a"}},"outcome":{"done":{"revision":1,"response":{"range":{"count":0}}}}}"#;

/// Judges `lines`, given on standard input.
fn check(lines: &[&str], flags: &[&str]) -> Ran {
    Cli::new(["check", "-"]).args(flags).input(&lines.join("\n")).run_split()
}

#[test]
fn a_refusal_that_the_request_provokes_is_not_a_failure() {
    let failed = |id: u32, reason: &str| {
        let request = r#""request":{"put":{"key":"b","value":"1"}}"#;
        format!(
            r#"{{"id":{id},"client":{id},"node":0,"invoked":3,"returned":4,{request},"outcome":{{"failed":{{"reason":"{reason}"}}}}}}"#
        )
    };
    let lease = failed(2, "etcdserver: requested lease not found");
    let fence = failed(3, "sinew: fence does not hold, nothing was done: k=1");
    let ran = check(&[HEADER, PUT, &lease, &fence, &failed(4, "etcdserver: too many requests")], &[]);
    assert!(ran.out.starts_with("4 operations: 3 done, 1 failed"), "{ran:?}");
}

#[test]
fn the_exit_code_reports_the_verdict_on_a_file() {
    run(async {
        let good = check(&[HEADER, PUT, TRUE_READ], &[]);
        let Ran { out, err, .. } = &good;
        assert_eq!(good.code, Some(0), "{out}{err}");
        assert!(out.contains("Verdict: possible") && out.contains("nothing to judge"), "{out}");

        let bad = check(&[HEADER, PUT, STALE_READ], &[]);
        let Ran { out, err, .. } = &bad;
        assert_eq!(bad.code, Some(1), "{out}{err}");
        assert!(out.contains("Verdict: impossible"), "{out}");
        assert!(out.contains("revision 2 was known before it was invoked") && out.contains("#2 client 2"), "{out}");

        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("history.jsonl");
        std::fs::write(&path, [HEADER, PUT, STALE_READ].join("\n")).expect("a file");
        let output = Cli::new(["check"]).arg(&path).args(["-w", "json"]).run_split();
        assert_eq!(output.code, Some(1));
        let json: serde_json::Value = serde_json::from_str(&output.out).expect("JSON");
        assert_eq!(json["verdict"], "impossible");
        assert_eq!(json["properties"][0]["property"], "revision-order");
        assert_eq!(json["properties"][0]["operations"], serde_json::json!([2, 1]));
    });
}

const WATCH: &str = r#"{"id":3,"client":3,"node":0,"invoked":1,"returned":9000000000,"request":{"watch":{"key":"a","start_revision":2}},"outcome":{"done":{"revision":3,"response":{"watch":{"batches":[{"at":3,"revision":1,"created":true},EVENTS{"at":7,"revision":3}]}}}}}"#;
const EVENTS: &str =
    r#"{"at":5,"revision":2,"events":[{"put":{"kv":{"key":"a","value":"1","create":2,"mod":2,"version":1}}}]},"#;
const GRANT: &str = r#"{"id":4,"client":4,"node":0,"invoked":0,"returned":1000,"request":{"lease":{"grant":{"id":0,"ttl":2}}},"outcome":{"done":{"revision":2,"response":{"lease":{"id":77,"ttl":2}}}}}"#;
const GONE: &str = r#"{"id":5,"client":4,"node":0,"invoked":NOW,"returned":NOW,"request":{"lease":{"time_to_live":{"id":77}}},"outcome":{"done":{"revision":2,"response":{"lease":{"id":77,"ttl":-1}}}}}"#;

const HELD: &str = r#"{"id":6,"client":4,"node":0,"invoked":2000,"returned":3000,"request":{"lock":{"acquire":{"name":"l","lease":77}}},"outcome":{"done":{"revision":3,"response":{"lock":{"key":"l/4d","token":3}}}}}"#;
const NEXT: &str = r#"{"id":7,"client":5,"node":0,"invoked":4000,"returned":NOW,"request":{"lock":{"acquire":{"name":"l","lease":78}}},"outcome":{"done":{"revision":5,"response":{"lock":{"key":"l/4e","token":4}}}}}"#;
const REFUSED: &str = r#"{"id":8,"client":4,"node":0,"invoked":1962000000,"returned":1963000000,"request":{"txn":{"compares":[{"key":"l/4d","result":"equal","target":{"create":3}}],"success":[{"put":{"key":"b","value":"3"}}]}},"outcome":{"done":{"revision":5,"response":{"txn":{"succeeded":false}}}}}"#;
const DONE: &str = r#""revision":6,"response":{"txn":{"succeeded":true,"responses":[{"put":{}}]}}"#;

#[test]
fn violations_of_watches_leases_and_locks_are_reported() {
    run(async {
        let header = HEADER.replace("dense", "rising");
        let judge = |lines: &[&str]| {
            let output = check(lines, &[]);
            (output.code, output.out)
        };
        let (whole, torn) = (WATCH.replace("EVENTS", EVENTS), WATCH.replace("EVENTS", ""));
        let (late, early) = (GONE.replace("NOW", "1961000000"), GONE.replace("NOW", "1959000000"));
        let (code, out) = judge(&[&header, PUT, &whole, GRANT, &late]);
        assert_eq!(code, Some(0), "{out}");
        let (code, out) = judge(&[&header, PUT, &torn, GRANT, &late]);
        assert_eq!(code, Some(1), "{out}");
        assert!(out.contains("\nwatch: not reliable: \"a\" at revision 2 was not delivered"), "{out}");
        let (code, out) = judge(&[&header, PUT, &whole, GRANT, &early]);
        assert_eq!(code, Some(1), "{out}");
        assert!(out.contains("\nlease: lease 77 ended 1 ms before its time"), "{out}");
        let (next, hasty) = (NEXT.replace("NOW", "1961000000"), NEXT.replace("NOW", "1959000000"));
        let written = REFUSED.replace(r#""revision":5,"response":{"txn":{"succeeded":false}}"#, DONE);
        let (code, out) = judge(&[&header, PUT, GRANT, HELD, &next, REFUSED]);
        assert_eq!(code, Some(0), "{out}");
        let (code, out) = judge(&[&header, PUT, GRANT, HELD, &hasty, REFUSED]);
        assert_eq!(code, Some(1), "{out}");
        assert!(out.contains("\nlock: lock \"l\": \"l/4d\" lost it 1 ms before the end of lease 77"), "{out}");
        let (code, out) = judge(&[&header, PUT, GRANT, HELD, &next, &written]);
        assert_eq!(code, Some(1), "{out}");
        assert!(out.contains("which preceded it, writes under its token at 5"), "{out}");
    });
}

#[test]
fn a_malformed_history_is_refused_with_line_and_reason() {
    run(async {
        let cases: [(&[&str], &str); 5] = [
            (&["garbage"], "line 1: not the header of a history"),
            (&[], "the file is empty"),
            (&[HEADER], "contains no operations"),
            (&[HEADER, PUT, "{\"id\":"], "line 3: not an operation"),
            (&[HEADER, PUT, PUT], "line 3: operation 1 appears twice"),
        ];
        for (lines, words) in cases {
            let output = check(lines, &[]);
            let Ran { out, err, .. } = &output;
            assert_eq!(output.code, Some(2), "{lines:?}: {out}{err}");
            assert!(err.contains(words) && out.is_empty(), "no `{words}` in {err}{out}");
        }
        let missing = Cli::new(["check", "no/such/file"]).run_split();
        assert_eq!(missing.code, Some(2));
        assert!(missing.err.contains("no/such/file"));
        let nothing = Cli::new(["check"]).run_split();
        assert_eq!(nothing.code, Some(2));
        assert!(nothing.err.contains("Examples:"), "help that teaches");
    });
}

#[test]
fn without_a_verdict_the_exit_code_is_not_that_of_a_violation() {
    run(async {
        let endpoint = format!("127.0.0.1:{}", free_port());
        let words =
            ["check", "cluster", "--endpoints", &endpoint, "--dial-timeout", "200ms", "--command-timeout", "1s"];
        let nobody = Cli::new(words).run_split();
        let Ran { out, err, .. } = &nobody;
        assert_eq!(nobody.code, Some(2), "{out}{err}");
        assert!(err.contains(&endpoint) && out.is_empty(), "{out}{err}");
        // A history that nothing can be said about is no history that is fine.
        let watch = r#"{"id":1,"client":1,"node":0,"invoked":1,"returned":9,"request":{"watch":{"key":"a"}},"outcome":"unknown"}"#;
        let unjudged = check(&[HEADER, watch], &[]);
        let Ran { out, err, .. } = &unjudged;
        assert_eq!(unjudged.code, Some(1), "{out}{err}");
        assert!(out.contains("Verdict: undecided"), "{out}");
    });
}

/// The complete lines of a history that is still being written.
fn recorded(path: &std::path::Path) -> String {
    let mut bytes = std::fs::read(path).expect("the history");
    bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1));
    String::from_utf8(bytes).expect("UTF-8")
}

/// Whether the load has gone on after the first `before` lines, and has done everything that the test examines.
fn is_long_enough(text: &str, before: usize) -> Result<(), String> {
    let wanted = [
        (r#""request":"#, before, 1000),
        (r#""request":{"put""#, 0, 101),
        (r#""request":{"watch""#, 0, 2),
        (r#""request":{"lease":{"grant""#, 0, 2),
    ];
    for (request, skipped, least) in wanted {
        let is_done = |line: &&str| line.contains(request) && line.contains(r#""outcome":{"done""#);
        let done = text.lines().skip(skipped).filter(is_done).count();
        if done < least {
            return Err(format!("{done} of {least} operations with {request}"));
        }
    }
    lying_lock(text).ok_or("no lock was granted twice")?;
    lying_watch(text).ok_or("no watch delivered three revisions one by one")?;
    Ok(())
}

/// The line of a watch that delivered several revisions, and the same without one from their middle. That is the
/// revision of an acknowledged put: of a key that the lock service made, the history may know nothing else.
fn lying_watch(text: &str) -> Option<(String, String)> {
    let acknowledged: BTreeSet<i64> = text
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"))
        .filter(|operation| operation["request"].get("put").is_some())
        .filter_map(|operation| operation["outcome"]["done"]["revision"].as_i64())
        .collect();
    for line in text.lines().filter(|line| line.contains("{\"watch\":{\"batches\"")) {
        let mut operation: serde_json::Value = serde_json::from_str(line).expect("JSON");
        let batches = operation["outcome"]["done"]["response"]["watch"]["batches"].as_array_mut().expect("a list");
        let is_put = |batch: &serde_json::Value| {
            let events = batch["events"].as_array().map_or(&[][..], Vec::as_slice);
            let [event] = events else { return false };
            event["put"]["kv"]["mod"].as_i64().is_some_and(|revision| acknowledged.contains(&revision))
        };
        let puts: Vec<usize> = (0..batches.len()).filter(|at| is_put(&batches[*at])).collect();
        if puts.len() > 2 {
            batches.remove(puts[1]);
            return Some((line.to_owned(), operation.to_string()));
        }
    }
    None
}

/// The line of a lock that was granted, and the same with the token of an earlier holder.
fn lying_lock(text: &str) -> Option<(String, String)> {
    let mut tokens = BTreeMap::new();
    for line in text.lines().filter(|line| line.contains("{\"lock\":{\"acquire\"")) {
        let mut operation: serde_json::Value = serde_json::from_str(line).expect("JSON");
        let name = operation["request"]["lock"]["acquire"]["name"].to_string();
        // A call that failed, or has not returned yet, has no token.
        let token = operation.pointer_mut("/outcome/done/response/lock/token");
        let Some(token) = token.filter(|token| !token.is_null()) else { continue };
        if let Some(earlier) = tokens.insert(name, token.clone()) {
            *token = earlier;
            return Some((line.to_owned(), operation.to_string()));
        }
    }
    None
}

/// Whether the value of the put in `line` is in an answer too.
fn is_read_later(text: &str, line: &str) -> bool {
    let Some((_, rest)) = line.split_once("\"value\":\"") else { return false };
    let value = rest.split('"').next().unwrap_or_default();
    text.matches(&format!("\"value\":\"{value}\",\"create\"")).count() > 0
}

#[test]
fn check_perf_runs_an_etcdctl_load_and_deletes_its_keys() {
    run(async {
        let cluster = Cluster::start(1).await;
        let endpoint = format!("--endpoints={}", cluster.nodes[0].endpoint());
        let perf = |flags: &[&str]| {
            let Ran { code, out, err } =
                Cli::new(["check", "perf", &endpoint, "--duration=2s"]).args(flags).run_split();
            (code, out, err)
        };
        let (code, out, err) = perf(&["--load=s", "--auto-compact", "--auto-defrag=true"]);
        // How fast this machine is, is not the question; the exit code says what the last line says.
        let passed = out.ends_with("\nPASS\n");
        assert!(passed || out.ends_with("\nFAIL\n"), "{out}{err}");
        assert_eq!(code, Some(i32::from(!passed)), "{out}{err}");
        for line in ["Compacting with revision ", "Compacted with revision ", "Defragmented ", " writes/s\n", "Stddev"]
        {
            assert!(out.contains(line), "no {line} in {out}{err}");
        }
        let client = cluster.client(0);
        let left = client.range(prefix_request("/etcdctl-check-perf/")).await.expect("a range");
        assert_eq!(left.count, 0);
        let written = left.header.map_or(0, |header| header.revision);
        // An empty store is at revision 1, and deleting the keys takes one more.
        assert!(written > 2, "nothing was written: revision {written}");
        client.put("perf/old", "mine").await.expect("a put");
        let (code, out, err) = perf(&["--prefix=perf/"]);
        assert_eq!((code, out.as_str()), (Some(2), ""), "{err}");
        assert!(err.contains("has keys"), "{err}");
        assert_eq!(client.get("perf/old").await.expect("a get").count, 1);
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_cluster_that_loses_a_node_meanwhile_passes_and_is_left_clean() {
        run(async {
            let mut cluster = Cluster::start(3).await;
            let endpoints = cluster.endpoints();
            cluster.client(0).put("other/key", "stays").await.expect("a put");
            let folder = tempfile::tempdir().expect("a temporary folder");
            let record = folder.path().join("history.jsonl");
            // The test ends the load as soon as the history is long enough.
            // A request to a node that was killed must not hold its client until the end.
            let process =
                Cli::new(["check", "cluster", "--duration", "1h", "--rate", "300", "-w", "json", "--seed", "7"])
                    .args(["--command-timeout", "2s", "--dial-timeout", "1s"])
                    .args(["--endpoints", &endpoints.join(",")])
                    .arg("--record")
                    .arg(&record)
                    .timeout(SCENARIO_TIMEOUT)
                    .spawn_split();
            eventually("the check writes", || async {
                let found = cluster.client(0).range(prefix_request("sinew-check")).await;
                let count = found.map_err(|status| status.to_string())?.count;
                if count > 0 { Ok(()) } else { Err(String::from("no keys")) }
            })
            .await;
            let leader = cluster.leader().await;
            cluster.kill(leader);
            assert_ne!(cluster.leader().await, leader, "the others elect a leader");
            cluster.restart(leader);
            cluster.wait_ready().await;
            let before = recorded(&record).lines().count();
            eventually("the history is long enough", || async { is_long_enough(&recorded(&record), before) }).await;
            process.signal(Signal::INT);
            let output = process.ended_split().await;
            let Ran { out, err, .. } = &output;
            assert_eq!(output.code, Some(0), "{out}\n{err}");
            let json: serde_json::Value = serde_json::from_str(out).expect("JSON");
            assert_eq!(json["verdict"], "possible", "{out}");
            assert!(json["run"]["writes"].as_u64() > Some(100), "{out}");
            assert_eq!(json["run"]["came_back"], true, "{out}");
            for count in ["watches", "events", "leases", "locks"] {
                assert!(json["run"][count].as_u64() > Some(1), "{count}: {out}");
            }
            let judged = ["revision-order", "linearizable", "list-append", "bank", "long-fork", "session", "snapshot"];
            for property in judged.into_iter().chain(["staleness", "watch", "lease", "lock"]) {
                let found =
                    json["properties"].as_array().expect("a list").iter().find(|one| one["property"] == property);
                assert!(found.expect("the property")["judged"].as_u64() > Some(0), "{property} judged nothing: {out}");
            }
            cluster.wait_ready().await;
            let everything = api::etcdserverpb::RangeRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                ..api::etcdserverpb::RangeRequest::default()
            };
            let left = cluster.client(0).range(everything).await.expect("a range");
            assert_eq!(left.kvs.iter().map(|pair| &pair.key[..]).collect::<Vec<_>>(), [b"other/key"]);
            // The same history, judged again from the file, and no more once an acknowledged write is taken out of it.
            let check_record = || Cli::new(["check"]).arg(&record).timeout(SCENARIO_TIMEOUT).run_split();
            let again = check_record();
            assert_eq!(again.code, Some(0), "{}", again.out);
            let text = std::fs::read_to_string(&record).expect("the history");
            // One event that a watch delivered is taken out of it: somebody lies, and it is said who.
            let (least, most) = lying_watch(&text).expect("a watch that delivered three revisions");
            std::fs::write(&record, text.replace(&least, &most)).expect("a file");
            let broken = check_record();
            let Ran { out, err, .. } = &broken;
            assert_eq!(broken.code, Some(1), "{out}{err}");
            assert!(out.contains("was not delivered") && out.contains("watch            IMPOSSIBLE"), "{out}{err}");
            // Somebody is told a token that another holder of the lock was told before.
            let (true_line, lying_line) = lying_lock(&text).expect("a lock that was granted twice");
            std::fs::write(&record, text.replace(&true_line, &lying_line)).expect("a file");
            let broken = check_record();
            let Ran { out, err, .. } = &broken;
            assert_eq!(broken.code, Some(1), "{out}{err}");
            assert!(out.contains("lock             IMPOSSIBLE") && out.contains("is granted to"), "{out}{err}");
            let is_seen = |line: &&str| line.contains("{\"put\":{\"key\":\"sinew-check/") && line.contains("\"done\"");
            let lost =
                text.lines().filter(is_seen).find(|line| is_read_later(&text, line)).expect("a put that was read");
            std::fs::write(&record, text.replace(&format!("{lost}\n"), "")).expect("a file");
            let broken = check_record();
            assert_eq!(broken.code, Some(1), "{}", broken.out);
        });
    }
}

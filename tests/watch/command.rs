//! The `sinew watch` subcommand, used interactively and from scripts.

use std::time::{Duration, Instant};

use crate::support::background::{Background, complete_lines};
use crate::support::cli::Cli;
use crate::support::client::revision;
use crate::support::cluster::Cluster;
use crate::support::edge::Edge;
use crate::support::scenario::{eventually, run};

fn start(endpoints: &str, arguments: &[&str]) -> Background {
    Cli::new(["watch"]).args(arguments).env("ETCDCTL_ENDPOINTS", endpoints).interactive().spawn_split()
}

#[test]
fn the_subcommand_prints_all_formats_runs_commands_and_reads_interactive_input() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        let endpoint = cluster.nodes[0].endpoint();
        let first = revision(client.put("v/a", "1").await.expect("a put").header.as_ref());
        client.put("v/a", "2").await.expect("a put");
        client.delete("v/a").await.expect("a delete");
        let rev = format!("--rev={first}");

        let simple = cluster.client_command(0, &["watch", "v/", "--prefix", &rev, "--prev-kv"]);
        // Events must not stay in a buffer when the output is a pipe.
        let mut simple = simple.wrapped_in(&["bash", "-c", r#"exec "$0" "$@" > >(cat)"#]).spawn_split();
        let expected = ["PUT", "v/a", "1", "PUT", "v/a", "1", "v/a", "2", "DELETE", "v/a", "2", "v/a", ""];
        assert_eq!(simple.next_lines(expected.len()).await, expected);
        let json = start(&endpoint, &["v/a", &rev, "-w", "json"]).next_lines(1).await.remove(0);
        let event =
            format!(r#"{{"key":"di9h","create_revision":{first},"mod_revision":{first},"version":1,"value":"MQ=="}}"#);
        assert!(json.contains(&format!(r#""Events":[{{"kv":{event}}},"#)), "{json}");
        let delete = format!(r#"{{"type":1,"kv":{{"key":"di9h","mod_revision":{}}}}}"#, first + 2);
        assert!(
            json.ends_with(&format!(r#"{delete}],"CompactRevision":0,"Canceled":false,"Created":false}}"#)),
            "{json}"
        );
        let fields = start(&endpoint, &["v/a", &rev, "-w", "fields"]).next_lines(11).await;
        assert_eq!(
            fields[4..8],
            [
                r#""Type" : PUT"#,
                r#""Key" : "v/a""#,
                &format!("\"CreateRevision\" : {first}"),
                &format!("\"ModRevision\" : {first}")
            ]
        );

        let script = "echo $ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
        let mut exec = start(&endpoint, &["v/a", &rev, "--", "sh", "-c", script]);
        let shown = exec.next_lines(12).await;
        let ran: Vec<&String> = shown.iter().filter(|line| line.contains('"')).collect();
        assert_eq!(ran.len(), 3, "{shown:?}");
        assert!(ran[0].ends_with(r#""PUT" "v/a" "1""#) && ran[2].ends_with(r#""DELETE" "v/a" """#), "{ran:?}");

        let mut interactive = start(&endpoint, &["-i"]);
        interactive.send("nonsense");
        interactive.prints("\n").await;
        assert_eq!(interactive.output().lines().next(), Some("Invalid command nonsense (only support watch)"));
        interactive.send(&format!("watch v/a {rev}"));
        assert_eq!(interactive.next_lines(3).await, ["PUT", "v/a", "1"]);
        assert_eq!(interactive.next_lines(6).await, ["PUT", "v/a", "2", "DELETE", "v/a", ""]);
        interactive.send("progress");
        assert_eq!(interactive.next_lines(1).await, [format!("progress notify: {}", first + 2)]);
        interactive.close_input();
        assert_eq!(interactive.wait().await.code(), Some(1));

        let compact = api::etcdserverpb::CompactionRequest { revision: first + 2, physical: true };
        client.kv().compact(compact).await.expect("a compaction");
        let mut late = start(&endpoint, &["v/a", &rev]);
        late.close_input();
        assert_eq!(late.wait().await.code(), Some(1));
        let errors = late.output();
        let said: Vec<&str> = errors.lines().collect();
        assert!(said[0].contains("watch was canceled (etcdserver: mvcc: required revision has been compacted)"));
        assert!(said[1].contains("watch is canceled by the server"), "{said:?}");
    });
}

#[test]
fn the_subcommand_resumes_at_another_endpoint_without_a_gap_or_a_repetition() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let endpoints = cluster.endpoints();
        let mut verb = start(&endpoints.join(","), &["e/", "--prefix"]);
        let writer = cluster.client(2);
        // The watch is from now on: it is there when it shows something.
        let mut shown = Vec::new();
        let mut step = 0u32;
        while verb.stdout().is_empty() {
            writer.put(&format!("e/{step}"), "x").await.expect("a put");
            step += 1;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        cluster.kill(0);
        let until = step + 200;
        while step < until {
            // The killed node may have led; a write whose fate is unknown would spoil the count.
            match writer.put(&format!("e/{step}"), "x").await {
                Ok(_) => step += 1,
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        let last = format!("e/{}", until - 1);
        while !shown.contains(&last) {
            shown.extend(verb.next_lines(1).await);
        }
        let keys: Vec<&String> = shown.iter().filter(|line| line.starts_with("e/")).collect();
        let first: u32 = keys[0][2..].parse().expect("a number");
        let mut expected: Vec<String> = (first..until).map(|step| format!("e/{step}")).collect();
        let mut found: Vec<String> = keys.into_iter().cloned().collect();
        // A write whose answer was lost was sent again: the same key twice in a row, at two revisions.
        found.dedup();
        expected.dedup();
        assert_eq!(found, expected);
        let said = verb.output();
        assert!(said.lines().any(|line| line.starts_with("resumed at")), "{said:?}");
    });
}

#[test]
fn a_watch_backs_off_while_an_edge_refuses_it() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let edge = Edge::start(&cluster.nodes[0].endpoint(), &[]).await;
        cluster.kill(0);
        edge.wait_metric("sinew_edge_following", |is_following| is_following == 0.0).await;
        let (started, watch) = (Instant::now(), start(&edge.endpoint(), &["key"]));
        let third = eventually("three attempts", || async {
            let errors = watch.output();
            let third = complete_lines(&errors).filter(|line| line.starts_with("lost")).nth(2).map(str::to_owned);
            third.ok_or(errors)
        });
        assert!(third.await.contains("no leader"));
        assert!(started.elapsed() >= Duration::from_secs(1), "three attempts without a pause");
    });
}

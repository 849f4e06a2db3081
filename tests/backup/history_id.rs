//! The history ID: when it changes, and how reports, the fence and `events --follow` use it.

use std::collections::BTreeSet;

use api::sinew::v1::replication_client::ReplicationClient;
use api::sinew::v1::{
    ClusterEvent, CopyProgress, FenceRequest, ForgetBackupRequest, ListEventsResponse, ReportProgressRequest,
};
use fake_server::Reply;
use prost::Message as _;
use tonic::Code;

use crate::support::archive::endpoints;
use crate::support::auth::{Admin, sign_in, with};
use crate::support::client::{Client, put};
use crate::support::cluster::Cluster;
use crate::support::commands::{done, done_at, restore_words};
use crate::support::history_id::{history_id, replace_data, replication_status};
use crate::support::migrate::{standby_of, start_follower};
use crate::support::scenario::{eventually, run};

const ONE_PARTITION: &[&str] = &["--partitions", "1"];

/// Saves a snapshot next to the data directory, and returns its path.
fn save(cluster: &Cluster) -> String {
    let file = cluster.nodes[0].data_dir.with_extension("snap").display().to_string();
    done_at(cluster, &["snapshot", "save", &file]);
    file
}

async fn report(client: &Client, archive: &str, revision: i64, failure: &str, source_history_id: u64) {
    let (archive, failure, lag_ms_max) = (archive.to_owned(), failure.to_owned(), u64::MAX);
    let progress =
        Some(CopyProgress { archive, revision, lag_ms_max, failure, source_history_id, ..Default::default() });
    ReplicationClient::new(client.channel()).report(ReportProgressRequest { progress }).await.expect("a report");
}

#[test]
fn every_founding_restore_and_recovery_begins_a_history_and_a_split_does_not() {
    run(async {
        let mut cluster = Cluster::start_with(1, ONE_PARTITION).await;
        let first = history_id(&cluster.client(0)).await;
        assert_eq!(put(&cluster.client(0), "k", "v").await, 2, "the ID has used a revision");
        let (file, mut seen) = (save(&cluster), BTreeSet::from([first]));
        let events = start_follower(&format!("events --follow {}", endpoints(&cluster)), &[]);
        events.prints("the list of events begins").await;
        done_at(&cluster, &["partition", "split", "--at", "m"]);
        events.prints("split into").await;
        drop(events);
        cluster.kill(0);
        cluster.restart(0);
        assert_eq!(history_id(&cluster.client(0)).await, first);

        for snapshot in [Some(&*file), Some(&*file), None] {
            replace_data(&mut cluster, snapshot).await;
            assert!(seen.insert(history_id(&cluster.client(0)).await), "{snapshot:?}");
        }
        cluster.kill(0);
        done(&["recover", &cluster.nodes[0].data_dir.display().to_string()]);
        cluster.restart(0);
        assert!(seen.insert(history_id(&cluster.client(0)).await));
    });
}

#[test]
fn a_cluster_gets_its_id_with_a_majority_and_keeps_it_until_it_is_forced() {
    run(async {
        let mut cluster = Cluster::prepare(3, ONE_PARTITION);
        (0..2).for_each(|at| cluster.restart(at));
        let client = cluster.client(0);
        let history = history_id(&client).await;
        cluster.restart(2);
        cluster.wait_ready().await;
        cluster.kill(cluster.leader().await);
        for at in cluster.running() {
            assert_eq!(history_id(&cluster.client(at)).await, history);
        }

        cluster.running().into_iter().for_each(|at| cluster.kill(at));
        cluster.nodes[0].flags.push("--force-new-cluster".to_owned());
        cluster.restart(0);
        assert_ne!(history_id(&client).await, history);
    });
}

#[test]
fn a_restored_cluster_that_exceeds_its_quota_gets_its_id() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        for number in 0..4 {
            put(&cluster.client(0), &number.to_string(), vec![7; 500_000]).await;
        }
        let file = save(&cluster);
        cluster.nodes[0].flags.push("--quota-backend-bytes=1000000".to_owned());
        replace_data(&mut cluster, Some(&file)).await;
        history_id(&cluster.client(0)).await;
        let refused = cluster.client(0).put("more", vec![7; 500_000]).await.expect_err("no space");
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    });
}

#[test]
fn a_restored_cluster_with_authentication_shows_its_id_to_any_user() {
    run(async {
        let mut cluster = Cluster::start_with(1, ONE_PARTITION).await;
        let mut admin = Admin::new(cluster.client(0).channel());
        admin.add_user("guest", None).await;
        admin.enable().await;
        let file = cluster.nodes[0].data_dir.with_extension("snap").display().to_string();
        done_at(&cluster, &["snapshot", "save", &file, "--user=root:root"]);
        let mut restored = Cluster::prepare(1, ONE_PARTITION);
        done(&restore_words(&file, &restored.nodes[0]));
        cluster.kill(0);
        restored.restart(0);
        let channel = || restored.client(0).channel();
        let status = eventually("the status", || async {
            let token = sign_in(channel(), "guest").await.map_err(|status| status.to_string())?;
            let request = with(&token, api::sinew::v1::ReplicationStatusRequest { linearizable: true });
            ReplicationClient::new(channel()).status(request).await.map_err(|status| status.to_string())
        });
        assert_ne!(status.await.get_ref().history_id, 0);
    });
}

#[test]
fn a_commit_succeeds_only_for_the_history_and_the_number_of_the_fence() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        let send = async |request| {
            let response = ReplicationClient::new(client.channel()).fence(request).await;
            response.map(|response| response.get_ref().fence_number).map_err(|status| status.code())
        };
        let fence = |standby_history_id| FenceRequest { standby: 7, standby_history_id, ..Default::default() };
        let commit = |history, fence_number| FenceRequest { commit: true, fence_number, ..fence(history) };
        let first = send(fence(1)).await.expect("a fence");
        send(FenceRequest::default()).await.expect("no fence");
        let second = send(fence(1)).await.expect("a fence");
        for refused in [commit(1, first), commit(2, second), fence(2)] {
            assert_eq!(send(refused).await, Err(Code::FailedPrecondition), "{refused:?}");
        }
        assert!(!replication_status(&client).await.is_committed);
        // The history and the number are optional.
        for accepted in [fence(1), fence(0), commit(1, second), commit(0, 0)] {
            assert_eq!(send(accepted).await, Ok(second), "{accepted:?}");
        }
        let status = replication_status(&client).await;
        assert_eq!((status.fenced_for_history_id, status.fence_number, status.is_committed), (1, second, true));
        send(FenceRequest { force: true, ..Default::default() }).await.expect("no fence");
        assert_eq!(send(fence(2)).await, Ok(second + 1));
    });
}

#[test]
fn failures_are_stored_and_become_events_and_a_standby_keeps_its_source() {
    run(async {
        let cluster = standby_of(&Cluster::start_with(1, ONE_PARTITION).await, 1, ONE_PARTITION).await;
        let client = cluster.client(0);
        report(&client, "ar", 0, &format!("no\r\nspace{}", "é".repeat(2000)), 0).await;
        report(&client, "", 5, "", 1).await;
        report(&client, "", 0, "cannot copy users", 1).await;
        report(&client, "", 9, "", 2).await;
        let status = replication_status(&client).await;
        let (failure, standby) = (&status.backups[0].failure, status.standby.expect("a standby"));
        assert!(failure.starts_with("no spaceé") && failure.len() <= 1024, "{failure}");
        assert_eq!((standby.revision, &*standby.failure, status.source_history_id), (5, "cannot copy users", 1));
        let events = start_follower(&format!("events --follow {}", endpoints(&cluster)), &[]);
        events.prints("! backup    the backup to ar keeps failing (no space").await;
        events.prints("! standby   the import into this standby keeps failing (cannot copy users)").await;

        let forget = ForgetBackupRequest { archive: "ar".to_owned() };
        ReplicationClient::new(client.channel()).forget(forget).await.expect("a known backup");
        report(&client, "", 6, "", 0).await;
        events.prints_times(2, "no longer reports a failure").await;
    });
}

#[test]
fn following_events_continues_after_a_restore() {
    run(async {
        let mut cluster = Cluster::start_with(1, ONE_PARTITION).await;
        for number in 0..10 {
            report(&cluster.client(0), &format!("old{number}"), 1, "", 0).await;
        }
        replication_status(&cluster.client(0)).await;
        let events = start_follower(&format!("events --follow {}", endpoints(&cluster)), &[]);
        events.prints("old9 is current").await;
        events.prints("n0 started").await;
        let file = save(&cluster);
        replace_data(&mut cluster, Some(&file)).await;
        events.prints_times(2, "n0 started").await;
        events.prints(&format!("to {}: the cluster was restored", history_id(&cluster.client(0)).await)).await;
    });
}

#[test]
fn following_events_needs_no_history_id_and_repeats_none_for_a_lagging_member() {
    run(async {
        // Each response is the part of a list that the command must request. The second poll reaches a member that
        // lags, and the fourth a restored cluster, which already has more events than the old one.
        let script = [("old", 1..4), ("old", 3..3), ("old", 1..3), ("old", 2..4), ("new", 3..5), ("new", 1..5)];
        let server = fake_server::start(move |request, _| {
            let (list, numbers) = script.get(request).cloned().unwrap_or(("new", 4..5));
            let event = |sequence| ClusterEvent { sequence, text: format!("{list}{sequence}"), ..Default::default() };
            let (last_sequence, events) = (numbers.end - 1, numbers.map(event).collect());
            Reply::Message(ListEventsResponse { events, last_sequence, ..Default::default() }.encode_to_vec())
        });
        let line = format!("events --follow --dial-timeout 60s --command-timeout 60s --endpoints {}", server.await);
        let lines = start_follower(&line, &[]).next_lines(7).await;
        let texts: Vec<_> = lines.iter().filter_map(|line| line.split_whitespace().last()).collect();
        assert_eq!(texts, ["old1", "old2", "old3", "new1", "new2", "new3", "new4"]);
    });
}

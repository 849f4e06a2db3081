//! A standby imports changes with their revisions, serves reads and watches meanwhile, refuses other writes and expires
//! no lease. After the import it continues at the next revision.

use std::cell::Cell;
use std::time::Duration;

use api::authpb;
use api::etcdserverpb::{LeaseRevokeRequest, LeaseTimeToLiveRequest, RangeRequest, TxnRequest};
use api::sinew::v1::partitions_client::PartitionsClient;
use api::sinew::v1::{
    ImportChangesRequest, ImportFinishRequest, ImportLeasesRequest, ImportUsersRequest, ImportedLease,
    ListPartitionsRequest, LocateRequest,
};
use tonic::{Code, Status};

use crate::support::auth::{sign_in, sign_in_with, with};
use crate::support::client::{
    Client, compact, get_request, prefix_request, put, put_op, put_request, revision, with_metadata,
};
use crate::support::cluster::Cluster;
use crate::support::commands::sinew;
use crate::support::environment::has_partitions;
use crate::support::http;
use crate::support::import::{PREFIX, Source, sorted, standby};
use crate::support::metrics::metrics;
use crate::support::migrate::standby_of;
use crate::support::partitions::partition;
use crate::support::scenario::{between, eventually, run, seed, skip};
use crate::support::watch::{Stream, events_through, from, key, prefix, revisions};

/// A key that the source changes at random.
const KEY: &str = "d00/k";
/// More revisions than the oracle of a new cluster may issue.
const FAR: i64 = 1_000_000_000;

/// One key in each of several directories.
fn keys(name: &str) -> Vec<String> {
    (0..8).map(|directory| format!("{PREFIX}{directory:02}/{name}")).collect()
}

fn leases(ids: &[i64], ttl: i64) -> ImportLeasesRequest {
    ImportLeasesRequest { leases: ids.iter().map(|&id| ImportedLease { id, ttl }).collect(), ..Default::default() }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, part: &str) {
    let status = result.expect_err("the request is refused");
    assert!(status.code() == code && status.message().contains(part), "{status:?}");
}

/// Checks the first revision after an import. With several partitions, a restart of the revision oracle skips those
/// that were reserved, and a member that repeats its request to a slow oracle skips the revision of the first response.
#[track_caller]
fn assert_continues(written: i64, cursor: i64, is_partitioned: bool) {
    let step_max = if is_partitioned { 65_536 + 100 } else { 1 };
    assert!((1..=step_max).contains(&(written - cursor)), "{written} follows {cursor}");
}

/// Reads all keys at a level, and compares them with the source at the revision of the response, which it returns.
async fn read(client: &Client, source: &Source, level: &str) -> Result<i64, String> {
    let request = with_metadata("sinew-consistency", level, prefix_request(PREFIX));
    let found = client.kv().range(request).await.map_err(|status| status.to_string())?.into_inner();
    let at = revision(found.header.as_ref());
    assert_eq!(found.kvs, source.at(at), "a {level} read at revision {at}");
    Ok(at)
}

/// Every running member shows the whole source.
async fn check_reads(cluster: &Cluster, source: &Source) {
    for client in cluster.running().into_iter().map(|at| cluster.client(at)) {
        for level in ["strong", "bounded=0ms", &format!("session={}", source.revision), "eventual"] {
            assert_eq!(eventually(level, || read(&client, source, level)).await, source.revision, "{level}");
        }
        assert_eq!(revision(client.status().await.expect("a status").header.as_ref()), source.revision);
        let future = RangeRequest { revision: source.revision + 1, ..get_request(KEY) };
        assert_refused(client.range(future).await, Code::OutOfRange, "future revision");
    }
}

async fn check_refusals(cluster: &Cluster) {
    let client = cluster.client(0);
    let across = TxnRequest { success: keys("k").iter().map(|key| put_op(key, "v")).collect(), ..Default::default() };
    for result in [
        client.put(KEY, "v").await.map(drop),
        client.delete(KEY).await.map(drop),
        client.txn(across).await.map(drop),
        client.grant(60).await.map(drop),
        client.leases().lease_revoke(LeaseRevokeRequest { id: 7 }).await.map(drop),
    ] {
        assert_refused(result, Code::FailedPrecondition, "standby");
    }
    let shown = metrics(cluster, 0).await;
    assert_eq!(shown.values("sinew_standby", ""), [1.0]);
    assert_eq!(shown.values("sinew_writes_refused_total", "standby"), [5.0]);
    let (code, text) = http::get(cluster.nodes[0].client_port, "/readyz?verbose").expect("a response");
    assert!(code == 200 && text.contains("standby"), "{code}: {text}");
}

/// Batches that do not continue the store change nothing, and a revision in parts appears as a whole.
async fn check_batches(cluster: &Cluster, source: &mut Source) {
    let client = cluster.client(0);
    let (before, whole) = (source.revision, source.put(&keys("parts"), 0));
    let ahead = ImportChangesRequest { after: before + 5, through: before + 6, ..Default::default() };
    assert_eq!(client.import_changes(&ahead).await, before);
    let mut diverged = whole.clone();
    diverged.events[7].kv.as_mut().expect("a pair").version = 9;
    assert_refused(client.import().changes(diverged).await, Code::FailedPrecondition, "do not continue");
    let mut empty = whole.clone();
    empty.events[0].kv = None;
    assert_refused(client.import().changes(empty).await, Code::InvalidArgument, "no key");

    let first = ImportChangesRequest { through: before, events: whole.events[..5].to_vec(), ..whole.clone() };
    let last = ImportChangesRequest { offset: 5, events: whole.events[5..].to_vec(), ..whole };
    for (part, cursor) in [(&first, before), (&first, before), (&last, before + 1), (&first, before + 1)] {
        assert_eq!(client.import_changes(part).await, cursor);
        assert_eq!(read(&client, source, "eventual").await, Ok(cursor));
        assert_eq!(client.import_status().await.offset, if cursor == before { 5 } else { 0 });
    }
}

fn check_import(layout: &[&str]) {
    run(async {
        let (mut cluster, mut source) = (standby(1, layout).await, Source::new(1));
        let client = cluster.client(0);
        let status = client.import_status().await;
        assert_eq!((status.importing, status.cursor), (true, 1));
        client.import().leases(leases(&[7], 2)).await.expect("a lease");
        for batch in [source.random(20), source.put(&keys("leased"), 7), source.skip(FAR), source.random(20)] {
            assert_eq!(client.import_changes(&batch).await, batch.through);
        }
        check_batches(&cluster, &mut source).await;
        check_reads(&cluster, &source).await;
        check_refusals(&cluster).await;
        let past = client.range(RangeRequest { revision: 10, ..prefix_request(PREFIX) }).await.expect("a past read");
        assert_eq!(past.kvs, source.at(10));
        compact(&client, 10).await;

        cluster.kill(0);
        cluster.restart(0);
        cluster.wait_ready().await;
        let (client, start) = (cluster.client(0), revisions(&source.events).partition_point(|at| *at < 11));
        let (mut all, mut one) = (Stream::open(&client).await, Stream::open(&client).await);
        all.created(from(11, prefix(PREFIX))).await;
        assert_eq!(revision(one.created(key("d03/leased")).await.header.as_ref()), source.revision);
        client.import_changes(&source.random(20)).await;
        let file = cluster.nodes[0].data_dir.with_extension("snap").to_str().expect("a path in UTF-8").to_owned();
        let saved = sinew(&["snapshot", "save", &file, "--endpoints", &cluster.nodes[0].endpoint()]);
        assert!(saved.status.success(), "{}", saved.output);
        let described = sinew(&["snapshot", "status", &file, "-w", "json"]).output;
        let described: serde_json::Value = serde_json::from_str(&described).expect("JSON");
        assert_eq!(described["revision"], source.revision);

        // Longer than the TTL. Only the absence of an expiry is asserted.
        tokio::time::sleep(Duration::from_millis(2500)).await;
        check_reads(&cluster, &source).await;
        let lease = client.leases().lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: true }).await;
        let lease = lease.expect("the lease").into_inner();
        assert_eq!((lease.ttl, lease.granted_ttl, lease.keys.len()), (2, 2, 8));
        assert_eq!(client.keep_alive(7).await.expect("a renewal"), 2);

        let early = client.import().finish(ImportFinishRequest { cursor: source.revision - 1 }).await;
        assert_refused(early, Code::FailedPrecondition, "another revision");
        client.finish_import(source.revision).await;
        let status = client.import_status().await;
        assert_eq!((status.importing, status.cursor), (false, source.revision));
        assert_eq!(metrics(&cluster, 0).await.values("sinew_standby", ""), [0.0]);
        let events = events_through(&mut all, source.revision).await;
        assert_eq!(sorted(&events), sorted(&source.events[start..]));
        let late = client.import().changes(source.skip(1)).await;
        assert_refused(late, Code::FailedPrecondition, "standby");

        // The lease expires in all partitions, at the revisions that follow the cursor.
        let expired = all.events(8).await;
        assert!(expired.iter().all(|event| event.r#type == 1), "{expired:?}");
        assert!((source.revision..source.revision + 4).contains(&revisions(&expired)[0]), "{expired:?}");
        assert_eq!(one.events(1).await[0].r#type, 1);
    });
}

#[test]
fn a_standby_with_several_partitions_imports_and_continues() {
    check_import(&["--partitions", "4"]);
}

#[test]
fn a_standby_keeps_the_ranges_of_its_snapshot_and_merges_them_only_after_the_import() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let empty = Cluster::start(1).await;
        for bound in ["--at=d04", "--at=d02"] {
            partition(&empty, 0, &["split", bound]).await;
        }
        let (cluster, mut source) = (standby_of(&empty, 1, &[]).await, Source::new(3));
        source.skip(cluster.client(0).import_status().await.cursor - 1);
        cluster.client(0).import_changes(&source.random(40)).await;
        check_reads(&cluster, &source).await;
        let refused = cluster.command(0, &["partition", "merge", "1", "2"]).await;
        assert!(refused.err.contains("standby"), "{refused:?}");
        cluster.client(0).finish_import(source.revision).await;
        partition(&cluster, 0, &["merge", "1", "2"]).await;
        assert_eq!(
            cluster.client(0).range(prefix_request(PREFIX)).await.expect("a range").kvs,
            source.at(source.revision)
        );
    });
}

#[test]
fn a_restart_after_the_finish_continues_above_the_cursor() {
    run(async {
        let (mut cluster, mut source) = (standby(1, &["--partitions", "2"]).await, Source::new(2));
        let client = cluster.client(0);
        client.import_changes(&source.skip(FAR)).await;
        client.finish_import(source.revision).await;
        cluster.kill(0);
        cluster.restart(0);
        cluster.wait_ready().await;
        assert_continues(put(&cluster.client(0), KEY, "v").await, source.revision, true);
    });
}

/// A write is marked with an index of group 0, in the position where a command has its kind.
#[test]
fn a_write_is_not_taken_for_an_import_at_any_index_of_group_0() {
    run(async {
        let cluster = Cluster::start_with(1, &["--partitions", "2"]).await;
        let client = cluster.client(0);
        for _ in 0..64 {
            client.grant(600).await.expect("a lease");
            put(&client, KEY, "v").await;
        }
    });
}

/// Reads until `is_done`: every state is one of the source, and none is ahead of a later linearizable read.
async fn read_meanwhile(client: &Client, source: &Source, is_done: &Cell<bool>) {
    while !is_done.get() {
        let one = with_metadata("sinew-consistency", "eventual", get_request(KEY));
        let one = client.kv().range(one).await.map_or(0, |found| revision(found.get_ref().header.as_ref()));
        let seen = one.max(read(client, source, "eventual").await.unwrap_or(0));
        let current = eventually("a linearizable read", || read(client, source, "strong")).await;
        assert!(current >= seen, "revision {current} follows {seen}");
    }
}

/// Returns the events of a watch up to the last one of the source. Each can be read as soon as it is received.
async fn watch_meanwhile(client: &Client, stream: &mut Stream, last: i64) -> Vec<api::mvccpb::Event> {
    let mut events = Vec::new();
    while revisions(&events).last() < Some(&last) {
        events.extend(stream.next().await.events);
        let current = eventually("a read", || async { client.get(KEY).await.map_err(|status| status.to_string()) });
        assert!(Some(&revision(current.await.header.as_ref())) >= revisions(&events).last(), "{events:?}");
    }
    assert!(revisions(&events).is_sorted(), "{events:?}");
    events
}

fn check_failover(size: usize, layout: &[&str]) {
    const BATCHES: usize = 30;
    run(async {
        let (mut cluster, mut source) = (standby(size, layout).await, Source::new(3));
        let leader = cluster.leader().await;
        let (importer, reader) = (cluster.client((leader + 1) % size), cluster.client((leader + 2) % size));
        let mut batches: Vec<_> = (0..BATCHES).map(|_| source.random(5)).collect();
        batches.push(source.put(&[KEY.to_owned()], 0));
        let (mut all, mut one) = (Stream::open(&reader).await, Stream::open(&reader).await);
        all.created(prefix(PREFIX)).await;
        one.created(key(KEY)).await;

        let is_done = Cell::new(false);
        let import = async {
            for (number, batch) in batches.iter().enumerate() {
                let kill = async {
                    if number == BATCHES / 2 {
                        tokio::time::sleep(between(&mut seed(4), 1, 10)).await;
                        cluster.kill(leader);
                    }
                };
                assert_eq!(tokio::join!(importer.import_changes(batch), kill).0, batch.through);
            }
            is_done.set(true);
        };
        let ((), (), events, of_key) = tokio::join!(
            import,
            read_meanwhile(&reader, &source, &is_done),
            watch_meanwhile(&reader, &mut all, source.revision),
            watch_meanwhile(&reader, &mut one, source.revision),
        );
        assert_eq!(sorted(&events), sorted(&source.events));
        let expected = source.events.iter().filter(|event| event.kv.as_ref().is_some_and(|pair| pair.key == KEY));
        assert_eq!(of_key, expected.cloned().collect::<Vec<_>>());

        cluster.restart(leader);
        cluster.wait_ready().await;
        check_reads(&cluster, &source).await;
        importer.finish_import(source.revision).await;
        // Through a member that may not have applied the finish yet.
        let written = put(&cluster.client(leader), KEY, "v").await;
        assert_continues(written, source.revision, layout != ["--partitions", "1"]);
        for stream in [&mut all, &mut one] {
            assert_eq!(revisions(&stream.events(1).await), [written]);
        }
    });
}

#[test]
fn an_import_into_one_partition_survives_its_leader() {
    check_failover(3, &["--partitions", "1"]);
}

#[test]
fn an_import_into_several_partitions_survives_its_leader() {
    check_failover(3, &["--partitions", "4"]);
}

#[test]
fn a_batch_that_one_partition_lacks_is_invisible_until_the_finish_completes_it() {
    run(async {
        let (mut cluster, mut source) =
            (standby(3, &["--partitions", "2", "--replication-factor", "1"]).await, Source::new(7));
        let holders = cluster.holders().await.leaders;
        let located =
            PartitionsClient::new(cluster.client(0).channel()).locate(LocateRequest { keys: vec![KEY.into()] }).await;
        let partition = located.expect("a location").get_ref().locations[0].partition as usize - 1;
        let (client, absent) = (cluster.client(holders[partition]), holders[1 - partition]);
        let cursor = client.import_changes(&source.put(&[KEY.to_owned()], 0)).await;
        let mut watch = Stream::open(&client).await;
        watch.created(key(KEY)).await;

        cluster.kill(absent);
        let batch = source.put(&[KEY.to_owned()], 0);
        eventually("the remaining partition applies the batch", || async {
            let attempt =
                tokio::time::timeout(Duration::from_millis(500), client.import().changes(batch.clone())).await;
            assert!(!matches!(attempt, Ok(Ok(_))), "{attempt:?}");
            let listed = PartitionsClient::new(client.channel()).list(ListPartitionsRequest {}).await;
            let applied = listed.map_err(|status| status.to_string())?.get_ref().partitions[partition].revision;
            if applied > cursor { Ok(()) } else { Err(format!("it is at {applied}")) }
        })
        .await;
        for level in ["strong", "eventual", "session=1"] {
            let found = client.kv().range(with_metadata("sinew-consistency", level, get_request(KEY))).await;
            let found = found.expect("a read").into_inner();
            assert_eq!((revision(found.header.as_ref()), found.kvs), (cursor, source.at(cursor)), "{level}");
        }
        assert_eq!(revision(client.status().await.expect("a status").header.as_ref()), cursor);
        watch.request_progress();
        let progress = watch.next().await;
        assert_eq!((revision(progress.header.as_ref()), progress.events), (cursor, Vec::new()));

        cluster.restart(absent);
        cluster.wait_ready().await;
        eventually("the batch is completed", || async {
            match client.import().finish(ImportFinishRequest { cursor }).await.expect_err("the cursor moves") {
                moved if moved.code() == Code::FailedPrecondition => Ok(()),
                other => Err(other.to_string()),
            }
        })
        .await;
        assert_eq!(watch.events(1).await, batch.events);
        check_reads(&cluster, &source).await;
    });
}

/// Root, and two users who may read all keys of the source. Each has its name as its password, unless it is changed.
fn users(auth_revision: u64, bobs_password: &str) -> ImportUsersRequest {
    let user = |name: &str, password: &str, role: &str| {
        let hash = bcrypt::hash_with_salt(password, 4, [0; 16]).expect("a hash").to_string();
        authpb::User { name: name.to_owned().into(), password: hash.into(), roles: vec![role.into()], options: None }
    };
    let RangeRequest { key, range_end, .. } = prefix_request(PREFIX);
    let readers = vec![authpb::Permission { key, range_end, ..Default::default() }];
    ImportUsersRequest {
        auth_enabled: true,
        users: vec![user("root", "root", "root"), user("alice", "alice", "read"), user("bob", bobs_password, "read")],
        roles: vec![authpb::Role { name: "read".into(), key_permission: readers }],
        auth_revision,
    }
}

#[test]
fn imported_users_authenticate_and_only_root_imports() {
    run(async {
        let (cluster, mut source) = (standby(1, &["--partitions", "2"]).await, Source::new(5));
        let client = cluster.client(0);
        client.import().users(users(40, "bob")).await.expect("users");
        let mut tokens = Vec::new();
        for name in ["root", "alice", "bob"] {
            tokens.push(sign_in(client.channel(), name).await.expect("a token"));
        }
        let [root, alice, bob] = &tokens[..] else { unreachable!("three tokens") };
        let batch = source.random(3);
        assert_refused(client.import().changes(with(alice, batch.clone())).await, Code::PermissionDenied, "denied");
        client.import().changes(with(root, batch)).await.expect("root imports");

        client.import().users(with(root, users(41, "changed"))).await.expect("users");
        let status = client.import().status(with(alice, Default::default())).await.expect("a status");
        assert_eq!(status.get_ref().auth_revision, 41);
        let found = client.kv().range(with(alice, prefix_request(PREFIX))).await.expect("her token is still valid");
        assert_eq!(found.get_ref().kvs, source.at(source.revision));
        assert_refused(client.kv().range(with(bob, get_request(KEY))).await, Code::Unauthenticated, "token");
        sign_in_with(client.channel(), "bob", "changed".to_owned()).await.expect("his new password");

        client.import().finish(with(root, ImportFinishRequest { cursor: source.revision })).await.expect("a finish");
        client.kv().put(with(root, put_request(KEY, "v"))).await.expect("root writes");
        assert_refused(client.kv().put(with(alice, put_request(KEY, "v"))).await, Code::PermissionDenied, "denied");
    });
}

#[test]
fn steps_are_audited_and_have_their_own_size_limit() {
    run(async {
        let (mut cluster, mut source) = (standby(1, &["--partitions", "2"]).await, Source::new(8));
        let log = cluster.nodes[0].data_dir.with_extension("audit");
        cluster.kill(0);
        cluster.nodes[0].flags.extend([format!("--audit-log={}", log.display()), "--max-request-bytes=4096".into()]);
        cluster.restart(0);
        cluster.wait_ready().await;
        let client = cluster.client(0);
        let bytes_max = usize::try_from(client.import_status().await.request_bytes_max).expect("a size");
        let batch = source.put(&[KEY.to_owned()], 0);
        let sized = |bytes| {
            let mut batch = batch.clone();
            batch.events[0].kv.as_mut().expect("a pair").value = vec![0; bytes].into();
            batch
        };
        assert_refused(client.import().changes(sized(bytes_max)).await, Code::OutOfRange, &bytes_max.to_string());
        assert_eq!(client.import_changes(&sized(bytes_max - 100)).await, source.revision);
        assert_eq!(client.get(KEY).await.expect("a read").kvs[0].value.len(), bytes_max - 100);
        eventually("the step is audited", || async {
            let text = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
            if text.contains("Import/Changes") { Ok(()) } else { Err(text) }
        })
        .await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn an_import_into_remote_partitions_survives_its_leader() {
        check_failover(4, &["--partitions", "4", "--replication-factor", "3"]);
    }

    #[test]
    #[ignore = "slow"]
    fn a_member_that_joins_a_standby_takes_over_the_import() {
        run(async {
            let (mut cluster, mut source) =
                (standby(1, &["--partitions", "2", "--replication-factor", "1"]).await, Source::new(6));
            for batch in [source.random(20), source.skip(FAR)] {
                cluster.client(0).import_changes(&batch).await;
            }
            // It receives every group in a snapshot, and then holds all partitions.
            let joined = cluster.join(&[]).await;
            cluster.set_drained(0, true).await;
            let client = cluster.client(joined);
            check_reads(&cluster, &source).await;
            assert_refused(client.put(KEY, "v").await, Code::FailedPrecondition, "standby");
            client.import_changes(&source.random(20)).await;
            check_reads(&cluster, &source).await;
            client.finish_import(source.revision).await;
            assert_continues(put(&client, KEY, "v").await, source.revision, true);
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_standby_with_one_partition_imports_and_continues() {
        check_import(&["--partitions", "1"]);
    }
}

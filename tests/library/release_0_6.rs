//! A program that follows the manual of `sinew-client` 0.6. It must compile and work unchanged, so edit it only for a
//! break that the changelog lists. The test at the end, which starts the cluster, is not part of it.
//!
//! Literals and matches are exhaustive wherever that release permits it, so a new field or variant breaks the build.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use sinew_client::{
    Ack, Addition, Backlog, BoxError, Builder, Bytes, Cache, Changes, Client, CommitProtocol, Consistency, Counter,
    Error, ErrorCode, ErrorKind, Event, FailedTasks, Finished, Isolation, Job, JobDefinition, KeyValue, Lease, Lock,
    NewTask, Observer, Outcome, Pages, Progress, Queue, QueueSettings, QueuedTask, Registration, Scan, Tally, Task,
    TaskResult, TaskState, TaskStatus, Tls, Transaction, Watch,
};

const MINUTE: Duration = Duration::from_secs(60);

const fn is_shared<T: Debug + Send + Sync + 'static>() {}
const fn is_handle<T: Clone + Debug + Send + Sync + 'static>() {}
const fn is_plain<T: Copy + Debug + Eq + Send + Sync + 'static>() {}
const fn is_movable<T: Debug + Send + 'static>() {}

const _: () = {
    is_handle::<(Builder, Cache, Client, Counter, Error, Event, Job, Tls)>();
    is_handle::<(Addition, Queue, QueuedTask, Scan, TaskStatus)>();
    is_shared::<(Lease, Lock, Pages, Registration)>();
    is_plain::<(Ack, CommitProtocol, Consistency, ErrorCode, ErrorKind, Isolation, Outcome, Tally)>();
    is_plain::<(Backlog, QueueSettings, TaskState)>();
    is_movable::<(Changes, FailedTasks, Finished, Observer, Task, Transaction, Watch)>();
};

fn failure<T: Debug>(result: Result<T, Error>) -> (&'static str, &'static str) {
    let error = result.expect_err("an error");
    let kind = match error.kind() {
        ErrorKind::Invalid | ErrorKind::TooLarge => "input",
        ErrorKind::Unavailable | ErrorKind::Conflict => "temporary",
        ErrorKind::Tls | ErrorKind::Authentication | ErrorKind::PermissionDenied => "security",
        ErrorKind::Unsupported | ErrorKind::Rejected => "rejected",
        ErrorKind::FenceLost => "fence",
        ErrorKind::Compacted => "compacted",
        ErrorKind::AlreadyCommitted { revision: _ } => "duplicate",
        ErrorKind::NotFound => "missing",
        ErrorKind::JobFailed => "job",
        ErrorKind::QueueFull => "full",
        ErrorKind::TaskFailed => "task failed",
        ErrorKind::TaskCancelled => "task cancelled",
        _ => "other",
    };
    let outcome = match error.outcome() {
        Outcome::Applied => "applied",
        Outcome::NotApplied => "not applied",
        Outcome::Unknown => "unknown",
    };
    (kind, outcome)
}

async fn connect(endpoint: &str) -> Result<Client, Error> {
    // These are only compiled, because they would connect to whatever the environment names.
    let _ = (Builder::from_env, Client::from_env);
    let tls = Tls::default().ca("ca.crt").certificate("client.crt", "client.key");
    let without_endpoints = Client::builder(Vec::<String>::new()).tls(tls).user("ann", String::from("secret"));
    assert_eq!(failure(without_endpoints.connect().await), ("input", "not applied"));
    Client::builder([endpoint]).connect_timeout(MINUTE).timeout(MINUTE).failover(MINUTE).connect().await
}

async fn keys(db: &Client) -> Result<(), Error> {
    let created: i64 = db.put("keys/a", b"1").await?;
    let changed = db.with_ack(Ack::All).put(String::from("keys/a"), Bytes::from("2")).await?;
    let expected = KeyValue {
        key: "keys/a".into(),
        create_revision: created,
        mod_revision: changed,
        version: 2,
        value: "2".into(),
        lease: 0,
    };
    assert_eq!(db.entry("keys/a").await?.as_ref(), Some(&expected));
    assert_eq!(db.list("keys/").await?, std::slice::from_ref(&expected));
    let mut pages: Pages = db.pages("keys/");
    assert_eq!(pages.next().await?, Some(vec![expected]));
    assert_eq!(pages.next().await?, None);
    assert!(pages.revision() >= changed);

    db.advance_session(changed);
    assert!(db.session_revision() >= changed);
    assert_eq!((Consistency::default(), Ack::default()), (Consistency::Strong, Ack::Majority));
    for level in [Consistency::Strong, Consistency::Session, Consistency::Bounded(MINUTE), Consistency::Eventual] {
        assert_eq!(db.with_consistency(level).get("keys/a").await?, Some("2".into()), "{level:?}");
    }
    assert_eq!(db.with_consistency(Consistency::Snapshot(created)).get("keys/a").await?, Some("1".into()));

    assert_eq!(failure(db.put("keys/large", vec![0; 3 << 20]).await), ("input", "not applied"));
    db.put("keys/b", "").await?;
    assert!(db.delete("keys/a").await?);
    assert!(!db.delete("keys/a").await?);
    assert_eq!(db.delete_prefix("keys/").await?, 1_u64);
    Ok(())
}

async fn order(tx: &mut Transaction) -> Result<Option<Bytes>, Error> {
    tx.set_id("order-17").await?;
    let item = tx.get("stock/apple").await?;
    tx.delete("stock/apple");
    tx.put("orders/17", "apple");
    Ok(item)
}

async fn transactions(db: &Client) -> Result<(), BoxError> {
    db.put("stock/apple", "red").await?;
    let own = db.with_records("records/");
    assert_eq!(own.transact(order).await?, Some("red".into()));
    let revision = own.outcome("order-17").await?.expect("a record");
    assert_eq!(db.entry("orders/17").await?.map(|pair| pair.mod_revision), Some(revision));
    let repeated = own.transact(order).await;
    assert_eq!(repeated.as_ref().map_err(Error::kind), Err(ErrorKind::AlreadyCommitted { revision }));
    assert_eq!(failure(repeated), ("duplicate", "applied"));
    assert_eq!(own.outcome("order-18").await?, None);

    let aborted = db.transact(async |tx| {
        tx.delete("orders/17");
        tx.get("stock/apple").await?.ok_or_else(|| BoxError::from("sold out"))
    });
    assert_eq!(aborted.await.expect_err("the program's own error").to_string(), "sold out");

    let (Isolation::Serializable | Isolation::Snapshot) = Isolation::default();
    let visits = Counter::new("visits");
    for protocol in [CommitProtocol::Parallel, CommitProtocol::TwoPhase, CommitProtocol::ThreePhase] {
        let handle = db.with_commit_protocol(protocol).with_isolation(Isolation::Snapshot);
        handle.transact(async |tx| visits.add(tx, 2).await).await?;
    }
    assert_eq!(visits.get(db).await?, 6_i64);

    // A transaction can be spawned, even if its closure borrows.
    let handle = db.without_settling();
    let spawned = tokio::spawn(async move {
        let read = handle.transact(async |tx| {
            tx.put("orders/18", "pear");
            let listed: Vec<(Bytes, Bytes)> = tx.list("orders/").await?;
            assert_eq!(listed, [("orders/17".into(), "apple".into()), ("orders/18".into(), "pear".into())]);
            assert_eq!(tx.range("orders/", "orders/18").await?, listed[..1]);
            visits.get_in(tx).await
        });
        read.await
    });
    assert_eq!(spawned.await??, 6);
    Ok(())
}

async fn bounded_reads(db: &Client) -> Result<(), Error> {
    for name in ["a", "b", "c"] {
        db.put(format!("letters/{name}"), name).await?;
    }
    let values = |pairs: Vec<KeyValue>| pairs.into_iter().map(|pair| pair.value).collect::<Vec<_>>();
    assert_eq!(values(db.range("letters/a", "letters/c").await?), ["a", "b"]);
    assert_eq!(values(db.scan(Scan::prefix("letters/").reverse().limit(2)).await?), ["c", "b"]);
    assert_eq!(db.count("letters/").await?, 3_u64);

    let taken = db.transact_with_revision(async |tx| {
        assert_eq!(tx.get_many(&["letters/b", "letters/z"]).await?, [Some("b".into()), None]);
        assert_eq!(tx.snapshot().get("letters/c").await?, Some("c".into()));
        assert_eq!(tx.snapshot().get_many(&["letters/z"]).await?, [None]);
        assert_eq!(tx.snapshot().scan(Scan::prefix("letters/")).await?.len(), 3);
        let (_, first) = tx.scan(Scan::prefix("letters/").limit(1)).await?.remove(0);
        tx.delete_prefix("letters/");
        tx.put("taken", &first);
        Ok::<_, Error>(first)
    });
    let (first, revision): (Bytes, i64) = taken.await?;
    assert_eq!(first, "a");
    assert_eq!(db.entry("taken").await?.map(|pair| pair.mod_revision), Some(revision));
    assert_eq!(db.count("letters/").await?, 0);
    Ok(())
}

async fn watches_and_caches(db: &Client) -> Result<(), Error> {
    let first = db.put("config/color", "blue").await?;
    let cache: Cache = db.cache("config/").await?;
    assert_eq!(cache.get("config/color"), Some("blue".into()));
    let of_prefix = db.watch("config/").await?;
    let mut of_key: Watch = db.watch_key("config/color").await?;
    let written = db.put("config/size", "large").await?;
    db.delete("config/color").await?;

    for mut watch in [of_prefix, db.watch_after("config/", first).await?] {
        let Event { key, value, revision, .. } = watch.next().await?;
        assert_eq!((key, value, revision), ("config/size".into(), Some("large".into()), written));
    }
    let deletion = of_key.next().await?;
    assert_eq!((deletion.key, deletion.value), ("config/color".into(), None));

    cache.wait_for(deletion.revision).await?;
    assert_eq!(cache.snapshot(), BTreeMap::from([("config/size".into(), "large".into())]));
    assert!(cache.revision() >= deletion.revision);
    assert!(cache.age() < MINUTE);
    assert!(cache.error().is_none());
    Ok(())
}

async fn leases(db: &Client) -> Result<(), Error> {
    let lease: Lease = db.lease(MINUTE).await?;
    db.put_leased("leased/a", "1", &lease).await?;
    let updated = db.transact(async |tx| {
        tx.put_keeping_lease("leased/a", "2");
        tx.put_leased("leased/b", "2", &lease);
        Ok::<_, Error>(())
    });
    updated.await?;
    let attached: Vec<i64> = db.list("leased/").await?.iter().map(|pair| pair.lease).collect();
    assert_eq!(attached, [lease.id(); 2]);
    assert!(!lease.is_lost());
    assert!(tokio::time::timeout(Duration::ZERO, lease.lost()).await.is_err());

    let mut watch = db.watch_key("leased/a").await?;
    lease.revoke().await?;
    assert_eq!(watch.next().await?.value, None);
    let detached = db.lease(MINUTE).await?;
    assert_eq!(detached.id(), detached.detach());
    Ok(())
}

async fn locks_and_elections(db: &Client) -> Result<(), Error> {
    let first: Lock = db.lock("lock").await?;
    let fenced: &Client = &first;
    fenced.put("plan", "first").await?;
    assert!(first.key().starts_with(b"lock/"));
    assert!(!first.is_lost());
    assert!(tokio::time::timeout(Duration::ZERO, first.lost()).await.is_err());
    let token: i64 = first.token();
    let stale = db.with_fence(first.key(), token);
    let (second, ()) = tokio::try_join!(db.lock_with("lock", "second", MINUTE), first.release())?;
    assert!(second.token() > token);
    let refused = stale.put("plan", "stale").await;
    assert_eq!(refused.as_ref().map_err(Error::code), Err(Some(ErrorCode::FenceLost)));
    assert_eq!(failure(refused), ("fence", "not applied"));
    assert_eq!(second.get("plan").await?, Some("first".into()));
    second.release().await?;

    let elected = db.elect("scheduler", "one").await?;
    assert_eq!(db.leader("scheduler").await?, Some("one".into()));
    elected.proclaim("two").await?;
    assert_eq!(db.leader("scheduler").await?, Some("two".into()));
    elected.release().await?;
    assert_eq!(db.leader("scheduler").await?, None);
    Ok(())
}

async fn services(db: &Client) -> Result<(), Error> {
    let cache = db.cache("services/").await?;
    let mut members: Changes = cache.changes();
    assert_eq!(members.next().await?, BTreeMap::new());
    let first: Registration = db.register_with("services/a", "10.0.0.1", MINUTE).await?;
    assert!(first.is_registered());
    assert!(first.error().is_none());
    assert_eq!(members.next().await?, BTreeMap::from([("services/a".into(), "10.0.0.1".into())]));
    first.unregister().await?;
    assert_eq!(members.next().await?, BTreeMap::new());
    db.register("services/b", "10.0.0.2").await?.unregister().await?;

    let mut leaders: Observer = db.observe("observed").await?;
    assert_eq!(leaders.next().await?, None);
    let elected = db.elect("observed", "one").await?;
    assert_eq!(leaders.next().await?.map(|pair| pair.value), Some("one".into()));
    assert!(leaders.age() < MINUTE);
    elected.release().await?;
    assert_eq!(leaders.next().await?, None);
    Ok(())
}

async fn handle(mut task: Task) -> Result<Finished, BoxError> {
    let Task { id, payload, target, attempt, token, tx, .. } = &mut task;
    assert!(*token > 0_i64);
    tx.put(format!("done/{id}"), target.as_deref().unwrap_or("no target"));
    match (&payload[..], *attempt) {
        (b"flaky", 1_u32) => Err("temporary".into()),
        (b"invalid", _) => Ok(task.fail("permanent")),
        (_, attempt) => Ok(task.done(attempt.to_string())),
    }
}

async fn job_with_settings(db: &Client) -> Result<(), Error> {
    let definition = JobDefinition {
        name: "mixed".to_owned(),
        tries: 3,
        pause_ms: 1,
        timeout_ms: 60_000,
        deadline_ms: 0,
        limit: 2,
        key_limit: 1,
        keep_ms: 600_000,
        after: Vec::new(),
        after_any: false,
        share: 10,
        beside: String::new(),
        lanes: 1,
        tasks: 0,
    };
    let flaky = NewTask { payload: "flaky".into(), target: "machine".into(), key: "rack".into(), priority: 1 };
    let invalid = NewTask { payload: "invalid".into(), ..NewTask::default() };
    let job: Job = db.submit_with(definition, vec![flaky, invalid]).await?;
    let Tally { committed, failed, lost, .. } = job.work(2, handle).await?;
    assert_eq!([committed, failed, lost], [1_u64, 2, 0]);

    let end = job.wait().await?;
    let expected = Progress {
        revision: end.revision,
        state: "ended".to_owned(),
        initial: 0,
        running: 0,
        delayed: 0,
        committed: 1,
        failed: 1,
        cancelled: 0,
        repeated_after_error: 1,
        repeated_after_loss: 0,
        job: "mixed".to_owned(),
        reason: String::new(),
    };
    assert_eq!(end, expected);
    let expected = TaskResult {
        task: 0,
        payload: "flaky".into(),
        target: "machine".into(),
        result: "2".into(),
        error: String::new(),
    };
    assert_eq!(job.committed().await?, [expected]);
    assert!(job.failures().await?[0].error.contains("permanent"));
    assert_eq!(failure(job.results().await), ("job", "applied"));
    let written: Vec<Bytes> = db.list("done/").await?.into_iter().map(|pair| pair.value).collect();
    assert_eq!(written, ["machine"]);
    job.retry().await?;
    assert_eq!(job.work(1, handle).await?.failed, 1);
    Ok(())
}

async fn job_control(db: &Client) -> Result<(), Error> {
    assert_eq!(failure(db.job("plain").progress().await), ("missing", "not applied"));
    let job = db.submit("plain", ["a", "b"]).await?;
    job.pause().await?;
    assert_eq!(job.progress().await?.state, "paused");
    assert_eq!(job.work_until(std::future::ready(()), 1, handle).await?, Tally::default());
    assert_eq!(job.draining().work_until(std::future::ready(()), 1, handle).await?, Tally::default());
    job.resume().await?;
    job.cancel("enough").await?;
    assert_eq!(job.wait().await?.reason, "enough");
    job.retry_all().await?;
    job.cancel_gracefully("enough").await?;
    assert_eq!(job.wait().await?.cancelled, 2);
    job.retry_all().await?;

    let echo = async |task: Task| {
        let payload = task.payload.clone();
        Ok(task.done(payload))
    };
    db.job("plain").work(1, echo).await?;
    let results: Vec<Bytes> = job.results().await?.into_iter().map(|task| task.result).collect();
    assert_eq!(results, ["a", "b"]);
    job.remove().await
}

/// Sends the mail in the payload. A greeting is followed by a reminder.
async fn send(mail: Queue, mut task: Task) -> Result<Finished, BoxError> {
    match (&task.payload[..], task.attempt) {
        (b"flaky", 1) => return Err("temporary".into()),
        (b"invalid", _) => return Ok(task.fail("permanent")),
        (b"greeting", _) => drop(mail.add_in(&mut task.tx, Addition::new("reminder").id("reminder"))),
        _ => {}
    }
    task.tx.put(format!("sent/{}", task.id), &task.payload);
    Ok(task.done("receipt"))
}

async fn queues(db: &Client) -> Result<(), BoxError> {
    let settings = QueueSettings::default().tries(3).pause(Duration::from_millis(1)).timeout(MINUTE);
    let mail: Queue = db.queue("mail", settings.keep(10 * MINUTE).capacity(100).lanes(1)).await?;
    let registered = db.transact(async |tx| {
        tx.put("users/ann", "new");
        Ok::<_, Error>(mail.add_in(tx, Addition::new("greeting").id("ann")))
    });
    let greeting: QueuedTask = registered.await?;
    assert_eq!(mail.add(Addition::new("greeting").id("ann")).await?.id(), "ann");
    let flaky = mail.add(Addition::new("flaky")).await?;
    let invalid = mail.add(Addition::new("invalid")).await?;
    let later = mail.add(Addition::new("later").delay(60 * MINUTE)).await?;
    let Backlog { ready, delayed, running, failed, oldest_age, .. } = mail.backlog().await?;
    assert_eq!([ready, delayed, running, failed], [3_u64, 1, 0, 0]);
    assert!(oldest_age < 10 * MINUTE);
    assert_eq!(later.status().await?.state, TaskState::Delayed);
    assert!(later.cancel().await?);
    assert_eq!(failure(later.result().await).0, "task cancelled");
    assert!(later.retry().await?);

    let all_finished = async {
        for task in [&greeting, &mail.task("reminder"), &flaky, &later] {
            assert_eq!(task.result().await.expect("a result"), "receipt");
        }
        assert_eq!(failure(invalid.result().await).0, "task failed");
    };
    let for_handlers = mail.clone();
    let tally: Tally = mail.work_until(all_finished, 1, move |task| send(for_handlers.clone(), task)).await?;
    assert_eq!(tally.committed, 4);
    assert_eq!(db.get("sent/mail/reminder").await?, Some("reminder".into()));

    let TaskStatus { id, state, payload, result, error, traceback: _, failures, .. } = flaky.status().await?;
    assert_eq!((id.as_str(), state, failures), (flaky.id(), TaskState::Committed, 1_u32));
    assert_eq!((payload, result), ("flaky".into(), Some("receipt".into())));
    assert!(error.contains("temporary"), "{error}");
    let mut failed: FailedTasks = mail.failed();
    assert_eq!(failed.next().await?.map(|status| status.payload), Some("invalid".into()));
    assert_eq!(failed.next().await?, None);
    Ok(mail.retry_failed().await?)
}

async fn queue_control(db: &Client) -> Result<(), Error> {
    let queue = db.queue("idle", QueueSettings::default()).await?;
    assert_eq!(failure(queue.task("unknown").status().await).0, "missing");
    queue.pause().await?;
    queue.resume().await?;
    let removal = async {
        queue.add(Addition::new("")).await?.result().await?;
        queue.pause().await?;
        queue.remove().await
    };
    tokio::try_join!(queue.work(1, async |task: Task| Ok(task.done(""))), removal)?;
    Ok(())
}

async fn program(endpoint: &str) -> Result<(), BoxError> {
    let db = connect(endpoint).await?;
    keys(&db).await?;
    transactions(&db).await?;
    bounded_reads(&db).await?;
    watches_and_caches(&db).await?;
    leases(&db).await?;
    locks_and_elections(&db).await?;
    services(&db).await?;
    job_with_settings(&db).await?;
    job_control(&db).await?;
    queues(&db).await?;
    queue_control(&db).await?;
    Ok(())
}

#[test]
fn a_program_for_release_0_6_works_unchanged() {
    use crate::support::cluster::Cluster;
    use crate::support::scenario::run;
    use crate::support::versions::wait_for_format;

    run(async {
        let cluster = Cluster::start_with(1, &["--partitions=4"]).await;
        wait_for_format(&cluster, base::ClusterVersion::LATEST).await;
        program(&cluster.endpoints()[0]).await.expect("the program succeeds");
    });
}
